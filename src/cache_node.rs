//! Embeds the cache in your own program with one call, which starts a node, its cache service and a client for the
//! whole ring.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::task::AbortOnDropHandle;

use crate::cache::{BackingStore, CacheClient, CacheConfig, CacheService, EntryWatch, Limits, ReplicatedMap};
use crate::node::{NodeBuilder, NodeError, Ring, StartError};
use crate::rpc::BusError;
use crate::types::{BootClock, spawn_boxed};

/// A cache node that runs until it is dropped. All processes in the same ring share the same entries.
///
/// ```no_run
/// use nats_ring::{CacheNode, ConnectOptions, NodeBuilder, NodeName, RingName};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let nats = ConnectOptions::new(["nats://localhost:4222"]);
/// let builder = NodeBuilder::new(nats, RingName::new("shop")?, NodeName::new("node-1")?);
/// let node = CacheNode::start(builder, 64 << 20).await?;
///
/// let stock = node.map::<u32>("stock");
/// stock.insert("tea", &12).await?;
/// assert_eq!(stock.get("tea").await?, Some(12));
/// node.shutdown().await?;
/// # Ok(()) }
/// ```
pub struct CacheNode {
    ring: Ring,
    cache: CacheClient,
    _sweeper: AbortOnDropHandle<()>,
    _publisher: AbortOnDropHandle<()>,
    _repair: AbortOnDropHandle<()>,
    _backing_stores: AbortOnDropHandle<()>,
}

impl fmt::Debug for CacheNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheNode").field("cache", &self.cache).finish_non_exhaustive()
    }
}

impl CacheNode {
    /// Starts the node with `memory_bytes` for entries and replicas, and waits until it serves requests.
    ///
    /// # Errors
    /// As [`NodeBuilder::start`] and [`Ring::ready`].
    pub async fn start(node: NodeBuilder, memory_bytes: u64) -> Result<Self, StartError> {
        Self::start_backed_by(node, memory_bytes, Vec::new()).await
    }

    /// Like `start`, with backing stores. A missing key is loaded from its store once for all concurrent callers. All
    /// nodes must be given the same stores.
    ///
    /// # Errors
    /// As [`CacheNode::start`].
    pub async fn start_backed_by(
        node: NodeBuilder,
        memory_bytes: u64,
        stores: Vec<BackingStore>,
    ) -> Result<Self, StartError> {
        let (node, name, max_payload) = node.open_connections().await?;
        let limits = Limits::within_payload(max_payload);
        let config = CacheConfig { memory_bytes, max_value_bytes: limits.max_value_bytes, node: name };
        let service = Arc::new(CacheService::new(config, Arc::new(BootClock)).backed_by(stores));
        let sweeper = AbortOnDropHandle::new(spawn_boxed(Arc::clone(&service).run_sweeper()));
        let has_data_dir = node.has_data_dir();
        let ring = node.start(Arc::clone(&service) as _).await?;
        let weak_ring = ring.downgrade();

        // If no other node remains, the service flushes its pending database writes before it releases a partition.
        service.set_stop_conditions(has_data_dir, move || weak_ring.upgrade().is_none_or(|ring| ring.others_remain()));
        let publishing = Arc::clone(&service).run_change_feed(ring.bus(), ring.status().ring);
        let publisher = AbortOnDropHandle::new(spawn_boxed(publishing));
        let cache = CacheClient::new(Arc::new(ring.clone()), limits);
        let backing_stores =
            AbortOnDropHandle::new(spawn_boxed(Arc::clone(&service).run_backing_stores(cache.clone())));

        ring.ready().await?;
        let repair_ring = ring.clone();
        let repairing = service.run_repair(cache.clone(), move || repair_ring.copies_held());
        let repair = AbortOnDropHandle::new(spawn_boxed(repairing));

        Ok(Self {
            cache,
            ring,
            _sweeper: sweeper,
            _publisher: publisher,
            _repair: repair,
            _backing_stores: backing_stores,
        })
    }

    /// A client for every cache command. It is cheap to clone, and usable while the node runs.
    pub fn cache(&self) -> CacheClient {
        self.cache.clone()
    }

    /// Opens the named typed map.
    pub fn map<V: Serialize + DeserializeOwned>(&self, name: &str) -> ReplicatedMap<V> {
        ReplicatedMap::new(self.cache(), name)
    }

    /// Watches changes to entries anywhere in the ring, from now on.
    ///
    /// # Errors
    /// [`BusError`] if NATS is unavailable.
    pub async fn watch(&self) -> Result<EntryWatch, BusError> {
        EntryWatch::open(self.ring.bus(), &self.ring.status().ring).await
    }

    /// Like [`CacheNode::watch`], and also reports each expired entry as an `expire` event, normally within a second.
    ///
    /// # Errors
    /// [`BusError`] if NATS is unavailable.
    pub async fn watch_with_expiry(&self) -> Result<EntryWatch, BusError> {
        EntryWatch::open_with_expiry(self.ring.bus(), &self.ring.status().ring).await
    }

    /// The underlying node, for ownership, events and calls.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Hands off all partitions to other nodes and stops. Dropping the node does the same in the background.
    ///
    /// # Errors
    /// As [`Ring::shutdown`].
    pub async fn shutdown(self) -> Result<(), NodeError> {
        self.ring.shutdown().await
    }
}
