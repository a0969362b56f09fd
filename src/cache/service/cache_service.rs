//! [`CacheService`]: its construction, its statistics, and the background tasks that run alongside a node.

use std::fmt;
use std::sync::Arc;
#[cfg(feature = "http")]
use std::sync::{OnceLock, Weak};
use std::time::Duration;

#[cfg(feature = "testing")]
use bytes::Bytes;

use super::publisher;
use super::repair::{RepairHandler, RepairStats};
use crate::cache::backing::backing_store::BackingStore;
use crate::cache::backing::flush::FlushHandler;
use crate::cache::backing::read_through::LoadHandler;
use crate::cache::backing::releases::StopConditions;
use crate::cache::backing::source::LoadStats;
use crate::cache::backing::state::BackingState;
use crate::cache::client::cache_client::CacheClient;
#[cfg(feature = "http")]
use crate::cache::client::near::NearCache;
#[cfg(feature = "http")]
use crate::cache::client::near::entries::NearStats;
use crate::cache::engine::executor::Executor;
use crate::cache::engine::store::CacheStore;
use crate::cache::model::limits::Limits;
use crate::cache::protocol::table;
use crate::cache::storage::stats::{CacheStats, RepairCounters, read};
use crate::rpc::Bus;
#[cfg(feature = "testing")]
use crate::types::Version;
use crate::types::{Clock, NodeName, PartitionId, Process, RandomSource, RingName, Time, run_catching_panic};

/// The longest interval between sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum entries examined in one slice of work, after which the sweeper yields to other tasks.
const ENTRIES_PER_SLICE: usize = 1024;
const MAX_SLICES_PER_TICK: usize = 64;

/// The names of the basic key operations. [`CacheService::commands`] has the full list.
pub const OPERATIONS: [&str; 8] = ["get", "set", "delete", "touch", "persist", "inspect", "incr", "get-or-set"];

/// Configuration of a [`CacheService`]. See that type for an example.
#[derive(Debug, Clone)]
pub struct CacheConfig {
    /// The cache's memory limit on this node. It covers entries, deduplication records, replication backlog and
    /// pending database writes.
    pub memory_bytes: u64,
    /// Longest accepted value: see [`Limits::within_payload`].
    pub max_value_bytes: usize,
    /// This node's name, as reported in responses.
    pub node: NodeName,
}

/// The cache as a [`Service`](crate::Service): one bounded map for each partition that the node owns or replicates.
///
/// [`CacheNode`](crate::CacheNode) starts this service with all its background tasks. If you start it yourself, spawn
/// the `run_*` methods that you need.
///
/// ```no_run
/// # use std::sync::Arc;
/// # use nats_ring::{NodeBuilder, NodeName, RingName, types::BootClock};
/// # async fn example(nats: nats_ring::Connections) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
///
/// let (name, limits) = (NodeName::new("node-1")?, Limits::within_payload(nats.max_payload()));
/// let config = CacheConfig { memory_bytes: 64 << 20, max_value_bytes: limits.max_value_bytes, node: name.clone() };
/// let service = Arc::new(CacheService::new(config, Arc::new(BootClock)));
/// tokio::spawn(Arc::clone(&service).run_sweeper());
///
/// let ring = NodeBuilder::new(&nats, RingName::new("shop")?, name).start(service).await?;
/// ring.ready().await?;
/// let cache = CacheClient::new(Arc::new(ring.clone()), limits);
/// # Ok(()) }
/// ```
pub struct CacheService {
    pub(in crate::cache) store: Arc<CacheStore>,
    pub(super) process: Process,
    pub(super) limits: Limits,
    pub(super) node: NodeName,
    /// The near cache that the node's front ends read through.
    #[cfg(feature = "http")]
    pub(super) near: OnceLock<Weak<NearCache>>,
    pub(super) backing: BackingState,
    pub(super) executor: Executor,
}

impl fmt::Debug for CacheService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheService").field("node", &self.node).field("stats", &self.stats()).finish()
    }
}

