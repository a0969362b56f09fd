//! A node clock that reads tokio's simulated time.
//!
//! *True time* is the simulated time since the ring was built, without drift. *Real time* is that of the machine that
//! runs the test.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

use crate::types::{Clock, HostClocks, Time};

/// The reading of every clock when the ring is built. Well above zero, like that of a machine with a day of uptime.
const START: Duration = Duration::from_secs(24 * 3600);
/// The reading of a simulated machine's clock when it boots. As with `BootClock`, earlier times are representable.
const AT_BOOT: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// The reading of a correct wall clock when the ring is built.
const WALL_START: Duration = Duration::from_secs(1_800_000_000);

/// One boot of a simulated machine.
#[derive(Debug, Clone, Copy)]
pub(super) struct Boot {
    /// In true time.
    pub(super) at: Duration,
    pub(super) wall_clock_error_ms: i64,
}

#[derive(Debug)]
pub(super) struct SimulatedMachine {
    pub(super) clock: SimulatedClock,
    pub(super) boot: Boot,
}

impl Clock for SimulatedMachine {
    fn now(&self) -> Time {
        self.clock.now()
    }
}

impl HostClocks for SimulatedMachine {
    fn boot_id(&self) -> String {
        format!("{:?}", self.boot.at)
    }

    fn wall_clock_ms(&self) -> u64 {
        let correct_ms = u64::try_from((WALL_START + self.clock.elapsed()).as_millis()).unwrap_or(u64::MAX);
        correct_ms.saturating_add_signed(self.boot.wall_clock_error_ms)
    }
}

/// Reads tokio's paused clock, so that clock readings and timers agree. Can run fast or slow to simulate drift.
#[derive(Debug, Clone)]
pub(super) struct SimulatedClock {
    started_at: Instant,
    /// The reading at `started_at`.
    first_reading: Duration,
    rate: f64,
}

impl SimulatedClock {
    /// Starts a clock with no drift.
    ///
    /// # Panics
    /// See [`pause`].
    pub(super) fn start() -> Self {
        pause();
        Self { started_at: simulated_now(), first_reading: START, rate: 1.0 }
    }

    /// The same clock, on a machine with this `boot` that runs at `rate` times true time.
    pub(super) fn of_node(&self, rate: f64, boot: Option<Boot>) -> Self {
        let first_reading = boot.map_or(START, |boot| AT_BOOT.saturating_sub(boot.at));

        Self { started_at: self.started_at, first_reading, rate }
    }

    /// The clock's reading at `elapsed` after the ring was built.
    pub(super) fn at(&self, elapsed: Duration) -> Time {
        // Fast path: this is called very often, and most clocks have no drift.
        Time::ZERO + self.first_reading + if self.rate == 1.0 { elapsed } else { elapsed.mul_f64(self.rate) }
    }

    /// True time since the ring was built.
    pub(super) fn elapsed(&self) -> Duration {
        simulated_now().duration_since(self.started_at)
    }
}

impl Clock for SimulatedClock {
    fn now(&self) -> Time {
        self.at(self.elapsed())
    }

    /// Timers follow true time, so a drifting clock must be read again frequently.
    fn longest_sleep(&self) -> Duration {
        if self.rate == 1.0 { Duration::from_secs(3600) } else { Duration::from_millis(100) }
    }
}

#[allow(clippy::disallowed_methods)] // The only place that reads simulated time.
fn simulated_now() -> Instant {
    Instant::now()
}

/// Pauses tokio's clock if it is not already paused. It then stands still while any task is runnable, and otherwise
/// jumps to the next timer.
///
/// # Panics
/// Outside a current-thread runtime, the only kind whose clock tokio can pause.
fn pause() {
    let flavor = Handle::try_current().map(|handle| handle.runtime_flavor());
    assert!(
        matches!(flavor, Ok(RuntimeFlavor::CurrentThread)),
        "nats_ring::testing needs tokio's current-thread runtime, the default of #[tokio::test]: remove `flavor = \
         \"multi_thread\"`, or build the runtime with Builder::new_current_thread().enable_all()"
    );

    // Pausing twice panics and tokio cannot be queried, so test whether its clock advances.
    let real = real_now();
    let simulated = simulated_now();

    while real_now() == real {
        std::hint::spin_loop();
    }

    if simulated_now() != simulated {
        tokio::time::pause();
    }
}

#[allow(clippy::disallowed_methods)] // Real time is needed to detect whether tokio's clock is paused.
fn real_now() -> std::time::Instant {
    std::time::Instant::now()
}
