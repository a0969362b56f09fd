//! Queries each live node for state that is not in the bucket: replica syncs in flight, suspension, and partitions that
//! wait for a lost replica.
//!
//! A node that does not respond in time (frozen, isolated or running an older version) is only listed as silent.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use serde::Serialize;

use super::answers::{NodeOverview, Overview};
use super::{Admin, AdminError};
use crate::coord::AnsweringStream;
use crate::rpc::status::{CopiesUnderWay, LISTED_MAX, StatusAnswer, Suspended, Waiting};
use crate::rpc::subject::{self, Intent};
use crate::types::{NodeName, PartitionId};

/// Short, because nodes serve the status from memory.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_QUERIES: usize = 64;

/// A node whose lease has expired but that has not been evicted.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct SuspendedNode {
    /// Node name.
    pub node: NodeName,
    /// Its behaviour while suspended.
    #[serde(flatten)]
    pub suspended: Suspended,
}

/// The combined status reports of the live nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Told {
    /// Replica syncs in flight.
    pub copies_under_way: CopiesUnderWay,
    /// Suspended nodes.
    pub suspended: Vec<SuspendedNode>,
    /// Number of partitions that are waiting after losing all replicas.
    pub waiting_partitions: usize,
    /// The lowest-numbered waiting partitions.
    pub waiting: Vec<Waiting>,
    /// Live nodes that did not respond.
    pub silent: Vec<NodeName>,
}

impl Told {
    fn from_responses(responses: Vec<(NodeName, Option<StatusAnswer>)>) -> Self {
        let mut combined = Self::default();
        let (mut copies, mut waiting) = (Vec::new(), BTreeMap::<PartitionId, Waiting>::new());
        for (node, answer) in responses {
            let Some(answer) = answer else {
                combined.silent.push(node);
                continue;
            };
            combined.suspended.extend(answer.suspended.map(|suspended| SuspendedNode { node, suspended }));
            // Every node reports on the whole ring, some with a delay, so take the maximum and not the sum.
            combined.waiting_partitions = combined.waiting_partitions.max(answer.waiting_partitions);
            waiting.extend(answer.waiting.into_iter().map(|one| (one.partition, one)));
            copies.push(answer.copies_under_way);
        }
        combined.copies_under_way = CopiesUnderWay::together(copies, LISTED_MAX);
        combined.waiting = waiting.into_values().collect();
        combined.silent.sort();
        combined.suspended.sort_by(|a, b| a.node.cmp(&b.node));
        combined
    }
}

impl Admin {
    /// Finds a JetStream stream that captures these operations' subjects and replies in place of the nodes. Returns
    /// `None` if there is none or the lookup fails, for example for lack of permission.
    pub async fn answering_stream(&self, operations: &[&str]) -> Option<AnsweringStream> {
        let found = self.store.answering_stream(&subject::all(&self.ring, operations)).await;
        found.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot check for streams that capture the ring's subjects");
            None
        })
    }

    /// Queries the status of every live node in `overview`. Nodes that do not respond within a second are listed as
    /// silent.
    pub async fn ask_nodes(&self, overview: &Overview) -> Told {
        let live: Vec<NodeOverview> = overview.nodes.iter().filter(|node| node.state.is_live()).cloned().collect();
        let queries = live.into_iter().map(|node| self.query_node(node));
        Told::from_responses(futures::stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await)
    }

    async fn query_node(&self, node: NodeOverview) -> (NodeName, Option<StatusAnswer>) {
        let to = subject::node_start(&self.ring, &node.node, &node.incarnation);
        let subject = Intent::Status.at(&to);
        let answer = self.bus.request(&subject, Vec::new(), Bytes::new(), STATUS_TIMEOUT.min(self.timeout)).await;
        let failed = |reason| AdminError::NoAnswer { node: node.node.clone(), reason };
        let answer = answer.map_err(|error| failed(error.to_string()));
        let read = answer.and_then(|answer| StatusAnswer::decode(&answer.payload).map_err(failed));
        if let Err(error) = &read {
            tracing::debug!(%error, "node did not report its status");
        }
        (node.node, read.ok())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::rpc::status::Waits;

    #[test]
    fn combined_status_deduplicates_partitions_and_lists_silent_nodes() {
        let name = |text: &str| NodeName::new(text).unwrap();
        let waiting = |partition| Waiting {
            partition: PartitionId::new(partition),
            waits: Waits::until_empty_start(vec![name("x")], 7.5),
        };
        let answer = |node: &str, suspended, partitions: &[u16]| StatusAnswer {
            node: name(node),
            start: 1,
            phase: "active".to_owned(),
            not_ready: None,
            suspended,
            copies_under_way: CopiesUnderWay { learners: 2, ..CopiesUnderWay::default() },
            waiting_partitions: partitions.len(),
            waiting: partitions.iter().copied().map(waiting).collect(),
        };
        let suspended = Suspended { serves_with_copies: true, remaining_seconds: 3.0 };
        let told = Told::from_responses(vec![
            (name("c"), None),
            (name("b"), Some(answer("b", Some(suspended), &[4, 9]))),
            (name("a"), Some(answer("a", None, &[4]))),
        ]);
        assert_eq!(told.silent, [name("c")]);
        assert_eq!(told.suspended, [SuspendedNode { node: name("b"), suspended }]);
        assert_eq!((told.waiting_partitions, told.waiting.len(), told.copies_under_way.learners), (2, 2, 4));
    }
}
