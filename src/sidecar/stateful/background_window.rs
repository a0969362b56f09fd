//! Limits the timers and sends that run at once to what the worker can take.
//!
//! Many of them can become due together, and a server with one thread queues whatever it is sent. Calls would wait
//! behind that queue, and turns at its end would time out. The health check shows how long the queue is.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::types::WindowRange;

/// The size while few turns are running.
const IDLE_SIZE: usize = 4;
/// A turn that succeeds within this time has not waited long in the worker's queue.
const QUICK_TURN: Duration = Duration::from_millis(20);

pub(super) struct BackgroundWindow {
    size: AtomicUsize,
    running: AtomicUsize,
    /// The most turns that have run at once since the last adjustment.
    peak: AtomicUsize,
}

/// Counts a turn as running until it is dropped.
pub(super) struct WindowEntry<'a>(&'a BackgroundWindow);

impl WindowEntry<'_> {
    /// A quick turn widens a full window, so that a fan-out does not wait for several health checks.
    pub(super) fn on_success(self, duration: Duration) {
        if duration <= QUICK_TURN && self.0.running.load(Ordering::Relaxed) >= self.0.size() {
            self.0.size.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for WindowEntry<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for BackgroundWindow {
    fn default() -> Self {
        Self { size: AtomicUsize::new(IDLE_SIZE), running: AtomicUsize::new(0), peak: AtomicUsize::new(0) }
    }
}

impl BackgroundWindow {
    pub(super) fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    pub(super) fn enter(&self) -> WindowEntry<'_> {
        let running = self.running.fetch_add(1, Ordering::Relaxed) + 1;
        self.peak.fetch_max(running, Ordering::Relaxed);

        WindowEntry(self)
    }

    /// Called after each health check. Grows only as far as the window is used, so that a burst starts small.
    pub(super) fn adjust(&self, is_congested: bool) {
        let peak = self.peak.swap(self.running.load(Ordering::Relaxed), Ordering::Relaxed);
        let size = if is_congested {
            WindowRange::at_least(1).halve(self.size())
        } else {
            WindowRange::at_least(IDLE_SIZE).double(peak)
        };

        self.size.store(size, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quick_success_in_a_full_window_widens_it_between_health_checks() {
        let window = BackgroundWindow::default();
        let _others = [window.enter(), window.enter(), window.enter()];

        let sizes = [QUICK_TURN * 2, QUICK_TURN, QUICK_TURN].map(|duration| {
            window.enter().on_success(duration);
            window.size()
        });

        assert_eq!(sizes, [4, 5, 5]);
    }

    #[test]
    fn the_window_doubles_while_it_is_full_and_halves_under_congestion() {
        let window = BackgroundWindow::default();
        let size_after = |timers: usize, is_congested| {
            drop(Vec::from_iter((0..timers).map(|_| window.enter())));
            window.adjust(is_congested);
            window.size()
        };

        assert_eq!([size_after(0, false), size_after(4, false), size_after(8, false)], [4, 8, 16]);
        assert_eq!([16, 8, 4, 2, 1].map(|timers| size_after(timers, true)), [8, 4, 2, 1, 1]);
        assert_eq!(size_after(0, false), 4);
    }
}
