//! Recovers a partition during a takeover.
//!
//! The surviving members promise to reject the previous owner. This node fetches the writes that it lacks from the most
//! advanced survivor. The survivors that then reach this node's position form the new in-sync set.
//!
//! A silent survivor is left out. If it still has its lease and the set needs it for a majority, it first gets three
//! leases to promise, and stays in the set once it has.
//!
//! With `RecoveryTerms`, `answers` decides whether this node may finish or must give way.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::answers::{self, Answer};
use super::disk_sync::FailingLog;
use super::leader::LeaderHandle;
use super::manager::{InitialState, ReplicaManager, ReplicaSlot};
use super::recovery::restore_fallback;
use super::wire::{RecoveryRequest, RecoveryResponse};
use crate::replica::{PeerState, Progress, ReplicationFailure, ReplicationRequest, ReplicationResponse};
use crate::ring::{RecoveryTerms, YieldCause};
use crate::service::Grant;
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, NodeId, PartitionId, Time, Version};

/// How many silence timeouts (three leases) a takeover waits at most for the survivors that it needs for a majority. By
/// then, a survivor that is dead or too slow has been evicted.
const MAJORITY_WAIT_SILENCES: u32 = 12;
/// Polling interval while the survivors catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a takeover waits at most for the new members' replicas to reach their disks.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a takeover did not finish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::node) enum TakeoverError {
    /// The local replica is incomplete, or a fetched write cannot be applied.
    Unusable(String),
    /// Another survivor has newer data, or too few can be reached.
    Yielded(YieldCause),
}

/// Recovers the partition from its surviving replicas. Returns the new in-sync set, including this node.
pub(in crate::node) async fn recover(
    replicas: &Arc<ReplicaManager>,
    grant: &Grant,
    survivors: Vec<NodeId>,
    terms: Option<RecoveryTerms>,
) -> Result<Vec<NodeId>, TakeoverError> {
    Takeover { replicas, partition: grant.partition, epoch: grant.epoch(), terms }.run(grant, survivors).await
}

/// The recovery of one partition at the new owner's epoch.
struct Takeover<'a> {
    replicas: &'a Arc<ReplicaManager>,
    partition: PartitionId,
    epoch: Epoch,
    terms: Option<RecoveryTerms>,
}

