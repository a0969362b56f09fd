//! Calls a backing store's loader with a timeout and a concurrency limit. Keys that queue up behind the limit are
//! batched.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use serde::Serialize;
use tokio::sync::{Notify, Semaphore, oneshot};

use super::backing_store::{BackingStore, MAX_LOADED_AT_ONCE};
use crate::cache::model::replies::NewEntry;
use crate::cache::storage::stats::{add, read};
use crate::service::{BoxError, ServiceError};
use crate::types::{ErrorCode, Throttle, Time};

const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// After an error, stale entries are served for this long without another attempt.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// Load counters of a backing store since the process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct LoadStats {
    /// Keys that were found.
    pub loaded: u64,
    /// Keys that did not exist.
    pub missing: u64,
    /// Keys that could not be loaded.
    pub failed: u64,
    /// Calls to the loader.
    pub calls: u64,
}

type LoadResult = Result<Option<NewEntry>, ServiceError>;

struct QueuedLoad {
    key: Bytes,
    reply: oneshot::Sender<LoadResult>,
}

/// A backing store with its load queue and health.
pub(in crate::cache) struct BackingSource {
    pub(super) store: BackingStore,
    queue: Mutex<VecDeque<QueuedLoad>>,
    slots: Semaphore,
    /// Writes have separate slots, so that a slow write does not delay loads.
    pub(super) write_slots: Semaphore,
    /// Maximum keys per call. Halved after a timeout, and grows by one with each call that returns in time.
    batch_max: AtomicUsize,
    failing_until: AtomicU64,
    /// Whether the last write attempt failed.
    pub(super) fails_writes: AtomicBool,
    /// Whether the last load failed.
    pub(super) fails_loads: AtomicBool,
    /// Throttles for the warnings about delayed and rejected writes, whose rate depends on clients.
    pub(super) warn_throttles: [Throttle; 2],
    /// Notified on each failure.
    pub(super) on_failure: Notify,
    /// The last error message.
    last_error: Mutex<String>,
    counters: LoadCounters,
}

#[derive(Default)]
struct LoadCounters {
    loaded: AtomicU64,
    missing: AtomicU64,
    failed: AtomicU64,
    calls: AtomicU64,
}

impl BackingSource {
    pub(super) fn new(store: BackingStore) -> Self {
        let (slots, write_slots) = (Semaphore::new(store.concurrency), Semaphore::new(store.concurrency));
        let batch_max = AtomicUsize::new(MAX_LOADED_AT_ONCE);
        Self {
            store,
            queue: Mutex::default(),
            slots,
            write_slots,
            batch_max,
            failing_until: AtomicU64::new(0),
            fails_writes: AtomicBool::new(false),
            fails_loads: AtomicBool::new(false),
            last_error: Mutex::default(),
            on_failure: Notify::new(),
            warn_throttles: [(); 2].map(|()| Throttle::new(WARN_INTERVAL)),
            counters: LoadCounters::default(),
        }
    }

    pub(in crate::cache) fn has_writer(&self) -> bool {
        self.store.writer.is_some()
    }

    /// Loads one key. The task that acquires a slot loads a batch from the queue, which may include other tasks' keys.
    pub(super) async fn load(&self, key: Bytes) -> LoadResult {
        let (reply, result) = oneshot::channel();
        self.queue().push_back(QueuedLoad { key, reply });
        let slot = self.slots.acquire().await;
        let wanted: Vec<QueuedLoad> = {
            let mut all = self.queue();
            // Leave a share of the queue to the other slots.
            let count = all.len().div_ceil(self.store.concurrency).min(self.batch_max.load(Ordering::Relaxed));
            let mut taken = Vec::with_capacity(count);
            while taken.len() < count
                && let Some(wanted) = all.pop_front()
            {
                // Skip keys whose requester has given up.
                if !wanted.reply.is_closed() {
                    taken.push(wanted);
                }
            }
            taken
        };
        if !wanted.is_empty() {
            self.load_batch(wanted).await;
        }
        drop(slot);
        result.await.unwrap_or_else(|_| Err(self.failure("the load was cancelled")))
    }

    /// Whether the store is in its back-off period after a failure.
    pub(super) fn is_failing(&self, now: Time) -> bool {
        now.as_nanos() < self.failing_until.load(Ordering::Relaxed)
    }

    /// The last error message.
    pub(super) fn last_error(&self) -> String {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn record_failure(&self, now: Time, reason: &str) {
        reason.clone_into(&mut self.last_error.lock().unwrap_or_else(PoisonError::into_inner));
        self.failing_until.store((now + PAUSE_AFTER_ERROR).as_nanos(), Ordering::Relaxed);
        self.on_failure.notify_waiters();
    }

    /// Ends the back-off period.
    pub(super) fn record_success(&self) {
        self.failing_until.store(0, Ordering::Relaxed);
    }

    pub(super) fn stats(&self) -> LoadStats {
        let LoadCounters { loaded, missing, failed, calls } = &self.counters;
        LoadStats { loaded: read(loaded), missing: read(missing), failed: read(failed), calls: read(calls) }
    }

    async fn load_batch(&self, wanted: Vec<QueuedLoad>) {
        let keys: Vec<Bytes> = wanted.iter().map(|wanted| wanted.key.clone()).collect();
        let count = keys.len();
        add(&self.counters.calls, 1);
        let found = match self.call(keys).await {
            Ok(found) if found.len() == count => found.into_iter().map(Ok).collect(),
            Ok(found) => {
                vec![Err(self.failure(format!("the loader returned {} results for {count} keys", found.len()))); count]
            }
            Err(error) => vec![Err(self.failure(error.to_string())); count],
        };
        for (QueuedLoad { reply, .. }, found) in wanted.into_iter().zip(found) {
            let counted = match &found {
                Ok(Some(_)) => &self.counters.loaded,
                Ok(None) => &self.counters.missing,
                Err(_) => &self.counters.failed,
            };
            add(counted, 1);
            self.fails_loads.store(found.is_err(), Ordering::Relaxed);
            // The requester may have given up.
            let _ = reply.send(found);
        }
    }

    /// Calls the loader, which is user code and may hang or panic.
    async fn call(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        let (timeout, count) = (self.store.timeout, keys.len());
        let loading = AssertUnwindSafe(async { self.store.loader.load(keys).await }).catch_unwind();
        match tokio::time::timeout(timeout, loading).await {
            Ok(Ok(found)) => {
                let grown = (self.batch_max.load(Ordering::Relaxed) + 1).min(MAX_LOADED_AT_ONCE);
                self.batch_max.store(grown, Ordering::Relaxed);
                found
            }
            Ok(Err(_)) => Err("the loader panicked".into()),
            Err(_) => {
                self.batch_max.store((count / 2).max(1), Ordering::Relaxed);
                Err(format!("no response within {timeout:?}").into())
            }
        }
    }

    fn failure(&self, reason: impl std::fmt::Display) -> ServiceError {
        let prefix = String::from_utf8_lossy(&self.store.prefix);
        let whose = if prefix.is_empty() { String::new() } else { format!(" for prefix '{prefix}'") };
        ServiceError::new(ErrorCode::LoadFailed, format!("cannot load the key from the backing store{whose}: {reason}"))
    }

    fn queue(&self) -> std::sync::MutexGuard<'_, VecDeque<QueuedLoad>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
