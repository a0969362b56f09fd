//! Limits the unacknowledged bytes that a node has sent, so that a backlog does not delay its other traffic on a slow
//! link.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::state::data::due::AttemptQueue;

/// Retries have a budget of their own, so a failing target delays healthy ones only during its first attempts.
pub(in crate::state) struct InFlightBudget {
    /// By `AttemptQueue`.
    bytes: [Semaphore; 2],
    min_bytes: usize,
    max_bytes: usize,
}

impl InFlightBudget {
    /// An attempt counts as at least `min_bytes`, and each queue has `max_bytes`.
    pub(in crate::state) fn new(min_bytes: usize, max_bytes: usize) -> Self {
        Self { bytes: [Semaphore::new(max_bytes), Semaphore::new(max_bytes)], min_bytes, max_bytes }
    }

    pub(in crate::state) async fn acquire(&self, queue: AttemptQueue, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let weight = bytes.clamp(self.min_bytes, self.max_bytes);

        self.bytes[queue as usize].acquire_many(weight as u32).await.ok()
    }
}
