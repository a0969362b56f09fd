//! Calls a backing store's loader with a timeout and a concurrency limit. Keys that queue up behind the limit are
//! batched. A batch that fails is split, so that an unreadable row fails only its own key.
//!
//! Start at `BackingSource::load`.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, Semaphore, oneshot};

use super::backing_store::{BackingStore, MAX_LOADED_AT_ONCE};
use crate::cache::model::replies::NewEntry;
use crate::cache::storage::stats::{add, read};
use crate::service::{BoxError, ServiceError};
use crate::types::{ErrorCode, RandomSource, Throttle, Time};

const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// After an error, stale entries are served for this long without another attempt.
const BACKOFF_AFTER_ERROR: Duration = Duration::from_secs(1);
/// Batches are no longer split once this many have failed without a successful call in between. The database is then
/// probably down, so an outage costs at most twice this many extra calls.
const MAX_FRUITLESS_SPLITS: usize = 16;

/// Load counters of a backing store since the process started, from
/// [`CacheService::load_stats`](crate::cache::CacheService::load_stats).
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
    pub(super) settings: BackingStore,
    queue: Mutex<VecDeque<QueuedLoad>>,
    /// Limits the number of concurrent loader calls.
    load_slots: Semaphore,
    /// Writes have separate slots, so that a slow write does not delay loads.
    pub(super) write_slots: Semaphore,
    /// Maximum keys per call. Halved after a timeout, and grows by one with each call that returns in time.
    max_batch_keys: AtomicUsize,
    /// Number of batches that were split since the last successful call.
    fruitless_splits: AtomicUsize,
    /// End of the back-off period that follows a failed load or write, in clock nanoseconds.
    failing_until_ns: AtomicU64,
    /// Whether the last write attempt failed.
    pub(super) last_write_failed: AtomicBool,
    /// Whether the last write attempt found that the database belongs to another ring.
    pub(super) is_foreign: AtomicBool,
    /// When and why a row that has been held for long was last tried.
    pub(super) long_hold: Mutex<Option<(Time, String)>>,
    /// Whether the last load failed.
    pub(super) last_load_failed: AtomicBool,
    /// Throttles the warnings about delayed writes, which would otherwise be logged as often as clients cause them.
    pub(super) delay_warnings: Throttle,
    /// Throttles the warnings about rejected writes.
    pub(super) rejection_warnings: Throttle,
    /// Notified on each failure.
    pub(super) on_failure: Notify,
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
        let load_slots = Semaphore::new(store.concurrency);
        let write_slots = Semaphore::new(store.concurrency);
        let max_batch_keys = AtomicUsize::new(MAX_LOADED_AT_ONCE);

        Self {
            settings: store,
            queue: Mutex::default(),
            load_slots,
            write_slots,
            max_batch_keys,
            fruitless_splits: AtomicUsize::new(0),
            failing_until_ns: AtomicU64::new(0),
            last_write_failed: AtomicBool::new(false),
            is_foreign: AtomicBool::new(false),
            long_hold: Mutex::default(),
            last_load_failed: AtomicBool::new(false),
            last_error: Mutex::default(),
            on_failure: Notify::new(),
            delay_warnings: Throttle::new(WARN_INTERVAL),
            rejection_warnings: Throttle::new(WARN_INTERVAL),
            counters: LoadCounters::default(),
        }
    }

    pub(in crate::cache) fn has_writer(&self) -> bool {
        self.settings.writer.is_some()
    }

    pub(in crate::cache) fn is_written_through(&self) -> bool {
        self.settings.is_written_through()
    }

    /// The TTL of an entry that has none of its own.
    pub(in crate::cache) fn entry_ttl(&self, rng: &RandomSource) -> Duration {
        self.settings.entry_ttl(None, rng)
    }

    /// Loads one key.
    pub(super) async fn load(&self, key: Bytes) -> LoadResult {
        loop {
            if let Some(result) = self.load_in_batch(key.clone()).await {
                return result;
            }
        }
    }

    /// The task that acquires a slot loads a batch from the queue, which may include other tasks' keys. Returns `None`
    /// if the task that took this key was cancelled.
    async fn load_in_batch(&self, key: Bytes) -> Option<LoadResult> {
        let (reply, result) = oneshot::channel();
        self.queue().push_back(QueuedLoad { key, reply });

        let slot = self.load_slots.acquire().await;
        let batch: Vec<QueuedLoad> = {
            let mut queue = self.queue();

            // Leave a share of the queue to the other slots.
            let count =
                queue.len().div_ceil(self.settings.concurrency).min(self.max_batch_keys.load(Ordering::Relaxed));
            let mut taken = Vec::with_capacity(count);
            while taken.len() < count
                && let Some(queued) = queue.pop_front()
            {
                // Skip keys whose requester has given up.
                if !queued.reply.is_closed() {
                    taken.push(queued);
                }
            }

            taken
        };

        if !batch.is_empty() {
            self.load_batch(batch).await;
        }

        drop(slot);
        result.await.ok()
    }

    /// Whether the store is in its back-off period after a failure.
    pub(super) fn is_failing(&self, now: Time) -> bool {
        now.as_nanos() < self.failing_until_ns.load(Ordering::Relaxed)
    }

    pub(super) fn last_error(&self) -> String {
        self.last_error.lock().clone()
    }

    /// Starts the back-off period at `now`, and wakes the loads that can fall back on a stale entry.
    pub(super) fn record_failure(&self, now: Time, reason: &str) {
        reason.clone_into(&mut self.last_error.lock());
        self.failing_until_ns.store((now + BACKOFF_AFTER_ERROR).as_nanos(), Ordering::Relaxed);
        self.on_failure.notify_waiters();
    }

    /// Ends the back-off period.
    pub(super) fn record_success(&self) {
        self.failing_until_ns.store(0, Ordering::Relaxed);
    }

    pub(super) fn stats(&self) -> LoadStats {
        let LoadCounters { loaded, missing, failed, calls } = &self.counters;
        LoadStats { loaded: read(loaded), missing: read(missing), failed: read(failed), calls: read(calls) }
    }

    /// Loads a batch, and halves the parts that fail. All calls together get the time of one, so a batch that has timed
    /// out is not split.
    async fn load_batch(&self, batch: Vec<QueuedLoad>) {
        let deadline = tokio::time::sleep(self.settings.timeout);
        let mut failed = VecDeque::new();
        match self.load_part(&batch).await {
            Ok(found) => return self.respond(batch, found.into_iter().map(Ok)),
            Err(error) => failed.push_back((batch, error)),
        }

        tokio::select! {
            biased;
            () = deadline => {}
            () = self.split_failed(&mut failed) => {}
        }

        for (part, error) in failed {
            self.respond(part, std::iter::repeat(Err(error)));
        }
    }

    /// Loads the halves of each failed part, largest first, until only single keys remain. If this is cancelled,
    /// `failed` still has every key without a response.
    async fn split_failed(&self, failed: &mut VecDeque<(Vec<QueuedLoad>, ServiceError)>) {
        while let Some(index) = failed.iter().position(|(part, _)| part.len() > 1)
            && self.fruitless_splits.fetch_add(1, Ordering::Relaxed) < MAX_FRUITLESS_SPLITS
        {
            let len = failed[index].0.len();
            for half_len in [len / 2, len - len / 2] {
                let loaded = self.load_part(&failed[index].0[..half_len]).await;
                let half = failed[index].0.drain(..half_len).collect();
                match loaded {
                    Ok(found) => self.respond(half, found.into_iter().map(Ok)),
                    Err(error) => failed.push_back((half, error)),
                }
            }

            failed.remove(index);
        }
    }

    async fn load_part(&self, part: &[QueuedLoad]) -> Result<Vec<Option<NewEntry>>, ServiceError> {
        add(&self.counters.calls, 1);
        let keys = part.iter().map(|queued| queued.key.clone()).collect();
        let found = self.call_loader(keys).await.map_err(|error| self.load_error(error))?;

        if found.len() != part.len() {
            return Err(self.load_error(format!(
                "the loader returned {} results for {} keys",
                found.len(),
                part.len()
            )));
        }

        self.fruitless_splits.store(0, Ordering::Relaxed);
        Ok(found)
    }

    fn respond(&self, part: Vec<QueuedLoad>, results: impl Iterator<Item = LoadResult>) {
        for (QueuedLoad { reply, .. }, result) in part.into_iter().zip(results) {
            let counter = match &result {
                Ok(Some(_)) => &self.counters.loaded,
                Ok(None) => &self.counters.missing,
                Err(_) => &self.counters.failed,
            };

            add(counter, 1);
            self.last_load_failed.store(result.is_err(), Ordering::Relaxed);

            // The requester may have given up.
            let _ = reply.send(result);
        }
    }

    /// Calls the loader, which is user code and may hang or panic.
    pub(super) async fn call_loader(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        let timeout = self.settings.timeout;
        let count = keys.len();
        let loading = AssertUnwindSafe(async { self.settings.loader.load(keys).await }).catch_unwind();

        match tokio::time::timeout(timeout, loading).await {
            Ok(Ok(found)) => {
                let grown = (self.max_batch_keys.load(Ordering::Relaxed) + 1).min(MAX_LOADED_AT_ONCE);
                self.max_batch_keys.store(grown, Ordering::Relaxed);
                found
            }
            Ok(Err(_)) => Err("the loader panicked".into()),
            Err(_) => {
                self.max_batch_keys.store((count / 2).max(1), Ordering::Relaxed);
                Err(format!("no response within {timeout:?}").into())
            }
        }
    }

    fn load_error(&self, reason: impl std::fmt::Display) -> ServiceError {
        let prefix = String::from_utf8_lossy(&self.settings.prefix);
        let for_prefix = if prefix.is_empty() { String::new() } else { format!(" for prefix '{prefix}'") };
        ServiceError::new(
            ErrorCode::LoadFailed,
            format!("cannot load the key from the backing store{for_prefix}: {reason}"),
        )
    }

    fn queue(&self) -> parking_lot::MutexGuard<'_, VecDeque<QueuedLoad>> {
        self.queue.lock()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const QUERY_TIME: Duration = Duration::from_millis(10);

    /// A store with one slot, whose loader fails for the numbers that `is_unreadable` accepts.
    fn source(query_time: Duration, is_unreadable: fn(usize) -> bool) -> BackingSource {
        let store = BackingStore::of(move |key: String| async move {
            tokio::time::sleep(query_time).await;
            if is_unreadable(key.parse().unwrap()) { Err("unreadable") } else { Ok(Some(1)) }
        });

        BackingSource::new(store.loads_at_once(1))
    }

    /// Loads key 0 alone and the next 99 in a batch. Returns the numbers that failed.
    async fn failed_keys(source: &BackingSource) -> Vec<usize> {
        let results = join_all((0..100).map(|number| source.load(number.to_string().into()))).await;
        (0..100).filter(|number| results[*number].is_err()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unreadable_row_fails_only_its_own_key() {
        let source = source(QUERY_TIME, |number| number % 40 == 7);
        for _ in 0..3 {
            assert_eq!(failed_keys(&source).await, [7, 47, 87]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_costs_a_fixed_number_of_extra_calls_and_a_timeout_none() {
        let down = source(QUERY_TIME, |_| true);
        for _ in 0..10 {
            assert_eq!(failed_keys(&down).await.len(), 100);
        }

        assert_eq!(down.stats().calls, 10 * 2 + 2 * MAX_FRUITLESS_SPLITS as u64);
        let slow = source(Duration::from_secs(60), |_| false);
        slow.load_batch((0..9).map(|_| QueuedLoad { key: "1".into(), reply: oneshot::channel().0 }).collect()).await;
        assert_eq!(slow.stats(), LoadStats { failed: 9, calls: 1, ..LoadStats::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_load_does_not_fail_the_other_keys_of_its_batch() {
        let source = source(QUERY_TIME, |_| false);
        let cancelled = tokio::time::timeout(QUERY_TIME * 3 / 2, source.load("1".into()));
        let (_, cancelled, other) = futures::join!(source.load("0".into()), cancelled, source.load("2".into()));
        assert!(cancelled.is_err() && other.is_ok(), "{other:?}");
    }
}
