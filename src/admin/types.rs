//! Result types of the admin API. They are plain data and serialise directly to JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::BoxStream;
use serde::Serialize;

use super::error::AdminError;
use crate::coord::RingConfig;
use crate::types::{
    Consistency, Epoch, Factor, Generation, NodeName, OnLoss, PartitionCount, PartitionId, ReplicationSettings,
    RingName,
};

/// The ring's operator-controlled configuration. Part of an [`Overview`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ConfigView {
    /// Whether rebalancing between healthy members is paused.
    pub paused: bool,
    /// Nodes that receive no new partitions.
    pub cordoned: BTreeSet<NodeName>,
    /// Partitions pinned to a node. A pin applies only while that node can own the partition.
    pub pins: BTreeMap<PartitionId, NodeName>,
    /// Replicas per partition, including the owner's.
    pub replicas: Factor,
    /// Default consistency level, for requests that specify none.
    pub consistency: Consistency,
    /// Policy for a partition that has lost all its replicas.
    pub on_loss: OnLoss,
}

impl From<&RingConfig> for ConfigView {
    fn from(config: &RingConfig) -> Self {
        let ReplicationSettings { replicas, consistency, on_loss } = config.replication_settings();
        let cordoned = config.cordoned.clone();
        let pins = config.pins.clone();

        Self { paused: config.paused, cordoned, pins, replicas, consistency, on_loss }
    }
}

/// A node's state, derived from its lease, its member record and the plan.
///
/// ```no_run
/// use std::time::Duration;
///
/// use nats_ring::admin::NodeState;
///
/// # async fn example(admin: nats_ring::admin::Admin) -> Result<(), nats_ring::BoxError> {
/// // Suspects are reported only if the leases are observed for long enough.
/// for node in admin.overview(Duration::from_secs(3)).await?.nodes {
///     if node.state == NodeState::Suspect {
///         println!("{} is not renewing its lease", node.node);
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The lease is live, but the plan does not include this incarnation yet.
    Joining,
    /// A full member.
    Active,
    /// A member that is handing off its partitions.
    Draining,
    /// The lease is live, but no renewal was observed for at least half a lease.
    Suspect,
    /// The node left voluntarily.
    Left,
    /// The node's lease was revoked.
    Evicted,
}

impl NodeState {
    /// The name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Suspect => "suspect",
            Self::Left => "left",
            Self::Evicted => "evicted",
        }
    }

    /// Whether its lease is live.
    pub fn is_live(self) -> bool {
        !matches!(self, Self::Left | Self::Evicted)
    }
}

/// A current or former member of the ring. Part of an [`Overview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeOverview {
    /// Node name.
    pub node: NodeName,
    /// Current state.
    pub state: NodeState,
    /// Whether the node reports that it is draining.
    pub draining: bool,
    /// Whether the node is cordoned.
    pub cordoned: bool,
    /// Whether the node is the coordinator: the oldest live member.
    pub coordinator: bool,
    /// How many partitions it owns.
    pub owned: usize,
    /// How many partitions the plan gives it.
    pub planned: usize,
    /// Number of in-sync replicas on the node, including the partitions it owns.
    pub copies: usize,
    /// Failure zone, if any.
    pub zone: Option<String>,
    /// Weight relative to other nodes; `None` until the node writes its member record.
    pub weight: Option<u32>,
    /// Software version; `None` until the node writes its member record.
    pub version: Option<String>,
    /// HTTP listen address, if any.
    pub http: Option<String>,
    /// The node's *start count*: the number of times that a node with this name has started. It tells incarnations
    /// apart.
    pub start: u64,
    /// The text that identifies this incarnation in the node's NATS subject.
    pub incarnation: String,
    /// Partitions that the node recently failed to start, and that the plan therefore does not assign to it for a
    /// while.
    pub excluded: Vec<PartitionId>,
}

/// A partition's ownership state.
///
/// ```no_run
/// use nats_ring::admin::OwnershipState;
///
/// # async fn example(overview: nats_ring::admin::Overview) -> Result<(), nats_ring::BoxError> {
/// for partition in &overview.partitions {
///     if matches!(partition.state, OwnershipState::Orphaned | OwnershipState::Unowned) {
///         println!("partition {} is not served", partition.partition);
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OwnershipState {
    /// Owned by the planned node.
    Owned,
    /// Owned by a live node, planned for another.
    Moving,
    /// The owner is recovering the partition's state.
    Recovering,
    /// The owner has left, was evicted, or has not claimed the partition again after metadata loss.
    Orphaned,
    /// The partition has no owner.
    Unowned,
}

/// A partition's owner and replicas. Part of an [`Overview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PartitionOverview {
    /// Partition number.
    pub partition: PartitionId,
    /// Owner according to the claim.
    pub owner: Option<NodeName>,
    /// Epoch of the claim.
    pub epoch: Epoch,
    /// Ownership state.
    pub state: OwnershipState,
    /// Owner according to the plan.
    pub planned: Option<NodeName>,
    /// The node it is pinned to, whether or not the pin is in effect.
    pub pinned: Option<NodeName>,
    /// The claim's in-sync set, owner first.
    pub replicas: Vec<NodeName>,
    /// Planned replicas that are not yet in sync.
    pub learners: Vec<NodeName>,
    /// Whether it has fewer live in-sync replicas than [`Overview::copies_wanted`].
    pub under_replicated: bool,
}

