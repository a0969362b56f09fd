//! Reads through the cache: what a request needs and the cache does not have is loaded first, once for all who ask.
//!
//! The owner's node loads, as any caller does: under a permit, so that what is written, deleted or invalidated meanwhile is not undone by
//! what was loaded before. While it loads, the request is not under way, and its partition may move.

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

/// Keys that are being loaded at a node; requests for others are refused until there are less.
const UNDER_WAY_MAX: usize = 8192;
/// How long a request may take to be loaded again while it is under way.
const LOADS_AGAIN: Duration = Duration::from_millis(200);
/// Partitions that go so long after others have a time of their own.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// How often a key is loaded anew because it was written or deleted meanwhile.
const TRIES: usize = 20;

/// Told once a key was loaded, or known to be missing.
type Ended = Shared<BoxFuture<'static, Result<(), ServiceError>>>;

struct Order {
    source: Arc<Source>,
    key: Bytes,
    done: oneshot::Sender<Result<(), ServiceError>>,
}

/// What is loaded at this node.
pub(in crate::cache) struct Loads {
    /// The longest prefix first.
    pub(super) sources: Vec<Arc<Source>>,
    under_way: Mutex<HashMap<Bytes, Ended>>,
    orders: mpsc::Sender<Order>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<Order>>,
    /// What waits to be written waits no longer: the node is about to end.
    pub(super) hurry: CancellationToken,
    pub(super) refused: AtomicU64,
    /// Attempts to write that failed, and are made again.
    pub(super) write_failures: AtomicU64,
    /// Requests that went on with an old value, for their database fails.
    pub(super) stale_answers: AtomicU64,
    /// Whether any other node stays that could go on with what this one has.
    pub(super) others_stay: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Writes that the database did not have when their partition went, and nobody else has.
    pub(super) left_behind: AtomicU64,
    /// Until when partitions that go may wait for a database.
    released_by: Mutex<Time>,
}

/// What a key lacks.
enum Lack {
    Nothing,
    Entry,
    /// The database may still refuse what there is.
    Settled(BoxFuture<'static, ()>),
    /// There is one, which should have been loaded anew so long ago.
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

    /// Whether something is behind the cache for this key.
    pub(in crate::cache) fn backs(&self, key: &[u8]) -> bool {
        self.source_of(key).is_some()
    }

    /// Who writes the keys with exactly this prefix.
    pub(super) fn writer_of(&self, prefix: &[u8]) -> Option<(&Arc<Source>, Arc<dyn Writer>, WriteMode)> {
        let source = self.sources.iter().find(|source| source.store.prefix == prefix)?;
        let (writer, mode) = source.store.writer.as_ref()?;
        Some((source, Arc::clone(writer), *mode))
    }

    /// How long the prefix of this key is, where a database is to have what is written to it.
    pub(in crate::cache) fn writes(&self, key: &[u8]) -> Option<u16> {
        let store = &self.source_of(key)?.store;
        store.writer.as_ref().and_then(|_| u16::try_from(store.prefix.len()).ok())
    }

    /// The same, where writes are answered once it has them.
    pub(super) fn writes_through(&self, key: &[u8]) -> Option<usize> {
        let store = &self.source_of(key)?.store;
        store.is_written_through().then_some(store.prefix.len())
    }

    /// How many of them are written to.
    pub(super) fn written(&self) -> usize {
        self.sources.iter().filter(|source| source.store.writer.is_some()).count().max(1)
    }

    /// The end of a time that all who go share: the first one's, unless that was long ago.
    pub(super) fn until(&self, end: Time) -> Time {
        let mut until = self.released_by.lock().unwrap_or_else(PoisonError::into_inner);
        if *until + FORGOTTEN_AFTER < end {
            *until = end;
        }
        *until
    }

    /// Has a key loaded, unless it is being loaded.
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
    /// The same cache, with these behind it: what a request needs and the cache does not have is loaded from there. See
    /// [`CacheService::keep_loading`].
    #[must_use]
    pub fn backed_by(mut self, stores: Vec<BackingStore>) -> Self {
        self.loads = Loads::new(stores);
        self
    }

    /// What was loaded from behind the cache, by the prefix of the keys.
    pub fn loads(&self) -> Vec<(String, LoadStats)> {
        let named = |source: &Arc<Source>| (String::from_utf8_lossy(&source.store.prefix).into_owned(), source.stats());
        self.loads.sources.iter().map(named).collect()
    }

    /// Loads and writes, through a client of the ring that this service is part of, until it is dropped. Requests that need it wait for it.
    pub async fn keep_loading(self: Arc<Self>, client: CacheClient) {
        let loading = async { while panics("loader", self.load_for_ever(client.clone())).await {} };
        tokio::join!(loading, self.write_for_ever(&client));
    }

    async fn load_for_ever(&self, client: CacheClient) {
        // What is loaded can be loaded again: it need not wait for copies.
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
        // Who asked may have given up.
        let _ = done.send(result);
    }

    async fn load(&self, client: &CacheClient, source: &Source, key: &Bytes) -> Result<(), ServiceError> {
        for _ in 0..TRIES {
            // Whoever owns it by now loads it.
            if !client.owns(key) {
                return Ok(());
            }
            let turn = client.turn(key, (source.store.timeout * 2, Some(source.store.grace()))).await;
            let (permit, old) = match turn.map_err(service_error)? {
                LoadTurn::Found(_) | LoadTurn::Missing => return Ok(()),
                LoadTurn::Load(permit, old) => (client.permitted(permit, key), old),
            };
            // Where there is an old value, nobody waits for a database that is known to be in trouble.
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
                    // It was deleted there.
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
                // Written, deleted or invalidated meanwhile: what was loaded may be older than that.
                Err(error) if error.code() == PRECONDITION_FAILED => {}
                Err(error) => return Err(service_error(error)),
            }
        }
        Err(ServiceError::new(
            ErrorCode::Unavailable,
            "not executed: the key was modified during every attempt to load it; retry",
        ))
    }

    /// What is to be written to the database is newer than what that has.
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

    /// Executes a request, whose entry may have been evicted since it was loaded: then it is loaded again. That takes no longer than a partition
    /// may wait that is to move.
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

    /// What a request has to wait for, as [`crate::service::Service::prepare`] has it.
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
        // What is malformed is refused as it is executed.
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
            // From here on nothing is missed.
            settled.as_mut().enable();
            return Lack::Settled(settled);
        }
        match (held.map.look(key, now), pending) {
            // Deleted, and the database does not know it yet. Or it is older.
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

    /// The entry, with its time to live.
    fn lasting(&self, entry: NewEntry, chance: &Chance) -> NewEntry {
        // Half of the jitter of a fifth: between nine tenths and all of it.
        let fresh = entry.ttl.unwrap_or_else(|| self.ttl - self.ttl / 5 + chance.jittered(self.ttl / 5));
        NewEntry { ttl: Some(fresh + self.grace()), ..entry }
    }
}

impl Command<'_> {
    /// Whether what it does depends on the entry that there is.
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
