//! Read-through: loads a missing entry before its request executes, with one load for all concurrent requests.
//!
//! The owner loads like any other client, under a load permit, so a stale result cannot undo a concurrent write, delete
//! or invalidation. A request that waits for its initial load is not yet in flight, so it does not block a handoff.
//! Start at `to_be_loaded`.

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

use super::source::{LoadStats, Source};
use super::writes::WriteMode;
use super::{BackingStore, Writer};
use crate::cache::client::CacheClient;
use crate::cache::command::Command;
use crate::cache::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::content_type::ContentType;
use crate::cache::load::LoadTurn;
use crate::cache::once::Named;
use crate::cache::replies::NewEntry;
use crate::cache::service::{CacheService, Read};
use crate::cache::stats::add;
use crate::cache::store::Store;
use crate::cache::tags::type_of;
use crate::cache::write::{NOT_LOADED, Write};
use crate::rpc::CallError;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, Request, ServiceError};
use crate::types::{Chance, Consistency, ErrorCode, PartitionId, Time, Version, panics};

/// Maximum number of keys loading at once on a node. Requests that need further loads are rejected.
const UNDER_WAY_MAX: usize = 8192;
/// Time limit for reloading an entry while its request is in flight.
const LOADS_AGAIN: Duration = Duration::from_millis(200);
/// A release that comes this long after the shared deadline starts a new deadline.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// Maximum attempts to load a key that keeps being written or deleted concurrently.
const TRIES: usize = 20;

/// Resolves once a key is loaded or known to be missing.
type Ended = Shared<BoxFuture<'static, Result<(), ServiceError>>>;

struct Order {
    source: Arc<Source>,
    key: Bytes,
    done: oneshot::Sender<Result<(), ServiceError>>,
}

/// A node's backing stores, with their loads in flight and their counters.
pub(in crate::cache) struct Loads {
    /// Sorted by descending prefix length.
    pub(super) sources: Vec<Arc<Source>>,
    under_way: Mutex<HashMap<Bytes, Ended>>,
    orders: mpsc::Sender<Order>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<Order>>,
    /// Cancelled on shutdown, to flush pending writes without the write-behind delay.
    pub(super) hurry: CancellationToken,
    pub(super) refused: AtomicU64,
    /// Failed write attempts. The writes are retried.
    pub(super) write_failures: AtomicU64,
    /// Requests served from a stale value because the database is failing.
    pub(super) stale_answers: AtomicU64,
    /// Reports whether another node remains to take over this node's pending writes.
    pub(super) others_stay: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Pending writes abandoned when a partition with no other replica was released.
    pub(super) left_behind: AtomicU64,
    /// Shared deadline until which partitions being released may wait for a database.
    released_by: Mutex<Time>,
}

/// What a key needs before a request can execute.
enum Lack {
    Nothing,
    Entry,
    /// A write-through is pending, and the database may still reject the cached value.
    Settled(BoxFuture<'static, ()>),
    /// The entry has been stale for this long.
    Fresh(Duration),
}

impl Loads {
    pub(in crate::cache) fn new(stores: Vec<BackingStore>) -> Self {
        let mut sources: Vec<_> = stores.into_iter().map(|store| Arc::new(Source::new(store))).collect();
        sources.sort_by_key(|source| std::cmp::Reverse(source.store.prefix.len()));
        let (orders, inbox) = mpsc::channel(UNDER_WAY_MAX);
        let (under_way, inbox, hurry) = (Mutex::default(), tokio::sync::Mutex::new(inbox), CancellationToken::new());
        Self {
            sources,
            under_way,
            orders,
            inbox,
            hurry,
            left_behind: AtomicU64::new(0),
            others_stay: OnceLock::new(),
            write_failures: AtomicU64::new(0),
            stale_answers: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            released_by: Mutex::new(Time::ZERO),
        }
    }

    fn source_of(&self, key: &[u8]) -> Option<&Arc<Source>> {
        self.sources.iter().find(|source| key.starts_with(&source.store.prefix))
    }

    /// Whether the key has a backing store.
    pub(in crate::cache) fn backs(&self, key: &[u8]) -> bool {
        self.source_of(key).is_some()
    }

    /// The writer configured for exactly this prefix.
    pub(super) fn writer_of(&self, prefix: &[u8]) -> Option<(&Arc<Source>, Arc<dyn Writer>, WriteMode)> {
        let source = self.sources.iter().find(|source| source.store.prefix == prefix)?;
        let (writer, mode) = source.store.writer.as_ref()?;
        Some((source, Arc::clone(writer), *mode))
    }

