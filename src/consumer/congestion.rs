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
    /// Number of permits beyond those for one request.
    spare: usize,
    /// Number of permits that are taken out of use.
    withheld: usize,
    changed_at: Time,
    /// The latest start of any attempt that has succeeded.
    succeeded_from: Time,
    slow_success_at: Option<Time>,
}

impl CongestionControl {
    pub(super) fn new(timeout: Duration, spare: usize) -> Self {
        Self { timeout, spare, withheld: 0, changed_at: Time::ZERO, succeeded_from: Time::ZERO, slow_success_at: None }
    }

    /// Returns how many withheld permits to put back in use, after an attempt that had `permits`.
    pub(super) fn on_success(&mut self, permits: usize, started_at: Time, now: Time) -> usize {
        let elapsed = now.since(started_at);
        self.succeeded_from = self.succeeded_from.max(started_at);

        if elapsed >= self.timeout / 2 {
            self.slow_success_at = Some(now);
        }

        let may_grow = self.is_prompt(elapsed) || now.since(self.changed_at) >= self.timeout;
        if self.withheld == 0 || !may_grow {
            return 0;
        }

        let returned = permits.min(self.withheld);
        self.withheld -= returned;
        self.changed_at = now;

        returned
    }

    /// Whether a success after this time shows that the handler could take more.
    pub(super) fn is_prompt(&self, elapsed: Duration) -> bool {
        elapsed < self.timeout / 4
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

    /// Returns whether to take an attempt's permits out of use.
    pub(super) fn withhold(&mut self, permits: usize, now: Time) -> bool {
        let has_spare = self.withheld + permits <= self.spare;
        self.withheld += if has_spare { permits } else { 0 };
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
        control.on_success(1, at(0), at(1));
        assert!(!control.was_queued(at(0), at(10)), "no queue");

        control.on_success(1, at(0), at(8));
        assert!(control.was_queued(at(0), at(10)));
        assert!(!control.was_queued(at(5), at(10)), "no timeout");
        assert!(!control.was_queued(at(100), at(110)), "the queue is long gone");

        control.on_success(1, at(3), at(9));
        assert!(!control.was_queued(at(0), at(10)), "overtaken");
    }

    #[test]
    fn permits_return_with_fast_successes_or_after_a_while() {
        let mut control = CongestionControl::new(Duration::from_secs(10), 2);
        assert_eq!([0; 3].map(|_| control.withhold(1, at(10))), [true, true, false]);

        let successes = [(10, 16), (16, 17), (17, 23), (23, 29), (29, 30)];
        assert_eq!(successes.map(|(start, end)| control.on_success(1, at(start), at(end))), [0, 1, 0, 1, 0]);
    }
}
