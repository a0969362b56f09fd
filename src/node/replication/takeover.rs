//! Recovers a partition during a takeover.
//!
//! The surviving members promise to reject the previous owner. This node fetches the writes that it lacks from the most
//! advanced survivor. The survivors that then reach this node's position form the new in-sync set.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use super::leader::LeaderHandle;
use super::manager::{InitialState, ReplicaManager, ReplicaSlot};
use crate::replica::{ReplicationRequest, ReplicationResponse};
use crate::service::Grant;
use crate::types::{Epoch, NodeId, PartitionId, Version};

/// Number of attempts to reach each survivor.
const PROMISE_ATTEMPTS: u32 = 2;
/// Polling interval while the survivors catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Recovers the partition from its surviving replicas. Returns the new in-sync set, including this node.
///
/// # Errors
///
/// Fails if the local replica is incomplete, if a fetched write cannot be applied, or if the replica was restored
/// from disk and cannot catch up with a survivor.
pub(in crate::node) async fn recover(
    replicas: &ReplicaManager,
    grant: &Grant,
    survivors: Vec<NodeId>,
) -> Result<Vec<NodeId>, String> {
    Takeover { replicas, partition: grant.partition, epoch: grant.epoch() }.run(grant, survivors).await
}

/// The recovery of one partition at the new owner's epoch.
struct Takeover<'a> {
    replicas: &'a ReplicaManager,
    partition: PartitionId,
    epoch: Epoch,
}

impl Takeover<'_> {
    async fn run(&self, grant: &Grant, survivors: Vec<NodeId>) -> Result<Vec<NodeId>, String> {
        let partition = self.partition;
        // Promise first, so that no earlier owner can advance the local replica after its position is read.
        let mut local_version = self.promise()?;
        let others: Vec<NodeId> = survivors.into_iter().filter(|node| *node != self.replicas.me).collect();
        let promises = others.iter().map(|node| self.request_promise(node));
        let mut positions: Vec<(Version, &NodeId)> = join_all(promises)
            .await
            .into_iter()
            .zip(&others)
            .filter_map(|(version, node)| Some((version?, node)))
            .collect();
        // Most advanced first.
        positions.sort_by(|a, b| b.cmp(a));
        for (version, node) in &positions {
            if *version <= local_version {
                break;
            }
            local_version = self.fetch(node, local_version).await?;
        }
        // A replica restored from disk may be further behind than any survivor's log reaches. Fail rather than discard
        // the survivor's newer writes.
        if let Some((_, node)) = positions
            .first()
            .filter(|(version, _)| *version > local_version && self.replicas.restored().contains(&partition))
        {
            return Err(format!("{node} has newer data for partition {partition} than this node's files"));
        }
        let leader = self.replicas.lead(grant, InitialState::Replica)?;
        let in_sync: BTreeSet<NodeId> = positions.into_iter().map(|(_, node)| node.clone()).collect();
        leader.set_survivors(in_sync);
        let caught_up = self.wait_for_all(&leader, local_version).await;
        Ok(std::iter::once(self.replicas.me.clone()).chain(caught_up).collect())
    }

    /// Makes the local replica reject earlier owners, and returns its version.
    fn promise(&self) -> Result<Version, String> {
        let Self { partition, epoch, .. } = *self;
        let incomplete = || format!("this node's replica of partition {partition} is incomplete");
        let mut slot = self.replicas.slot(partition).ok_or_else(incomplete)?;
        match &mut *slot {
            // Promise even if the replica is unusable: this node holds the claim, and must no longer confirm an earlier
            // owner.
            ReplicaSlot::Follows(follower) => {
                let is_consistent = follower.is_consistent();
                follower.promise(epoch).filter(|_| is_consistent).ok_or_else(incomplete)
            }
            ReplicaSlot::Leads(leader) => leader.tail().ok_or_else(incomplete),
        }
    }

    /// Asks a survivor to reject earlier owners. Returns its version, or `None` if it does not promise or has no
    /// complete replica.
    async fn request_promise(&self, node: &NodeId) -> Option<Version> {
        let Self { partition, epoch, .. } = *self;
        for _ in 0..PROMISE_ATTEMPTS {
            if let Ok(response) =
                self.replicas.context.request(partition, node, &ReplicationRequest::Promise { epoch }).await
            {
                return if let ReplicationResponse::Promised { at } = response { at } else { None };
            }
        }
        None
    }

    /// Fetches and applies a survivor's writes after `local_version`, as far as available. Returns the new local
    /// position.
    async fn fetch(&self, node: &NodeId, mut local_version: Version) -> Result<Version, String> {
        let Self { partition, epoch, .. } = *self;
        while let Ok(ReplicationResponse::Fetched(changes)) = self
            .replicas
            .context
            .request(partition, node, &ReplicationRequest::Fetch { epoch, after: local_version })
            .await
        {
            let Some(mut slot) = self.replicas.slot(partition).filter(|_| !changes.is_empty()) else { break };
            let ReplicaSlot::Follows(follower) = &mut *slot else { break };
            let apply = follower.fetched(local_version, changes);
            if let Err(error) = self.replicas.apply(partition, apply) {
                follower.failed();
                return Err(format!("partition {partition}: cannot apply a write from the previous owner: {error}"));
            }
            match follower.at() {
                Some(at) if at > local_version => local_version = at,
                _ => break,
            }
        }
        Ok(local_version)
    }

    /// Returns the followers that reach `tail` within the silence timeout.
    async fn wait_for_all(&self, leader: &LeaderHandle, tail: Version) -> Vec<NodeId> {
        let started_at = self.replicas.clock.now();
        loop {
            let progress = leader.progress();
            let (caught_up, lagging): (Vec<_>, Vec<_>) =
                progress.into_iter().partition(|follower| follower.acknowledged.is_some_and(|version| version >= tail));
            if lagging.is_empty() || self.replicas.clock.now().since(started_at) >= self.replicas.bounds.silent_after {
                return caught_up.into_iter().map(|follower| follower.node).collect();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
