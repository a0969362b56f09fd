//! States a deadline on another node's monotonic clock, so that the time in transit counts towards it. Does no I/O.
//!
//! The node read its clock at some moment during a probe's round trip, and the clocks have drifted since. Both
//! uncertainties are subtracted from the request's time, so the node's deadline is never later than the caller's.

use crate::rpc::wire::envelope::CallTiming;
use crate::types::Time;

/// Each clock may be 5% off, so two clocks drift apart by up to a tenth of the elapsed time.
const DRIFT_DIVISOR: u64 = 10;
/// A write waits for a new reading if the last one would needlessly cost it over a quarter of its time.
const WASTE_DIVISOR: u64 = 4;
const NANOS_PER_MILLI: u64 = 1_000_000;

/// One reading of another node's clock. Durations are plain numbers, because every routed write computes with them.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClockReading {
    peer_time: Time,
    probed_at: Time,
    round_trip_nanos: u64,
    /// How much longer the round trip was than the previous one. Another probe may well be faster by this much.
    delay_nanos: u64,
}

fn nanos_between(earlier: Time, later: Time) -> u64 {
    later.as_nanos().saturating_sub(earlier.as_nanos())
}

impl ClockReading {
    pub(super) fn new(peer_time: Time, probed_at: Time, now: Time, previous: Option<Self>) -> Self {
        let round_trip_nanos = nanos_between(probed_at, now);
        let delay_nanos = previous.map_or(0, |previous| round_trip_nanos.saturating_sub(previous.round_trip_nanos));

        Self { peer_time, probed_at, round_trip_nanos, delay_nanos }
    }

    /// The timing of a write that is sent at `now`. `None` if the reading is too imprecise for its deadline.
    #[inline]
    pub(super) fn timing(&self, now: Time, deadline: Time) -> Option<CallTiming> {
        let age_nanos = nanos_between(self.probed_at, now);
        let remaining_nanos = nanos_between(now, deadline);
        if self.delay_nanos + age_nanos / DRIFT_DIVISOR > remaining_nanos / WASTE_DIVISOR {
            return None;
        }

        let margin_nanos = self.round_trip_nanos + nanos_between(self.probed_at, deadline) / DRIFT_DIVISOR;
        let remaining_ms = remaining_nanos.checked_sub(margin_nanos)? / NANOS_PER_MILLI;
        let sent_at = Time::from_nanos(self.peer_time.as_nanos().saturating_add(age_nanos));

        Some(CallTiming { sent_at: Some(sent_at), remaining_ms: u32::try_from(remaining_ms).unwrap_or(u32::MAX) })
    }

    /// Whether to take a new reading now, so that later writes with the same timeout need not wait for one.
    #[inline]
    pub(super) fn needs_renewal(&self, now: Time, deadline: Time) -> bool {
        nanos_between(self.probed_at, now) > nanos_between(now, deadline) / WASTE_DIVISOR
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    proptest! {
        #[test]
        fn the_receivers_deadline_is_never_later_than_the_callers(
            outward_ms in 0..900_u64, back_ms in 0..900_u64, idle_ms in 0..9000_u64, timeout_ms in 1..20_000_u64,
            offset_ms in 0..1_000_000_u64, rate in 0.95 / 1.05..1.05 / 0.95,
        ) {
            let peer_time = |millis| at(offset_ms) + Duration::from_millis(millis).mul_f64(rate);
            let reading = ClockReading::new(peer_time(outward_ms), at(0), at(outward_ms + back_ms), None);
            let sent_ms = outward_ms + back_ms + idle_ms;

            if let Some(timing) = reading.timing(at(sent_ms), at(sent_ms + timeout_ms)) {
                let deadline = timing.sent_at.unwrap() + Duration::from_millis(timing.remaining_ms.into());
                prop_assert!(deadline <= peer_time(sent_ms + timeout_ms));
            }
        }
    }

    #[test]
    fn an_old_or_delayed_reading_is_not_used_but_that_of_a_steadily_slow_link_is() {
        let fast = ClockReading::new(at(0), at(0), at(1), None);
        assert_eq!(fast.timing(at(1000), at(6000)).unwrap().remaining_ms, 4399);
        assert!(fast.timing(at(13_000), at(18_000)).is_none());

        let delayed = ClockReading::new(at(0), at(0), at(400), Some(fast));
        assert!(delayed.timing(at(400), at(1400)).is_none());

        let steady = ClockReading::new(at(0), at(400), at(800), Some(delayed));
        assert!(steady.timing(at(800), at(1800)).is_some());
    }
}
