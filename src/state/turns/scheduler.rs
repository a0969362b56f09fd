//! Starts the turns of one `DueKind` in the partitions that this node owns, each with a call to its key.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::executor::TurnExecutor;
use crate::rpc::traced;
use crate::service::ServiceError;
use crate::state::data::due::{AttemptQueue, DueAttempt, DueKind};
use crate::state::protocol::operation::InternalOperation;
use crate::types::{PartitionId, Throttle, Time};

/// How soon due work is looked at again while its partition or the handler cannot take it.
const RECHECK_DELAY: Duration = Duration::from_millis(50);
const SLEEP_MAX: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const NEVER: Time = Time::from_nanos(u64::MAX);

/// Work that is being attempted.
struct DueWork {
    partition: PartitionId,
    attempt: DueAttempt,
    queue: AttemptQueue,
    trace: Option<String>,
}

/// The end of an attempt.
struct AttemptEnd {
    queue: AttemptQueue,
    retry_at: Option<Time>,
}

/// Which keys may be attempted next.
struct AttemptSchedule {
    /// The queues take turns at going first.
    order: [AttemptQueue; 2],
    /// For each queue. Rotates, so that a partition with a backlog does not hold back the others.
    first_partitions: [usize; 2],
    /// No retry is due before this time. The store's alarm is the same for first attempts.
    retry_at: Time,
    running: usize,
    running_retries: usize,
}

impl AttemptSchedule {
    /// How many more attempts of the queue may start. Retries leave a quarter of the `concurrency` to first attempts.
    fn room(&self, queue: AttemptQueue, concurrency: usize) -> usize {
        let room = concurrency.saturating_sub(self.running);

        match queue {
            AttemptQueue::FirstAttempts => room,
            AttemptQueue::Retries => room.min((concurrency * 3 / 4).max(1).saturating_sub(self.running_retries)),
        }
    }

    fn record_end(&mut self, end: &AttemptEnd) {
        self.running -= 1;
        self.running_retries -= usize::from(end.queue == AttemptQueue::Retries);
        self.retry_at = self.retry_at.min(end.retry_at.unwrap_or(NEVER));
    }
}

/// The attempts that the schedulers of all kinds may run together.
pub(in crate::state) struct SharedSlots {
    total: usize,
    /// By `DueKind`.
    running: [AtomicUsize; DueKind::ALL.len()],
}

impl SharedSlots {
    pub(in crate::state) fn new(total: usize) -> Self {
        Self { total, running: Default::default() }
    }

    /// Each kind always has one.
    fn left_for(&self, kind: DueKind) -> usize {
        let others = DueKind::ALL.into_iter().filter(|other| *other != kind);
        let taken: usize = others.map(|other| self.running[other as usize].load(Ordering::Relaxed)).sum();

        self.total.saturating_sub(taken).max(1)
    }
}

pub(in crate::state) struct DueScheduler<'a> {
    pub(in crate::state) executor: &'a TurnExecutor,
    pub(in crate::state) kind: DueKind,
    /// Maximum number of attempts at once.
    pub(in crate::state) concurrency: usize,
    pub(in crate::state) slots: &'a SharedSlots,
    /// The time limit of one attempt.
    pub(in crate::state) timeout: Duration,
}

