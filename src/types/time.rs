//! Monotonic timestamps, and the injectable clock that provides them.

use std::ops::{Add, Sub};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A moment on one node's monotonic clock. Never compared between nodes.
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
}

fn to_nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

impl Add<Duration> for Time {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        Self { nanos: self.nanos.saturating_add(to_nanos(span)) }
    }
}

impl Sub<Duration> for Time {
    type Output = Self;
    fn sub(self, span: Duration) -> Self {
        Self { nanos: self.nanos.saturating_sub(to_nanos(span)) }
    }
}

/// A source of monotonic time.
pub trait Clock: Send + Sync + 'static {
    /// The current time, which never decreases.
    fn now(&self) -> Time;

    /// The longest time to sleep before reading this clock again. The runtime's timers stop while the machine is
    /// suspended, but this clock may keep running.
    fn longest_sleep(&self) -> Duration {
        Duration::from_millis(100)
    }
}

/// The system's monotonic clock including suspended time (`CLOCK_BOOTTIME`), so that a node that slept past its lease
/// notices. Falls back to the plain monotonic clock on other systems.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

/// Puts the clock's zero a century before boot, so that earlier times are representable. Otherwise a write made while
/// the machine was off would appear newer than it is, and expire late.
const BEFORE_BOOT_NANOS: u64 = 100 * 365 * 24 * 3600 * 1_000_000_000;

impl Clock for BootClock {
    fn now(&self) -> Time {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let id = rustix::time::ClockId::Boottime;
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        let id = rustix::time::ClockId::Monotonic;
        let at = rustix::time::clock_gettime(id);
        let seconds = u64::try_from(at.tv_sec).unwrap_or(0);
        let nanos = u64::try_from(at.tv_nsec).unwrap_or(0);
        let since_boot = seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        Time::from_nanos(BEFORE_BOOT_NANOS.saturating_add(since_boot))
    }
}

/// A clock that advances only manually, for tests and simulation.
#[derive(Debug, Default)]
pub struct ManualClock {
    nanos: AtomicU64,
}

impl ManualClock {
    /// Moves the clock forward.
    pub fn advance(&self, span: Duration) {
        self.nanos.fetch_add(to_nanos(span), Ordering::SeqCst);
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
    fn times_before_boot_keep_their_age() {
        let (now, decade) = (BootClock.now(), Duration::from_secs(10 * 365 * 24 * 3600));
        assert_eq!(now.since(now - decade), decade);
    }
}
