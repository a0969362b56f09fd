//! Asks a loader for what is missing: several keys in one call while others are under way, within a time, and never more calls at once
//! than it may have.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use serde::Serialize;
use tokio::sync::{Notify, Semaphore, oneshot};

use super::{BackingStore, MAX_LOADED_AT_ONCE};
use crate::cache::replies::NewEntry;
use crate::cache::stats::{add, read};
use crate::service::{BoxError, ServiceError};
use crate::types::{ErrorCode, Throttle, Time};

const TELL_EVERY: Duration = Duration::from_secs(10);
/// After an error, what is still there is answered for so long without another try.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// What was loaded from behind the cache, since the process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct LoadStats {
    /// Entries that there were.
    pub loaded: u64,
    /// Keys that there was nothing for.
    pub missing: u64,
    /// Keys that could not be loaded.
    pub failed: u64,
    /// Calls of the loader that this took.
    pub calls: u64,
}

type Loaded = Result<Option<NewEntry>, ServiceError>;

struct Wanted {
    key: Bytes,
    told: oneshot::Sender<Loaded>,
}

/// One of the stores behind the cache, and what is wanted of it.
pub(super) struct Source {
    pub(super) store: BackingStore,
    wanted: Mutex<VecDeque<Wanted>>,
    slots: Semaphore,
    /// Writes have their own: a slow one is nothing to readers.
    pub(super) writing: Semaphore,
    /// Keys that are asked for together at most: fewer where that took too long.
    batch_max: AtomicUsize,
    failing_until: AtomicU64,
    /// The last attempt to write failed.
    pub(super) fails_writes: AtomicBool,
    /// So did the last one to load.
    pub(super) fails_loads: AtomicBool,
    /// Of each kind of trouble one line in a while: clients decide how often it comes.
    pub(super) told: [Throttle; 2],
    /// Told as it begins to fail.
    pub(super) troubled: Notify,
    /// What it said last.
    trouble: Mutex<String>,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    loaded: AtomicU64,
    missing: AtomicU64,
    failed: AtomicU64,
    calls: AtomicU64,
}

impl Source {
    pub(super) fn new(store: BackingStore) -> Self {
        let (slots, writing) = (Semaphore::new(store.at_once), Semaphore::new(store.at_once));
        let batch_max = AtomicUsize::new(MAX_LOADED_AT_ONCE);
        Self {
            store,
            wanted: Mutex::default(),
            slots,
            writing,
            batch_max,
            failing_until: AtomicU64::new(0),
            fails_writes: AtomicBool::new(false),
            fails_loads: AtomicBool::new(false),
            trouble: Mutex::default(),
            troubled: Notify::new(),
            told: [(); 2].map(|()| Throttle::new(TELL_EVERY)),
            counts: Counts::default(),
        }
    }

    /// What there is for this key. Whoever gets a turn asks for all that waits by then, for others as well.
    pub(super) async fn load(&self, key: Bytes) -> Loaded {
        let (told, answer) = oneshot::channel();
        self.wanted().push_back(Wanted { key, told });
        let turn = self.slots.acquire().await;
        let wanted: Vec<Wanted> = {
            let mut all = self.wanted();
            // The others that wait get a turn as well.
            let count = all.len().div_ceil(self.store.at_once).min(self.batch_max.load(Ordering::Relaxed));
            let mut taken = Vec::with_capacity(count);
            while taken.len() < count
                && let Some(wanted) = all.pop_front()
            {
                // Who gave up has no turn, and needs none.
                if !wanted.told.is_closed() {
                    taken.push(wanted);
                }
            }
            taken
        };
        if !wanted.is_empty() {
            self.ask_for(wanted).await;
        }
        drop(turn);
        answer.await.unwrap_or_else(|_| Err(self.failure("the load was cancelled")))
    }

    /// Whether it is better left alone for now.
    pub(super) fn is_failing(&self, now: Time) -> bool {
        now.as_nanos() < self.failing_until.load(Ordering::Relaxed)
    }

    /// Why it is left alone.
    pub(super) fn trouble(&self) -> String {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn failed(&self, now: Time, reason: &str) {
        reason.clone_into(&mut self.trouble.lock().unwrap_or_else(PoisonError::into_inner));
        self.failing_until.store((now + PAUSE_AFTER_ERROR).as_nanos(), Ordering::Relaxed);
        self.troubled.notify_waiters();
    }

    /// It answered.
    pub(super) fn works(&self) {
        self.failing_until.store(0, Ordering::Relaxed);
    }

    pub(super) fn stats(&self) -> LoadStats {
        let Counts { loaded, missing, failed, calls } = &self.counts;
        LoadStats { loaded: read(loaded), missing: read(missing), failed: read(failed), calls: read(calls) }
    }

    async fn ask_for(&self, wanted: Vec<Wanted>) {
        let keys: Vec<Bytes> = wanted.iter().map(|wanted| wanted.key.clone()).collect();
        let count = keys.len();
        add(&self.counts.calls, 1);
        let found = match self.call(keys).await {
            Ok(found) if found.len() == count => found.into_iter().map(Ok).collect(),
            Ok(found) => {
                vec![Err(self.failure(format!("the loader returned {} results for {count} keys", found.len()))); count]
            }
            Err(error) => vec![Err(self.failure(error.to_string())); count],
        };
        for (Wanted { told, .. }, found) in wanted.into_iter().zip(found) {
            let counted = match &found {
                Ok(Some(_)) => &self.counts.loaded,
                Ok(None) => &self.counts.missing,
                Err(_) => &self.counts.failed,
            };
            add(counted, 1);
            self.fails_loads.store(found.is_err(), Ordering::Relaxed);
            // Who asked may have given up.
            let _ = told.send(found);
        }
    }

    /// A loader is somebody's program: it may hang or panic.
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

    fn wanted(&self) -> std::sync::MutexGuard<'_, VecDeque<Wanted>> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