impl CacheService {
    /// An empty cache that owns nothing.
    pub fn new(config: CacheConfig, clock: Arc<dyn Clock>) -> Self {
        Self::new_in(config, clock, Process::real(), RandomSource::real())
    }

    /// Like `new`, with an explicit process for blocking work and an explicit RNG. For simulation: see
    /// `nats_ring::testing`.
    pub fn new_in(config: CacheConfig, clock: Arc<dyn Clock>, process: Process, rng: RandomSource) -> Self {
        let limits = Limits { max_value_bytes: config.max_value_bytes };
        let store = Arc::new(CacheStore::new(config.memory_bytes, clock, rng));
        Self {
            executor: Executor { store: Arc::clone(&store), limits, backed_prefixes: Vec::new() },
            store,
            process,
            limits,
            node: config.node,
            #[cfg(feature = "http")]
            near: OnceLock::new(),
            backing: BackingState::new(Vec::new()),
        }
    }

    /// Sets the backing stores from which missing entries are loaded. See [`CacheService::run_backing_stores`].
    #[must_use]
    pub fn backed_by(mut self, stores: Vec<BackingStore>) -> Self {
        self.backing = BackingState::new(stores);
        self.executor.backed_prefixes = self.backing.prefixes();
        self
    }

    /// Removes up to `max_entries` expired entries and returns their number. A result of `max_entries` means that more
    /// may remain. Also releases memory that partitions no longer need. Call it periodically.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn sweep(&self, now: Time, max_entries: usize) -> usize {
        let mut removed = 0;
        loop {
            let limit = max_entries - removed;
            let swept = self.store.sweep(now, limit);
            removed += swept.removed;

            if swept.examined < limit || removed == max_entries {
                return removed;
            }
        }
    }

    /// The names of the key operations, which NATS clients send as JSON to `<ring>.<command>`.
    pub fn commands() -> Vec<&'static str> {
        table::names()
    }

    /// The limits that requests are checked against.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Statistics of this node's cache.
    pub fn stats(&self) -> CacheStats {
        self.store.stats()
    }

    /// Approximate requests per second for the hottest key that this node owns.
    pub fn hottest_key_rate(&self) -> u64 {
        self.store.hot_keys.hottest_rate(self.now())
    }

    /// Load statistics for each backing store, by key prefix.
    pub fn load_stats(&self) -> Vec<(String, LoadStats)> {
        self.backing.load_stats()
    }

    /// Replica repair statistics.
    pub fn repair_stats(&self) -> RepairStats {
        let RepairCounters { compared, repaired, fetched_bytes } = &self.store.repairs;
        RepairStats { compared: read(compared), repaired: read(repaired), fetched_bytes: read(fetched_bytes) }
    }

    /// Bytes of writes that have not reached the backing databases, in both owned and replicated partitions.
    pub fn pending_write_bytes(&self) -> u64 {
        self.store.pending_writes.bytes()
    }

    /// Registers a callback that reports whether any other node remains when this one stops. If none does, this node
    /// flushes its pending database writes before it releases its partitions.
    pub(crate) fn set_stop_conditions(
        &self,
        has_data_dir: bool,
        others_remain: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        // A service belongs to one node, so the first call wins.
        let _ =
            self.backing.stop_conditions.set(StopConditions { others_remain: Box::new(others_remain), has_data_dir });
    }

    /// Returns the version and value of a local entry, owned or replicated, without counting as a read. For tests that
    /// compare replicas.
    #[cfg(feature = "testing")]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn local_entry(&self, partition: PartitionId, key: &[u8]) -> Option<(Version, Bytes)> {
        self.store.local_entry(partition, key)
    }

    /// Corrupts a local entry by replacing its value, or drops it if `value` is `None`. For tests of replica repair.
    #[cfg(feature = "testing")]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn damage(&self, partition: PartitionId, key: &[u8], value: Option<&[u8]>) -> bool {
        self.store.damage(partition, key, value)
    }

    pub(super) fn now(&self) -> Time {
        self.store.now()
    }

    pub(super) fn loader(&self) -> LoadHandler<'_> {
        LoadHandler { store: &self.store, backing: &self.backing }
    }

    pub(super) fn flusher(&self) -> FlushHandler<'_> {
        FlushHandler { store: &self.store, backing: &self.backing }
    }
}

