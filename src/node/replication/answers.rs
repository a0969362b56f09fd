//! Decides from the survivors' answers whether a takeover may finish on this node. Does no I/O.
//!
//! The most advanced replica wins. A confirmed one has every acknowledged write, so it need not be the most advanced.
//! Deadlines from an earlier boot count only if no confirmed replica has better ones.

use crate::ring::{RecoveryTerms, YieldCause};
use crate::types::{NodeId, SharedSort, Version};

/// A survivor's promise to reject earlier owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Answer<'a> {
    pub(super) node: &'a NodeId,
    /// `None` if it has no replica.
    pub(super) version: Option<Version>,
    /// Whether the replica's deadlines were aged by the wall clock.
    pub(super) has_rebooted: bool,
    /// Whether the replica was loaded from a fallback, and so depends on the node's disk.
    pub(super) is_from_fallback: bool,
}

/// The other survivors' replicas from which this node may take writes, most advanced first.
pub(super) fn sources<'a>(own: Answer<'_>, others: &[Answer<'a>], terms: Option<&RecoveryTerms>) -> Vec<Answer<'a>> {
    let has_better_clock = has_running_replica(own, others, terms);
    let is_usable = |answer: &&Answer<'_>| answer.version.is_some() && !(answer.has_rebooted && has_better_clock);

    let mut sources: Vec<Answer<'a>> = others.iter().filter(is_usable).copied().collect();
    sources.shared_sort_by(|a, b| (b.version, a.has_rebooted, b.node).cmp(&(a.version, b.has_rebooted, a.node)));

    sources
}

/// Why this node must give way, whatever it could fetch.
pub(super) fn obstacle(own: Answer<'_>, others: &[Answer<'_>], terms: &RecoveryTerms) -> Option<YieldCause> {
    let has_confirmed = others.iter().chain([&own]).any(|answer| is_confirmed(answer, terms));
    let count = 1 + others.len();

    if !has_confirmed && count < terms.answers_needed {
        return Some(YieldCause::Unanswered("no other node with a replica has responded".to_owned()));
    }

    let best = *sources(own, others, Some(terms)).first()?;
    let is_best_as_good = best.version >= own.version || has_running_replica(own, others, Some(terms));
    let has_worse_clock = own.has_rebooted && !best.has_rebooted && is_best_as_good;

    (own.version.is_none() || has_worse_clock).then(|| YieldCause::Outranked(best.node.clone()))
}

pub(super) fn is_confirmed(answer: &Answer<'_>, terms: &RecoveryTerms) -> bool {
    answer.version.is_some() && !answer.is_from_fallback && terms.confirmed.contains(answer.node)
}

fn has_running_replica(own: Answer<'_>, others: &[Answer<'_>], terms: Option<&RecoveryTerms>) -> bool {
    let is_running =
        |answer: &Answer<'_>| terms.is_some_and(|terms| is_confirmed(answer, terms)) && !answer.has_rebooted;

    is_running(&own) || others.iter().any(is_running)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Incarnation, NodeName};

    fn id(name: &str) -> NodeId {
        NodeId { node: NodeName::new(name).unwrap(), incarnation: Incarnation { start: 1, id: uuid::Uuid::nil() } }
    }

    fn at(node: &NodeId, sequence: u64) -> Answer<'_> {
        Answer { version: Some(Version { epoch: Epoch::new(1), sequence }), ..empty(node) }
    }

    fn rebooted(node: &NodeId, sequence: u64) -> Answer<'_> {
        Answer { has_rebooted: true, ..at(node, sequence) }
    }

    fn empty(node: &NodeId) -> Answer<'_> {
        Answer { node, version: None, has_rebooted: false, is_from_fallback: false }
    }

    fn terms(confirmed: &[&NodeId]) -> RecoveryTerms {
        RecoveryTerms { confirmed: confirmed.iter().copied().cloned().collect(), answers_needed: 2, awaits_disks: true }
    }

    #[test]
    fn one_answer_suffices_only_from_a_confirmed_replica() {
        let [a, b] = ["a", "b"].map(id);

        assert_eq!(obstacle(at(&a, 5), &[], &terms(&[&a])), None);
        assert_eq!(obstacle(at(&a, 5), &[empty(&b)], &terms(&[])), None);
        assert!(matches!(obstacle(at(&a, 5), &[], &terms(&[&b])), Some(YieldCause::Unanswered(_))));
        assert!(matches!(obstacle(empty(&a), &[], &terms(&[&a])), Some(YieldCause::Unanswered(_))));
    }

    #[test]
    fn a_replica_from_a_fallback_needs_a_second_answer() {
        let [a, b] = ["a", "b"].map(id);
        let own = Answer { is_from_fallback: true, ..at(&a, 5) };

        assert!(matches!(obstacle(own, &[], &terms(&[&a])), Some(YieldCause::Unanswered(_))));
        assert_eq!(obstacle(own, &[at(&b, 9)], &terms(&[&a])), None);
    }

    #[test]
    fn a_node_without_a_replica_gives_way_to_the_most_advanced() {
        let [a, b, c] = ["a", "b", "c"].map(id);
        let cause = obstacle(empty(&a), &[at(&c, 4), at(&b, 5)], &terms(&[]));

        assert_eq!(cause, Some(YieldCause::Outranked(b.clone())));
    }

    #[test]
    fn a_replica_that_has_kept_running_outranks_a_rebooted_one_with_more_writes() {
        let [a, b] = ["a", "b"].map(id);
        let terms = terms(&[&b]);

        assert_eq!(obstacle(rebooted(&a, 6), &[at(&b, 5)], &terms), Some(YieldCause::Outranked(b.clone())));
        assert_eq!(obstacle(at(&b, 5), &[rebooted(&a, 6)], &terms), None);
        assert_eq!(sources(at(&b, 5), &[rebooted(&a, 6)], Some(&terms)), []);
    }

    #[test]
    fn among_unconfirmed_replicas_a_reboot_only_breaks_a_tie() {
        let [a, b] = ["a", "b"].map(id);

        assert_eq!(obstacle(rebooted(&a, 6), &[at(&b, 5)], &terms(&[])), None);
        assert_eq!(obstacle(rebooted(&a, 5), &[rebooted(&b, 5)], &terms(&[])), None);
        assert_eq!(obstacle(rebooted(&a, 5), &[at(&b, 5)], &terms(&[])), Some(YieldCause::Outranked(b.clone())));
    }
}