/// Replica assignments reserved for an offline or draining node that may return. Part of an [`Overview`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ReservationOverview {
    /// Node name.
    pub node: NodeName,
    /// Number of partitions that are one replica short in the meantime.
    pub places: usize,
    /// Duration of the reservation from the node's departure, in milliseconds. The remaining time is reported by a
    /// node's `/ring` HTTP endpoint.
    pub for_ms: u64,
}

/// A change of a partition's owner. Part of an [`Overview`] or a [`Preview`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct PartitionMove {
    /// Partition number.
    pub partition: PartitionId,
    /// Current owner, if any.
    pub from: Option<NodeName>,
    /// Future owner; `None` if no node is eligible.
    pub to: Option<NodeName>,
}

/// A snapshot of the whole ring. See [`Admin`](super::Admin) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Overview {
    /// Ring name.
    pub ring: RingName,
    /// Number of partitions.
    pub partition_count: PartitionCount,
    /// The hash that maps keys to partitions.
    pub key_hash: String,
    /// The ring's generation, which increases with each recovery from metadata loss.
    pub generation: Generation,
    /// Plan version; zero if there is no plan.
    pub plan_version: u64,
    /// Whether the plan reflects `config`.
    pub plan_current: bool,
    /// The node that writes the plan.
    pub coordinator: Option<NodeName>,
    /// Current configuration.
    pub config: ConfigView,
    /// Nodes by name, those that left included.
    pub nodes: Vec<NodeOverview>,
    /// Partitions by number.
    pub partitions: Vec<PartitionOverview>,
    /// Partitions whose planned owner is not their current owner.
    pub moves: Vec<PartitionMove>,
    /// Partitions without an owner.
    pub unowned: Vec<PartitionId>,
    /// Partitions whose owner has left, was evicted, or has not claimed them again after metadata loss.
    pub orphaned: Vec<PartitionId>,
    /// Effective replication factor: the configured one, capped at the number of live, non-draining nodes. It is 1
    /// while any live node lacks replication support.
    pub copies_wanted: usize,
    /// Partitions with fewer live in-sync replicas than `copies_wanted`.
    pub under_replicated: Vec<PartitionId>,
    /// Partitions whose in-sync set differs from the plan, because a replica has yet to be synced or dropped.
    pub copying: Vec<PartitionId>,
    /// Offline or draining nodes whose replica assignments are reserved in case they return.
    pub places_kept: Vec<ReservationOverview>,
    /// Whether leases were observed for long enough to identify suspects.
    pub observed: bool,
    /// Unreadable records, and pins that have no effect.
    pub warnings: Vec<String>,
}

/// The result of a configuration change. See [`Admin::pin`](super::Admin::pin) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfigChange {
    /// `false` if the configuration already had the requested value.
    pub changed: bool,
    /// The resulting configuration.
    pub config: ConfigView,
    /// Notes for the operator, for example that a pin has no effect or that rebalancing is paused.
    pub notes: Vec<String>,
}

/// A node's share of the partitions in a plan preview. See [`Admin::plan_without`](super::Admin::plan_without) for an
/// example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeShare {
    /// Node name.
    pub node: NodeName,
    /// How many partitions it owns now.
    pub before: usize,
    /// How many it would own.
    pub after: usize,
}

/// The moves that a hypothetical membership change would cause. See [`Admin::plan_without`](super::Admin::plan_without)
/// for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Preview {
    /// Moves relative to the current claims, including moves that are already planned but incomplete.
    pub moves: Vec<PartitionMove>,
    /// Each node's share, sorted by name.
    pub nodes: Vec<NodeShare>,
    /// Partitions that no node could own.
    pub stranded: Vec<PartitionId>,
    /// Whether rebalancing is paused, in which case only crashes, drains and pins cause moves.
    pub paused: bool,
}

/// Why a node is not safe to stop. See [`Admin::safe_to_stop`](super::Admin::safe_to_stop) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Reason {
    /// Machine-readable code: `no_plan`, `unowned`, `orphaned`, `moving`, `draining`, `suspect`, `joining`,
    /// `replanning`, `nobody_else` (no other node can take over), `only_copy` (the node has the only in-sync replica),
    /// `not_enough_memory` (the other nodes have no room for its entries), `log_failing` (too few of them can write
    /// their logs)
    /// or `not_enough_replicas` (too few would remain for the ring's consistency level).
    pub code: &'static str,
    /// Human-readable explanation.
    pub message: String,
}

/// Whether a node may be stopped now. See [`Admin::safe_to_stop`](super::Admin::safe_to_stop) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Safety {
    /// Node name.
    pub node: NodeName,
    /// Whether `reasons` is empty.
    pub safe: bool,
    /// All reasons not to stop the node.
    pub reasons: Vec<Reason>,
}

