//! The refills that the driver has yet to start, the nodes that have no room for a partition, and the replicas that
//! must not be evicted.

use std::collections::{BTreeMap, BTreeSet};

use crate::ring::io::RefillRequest;
use crate::types::{NodeId, PartitionId, Time};

#[derive(Debug, Clone, Default)]
pub(crate) struct Refills {
    /// These are not actions, because `Action` is a released type that cannot gain a variant.
    pub(crate) requests: Vec<RefillRequest>,
    /// When each node that has declined a partition may be asked again.
    pub(crate) declined: BTreeMap<NodeId, Time>,
    pub(crate) has_new_decline: bool,
    /// The partitions that nobody serves, and whose claims list this node.
    pub(crate) vacant: BTreeSet<PartitionId>,
    /// Whether the driver knows `vacant`.
    pub(crate) is_vacant_published: bool,
}

impl Refills {
    pub(crate) fn take_new_decline(&mut self) -> bool {
        std::mem::take(&mut self.has_new_decline)
    }
}
