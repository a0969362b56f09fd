//! Limits the full syncs that this node sends: how many run at once, and their combined byte rate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::ring::CongestionWindow;
use crate::types::{Clock, Time};

/// A semaphore whose size follows a congestion window. Partitions with fewer in-sync replicas are served first.
pub(super) struct SyncPermits {
    max: usize,
    settling_time: Duration,
    clock: Arc<dyn Clock>,
    state: Mutex<PermitState>,
}

#[derive(Default)]
struct PermitState {
    window: CongestionWindow,
    running: usize,
    /// By number of in-sync replicas and arrival number. There is one waiter per learner of an owned partition.
    waiters: BTreeMap<(usize, u64), oneshot::Sender<SyncPermit>>,
    arrivals: u64,
}

/// The right to run one full sync, which ends on drop.
pub(super) struct SyncPermit(Arc<SyncPermits>);

impl SyncPermits {
    /// Allows up to `max` full syncs at once. That number is lowered at most once per `settling_time`.
    pub(super) fn new(max: usize, settling_time: Duration, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { max, settling_time, clock, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, PermitState> {
        self.state.lock()
    }

    /// Waits for a permit. Cancel safe.
    pub(super) async fn acquire(self: &Arc<Self>, in_sync: usize) -> Option<SyncPermit> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.state();
            state.arrivals += 1;

            let key = (in_sync, state.arrivals);
            state.waiters.insert(key, sender);
        }

        self.serve_waiters();
        receiver.await.ok()
    }

    /// Records a sign of overload. Running full syncs continue, but fewer replace them.
    pub(super) fn congested(&self) {
        let state = &mut *self.state();
        state.window.on_congestion(self.clock.now(), state.running, self.settling_time);
    }

    fn serve_waiters(self: &Arc<Self>) {
        // A permit that cannot be delivered is dropped, which takes the lock, so it is sent without the lock.
        while let Some(waiter) = self.admit_next() {
            let _ = waiter.send(SyncPermit(Arc::clone(self)));
        }
    }

    /// Takes the first waiter that is still waiting, if there is room for it.
    fn admit_next(&self) -> Option<oneshot::Sender<SyncPermit>> {
        let mut state = self.state();
        if state.running >= state.window.limit(self.max) {
            return None;
        }

        let (_, waiter) = std::iter::from_fn(|| state.waiters.pop_first()).find(|(_, waiter)| !waiter.is_closed())?;
        state.running += 1;
        Some(waiter)
    }
}

impl SyncPermit {
    /// Ends the permit after a complete full sync.
    pub(super) fn succeeded(self) {
        self.0.state().window.on_success(self.0.clock.now(), self.0.max);
    }
}

impl Drop for SyncPermit {
    fn drop(&mut self) {
        self.0.state().running -= 1;
        self.0.serve_waiters();
    }
}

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
            let mut free_at = self.free_at.lock();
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
    use futures::FutureExt;

    use super::*;
    use crate::types::ManualClock;

    /// Takes permits until there is none left.
    fn take_all(permits: &Arc<SyncPermits>) -> Vec<SyncPermit> {
        std::iter::from_fn(|| permits.acquire(1).now_or_never().flatten()).collect()
    }

    #[test]
    fn concurrent_full_syncs_shrink_on_congestion_and_grow_on_success() {
        let permits = SyncPermits::new(4, Duration::ZERO, Arc::new(ManualClock::default()));
        let running = take_all(&permits);
        assert_eq!(running.len(), 4);

        permits.congested();
        drop(running);

        let rounds = [(); 4].map(|()| take_all(&permits).into_iter().map(SyncPermit::succeeded).count());
        assert_eq!(rounds, [2, 3, 4, 4]);
    }

    #[test]
    fn a_missing_replica_is_synced_before_one_that_only_moves_and_a_cancelled_waiter_holds_nothing() {
        let permits = SyncPermits::new(1, Duration::ZERO, Arc::new(ManualClock::default()));
        let running = take_all(&permits);
        let [mut balance, mut repair] = [3, 2].map(|in_sync| permits.acquire(in_sync).boxed());
        assert!((&mut balance).now_or_never().is_none() && (&mut repair).now_or_never().is_none());

        drop(running);
        assert!((&mut balance).now_or_never().is_none());

        drop(repair);
        assert!(balance.now_or_never().flatten().is_some());
    }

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
