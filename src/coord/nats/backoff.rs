//! Backoff for watches on an overloaded server.
//!
//! A watch reads from a *feed*, a set of JetStream consumers, and replaces it when it is lost. Every new feed makes the
//! server resend the whole state, so reopening immediately would keep it overloaded. Repeated losses therefore lengthen
//! both the heartbeat timeout and the delay before reopening.

use std::time::Duration;

use tokio::time::Instant;

use crate::types::Backoff;

/// Idle heartbeats from the server that may be missed before a consumer counts as lost.
const MISSED_HEARTBEATS_MAX: u32 = 3;
/// Maximum number of times that the heartbeat timeout doubles.
const DOUBLINGS_MAX: u32 = 3;
/// A feed that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Base delay after a failed open or a repeated loss. Doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Recent failures of one watch.
#[derive(Debug)]
pub(super) struct WatchBackoff {
    idle_heartbeat: Duration,
    /// Feeds lost in quick succession.
    losses: u32,
    /// Consecutive failures to open a feed.
    failures: u32,
    opened_at: Option<Instant>,
}

impl WatchBackoff {
    pub(super) fn new(idle_heartbeat: Duration) -> Self {
        Self { idle_heartbeat, losses: 0, failures: 0, opened_at: None }
    }

    /// How long a consumer may be silent.
    pub(super) fn silence_max(&self) -> Duration {
        self.idle_heartbeat * MISSED_HEARTBEATS_MAX * 2_u32.pow(self.losses.min(DOUBLINGS_MAX))
    }

    pub(super) fn record_open(&mut self, now: Instant) {
        self.failures = 0;
        self.opened_at = Some(now);
    }

    /// Records a lost feed and returns the delay before reopening, which is zero for the first loss.
    pub(super) fn record_loss(&mut self, now: Instant) -> Duration {
        if self.opened_at.is_some_and(|opened_at| now - opened_at >= STABLE_AFTER) {
            self.losses = 0;
        }

        self.losses += 1;

        // Start two doublings higher than after a failed open: the second loss waits up to 800 ms.
        if self.losses == 1 { Duration::ZERO } else { retry_delay(self.losses + 2) }
    }

    /// Records a failed open and returns the delay before retrying.
    pub(super) fn record_failed_open(&mut self) -> Duration {
        self.failures += 1;
        retry_delay(self.failures)
    }
}

/// Jittered, so that the nodes of a ring do not all retry at once.
fn retry_delay(doublings: u32) -> Duration {
    let delay = Backoff::new(PAUSE_MIN, PAUSE_MAX).delay_after(doublings);
    delay.mul_f64(rand::random_range(0.5..=1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_losses_back_off_and_a_stable_feed_resets_the_backoff() {
        let mut backoff = WatchBackoff::new(Duration::from_millis(500));
        let started_at = Instant::now();
        let mut lose_after = |opened_at: Instant, uptime: Duration| {
            backoff.record_open(opened_at);
            (backoff.record_loss(opened_at + uptime), backoff.silence_max())
        };

        assert_eq!(lose_after(started_at, Duration::from_secs(1)), (Duration::ZERO, Duration::from_secs(3)));
        let (pause, silence_max) = lose_after(started_at, Duration::from_secs(1));
        assert!(pause >= Duration::from_millis(400) && silence_max == Duration::from_secs(6), "{pause:?}");

        let mut last_silence_max = Duration::ZERO;
        for _ in 0..40 {
            last_silence_max = lose_after(started_at, Duration::from_secs(1)).1;
        }

        assert_eq!(last_silence_max, Duration::from_secs(12));
        assert_eq!(lose_after(started_at, STABLE_AFTER), (Duration::ZERO, Duration::from_secs(3)));
    }
}
