//! Combines the nodes' status: replica syncs in flight, suspension, and partitions that wait for a lost replica.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::node_reports::query_live;
use super::types::Overview;
use crate::rpc::Bus;
use crate::rpc::status::{CatchUpProgress, LISTED_MAX, StatusAnswer, Suspended, WaitingPartition};
use crate::types::{NodeName, PartitionId, RingName, SharedSort};

/// A node whose lease has expired but that has not been evicted.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct SuspendedNode {
    /// Node name.
    pub node: NodeName,
    /// Its behaviour while suspended.
    #[serde(flatten)]
    pub suspended: Suspended,
}

/// The combined status reports of the live nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct NodeReports {
    /// Replica syncs in flight.
    pub copies_under_way: CatchUpProgress,
    /// Suspended nodes.
    pub suspended: Vec<SuspendedNode>,
    /// Number of partitions that are waiting after losing all replicas.
    pub waiting_partitions: usize,
    /// The lowest-numbered waiting partitions.
    pub waiting: Vec<WaitingPartition>,
    /// Live nodes that did not respond.
    pub silent: Vec<NodeName>,
}

impl NodeReports {
    fn from_responses(responses: Vec<(NodeName, Option<StatusAnswer>)>) -> Self {
        let mut combined = Self::default();
        let mut syncs = Vec::new();
        let mut waiting = BTreeMap::<PartitionId, WaitingPartition>::new();

        for (node, response) in responses {
            let Some(response) = response else {
                combined.silent.push(node);
                continue;
            };

            combined.suspended.extend(response.suspended.map(|suspended| SuspendedNode { node, suspended }));

            // Every node counts the waiting partitions of the whole ring, some with a delay, so take the maximum and
            // not the sum.
            combined.waiting_partitions = combined.waiting_partitions.max(response.waiting_partitions);
            waiting.extend(response.waiting.into_iter().map(|entry| (entry.partition, entry)));
            syncs.push(response.copies_under_way);
        }

        combined.copies_under_way = CatchUpProgress::merge(syncs, LISTED_MAX);
        combined.waiting = waiting.into_values().collect();
        combined.silent.sort();
        combined.suspended.shared_sort_by(|a, b| a.node.cmp(&b.node));

        combined
    }
}

/// Queries the live nodes of `overview` concurrently, each for a second at most.
pub(super) async fn collect(bus: &dyn Bus, ring: &RingName, timeout: Duration, overview: &Overview) -> NodeReports {
    NodeReports::from_responses(query_live(bus, ring, timeout, overview).await)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::rpc::status::LossWait;

    #[test]
    fn combined_status_deduplicates_partitions_and_lists_silent_nodes() {
        let name = |text: &str| NodeName::new(text).unwrap();
        let waiting = |partition| WaitingPartition {
            partition: PartitionId::new(partition),
            waits: LossWait::until_empty_start(vec![name("x")], 7.5),
        };

        let response = |node: &str, suspended, partitions: &[u16]| StatusAnswer {
            node: name(node),
            start: 1,
            phase: "active".to_owned(),
            not_ready: None,
            suspended,
            copies_under_way: CatchUpProgress { learners: 2, ..CatchUpProgress::default() },
            waiting_partitions: partitions.len(),
            waiting: partitions.iter().copied().map(waiting).collect(),
        };

        let suspended = Suspended { serves_with_copies: true, remaining_seconds: 3.0 };
        let reports = NodeReports::from_responses(vec![
            (name("c"), None),
            (name("b"), Some(response("b", Some(suspended), &[4, 9]))),
            (name("a"), Some(response("a", None, &[4]))),
        ]);

        assert_eq!(reports.silent, [name("c")]);
        assert_eq!(reports.suspended, [SuspendedNode { node: name("b"), suspended }]);
        assert_eq!((reports.waiting_partitions, reports.waiting.len(), reports.copies_under_way.learners), (2, 2, 4));
    }
}
