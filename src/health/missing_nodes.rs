//! Counts the failed nodes that no other has replaced.
//!
//! A failed node stays a member for an hour. If each new process gets a new name, as the pods of a Deployment do, such
//! members can outnumber those of a working ring. A name that serves for the first time therefore replaces one of them.

use std::collections::BTreeSet;

use crate::types::NodeName;

/// A node's view of the members.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberNames {
    /// In any state, including those that have left.
    pub(crate) all: BTreeSet<NodeName>,
    /// Failed without leaving.
    pub(crate) unreachable: BTreeSet<NodeName>,
    /// Whether an earlier process has had this node's name.
    pub(crate) is_own_name_reused: bool,
    /// The configured number of replicas.
    pub(crate) replicas: usize,
}

#[derive(Default)]
pub(super) struct MissingNodes {
    /// The members that have served. `None` until any does.
    known: Option<BTreeSet<NodeName>>,
    /// The unreachable members that count as replaced.
    replaced: BTreeSet<NodeName>,
}

impl MissingNodes {
    pub(super) fn update(&mut self, serving: &BTreeSet<NodeName>, members: &MemberNames) -> usize {
        self.replaced.retain(|name| members.unreachable.contains(name));

        let replacements = match &mut self.known {
            Some(known) => {
                known.retain(|name| members.all.contains(name));
                serving.iter().filter(|name| known.insert((*name).clone())).count()
            }
            None if serving.is_empty() => 0,
            None => {
                self.known = Some(members.all.clone());
                Self::earlier_replacements(serving.len(), members)
            }
        };

        let missing = members.unreachable.difference(&self.replaced);
        let newly_replaced: Vec<_> = missing.take(replacements).cloned().collect();
        self.replaced.extend(newly_replaced);

        members.unreachable.len() - self.replaced.len()
    }

    /// A starting node has not seen the earlier changes. Its own name tells it whether names return in this ring. If
    /// not, it assumes that the ring is meant to have one node per replica.
    fn earlier_replacements(serving: usize, members: &MemberNames) -> usize {
        if members.is_own_name_reused {
            return 0;
        }

        let missing = members.replicas.saturating_sub(serving);
        members.unreachable.len().saturating_sub(missing)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Each letter is a member's name.
    fn update(nodes: &mut MissingNodes, serving: &str, unreachable: &str, is_own_name_reused: bool) -> usize {
        let names =
            |letters: &str| BTreeSet::from_iter(letters.chars().map(|name| NodeName::new(name.to_string()).unwrap()));
        let all = names(&format!("abcde{serving}{unreachable}"));

        nodes.update(
            &names(serving),
            &MemberNames { all, unreachable: names(unreachable), is_own_name_reused, replicas: 3 },
        )
    }

    #[test]
    fn only_a_new_name_replaces_a_failed_node() {
        let mut nodes = MissingNodes::default();
        let mut missing = |serving, unreachable| update(&mut nodes, serving, unreachable, false);

        assert_eq!(missing("abcde", ""), 0);
        assert_eq!(missing("ab", "cde"), 3);
        assert_eq!([missing("a", "cde"), missing("ab", "cde")], [3, 3], "a survivor restarts");
        assert_eq!(missing("abf", "cde"), 2);
        assert_eq!(missing("abcdef", ""), 0);
    }

    #[test]
    fn a_restarted_node_counts_all_failed_nodes_and_a_new_one_only_the_missing_replicas() {
        assert_eq!(update(&mut MissingNodes::default(), "ab", "cde", true), 3);
        assert_eq!(update(&mut MissingNodes::default(), "fg", "abcde", false), 1);
    }
}
