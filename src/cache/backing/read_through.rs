//! Read-through: loads a missing entry before its request executes, with one load for all concurrent requests.
//!
//! The owner loads like any other client, under a load permit, so a stale result cannot undo a concurrent write, delete
//! or invalidation. A request that waits for its initial load is not yet in flight, so it does not block a handoff.
//! Start at `prepare_backing`.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::source::{BackingSource, LoadStats};
use super::writes::WriteMode;
use super::{BackingStore, Writer};
use crate::cache::client::CacheClient;
use crate::cache::command::Command;
use crate::cache::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::content_type::ContentType;
use crate::cache::load::LoadDecision;
use crate::cache::once::DedupKey;
use crate::cache::replies::NewEntry;
use crate::cache::service::{CacheService, DecodedRequest};
use crate::cache::stats::add;
use crate::cache::store::CacheStore;
use crate::cache::tags::type_of;
use crate::cache::write::{NOT_LOADED, Write};
use crate::rpc::CallError;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, Request, ServiceError};
use crate::types::{Chance, Consistency, ErrorCode, PartitionId, Time, Version, panics};

/// Maximum number of keys loading at once on a node. Requests that need further loads are rejected.
const MAX_LOADS_IN_FLIGHT: usize = 8192;
/// Time limit for reloading an entry while its request is in flight.
const RELOAD_TIMEOUT: Duration = Duration::from_millis(200);
/// A release that comes this long after the shared deadline starts a new deadline.
const RELEASE_DEADLINE_RESET: Duration = Duration::from_secs(60);
/// Maximum attempts to load a key that keeps being written or deleted concurrently.
const TRIES: usize = 20;

/// Resolves once a key is loaded or known to be missing.
type LoadFuture = Shared<BoxFuture<'static, Result<(), ServiceError>>>;

struct LoadRequest {
    source: Arc<BackingSource>,
    key: Bytes,
    done: oneshot::Sender<Result<(), ServiceError>>,
}

/// A node's backing stores, with their loads in flight and their counters.
pub(in crate::cache) struct Loads {
    /// Sorted by descending prefix length.
    pub(super) sources: Vec<Arc<BackingSource>>,
    in_flight: Mutex<HashMap<Bytes, LoadFuture>>,
    requests: mpsc::Sender<LoadRequest>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<LoadRequest>>,
    /// Cancelled on shutdown, to flush pending writes without the write-behind delay.
    pub(super) flush_now: CancellationToken,
    pub(super) rejected_writes: AtomicU64,
    /// Failed write attempts. The writes are retried.
    pub(super) write_failures: AtomicU64,
    /// Requests served from a stale value because the database is failing.
    pub(super) stale_responses: AtomicU64,
    /// Reports whether another node remains to take over this node's pending writes.
    pub(super) others_remain: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Pending writes abandoned when a partition with no other replica was released.
    pub(super) abandoned_writes: AtomicU64,
    /// Shared deadline until which partitions being released may wait for a database.
    release_deadline: Mutex<Time>,
}

/// The preparation that a key needs before a request can execute.
enum KeyNeed {
    Nothing,
    Entry,
    /// A write-through is pending, and the database may still reject the cached value.
    WriteOutcome(BoxFuture<'static, ()>),
    /// The entry has been stale for this long.
    Refresh(Duration),
}

impl Loads {
    pub(in crate::cache) fn new(stores: Vec<BackingStore>) -> Self {
        let mut sources: Vec<_> = stores.into_iter().map(|store| Arc::new(BackingSource::new(store))).collect();
        sources.sort_by_key(|source| std::cmp::Reverse(source.store.prefix.len()));
        let (orders, inbox) = mpsc::channel(MAX_LOADS_IN_FLIGHT);
        let (under_way, inbox, hurry) = (Mutex::default(), tokio::sync::Mutex::new(inbox), CancellationToken::new());
        Self {
            sources,
            in_flight: under_way,
            requests: orders,
            inbox,
            flush_now: hurry,
            abandoned_writes: AtomicU64::new(0),
            others_remain: OnceLock::new(),
            write_failures: AtomicU64::new(0),
            stale_responses: AtomicU64::new(0),
            rejected_writes: AtomicU64::new(0),
            release_deadline: Mutex::new(Time::ZERO),
        }
    }

