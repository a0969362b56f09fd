//! Rate limiting for log lines that clients can trigger arbitrarily often.

use std::time::Duration;

use parking_lot::Mutex;

use super::Time;

/// Allows one event per interval, and counts the suppressed ones.
#[derive(Debug)]
pub(crate) struct Throttle {
    interval: Duration,
    state: Mutex<ThrottleState>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    last_allowed_at: Option<Time>,
    suppressed: u64,
}

impl Throttle {
    /// Creates a throttle that allows one event per `interval`.
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, state: Mutex::default() }
    }

    /// Returns `None` if this event is suppressed. Otherwise returns the number suppressed since the last allowed
    /// event.
    pub(crate) fn pass(&self, now: Time) -> Option<u64> {
        let mut state = self.state.lock();
        if state.last_allowed_at.is_some_and(|at| now.since(at) < self.interval) {
            state.suppressed += 1;
            return None;
        }

        state.last_allowed_at = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_event_per_interval_passes_with_the_suppressed_count() {
        let throttle = Throttle::new(Duration::from_secs(10));
        let at = |seconds| throttle.pass(Time::ZERO + Duration::from_secs(seconds));
        assert_eq!([at(0), at(1), at(9), at(10), at(11), at(40)], [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
