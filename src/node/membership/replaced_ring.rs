//! Invalidates ("voids") the plan and claims of a short-lived ring that the original ring replaces.
//!
//! After metadata loss, a starting node may find the store empty and create a new ring before the original ring's nodes
//! restore theirs. Records do not name their ring, so if left unchanged, the new ring's records would appear newer than
//! those that the original nodes remember.
//!
//! The same can happen within one ring, if new nodes start on a store that was rolled back. The node that notices the
//! rollback then lists them in the field `voided` of the next `meta`, and they drop their data and remembered records.

use std::time::Duration;

use futures::StreamExt;

use crate::coord::{
    Claim, ClaimState, Key, Lease, PlanRecord, ReadMetaError, Record, Store, Update, WatchScope, read_records,
};
use crate::types::{Epoch, Generation, NodeId, NodeName};

const CONCURRENCY: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the records to void. Call this before replacing `meta`, so that no restored record is included.
pub(super) async fn records(store: &dyn Store) -> Result<Vec<Update>, ReadMetaError> {
    read_records(store, WatchScope::Ring).await
}

fn leases(records: &[Update]) -> impl Iterator<Item = (&NodeName, &Lease)> {
    records.iter().filter_map(|update| match (&update.key, &update.record) {
        (Key::Lease(node), Record::Lease(lease)) => Some((node, lease)),
        _ => None,
    })
}

/// The incarnations in a rolled-back store that are not among the `known` ones, and have run for less than `max_age`.
pub(super) fn young_strangers(records: &[Update], known: &[NodeId], max_age: Duration) -> Vec<NodeId> {
    let young = leases(records).filter(|(_, lease)| lease.held_since(0) < max_age);
    let ids = young.map(|(node, lease)| NodeId { node: node.clone(), incarnation: lease.incarnation });
    ids.filter(|id| !known.contains(id)).collect()
}

/// Whether the store still has the lease of a node that founded its ring, and no node has run for `max_age`, counting
/// its earlier incarnations. `records` are the leases and the members.
pub(super) fn has_only_run_briefly(records: &[Update], max_age: Duration) -> bool {
    let is_young = |(node, lease): (&NodeName, &Lease)| {
        // A name's first start number is the store's revision at that time, and every heartbeat takes a revision. So
        // this bounds the heartbeats of the earlier incarnations.
        let earlier_beats = records.iter().find_map(|update| match (&update.key, &update.record) {
            (Key::Member(name), Record::Member(member)) if name == node => {
                Some(member.since.0.saturating_sub(member.incarnation.start))
            }
            _ => None,
        });

        Lease { beat: lease.beat + earlier_beats.unwrap_or(0), ..lease.clone() }.held_since(0) < max_age
    };

    leases(records).all(is_young) && leases(records).any(|(_, lease)| lease.incarnation.start == 1)
}

/// Whether a record is a plan or a claim that involves only the `voided` incarnations.
pub(super) fn is_of(voided: &[NodeId], update: &Update) -> bool {
    match &update.record {
        Record::Own(claim) => claim.replicas.iter().chain([&claim.owner]).all(|id| voided.contains(id)),
        Record::Plan(plan) => voided.contains(&plan.author),
        _ => false,
    }
}

/// Rewrites each claim and plan so that it ranks below any that a node remembers. Skips records that have changed since
/// they were read.
pub(super) async fn void(store: &dyn Store, records: Vec<Update>) {
    let generation = Generation::new(1);
    let state = ClaimState::Released;
    let void_one = |Update { key, revision, record }| async move {
        let voided = match record {
            Record::Own(claim) => Record::Own(Claim::new(generation, Epoch::ZERO, claim.owner, Vec::new(), state)),
            Record::Plan(plan) => Record::Plan(PlanRecord { generation, version: 0, ..plan }),
            _ => return,
        };

        if let Err(error) = store.cas(&key.text(), revision, voided.encode(), TIMEOUT).await {
            tracing::debug!(%error, ?key, "failed to clear a record of the replaced ring");
        }
    };

    futures::stream::iter(records).for_each_concurrent(CONCURRENCY, void_one).await;
}
