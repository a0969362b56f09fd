//! Limits the combined byte rate of all full syncs that this node sends.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::types::{Clock, Time};

/// A rate limiter without burst allowance.
pub(super) struct SyncRateLimiter {
    pub(super) bytes_per_second: u64,
    clock: Arc<dyn Clock>,
    /// When the bytes admitted so far will have been sent at the permitted rate.
    free_at: Mutex<Time>,
}

impl SyncRateLimiter {
    pub(super) fn new(bytes_per_second: u64, clock: Arc<dyn Clock>) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), clock, free_at: Mutex::new(Time::ZERO) }
    }

    /// Waits until `bytes` may be sent.
    pub(super) async fn take(&self, bytes: usize) {
        let wait = {
            let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
            let now = self.clock.now();
            let starts_at = (*free_at).max(now);
            let nanos = (bytes as u64).saturating_mul(1_000_000_000) / self.bytes_per_second;
            *free_at = starts_at + Duration::from_nanos(nanos);
            starts_at.since(now)
        };
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ManualClock;

    #[tokio::test(start_paused = true)]
    #[allow(clippy::disallowed_methods)] // The test measures the runtime's paused time.
    async fn rate_is_shared_and_unused_capacity_does_not_accumulate() {
        let clock = Arc::new(ManualClock::default());
        let limiter = SyncRateLimiter::new(1_000, clock.clone());
        let started_at = tokio::time::Instant::now();
        for _ in 0..3 {
            limiter.take(500).await;
        }
        assert_eq!(
            started_at.elapsed(),
            Duration::from_millis(1_500),
            "waits of 0, 500 ms and 1 s, because the limiter's clock is stopped"
        );
        clock.advance(Duration::from_secs(100));
        let started_at = tokio::time::Instant::now();
        limiter.take(500).await;
        limiter.take(500).await;
        assert_eq!(started_at.elapsed(), Duration::from_millis(500));
    }
}
