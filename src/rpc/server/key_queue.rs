//! Limits the requests that execute at once for one key, if the service sets `Service::calls_per_key`.
//!
//! An admitted request holds a `KeyPermit` while the service executes it. Further requests wait in their key's queue,
//! but only while the partition is served: any change of its mode turns them into parked requests. Permits outlast such
//! a change, so the limit also holds across an abandoned handoff.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroUsize;

use bytes::Bytes;

use super::job::{Job, ParkedJob, waiting_bytes};
use super::response::Refusal;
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
    waiting: VecDeque<ParkedJob>,
    waiting_bytes: usize,
    /// Whether a task is starting the waiting requests.
    has_task: bool,
}

impl KeyQueue {
    fn is_unused(&self) -> bool {
        self.permits == 0 && self.waiting.is_empty() && !self.has_task
    }
}

impl KeyQueues {
    /// Whether a new request for the key would exceed `limit`, or overtake another.
    pub(super) fn is_busy(&self, key: &[u8], limit: NonZeroUsize) -> bool {
        self.keys.get(key).is_some_and(|queue| queue.permits >= limit.get() || !queue.waiting.is_empty())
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
    pub(super) fn push(&mut self, job: Job, memory: Option<BudgetPermit>) {
        let queue = self.keys.entry(job.request.key.clone()).or_default();
        queue.waiting_bytes += queued_bytes(&job);
        queue.waiting.push_back((job, memory));
        self.waiting += 1;
    }

    /// Takes the waiting requests that match, in the order of each key.
    pub(super) fn take_if(&mut self, matches: impl Fn(&Job) -> bool) -> VecDeque<ParkedJob> {
        let mut all_taken = VecDeque::new();
        if self.waiting == 0 {
            return all_taken;
        }

        for queue in self.keys.values_mut().filter(|queue| queue.waiting.iter().any(|(job, _)| matches(job))) {
            let (mut taken, kept): (VecDeque<_>, _) = queue.waiting.drain(..).partition(|(job, _)| matches(job));
            queue.waiting = kept;
            queue.waiting_bytes -= taken.iter().map(|(job, _)| queued_bytes(job)).sum::<usize>();
            all_taken.append(&mut taken);
        }

        self.waiting -= all_taken.len();
        all_taken
    }

    /// Takes the key's oldest request if it may start. Otherwise the key's task must end.
    pub(super) fn take_next(&mut self, key: &[u8], limit: NonZeroUsize) -> Option<Job> {
        let queue = self.keys.get_mut(key)?;

        if queue.permits < limit.get()
            && let Some((job, _memory)) = queue.waiting.pop_front()
        {
            queue.waiting_bytes -= queued_bytes(&job);
            self.waiting -= 1;
            return Some(job);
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
