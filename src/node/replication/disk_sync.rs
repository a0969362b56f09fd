//! Makes the writes of owned partitions *durable*: recoverable from the disk of every member after a power failure.
//! Members without a log are not waited for, so that a rolling restart can give a ring its data directories.
//!
//! Each member, including this node, has a queue of the versions that it is to confirm, and at most one request in
//! flight. That request covers all partitions. Start at `DurableLog::confirmed`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::context::{DISK_SYNC_TIMEOUT, ReplicationContext};
use super::ring_facts::RingFacts;
use super::wire::DurabilityResponse;
use crate::node::base::Supervisor;
use crate::node::persistence::Wal;
use crate::types::{Backoff, Epoch, NodeId, PartitionId, Version};

/// Why a node cannot make anything durable.
pub(super) const NO_LOG: &str = "it has no write-ahead log; start it with --data-dir";
/// Delay before a member that could not confirm a version is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The timeout starts here, so that a lost request is soon repeated, and grows for a disk that is slower.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A member that misses a timeout of this length counts as having a problem.
const STALLED_AFTER: Duration = Duration::from_secs(4);
/// Keeps a request and its response within the smallest supported message size.
const PARTITIONS_PER_REQUEST_MAX: usize = 2048;
/// As a sequence number, marks a log that has rejected a change.
const REJECTED: u64 = u64::MAX;

/// Whether a node whose log is failing can become a member without its replica on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailingLog {
    Excused,
    Awaited,
}

/// The durability of one partition's writes during one grant.
pub(super) struct DurableLog {
    syncs: Arc<DiskSyncs>,
    partition: PartitionId,
    epoch: Epoch,
    /// The version of the last write before this grant.
    inherited: Version,
    /// The sequence number of the last write in this node's write-ahead log. The leader's tail may be ahead of it.
    logged_sequence: AtomicU64,
    /// Each member, with the last version that it has confirmed. Retained when the grant ends.
    members: Mutex<BTreeMap<NodeId, Option<Version>>>,
    /// The same for the nodes that `saved_by` waits for.
    joining: Mutex<BTreeMap<NodeId, Option<Version>>>,
    changed: Notify,
}

impl DurableLog {
    pub(super) fn new(syncs: Arc<DiskSyncs>, partition: PartitionId, epoch: Epoch, inherited: Version) -> Arc<Self> {
        let members = Mutex::new(BTreeMap::from([(syncs.me.clone(), None)]));
        let logged_sequence = AtomicU64::new(0);

        Arc::new(Self {
            syncs,
            partition,
            epoch,
            inherited,
            logged_sequence,
            members,
            joining: Mutex::default(),
            changed: Notify::new(),
        })
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<NodeId, Option<Version>>> {
        self.members.lock()
    }

    fn joining(&self) -> MutexGuard<'_, BTreeMap<NodeId, Option<Version>>> {
        self.joining.lock()
    }

    pub(super) fn set_followers(&self, followers: &BTreeSet<&NodeId>) {
        let mut members = self.members();
        members.retain(|node, _| *node == self.syncs.me || followers.contains(node));

        for node in followers {
            members.entry((*node).clone()).or_default();
        }

        drop(members);
        self.changed.notify_waiters();
    }

    pub(super) fn record_logged(&self, sequence: u64) {
        self.logged_sequence.store(sequence, Ordering::Release);
        self.syncs.facts.record_change();
    }

    /// Records a change that is in no log, and so can never become durable.
    pub(super) fn record_rejected(&self) {
        self.record_logged(REJECTED);
    }

    /// The version of the last change whose `append` has returned, unless that was rejected.
    pub(super) fn last_logged(&self) -> Option<Version> {
        match self.logged_sequence.load(Ordering::Acquire) {
            REJECTED => None,
            0 => Some(self.inherited),
            sequence => Some(Version { epoch: self.epoch, sequence }),
        }
    }

    pub(super) fn is_own(&self, node: &NodeId) -> bool {
        *node == self.syncs.me
    }

    /// Whether the ring's service relies on durable writes.
    pub(super) fn is_in_use(&self) -> bool {
        self.syncs.is_in_use()
    }