/// For the front ends.
#[cfg(feature = "http")]
impl CacheService {
    /// Writes rejected by a database since the process started.
    pub(crate) fn rejected_writes(&self) -> u64 {
        read(&self.backing.rejected_writes)
    }

    /// The number of failed attempts to write to a database, and of requests served a stale value because a database
    /// was failing, since the process started.
    pub(crate) fn database_failures(&self) -> (u64, u64) {
        (read(&self.backing.write_failures), read(&self.backing.stale_responses))
    }

    /// Number of writes that never reached their database, because this node released their partition and no other
    /// replica had them.
    #[cfg(feature = "cli")]
    pub(crate) fn abandoned_writes(&self) -> u64 {
        self.backing.releases.abandoned_writes()
    }

    /// Registers the client's near cache as the node's, so that JSON requests over NATS can read through it, its
    /// statistics are reported, and it knows when database rows become stale. The first registration wins.
    #[cfg(feature = "cli")]
    pub(crate) fn register_near_cache(&self, client: &CacheClient) {
        if let Some(near) = &client.near {
            let stores = self.backing.prefixes();
            let grace_periods = stores.into_iter().map(|store| (store.prefix.into(), store.grace));
            near.set_grace_periods(grace_periods.collect());

            let _ = self.near.set(Arc::downgrade(near));
        }
    }

    /// Statistics of the node's near cache, if it has one.
    pub(crate) fn near_stats(&self) -> Option<NearStats> {
        Some(self.near.get()?.upgrade()?.stats())
    }
}

/// Background tasks.
impl CacheService {
    /// Removes expired entries periodically until the future is dropped, restarting after a panic.
    pub async fn run_sweeper(self: Arc<Self>) {
        while run_catching_panic("sweeper", sweep(&self.store)).await {}
    }

    /// Runs the loads and writes of the backing stores until the future is dropped. `client` must be a client of this
    /// service's ring. Requests that need a backing store wait until this runs.
    pub async fn run_backing_stores(self: Arc<Self>, client: CacheClient) {
        let loader = self.loader();
        let flusher = self.flusher();
        let loading = async { while run_catching_panic("loader", loader.load_loop(client.clone())).await {} };
        let flushing = async { while run_catching_panic("flusher", flusher.write_loop(&client)).await {} };

        tokio::join!(loading, flushing);
    }

    /// Compares the local replicas with their owners until the future is dropped, and makes full replicas keep the
    /// entries that are read at their owners. `replicas` returns the partitions whose replicas are in sync. Run it
    /// alongside the node.
    pub async fn run_repair(
        self: Arc<Self>,
        client: CacheClient,
        replicas: impl Fn() -> Vec<PartitionId> + Send + 'static,
    ) {
        RepairHandler { store: &self.store, process: &self.process }.run(client, replicas).await;
    }

    /// Publishes this node's changes to the ring's watchers until the future is dropped. Run it alongside the node.
    pub async fn run_change_feed(self: Arc<Self>, bus: Arc<dyn Bus>, ring: RingName) {
        publisher::run(&self.store, &self.node, bus, ring).await;
    }
}

/// Removes expired entries, which would otherwise hold memory until they are overwritten or evicted. Never returns.
async fn sweep(store: &CacheStore) {
    loop {
        // Started first, so that a long round is followed by the next at once.
        let next_tick = tokio::time::sleep(SWEEP_INTERVAL.min(store.clock().longest_sleep()));

        for _ in 0..MAX_SLICES_PER_TICK {
            if store.sweep(store.now(), ENTRIES_PER_SLICE).examined < ENTRIES_PER_SLICE {
                break;
            }

            tokio::task::yield_now().await;
        }

        next_tick.await;
    }
}
