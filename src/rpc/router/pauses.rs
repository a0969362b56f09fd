//! Measures how long this process has been paused, for example by SIGSTOP, a frozen container or a suspended machine.
//!
//! The kernel keeps accepting connections and data meanwhile, so a request that is read just after a pause may be as
//! old as the pause. A task ticks regularly, and a long gap between two ticks is a pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::types::{BootClock, Clock, Time};

const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter gap between ticks is ordinary scheduling delay.
const PAUSE_MIN_NANOS: u64 = 300_000_000;
/// The ticks after a pause within which its backlog is read. Ticks take longer on a busy runtime, as the reading does.
const BACKLOG_TICKS: usize = 5;

/// The pauses of this process, measured while [`Pauses::watch`] runs.
#[derive(Debug)]
pub(crate) struct Pauses {
    ticked_at_nanos: AtomicU64,
    /// The total length of the pauses before the last tick.
    total_nanos: AtomicU64,
    /// The part of that total whose backlog has been read.
    settled_nanos: AtomicU64,
    input_time_nanos: AtomicU64,
}

impl Pauses {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            ticked_at_nanos: AtomicU64::new(BootClock.now().as_nanos()),
            total_nanos: AtomicU64::new(0),
            settled_nanos: AtomicU64::new(0),
            input_time_nanos: AtomicU64::new(BootClock.now().as_nanos()),
        })
    }

    /// Never returns.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut recent_totals = [0; BACKLOG_TICKS];

        for index in (0..BACKLOG_TICKS).cycle() {
            // A late tick must not shorten the time for reading a backlog.
            if self.total_nanos.load(Ordering::SeqCst) > self.settled_nanos.load(Ordering::SeqCst) {
                tokio::time::sleep(TICK_INTERVAL).await;
            } else {
                BootClock.tick(TICK_INTERVAL).await;
            }

            // In this order, a concurrent reader may count a pause twice, but cannot miss it.
            let now_nanos = BootClock.now().as_nanos();
            let total_nanos = self.total_nanos_at(now_nanos);
            self.total_nanos.store(total_nanos, Ordering::SeqCst);
            self.ticked_at_nanos.store(now_nanos, Ordering::SeqCst);

            let settled_nanos = std::mem::replace(&mut recent_totals[index], total_nanos);
            self.settled_nanos.store(settled_nanos, Ordering::SeqCst);
            self.input_time_nanos.store(now_nanos - (total_nanos - settled_nanos), Ordering::SeqCst);
        }
    }

    /// Includes a pause that has ended so recently that no tick has followed it.
    fn total_nanos_at(&self, now_nanos: u64) -> u64 {
        let gap_nanos = now_nanos.saturating_sub(self.ticked_at_nanos.load(Ordering::SeqCst));
        let total_nanos = self.total_nanos.load(Ordering::SeqCst);

        if gap_nanos < PAUSE_MIN_NANOS { total_nanos } else { total_nanos + gap_nanos }
    }

    /// When input that has just become readable may have arrived: at the last tick, less any recent pause.
    pub(crate) fn input_time(&self) -> Time {
        Time::from_nanos(self.input_time_nanos.load(Ordering::SeqCst))
    }

    /// Starts the timer for a request that arrived at this [`Self::input_time`].
    pub(crate) fn timer(self: &Arc<Self>, arrived_at: Time) -> PauseTimer {
        PauseTimer {
            pauses: Arc::clone(self),
            earlier_nanos: self.settled_nanos.load(Ordering::SeqCst),
            queued: self.input_time().since(arrived_at),
        }
    }
}

/// Adds up the pauses that one request may have waited through.
#[derive(Debug, Clone)]
pub(crate) struct PauseTimer {
    pauses: Arc<Pauses>,
    earlier_nanos: u64,
    /// The time that the request has spent in the queues of this node.
    pub(crate) queued: Duration,
}

impl PauseTimer {
    pub(crate) fn elapsed(&self) -> Duration {
        let total_nanos = self.pauses.total_nanos_at(BootClock.now().as_nanos());

        Duration::from_nanos(total_nanos.saturating_sub(self.earlier_nanos)) + self.queued
    }
}