    fn source_of(&self, key: &[u8]) -> Option<&Arc<BackingSource>> {
        self.sources.iter().find(|source| key.starts_with(&source.store.prefix))
    }

    /// Whether the key has a backing store.
    pub(in crate::cache) fn backs(&self, key: &[u8]) -> bool {
        self.source_of(key).is_some()
    }

    /// The writer configured for exactly this prefix.
    pub(super) fn writer_of(&self, prefix: &[u8]) -> Option<(&Arc<BackingSource>, Arc<dyn Writer>, WriteMode)> {
        let source = self.sources.iter().find(|source| source.store.prefix == prefix)?;
        let (writer, mode) = source.store.writer.as_ref()?;
        Some((source, Arc::clone(writer), *mode))
    }

    /// The length of the key's store prefix, if that store has a writer.
    pub(in crate::cache) fn writer_prefix_len(&self, key: &[u8]) -> Option<u16> {
        let store = &self.source_of(key)?.store;
        store.writer.as_ref().and_then(|_| u16::try_from(store.prefix.len()).ok())
    }

    /// The length of the key's store prefix, if that store is write-through.
    pub(super) fn write_through_prefix_len(&self, key: &[u8]) -> Option<usize> {
        let store = &self.source_of(key)?.store;
        store.is_written_through().then_some(store.prefix.len())
    }

    /// Number of stores with a writer, but at least 1.
    pub(super) fn writer_count(&self) -> usize {
        self.sources.iter().filter(|source| source.store.writer.is_some()).count().max(1)
    }

    /// Returns the deadline shared by all releasing partitions. It is set to `end` unless a recent release already set
    /// it.
    pub(super) fn shared_release_deadline(&self, end: Time) -> Time {
        let mut until = self.release_deadline.lock().unwrap_or_else(PoisonError::into_inner);
        if *until + RELEASE_DEADLINE_RESET < end {
            *until = end;
        }
        *until
    }

    /// Starts loading a key, or joins the load in flight.
    fn start_load(&self, source: &Arc<BackingSource>, key: &Bytes) -> LoadFuture {
        let mut in_flight = self.in_flight();
        if let Some(ended) = in_flight.get(key).filter(|ended| ended.peek().is_none()) {
            return ended.clone();
        }
        let (done, ended) = oneshot::channel();
        let order = LoadRequest { source: Arc::clone(source), key: key.clone(), done };
        if in_flight.len() >= MAX_LOADS_IN_FLIGHT || self.requests.try_send(order).is_err() {
            let message = format!("not executed: this node is already loading {MAX_LOADS_IN_FLIGHT} keys; retry later");
            return std::future::ready(Err(ServiceError::new(ErrorCode::Overloaded, message))).boxed().shared();
        }
        let stopped =
            || ServiceError::new(ErrorCode::Unavailable, "not executed: the node stopped while loading the key; retry");
        let ended = ended.map(move |ended| ended.unwrap_or_else(|_| Err(stopped()))).boxed().shared();
        in_flight.insert(key.clone(), ended.clone());
        ended
    }

    fn in_flight(&self) -> MutexGuard<'_, HashMap<Bytes, LoadFuture>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CacheService {
    /// Sets the backing stores from which missing entries are loaded. See [`CacheService::keep_loading`].
    #[must_use]
    pub fn backed_by(mut self, stores: Vec<BackingStore>) -> Self {
        self.loads = Loads::new(stores);
        self
    }

    /// Load statistics for each backing store, by key prefix.
    pub fn loads(&self) -> Vec<(String, LoadStats)> {
        let named =
            |source: &Arc<BackingSource>| (String::from_utf8_lossy(&source.store.prefix).into_owned(), source.stats());
        self.loads.sources.iter().map(named).collect()
    }

    /// Runs the loads and writes of the backing stores until the future is dropped. `client` must be a client of this
    /// service's ring. Requests that need a backing store wait until this runs.
    pub async fn keep_loading(self: Arc<Self>, client: CacheClient) {
        let loading = async { while panics("loader", self.load_loop(client.clone())).await {} };
        tokio::join!(loading, self.write_loop(&client));
    }