    /// The length of the key's store prefix, if that store has a writer.
    pub(in crate::cache) fn writes(&self, key: &[u8]) -> Option<u16> {
        let store = &self.source_of(key)?.store;
        store.writer.as_ref().and_then(|_| u16::try_from(store.prefix.len()).ok())
    }

    /// The length of the key's store prefix, if that store is write-through.
    pub(super) fn writes_through(&self, key: &[u8]) -> Option<usize> {
        let store = &self.source_of(key)?.store;
        store.is_written_through().then_some(store.prefix.len())
    }

    /// Number of stores with a writer, but at least 1.
    pub(super) fn written(&self) -> usize {
        self.sources.iter().filter(|source| source.store.writer.is_some()).count().max(1)
    }

    /// Returns the deadline shared by all releasing partitions. It is set to `end` unless a recent release already set
    /// it.
    pub(super) fn until(&self, end: Time) -> Time {
        let mut until = self.released_by.lock().unwrap_or_else(PoisonError::into_inner);
        if *until + FORGOTTEN_AFTER < end {
            *until = end;
        }
        *until
    }

    /// Starts loading a key, or joins the load in flight.
    fn order(&self, source: &Arc<Source>, key: &Bytes) -> Ended {
        let mut under_way = self.under_way();
        if let Some(ended) = under_way.get(key).filter(|ended| ended.peek().is_none()) {
            return ended.clone();
        }
        let (done, ended) = oneshot::channel();
        let order = Order { source: Arc::clone(source), key: key.clone(), done };
        if under_way.len() >= UNDER_WAY_MAX || self.orders.try_send(order).is_err() {
            let message = format!("not executed: this node is already loading {UNDER_WAY_MAX} keys; retry later");
            return std::future::ready(Err(ServiceError::new(ErrorCode::Overloaded, message))).boxed().shared();
        }
        let cut_off =
            || ServiceError::new(ErrorCode::Unavailable, "not executed: the node stopped while loading the key; retry");
        let ended = ended.map(move |ended| ended.unwrap_or_else(|_| Err(cut_off()))).boxed().shared();
        under_way.insert(key.clone(), ended.clone());
        ended
    }

    fn under_way(&self) -> MutexGuard<'_, HashMap<Bytes, Ended>> {
        self.under_way.lock().unwrap_or_else(PoisonError::into_inner)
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
        let named = |source: &Arc<Source>| (String::from_utf8_lossy(&source.store.prefix).into_owned(), source.stats());
        self.loads.sources.iter().map(named).collect()
    }

    /// Runs the loads and writes of the backing stores until the future is dropped. `client` must be a client of this
    /// service's ring. Requests that need a backing store wait until this runs.
    pub async fn keep_loading(self: Arc<Self>, client: CacheClient) {
        let loading = async { while panics("loader", self.load_for_ever(client.clone())).await {} };
        tokio::join!(loading, self.write_for_ever(&client));
    }

