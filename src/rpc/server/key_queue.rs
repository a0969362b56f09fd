//! Limits the requests that execute at once for one key, if the service sets `Service::calls_per_key`.
//!
//! An admitted request holds a `KeyPermit` while the service executes it. Further requests wait in their key's queue,
//! but only while the partition is served: any change of its mode turns them into parked requests. Permits outlast such
//! a change, so the limit also holds across an abandoned handoff.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroUsize;
use std::time::Duration;

use bytes::Bytes;

use super::job::{Job, ParkedJob, waiting_bytes};
use super::response::Refusal;
use crate::service::Service;
use crate::types::{AdmissionBudget, BudgetPermit};

/// One key may have this fraction of the requests that may wait for its partition.
const KEY_SHARE_OF_PARTITION: usize = 4;
/// The waiting requests of one key may hold this fraction of the admission budget.
const KEY_SHARE_OF_BUDGET: usize = 16;

/// The keys of one partition that have executing or waiting requests.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    keys: BTreeMap<Bytes, KeyQueue>,
    /// The waiting requests of all keys.
    waiting: usize,
}

#[derive(Debug, Default)]
struct KeyQueue {
    permits: usize,
    waiting: VecDeque<QueuedJob>,
    waiting_bytes: usize,
    /// Whether a task is starting the waiting requests.
    has_task: bool,
    time_needed: Duration,
}

#[derive(Debug)]
pub(super) struct QueuedJob {
    pub(super) job: Job,
    pub(super) memory: Option<BudgetPermit>,
    /// Whether the service knew, when the job was queued, that no attempt of its call had been executed. That stays
    /// true while it waits, because no resend can overtake it.
    pub(super) is_unexecuted: bool,
}

impl QueuedJob {
    pub(super) fn new(job: Job, memory: Option<BudgetPermit>, service: &dyn Service) -> Self {
        let hooks = service.builtin_hooks().key_queue;
        let is_unexecuted = hooks.is_some_and(|hooks| hooks.is_unexecuted(job.partition, &job.request));

        Self { job, memory, is_unexecuted }
    }
}

impl KeyQueue {
    fn take_if(&mut self, matches: impl Fn(&Job) -> bool) -> VecDeque<ParkedJob> {
        if !self.waiting.iter().any(|queued| matches(&queued.job)) {
            return VecDeque::new();
        }

        let (taken, kept): (VecDeque<_>, _) = self.waiting.drain(..).partition(|queued| matches(&queued.job));
        self.waiting = kept;
        self.waiting_bytes -= taken.iter().map(|queued| queued_bytes(&queued.job)).sum::<usize>();

        taken.into_iter().map(|queued| (queued.job, queued.memory)).collect()
    }

    fn is_unused(&self) -> bool {
        self.permits == 0 && self.waiting.is_empty() && !self.has_task
    }
}

impl KeyQueues {
    /// Whether a new request for the key would exceed `limit`, or overtake another.
    pub(super) fn is_busy(&self, key: &[u8], limit: NonZeroUsize) -> bool {
        self.keys.get(key).is_some_and(|queue| queue.permits >= limit.get() || !queue.waiting.is_empty())
    }

    /// The time that a request must have left to start after a wait. It is forgotten when the key becomes idle.
    pub(super) fn time_needed(&mut self, key: &[u8]) -> Option<&mut Duration> {
        self.keys.get_mut(key).map(|queue| &mut queue.time_needed)
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.waiting > 0
    }

    /// Checks that the job may wait, if `partition_limit` requests may do so for all keys together.
    pub(super) fn check_room(&self, job: &Job, partition_limit: usize) -> Result<(), Refusal> {
        if self.waiting >= partition_limit {
            let reason =
                format!("{partition_limit} requests are already waiting for keys of partition {}", job.partition);
            return Err(Refusal::Overloaded(reason));
        }

        let Some(queue) = self.keys.get(&job.request.key) else { return Ok(()) };
        let waiting = queue.waiting.len();
        let max_bytes = AdmissionBudget::process().limit_bytes() / KEY_SHARE_OF_BUDGET;
        let is_full =
            waiting >= partition_limit / KEY_SHARE_OF_PARTITION || queue.waiting_bytes + queued_bytes(job) > max_bytes;

        if is_full && waiting > 0 {
            return Err(Refusal::Overloaded(format!("{waiting} requests are already waiting for this key")));
        }

        Ok(())
    }