    async fn load_loop(&self, client: CacheClient) {
        // A loaded value can be reloaded, so it need not wait for replicas.
        let client = client.with_consistency(Consistency::Eventual);
        let mut orders = self.loads.inbox.lock().await;
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(order) = orders.recv() => in_flight.push(self.run_load(&client, order)),
                Some(()) = in_flight.next() => {}
            }
        }
    }

    async fn run_load(&self, client: &CacheClient, LoadRequest { source, key, done }: LoadRequest) {
        let result = self.load(client, &source, &key).await;
        self.loads.in_flight().remove(&key);
        // The requester may have given up.
        let _ = done.send(result);
    }

    async fn load(&self, client: &CacheClient, source: &BackingSource, key: &Bytes) -> Result<(), ServiceError> {
        for _ in 0..TRIES {
            // The new owner will load the key.
            if !client.owns(key) {
                return Ok(());
            }
            let turn = client.get_or_acquire_permit(key, (source.store.timeout * 2, Some(source.store.grace()))).await;
            let (permit, old) = match turn.map_err(service_error)? {
                LoadDecision::Found(_) | LoadDecision::Missing => return Ok(()),
                LoadDecision::Load(permit, old) => (client.permit_guard(permit, key), old),
            };
            // If a stale value exists, do not wait for a database that is known to be failing.
            let found = tokio::select! {
                found = self.find(client, source, key) => found,
                () = source.on_failure.notified(), if old.is_some() => return Ok(()),
            };
            let stored = match found {
                Ok(Some(entry)) => {
                    let entry = source.store.with_entry_ttl(entry, self.store().rng());
                    client.put(key.clone(), entry, permit.condition()).await.map(|_| ())
                }
                Ok(None) => match &old {
                    // The key was deleted from the database.
                    Some(old) => client.evict_if(key.clone(), Condition::if_version(old.version)).await.map(|_| ()),
                    None => permit.report_missing(source.store.missing_for).await,
                },
                Err(error) => {
                    source.record_failure(self.now(), &error.message);
                    return if old.is_some() { Ok(()) } else { Err(error) };
                }
            };
            match stored {
                Ok(()) => {
                    permit.mark_used();
                    return Ok(());
                }
                // The key was written, deleted or invalidated meanwhile, so the loaded value may be stale.
                Err(error) if error.code() == PRECONDITION_FAILED => {}
                Err(error) => return Err(service_error(error)),
            }
        }
        Err(ServiceError::new(
            ErrorCode::Unavailable,
            "not executed: the key was modified during every attempt to load it; retry",
        ))
    }

    /// Fetches a key's value. A pending write takes precedence, because it is newer than the database's value.
    async fn find(
        &self,
        client: &CacheClient,
        source: &BackingSource,
        key: &Bytes,
    ) -> Result<Option<NewEntry>, ServiceError> {
        let partition = client.caller.partition_of(key).and_then(|id| self.store().partition(id));
        let pending = partition.and_then(|partition| {
            let held = partition.read();
            let pending = held.owner().and_then(|_| held.outbox.pending(key))?;
            Some(pending.map(|(value, kind)| (Bytes::copy_from_slice(value), Bytes::copy_from_slice(type_of(kind)))))
        });
        match pending {
            None => source.load(key.clone()).await,
            Some(None) => Ok(None),
            Some(Some((value, kind))) => {
                Ok(Some(NewEntry { value, content_type: ContentType::from_stored(kind)?, ttl: None }))
            }
        }
    }

    /// Executes a request, reloading its entry if that was evicted after the load. Reloading is limited to
    /// `RELOAD_TIMEOUT`, because a request in flight delays a handoff.
    pub(in crate::cache) async fn execute_loaded(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Result<(Bytes, Option<Version>), ServiceError> {
        let mut until = None;
        loop {
            let executed = self.execute(grant, request).await;
            let Err(error) = &executed else { return executed };
            if error.code != NOT_LOADED {
                return executed;
            }
            let until = *until.get_or_insert_with(|| self.now() + RELOAD_TIMEOUT);
            if let Some(loaded) = self.prepare_backing(grant, request)
                && !matches!(tokio::time::timeout(until.since(self.now()), loaded).await, Ok(Ok(())))
            {
                let message = "not executed: the entry was evicted each time it was loaded; retry";
                return Err(ServiceError::new(ErrorCode::Unavailable, message));
            }
        }
    }

    /// Returns the future that a request must await before it executes, for [`crate::service::Service::prepare`].
    pub(in crate::cache) fn prepare_backing(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Option<BoxFuture<'static, Result<(), ServiceError>>> {
        let (source, now) = (self.loads.source_of(&request.key)?, self.now());
        let need = self.store().key_need(grant.partition, &request.key, source, now);
        if matches!(need, KeyNeed::Nothing) && source.store.writer.is_none() {
            return None;
        }
        // A malformed request is rejected when it executes.
        let fields = self.fields(request).ok()?;
        let DecodedRequest { command, once, body, .. } = self.decode(request, &fields).ok()?;
        let was_executed = || {
            let named = once.map(|once| DedupKey::of(request, once, body));
            let write = Write { grant, key: &request.key, dedup_key: named.as_ref(), behind: None, is_backed: false };
            named.is_some() && self.store().was_executed(&write)
        };
        if let Some(waits) = self.backpressure(source, &command, was_executed) {
            return Some(waits);
        }
        if !command.needs_entry() {
            return None;
        }
        match need {
            KeyNeed::Nothing => None,
            KeyNeed::WriteOutcome(settled) => Some(settled.map(Ok).boxed()),
            KeyNeed::Refresh(_) if source.is_failing(now) => {
                add(&self.loads.stale_responses, 1);
                None
            }
            KeyNeed::Refresh(since) if since < source.store.while_revalidate => {
                drop(self.loads.start_load(source, &request.key));
                None
            }
            KeyNeed::Entry | KeyNeed::Refresh(_) => {
                Some(Span::here(SpanRole::Client, "database load").around(self.loads.start_load(source, &request.key)))
            }
        }
    }
}

