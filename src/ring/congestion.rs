//! Congestion control for rebalancing: how much work a node may have in flight, and which work goes first.

use std::time::Duration;

use crate::types::{Time, WindowRange};

const RANGE: WindowRange = WindowRange::at_least(1);

/// Why a partition needs work. The most urgent reason sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Priority {
    /// The partition has no owner.
    Unowned,
    /// Its owner is draining, and has limited time to hand it off.
    Drain,
    /// It lacks a replica.
    Repair,
    /// It moves only to balance the ring.
    Balance,
}

/// A limit on concurrent operations, with additive increase and multiplicative decrease.
///
/// The limit starts at the caller's maximum, so a ring that is never overloaded is never slowed down.
#[derive(Debug, Clone, Hash)]
pub(crate) struct CongestionWindow {
    limit: usize,
    /// Successes since the limit last changed.
    successes: usize,
    /// Outcomes before this time are ignored, because they tell of the load before the last decrease.
    settles_at: Time,
}

impl Default for CongestionWindow {
    fn default() -> Self {
        Self { limit: usize::MAX, successes: 0, settles_at: Time::ZERO }
    }
}

impl CongestionWindow {
    /// The number of operations that may be in flight: from one to `max`.
    pub(crate) fn limit(&self, max: usize) -> usize {
        self.limit.min(max).max(1)
    }

    /// Records an operation that completed. A whole window of them raises the limit by one, up to `max`.
    pub(crate) fn on_success(&mut self, now: Time, max: usize) {
        if now < self.settles_at || self.limit >= max {
            return;
        }

        self.successes += 1;

        if self.successes >= self.limit {
            self.limit += 1;
            self.successes = 0;
        }
    }

    /// Records a sign of overload. Lowers the limit to half of the operations `in_flight`, at most once per
    /// `settling_time`. With nothing in flight, the overload has another cause and the limit stays.
    pub(crate) fn on_congestion(&mut self, now: Time, in_flight: usize, settling_time: Duration) {
        if in_flight > 0 && now >= self.settles_at {
            let limit = RANGE.halve(self.limit.min(in_flight));
            *self = Self { limit, successes: 0, settles_at: now + settling_time };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 16;
    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u32) -> Time {
        Time::ZERO + SECOND * seconds
    }

    #[test]
    fn congestion_halves_the_operations_in_flight_down_to_one() {
        let mut window = CongestionWindow::default();
        assert_eq!(window.limit(MAX), MAX);

        let limits = [0, 1, 2, 3].map(|second| {
            window.on_congestion(at(second), 12, SECOND);
            window.limit(MAX)
        });

        assert_eq!(limits, [6, 3, 1, 1]);
    }

    #[test]
    fn a_burst_of_timeouts_counts_once_and_its_successes_do_not_count() {
        let mut window = CongestionWindow::default();
        for _ in 0..100 {
            window.on_congestion(at(0), MAX, SECOND);
            window.on_success(at(0), MAX);
        }

        assert_eq!(window.limit(MAX), MAX / 2);
    }

    #[test]
    fn an_idle_window_does_not_shrink() {
        let mut window = CongestionWindow::default();
        window.on_congestion(at(0), 0, SECOND);
        assert_eq!(window.limit(MAX), MAX);
    }

    #[test]
    fn each_window_of_successes_adds_one_up_to_the_maximum() {
        let mut window = CongestionWindow::default();
        window.on_congestion(at(0), 1, SECOND);

        let limits = [(); 12].map(|()| {
            window.on_success(at(1), 4);
            window.limit(MAX)
        });

        assert_eq!(limits, [2, 2, 3, 3, 3, 4, 4, 4, 4, 4, 4, 4]);
        assert_eq!((window.limit(2), window.limit(0)), (2, 1));
    }
}
