//! Fires the timers of the partitions that this node owns, each with a call to its key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::data::timers::AttemptFailure;
use super::executor::{TIMER_OPERATION, TurnExecutor};
use super::handler::HANDLER_CRASHED;
use crate::node::WeakRing;
use crate::types::{PartitionId, Time};

/// How soon a due timer is looked at again while its partition or the handler cannot take it.
const RECHECK_DELAY: Duration = Duration::from_millis(50);
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// A timer that is being attempted.
struct DueTimer {
    partition: PartitionId,
    key: Arc<str>,
}

pub(super) struct TimerTask<'a> {
    pub(super) executor: &'a TurnExecutor,
    pub(super) ring: WeakRing,
    /// Maximum number of timers that are attempted at once.
    pub(super) concurrency: usize,
    /// The time limit of one attempt.
    pub(super) timeout: Duration,
}

impl TimerTask<'_> {
    /// Never returns.
    pub(super) async fn run(&self) {
        let store = &self.executor.store;
        let mut attempts = FuturesUnordered::new();
        let mut first_partition = 0;

        // After a restart of this task, the alarm may be unset.
        store.alarm.bring_forward(store.clock.now());

        loop {
            let now = store.clock.now();
            let concurrency = self.concurrency.min(self.executor.handler.timer_concurrency());
            let room = concurrency.saturating_sub(attempts.len());

            if room > 0 && store.alarm.time() <= now {
                let due = self.take_due(first_partition, room, now);

                // Rotate, so that a partition with a backlog does not hold back the others.
                first_partition = due.last().map_or(first_partition, |timer| timer.partition.index() + 1);
                attempts.extend(due.into_iter().map(|timer| self.attempt(timer)));
            }

            let has_room = attempts.len() < concurrency;
            let sleep = store.alarm.time().since(now).min(SLEEP_MAX).min(store.clock.longest_sleep());

            tokio::select! {
                biased;
                Some(()) = attempts.next() => {}
                () = store.alarm.changed.notified(), if has_room => {}
                () = tokio::time::sleep(sleep), if has_room => {}
                () = tokio::time::sleep(RECHECK_DELAY), if !has_room && concurrency < self.concurrency => {}
            }

            // Attempts that finish at once would otherwise keep the thread.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Takes up to `room` timers that are due, and sets the alarm for the others.
    fn take_due(&self, first_partition: usize, room: usize, now: Time) -> Vec<DueTimer> {
        let store = &self.executor.store;
        store.alarm.reset();

        if self.executor.handler.unable_to_serve().is_some() {
            store.alarm.bring_forward(now + RECHECK_DELAY);
            return Vec::new();
        }

        // An attempt reschedules its timer when it ends. This time applies only if the task is restarted meanwhile.
        let postponed_until = now + self.timeout * 2;
        let mut due = Vec::new();

        for (partition, slot) in store.slots().skip(first_partition).chain(store.slots().take(first_partition)) {
            let mut held = slot.lock();
            if held.grant.is_none() {
                continue;
            }

            let is_active = held.active_grant().is_some();
            while is_active
                && due.len() < room
                && let Some(key) = held.data.timers.take_due(now, postponed_until)
            {
                due.push(DueTimer { partition, key });
            }

            if due.len() == room {
                store.alarm.bring_forward(now);
                break;
            }

            if let Some(next_at) = held.data.timers.next_attempt_at() {
                store.alarm.bring_forward(if is_active { next_at } else { next_at.max(now + RECHECK_DELAY) });
            }
        }

        due
    }

    async fn attempt(&self, timer: DueTimer) {
        let Some(ring) = self.ring.upgrade() else { return };

        let result = ring.call(timer.key.as_bytes(), TIMER_OPERATION, Bytes::new()).timeout(self.timeout).await;
        let failure = result
            .err()
            .map(|error| AttemptFailure { reason: error.to_string(), has_crashed: error.code() == HANDLER_CRASHED });

        if let Some(failure) = &failure {
            tracing::debug!(key = &*timer.key, error = failure.reason, "a timer failed; it will be retried");
            self.executor.counters.timer_failures.fetch_add(1, Ordering::Relaxed);
        }

        let store = &self.executor.store;
        let now = store.clock.now();
        let retry_at = store.slot(timer.partition).lock().data.timers.finish_attempt(timer.key, failure, now);

        if let Some(retry_at) = retry_at {
            store.alarm.bring_forward(retry_at);
        }
    }
}