impl CacheStore {
    fn key_need(&self, id: PartitionId, key: &[u8], source: &BackingSource, now: Time) -> KeyNeed {
        let Some(partition) = self.partition(id) else { return KeyNeed::Nothing };
        let held = partition.read();
        let pending = held.outbox.pending(key);
        if pending.is_some() && source.store.is_written_through() {
            let mut settled = Box::pin(Arc::clone(&held.outbox.settled).notified_owned());
            // Register while the lock is held, so that no notification is missed.
            settled.as_mut().enable();
            return KeyNeed::WriteOutcome(settled);
        }
        match (held.map.look(key, now), pending) {
            // A pending write or delete is newer than the database's value.
            (None, Some(None)) | (Some(_), Some(_)) => KeyNeed::Nothing,
            (None, _) if held.permits.is_missing(key, now) => KeyNeed::Nothing,
            (None, _) => KeyNeed::Entry,
            (Some(item), None) => {
                let late = item.remaining(now).and_then(|left| source.store.grace().checked_sub(left));
                late.filter(|late| !late.is_zero()).map_or(KeyNeed::Nothing, KeyNeed::Refresh)
            }
        }
    }
}

impl BackingStore {
    fn is_written_through(&self) -> bool {
        matches!(self.writer, Some((_, WriteMode::Through)))
    }

    /// Sets the entry's TTL: the time it stays fresh plus the grace period.
    fn with_entry_ttl(&self, entry: NewEntry, rng: &Chance) -> NewEntry {
        // `jittered` returns half to all of its argument, so this is 90% to 100% of the TTL.
        let fresh = entry.ttl.unwrap_or_else(|| self.ttl - self.ttl / 5 + rng.jittered(self.ttl / 5));
        NewEntry { ttl: Some(fresh + self.grace()), ..entry }
    }
}

impl Command<'_> {
    /// Whether the command's result depends on the current entry.
    pub(in crate::cache) fn needs_entry(&self) -> bool {
        match self {
            Self::Set { condition, .. } | Self::Delete { condition } => {
                !condition.is_none() && !condition.names_a_permit()
            }
            Self::Inspect
            | Self::Evict { .. }
            | Self::GetOrLoad { .. }
            | Self::GiveUp { .. }
            | Self::Missing { .. } => false,
            _ => !self.targets_partition(),
        }
    }
}

fn service_error(error: CallError) -> ServiceError {
    match error {
        CallError::Service(error) => error,
        error => ServiceError::new(ErrorCode::Unavailable, format!("cannot store the loaded value: {error}")),
    }
}
