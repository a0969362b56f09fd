//! Monotonic timestamps, and the injectable clock that provides them.

use std::ops::{Add, Sub};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A moment on one node's monotonic clock. Never compared between nodes.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use nats_ring::types::{BootClock, Clock};
///
/// let started_at = BootClock.now();
/// let deadline = started_at + Duration::from_secs(5);
/// assert_eq!(deadline.since(started_at), Duration::from_secs(5));
/// assert_eq!(started_at.since(deadline), Duration::ZERO);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time {
    nanos: u64,
}

impl Time {
    /// The clock's zero.
    pub const ZERO: Self = Self { nanos: 0 };

    /// The moment this many nanoseconds after the clock's zero.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self { nanos }
    }

    /// Nanoseconds since the clock's zero.
    pub const fn as_nanos(self) -> u64 {
        self.nanos
    }

    /// The time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.nanos.saturating_sub(earlier.nanos))
    }

    /// The time until the next multiple of `period`: more than zero, and at most `period`.
    fn until_tick(self, period: Duration) -> Duration {
        let period_nanos = u64::try_from(period.as_nanos()).unwrap_or(u64::MAX).max(1);
        Duration::from_nanos(period_nanos - self.as_nanos() % period_nanos)
    }
}

fn to_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Add<Duration> for Time {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self { nanos: self.nanos.saturating_add(to_nanos(duration)) }
    }
}

impl Sub<Duration> for Time {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        Self { nanos: self.nanos.saturating_sub(to_nanos(duration)) }
    }
}

/// A source of monotonic time.
///
/// Use [`BootClock`] in production.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use nats_ring::types::{BootClock, Clock, Time};
///
/// fn has_expired(clock: &dyn Clock, expires_at: Time) -> bool {
///     clock.now() >= expires_at
/// }
///
/// let expires_at = BootClock.now() + Duration::from_secs(60);
/// assert!(!has_expired(&BootClock, expires_at));
/// ```
pub trait Clock: Send + Sync + 'static {
    /// The current time, which never decreases.
    fn now(&self) -> Time;

    /// The longest time to sleep before reading this clock again. The runtime's timers stop while the machine is
    /// suspended, but this clock may keep running.
    fn longest_sleep(&self) -> Duration {
        LONGEST_SLEEP
    }
}

const LONGEST_SLEEP: Duration = Duration::from_millis(100);

/// The system's monotonic clock including suspended time (`CLOCK_BOOTTIME`), so that a node that slept past its lease
/// notices. Falls back to the plain monotonic clock on other systems.
///
/// # Examples
/// ```
/// use std::sync::Arc;
///
/// use nats_ring::types::{BootClock, Clock};
///
/// let clock: Arc<dyn Clock> = Arc::new(BootClock);
/// let started_at = clock.now();
/// println!("took {:?}", clock.now().since(started_at));
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

/// Puts the clock's zero a century before boot, so that times before boot are representable. Otherwise the time of a
/// write made before this machine booted would saturate at zero, and the entry would appear newer than it is and expire
/// late.
const BEFORE_BOOT_NANOS: u64 = 100 * 365 * 24 * 3600 * 1_000_000_000;

impl Clock for BootClock {
    fn now(&self) -> Time {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let clock_id = rustix::time::ClockId::Boottime;
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        let clock_id = rustix::time::ClockId::Monotonic;
        let reading = rustix::time::clock_gettime(clock_id);
        let seconds = u64::try_from(reading.tv_sec).unwrap_or(0);
        let nanos = u64::try_from(reading.tv_nsec).unwrap_or(0);
        let since_boot = seconds.saturating_mul(1_000_000_000).saturating_add(nanos);

        Time::from_nanos(BEFORE_BOOT_NANOS.saturating_add(since_boot))
    }

    /// Ends at a multiple of the longest sleep, so that all tasks that wait for it share one wake-up of the process.
    fn longest_sleep(&self) -> Duration {
        self.now().until_tick(LONGEST_SLEEP)
    }
}

impl BootClock {
    /// Sleeps until the next multiple of `period`. Waking the process costs more than most periodic checks do, so they
    /// should wake at the same moments.
    pub(crate) async fn tick(self, period: Duration) {
        tokio::time::sleep(self.now().until_tick(period)).await;
    }
}

/// A clock that advances only manually, for tests and simulation.
#[derive(Debug, Default)]
pub struct ManualClock {
    nanos: AtomicU64,
}

impl ManualClock {
    /// Moves the clock forward.
    pub fn advance(&self, duration: Duration) {
        self.nanos.fetch_add(to_nanos(duration), Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Time {
        Time::from_nanos(self.nanos.load(Ordering::SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boot_clock_moves_forward() {
        let first = BootClock.now();
        let second = BootClock.now();
        assert!(second >= first && first > Time::ZERO);
    }

    #[test]
    fn sleeps_that_begin_at_different_times_end_at_the_same_tick() {
        let at = |millis: u64| Time::from_nanos(millis * 1_000_000);

        for millis in [300, 301, 399] {
            assert_eq!(at(millis) + at(millis).until_tick(Duration::from_millis(100)), at(400));
        }
    }

    #[test]
    fn times_before_boot_keep_their_age() {
        let now = BootClock.now();
        let decade = Duration::from_secs(10 * 365 * 24 * 3600);
        assert_eq!(now.since(now - decade), decade);
    }
}