    /// Starts syncing this node's log, which need not wait for the commit.
    pub(super) fn begin_own_sync(self: &Arc<Self>, version: Version) {
        if !self.has_confirmed(&self.syncs.me, version) {
            self.syncs.enqueue(self.syncs.me.clone(), self, version);
        }
    }

    /// Waits until every member has confirmed `version`, which must be committed.
    pub(super) async fn confirmed(self: &Arc<Self>, version: Version) {
        // A read of an untouched partition must not mark the ring.
        if self.logged_sequence.load(Ordering::Acquire) > 0 {
            self.syncs.facts.wait_until_used().await;
        }

        loop {
            // Created before the check, so that a confirmation just after it is not missed.
            let changed = self.changed.notified();

            let pending = self.pending_members(version);
            if pending.is_empty() {
                return;
            }

            for node in pending {
                self.syncs.enqueue(node, self, version);
            }

            let _ = tokio::time::timeout(RETRY_DELAY, changed).await;
        }
    }

    /// Waits until a node that is about to become a member has confirmed `version`, or is excused. Returns `false` if
    /// the node is no longer wanted first.
    pub(super) async fn saved_by(
        self: &Arc<Self>,
        node: &NodeId,
        version: Version,
        failing_log: FailingLog,
        is_wanted: impl Fn() -> bool,
    ) -> bool {
        // An earlier confirmation may concern a replica that has been erased since.
        self.joining().insert(node.clone(), None);

        let is_saved = loop {
            let changed = self.changed.notified();
            let confirmed = *self.joining().entry(node.clone()).or_default();

            if !is_wanted() {
                break false;
            }

            let is_excused = failing_log == FailingLog::Excused && self.syncs.problem_of(node).is_some();
            if confirmed >= Some(version) || is_excused || !self.syncs.has_log(node) {
                break true;
            }

            self.syncs.enqueue(node.clone(), self, version);
            let _ = tokio::time::timeout(RETRY_DELAY, changed).await;
        };

        self.joining().remove(node);
        is_saved
    }

    fn pending_members(&self, version: Version) -> Vec<NodeId> {
        let members = self.members();
        let behind = members.iter().filter(|(_, confirmed)| **confirmed < Some(version)).map(|(node, _)| node);

        behind.filter(|node| self.syncs.has_log(node)).cloned().collect()
    }

    /// Also true of a node that is neither a member nor joining.
    fn has_confirmed(&self, node: &NodeId, version: Version) -> bool {
        let covers = |confirmed: &Option<Version>| *confirmed >= Some(version);
        let as_member = self.members().get(node).is_none_or(covers);

        as_member && self.joining().get(node).is_none_or(covers)
    }

    fn confirm(&self, node: &NodeId, version: Version) {
        let raise = |confirmed: &mut Option<Version>| *confirmed = (*confirmed).max(Some(version));
        self.members().get_mut(node).map(raise);
        self.joining().get_mut(node).map(raise);

        self.changed.notify_waiters();
    }

    /// Why some member cannot confirm anything at present.
    pub(super) fn problem(&self) -> Option<String> {
        self.members().keys().find_map(|member| {
            let reason = self.syncs.problem_of(member)?;
            Some(format!("{} cannot save writes to disk: {reason}", member.node))
        })
    }
}

/// A version that a member is to confirm.
struct Wanted {
    log: Arc<DurableLog>,
    version: Version,
}

/// The work for one member. It exists exactly while a task serves it.
#[derive(Default)]
struct MemberQueue {
    wanted: BTreeMap<(PartitionId, Epoch), Wanted>,
    problem: Option<String>,
}

/// The sync requests of all partitions that this node owns. `queues` is locked after a log's `members`.
pub(super) struct DiskSyncs {
    me: NodeId,
    wal: Arc<Wal>,
    context: Arc<ReplicationContext>,
    facts: Arc<RingFacts>,
    supervisor: Supervisor,
    queues: Mutex<BTreeMap<NodeId, MemberQueue>>,
    /// Whether this node has made or received a request.
    is_in_use: AtomicBool,
}