/// Options for [`Admin::drain`](super::Admin::drain).
///
/// ```no_run
/// use futures::TryStreamExt;
/// use nats_ring::admin::{DrainOptions, DrainStep};
///
/// # async fn example(admin: nats_ring::admin::Admin, node: nats_ring::NodeName) -> Result<(), nats_ring::BoxError> {
/// let options = DrainOptions { for_good: true, ..DrainOptions::default() };
/// let mut steps = admin.drain(&node, options).await?;
/// while let Some(step) = steps.try_next().await? {
///     if let DrainStep::Progress { left, of } = step {
///         println!("{left} of {of} partitions remain");
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainOptions {
    /// Drain even if no other node can take the partitions, which loses their data, or if too few replicas would remain
    /// for the ring's consistency level.
    pub force: bool,
    /// How long to watch the drain. The drain itself continues after this limit.
    pub limit: Duration,
    /// The node leaves permanently, so its replica assignments are not reserved.
    pub for_good: bool,
}

impl Default for DrainOptions {
    /// Not forced, and watched for 90 s, because by default a node gives up a stalled drain after a minute.
    fn default() -> Self {
        Self { force: false, limit: Duration::from_secs(90), for_good: false }
    }
}

/// A progress report of a drain. See [`DrainOptions`] for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum DrainStep {
    /// The node has started to drain.
    Acknowledged {
        /// Node name.
        node: NodeName,
        /// The node's start count.
        start: u64,
        /// How many partitions it owned.
        partitions: usize,
    },
    /// Partitions have moved.
    Progress {
        /// How many it still owns.
        left: usize,
        /// How many it owned when the drain began.
        of: usize,
    },
    /// The node has released its lease and its process is exiting.
    Left {
        /// Node name.
        node: NodeName,
    },
}

/// A change to the ring, as observed in its bucket.
///
/// A *start count* is the number of times that a node with this name has started, so it tells incarnations apart.
///
/// ```no_run
/// use futures::StreamExt;
/// use nats_ring::admin::RingEvent;
///
/// # async fn example(admin: nats_ring::admin::Admin) -> Result<(), nats_ring::BoxError> {
/// let mut events = admin.watch().await?;
/// while let Some(event) = events.next().await {
///     match event {
///         RingEvent::MemberEvicted { node, .. } => println!("{node} failed"),
///         RingEvent::PartitionOwned { partition, to, .. } => println!("{to} owns partition {partition}"),
///         _ => {}
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum RingEvent {
    /// Always the first event: changes are reported from this point on.
    Watching {
        /// The plan's version at that moment.
        plan_version: u64,
        /// Members of the plan.
        members: Vec<NodeName>,
    },
    /// A node acquired its lease.
    MemberStarted {
        /// Node name.
        node: NodeName,
        /// The node's start count.
        start: u64,
    },
    /// A node is in the plan for the first time.
    MemberJoined {
        /// Node name.
        node: NodeName,
        /// The node's start count.
        start: u64,
    },
    /// A node started to drain.
    MemberDraining {
        /// Node name.
        node: NodeName,
        /// The node's start count.
        start: u64,
    },
    /// A node released its lease.
    MemberLeft {
        /// Node name.
        node: NodeName,
        /// The node's start count.
        start: u64,
    },
    /// A node's lease was revoked.
    MemberEvicted {
        /// Node name.
        node: NodeName,
        /// The node's start count.
        start: u64,
    },
    /// A partition has a new owner or a new epoch.
    PartitionOwned {
        /// Partition number.
        partition: PartitionId,
        /// Previous owner, if known.
        from: Option<NodeName>,
        /// New owner.
        to: NodeName,
        /// Epoch of the new claim.
        epoch: Epoch,
    },
    /// A partition was released without a successor.
    PartitionReleased {
        /// Partition number.
        partition: PartitionId,
        /// Previous owner.
        from: NodeName,
        /// Epoch of the released claim.
        epoch: Epoch,
    },
    /// A plan was written.
    PlanWritten {
        /// Its version.
        version: u64,
        /// The node that wrote it.
        author: NodeName,
        /// Its members.
        members: Vec<NodeName>,
        /// Number of moves needed to reach the plan.
        moves: usize,
    },
    /// Operators changed the configuration.
    ConfigChanged {
        /// The new configuration.
        config: ConfigView,
    },
    /// This version cannot decode a record.
    Unreadable {
        /// Its key.
        key: String,
        /// The decoding error.
        reason: String,
    },
    /// The bucket was replaced or rolled back. This is the last event.
    StoreReset {
        /// How the reset was detected.
        reason: String,
    },
}

/// Steps of a drain, up to [`DrainStep::Left`] or an error.
pub type DrainSteps = BoxStream<'static, Result<DrainStep, AdminError>>;

/// A stream of ring changes. Ends after [`RingEvent::StoreReset`] or when the connection closes.
pub type RingEvents = BoxStream<'static, RingEvent>;
