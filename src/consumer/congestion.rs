//! Tells a message that hangs from one that timed out in the handler's own queue. Does no I/O.
//!
//! A worker with few threads takes every message that the node sends, and runs them in turn. Its successes then get
//! slower until the last messages time out. Those are not at fault, and the node sends fewer at once.

use std::time::Duration;

use crate::types::Time;

/// A slow success shows a queue for this many timeouts, because the worker also runs the abandoned messages.
const EVIDENCE_TIMEOUTS: u32 = 8;

pub(super) struct CongestionControl {
    timeout: Duration,
    concurrency: usize,
    /// Number of permits that are taken out of use.
    withheld: usize,
    changed_at: Time,
    /// The latest start of any attempt that has succeeded.
    succeeded_from: Time,
    slow_success_at: Option<Time>,
}

impl CongestionControl {
    pub(super) fn new(timeout: Duration, concurrency: usize) -> Self {
        Self {
            timeout,
            concurrency,
            withheld: 0,
            changed_at: Time::ZERO,
            succeeded_from: Time::ZERO,
            slow_success_at: None,
        }
    }

    /// Returns whether to put a withheld permit back in use.
    pub(super) fn on_success(&mut self, started_at: Time, now: Time) -> bool {
        let elapsed = now.since(started_at);
        self.succeeded_from = self.succeeded_from.max(started_at);

        if elapsed >= self.timeout / 2 {
            self.slow_success_at = Some(now);
        }

        let may_grow = elapsed < self.timeout / 4 || now.since(self.changed_at) >= self.timeout;
        if self.withheld == 0 || !may_grow {
            return false;
        }

        self.withheld -= 1;
        self.changed_at = now;
        true
    }

    /// Whether an attempt that has failed ran out of time in a queue.
    pub(super) fn was_queued(&self, started_at: Time, now: Time) -> bool {
        // A handler that enforces the limit itself gives up slightly earlier, and attempts that start together can
        // reach it in any order.
        let margin = self.timeout / 8;

        let has_timed_out = now.since(started_at) >= self.timeout - margin;
        let was_overtaken = self.succeeded_from > started_at + margin;
        let is_congested = self.slow_success_at.is_some_and(|time| now.since(time) < self.timeout * EVIDENCE_TIMEOUTS);

        has_timed_out && is_congested && !was_overtaken
    }

    /// Returns whether to take a permit out of use. One always remains.
    pub(super) fn withhold(&mut self, now: Time) -> bool {
        let has_spare = self.withheld + 1 < self.concurrency;
        self.withheld += usize::from(has_spare);
        self.changed_at = now;

        has_spare
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn only_a_timeout_behind_slow_successes_is_excused() {
        let mut control = CongestionControl::new(Duration::from_secs(10), 64);
        control.on_success(at(0), at(1));
        assert!(!control.was_queued(at(0), at(10)), "no queue");

        control.on_success(at(0), at(8));
        assert!(control.was_queued(at(0), at(10)));
        assert!(!control.was_queued(at(5), at(10)), "no timeout");
        assert!(!control.was_queued(at(100), at(110)), "the queue is long gone");

        control.on_success(at(3), at(9));
        assert!(!control.was_queued(at(0), at(10)), "overtaken");
    }

    #[test]
    fn permits_return_with_fast_successes_or_after_a_while() {
        let mut control = CongestionControl::new(Duration::from_secs(10), 3);
        assert_eq!([0; 3].map(|_| control.withhold(at(10))), [true, true, false]);

        let successes = [(10, 16), (16, 17), (17, 23), (23, 29), (29, 30)];
        assert_eq!(
            successes.map(|(start, end)| control.on_success(at(start), at(end))),
            [false, true, false, true, false]
        );
    }
}
