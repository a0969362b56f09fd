//! Typed events about a node and its ring. Log lines and event subscribers are fed from these.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::health::AlertKind;
use crate::service::Release;
use crate::types::{Epoch, Incarnation, NodeName, PartitionId};

/// How this node came to own a partition.
///
/// # Examples
///
/// ```
/// use nats_ring::{Event, ring::Origin};
///
/// fn log(event: &Event) {
///     if let Event::Owned { partition, origin: Origin::Takeover, .. } = event {
///         println!("took over partition {partition} from a failed node");
///     }
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Origin {
    /// The partition had no owner.
    Initial,
    /// The previous owner is gone.
    Takeover,
    /// The previous owner handed it off.
    Switch,
    /// This node reclaimed it after abandoning its own handoff, or because the target failed to start it.
    Abandoned,
}

/// A change in a node's membership.
///
/// # Examples
///
/// ```
/// use nats_ring::{Event, ring::MemberChange};
///
/// fn log(event: &Event) {
///     if let Event::Member { node, change: MemberChange::Joined } = event {
///         println!("{node} joined the ring");
///     }
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    /// The node was added to the plan.
    Joined,
    /// The node is handing off all its partitions.
    Draining,
    /// The node was removed from the plan.
    Gone,
}

/// Why an offline node's replica assignments are no longer reserved.
///
/// # Examples
///
/// ```
/// use nats_ring::{Event, ring::ReservationEnd};
///
/// fn log(event: &Event) {
///     if let Event::PlacesEnded { node, end: ReservationEnd::GivenUp } = event {
///         println!("the replicas of {node} are being reassigned");
///     }
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReservationEnd {
    /// The node returned.
    Returned,
    /// The node did not return in time, or too few replicas remained. Its replicas are reassigned.
    GivenUp,
}

/// Why a node is no longer in a partition's in-sync set.
///
/// # Examples
///
/// ```
/// use nats_ring::{Event, ring::RemovalReason};
///
/// fn log(event: &Event) {
///     if let Event::ReplicaRemoved { partition, node, why: RemovalReason::Silent } = event {
///         println!("{node} stopped replicating partition {partition}");
///     }
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RemovalReason {
    /// That incarnation is no longer a member of the ring.
    Gone,
    /// It stopped acknowledging replication messages.
    Silent,
    /// The plan assigns the replica to another node.
    Unplanned,
}

