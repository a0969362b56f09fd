//! Extends a drain while other nodes sync the replicas that replace this node's.
//!
//! A draining follower waits for full syncs that it neither sends nor receives, so it asks the owners for their status.
//! Every sync of such an owner counts, because the awaited one may be queued behind the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;

use super::drain_progress::{DrainProgress, SyncId};
use super::view::SharedMachine;
use crate::node::base::NodeParts;
use crate::ring::io::Input;
use crate::rpc::status::StatusAnswer;
use crate::rpc::subject::{self, Intent};
use crate::types::{NodeId, PartitionCount};

/// Several polls fit in one drain timeout, so that a lost response does not end the drain.
const POLLS_PER_TIMEOUT: u32 = 6;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CONCURRENT_REQUESTS: usize = 32;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls the owners for the rest of the incarnation. A short drain ends before the first poll.
pub(in crate::node) async fn extend_drain(
    parts: Arc<NodeParts>,
    machine: SharedMachine,
    partitions: PartitionCount,
    drain_timeout: Duration,
) {
    let mut progress = DrainProgress::default();
    loop {
        tokio::time::sleep((drain_timeout / POLLS_PER_TIMEOUT).max(MIN_POLL_INTERVAL)).await;
        let requests = followed_owners(&machine, partitions).into_iter().map(|owner| syncs_of(&parts, owner));
        let syncs = futures::stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).concat().await;
        let has_finished = progress.finish_syncs(|(partition, learner)| {
            machine.lock().in_sync_set(*partition).iter().any(|replica| replica.node == *learner)
        });

        if progress.advance_syncs(syncs) || has_finished {
            machine.defer(Input::DrainProgress(parts.clock.now()));
        }
    }
}

/// The owners of the partitions that list this node as a follower.
fn followed_owners(machine: &SharedMachine, partitions: PartitionCount) -> BTreeSet<NodeId> {
    let machine = machine.lock();
    let Some(me) = machine.id() else { return BTreeSet::new() };

    let claims = partitions.ids().filter_map(|partition| machine.claim(partition));
    let owners = claims.filter(|claim| claim.replicas.contains(&me)).filter_map(|claim| {
        let owner = claim.holder()?;
        claim.replicas.iter().find(|replica| replica.node == owner.node).cloned()
    });

    owners.filter(|owner| *owner != me).collect()
}

/// The acknowledged bytes of the owner's full syncs. Empty if it does not respond.
async fn syncs_of(parts: &NodeParts, owner: NodeId) -> Vec<(SyncId, u64)> {
    let subject = Intent::Status.at(&subject::node(&parts.ring, &owner));
    let response = parts.bus.request(&subject, Vec::new(), Bytes::new(), STATUS_TIMEOUT).await;
    match response.map_err(|error| error.to_string()).and_then(|response| StatusAnswer::decode(&response.payload)) {
        Ok(status) => {
            let syncs = status.copies_under_way.listed.into_iter();
            syncs.map(|sync| ((sync.partition, sync.learner.node), sync.learner.copied_bytes)).collect()
        }
        Err(error) => {
            tracing::debug!(owner = %owner.node, error, "the owner did not report its full syncs");
            Vec::new()
        }
    }
}
