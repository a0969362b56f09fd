//! Shares the pure `Leader` of an owned partition between the service and the replication task.
//!
//! The service appends writes and waits for commits through `LeaderChangeLog`. The replication task calls
//! `LeaderHandle::step` and `LeaderHandle::on_outcome`.
//!
//! The *members* are the in-sync set, and the *replica set* is the members and the learners. A write is *committed*
//! once every member has it. While a change of the in-sync set is *pending*, commits wait for both the current
//! (*settled*) set and the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join, join_all};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::linger::{FULL_BATCH_BYTES, ReplicaWaiters};
use super::progress::{FullSyncProgress, MemoryShortage};
use super::ring_facts::RingFacts;
use super::traces::WriteTraces;
use super::watermark::Watermark;
use crate::node::persistence::Wal;
use crate::replica::{
    Confirmed, Leader, LeaderReport, Members, Progress, ReplicatedChange, ReplicationFailure, ReplicationRequest,
    ReplicationResponse, ScheduledSend, SendKind,
};
use crate::ring::{CopySet, OpId};
use crate::service::{ChangeLog, Grant, NotCommitted, ReplicationState};
use crate::types::{Capability, Epoch, NodeId, NodeName, PartitionId, Time, Version};

/// The result of a message sent to a follower.
pub(super) struct SendOutcome {
    pub(super) to: NodeId,
    /// The number that the leader gave the message or full sync.
    pub(super) number: u64,
    pub(super) result: SendResult,
}

pub(super) enum SendResult {
    Response(Result<ReplicationResponse, ReplicationFailure>),
    FullSync(Result<(), ReplicationFailure>),
}

/// The work for one step of the replication task.
pub(super) struct LeaderStep {
    /// The messages and full syncs to send now.
    pub(super) due: Vec<ScheduledSend>,
    /// Each report with the ID of the replica set that it refers to.
    pub(super) reports: Vec<(LeaderReport, Option<OpId>)>,
    /// When the next step is due, if nothing happens earlier.
    pub(super) wake_at: Option<Time>,
    /// Bytes of writes in `due` for replicas outside the in-sync set.
    pub(super) catch_up_bytes: u64,
    /// Number of writes since the previous step.
    pub(super) writes: u64,
}

/// Memory used by a partition's replication log.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LogUsage {
    /// Total size.
    pub(super) log_bytes: usize,
    /// Size of the writes that some replica still lacks.
    pub(super) lacking_bytes: usize,
    /// For writes retained only for offline nodes: the earliest deadline for one of those nodes to return, and the size
    /// of the writes.
    pub(super) offline_retention: Option<(Time, usize)>,
}

struct LeaderState {
    /// `None` once ownership has ended.
    leader: Option<Leader>,
    /// Replica counts that a new request may rely on. During a set change, those of the smaller set.
    replication: ReplicationState,
    /// Size of the last settled in-sync set. While the set shrinks, all its members still have every committed write.
    settled_replicas: usize,
    /// ID of the state machine operation that supplied the current replica set. `None` before the first, and during a
    /// takeover.
    set_op: Option<OpId>,
    /// Reports that the leader had not yet delivered when the set changed, each with the ID of the set that it refers
    /// to.
    pending_reports: Vec<(LeaderReport, Option<OpId>)>,
    /// Nodes that the pending set adds. The ring state machine waits for each to be reported as caught up once more,
    /// now that commits wait for that node too.
    awaiting_catch_up: BTreeSet<NodeId>,
    /// Number of writes since the last step.
    writes: u64,
}

/// Makes a follower sync its write-ahead log, and completes when it has.
type SyncFollower = Box<dyn Fn(NodeId) -> BoxFuture<'static, ()> + Send + Sync>;

