//! Forgets a dead node by rewriting its member record as if the node had left for good, without its replicas.
//!
//! A `return_ms` of zero cannot say the latter, because a node that saved its replicas may leave that value too. So the
//! record also stops announcing `replicates`, which no member of an in-sync set does by itself in any release.
//!
//! The records are not deleted here: no watch would report that, and claims may still need the lease as proof that the
//! node has ended. The coordinator removes them later, like those of any node that has left.

use super::bucket::RingBucket;
use super::bucket_view::BucketView;
use super::config::{ATTEMPTS_MAX, ConfigUpdate, update_config};
use super::error::AdminError;
use super::types::ConfigChange;
use crate::coord::{CasError, Key, Member, MemberFacts, MemberState, Record, Revision};
use crate::types::{Incarnation, NodeName, OUTCOME_UNKNOWN};

/// Marks the node as left, then removes its cordon and pins. Each step can be repeated.
pub(super) async fn forget(bucket: &RingBucket, node: &NodeName) -> Result<ConfigChange, AdminError> {
    let marked = mark_as_left(bucket, node).await?;
    let change = update_config(bucket, ConfigUpdate::Forget(node)).await?;
    Ok(ConfigChange { changed: marked || change.changed, ..change })
}

/// Returns whether the member record was changed. If the node restarts meanwhile, it replaces the record again.
async fn mark_as_left(bucket: &RingBucket, node: &NodeName) -> Result<bool, AdminError> {
    let key = Key::Member(node.clone()).text();
    let mut maybe_applied = false;
    for _ in 0..ATTEMPTS_MAX {
        let view = bucket.read().await?;
        let Some(record) = record_to_write(&view, node)? else { return Ok(maybe_applied) };

        let expected = view.revisions.get(&key).copied().unwrap_or_default();
        match bucket.store.cas(&key, expected, Record::Member(record).encode(), bucket.timeout).await {
            Ok(_) => return Ok(true),
            Err(CasError::Conflict) => {}
            // Read again to learn the outcome, but only once: a write that NATS does not permit is never answered.
            Err(CasError::Unknown(_)) if !maybe_applied => maybe_applied = true,
            Err(CasError::Unknown(_)) => {
                let what =
                    format!("{OUTCOME_UNKNOWN}: node '{node}' may have been forgotten; the write of key '{key}'");
                return Err(AdminError::Timeout { what, limit: bucket.timeout });
            }
            Err(error @ (CasError::Refused(_) | CasError::NotSent(_))) => {
                return Err(AdminError::Store(error.to_string()));
            }
        }
    }

    Err(AdminError::Contended { key, tries: ATTEMPTS_MAX })
}

/// The member record that marks the node as left for good, or `None` if there is nothing to change.
fn record_to_write(view: &BucketView, node: &NodeName) -> Result<Option<Member>, AdminError> {
    // Only its files are forgotten. The node itself is waiting to join.
    if view.rival() == Some(node) {
        return Ok(None);
    }

    if view.live_incarnation(node).is_some() {
        return Err(AdminError::AlreadyMember { node: node.clone() });
    }

    if let Some(incarnation) = unannounced_holder(view, node) {
        return Ok(Some(forgotten_member(incarnation)));
    }

    let config = view.effective_config();
    let known = view.known_nodes();

    // A cordon or pin outlives the records of its node.
    if !known.contains(node) && !config.cordoned.contains(node) && !config.pins.values().any(|pinned| pinned == node) {
        return Err(AdminError::UnknownNode { node: node.clone(), known });
    }

    let Some(stored) = view.members.get(node) else { return Ok(None) };

    // The last incarnation may have died before it announced itself.
    let incarnation = view.leases.get(node).map_or(stored.incarnation, |lease| lease.incarnation);
    let left = Member { incarnation, state: MemberState::Left, return_ms: 0, replicates: false, ..stored.clone() };
    Ok((left != *stored).then_some(left))
}

/// The last incarnation of a node that claims list, but that has no member record, as after metadata loss.
fn unannounced_holder(view: &BucketView, node: &NodeName) -> Option<Incarnation> {
    if view.members.contains_key(node) {
        return None;
    }

    let listed = view.claims.values().flat_map(|claim| claim.replicas.iter().chain(&claim.eligible));
    let last_listed = listed.filter(|id| id.node == *node).max_by_key(|id| id.incarnation.start)?;

    Some(view.leases.get(node).map_or(last_listed.incarnation, |lease| lease.incarnation))
}

fn forgotten_member(incarnation: Incarnation) -> Member {
    Member {
        incarnation,
        since: Revision::NONE,
        state: MemberState::Left,
        zone: None,
        weight: 1,
        http: None,
        facts: MemberFacts::default(),
        excluded: Vec::new(),
        replicates: false,
        return_ms: 0,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::coord::{Lease, LeaseState};

    #[test]
    fn a_drained_node_counts_as_forgotten_only_after_the_command() {
        let node = NodeName::new("a").unwrap();
        let incarnation = Incarnation { start: 1, id: Uuid::nil() };
        let drained = Member {
            incarnation,
            since: Revision(1),
            state: MemberState::Left,
            zone: None,
            weight: 1,
            http: None,
            facts: MemberFacts::default(),
            excluded: Vec::new(),
            replicates: true,
            return_ms: 0,
        };

        assert!(!drained.is_forgotten());
        let mut view = BucketView::default();
        let lease = Lease { incarnation, state: LeaseState::Left, beat: 1, lease_ms: 3000, resumed: None };

        view.leases.insert(node.clone(), lease);
        view.members.insert(node.clone(), drained);

        let forgotten = record_to_write(&view, &node).unwrap().unwrap();
        assert!(forgotten.is_forgotten());

        view.members.insert(node.clone(), forgotten);
        assert_eq!(record_to_write(&view, &node), Ok(None));
    }
}