    async fn load_for_ever(&self, client: CacheClient) {
        // A loaded value can be reloaded, so it need not wait for replicas.
        let client = client.with_consistency(Consistency::Eventual);
        let mut orders = self.loads.inbox.lock().await;
        let mut under_way = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(order) = orders.recv() => under_way.push(self.carry_out(&client, order)),
                Some(()) = under_way.next() => {}
            }
        }
    }

    async fn carry_out(&self, client: &CacheClient, Order { source, key, done }: Order) {
        let result = self.load(client, &source, &key).await;
        self.loads.under_way().remove(&key);
        // The requester may have given up.
        let _ = done.send(result);
    }

    async fn load(&self, client: &CacheClient, source: &Source, key: &Bytes) -> Result<(), ServiceError> {
        for _ in 0..TRIES {
            // The new owner will load the key.
            if !client.owns(key) {
                return Ok(());
            }
            let turn = client.turn(key, (source.store.timeout * 2, Some(source.store.grace()))).await;
            let (permit, old) = match turn.map_err(service_error)? {
                LoadTurn::Found(_) | LoadTurn::Missing => return Ok(()),
                LoadTurn::Load(permit, old) => (client.permitted(permit, key), old),
            };
            // If a stale value exists, do not wait for a database that is known to be failing.
            let found = tokio::select! {
                found = self.find(client, source, key) => found,
                () = source.troubled.notified(), if old.is_some() => return Ok(()),
            };
            let stored = match found {
                Ok(Some(entry)) => {
                    let entry = source.store.lasting(entry, self.store().chance());
                    client.put(key.clone(), entry, permit.condition()).await.map(|_| ())
                }
                Ok(None) => match &old {
                    // The key was deleted from the database.
                    Some(old) => client.evict_if(key.clone(), Condition::if_version(old.version)).await.map(|_| ()),
                    None => permit.missing(source.store.missing_for).await,
                },
                Err(error) => {
                    source.failed(self.now(), &error.message);
                    return if old.is_some() { Ok(()) } else { Err(error) };
                }
            };
            match stored {
                Ok(()) => {
                    permit.was_used();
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
    async fn find(&self, client: &CacheClient, source: &Source, key: &Bytes) -> Result<Option<NewEntry>, ServiceError> {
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
    /// `LOADS_AGAIN`, because a request in flight delays a handoff.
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
            let until = *until.get_or_insert_with(|| self.now() + LOADS_AGAIN);
            if let Some(loaded) = self.to_be_loaded(grant, request)
                && !matches!(tokio::time::timeout(until.since(self.now()), loaded).await, Ok(Ok(())))
            {
                let message = "not executed: the entry was evicted each time it was loaded; retry";
                return Err(ServiceError::new(ErrorCode::Unavailable, message));
            }
        }
    }

    /// Returns the future that a request must await before it executes, for [`crate::service::Service::prepare`].
    pub(in crate::cache) fn to_be_loaded(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Option<BoxFuture<'static, Result<(), ServiceError>>> {
        let (source, now) = (self.loads.source_of(&request.key)?, self.now());
        let lack = self.store().lack((grant.partition, &request.key), source, now);
        if matches!(lack, Lack::Nothing) && source.store.writer.is_none() {
            return None;
        }
        // A malformed request is rejected when it executes.
        let fields = self.fields(request).ok()?;
        let Read { command, once, body, .. } = self.read(request, &fields).ok()?;
        let was_executed = || {
            let named = once.map(|once| Named::of(request, once, body));
            let write = Write { grant, key: &request.key, named: named.as_ref(), behind: None, is_backed: false };
            named.is_some() && self.store().was_executed(&write)
        };
        if let Some(waits) = self.push_back(source, &command, was_executed) {
            return Some(waits);
        }
        if !command.needs_entry() {
            return None;
        }
        match lack {
            Lack::Nothing => None,
            Lack::Settled(settled) => Some(settled.map(Ok).boxed()),
            Lack::Fresh(_) if source.is_failing(now) => {
                add(&self.loads.stale_answers, 1);
                None
            }
            Lack::Fresh(since) if since < source.store.while_revalidate => {
                drop(self.loads.order(source, &request.key));
                None
            }
            Lack::Entry | Lack::Fresh(_) => {
                Some(Span::here(SpanRole::Asks, "database load").around(self.loads.order(source, &request.key)))
            }
        }
    }
}

impl Store {
    fn lack(&self, (id, key): (PartitionId, &[u8]), source: &Source, now: Time) -> Lack {
        let Some(partition) = self.partition(id) else { return Lack::Nothing };
        let held = partition.read();
        let pending = held.outbox.pending(key);
        if pending.is_some() && source.store.is_written_through() {
            let mut settled = Box::pin(Arc::clone(&held.outbox.settled).notified_owned());
            // Register while the lock is held, so that no notification is missed.
            settled.as_mut().enable();
            return Lack::Settled(settled);
        }
        match (held.map.look(key, now), pending) {
            // A pending write or delete is newer than the database's value.
            (None, Some(None)) | (Some(_), Some(_)) => Lack::Nothing,
            (None, _) if held.permits.is_missing(key, now) => Lack::Nothing,
            (None, _) => Lack::Entry,
            (Some(item), None) => {
                let late = item.remaining(now).and_then(|left| source.store.grace().checked_sub(left));
                late.filter(|late| !late.is_zero()).map_or(Lack::Nothing, Lack::Fresh)
            }
        }
    }
}

impl BackingStore {
    fn is_written_through(&self) -> bool {
        matches!(self.writer, Some((_, WriteMode::Through)))
    }

    /// Sets the entry's TTL: the time it stays fresh plus the grace period.
    fn lasting(&self, entry: NewEntry, chance: &Chance) -> NewEntry {
        // `jittered` returns half to all of its argument, so this is 90% to 100% of the TTL.
        let fresh = entry.ttl.unwrap_or_else(|| self.ttl - self.ttl / 5 + chance.jittered(self.ttl / 5));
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
            _ => !self.is_about_partition(),
        }
    }
}

fn service_error(error: CallError) -> ServiceError {
    match error {
        CallError::Service(error) => error,
        error => ServiceError::new(ErrorCode::Unavailable, format!("cannot store the loaded value: {error}")),
    }
}
