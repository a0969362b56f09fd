//! One run of a worker, from when the sidecar first uses it until it has failed.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::contract::{WorkerHook, not_executed};
use super::rejections::Rejections;
use crate::service::ServiceError;

#[derive(Default)]
pub(super) struct WorkerInstance {
    /// Empty for a stateful worker.
    pub(super) id: Vec<u8>,
    pub(super) operations: Vec<&'static str>,
    pub(super) hooks: Vec<WorkerHook>,
    /// 0 if it takes no batches.
    pub(super) batch_size: usize,
    /// According to the last health check.
    is_silent: AtomicBool,
    /// Whether any work has ended without a response. The worker may still be running it.
    has_unanswered_work: AtomicBool,
    /// The number of pending requests with each time limit.
    pending: Mutex<BTreeMap<Duration, usize>>,
    rejections: Mutex<Option<Rejections>>,
    failure: OnceLock<String>,
    failed: CancellationToken,
}

impl WorkerInstance {
    pub(super) fn new(id: Vec<u8>, operations: Vec<&'static str>, hooks: Vec<WorkerHook>, batch_size: usize) -> Self {
        Self { id, operations, hooks, batch_size, ..Self::default() }
    }

    /// Only the first reason is kept.
    pub(super) fn fail(&self, reason: impl Into<String>) -> &str {
        let reason = self.failure.get_or_init(|| reason.into());
        self.failed.cancel();
        reason
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Fails with `unavailable` if the instance has failed.
    pub(super) fn check(&self) -> Result<(), ServiceError> {
        self.failure().map_or(Ok(()), |reason| Err(not_executed(reason)))
    }

    pub(super) async fn wait_for_failure(&self) -> &str {
        self.failed.cancelled().await;
        self.failure().unwrap_or_default()
    }

    pub(super) fn record_unanswered_work(&self) {
        self.has_unanswered_work.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_unanswered_work(&self) -> bool {
        self.has_unanswered_work.load(Ordering::Relaxed)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Relaxed)
    }

    pub(super) fn set_silent(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }

    pub(super) fn rejections(&self) -> MutexGuard<'_, Option<Rejections>> {
        self.rejections.lock()
    }

    fn pending(&self) -> MutexGuard<'_, BTreeMap<Duration, usize>> {
        self.pending.lock()
    }

    pub(super) fn longest_pending_limit(&self) -> Duration {
        self.pending().iter().rfind(|(_, count)| **count > 0).map_or(Duration::ZERO, |(limit, _)| *limit)
    }
}

/// Counts a request as pending until it is dropped.
pub(super) struct RequestInFlight<'a> {
    instance: &'a WorkerInstance,
    time_limit: Duration,
}

impl<'a> RequestInFlight<'a> {
    pub(super) fn new(instance: &'a WorkerInstance, time_limit: Duration) -> Self {
        *instance.pending().entry(time_limit).or_default() += 1;
        Self { instance, time_limit }
    }
}

impl Drop for RequestInFlight<'_> {
    fn drop(&mut self) {
        self.instance.pending().entry(self.time_limit).and_modify(|count| *count -= 1);
    }
}
