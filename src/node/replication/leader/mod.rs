//! Shares the pure `Leader` of an owned partition between the service and the replicator.
//!
//! The service appends writes and waits for commits through `LeaderChangeLog`. The replicator calls
//! `LeaderHandle::step`, `LeaderHandle::take_queued` and `LeaderHandle::on_response`.
//!
//! The *members* are the in-sync set, and the *replica set* is the members and the learners. A write is *committed*
//! once every member has it. While a change of the in-sync set is *pending*, commits wait for both the current
//! (*settled*) set and the new one.

mod change_log;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all, ready};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::context::DISK_SYNC_TIMEOUT;
use super::disk_sync::DurableLog;
use super::disk_sync::FailingLog;
use super::flow::backlog::ReplicationBacklog;
use super::flow::link::Link;
use super::flow::peers::ReplicationLinks;
use super::progress::{FullSyncProgress, MemoryShortage};
use super::ring_facts::RingFacts;
use super::step_queue::{StepQueue, StepSchedule};
use super::traces::WriteTraces;
use super::waiters::Waiters;
use crate::node::persistence::Wal;
use crate::replica::{
    Leader, LeaderReport, Members, Progress, ReplicaLag, ReplicationFailure, ReplicationRequest, ReplicationResponse,
    SendKind, Ticket,
};
use crate::ring::{CopySet, OpId};
use crate::service::{Grant, NotCommitted, ReplicationState};
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, NodeId, NodeName, PartitionId, Time, Version};

pub(in crate::node) use change_log::LeaderChangeLog;

/// A partition executes no write while an unreplicated one is older than this.
const MAX_LAG: Duration = Duration::from_secs(1);
/// A change in a log's size is reported to the budget once it reaches the log's normal bound divided by this.
const LOG_CHANGE_DIVISOR: usize = 8;
/// How long a handoff waits for the members' disks. Shorter than the timeout of a move, so that a partition can leave a
/// stalled disk.
const HANDOFF_SYNC_LIMIT: Duration = Duration::from_secs(2);

/// The result of one step of a leader.
pub(super) struct LeaderStep {
    /// Each report with the ID of the replica set that it refers to.
    pub(super) reports: Vec<(LeaderReport, Option<OpId>)>,
    /// When the next step is due, if nothing happens earlier.
    pub(super) wake_at: Option<Time>,
    /// Whether the log budget needs an update.
    pub(super) has_log_changed: bool,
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

impl LogUsage {
    fn of(leader: &Leader) -> Self {
        Self {
            log_bytes: leader.memory_bytes(),
            lacking_bytes: leader.lacking_bytes(),
            offline_retention: leader.retained_for_absent(),
        }
    }

    fn differs_from(&self, other: &Self, min_bytes: usize) -> bool {
        let deadline = |usage: &Self| usage.offline_retention.map(|(until, _)| until);
        self.log_bytes.abs_diff(other.log_bytes).max(self.lacking_bytes.abs_diff(other.lacking_bytes)) >= min_bytes
            || self.lacking_bytes == 0 && other.lacking_bytes > 0
            || deadline(self) != deadline(other)
    }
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
    /// Set with `ended`, and cheaper to read.
    is_stopped: bool,
    /// The last committed version when the leader was stopped.
    committed_at_stop: Option<Version>,
    schedule: StepSchedule,
    /// The usage that the log budget knows, and the weight of the writes since.
    reported_usage: LogUsage,
    unreported_bytes: usize,
    lag: ReplicaLag,
    /// When the silent members are next reported, because the ring state machine may have had to retain them.
    repeat_silence_at: Option<Time>,
    replication_waiters: Waiters<Version, ()>,
    commit_waiters: Waiters<Version, ReplicationState>,
    confirm_waiters: Waiters<Ticket, ()>,
    /// The error that made further replication impossible.
    fatal_error: Option<String>,
}

impl LeaderState {
    /// The leader, unless ownership has ended or replication has failed.
    fn running_leader(&mut self) -> Option<&mut Leader> {
        if self.is_stopped { None } else { self.leader.as_mut() }
    }

