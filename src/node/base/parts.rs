//! A node's settings and dependencies. The caller supplies them, so tests can inject in-memory fakes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::watch;
use uuid::Uuid;

use crate::coord::Store;
use crate::ring::Timing;
use crate::rpc::Bus;
use crate::rpc::server::{RequestObserver, ServerLimits};
use crate::service::{Service, ServiceError};
use crate::types::{
    Clock, Consistency, Factor, Generation, KeyHash, NodeName, OnLoss, PartitionCount, Process, RandomSource, RingName,
};

/// The settings and injected dependencies of a node, usually held in a variable named `parts`.
/// [`NodeBuilder`](crate::node::NodeBuilder) assembles them for a real node, and the test ring for an in-memory one.
#[derive(Clone)]
pub struct NodeParts {
    /// Name of the ring.
    pub ring: RingName,
    /// Name of the node.
    pub node: NodeName,
    /// Failure zone, if any.
    pub zone: Option<String>,
    /// Share of the partitions, relative to other nodes.
    pub weight: u32,
    /// The node's HTTP address, if it serves HTTP.
    pub http: Option<String>,
    /// Number of partitions. Used if this node creates the ring; otherwise it must match the ring's.
    pub partitions: PartitionCount,
    /// Key hash. Used if this node creates the ring; otherwise it must match the ring's.
    pub key_hash: KeyHash,
    /// Initial replication settings, used only if this node creates the ring.
    pub created_with: InitialRingSettings,
    /// Lease duration and timeouts.
    pub timing: Timing,
    /// The service that runs on the ring.
    pub service: Arc<dyn Service>,
    /// The coordination store, on the data connection.
    pub store: Arc<dyn Store>,
    /// The same store on a separate connection, so that bulk data does not delay heartbeats.
    pub heartbeat_store: Arc<dyn Store>,
    /// Core NATS, on the data connection.
    pub bus: Arc<dyn Bus>,
    /// Whether the data connection is up.
    pub connected: watch::Receiver<bool>,
    /// Monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Spawns the node's tasks.
    pub process: Process,
    /// Source of randomness for identifiers and jitter.
    pub chance: RandomSource,
    /// Limits on request execution.
    pub limits: ServerLimits,
    /// Notified of every request that this node responds to.
    pub observer: Arc<dyn RequestObserver>,
    /// Maximum bytes buffered for incoming state transfers.
    pub staging_bytes: usize,
    /// Limits on outgoing full syncs.
    pub copying: FullSyncLimits,
    /// The rejoin settings: the data directory (`keep`), and how long data is retained for a node that is briefly
    /// absent.
    pub returning: RejoinSettings,
    /// Names of the queries that this node handles itself: see [`Queries`](crate::node::Queries).
    pub queries: Vec<&'static str>,
    /// Whether a stateful node asks the others for their boot clocks. A simulation also covers nodes that learn none.
    pub(crate) learns_boot_clocks: bool,
}

/// Initial values of the ring-wide settings that operators can change later. `None` selects the default.
///
/// ```
/// use nats_ring::node::InitialRingSettings;
/// use nats_ring::types::{Consistency, Factor};
///
/// # fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
/// let node = node.initial_settings(InitialRingSettings {
///     replicas: Some(Factor::new(5)?),
///     consistency: Some(Consistency::Quorum),
///     ..InitialRingSettings::default()
/// });
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct InitialRingSettings {
    /// Replicas of each partition, including the owner's.
    pub replicas: Option<Factor>,
    /// Consistency level for requests that do not specify one.
    pub consistency: Option<Consistency>,
    /// The policy for a partition that has lost all its replicas.
    pub on_loss: Option<OnLoss>,
}

/// Limits on the full syncs (transfers of a whole partition to a replica) that a node sends.
///
/// ```
/// use nats_ring::node::FullSyncLimits;
///
/// # fn example(node: nats_ring::NodeBuilder) {
/// // Leave most of a slow link to requests.
/// let limits = FullSyncLimits { parallel: 2, bytes_per_second: 20_000_000 };
/// let node = node.full_sync_limits(limits);
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FullSyncLimits {
    /// Maximum number of concurrent full syncs; 4 by default.
    pub parallel: usize,
    /// Maximum combined rate of all full syncs; 100 MB/s by default.
    pub bytes_per_second: u64,
}

