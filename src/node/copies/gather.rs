//! Decides when a partition's writes wait a moment for more, so that one message to each copy carries several.
//!
//! Only at a node that is busy with writes, and only while nobody waits for the copies: elsewhere each write goes at once.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::types::Time;

/// The longest that a write waits.
const GATHER_FOR: Duration = Duration::from_millis(10);
/// So much is a message that is worth sending.
pub(super) const ENOUGH_BYTES: usize = 16 * 1024;
/// A node is busy from 2,500 writes a second on.
const WINDOW: Duration = Duration::from_millis(100);
const BUSY_WRITES: u64 = 250;

/// Of all partitions that a node owns.
#[derive(Default)]
pub(super) struct WriteRate(Mutex<WriteWindow>);

#[derive(Default)]
struct WriteWindow {
    began: Time,
    writes: u64,
    was_busy: bool,
}

impl WriteRate {
    /// Counts writes; whether the window before was a busy one.
    pub(super) fn is_busy_with(&self, writes: u64, now: Time) -> bool {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let lasted = now.since(window.began);
        if lasted >= WINDOW {
            *window =
                WriteWindow { began: now, writes: 0, was_busy: window.writes >= BUSY_WRITES && lasted < 2 * WINDOW };
        }
        window.writes += writes;
        window.was_busy
    }
}

/// Who waits for the copies of one partition.
#[derive(Default)]
pub(super) struct Urgency {
    waiting: AtomicUsize,
    begins: Notify,
}

/// Nothing is gathered while this is held.
pub(super) struct Urging<'a>(&'a Urgency);

impl Urgency {
    pub(super) fn urge(&self) -> Urging<'_> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        self.begins.notify_waiters();
        Urging(self)
    }

    pub(super) fn is_urged(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    /// Until the time is over, or somebody waits. It is over for all partitions at once, so their messages share bundles.
    pub(super) async fn gather(&self, now: Time) {
        let left = GATHER_FOR - Duration::from_nanos(now.as_nanos() % GATHER_FOR.as_nanos() as u64);
        // Made before it is looked at: who comes right after that is not missed.
        let urged = self.begins.notified();
        if !self.is_urged() {
            let _ = tokio::time::timeout(left, urged).await;
        }
    }
}

impl Drop for Urging<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}
