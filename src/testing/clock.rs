//! A node clock that reads tokio's simulated time.
//!
//! *True time* is the simulated time since the ring was built, without drift. *Real time* is that of the machine that
//! runs the test.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

use crate::types::{Clock, Time};

/// The reading of every clock when the ring is built. Well above zero, like that of a machine with a day of uptime.
const START: Duration = Duration::from_secs(24 * 3600);

/// Reads tokio's paused clock, so that clock readings and timers agree. Can run fast or slow to simulate drift.
#[derive(Debug, Clone)]
pub(super) struct SimulatedClock {
    started_at: Instant,
    rate: f64,
}

impl SimulatedClock {
    /// Starts a clock with no drift.
    ///
    /// # Panics
    /// See [`pause`].
    pub(super) fn start() -> Self {
        pause();
        Self { started_at: simulated_now(), rate: 1.0 }
    }

    /// The same clock, running at `rate` times true time.
    pub(super) fn at_rate(&self, rate: f64) -> Self {
        Self { rate, ..self.clone() }
    }

    /// The clock's reading at `elapsed` after the ring was built.
    pub(super) fn at(&self, elapsed: Duration) -> Time {
        // Fast path: this is called very often, and most clocks have no drift.
        Time::ZERO + START + if self.rate == 1.0 { elapsed } else { elapsed.mul_f64(self.rate) }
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
