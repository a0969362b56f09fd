//! Starts the jobs of the partitions that this node owns: for each operation the longest waiting ones, up to the
//! handler's limit. Start at `JobRunner::run`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::attempt::AttemptTask;
use super::crash_notes;
use super::overview::{next_to_start, usage_with_progress};
use crate::node::Ring;
use crate::state::api::job_limits::JobLimits;
use crate::state::service::StateService;
use crate::types::{PartitionId, Throttle, Time};

/// How soon a due job is looked at again. The end of an attempt wakes the runner, but a freed quota or a new limit
/// does not.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// After a move, thousands of jobs can be due. Calls get the thread between batches of this size.
const BATCH_MAX: usize = 64;

/// The first job in one partition's queue for an operation.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueueHead {
    due_at: Time,
    partition: PartitionId,
    operation: Arc<str>,
}

pub(in crate::state) struct JobRunner {
    service: Arc<StateService>,
    /// The number of attempts, by operation.
    running: Mutex<BTreeMap<Arc<str>, usize>>,
    warnings: Throttle,
}

/// Counts an attempt against the limit of its operation until it is dropped.
struct JobSlot {
    runner: Arc<JobRunner>,
    operation: Arc<str>,
}

impl Drop for JobSlot {
    fn drop(&mut self) {
        self.runner.running().entry(Arc::clone(&self.operation)).and_modify(|count| *count -= 1);
        self.runner.service.executor.store.has_jobs.notify_one();
    }
}

impl JobRunner {
    pub(in crate::state) fn new(service: Arc<StateService>) -> Arc<Self> {
        Arc::new(Self { service, running: Mutex::default(), warnings: Throttle::new(WARNING_INTERVAL) })
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, usize>> {
        self.running.lock()
    }

    /// Never returns.
    pub(in crate::state) async fn run(self: &Arc<Self>) {
        let store = &self.service.executor.store;

        loop {
            match self.start_due(store.clock.now()) {
                None => store.has_jobs.notified().await,
                Some(Duration::ZERO) => tokio::task::yield_now().await,
                Some(delay) => {
                    let delay = delay.min(store.clock.longest_sleep());
                    let _ = tokio::time::timeout(delay, store.has_jobs.notified()).await;
                }
            }
        }
    }

    /// Returns when to look again, or `None` if no job waits.
    fn start_due(self: &Arc<Self>, now: Time) -> Option<Duration> {
        let executor = &self.service.executor;
        let mut heads = self.queue_heads();
        heads.first()?;

        if !executor.handler.takes_jobs() {
            return Some(RECHECK_DELAY);
        }

        let Some(ring) = executor.ring() else { return Some(RECHECK_DELAY) };
        let limits = executor.handler.job_limits();
        let mut recheck = None;
        let mut started = 0;

        while let Some(head) = heads.pop_first() {
            if head.due_at > now {
                return recheck.into_iter().chain([head.due_at.since(now)]).min();
            }

            if started == BATCH_MAX {
                return Some(Duration::ZERO);
            }

            if self.has_room(&head.operation, &limits) && self.start(&ring, &head, now) {
                started += 1;
                heads.extend(self.successor_of(head));
            } else {
                recheck = Some(RECHECK_DELAY);
            }
        }

        recheck
    }

    /// Also reviews the crash notes of new partitions, because that can change their queues.
    fn queue_heads(&self) -> BTreeSet<QueueHead> {
        let mut heads = BTreeSet::new();

        for (partition, slot) in self.service.executor.store.slots() {
            let mut held = slot.lock();
            if held.grant.is_none() {
                continue;
            }

            if let Some(grant) = held.unreviewed_since.and_then(|_| held.grant.clone()) {
                drop(held);
                crash_notes::review(&self.service.executor, &grant);
                held = slot.lock();
            }

            for (operation, jobs) in held.data.jobs.operations() {
                let head_at = |due_at| QueueHead { due_at, partition, operation: Arc::clone(operation) };
                heads.extend(jobs.next().map(|(due_at, _)| head_at(*due_at)));
            }
        }

        heads
    }

    fn successor_of(&self, head: QueueHead) -> Option<QueueHead> {
        let held = self.service.executor.store.slot(head.partition).lock();
        let (due_at, _) = held.data.jobs.operations().get(&head.operation)?.next()?;

        Some(QueueHead { due_at: *due_at, ..head })
    }

    fn has_room(&self, operation: &str, limits: &JobLimits) -> bool {
        let running = self.running().get(operation).copied().unwrap_or(0);

        limits.get(operation).is_some_and(|limit| running < limit)
    }

    /// Returns false if no job of the queue can start at present.
    fn start(self: &Arc<Self>, ring: &Ring, head: &QueueHead, now: Time) -> bool {
        let store = &self.service.executor.store;
        let mut held = store.slot(head.partition).lock();

        let Some(grant) = held.active_grant().cloned() else { return false };
        if held.grace.is_some() || held.unreviewed_since.is_some() {
            return false;
        }

        let excess_bytes = usage_with_progress(&held.data).total_bytes().saturating_sub(store.quota_bytes());
        held.data.free_replies(excess_bytes, now);

        let Some(job) = next_to_start(&held, &head.operation, &store.account.quota(), now) else { return false };
        let Some(started) = held.data.jobs.start(&job) else { return false };
        let version = crash_notes::record_start(store, held, &grant, &started);

        *self.running().entry(Arc::clone(&head.operation)).or_default() += 1;
        let slot = JobSlot { runner: Arc::clone(self), operation: Arc::clone(&head.operation) };

        // A task of its own keeps a handler that computes from delaying timers and sends.
        ring.spawn_background("job", async move {
            let JobRunner { service, warnings, .. } = &*slot.runner;

            AttemptTask { executor: &service.executor, warnings, grant, started, version }.run().await;
            drop(slot);
        });

        true
    }
}
