//! The parts of a node's status that the state machine knows. The node adds the rest.

use std::time::Duration;

use serde::Serialize;

use crate::types::{NodeName, PartitionId};

/// How far an incarnation has come. The default describes a node that has not begun its first one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Participation {
    /// The incarnation's start number, which increases with each incarnation of a name; zero before this node has its
    /// lease.
    pub(crate) start: u64,
    /// Whether the ring's initial state has been read.
    pub(crate) has_metadata: bool,
    /// Whether this node has its lease and is in the plan.
    pub(crate) has_joined: bool,
    pub(crate) is_draining: bool,
    /// Whether the incarnation has ended or is ending.
    pub(crate) is_over: bool,
}

/// State of a partition, as this node sees it.
///
/// ```no_run
/// use nats_ring::node::PartitionState;
///
/// # fn example(ring: nats_ring::Ring) {
/// for status in ring.status().partitions {
///     if matches!(status.state, PartitionState::Unowned | PartitionState::Orphaned) {
///         println!("partition {} needs an owner", status.partition);
///     }
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PartitionState {
    /// The partition has no owner.
    Unowned,
    /// Claimed, but not yet served (known for this node's own partitions only).
    Starting,
    /// Owned and, as far as known here, served.
    Serving,
    /// Being handed off (known for this node's own partitions only).
    Moving,
    /// The owner is not a live member, and a takeover is pending.
    Orphaned,
}

/// An offline node whose replica assignments are reserved for its return.
///
/// Listed in [`Status::places_kept`](crate::Status::places_kept).
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ReservationStatus {
    /// The node's name.
    pub node: NodeName,
    /// Number of reserved replica assignments. Each is a partition that has one replica fewer until the node returns.
    pub places: usize,
    /// Time until the reservation ends, as estimated by the reporting node.
    pub remaining_seconds: f64,
}

/// The status of one member, in [`Status::members`](crate::Status::members).
#[derive(Debug, Clone, Serialize)]
pub struct MemberStatus {
    /// Its name.
    pub node: NodeName,
    /// One of `joining`, `active`, `draining`, `left` and `unreachable`.
    pub state: &'static str,
    /// Its zone.
    pub zone: Option<String>,
    /// Its weight.
    pub weight: u32,
    /// Its HTTP address.
    pub http: Option<String>,
    /// Its program version.
    pub version: String,
    /// How many partitions it owns.
    pub owned: usize,
    /// Whether it is the coordinator, which writes the plan.
    pub coordinator: bool,
}

/// A handoff from this node that is in progress, in [`Status::moves`](crate::Status::moves).
#[derive(Debug, Clone, Serialize)]
pub struct MoveStatus {
    /// The partition being moved.
    pub partition: PartitionId,
    /// The target node.
    pub to: NodeName,
    /// The current step: `refilling` (sending entries that the target has evicted), `parking` (waiting for running
    /// requests, and queueing new ones), `releasing` (the service's hook), `transferring` (the state) or `switching`
    /// (the claim).
    pub step: &'static str,
    /// Time elapsed so far.
    pub elapsed: Duration,
}

/// A partition's replicas, as seen by this node.
#[derive(Debug, Clone)]
pub(crate) struct CopiesReport {
    /// The in-sync set that the partition's claim records, the owner first.
    pub(crate) in_sync: Vec<NodeName>,
    /// How many of those are members of the plan in the same incarnation.
    pub(crate) live: usize,
    /// Each learner, and whether it has caught up. Known only on the owner.
    pub(crate) learners: Vec<(NodeName, bool)>,
}

/// Why a partition without an owner is not taken over yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartitionWait {
    /// The absent nodes that its claim lists. The return of any one of them with its replica ends the wait.
    pub(crate) absent: Vec<NodeName>,
    pub(crate) kind: WaitKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitKind {
    /// All replicas are lost. The partition restarts empty once its old in-sync set, which may merely be isolated, can
    /// no longer be serving.
    EmptyStart {
        /// The estimated remaining wait.
        left: Duration,
    },
    /// All replicas are lost, and an operator must accept that.
    Acceptance,
    /// One node has returned with a replica, but its files may be old.
    SecondNode {
        /// With `on-loss accept`, the time until the files are used anyway.
        remaining: Option<Duration>,
    },
}