    /// Adds the job to the queue of its key, which must be busy.
    pub(super) fn push(&mut self, queued: QueuedJob) {
        self.count_in(&queued.job).push_back(queued);
    }

    /// Like `push`, ahead of the key's other requests.
    pub(super) fn push_front(&mut self, queued: QueuedJob) {
        self.count_in(&queued.job).push_front(queued);
    }

    /// Counts the job as waiting, and returns the queue to add it to.
    fn count_in(&mut self, job: &Job) -> &mut VecDeque<QueuedJob> {
        let queue = self.keys.entry(job.request.key.clone()).or_default();
        queue.waiting_bytes += queued_bytes(job);
        self.waiting += 1;

        &mut queue.waiting
    }

    /// The operations of the key's waiting requests, without their resends.
    pub(super) fn operations(&self, key: &[u8]) -> Vec<String> {
        let Some(queue) = self.keys.get(key) else { return Vec::new() };
        let mut seen = BTreeSet::new();

        let requests = queue.waiting.iter().map(|queued| &queued.job.request);
        let distinct = requests.filter(|request| request.once.is_none_or(|dedup| seen.insert(dedup.id)));

        distinct.map(|request| request.operation.clone()).collect()
    }

    /// Takes the waiting requests that match, in the order of each key.
    pub(super) fn take_if(&mut self, matches: impl Fn(&Job) -> bool) -> VecDeque<ParkedJob> {
        let mut all_taken = VecDeque::new();
        if self.waiting == 0 {
            return all_taken;
        }

        for queue in self.keys.values_mut() {
            all_taken.append(&mut queue.take_if(&matches));
        }

        self.waiting -= all_taken.len();
        all_taken
    }

    /// Like `take_if`, for one key.
    pub(super) fn take_of_key(&mut self, key: &[u8], matches: impl Fn(&Job) -> bool) -> VecDeque<ParkedJob> {
        let taken = self.keys.get_mut(key).map(|queue| queue.take_if(matches)).unwrap_or_default();

        self.waiting -= taken.len();
        taken
    }

    /// Takes the key's oldest request if it may start. Otherwise the key's task must end.
    pub(super) fn take_next(&mut self, key: &[u8], limit: NonZeroUsize) -> Option<QueuedJob> {
        let queue = self.keys.get_mut(key)?;

        if queue.permits < limit.get()
            && let Some(queued) = queue.waiting.pop_front()
        {
            queue.waiting_bytes -= queued_bytes(&queued.job);
            self.waiting -= 1;
            return Some(queued);
        }

        queue.has_task = false;
        if queue.is_unused() {
            self.keys.remove(key);
        }

        None
    }

    pub(super) fn acquire(&mut self, key: Bytes) {
        self.keys.entry(key).or_default().permits += 1;
    }

    /// Returns whether the caller must spawn a task that starts the key's waiting requests.
    pub(super) fn release(&mut self, key: &[u8]) -> bool {
        let Some(queue) = self.keys.get_mut(key) else { return false };
        queue.permits -= 1;

        let needs_task = !queue.waiting.is_empty() && !queue.has_task;
        queue.has_task |= needs_task;

        if queue.is_unused() {
            self.keys.remove(key);
        }

        needs_task
    }
}

fn queued_bytes(job: &Job) -> usize {
    waiting_bytes(&job.request.payload)
}

/// The rejection of a request that has waited for its key until its time is nearly over.
pub(super) fn key_timeout() -> Refusal {
    Refusal::out_of_time("earlier requests for the key did not finish before the deadline")
}
