//! Recovers a partition during a takeover.
//!
//! The surviving members promise to reject the previous owner. This node fetches the writes that it lacks from the most
//! advanced survivor. The survivors that then reach this node's position form the new in-sync set.
//!
//! A silent survivor is left out. If it still has its lease and the set needs it for a majority, it first gets three
//! leases to promise, and stays in the set once it has.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::leader::LeaderHandle;
use super::manager::{InitialState, ReplicaManager, ReplicaSlot};
use crate::replica::{PeerState, Progress, ReplicationFailure, ReplicationRequest, ReplicationResponse};
use crate::service::Grant;
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, NodeId, PartitionId, SharedSort, Time, Version};

/// How many silence timeouts (three leases) a takeover waits at most for the survivors that it needs for a majority. By
/// then, a survivor that is dead or too slow has been evicted.
const MAJORITY_WAIT_SILENCES: u32 = 12;
/// Polling interval while the survivors catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Recovers the partition from its surviving replicas. Returns the new in-sync set, including this node.
///
/// # Errors
///
/// Fails if the local replica is incomplete, if a fetched write cannot be applied, if most live survivors cannot be
/// reached, or if the replica was restored from disk and cannot catch up with a survivor.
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
        let mut positions = self.collect_promises(&others).await?;

        // Most advanced first.
        positions.shared_sort_by(|a, b| b.cmp(a));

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

        let followers = self.select_followers(&leader, local_version).await;
        Ok(std::iter::once(self.replicas.me.clone()).chain(followers).collect())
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
                match follower.promise(epoch) {
                    Some(version) if is_consistent => Ok(version),
                    _ => Err(incomplete()),
                }
            }
            ReplicaSlot::Leads(leader) => leader.tail().ok_or_else(incomplete),
        }
    }

    /// Returns the survivors that have promised, with their versions.
    async fn collect_promises<'n>(&self, survivors: &'n [NodeId]) -> Result<Vec<(Version, &'n NodeId)>, String> {
        let started_at = self.replicas.clock.now();
        let request = |node: &'n NodeId| async move { (node, self.request_promise(node).await) };
        let mut requests: FuturesUnordered<_> = survivors.iter().map(request).collect();
        let mut awaited: BTreeSet<&NodeId> = survivors.iter().collect();
        let mut positions = Vec::new();

        while awaited.iter().any(|node| self.should_await(node, started_at, positions.len())) {
            let Ok(Some((node, result))) = tokio::time::timeout(POLL_INTERVAL, requests.next()).await else { continue };

            match result {
                Ok(version) => positions.extend(version.map(|version| (version, node))),
                Err(ReplicationFailure::NoResponders) if !self.is_needed(node, positions.len()) => {}
                Err(_) => {
                    requests.push(request(node));
                    continue;
                }
            }

            awaited.remove(node);
        }

        self.check_not_isolated(awaited.into_iter(), positions.len())?;
        Ok(positions)
    }

    /// Fails if the live survivors that have not responded outnumber this node and the `ready` ones. The fault is then
    /// likely to be here, so they must take over instead of being dropped.
    fn check_not_isolated<'n>(&self, silent: impl Iterator<Item = &'n NodeId>, ready: usize) -> Result<(), String> {
        let needed = silent.filter(|node| self.is_needed(node, ready)).count();
        if needed > 1 + ready {
            return Err(format!("this node cannot reach {needed} live replicas of partition {}", self.partition));
        }

        Ok(())
    }

    /// Asks a survivor to reject earlier owners. Returns its version, or `None` if it does not promise or has no
    /// complete replica. A failure is returned after a pause, so that the caller can retry at once.
    async fn request_promise(&self, node: &NodeId) -> Result<Option<Version>, ReplicationFailure> {
        let request = ReplicationRequest::Promise { epoch: self.epoch };

        match self.replicas.context.request_until_lost(self.partition, node, &request).await.map(|wire| wire.response) {
            Ok(ReplicationResponse::Promised { at }) => Ok(at),
            Ok(_) => Ok(None),
            Err(failure) => {
                tokio::time::sleep(self.replicas.bounds.resend_after).await;
                Err(failure)
            }
        }
    }

    /// Whether to keep waiting for a survivor, when `ready` others have responded.
    fn should_await(&self, node: &NodeId, awaited_since: Time, ready: usize) -> bool {
        let now = self.replicas.clock.now();
        if now.since(awaited_since) >= self.replicas.bounds.silent_after * MAJORITY_WAIT_SILENCES {
            return false;
        }

        let may_be_slow =
            self.replicas.facts.is_live(node) && now < self.replicas.context.silent_at(node, awaited_since);
        may_be_slow || self.is_needed(node, ready)
    }

    fn is_needed(&self, node: &NodeId, ready: usize) -> bool {
        let facts = &self.replicas.facts;

        1 + ready < facts.majority() && facts.is_live(node) && holds(Guard::MajorityStays)
    }

    /// Fetches and applies a survivor's writes after `local_version`, as far as available. Returns the new local
    /// position.
    async fn fetch(&self, node: &NodeId, mut local_version: Version) -> Result<Version, String> {
        let partition = self.partition;
        while let Some(ReplicationResponse::Fetched(changes)) = self.request_writes(node, local_version).await {
            if changes.is_empty() {
                break;
            }

            let Some(mut slot) = self.replicas.slot(partition) else { break };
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

    /// Asks a survivor for its writes after `after`. Retries for as long as the survivor is live, because without those
    /// writes this node would have to discard its replica.
    async fn request_writes(&self, node: &NodeId, after: Version) -> Option<ReplicationResponse> {
        let request = ReplicationRequest::Fetch { epoch: self.epoch, after };
        let started_at = self.replicas.clock.now();

        loop {
            if let Ok(response) = self.replicas.context.request(self.partition, node, &request).await {
                return Some(response);
            }

            if !self.should_await(node, started_at, 0) {
                return None;
            }

            tokio::time::sleep(self.replicas.bounds.resend_after).await;
        }
    }

    /// Returns the followers that reach `tail` in time, and as many other live ones as a majority needs. Those have every
    /// committed write, because commits have waited for them since this node began to lead.
    async fn select_followers(&self, leader: &LeaderHandle, tail: Version) -> Vec<NodeId> {
        let started_at = self.replicas.clock.now();
        let has_tail = |follower: &Progress| follower.acknowledged.is_some_and(|version| version >= tail);

        let (mut selected, lagging) = loop {
            let (caught_up, lagging): (Vec<_>, Vec<_>) = leader.progress().into_iter().partition(has_tail);
            let mut catching_up = lagging.iter().filter(|follower| follower.standing != PeerState::Apart);
            if !catching_up.any(|follower| self.should_await(&follower.node, started_at, caught_up.len())) {
                break (caught_up, lagging);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        };

        for follower in lagging {
            if self.is_needed(&follower.node, selected.len()) {
                selected.push(follower);
            }
        }

        selected.into_iter().map(|follower| follower.node).collect()
    }
}