impl DueScheduler<'_> {
    /// Never returns.
    pub(in crate::state) async fn run(&self) {
        let store = &self.executor.store;
        let warnings = Throttle::new(WARNING_INTERVAL);
        let mut attempts = FuturesUnordered::new();

        // After a restart of this task, any work may be due.
        let alarm = store.alarm(self.kind);
        alarm.bring_forward(store.clock.now());
        let mut schedule = AttemptSchedule {
            order: [AttemptQueue::FirstAttempts, AttemptQueue::Retries],
            first_partitions: [0; 2],
            retry_at: store.clock.now(),
            running: 0,
            running_retries: 0,
        };

        loop {
            let now = store.clock.now();
            let concurrency = self.concurrency.min(self.executor.handler.background_concurrency());
            let concurrency = concurrency.min(self.slots.left_for(self.kind));

            let due = self.take_due(&mut schedule, concurrency, now);
            self.slots.running[self.kind as usize].store(schedule.running, Ordering::Relaxed);
            attempts.extend(due.into_iter().map(|work| self.attempt(work, &warnings)));

            // An operator's repair can bring a retry forward.
            if schedule.retry_at != NEVER {
                schedule.retry_at = schedule.retry_at.min(now + SLEEP_MAX);
            }

            let has_room = schedule.room(AttemptQueue::FirstAttempts, concurrency) > 0;
            let retry_at =
                if schedule.room(AttemptQueue::Retries, concurrency) > 0 { schedule.retry_at } else { NEVER };
            let sleep = alarm.time().min(retry_at).since(now).min(SLEEP_MAX).min(store.clock.longest_sleep());

            tokio::select! {
                biased;
                Some(end) = attempts.next() => schedule.record_end(&end),
                () = alarm.changed.notified(), if has_room => {}
                () = tokio::time::sleep(sleep), if has_room => {}
                () = tokio::time::sleep(RECHECK_DELAY), if !has_room && concurrency < self.concurrency => {}
            }

            // Attempts that finish at once would otherwise keep the thread.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Takes the work that is due and has room, and records when the rest will be.
    fn take_due(&self, schedule: &mut AttemptSchedule, concurrency: usize, now: Time) -> Vec<DueWork> {
        let alarm = self.executor.store.alarm(self.kind);
        let mut all_due = Vec::new();

        for queue in schedule.order {
            let room = schedule.room(queue, concurrency);
            let first_partition = &mut schedule.first_partitions[queue as usize];

            let due = match queue {
                AttemptQueue::FirstAttempts if room > 0 && alarm.time() <= now => {
                    alarm.reset();

                    let (due, next_at) = self.scan(queue, *first_partition, room, now);
                    alarm.bring_forward(next_at);
                    due
                }
                AttemptQueue::Retries if room > 0 && schedule.retry_at <= now => {
                    let (due, next_at) = self.scan(queue, *first_partition, room, now);
                    schedule.retry_at = next_at;
                    schedule.running_retries += due.len();
                    due
                }
                _ => continue,
            };

            *first_partition = due.last().map_or(*first_partition, |work| work.partition.index() + 1);
            schedule.running += due.len();
            all_due.extend(due);
        }

        if !all_due.is_empty() {
            schedule.order.reverse();
        }

        all_due
    }

    /// Takes up to `room` due keys of one queue. Also returns when to look at that queue again.
    fn scan(&self, queue: AttemptQueue, first_partition: usize, room: usize, now: Time) -> (Vec<DueWork>, Time) {
        let store = &self.executor.store;
        if self.executor.handler.unable_to_serve().is_some() {
            return (Vec::new(), now + RECHECK_DELAY);
        }

        // An attempt reschedules its work when it ends. This time applies only if the task is restarted meanwhile.
        let postponed_until = now + self.timeout * 2;
        let mut due = Vec::new();
        let mut next_at = NEVER;

        for (partition, slot) in store.slots().skip(first_partition).chain(store.slots().take(first_partition)) {
            let mut held = slot.lock();
            if held.grant.is_none() || held.data.due(self.kind).next_attempt_at(queue).is_none() {
                continue;
            }

            let is_active = held.active_grant().is_some() && !held.data.is_importing();
            while is_active
                && due.len() < room
                && let Some(attempt) = held.data.due(self.kind).take_due(queue, now, postponed_until)
            {
                let key = &attempt.key;
                let trace = match self.kind {
                    DueKind::Timer => None,
                    DueKind::Send => held.data.sends.next_for(key).and_then(|(_, send)| send.trace.clone()),
                    DueKind::JobResult => held.data.jobs.next_result(key).and_then(|stored| stored.job.trace.clone()),
                };

                due.push(DueWork { partition, attempt, queue, trace });
            }

            if due.len() == room {
                return (due, now);
            }

            if let Some(time) = held.data.due(self.kind).next_attempt_at(queue) {
                next_at = next_at.min(if is_active { time } else { time.max(now + RECHECK_DELAY) });
            }
        }

        (due, next_at)
    }

    async fn attempt(&self, work: DueWork, warnings: &Throttle) -> AttemptEnd {
        let DueWork { partition, attempt, queue, trace } = work;
        let Some(ring) = self.executor.ring() else { return AttemptEnd { queue, retry_at: None } };

        let counters = &self.executor.counters;
        let (operation, failures) = match self.kind {
            DueKind::Timer => (InternalOperation::Timer, &counters.timer_failures),
            DueKind::Send => (InternalOperation::Send, &counters.send_failures),
            DueKind::JobResult => (InternalOperation::JobResult, &counters.job_result_failures),
        };

        let call = ring.call(attempt.key.as_bytes(), operation.name(), Bytes::new()).timeout(self.timeout);
        let result = traced(trace, async { call.await }).await;
        let failure = result.err().map(|error| ServiceError::from(error).for_operator().to_owned());

        let store = &self.executor.store;
        let now = store.clock.now();

        // An attempt that was held up has ended already, and has not failed.
        let retry_at =
            store.slot(partition).lock().data.due(self.kind).finish_attempt(&attempt, failure.as_deref(), now);

        if let Some(error) = failure
            && retry_at.is_some()
        {
            failures.fetch_add(1, Ordering::Relaxed);

            if let Some(suppressed) = warnings.pass(now) {
                tracing::warn!(key = ?attempt.key, error, suppressed, "a {} failed; it will be retried", self.kind.name());
            }
        }

        AttemptEnd { queue, retry_at }
    }
}