/// Shared handle to a partition that this node owns.
pub(in crate::node) struct LeaderHandle {
    /// The grant without its change log, for the service's snapshots.
    pub(super) grant: Grant,
    state: Mutex<LeaderState>,
    /// Wakes the replication task.
    pub(super) wakeup: Notify,
    /// Notified at each change of the replica set.
    members_changed: Notify,
    /// The committed version. Waiters must also watch `ended`.
    committed: Watermark<Version>,
    /// The latest confirmation by all members.
    confirmed: Watermark<Confirmed>,
    pub(super) ended: CancellationToken,
    /// Progress of the current or last full sync to each learner.
    full_syncs: Mutex<BTreeMap<NodeId, FullSyncProgress>>,
    /// The error that made further replication impossible.
    fatal_error: OnceLock<String>,
    /// Whether unreplicated writes use too much memory.
    is_far_ahead: AtomicBool,
    /// Receives each write before it is acknowledged.
    wal: OnceLock<Arc<Wal>>,
    /// The ticket of the partition's last write in the write-ahead log.
    wal_ticket: AtomicU64,
    /// Set together with `wal`.
    sync_follower: OnceLock<SyncFollower>,
    /// Ring-wide settings, readable without locking the state machine.
    facts: OnceLock<Arc<RingFacts>>,
    pub(super) traces: WriteTraces,
    pub(super) waiters: ReplicaWaiters,
}

impl fmt::Debug for LeaderHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderHandle")
            .field("partition", &self.partition())
            .field("epoch", &self.epoch())
            .finish_non_exhaustive()
    }
}

impl LeaderHandle {
    pub(super) fn new(grant: Grant, leader: Leader) -> Arc<Self> {
        Arc::new(Self {
            grant,
            state: Mutex::new(LeaderState {
                leader: Some(leader),
                replication: ReplicationState::ONE,
                settled_replicas: ReplicationState::ONE.in_sync,
                set_op: None,
                pending_reports: Vec::new(),
                awaiting_catch_up: BTreeSet::new(),
                writes: 0,
            }),
            wakeup: Notify::new(),
            members_changed: Notify::new(),
            committed: Watermark::new(Version::default()),
            confirmed: Watermark::new(Confirmed::default()),
            ended: CancellationToken::new(),
            full_syncs: Mutex::default(),
            fatal_error: OnceLock::new(),
            is_far_ahead: AtomicBool::new(false),
            wal: OnceLock::new(),
            wal_ticket: AtomicU64::new(0),
            sync_follower: OnceLock::new(),
            facts: OnceLock::new(),
            traces: WriteTraces::default(),
            waiters: ReplicaWaiters::default(),
        })
    }

    pub(super) fn set_ring_facts(&self, facts: Arc<RingFacts>) {
        let _ = self.facts.set(facts);
    }

    /// Must be called before the first write.
    pub(super) fn set_wal(
        &self,
        wal: Arc<Wal>,
        sync_follower: impl Fn(NodeId) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        let _ = self.wal.set(wal);
        let _ = self.sync_follower.set(Box::new(sync_follower));
    }

    /// Waits until all members have every write so far and have synced it, or have left the in-sync set. The sync has
    /// requests of its own, so that a slow disk delays no acknowledgement and does not make a member look silent.
    async fn sync_members(&self) -> Result<(), NotCommitted> {
        self.wait_until_replicated().await?;
        let Some(sync_follower) = self.sync_follower.get() else { return Ok(()) };
        let members = self.progress().into_iter().filter(|follower| follower.member);
        let syncs = members.map(|Progress { node, .. }| async move {
            tokio::select! {
                biased;
                () = sync_follower(node.clone()) => {}
                () = self.member_removed(&node) => {}
            }
        });
        join_all(syncs).await;
        // Once ownership has ended, no node counts as a member.
        if self.ended.is_cancelled() { Err(NotCommitted) } else { Ok(()) }
    }

    async fn member_removed(&self, node: &NodeId) {
        loop {
            let changed = self.members_changed.notified();
            if !self.state().leader.as_ref().is_some_and(|leader| leader.is_member(node)) {
                return;
            }
            changed.await;
        }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.grant.partition
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.grant.epoch()
    }

    fn state(&self) -> MutexGuard<'_, LeaderState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends ownership and returns the leader, or `None` if it had already ended.
    pub(super) fn end(&self) -> Option<Leader> {
        self.ended.cancel();
        self.state().leader.take()
    }

    /// Sets the partition's replica set.
    pub(super) fn set_replicas(&self, op: OpId, set: &CopySet, me: &NodeId) {
        let others = |nodes: &[NodeId]| nodes.iter().filter(|node| *node != me).cloned().collect::<BTreeSet<NodeId>>();
        let members = Members {
            in_sync: others(&set.in_sync),
            pending: set.pending.as_deref().map(others),
            learners: others(&set.learners),
        };
        let min_followers = members.pending.as_ref().map_or(usize::MAX, BTreeSet::len).min(members.in_sync.len());
        let replication =
            ReplicationState { in_sync: 1 + min_followers, factor: set.factor, consistency: set.consistency };
        self.set_members(Some(op), &members, replication);
    }

