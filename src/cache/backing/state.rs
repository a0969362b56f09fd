//! The state that a node's loads and flushes share: its backing stores, the loads in flight, and counters.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use super::backing_store::{BackingStore, WriteMode};
use super::batching::{MAX_BACKOFF, MIN_BACKOFF, RetryPace};
use super::orphans::Orphans;
use super::releases::{Releases, StopConditions};
use super::source::{BackingSource, LoadStats};
use super::turns::Turns;
use super::writer::Writer;
use crate::cache::engine::executor::BackedPrefix;
use crate::service::ServiceError;
use crate::types::{ErrorCode, SharedSort, StoreFacts, Time};

/// Maximum number of keys loading at once on a node. Requests that need further loads are rejected.
const MAX_LOADS_IN_FLIGHT: usize = 8192;

/// Resolves once a key is loaded or known to be missing.
type LoadFuture = Shared<BoxFuture<'static, Result<(), ServiceError>>>;

/// A key for `LoadHandler::load_loop` to load.
pub(super) struct LoadRequest {
    pub(super) source: Arc<BackingSource>,
    pub(super) key: Bytes,
    pub(super) done: oneshot::Sender<Result<(), ServiceError>>,
}

/// A node's backing stores, with their loads in flight and their counters.
pub(in crate::cache) struct BackingState {
    /// Sorted by descending prefix length.
    pub(super) sources: Vec<Arc<BackingSource>>,
    in_flight: Mutex<HashMap<Bytes, LoadFuture>>,
    load_sender: mpsc::Sender<LoadRequest>,
    pub(super) load_receiver: tokio::sync::Mutex<mpsc::Receiver<LoadRequest>>,
    pub(in crate::cache) releases: Releases,
    pub(in crate::cache) turns: Turns,
    pub(super) orphans: Orphans,
    /// Writes that a database rejected.
    pub(in crate::cache) rejected_writes: AtomicU64,
    /// Failed write attempts. The writes are retried.
    pub(in crate::cache) write_failures: AtomicU64,
    /// Requests served from a stale value because the database is failing.
    pub(in crate::cache) stale_responses: AtomicU64,
    /// Set by the program and by `CacheNode`.
    pub(in crate::cache) stop_conditions: OnceLock<StopConditions>,
}

impl BackingState {
    pub(in crate::cache) fn new(stores: Vec<BackingStore>) -> Self {
        let mut sources: Vec<_> = stores.into_iter().map(|store| Arc::new(BackingSource::new(store))).collect();
        sources.shared_sort_by_key(|source| std::cmp::Reverse(source.settings.prefix.len()));

        let (load_sender, load_receiver) = mpsc::channel(MAX_LOADS_IN_FLIGHT);
        let in_flight = Mutex::default();
        let load_receiver = tokio::sync::Mutex::new(load_receiver);

        Self {
            sources,
            in_flight,
            load_sender,
            load_receiver,
            releases: Releases::new(),
            turns: Turns::default(),
            orphans: Orphans::default(),
            stop_conditions: OnceLock::new(),
            write_failures: AtomicU64::new(0),
            stale_responses: AtomicU64::new(0),
            rejected_writes: AtomicU64::new(0),
        }
    }

    /// The store with the longest prefix that matches the key.
    pub(in crate::cache) fn source_of(&self, key: &[u8]) -> Option<&Arc<BackingSource>> {
        self.sources.iter().find(|source| key.starts_with(&source.settings.prefix))
    }

    pub(in crate::cache) fn prefixes(&self) -> Vec<BackedPrefix> {
        let describe = |source: &Arc<BackingSource>| BackedPrefix {
            prefix: source.settings.prefix[..].into(),
            has_writer: source.has_writer(),
            rejects_writes: source.settings.rejects_writes,
            is_written_through: source.is_written_through(),
            grace: source.settings.grace(),
        };

        self.sources.iter().map(describe).collect()
    }

    /// The stores that the node announces in its member record.
    pub(in crate::cache) fn facts(&self) -> Vec<StoreFacts> {
        let mut stores = Vec::new();

        for source in &self.sources {
            stores.push(StoreFacts { prefix: source.settings.prefix.to_vec(), has_writer: source.has_writer() });
        }

        stores
    }

    /// Whether the key has a backing store.
    pub(in crate::cache) fn backs(&self, key: &[u8]) -> bool {
        self.source_of(key).is_some()
    }

    /// The writer configured for exactly this prefix.
    pub(super) fn writer_of(&self, prefix: &[u8]) -> Option<(&Arc<BackingSource>, Arc<dyn Writer>, WriteMode)> {
        let source = self.sources.iter().find(|source| source.settings.prefix == prefix)?;
        let (writer, mode) = source.settings.writer.as_ref()?;
        Some((source, Arc::clone(writer), *mode))
    }

    /// The length of the key's store prefix, if that store is write-through.
    pub(super) fn write_through_prefix_len(&self, key: &[u8]) -> Option<usize> {
        let store = &self.source_of(key)?.settings;
        store.is_written_through().then_some(store.prefix.len())
    }

    /// Number of stores with a writer, but at least 1.
    pub(super) fn writer_count(&self) -> usize {
        self.sources.iter().filter(|source| source.settings.writer.is_some()).count().max(1)
    }

    /// The longest write-behind delay of any store, or `None` if no store is write-behind.
    pub(super) fn longest_write_delay(&self) -> Option<Duration> {
        let modes = self.sources.iter().filter_map(|source| source.settings.writer.as_ref());
        modes.filter(|(_, mode)| *mode != WriteMode::Through).map(|(_, mode)| mode.delay()).max()
    }

    /// The current pace for retrying held keys.
    pub(super) fn retry_pace(&self, now: Time) -> RetryPace {
        let max_backoff = if self.releases.is_urgent(now) { MIN_BACKOFF } else { MAX_BACKOFF };
        RetryPace { max_backoff, hurry: self.orphans.last_hurry() }
    }

    /// Starts loading a key, or joins the load in flight.
    pub(super) fn start_load(&self, source: &Arc<BackingSource>, key: &Bytes) -> LoadFuture {
        let mut in_flight = self.in_flight();
        if let Some(load) = in_flight.get(key).filter(|load| load.peek().is_none()) {
            return load.clone();
        }

        let (done, receiver) = oneshot::channel();
        let request = LoadRequest { source: Arc::clone(source), key: key.clone(), done };
        if in_flight.len() >= MAX_LOADS_IN_FLIGHT || self.load_sender.try_send(request).is_err() {
            let message = format!("this node is already loading {MAX_LOADS_IN_FLIGHT} keys; retry later");
            let error = ServiceError::not_executed(ErrorCode::Overloaded, message);
            return std::future::ready(Err(error)).boxed().shared();
        }

        let stopped =
            || ServiceError::not_executed(ErrorCode::Unavailable, "the node stopped while loading the key; retry");
        let load = receiver.map(move |result| result.unwrap_or_else(|_| Err(stopped()))).boxed().shared();
        in_flight.insert(key.clone(), load.clone());

        load
    }

    pub(super) fn in_flight(&self) -> MutexGuard<'_, HashMap<Bytes, LoadFuture>> {
        self.in_flight.lock()
    }

    /// Load statistics for each store, by key prefix.
    pub(in crate::cache) fn load_stats(&self) -> Vec<(String, LoadStats)> {
        let prefix = |source: &BackingSource| String::from_utf8_lossy(&source.settings.prefix).into_owned();
        self.sources.iter().map(|source| (prefix(source), source.stats())).collect()
    }
}