/// An event of interest to an operator.
///
/// In variant names, `Move` means a handoff, `Copy` a full sync, and `Places` the replica assignments that are reserved
/// for an offline node.
///
/// # Examples
///
/// ```
/// use nats_ring::Event;
///
/// fn describe(event: &Event) -> Option<String> {
///     match event {
///         Event::Owned { partition, epoch, .. } => Some(format!("serving {partition} at epoch {epoch}")),
///         Event::LeaseLost { reason } => Some(format!("lease lost: {reason}")),
///         _ => None,
///     }
/// }
///
/// let event = Event::LeaseLost { reason: "evicted".to_owned() };
/// assert_eq!(describe(&event).as_deref(), Some("lease lost: evicted"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// This node acquired the lease for its name.
    LeaseAcquired {
        /// Its new incarnation.
        incarnation: Incarnation,
    },
    /// Another incarnation holds this node's name but is not renewing its lease. This node is waiting for it to expire.
    LeaseWaiting {
        /// The maximum wait.
        at_most: Duration,
    },
    /// No heartbeat succeeded for 3/4 of a lease, so this node is suspended.
    Suspended,
    /// A heartbeat succeeded before this node was evicted. It resumes with the same epochs.
    Resumed {
        /// How long it was suspended.
        after: Duration,
    },
    /// This node was evicted and no longer owns any partition.
    LeaseLost {
        /// The evidence that the lease was lost.
        reason: String,
    },
    /// This node evicted another.
    Evicted {
        /// The evicted node.
        node: NodeName,
        /// How long it had not renewed its lease.
        silent: Duration,
    },
    /// A member joined, began to drain or left.
    Member {
        /// The member.
        node: NodeName,
        /// The change.
        change: MemberChange,
    },
    /// A node is offline and may return, so its replica assignments are reserved.
    PlacesKept {
        /// The offline node.
        node: NodeName,
        /// The number of reserved assignments.
        places: usize,
        /// How long they are reserved.
        within: Duration,
    },
    /// A node's replica assignments are no longer reserved.
    PlacesEnded {
        /// The node.
        node: NodeName,
        /// Why the reservation ended.
        end: ReservationEnd,
    },
    /// This node became the coordinator (`true`) or ceased to be it (`false`).
    Coordinating(bool),
    /// This node wrote a plan.
    Planned {
        /// The plan's version.
        version: u64,
        /// The number of members.
        members: usize,
        /// The number of partitions that change owner.
        moves: usize,
    },
    /// An operator changed the planner's configuration.
    Config {
        /// Whether rebalancing between healthy members is paused.
        paused: bool,
        /// Nodes that receive no new partitions.
        cordoned: BTreeSet<NodeName>,
        /// The node that each pinned partition is assigned to.
        pins: BTreeMap<PartitionId, NodeName>,
    },
    /// The `config` record is unreadable. This node keeps using the last valid one.
    ConfigRefused {
        /// The error.
        reason: String,
    },
    /// The planner failed, because of a bug or invalid input.
    PlanFailed {
        /// The error.
        reason: String,
    },
    /// This node began to serve a partition.
    Owned {
        /// The partition.
        partition: PartitionId,
        /// The epoch of this ownership.
        epoch: Epoch,
        /// How this node acquired it.
        origin: Origin,
    },
    /// This node ceased to own a partition.
    Released {
        /// The partition.
        partition: PartitionId,
        /// The epoch at which this node owned it.
        epoch: Epoch,
        /// Why it was released.
        why: Release,
    },
    /// This node began a handoff.
    MoveStarted {
        /// The partition.
        partition: PartitionId,
        /// The target node.
        to: NodeName,
    },
    /// A handoff completed: the target owns the partition.
    MoveFinished {
        /// The partition.
        partition: PartitionId,
        /// The target node.
        to: NodeName,
        /// Time from parking the first request until this node saw the target's claim.
        pause: Duration,
        /// Bytes of state transferred.
        bytes: u64,
    },
    /// A handoff was abandoned and will be retried.
    MoveAbandoned {
        /// The partition.
        partition: PartitionId,
        /// The target node.
        to: NodeName,
        /// Why it was abandoned.
        reason: String,
        /// How long requests had been parked.
        pause: Duration,
    },
    /// A node joined the in-sync set of a partition that this node owns.
    ReplicaAdded {
        /// The partition.
        partition: PartitionId,
        /// The added node.
        node: NodeName,
    },
    /// A node left the in-sync set of a partition that this node owns.
    ReplicaRemoved {
        /// The partition.
        partition: PartitionId,
        /// The removed node.
        node: NodeName,
        /// Why it was removed.
        why: RemovalReason,
    },
    /// This node began a full sync of a partition to another node.
    CopyStarted {
        /// The partition.
        partition: PartitionId,
        /// The receiving node.
        to: NodeName,
        /// Estimated total size, if the service reports one.
        of_bytes: Option<u64>,
    },
    /// Progress of a long full sync, emitted every few seconds.
    CopyProgress {
        /// The partition.
        partition: PartitionId,
        /// The receiving node.
        to: NodeName,
        /// Bytes acknowledged so far.
        bytes: u64,
        /// Estimated total size, if the service reports one.
        of_bytes: Option<u64>,
        /// Average rate since the start.
        bytes_per_second: Option<u64>,
        /// Estimated time remaining at that rate.
        remaining: Option<Duration>,
    },
    /// A full sync completed. The writes made since it began are replicated next.
    CopyDone {
        /// The partition.
        partition: PartitionId,
        /// The receiving node.
        to: NodeName,
        /// Bytes sent.
        bytes: u64,
        /// Duration of the full sync.
        took: Duration,
    },
    /// A full sync was abandoned. It restarts if the replica is still wanted.
    CopyFailed {
        /// The partition.
        partition: PartitionId,
        /// The receiving node.
        to: NodeName,
        /// Bytes acknowledged before the failure.
        bytes: u64,
        /// Why it failed.
        reason: String,
    },
    /// The receiver of a full sync had to evict live entries, because its memory limit is too small.
    CopyShort {
        /// The partition.
        partition: PartitionId,
        /// The receiving node.
        to: NodeName,
        /// The number of entries evicted, across all of that node's partitions.
        evicted: u64,
        /// The partition's size on this node, the owner.
        wanted_bytes: u64,
        /// The receiver's memory limit.
        bound_bytes: u64,
    },
    /// This node took over a partition and is recovering its state from the surviving replicas.
    Recovering {
        /// The partition.
        partition: PartitionId,
    },
    /// This node took over a partition, but its replica is incomplete. Another member takes over, if there is one.
    RecoveryFailed {
        /// The partition.
        partition: PartitionId,
        /// Why recovery failed.
        reason: String,
    },
    /// No replica of a partition survived.
    Lost {
        /// The partition.
        partition: PartitionId,
        /// Whether the partition restarts empty on this node. If not, it waits for an operator to accept the loss.
        accepted: bool,
    },
    /// No member of a partition's in-sync set remains in the ring, but the set may be isolated and still serving. This
    /// node waits for that to end before it restarts the partition empty.
    StartsEmptyLater {
        /// The partition.
        partition: PartitionId,
        /// The remaining wait.
        after: Duration,
    },
    /// After metadata loss, in-sync sets of the previous generation may be isolated and still serving. This node writes
    /// no plan until all members of the last plan have rejoined, or `after` has passed.
    FormerSets {
        /// Members that have not rejoined. Empty if this node does not know the previous membership.
        missing: Vec<NodeName>,
        /// The maximum wait.
        after: Duration,
    },
    /// A hook returned an error.
    HookFailed {
        /// `on_own`, `on_release`, `snapshot` or `restore`.
        hook: &'static str,
        /// The affected partitions.
        partitions: Vec<PartitionId>,
        /// The error.
        reason: String,
    },
    /// A hook is taking longer than expected.
    HookSlow {
        /// `on_own` or `on_release`.
        hook: &'static str,
        /// The affected partitions.
        partitions: Vec<PartitionId>,
        /// How long it has been running.
        running: Duration,
    },
    /// A hook reached its time limit, so this node gives up its lease.
    HookHung {
        /// `on_own` or `on_release`.
        hook: &'static str,
        /// The affected partitions.
        partitions: Vec<PartitionId>,
        /// The limit.
        limit: Duration,
    },
    /// Drain began.
    Draining,
    /// This node owns no partitions and has given up its lease.
    Left,
    /// A background task ended and is being restarted.
    TaskRestarted {
        /// Its name.
        task: &'static str,
        /// Why it ended.
        reason: String,
        /// The number of restarts of this task within the last minute.
        restarts: u32,
    },
    /// This node raised an alert, about itself or the ring.
    AlertRaised {
        /// The alert.
        alert: AlertKind,
        /// The observed condition.
        detail: String,
    },
    /// An alert's condition no longer holds.
    AlertResolved {
        /// The alert.
        alert: AlertKind,
        /// How long it was active.
        after: Duration,
    },
}