    /// Sets the in-sync set during a takeover, before any request is executed.
    pub(super) fn set_survivors(&self, in_sync: BTreeSet<NodeId>) {
        self.set_members(None, &Members { in_sync, ..Members::default() }, ReplicationState::ONE);
    }

    fn set_members(&self, op: Option<OpId>, members: &Members, replication: ReplicationState) {
        let mut guard = self.state();
        let state = &mut *guard;
        let previous_op = std::mem::replace(&mut state.set_op, op);
        (state.replication, state.settled_replicas) = (replication, 1 + members.in_sync.len());
        state.awaiting_catch_up =
            members.pending.iter().flatten().filter(|node| !members.in_sync.contains(node)).cloned().collect();
        if let Some(leader) = &mut state.leader {
            // `CaughtUp` refers to a learner of the previous set and says nothing about the new one. Other reports,
            // such as `Silent`, apply to any set.
            for report in leader.reports() {
                let set_op = if matches!(report, LeaderReport::CaughtUp(_)) { previous_op } else { op };
                state.pending_reports.push((report, set_op));
            }
            leader.set_members(members);
        }
        self.publish(state);
        drop(guard);
        self.members_changed.notify_waiters();
        self.wakeup.notify_one();
    }

    /// Returns the work that is due, or `None` once ownership has ended.
    pub(super) fn step(&self, now: Time) -> Option<LeaderStep> {
        let mut state = self.state();
        let LeaderState { leader, set_op, awaiting_catch_up, pending_reports, writes, .. } = &mut *state;
        let leader = leader.as_mut()?;
        let due = leader.due(now);
        let missed = due.iter().filter(|due| !leader.is_member(&due.to)).map(|due| written_bytes(&due.send));
        let catch_up_bytes = missed.sum();
        let mut reports = std::mem::take(pending_reports);
        reports.extend(leader.reports().into_iter().map(|report| (report, *set_op)));
        for node in leader.joined() {
            reports.extend(awaiting_catch_up.take(node).map(|node| (LeaderReport::CaughtUp(node), *set_op)));
        }
        let step =
            LeaderStep { due, reports, wake_at: leader.next_wake(), catch_up_bytes, writes: std::mem::take(writes) };
        self.publish(&state);
        Some(step)
    }

    pub(super) fn on_outcome(&self, now: Time, SendOutcome { to, number, result }: SendOutcome) {
        let mut state = self.state();
        let Some(leader) = state.leader.as_mut() else { return };
        match result {
            SendResult::Response(response) => leader.on_response(now, &to, number, response),
            SendResult::FullSync(result) => leader.finish_full_sync(now, &to, number, result),
        }
        self.publish(&state);
    }

    /// Wakes the requests that are waiting for a commit or a confirmation.
    fn publish(&self, state: &LeaderState) {
        if let Some(leader) = &state.leader {
            self.committed.set(leader.committed());
            self.confirmed.set(leader.confirmed());
        }
    }

    pub(super) fn begin_full_sync(&self, to: &NodeId, stream: u64) -> Option<Version> {
        self.state().leader.as_mut()?.begin_full_sync(to, stream)
    }

    pub(super) fn full_sync_tail(&self, to: &NodeId, stream: u64) -> Option<Version> {
        self.state().leader.as_ref()?.full_sync_tail(to, stream)
    }

    /// Completes when a change of the replica set has cancelled this full sync.
    pub(super) async fn full_sync_cancelled(&self, to: &NodeId, stream: u64) {
        loop {
            let changed = self.members_changed.notified();
            if self.full_sync_tail(to, stream).is_none() && self.outpaced(to, stream).is_none() {
                return;
            }
            changed.await;
        }
    }

    /// If writes during this full sync exceeded the log's retention limit, returns that limit in bytes. See
    /// [`Leader::outpaced`].
    pub(super) fn outpaced(&self, to: &NodeId, stream: u64) -> Option<usize> {
        self.state().leader.as_ref()?.outpaced(to, stream)
    }

    /// Starts tracking a full sync, replacing any earlier one to a node of that name.
    pub(super) fn track_full_sync(&self, to: &NodeId, progress: FullSyncProgress) {
        let mut full_syncs = self.full_syncs();
        full_syncs.retain(|id, _| id.node != to.node);
        full_syncs.insert(to.clone(), progress);
    }