impl Takeover<'_> {
    async fn run(&self, grant: &Grant, survivors: Vec<NodeId>) -> Result<Vec<NodeId>, TakeoverError> {
        // Promise first, so that no earlier owner can advance the local replica after its position is read.
        let own = self.own_answer().await;
        if own.version.is_none() && self.terms.is_none() {
            return Err(self.incomplete());
        }

        let others: Vec<NodeId> = survivors.into_iter().filter(|node| *node != self.replicas.me).collect();
        let answers = self.collect_promises(&others).await?;

        if let Some(cause) = self.terms.as_ref().and_then(|terms| answers::obstacle(own, &answers, terms)) {
            return Err(TakeoverError::Yielded(cause));
        }

        let own_version = own.version.ok_or_else(|| self.incomplete())?;
        let sources = answers::sources(own, &answers, self.terms.as_ref());
        let tail = self.catch_up(own_version, self.is_confirmed(&own), &sources).await?;

        let leader = self.replicas.lead(grant, InitialState::Replica).map_err(TakeoverError::Unusable)?;
        let with_replica = answers.iter().filter(|answer| answer.version.is_some());
        leader.set_survivors(with_replica.map(|answer| answer.node.clone()).collect());

        let followers = self.select_followers(&leader, tail, &answers).await;
        let followers = self.select_saved(&leader, followers).await;

        Ok(std::iter::once(self.replicas.me.clone()).chain(followers).collect())
    }

    fn incomplete(&self) -> TakeoverError {
        TakeoverError::Unusable(format!("this node's replica of partition {} is incomplete", self.partition))
    }

    /// Without terms, every survivor counts as confirmed.
    fn is_confirmed(&self, answer: &Answer<'_>) -> bool {
        self.terms.as_ref().is_none_or(|terms| answers::is_confirmed(answer, terms))
    }

    async fn own_answer(&self) -> Answer<'_> {
        let mut version = self.promise();

        if version.is_none() && self.terms.is_some() {
            restore_fallback(self.replicas, self.partition, self.epoch).await;
            version = self.promise();
        }

        Answer {
            node: &self.replicas.me,
            version,
            has_rebooted: self.replicas.has_rebooted(self.partition),
            is_from_fallback: self.replicas.is_from_fallback(self.partition),
        }
    }

    /// Makes the local replica reject earlier owners. Returns its version, unless it is incomplete.
    fn promise(&self) -> Option<Version> {
        match &mut *self.replicas.slot(self.partition)? {
            // Promise even if the replica is unusable: this node holds the claim, and must no longer confirm an earlier
            // owner.
            ReplicaSlot::Follows(follower) => {
                let is_consistent = follower.is_consistent();
                let version = follower.promise(self.epoch)?;

                is_consistent.then_some(version)
            }
            ReplicaSlot::Leads(leader) => leader.tail(),
        }
    }

    /// Returns the answers of the survivors that have promised.
    async fn collect_promises<'n>(&self, survivors: &'n [NodeId]) -> Result<Vec<Answer<'n>>, TakeoverError> {
        let started_at = self.replicas.clock.now();
        let request = |node: &'n NodeId| async move { (node, self.request_promise(node).await) };
        let mut requests: FuturesUnordered<_> = survivors.iter().map(request).collect();
        let mut awaited: BTreeSet<&NodeId> = survivors.iter().collect();
        let mut answers = Vec::new();
        let mut ready = 0;

        while awaited.iter().any(|node| self.should_await(node, started_at, ready)) {
            let Ok(Some((node, result))) = tokio::time::timeout(POLL_INTERVAL, requests.next()).await else { continue };

            match result {
                Ok(answer) => answers.extend(answer),
                Err(ReplicationFailure::NoResponders) if !self.is_needed(node, ready) => {}
                Err(_) => {
                    requests.push(request(node));
                    continue;
                }
            }

            awaited.remove(node);
            ready = answers.iter().filter(|answer| answer.version.is_some()).count();
        }

        self.check_not_isolated(awaited.into_iter(), ready)?;
        Ok(answers)
    }

    /// Fails if the live survivors that have not responded outnumber this node and the `ready` ones. The fault is then
    /// likely to be here, so they must take over instead of being dropped.
    fn check_not_isolated<'n>(
        &self,
        silent: impl Iterator<Item = &'n NodeId>,
        ready: usize,
    ) -> Result<(), TakeoverError> {
        let needed = silent.filter(|node| self.is_needed(node, ready)).count();
        if needed > 1 + ready {
            let reason = format!("this node cannot reach {needed} live replicas of partition {}", self.partition);
            return Err(TakeoverError::Yielded(YieldCause::Unanswered(reason)));
        }

        Ok(())
    }

    /// Asks a survivor to reject earlier owners. Returns `None` if it does not promise. A failure is returned after a
    /// pause, so that the caller can retry at once.
    async fn request_promise<'n>(&self, node: &'n NodeId) -> Result<Option<Answer<'n>>, ReplicationFailure> {
        let result = match self.terms {
            Some(_) => self.request_recovery_promise(node).await,
            None => self.request_plain_promise(node).await,
        };

        if result.is_err() {
            tokio::time::sleep(self.replicas.bounds.resend_after).await;
        }

        result
    }

    async fn request_plain_promise<'n>(&self, node: &'n NodeId) -> Result<Option<Answer<'n>>, ReplicationFailure> {
        let request = ReplicationRequest::Promise { epoch: self.epoch };

        Ok(match self.replicas.context.request_until_lost(self.partition, node, &request).await?.response {
            ReplicationResponse::Promised { at: version } => {
                Some(Answer { node, version, has_rebooted: false, is_from_fallback: false })
            }
            _ => None,
        })
    }

    async fn request_recovery_promise<'n>(&self, node: &'n NodeId) -> Result<Option<Answer<'n>>, ReplicationFailure> {
        let has_rebooted = self.replicas.has_rebooted(self.partition);
        let request = RecoveryRequest::Promise { partition: self.partition, epoch: self.epoch, has_rebooted };

        Ok(match self.replicas.context.request_recovery(node, request).await? {
            RecoveryResponse::Promised { version, has_rebooted, is_from_fallback } => {
                Some(Answer { node, version, has_rebooted, is_from_fallback })
            }
            RecoveryResponse::Saved | RecoveryResponse::NotDone | RecoveryResponse::Clocks(_) => None,
        })
    }

    /// Fetches the writes that the local replica lacks, and returns its new version.
    async fn catch_up(
        &self,
        mut local_version: Version,
        is_confirmed: bool,
        sources: &[Answer<'_>],
    ) -> Result<Version, TakeoverError> {
        for source in sources {
            if source.version <= Some(local_version) {
                break;
            }

            local_version = self.fetch(source.node, local_version).await.map_err(TakeoverError::Unusable)?;
        }

        // A replica from disk may be further behind than any survivor's log reaches, and lack acknowledged writes.
        let is_from_disk = !is_confirmed || self.replicas.restored().contains(&self.partition);

        match sources.first() {
            Some(best) if best.version > Some(local_version) && is_from_disk => {
                Err(TakeoverError::Yielded(YieldCause::Outranked(best.node.clone())))
            }
            _ => Ok(local_version),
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

    /// Returns the followers that reach `tail` in time, and as many other live, confirmed ones as a majority needs.
    /// Those have every committed write, because commits have waited for them since this node began to lead.
    async fn select_followers(&self, leader: &LeaderHandle, tail: Version, answers: &[Answer<'_>]) -> Vec<NodeId> {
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
            let answer = answers.iter().find(|answer| *answer.node == follower.node);
            let may_lag = answer.map_or(self.terms.is_none(), |answer| self.is_confirmed(answer))
                || !holds(Guard::UnconfirmedLeaves);

            if may_lag && self.is_needed(&follower.node, selected.len()) {
                selected.push(follower);
            }
        }

        selected.into_iter().map(|follower| follower.node).collect()
    }

    /// Waits for this node's disk, and returns the followers whose replicas are on theirs, if the terms ask for that.
    async fn select_saved(&self, leader: &LeaderHandle, followers: Vec<NodeId>) -> Vec<NodeId> {
        if !self.terms.as_ref().is_some_and(|terms| terms.awaits_disks) {
            return followers;
        }

        let is_saved = async |node| {
            let saved = leader.wait_until_saved(node, FailingLog::Excused, || self.replicas.facts.is_live(node));
            tokio::time::timeout(SAVE_TIMEOUT, saved).await == Ok(true)
        };

        let outcomes = join_all(followers.iter().chain([&self.replicas.me]).map(is_saved)).await;

        followers.into_iter().zip(outcomes).filter(|(_, is_saved)| *is_saved).map(|(node, _)| node).collect()
    }
}
