//! A snapshot of a node's view of itself and the ring. Backs `/stats`, `/ring`, `/ready` and `/health`.

use std::time::Duration;

use serde::Serialize;

use crate::rpc::status::{LISTED_MAX, StatusAnswer, WaitingPartition};
use crate::types::{Epoch, NodeName, PartitionId, ReplicationSettings, RingName};

pub use crate::ring::status::{MemberStatus, MoveStatus, PartitionState, ReservationStatus};
use crate::rpc::status::{CatchUpProgress, PartitionLearner};
pub use crate::rpc::status::{LearnerStatus, LossWait, LossWaitKind, Suspended};

/// A node's lifecycle phase.
///
/// ```no_run
/// use nats_ring::node::Phase;
///
/// # fn example(ring: nats_ring::Ring) {
/// match ring.status().phase {
///     Phase::Active => println!("serving"),
///     Phase::Draining | Phase::Left => println!("shutting down"),
///     phase => println!("{}", phase.as_str()),
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Acquiring its lease, or not yet in the plan.
    Joining,
    /// Participating normally.
    Active,
    /// Its lease has expired, but it has not been evicted. Until a heartbeat succeeds, it serves only requests that all
    /// in-sync replicas confirm.
    Suspended,
    /// Handing off its partitions before leaving.
    Draining,
    /// No longer in the ring.
    Left,
}

impl Phase {
    /// The name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Suspended => "suspended",
            Self::Draining => "draining",
            Self::Left => "left",
        }
    }
}

/// The status of one partition, in [`Status::partitions`]. See [`Status`] for an example.
#[derive(Debug, Clone, Serialize)]
pub struct PartitionStatus {
    /// The partition's ID.
    pub partition: PartitionId,
    /// Its owner; `None` while there is none.
    pub owner: Option<NodeName>,
    /// Its epoch; zero before the first owner.
    pub epoch: Epoch,
    /// Its state.
    pub state: PartitionState,
    /// The in-sync set according to the claim, with the owner first.
    pub replicas: Vec<NodeName>,
    /// Replicas that are catching up (known for this node's own partitions only).
    pub learners: Vec<LearnerStatus>,
    /// Nodes that evicted live entries during a full sync of it (known for this node's own partitions only).
    pub short_of_memory: Vec<ShortOfMemory>,
    /// Whether it has fewer live in-sync replicas than it should: the configured number, or one per node in a smaller
    /// ring.
    pub under_replicated: bool,
    /// The event that the partition is waiting for, if all its replicas are lost.
    pub waits: Option<LossWait>,
}

/// A node that evicted live entries, of any partition, to make room for a full sync.
///
/// Listed in [`PartitionStatus::short_of_memory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShortOfMemory {
    /// The node's name.
    pub node: NodeName,
    /// Number of entries evicted during the full sync.
    pub evicted: u64,
    /// The partition's size on the owner.
    pub wanted_bytes: u64,
    /// The node's memory limit.
    pub bound_bytes: u64,
}

/// A snapshot of a node's view of itself and the ring.
///
/// ```no_run
/// # fn example(ring: nats_ring::Ring) {
/// let status = ring.status();
/// println!("{} owns {} of {} partitions", status.node, status.owned(), status.partitions.len());
/// for member in &status.members {
///     println!("{} is {}", member.node, member.state);
/// }
/// for partition in status.partitions.iter().filter(|partition| partition.under_replicated) {
///     println!("partition {} has only {:?}", partition.partition, partition.replicas);
/// }
/// # }
/// ```
#[derive(Debug, Clone, Serialize)]
pub struct Status {
    /// The ring.
    pub ring: RingName,
    /// This node.
    pub node: NodeName,
    /// The start number of this incarnation, which increases each time a node of this name joins. Zero before the lease
    /// is acquired.
    pub start: u64,
    /// This node's zone.
    pub zone: Option<String>,
    /// This node's lifecycle phase.
    pub phase: Phase,
    /// Time since the node was started, across all its incarnations.
    pub uptime: Duration,
    /// The plan's version; zero before the first.
    pub plan_version: u64,
    /// All known members, including departed ones, sorted by name.
    pub members: Vec<MemberStatus>,
    /// All partitions, by number.
    pub partitions: Vec<PartitionStatus>,
    /// Moves from this node that are in progress.
    pub moves: Vec<MoveStatus>,
    /// The ring's replication settings.
    pub rules: ReplicationSettings,
    /// Offline nodes whose replica assignments are reserved.
    pub places_kept: Vec<ReservationStatus>,
    /// Full-sync bytes sent to other nodes since this node acquired its lease.
    pub copied_bytes: u64,
    /// Bytes of missed writes sent to other nodes since this node acquired its lease.
    pub difference_bytes: u64,
    /// How long this node may act without a further heartbeat.
    pub lease_margin: Duration,
    /// The suspension state, or `None` if this node is not suspended.
    pub suspended: Option<Suspended>,
    /// Why this node is not ready; `None` when it is. After joining, a node is not ready until the replicas that the
    /// ring lacks have been synced, although it serves requests meanwhile.
    pub not_ready: Option<String>,
}

impl Status {
    /// How many partitions this node owns.
    pub fn owned(&self) -> usize {
        self.owned_here().count()
    }

    /// The partitions this node owns.
    fn owned_here(&self) -> impl Iterator<Item = &PartitionStatus> {
        self.partitions.iter().filter(|partition| partition.owner.as_ref() == Some(&self.node))
    }

    /// Number of under-replicated partitions.
    pub fn under_replicated(&self) -> usize {
        self.partitions.iter().filter(|partition| partition.under_replicated).count()
    }

    /// Number of under-replicated partitions that this node owns.
    pub fn under_replicated_here(&self) -> usize {
        self.owned_here().filter(|partition| partition.under_replicated).count()
    }

    /// Number of learners that this node is catching up.
    pub fn learners(&self) -> usize {
        self.partitions.iter().map(|partition| partition.learners.len()).sum()
    }

    /// Whether the partition is being served. Only its owner knows for certain.
    pub fn is_served(&self, partition: &PartitionStatus) -> bool {
        let served = matches!(partition.state, PartitionState::Serving | PartitionState::Moving);
        let is_owned_here = partition.owner.as_ref() == Some(&self.node);
        match self.suspended {
            // A suspended node needs confirmations, so it cannot serve a partition without followers.
            Some(suspended) if is_owned_here => served && suspended.serves_with_copies && partition.replicas.len() > 1,
            _ => served,
        }
    }

    /// The partitions that are waiting because all their replicas are lost.
    pub fn waiting(&self) -> impl Iterator<Item = (PartitionId, &LossWait)> {
        self.partitions.iter().filter_map(|partition| Some((partition.partition, partition.waits.as_ref()?)))
    }

    /// The response to a status request sent to this node.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn answer(&self) -> StatusAnswer {
        let learners = self.partitions.iter().flat_map(|partition| {
            let from = self.node.clone();
            partition.learners.iter().map(move |learner| PartitionLearner {
                partition: partition.partition,
                from: from.clone(),
                learner: learner.clone(),
            })
        });

        let waiting = |(partition, wait): (PartitionId, &LossWait)| WaitingPartition { partition, waits: wait.clone() };
        StatusAnswer {
            node: self.node.clone(),
            start: self.start,
            phase: self.phase.as_str().to_owned(),
            not_ready: self.not_ready.clone(),
            suspended: self.suspended,
            copies_under_way: CatchUpProgress::of(learners, LISTED_MAX),
            waiting_partitions: self.waiting().count(),
            waiting: self.waiting().take(LISTED_MAX).map(waiting).collect(),
        }
    }
}