impl Default for FullSyncLimits {
    fn default() -> Self {
        Self { parallel: 4, bytes_per_second: 100 * 1000 * 1000 }
    }
}

/// Settings that let a returning node catch up from the writes it missed, without a full sync.
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::node::RejoinSettings;
///
/// # fn example(node: nats_ring::NodeBuilder) {
/// // Save the replicas on shutdown, and allow two minutes for the restart.
/// let node = node.rejoin_settings(RejoinSettings {
///     keep: Some("/var/lib/my-service".into()),
///     delay: Duration::from_secs(120),
///     ..RejoinSettings::default()
/// });
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejoinSettings {
    /// How long an owner retains writes for a node that left an in-sync set, and how long a returning node keeps
    /// replicas that are not yet assigned to it. With zero, nothing is retained and every replica needs a full sync.
    /// The default is 30 s.
    pub delay: Duration,
    /// Maximum bytes that an owner retains for offline nodes across all partitions. The oldest are dropped first. The
    /// default is 256 MiB.
    pub max_bytes: usize,
    /// The data directory, in which a draining node saves its replicas for its next process. `None`, the default,
    /// disables persistence. The program's flag for this is `--data-dir`.
    pub keep: Option<PathBuf>,
    /// How long this node's replica assignments stay reserved after it is evicted, since a paused or partitioned node
    /// returns with its data. After a drain with `keep` set, [`RejoinSettings::delay`] applies instead. The default is
    /// zero.
    pub evicted_delay: Duration,
}

impl Default for RejoinSettings {
    fn default() -> Self {
        Self { delay: Duration::from_secs(30), max_bytes: 256 * 1024 * 1024, keep: None, evicted_delay: Duration::ZERO }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
impl NodeParts {
    /// The parts of a node with default settings, an empty store and a network of its own.
    pub(in crate::node) fn in_memory(service: Arc<dyn Service>) -> Self {
        use crate::coord::mem::MemStore;
        use crate::rpc::mem::MemSwitch;
        use crate::types::ManualClock;

        Self {
            ring: RingName::new("r").unwrap(),
            node: NodeName::new("n").unwrap(),
            zone: None,
            weight: 1,
            http: None,
            partitions: PartitionCount::DEFAULT,
            key_hash: Default::default(),
            created_with: Default::default(),
            timing: Timing::for_lease(Duration::from_secs(3)),
            service,
            store: Arc::new(MemStore::new(1)),
            heartbeat_store: Arc::new(MemStore::new(1)),
            bus: Arc::new(MemSwitch::new(1).bus()),
            connected: tokio::sync::watch::channel(true).1,
            clock: Arc::new(ManualClock::default()),
            process: Process::real(),
            chance: RandomSource::real(),
            limits: Default::default(),
            observer: Arc::new(crate::rpc::server::Unobserved),
            staging_bytes: 0,
            copying: Default::default(),
            returning: Default::default(),
            queries: Vec::new(),
            learns_boot_clocks: false,
        }
    }
}

/// The future response to an asynchronous query. See [`Queries::answer_later`](crate::node::Queries::answer_later).
pub type LaterAnswer = BoxFuture<'static, Result<Bytes, ServiceError>>;

/// A ring's identity and its partitioning of keys, as stored in the `meta` record of its bucket.
///
/// See [`Ring::shape`](crate::Ring::shape) for an example.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingShape {
    /// Random identifier, which distinguishes this ring from any other of the same name.
    pub nonce: Uuid,
    /// The ring's generation, which increases with each recovery from metadata loss.
    pub generation: Generation,
    /// Number of partitions.
    pub partitions: PartitionCount,
    /// How keys map to partitions.
    pub key_hash: KeyHash,
}
