//! A delay between retries that doubles up to a limit.

use std::time::Duration;

/// Exponential backoff. It adds no jitter, because callers differ in their range and source of randomness.
#[derive(Debug, Clone)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    /// `first` must not exceed `max`.
    pub(crate) fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, delay: first }
    }

    /// The current delay.
    pub(crate) fn delay(&self) -> Duration {
        self.delay
    }

    pub(crate) fn double(&mut self) {
        self.delay = self.delay_following(self.delay);
    }

    /// Returns the current delay, and doubles the following one.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let delay = self.delay;
        self.double();
        delay
    }

    pub(crate) fn reset(&mut self) {
        self.delay = self.first;
    }

    /// Twice `previous`, within the limits. For callers that store the delay themselves.
    pub(crate) fn delay_following(&self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }

    /// The first delay, doubled this many times. For callers that count their failures themselves.
    pub(crate) fn delay_after(&self, doublings: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_millis(500);

    #[test]
    fn the_delay_doubles_up_to_the_limit_until_it_is_reset() {
        let mut backoff = Backoff::new(FIRST, MAX);
        let delays: Vec<_> = (0..5).map(|_| backoff.next_delay().as_millis()).collect();
        assert_eq!(delays, [100, 200, 400, 500, 500]);

        backoff.reset();
        assert_eq!(backoff.delay(), FIRST);
    }

    #[test]
    fn a_stored_delay_doubles_within_the_limits() {
        let backoff = Backoff::new(FIRST, MAX);
        let delays =
            [Duration::ZERO, FIRST, MAX, Duration::MAX].map(|delay| backoff.delay_following(delay).as_millis());

        assert_eq!(delays, [100, 200, 500, 500]);
    }

    #[test]
    fn a_count_of_doublings_gives_the_same_delays_and_cannot_overflow() {
        let backoff = Backoff::new(FIRST, MAX);
        let delays = [0, 1, 2, 3, u32::MAX].map(|doublings| backoff.delay_after(doublings).as_millis());

        assert_eq!(delays, [100, 200, 400, 500, 500]);
    }
}
