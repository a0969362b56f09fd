//! The planner's input, output and errors.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{NodeName, PartitionCount, PartitionId};

/// A live member that the plan may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node's name.
    pub node: NodeName,
    /// The node's failure zone.
    pub zone: Option<String>,
    /// The node's share relative to other nodes; at least 1.
    pub weight: u32,
    /// The node is leaving: it is assigned nothing, even if it is frozen.
    pub draining: bool,
    /// The node appears suspended: it keeps its assignments and gets no new ones, as owner or replica.
    pub frozen: bool,
    /// An operator cordoned the node: it keeps its assignments and gets no new ones while another node can take them.
    pub cordoned: bool,
    /// Partitions that the node must neither own nor replicate.
    pub excluded: BTreeSet<PartitionId>,
}

/// A partition's current holders. Names that are not candidates are ignored, because they are not live.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CurrentRow {
    /// The live owner, if there is one.
    pub owner: Option<NodeName>,
    /// The other in-sync replicas.
    pub replicas: Vec<NodeName>,
}

/// A node that held replicas and may return. It counts as returned if a candidate has its name and is not draining.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent {
    /// The node's name.
    pub node: NodeName,
    /// The node's failure zone. Its reserved assignments count as occupying this zone.
    pub zone: Option<String>,
    /// The partitions of which the node held a replica.
    pub places: BTreeSet<PartitionId>,
}

/// Everything a plan depends on.
#[derive(Debug, Clone, Copy)]
pub struct PlanInput<'a> {
    /// How many partitions the ring has.
    pub partitions: PartitionCount,
    /// Replicas per partition, including the owner's; at least 1.
    pub replicas: usize,
    /// Live members, in any order.
    pub candidates: &'a [Candidate],
    /// One row per partition.
    pub current: &'a [CurrentRow],
    /// Whether rebalancing is paused: a partition stays with its owner if that is a candidate and is not draining,
    /// unless a pin moves it.
    pub paused: bool,
    /// Owners chosen by operators. Pins to non-candidates or of unknown partitions are ignored.
    pub pins: &'a BTreeMap<PartitionId, NodeName>,
    /// Nodes that may return, in any order and without duplicates.
    pub absent: &'a [Absent],
}

/// The plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// For each partition, the planned owner followed by the other replicas sorted by name. Empty if no node may own
    /// it.
    pub rows: Vec<Vec<NodeName>>,
    /// For each partition, the absent nodes whose assignment is reserved, sorted by name.
    pub kept: Vec<Vec<NodeName>>,
}

/// Why planning failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The number of current rows differs from the number of partitions.
    #[error("the current assignment has {given} rows, but the ring has {partitions} partitions")]
    Rows {
        /// Rows given.
        given: usize,
        /// Rows needed.
        partitions: usize,
    },
    /// The replica count is zero.
    #[error("replicas is 0: expected at least 1 (the owner counts as one)")]
    NoReplicas,
    /// A candidate's weight is zero.
    #[error("the weight of node {node} is 0: expected at least 1")]
    ZeroWeight {
        /// The candidate's name.
        node: NodeName,
    },
    /// Two candidates have the same name.
    #[error("node {node} is listed twice as a candidate")]
    Duplicate {
        /// The duplicated name.
        node: NodeName,
    },
    /// The result failed the planner's own validation. This is a bug.
    #[error("the computed plan breaks the rule '{rule}' at {at}: this is a bug in the planner, please report it")]
    Invalid {
        /// The rule that was broken.
        rule: &'static str,
        /// The partition or node.
        at: String,
    },
}
