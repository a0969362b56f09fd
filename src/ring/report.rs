//! The status reports that [`Machine`](super::Machine) gives of itself and its view of the ring.

use std::time::Duration;

use crate::coord::Member;
use crate::types::{Epoch, NodeName, PartitionId, ReplicationSettings};

/// A snapshot of this node's status and its view of the ring.
#[derive(Debug, Clone, Default, PartialEq)]
#[doc(hidden)]
pub struct MachineReport {
    /// The incarnation's start number, which increases with each incarnation of a name; zero before this node has its
    /// lease.
    pub start: u64,
    /// Whether this node has its lease and is in the plan.
    pub joined: bool,
    /// Whether this node has a lease but currently may not act.
    pub suspended: bool,
    /// Whether this node is draining.
    pub draining: bool,
    /// Whether the incarnation has ended or is ending.
    pub over: bool,
    /// How long this node may act without a further heartbeat.
    pub lease_margin: Duration,
    /// The plan's version.
    pub plan_version: u64,
    /// Members by name.
    pub members: Vec<MemberReport>,
    /// The owner, epoch and status of each partition.
    pub partitions: Vec<(Option<NodeName>, Epoch, OwnershipStatus)>,
    /// The replicas of each partition.
    pub copies: Vec<CopiesReport>,
    /// The partitions that have lost all their replicas.
    pub waits: Vec<(PartitionId, WaitReport)>,
    /// The configured replication settings.
    pub rules: ReplicationSettings,
    /// The replication factor, capped at the number of non-draining members.
    pub copies_wanted: usize,
    /// Replica assignments reserved for nodes that may return.
    pub places_kept: Vec<ReservationReport>,
    /// Outgoing handoffs.
    pub moves: Vec<MoveReport>,
    /// Whether the ring's initial state has been read.
    pub table_seen: bool,
}

/// A partition's status, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum OwnershipStatus {
    /// It has no owner.
    Unowned,
    /// It is claimed but not yet being served.
    Starting,
    /// Its owner is serving it.
    Serving,
    /// This node owns it and is handing it off.
    Moving,
    /// Its owner is gone.
    Orphaned,
}

/// An outgoing handoff.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct MoveReport {
    /// The partition.
    pub partition: PartitionId,
    /// The target, or `None` if the partition is being released with no successor.
    pub to: Option<NodeName>,
    /// The current step.
    pub step: &'static str,
    /// Time since the handoff began.
    pub elapsed: Duration,
}

/// A member, as this node knows it.
#[derive(Debug, Clone, PartialEq)]
#[doc(hidden)]
pub struct MemberReport {
    /// Its name.
    pub node: NodeName,
    /// `joining`, `active`, `draining`, `left`, `unreachable`.
    pub state: &'static str,
    /// Its member record.
    pub member: Member,
    /// How many partitions it owns.
    pub owned: usize,
    /// Whether it is the coordinator.
    pub coordinator: bool,
}

/// A partition's replicas, as seen by this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct CopiesReport {
    /// The in-sync set that the partition's claim records, the owner first.
    pub in_sync: Vec<NodeName>,
    /// How many of those are members of the plan in the same incarnation.
    pub live: usize,
    /// The new in-sync set that is being written to the claim. Known only on the owner.
    pub pending: Option<Vec<NodeName>>,
    /// Each learner, and whether it has caught up. Known only on the owner.
    pub learners: Vec<(NodeName, bool)>,
}

/// The replica assignments reserved for one offline node, as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct ReservationReport {
    /// The offline node.
    pub node: NodeName,
    /// The number of reserved assignments.
    pub places: usize,
    /// Time until the reservation ends, by the reporting node's clock. If the node that it is held for has not left
    /// yet, the reservation's whole duration.
    pub remaining: Duration,
}

/// The event that a partition is waiting for after losing all its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum Wait {
    /// The partition restarts empty once its old in-sync set, which may merely be isolated, can no longer be serving.
    EmptyStart {
        /// The estimated remaining wait.
        left: Duration,
    },
    /// It waits indefinitely for an operator to accept the loss.
    Acceptance,
}

/// The state of a partition that has lost all its replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct WaitReport {
    /// The event that the partition is waiting for.
    pub wait: Wait,
    /// The nodes that its claim lists as replicas, all of which are gone.
    pub lost: Vec<NodeName>,
}

/// Why a partition without an owner is not taken over yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PartitionWait {
    /// No node with a replica is running.
    Lost(WaitReport),
    /// One node has returned with a replica, but its files may be old.
    SecondNode {
        /// The return of any one of these nodes ends the wait.
        awaited: Vec<NodeName>,
        /// With `on-loss accept`, the time until the files are used anyway.
        remaining: Option<Duration>,
    },
}

impl PartitionWait {
    pub(crate) fn into_loss(self) -> Option<WaitReport> {
        match self {
            Self::Lost(report) => Some(report),
            Self::SecondNode { .. } => None,
        }
    }
}