impl DiskSyncs {
    pub(super) fn new(
        me: NodeId,
        wal: Arc<Wal>,
        context: Arc<ReplicationContext>,
        facts: Arc<RingFacts>,
        supervisor: Supervisor,
    ) -> Arc<Self> {
        let is_in_use = AtomicBool::new(false);
        Arc::new(Self { me, wal, context, facts, supervisor, queues: Mutex::default(), is_in_use })
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<NodeId, MemberQueue>> {
        self.queues.lock()
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    pub(super) fn mark_in_use(&self) {
        self.is_in_use.store(true, Ordering::Relaxed);
    }

    fn has_log(&self, node: &NodeId) -> bool {
        !self.facts.lacks_write_ahead_log(node)
    }

    fn problem_of(&self, node: &NodeId) -> Option<String> {
        if !self.has_log(node) {
            return None;
        }

        let own_problem = if *node == self.me { self.wal.durability_problem() } else { None };
        own_problem.or_else(|| self.queues().get(node)?.problem.clone())
    }

    fn enqueue(self: &Arc<Self>, node: NodeId, log: &Arc<DurableLog>, version: Version) {
        self.mark_in_use();

        let mut queues = self.queues();
        let queue = match queues.entry(node) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.supervisor.spawn(Arc::clone(self).serve_queue(entry.key().clone()));
                entry.insert(MemberQueue::default())
            }
        };

        let new = || Wanted { log: Arc::clone(log), version };
        let wanted = queue.wanted.entry((log.partition, log.epoch)).or_insert_with(new);
        wanted.version = wanted.version.max(version);
    }

    /// Sends requests until the queue is empty. A member with a problem is polled until it has recovered, because the
    /// service writes nothing meanwhile.
    async fn serve_queue(self: Arc<Self>, node: NodeId) {
        let mut timeout = MIN_TIMEOUT;
        let mut has_problem = false;

        while let Some(mut batch) = self.next_batch(&node) {
            batch.retain(|wanted| !wanted.log.has_confirmed(&node, wanted.version));
            if batch.is_empty() && !has_problem {
                continue;
            }

            let sent_at = self.context.clock.now();
            let problem = match self.request(&node, &batch, timeout).await {
                Some(Ok(outcomes)) => {
                    timeout = (self.context.clock.now().since(sent_at) * 4).clamp(MIN_TIMEOUT, DISK_SYNC_TIMEOUT);

                    let durable = batch.iter().zip(outcomes).filter(|(_, is_durable)| *is_durable);
                    durable.for_each(|(wanted, _)| wanted.log.confirm(&node, wanted.version));
                    None
                }
                Some(Err(reason)) => Some(reason),
                None => {
                    let is_stalled = timeout >= STALLED_AFTER;
                    timeout = Backoff::new(MIN_TIMEOUT, DISK_SYNC_TIMEOUT).delay_following(timeout);
                    (is_stalled || has_problem).then(|| "it does not complete a sync of its log".to_owned())
                }
            };

            has_problem = problem.is_some();
            if let Some(queue) = self.queues().get_mut(&node) {
                queue.problem = problem;
            }

            if has_problem {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Takes the versions for the next request. Returns `None`, and removes the queue, if no work remains.
    fn next_batch(&self, node: &NodeId) -> Option<Vec<Wanted>> {
        let mut queues = self.queues();
        let queue = queues.get_mut(node)?;

        let needs_polling = queue.problem.is_some() && self.facts.is_live(node) && self.has_log(node);
        if queue.wanted.is_empty() && !needs_polling {
            queues.remove(node);
            return None;
        }

        // Waiters ask again for whatever does not fit.
        Some(std::mem::take(&mut queue.wanted).into_values().take(PARTITIONS_PER_REQUEST_MAX).collect())
    }

    /// Returns `None` if there is no response.
    async fn request(&self, node: &NodeId, batch: &[Wanted], timeout: Duration) -> Option<DurabilityResponse> {
        if *node == self.me {
            let partitions = Vec::from_iter(batch.iter().map(|wanted| wanted.log.partition));
            return tokio::time::timeout(timeout, self.wal.make_durable(&partitions)).await.ok();
        }

        let versions = Vec::from_iter(batch.iter().map(|wanted| (wanted.log.partition, wanted.version)));
        self.context.request_durability(node, &versions, timeout).await
    }
}
