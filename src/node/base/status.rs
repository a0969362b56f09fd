//! A snapshot of a node's view of itself and the ring. Backs `/stats`, `/ring`, `/ready` and `/health`.

use std::time::Duration;

use serde::Serialize;

use crate::rpc::status::{LISTED_MAX, StatusAnswer, WaitingPartition};
use crate::types::{Epoch, NodeName, PartitionId, ReplicationSettings, RingName};

pub use crate::rpc::status::{CatchUpProgress, LearnerStatus, LossWait, LossWaitKind, PartitionLearner, Suspended};

/// A node's lifecycle phase.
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

/// State of a partition, as this node sees it.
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

/// The status of one partition.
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
    /// Whether it has fewer live in-sync replicas than configured, and than the number of nodes allows.
    pub under_replicated: bool,
    /// What it is waiting for, if all its replicas are lost.
    pub waits: Option<LossWait>,
}

/// A node that evicted live entries, of any partition, to make room for a full sync.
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

/// An offline node whose replica assignments are reserved for its return.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ReservationStatus {
    /// The node's name.
    pub node: NodeName,
    /// Number of partitions that have one replica fewer meanwhile.
    pub places: usize,
    /// Time until the reservation ends, as estimated by the reporting node.
    pub remaining_seconds: f64,
}

/// The status of one member.
#[derive(Debug, Clone, Serialize)]
pub struct MemberStatus {
    /// Its name.
    pub node: NodeName,
    /// `joining`, `active`, `draining`, `left`, `unreachable`.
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
    /// Whether it writes the plan.
    pub coordinator: bool,
}

/// A move from this node that is in progress.
#[derive(Debug, Clone, Serialize)]
pub struct MoveStatus {
    /// The partition being moved.
    pub partition: PartitionId,
    /// The target node.
    pub to: NodeName,
    /// `parking`, `releasing`, `transferring`, `switching`.
    pub step: &'static str,
    /// Time elapsed so far.
    pub elapsed: Duration,
}

/// A snapshot of a node's view of itself and the ring.
#[derive(Debug, Clone, Serialize)]
pub struct Status {
    /// The ring.
    pub ring: RingName,
    /// This node.
    pub node: NodeName,
    /// The start number of this incarnation.
    pub start: u64,
    /// This node's zone.
    pub zone: Option<String>,
    /// This node's lifecycle phase.
    pub phase: Phase,
    /// Time since the process started.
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
    /// Why this node is not ready; `None` when it is.
    pub not_ready: Option<String>,
}

impl Status {
    /// How many partitions this node owns.
    pub fn owned(&self) -> usize {
        self.owned_here().count()
    }

    /// The partitions this node owns.
    fn owned_here(&self) -> impl Iterator<Item = &PartitionStatus> {
        self.partitions.iter().filter(|p| p.owner.as_ref() == Some(&self.node))
    }

    /// Number of under-replicated partitions.
    pub fn under_replicated(&self) -> usize {
        self.partitions.iter().filter(|p| p.under_replicated).count()
    }

    /// Number of under-replicated partitions that this node owns.
    pub fn under_replicated_here(&self) -> usize {
        self.owned_here().filter(|p| p.under_replicated).count()
    }

    /// Number of learners that this node is catching up.
    pub fn learners(&self) -> usize {
        self.partitions.iter().map(|p| p.learners.len()).sum()
    }

    /// Whether the partition is being served. Only its owner knows for certain.
    pub fn is_served(&self, partition: &PartitionStatus) -> bool {
        let served = matches!(partition.state, PartitionState::Serving | PartitionState::Moving);
        let here = partition.owner.as_ref() == Some(&self.node);
        match self.suspended.filter(|_| here) {
            // A suspended node needs confirmations, so it cannot serve a partition without followers.
            Some(suspended) => served && suspended.serves_with_copies && partition.replicas.len() > 1,
            None => served,
        }
    }

    /// The partitions that are waiting because all their replicas are lost.
    pub fn waiting(&self) -> impl Iterator<Item = (PartitionId, &LossWait)> {
        self.partitions.iter().filter_map(|p| Some((p.partition, p.waits.as_ref()?)))
    }

    /// The response to a status request sent to this node.
    pub fn answer(&self) -> StatusAnswer {
        let copies = self.partitions.iter().flat_map(|p| {
            let from = self.node.clone();
            p.learners.iter().map(move |learner| PartitionLearner {
                partition: p.partition,
                from: from.clone(),
                learner: learner.clone(),
            })
        });
        let waiting =
            |(partition, waits): (PartitionId, &LossWait)| WaitingPartition { partition, waits: waits.clone() };
        StatusAnswer {
            node: self.node.clone(),
            start: self.start,
            phase: self.phase.as_str().to_owned(),
            not_ready: self.not_ready.clone(),
            suspended: self.suspended,
            copies_under_way: CatchUpProgress::of(copies, LISTED_MAX),
            waiting_partitions: self.waiting().count(),
            waiting: self.waiting().take(LISTED_MAX).map(waiting).collect(),
        }
    }
}
