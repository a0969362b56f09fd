//! Decides when a partition's writes linger briefly, so that one message to each replica carries a batch.
//!
//! Writes linger only while the node has a high write rate and no request is waiting for the replicas. Otherwise each
//! write is sent immediately.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::types::Time;

/// Maximum time a write lingers.
const MAX_LINGER: Duration = Duration::from_millis(10);
/// A batch of this size is sent without further delay.
pub(super) const FULL_BATCH_BYTES: usize = 16 * 1024;
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// A node counts as busy from 2,500 writes per second.
const BUSY_WRITES_PER_WINDOW: u64 = 250;

/// Write rate across all partitions that a node owns.
#[derive(Default)]
pub(super) struct WriteRate(Mutex<WriteWindow>);

#[derive(Default)]
struct WriteWindow {
    started_at: Time,
    writes: u64,
    was_busy: bool,
}

impl WriteRate {
    /// Counts `writes`, and returns whether the previous window was busy.
    pub(super) fn record_and_check_busy(&self, writes: u64, now: Time) -> bool {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let elapsed = now.since(window.started_at);
        if elapsed >= RATE_WINDOW {
            *window = WriteWindow {
                started_at: now,
                writes: 0,
                was_busy: window.writes >= BUSY_WRITES_PER_WINDOW && elapsed < 2 * RATE_WINDOW,
            };
        }
        window.writes += writes;
        window.was_busy
    }
}

/// Counts the requests waiting for the replicas of one partition.
#[derive(Default)]
pub(super) struct ReplicaWaiters {
    waiting: AtomicUsize,
    waiter_added: Notify,
}

/// Disables lingering while held.
pub(super) struct WaiterGuard<'a>(&'a ReplicaWaiters);

impl ReplicaWaiters {
    pub(super) fn register(&self) -> WaiterGuard<'_> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        self.waiter_added.notify_waiters();
        WaiterGuard(self)
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    /// Waits until the linger period ends or a waiter registers. Periods are aligned across partitions so that the bus
    /// can combine their messages to the same node.
    pub(super) async fn linger(&self, now: Time) {
        let remaining = MAX_LINGER - Duration::from_nanos(now.as_nanos() % MAX_LINGER.as_nanos() as u64);
        // Created before the check, so that a waiter registering just after it is not missed.
        let waiter_added = self.waiter_added.notified();
        if !self.has_waiters() {
            let _ = tokio::time::timeout(remaining, waiter_added).await;
        }
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}