    /// Records acknowledged full-sync bytes.
    pub(super) fn record_synced_bytes(&self, to: &NodeId, now: Time, bytes: usize) -> Option<FullSyncProgress> {
        let mut full_syncs = self.full_syncs();
        let progress = full_syncs.get_mut(to)?;
        progress.acknowledged(now, bytes);
        Some(*progress)
    }

    /// Records that a full sync has completed.
    pub(super) fn finish_full_sync(&self, to: &NodeId, now: Time, shortage: Option<MemoryShortage>) {
        if let Some(progress) = self.full_syncs().get_mut(to) {
            progress.finish(now, shortage);
        }
    }

    /// Progress of the last full sync to this incarnation.
    pub(super) fn full_sync_progress(&self, to: &NodeId) -> Option<FullSyncProgress> {
        self.full_syncs().get(to).copied()
    }

    /// Progress of the last full sync to the node with this name.
    pub(super) fn full_sync_progress_by_name(&self, to: &NodeName) -> Option<FullSyncProgress> {
        self.full_syncs().iter().find(|(id, _)| id.node == *to).map(|(_, progress)| *progress)
    }

    /// The current followers and learners that evicted entries during their full sync.
    pub(super) fn memory_shortages(&self) -> Vec<(NodeName, FullSyncProgress)> {
        if self.full_syncs().values().all(|progress| progress.shortage.is_none()) {
            return Vec::new();
        }
        let followers: BTreeSet<NodeId> = self.progress().into_iter().map(|follower| follower.node).collect();
        let full_syncs = self.full_syncs();
        let affected = full_syncs.iter().filter(|(id, progress)| progress.shortage.is_some() && followers.contains(id));
        affected.map(|(id, progress)| (id.node.clone(), *progress)).collect()
    }

    fn full_syncs(&self) -> MutexGuard<'_, BTreeMap<NodeId, FullSyncProgress>> {
        self.full_syncs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the next message may be delayed to collect more writes: no request is waiting, all replicas are in sync,
    /// and the batch is still small.
    pub(super) fn may_linger(&self) -> bool {
        !self.waiters.has_waiters()
            && self
                .state()
                .leader
                .as_ref()
                .is_some_and(|leader| leader.all_peers_in_sync() && leader.lacking_bytes() < FULL_BATCH_BYTES)
    }

    pub(super) fn log_usage(&self) -> LogUsage {
        let usage_of = |leader: &Leader| LogUsage {
            log_bytes: leader.memory_bytes(),
            lacking_bytes: leader.lacking_bytes(),
            offline_retention: leader.retained_for_absent(),
        };
        self.state().leader.as_ref().map(usage_of).unwrap_or_default()
    }

    /// Sets whether unreplicated writes use too much memory.
    pub(super) fn set_far_ahead(&self, is_far_ahead: bool) {
        self.is_far_ahead.store(is_far_ahead, Ordering::Relaxed);
    }

    pub(super) fn is_far_ahead(&self) -> bool {
        self.is_far_ahead.load(Ordering::Relaxed)
    }

    /// Drops the writes that are retained only for offline nodes.
    pub(super) fn forget_absent(&self) {
        if let Some(leader) = &mut self.state().leader {
            leader.forget_absent();
        }
    }

    /// The error that made further replication impossible, if any.
    pub(super) fn fatal_error(&self) -> Option<&str> {
        self.fatal_error.get().map(String::as_str)
    }

    /// Version of the last write, or `None` once ownership has ended.
    pub(in crate::node) fn tail(&self) -> Option<Version> {
        self.state().leader.as_ref().map(Leader::tail)
    }

    pub(super) fn progress(&self) -> Vec<Progress> {
        self.state().leader.as_ref().map(Leader::progress).unwrap_or_default()
    }

    /// Whether the node is neither a member of the in-sync set nor a learner.
    pub(super) fn excludes(&self, node: &NodeId) -> bool {
        !self.progress().iter().any(|follower| follower.node == *node)
    }

    pub(super) fn respond(&self, request: &ReplicationRequest) -> Option<ReplicationResponse> {
        self.state().leader.as_ref().map(|leader| leader.respond(request))
    }

    /// Waits until all members have every write so far. Fails if ownership ends first.
    pub(in crate::node) async fn wait_until_replicated(&self) -> Result<Version, NotCommitted> {
        let tail = self.tail().ok_or(NotCommitted)?;
        self.wait_committed(tail).await.map(|()| tail)
    }