    /// Number of replicas that have the committed writes. Includes members that a pending change removes, since commits
    /// still wait for them.
    fn committed_replicas(&self) -> ReplicationState {
        ReplicationState { in_sync: self.settled_replicas, ..self.replication }
    }

    /// The partition's share of the node's backlog. A stalled partition has none, or it would delay all others.
    fn backlog_bytes(&self) -> usize {
        if self.lag.is_stalled { 0 } else { self.lag.bytes }
    }

    /// Whether a request, a handoff or a takeover waits for the followers.
    fn has_waiters(&self) -> bool {
        !(self.commit_waiters.is_empty() && self.replication_waiters.is_empty() && self.confirm_waiters.is_empty())
    }

    /// Adds a report for each member that is still silent, if that is due.
    fn repeat_silence(&mut self, now: Time, reports: &mut Vec<(LeaderReport, Option<OpId>)>) {
        let Some(leader) = self.leader.as_ref().filter(|leader| leader.silent_members().next().is_some()) else {
            self.repeat_silence_at = None;
            return;
        };

        if self.repeat_silence_at.take_if(|at| *at <= now).is_some() {
            reports.extend(leader.silent_members().map(|node| (LeaderReport::Silent(node.clone()), self.set_op)));
        }

        self.repeat_silence_at.get_or_insert(now + leader.bounds().silent_after);
    }

