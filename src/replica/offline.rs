//! Tracks the positions of nodes that left the replica set. Later writes are retained for a while, so that a returning
//! node can resume without a full sync.

use std::time::Duration;

use super::log::Log;
use crate::types::{NodeName, Time, Version};

#[derive(Debug, Clone, PartialEq, Eq)]
struct OfflineReplica {
    /// `None` stands for any replica from the previous owner's epoch, including that owner.
    node: Option<NodeName>,
    position: Version,
    /// When to stop retaining writes for the node. `None` until the next call to `expire`, which knows the time.
    return_deadline: Option<Time>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct OfflineReplicas {
    replicas: Vec<OfflineReplica>,
}

impl OfflineReplicas {
    /// Records that a node left at version `position`, replacing any earlier record for it.
    pub(super) fn record_departure(&mut self, node: Option<NodeName>, position: Version) {
        self.replicas.retain(|replica| replica.node != node);
        self.replicas.push(OfflineReplica { node, position, return_deadline: None });
    }

    /// Forgets a node that has returned and caught up.
    pub(super) fn returned(&mut self, node: &NodeName) {
        self.replicas.retain(|replica| replica.node.as_ref() != Some(node));
    }

    pub(super) fn clear(&mut self) {
        self.replicas.clear();
    }

    /// Removes the nodes that have not returned within `delay`, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Time, delay: Duration) -> bool {
        let count_before = self.replicas.len();
        self.replicas.iter_mut().for_each(|replica| _ = replica.return_deadline.get_or_insert(now + delay));
        self.replicas.retain(|replica| replica.return_deadline.is_none_or(|deadline| now < deadline));

        self.replicas.len() != count_before
    }

    /// The earliest return deadline.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.replicas.iter().filter_map(|replica| replica.return_deadline).min()
    }

    /// The version after which the log must be retained for these nodes.
    pub(super) fn retain_after(&self, log: &Log) -> Option<Version> {
        self.replicas.iter().map(|replica| replica.position).filter(|position| log.contains(*position)).min()
    }
}
