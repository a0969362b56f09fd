//! The nodes that have no room for a partition, and the replicas that must not be evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::types::{NodeId, PartitionId, Time};

const DECLINE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Refills {
    /// How long an owner waits before it asks a node that has declined again.
    pub(crate) retry_delay: Duration,
    /// When each node that has declined a partition may be asked again.
    pub(crate) declined: BTreeMap<NodeId, Time>,
    pub(crate) has_new_decline: bool,
    /// The partitions that nobody serves, and whose claims list this node.
    pub(crate) vacant: BTreeSet<PartitionId>,
}

impl Refills {
    pub(crate) fn new() -> Self {
        Self { retry_delay: DECLINE_RETRY_DELAY, ..Self::default() }
    }

    pub(crate) fn take_new_decline(&mut self) -> bool {
        std::mem::take(&mut self.has_new_decline)
    }
}