    /// Wakes the requests whose commit or confirmation has arrived.
    fn release_waiters(&mut self) {
        let Some(leader) = &self.leader else { return };

        let replicas = self.committed_replicas();
        self.commit_waiters.release(|version| *version <= leader.committed(), replicas);

        if !self.confirm_waiters.is_empty() {
            let confirmed = leader.confirmed();
            self.confirm_waiters.release(|ticket| confirmed.covers(*ticket), ());

            if confirmed.is_replaced() {
                self.confirm_waiters = Waiters::default();
            }
        }
    }
}

/// Makes a follower sync its write-ahead log, and completes when it has.
type SyncFollower = Box<dyn Fn(NodeId) -> BoxFuture<'static, ()> + Send + Sync>;

/// Shared handle to a partition that this node owns.
pub(in crate::node) struct LeaderHandle {
    /// The grant without its change log, for the service's snapshots.
    pub(super) grant: Grant,
    state: Mutex<LeaderState>,
    this: Weak<Self>,
    steps: Arc<StepQueue<Self>>,
    /// The smallest change in the log's size that is reported to the budget.
    log_change_bytes: usize,
    /// Notified at each change of the replica set.
    members_changed: Notify,
    pub(super) ended: CancellationToken,
    /// Progress of the current or last full sync to each learner.
    full_syncs: Mutex<BTreeMap<NodeId, FullSyncProgress>>,
    /// Whether unreplicated writes use too much memory.
    is_far_ahead: AtomicBool,
    /// Whether unreplicated writes are too old, or would soon outgrow the log.
    is_lagging: AtomicBool,
    backlog: Arc<ReplicationBacklog>,
    /// Receives each write before it is acknowledged.
    wal: OnceLock<Arc<Wal>>,
    /// The ticket of the partition's last write in the write-ahead log.
    wal_ticket: AtomicU64,
    /// Set together with `wal`.
    sync_follower: OnceLock<SyncFollower>,
    /// Present if the node has a write-ahead log.
    durable_log: Option<Arc<DurableLog>>,
    /// Ring-wide settings, readable without locking the state machine.
    facts: OnceLock<Arc<RingFacts>>,
    pub(super) traces: WriteTraces,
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
    pub(super) fn new(
        grant: Grant,
        leader: Leader,
        durable_log: Option<Arc<DurableLog>>,
        steps: Arc<StepQueue<Self>>,
        backlog: Arc<ReplicationBacklog>,
    ) -> Arc<Self> {
        let log_change_bytes = leader.bounds().log_bytes / LOG_CHANGE_DIVISOR;
        Arc::new_cyclic(|this| Self {
            grant,
            state: Mutex::new(LeaderState {
                leader: Some(leader),
                replication: ReplicationState::ONE,
                settled_replicas: ReplicationState::ONE.in_sync,
                set_op: None,
                pending_reports: Vec::new(),
                awaiting_catch_up: BTreeSet::new(),
                is_stopped: false,
                committed_at_stop: None,
                schedule: StepSchedule::Absent,
                reported_usage: LogUsage::default(),
                unreported_bytes: log_change_bytes,
                lag: ReplicaLag::default(),
                repeat_silence_at: None,
                replication_waiters: Waiters::default(),
                commit_waiters: Waiters::default(),
                confirm_waiters: Waiters::default(),
                fatal_error: None,
            }),
            this: this.clone(),
            steps,
            log_change_bytes,
            members_changed: Notify::new(),
            ended: CancellationToken::new(),
            full_syncs: Mutex::default(),
            is_far_ahead: AtomicBool::new(false),
            is_lagging: AtomicBool::new(false),
            backlog,
            wal: OnceLock::new(),
            wal_ticket: AtomicU64::new(0),
            sync_follower: OnceLock::new(),
            durable_log,
            facts: OnceLock::new(),
            traces: WriteTraces::default(),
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

    /// Waits until `version` is committed, and durable on every member. Once it is committed, the members can still
    /// confirm it for a while after ownership has ended.
    async fn wait_durable(&self, log: &Arc<DurableLog>, version: Version) -> Result<(), NotCommitted> {
        log.begin_own_sync(version);

        let is_committed =
            self.wait_committed(version).await.is_ok() || self.state().committed_at_stop >= Some(version);
        if !is_committed {
            return Err(NotCommitted);
        }

        let give_up = async {
            self.ended.cancelled().await;

            if log.problem().is_none() {
                tokio::time::sleep(DISK_SYNC_TIMEOUT).await;
            }
        };

        tokio::select! {
            biased;
            () = log.confirmed(version) => Ok(()),
            () = give_up => Err(NotCommitted),
        }
    }

    /// Waits until all members have every write. If the service relies on durable writes, they must also be on the
    /// members' disks, because this node may drop its replica or exit after the handoff.
    pub(in crate::node) async fn prepare_handoff(&self) -> Result<Version, NotCommitted> {
        let tail = self.wait_until_replicated().await?;

        if let Some(log) = self.durable_log.as_ref().filter(|log| log.is_in_use() && log.problem().is_none()) {
            let _ = tokio::time::timeout(HANDOFF_SYNC_LIMIT, log.confirmed(tail)).await;
        }

        Ok(tail)
    }

    pub(super) fn has_log(&self) -> bool {
        self.durable_log.is_some()
    }

    /// Waits until the writes that `node` has acknowledged are on its disk. Returns `false` if ownership ends first,
    /// or the node stops being a peer or being live.
    pub(super) async fn wait_until_saved(
        &self,
        node: &NodeId,
        failing_log: FailingLog,
        is_live: impl Fn() -> bool,
    ) -> bool {
        let Some(log) = &self.durable_log else { return true };
        if !holds(Guard::SavedBeforeJoining) {
            return true;
        }

        let peer = self.progress().into_iter().find(|peer| peer.node == *node);
        let version = peer.and_then(|peer| peer.acknowledged).unwrap_or_default();

        let is_wanted = || !self.ended.is_cancelled() && (log.is_own(node) || (is_live() && !self.excludes(node)));

        log.saved_by(node, version, failing_log, is_wanted).await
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
        self.state.lock()
    }

    /// Ends ownership and returns the leader, or `None` if it had already ended.
    pub(super) fn end(&self) -> Option<Leader> {
        let mut state = self.state();
        self.stop(&mut state);
        state.leader.take()
    }

    /// Fails all waits, and has the replicator forget this leader.
    fn stop(&self, state: &mut LeaderState) {
        self.ended.cancel();
        state.committed_at_stop = state.committed_at_stop.or(state.leader.as_ref().map(Leader::committed));
        state.is_stopped = true;
        state.commit_waiters = Waiters::default();
        state.confirm_waiters = Waiters::default();
        state.replication_waiters = Waiters::default();

        self.backlog.replace(state.backlog_bytes(), 0);
        state.lag.bytes = 0;
        self.is_lagging.store(false, Ordering::Relaxed);

        self.schedule(state);
    }

    /// Makes the replicator step this leader soon.
    pub(super) fn schedule_step(&self) {
        self.schedule(&mut self.state());
    }

    fn schedule(&self, state: &mut LeaderState) {
        match std::mem::replace(&mut state.schedule, StepSchedule::Immediate) {
            StepSchedule::Absent => self.steps.push_and_wake(self.this.upgrade()),
            StepSchedule::Deferred => self.steps.push_and_wake(None),
            StepSchedule::Immediate => {}
        }
    }

    /// Must precede the addition of a waiter. The step for the first one makes the queued messages urgent, and all later
    /// steps see that there are waiters.
    fn prepare_wait(&self, state: &mut LeaderState) {
        if !state.has_waiters() {
            self.schedule(state);
        }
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

        state.replication = replication;
        state.settled_replicas = 1 + members.in_sync.len();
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

            if let Some(log) = &self.durable_log {
                log.set_followers(&members.in_sync.iter().chain(members.pending.iter().flatten()).collect());
            }
        }

        state.release_waiters();
        self.schedule(state);
        drop(guard);
        self.members_changed.notify_waiters();
    }

    /// Queues this leader on the link of each peer that has become due a message. Returns `None` once ownership has
    /// ended.
    pub(super) fn step(
        self: &Arc<Self>,
        now: Time,
        peers: &ReplicationLinks,
        links: &mut BTreeMap<NodeId, Link<Arc<Self>>>,
    ) -> Option<LeaderStep> {
        let state = &mut *self.state();
        state.schedule = StepSchedule::Absent;
        if state.is_stopped {
            return None;
        }

        let has_waiters = state.has_waiters();
        let leader = state.leader.as_mut()?;
        leader.check_overdue(now, |peer, since| peers.silence_begins_at(peer, since));
        leader.queue_due(now, |peer| links.entry(peer.clone()).or_default().queue(Arc::clone(self)));

        for peer in leader.urgent_peers(has_waiters) {
            links.get_mut(peer).into_iter().for_each(Link::mark_urgent);
        }

        let mut reports = std::mem::take(&mut state.pending_reports);
        reports.extend(leader.reports().into_iter().map(|report| (report, state.set_op)));
        if !state.awaiting_catch_up.is_empty() {
            let joined = leader.joined().filter_map(|node| state.awaiting_catch_up.take(node));
            reports.extend(joined.map(|node| (LeaderReport::CaughtUp(node), state.set_op)));
        }

        let usage = LogUsage::of(leader);
        // Only an update clears the far-ahead flag, and other partitions may have caused it.
        let has_log_changed = state.unreported_bytes >= self.log_change_bytes
            || usage.differs_from(&state.reported_usage, self.log_change_bytes)
            || self.is_far_ahead();
        if has_log_changed {
            state.reported_usage = usage;
            state.unreported_bytes = 0;
        }

        let sends_at = leader.next_wake();
        let overdue_at = leader.next_overdue();
        let lags_at = self.update_lag(state, now);
        state.repeat_silence(now, &mut reports);

        let wake_at = [sends_at, overdue_at, lags_at, state.repeat_silence_at].into_iter().flatten().min();
        Some(LeaderStep { reports, wake_at, has_log_changed })
    }

    /// Applies or lifts backpressure. Returns when it must be applied if no follower responds.
    fn update_lag(&self, state: &mut LeaderState, now: Time) -> Option<Time> {
        let leader = state.leader.as_ref()?;
        let lag = leader.lag();
        let lags_at = lag.since.map(|since| since + MAX_LAG);
        let is_lagging = lags_at.is_some_and(|at| at <= now)
            || lag.bytes > leader.bounds().pinned_max_bytes / 2
            || (lag.is_stalled && lag.bytes > 0);
        self.is_lagging.store(is_lagging, Ordering::Relaxed);

        if lag.bytes < state.lag.bytes {
            self.backlog.record_replicated(state.lag.bytes - lag.bytes, state.lag.since.unwrap_or(now), now);
        }

        let old_bytes = state.backlog_bytes();
        state.lag = lag;
        self.backlog.replace(old_bytes, state.backlog_bytes());
        state.replication_waiters.release(|version| *version <= lag.replicated, ());

        lags_at.filter(|at| *at > now)
    }

    /// See [`Leader::member_needs_full_sync`].
    pub(in crate::node) fn member_needs_full_sync(&self, node: &NodeId) -> bool {
        self.state().leader.as_ref().is_some_and(|leader| leader.member_needs_full_sync(node))
    }

    /// Builds the message for a peer that `step` has queued, and returns it with its number. Adds the writes in it to
    /// `catch_up_bytes` if the peer is outside the in-sync set.
    pub(super) fn take_queued(&self, now: Time, to: &NodeId, catch_up_bytes: &AtomicU64) -> Option<(u64, SendKind)> {
        let state = &mut *self.state();
        let leader = state.leader.as_mut()?;
        let due = leader.take_queued(now, to);

        match &due {
            Some((_, SendKind::Append(ReplicationRequest::Append { changes, .. }))) if !leader.is_member(to) => {
                catch_up_bytes
                    .fetch_add(changes.iter().map(|change| change.body.len() as u64).sum(), Ordering::Relaxed);
            }
            Some((_, SendKind::Append(_))) => {}
            // The peer may have turned out to need a full sync, which is reported or has a deadline.
            _ => self.schedule(state),
        }

        due
    }

    /// See [`Leader::discount_stall`].
    pub(super) fn discount_stall(&self, now: Time, stall: Duration) {
        self.advance(|leader| leader.discount_stall(now, stall));
    }

    pub(super) fn on_response(
        &self,
        now: Time,
        from: &NodeId,
        number: u64,
        response: Result<ReplicationResponse, ReplicationFailure>,
    ) {
        self.advance(|leader| leader.on_response(now, from, number, response));
    }

    pub(super) fn on_full_sync_result(
        &self,
        now: Time,
        to: &NodeId,
        stream: u64,
        result: Result<(), ReplicationFailure>,
    ) {
        self.advance(|leader| leader.finish_full_sync(now, to, stream, result));
    }

    fn advance(&self, change: impl FnOnce(&mut Leader)) {
        let state = &mut *self.state();
        let Some(leader) = &mut state.leader else { return };

        change(leader);
        state.release_waiters();
        self.schedule(state);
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
        self.full_syncs.lock()
    }

    pub(super) fn log_usage(&self) -> LogUsage {
        self.state().leader.as_ref().map(LogUsage::of).unwrap_or_default()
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
    pub(super) fn take_fatal_error(&self) -> Option<String> {
        self.state().fatal_error.take()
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
    pub(super) async fn wait_until_replicated(&self) -> Result<Version, NotCommitted> {
        let tail = self.tail().ok_or(NotCommitted)?;
        self.wait_committed(tail).await.map(|_| tail)
    }

    /// See `LeaderState::committed_replicas`.
    pub(super) fn committed_replicas(&self) -> ReplicationState {
        self.state().committed_replicas()
    }

    fn wait_committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        let state = &mut *self.state();
        match state.running_leader() {
            None => ready(Err(NotCommitted)).boxed(),
            Some(leader) if leader.committed() >= version => ready(Ok(state.committed_replicas())).boxed(),
            Some(_) => {
                self.prepare_wait(state);
                state.commit_waiters.add(version).map(|sent| sent.map_err(|_| NotCommitted)).boxed()
            }
        }
    }

    /// Asks all members to confirm that they still follow this owner, which a suspended node needs for each response.
    /// The ticket, which marks the moment of asking, is taken before the future is polled. Only later confirmations
    /// count.
    fn confirm(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        let state = &mut *self.state();
        let Some(ticket) = state.running_leader().and_then(Leader::ticket) else {
            return ready(Err(NotCommitted)).boxed();
        };

        self.schedule(state);
        state.confirm_waiters.add(ticket).map(|sent| sent.map_err(|_| NotCommitted)).boxed()
    }
}
