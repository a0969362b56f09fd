//! Tells a message that hangs from one that timed out in the handler's own queue. Does no I/O.
//!
//! A worker with few threads takes every message that the node sends, and runs them in turn. Its successes then get
//! slower until the last messages time out. Those are not at fault, and the node sends fewer at once.

use std::time::Duration;

use crate::types::Time;

/// A slow success shows a queue for this many timeouts, because the worker also runs the abandoned messages.
const EVIDENCE_TIMEOUTS: u32 = 8;
/// A worker may need this many timeouts to work through a batch that has timed out.
const ABANDONED_BATCH_TIMEOUTS: u32 = 32;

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
    /// When a batch timed out, unless a later attempt has succeeded.
    abandoned_batch_at: Option<Time>,
}

impl CongestionControl {
    pub(super) fn new(timeout: Duration, spare: usize) -> Self {
        Self {
            timeout,
            spare,
            withheld: 0,
            changed_at: Time::ZERO,
            succeeded_from: Time::ZERO,
            slow_success_at: None,
            abandoned_batch_at: None,
        }
    }

    /// Returns how many withheld permits to put back in use, after an attempt that had `permits`.
    pub(super) fn on_success(&mut self, permits: usize, started_at: Time, now: Time) -> usize {
        let elapsed = now.since(started_at);
        self.succeeded_from = self.succeeded_from.max(started_at);

        let margin = self.margin();
        self.abandoned_batch_at.take_if(|time| started_at + margin >= *time);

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

    pub(super) fn on_batch_failure(&mut self, started_at: Time, now: Time) {
        if self.has_timed_out(started_at, now) {
            self.abandoned_batch_at = Some(now);
        }
    }

    /// A handler that enforces the limit itself gives up slightly earlier, and attempts that start together can reach
    /// it in any order.
    fn margin(&self) -> Duration {
        self.timeout / 8
    }

    fn has_timed_out(&self, started_at: Time, now: Time) -> bool {
        now.since(started_at) >= self.timeout - self.margin()
    }

    /// Whether an attempt that has failed ran out of time in a queue.
    pub(super) fn was_queued(&self, started_at: Time, now: Time) -> bool {
        let is_within =
            |time: Option<Time>, timeouts| time.is_some_and(|time| now.since(time) < self.timeout * timeouts);

        let was_overtaken = self.succeeded_from > started_at + self.margin();
        let is_congested = is_within(self.slow_success_at, EVIDENCE_TIMEOUTS)
            || is_within(self.abandoned_batch_at, ABANDONED_BATCH_TIMEOUTS);

        self.has_timed_out(started_at, now) && is_congested && !was_overtaken
    }

    /// Returns whether to take an attempt's permits out of use.
    pub(super) fn on_congestion(&mut self, permits: usize, now: Time) -> bool {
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
    fn timeouts_behind_an_abandoned_batch_are_excused_until_a_later_success() {
        let mut control = CongestionControl::new(Duration::from_secs(10), 64);
        control.on_batch_failure(at(0), at(1));
        assert!(!control.was_queued(at(1), at(11)), "the batch did not time out");

        control.on_batch_failure(at(0), at(10));
        assert!(control.was_queued(at(10), at(20)));

        control.on_success(1, at(10), at(11));
        assert!(!control.was_queued(at(10), at(20)));
    }

    #[test]
    fn permits_return_with_fast_successes_or_after_a_while() {
        let mut control = CongestionControl::new(Duration::from_secs(10), 2);
        assert_eq!([0; 3].map(|_| control.on_congestion(1, at(10))), [true, true, false]);

        let successes = [(10, 16), (16, 17), (17, 23), (23, 29), (29, 30)];
        assert_eq!(successes.map(|(start, end)| control.on_success(1, at(start), at(end))), [0, 1, 0, 1, 0]);
    }
}
