//! The owned partitions that have work for the replicator.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use tokio::sync::Notify;

/// Holds each leader at most once, which the leader ensures.
pub(super) struct StepQueue<L> {
    /// `None` once closed.
    leaders: Mutex<Option<Vec<Arc<L>>>>,
    added: Notify,
}

impl<L> Default for StepQueue<L> {
    fn default() -> Self {
        Self { leaders: Mutex::new(Some(Vec::new())), added: Notify::new() }
    }
}

impl<L> StepQueue<L> {
    fn leaders(&self) -> MutexGuard<'_, Option<Vec<Arc<L>>>> {
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, leader: Arc<L>) {
        if let Some(leaders) = &mut *self.leaders() {
            leaders.push(leader);

            if leaders.len() == 1 {
                self.added.notify_one();
            }
        }
    }

    pub(super) fn take(&self) -> Vec<Arc<L>> {
        // These leaders must not cause a further wake-up.
        self.added.notified().now_or_never();
        self.leaders().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Completes once a leader has been added since the last `take`.
    pub(super) async fn added(&self) {
        self.added.notified().await;
    }

    /// Stops accepting leaders. They refer to the queue, so any that remained in it would never be freed.
    pub(super) fn close(&self) {
        let leaders = self.leaders().take();
        drop(leaders);
    }
}