    /// Number of replicas that have the committed writes. Includes members that a pending change removes, since commits
    /// still wait for them.
    pub(super) fn committed_replicas(&self) -> ReplicationState {
        let state = self.state();
        ReplicationState { in_sync: state.settled_replicas, ..state.replication }
    }

    async fn wait_committed(&self, version: Version) -> Result<(), NotCommitted> {
        let _waiter = self.waiters.register();
        let reached = self.committed.wait_for(|committed| *committed >= version);
        self.ended.run_until_cancelled(reached).await.map(|_| ()).ok_or(NotCommitted)
    }

    /// Asks all members to confirm that they still follow this owner, which a suspended node needs for each response.
    /// The ticket, which marks the moment of asking, is taken before the future is polled. Only later confirmations
    /// count.
    fn confirm(self: Arc<Self>) -> BoxFuture<'static, Result<(), NotCommitted>> {
        let ticket = self.state().leader.as_mut().and_then(Leader::ticket);
        self.wakeup.notify_one();
        async move {
            let ticket = ticket.ok_or(NotCommitted)?;
            let _waiter = self.waiters.register();
            let confirmed = self.confirmed.wait_for(|confirmed| confirmed.covers(ticket) || confirmed.is_replaced());
            let confirmed = self.ended.run_until_cancelled(confirmed).await;
            confirmed.filter(|confirmed| confirmed.covers(ticket)).map(|_| ()).ok_or(NotCommitted)
        }
        .boxed()
    }
}

fn written_bytes(send: &SendKind) -> u64 {
    match send {
        SendKind::Append(ReplicationRequest::Append { changes, .. }) => {
            changes.iter().map(|change| change.body.len() as u64).sum()
        }
        _ => 0,
    }
}

/// The service's view of a [`LeaderHandle`].
#[derive(Debug)]
pub(in crate::node) struct LeaderChangeLog(pub(in crate::node) Arc<LeaderHandle>);

impl ChangeLog for LeaderChangeLog {
    fn append(&self, change: ReplicatedChange) {
        self.0.traces.record(change.version);
        let mut state = self.0.state();
        // Ownership has ended. A request that is still running has lost its grant, and its response is withheld.
        let Some(leader) = &mut state.leader else { return };
        let wal = self.0.wal.get().map(|wal| (wal, change.clone()));
        if let Err(error) = leader.append(change) {
            // A gap would propagate to every replica, so stop leading.
            let _ = self.0.fatal_error.set(format!("partition {}: {error}", self.0.partition()));
            self.0.ended.cancel();
            return;
        }
        state.writes += 1;
        self.0.publish(&state);
        drop(state);
        self.0.wakeup.notify_one();
        // The service serialises writes to a partition, so the log order is correct even outside the lock.
        if let Some((wal, change)) = wal {
            self.0.wal_ticket.store(wal.log_changes(self.0.partition(), &[change]), Ordering::SeqCst);
        }
    }

    fn logged(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.wal.get()?.written(self.0.wal_ticket.load(Ordering::SeqCst))
    }

    fn has_write_ahead_log(&self) -> bool {
        self.0.wal.get().is_some()
    }

    fn synced(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        let (wal, handle) = (Arc::clone(self.0.wal.get()?), Arc::clone(&self.0));
        Some(Box::pin(async move {
            let synced = handle.ended.run_until_cancelled(join(wal.synced(), handle.sync_members())).await;
            synced.ok_or(NotCommitted)?.1
        }))
    }

    fn copies(&self) -> ReplicationState {
        self.0.state().replication
    }

    fn committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        let leader = Arc::clone(&self.0);
        async move {
            leader.wait_committed(version).await?;
            Ok(leader.committed_replicas())
        }
        .boxed()
    }

    fn is_far_ahead(&self) -> bool {
        self.0.is_far_ahead()
    }

    fn outdated(&self) -> Option<NodeName> {
        self.member_without(Capability::Tags)
    }

    fn member_without(&self, capability: Capability) -> Option<NodeName> {
        self.0.facts.get()?.member_without(capability)
    }

    fn sliding_ttl(&self) -> Option<Duration> {
        self.0.facts.get()?.sliding_ttl()
    }

    fn default_ttl(&self) -> Option<Duration> {
        self.0.facts.get()?.default_ttl()
    }

    fn confirm(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        Arc::clone(&self.0).confirm()
    }
}
