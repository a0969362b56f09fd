//! Limits the memory of the large results that are arriving from the worker.
//!
//! A job reserves the largest possible result at once, because jobs that each had a part could block each other. One
//! that gets no memory stops reading, which makes the worker wait.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::job_response::OBJECT_MAX_BYTES;
use crate::types::AdmissionBudget;

/// A worker that sends nothing for this long loses its memory, if other jobs are waiting for some.
pub(super) const STALL_TIME: Duration = Duration::from_secs(5);

pub(super) struct ResultMemory {
    permits: Semaphore,
    waiters: AtomicUsize,
}

/// Counts a job as waiting until it is dropped.
struct WaitingJob<'a>(&'a AtomicUsize);

impl Drop for WaitingJob<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ResultMemory {
    pub(super) fn new() -> Self {
        let results = AdmissionBudget::process().limit_bytes() / 2 / OBJECT_MAX_BYTES;

        Self { permits: Semaphore::new(results.max(1)), waiters: AtomicUsize::new(0) }
    }

    /// The job's timeout limits the wait.
    pub(super) async fn reserve(&self) -> Option<SemaphorePermit<'_>> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        let _waiting = WaitingJob(&self.waiters);

        self.permits.acquire().await.ok()
    }

    /// Returns once the caller, which has memory, has stalled for too long.
    pub(super) async fn wait_for_eviction(&self) {
        loop {
            tokio::time::sleep(STALL_TIME).await;

            if self.waiters.load(Ordering::Relaxed) > 0 {
                return;
            }
        }
    }
}
