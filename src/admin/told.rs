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
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const ASKED_AT_ONCE: usize = 64;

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
    fn of(answers: Vec<(NodeName, Option<StatusAnswer>)>) -> Self {
        let mut told = Self::default();
        let (mut copies, mut waiting) = (Vec::new(), BTreeMap::<PartitionId, Waiting>::new());
        for (node, answer) in answers {
            let Some(answer) = answer else {
                told.silent.push(node);
                continue;
            };
            told.suspended.extend(answer.suspended.map(|suspended| SuspendedNode { node, suspended }));
            // Every node reports on the whole ring, some with a delay, so take the maximum and not the sum.
            told.waiting_partitions = told.waiting_partitions.max(answer.waiting_partitions);
            waiting.extend(answer.waiting.into_iter().map(|one| (one.partition, one)));
            copies.push(answer.copies_under_way);
        }
        told.copies_under_way = CopiesUnderWay::together(copies, LISTED_MAX);
        told.waiting = waiting.into_values().collect();
        told.silent.sort();
        told.suspended.sort_by(|a, b| a.node.cmp(&b.node));
        told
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
        let asked = live.into_iter().map(|node| self.ask_node(node));
        Told::of(futures::stream::iter(asked).buffer_unordered(ASKED_AT_ONCE).collect().await)
    }

    async fn ask_node(&self, node: NodeOverview) -> (NodeName, Option<StatusAnswer>) {
        let to = subject::node_start(&self.ring, &node.node, &node.incarnation);
        let subject = Intent::Status.at(&to);
        let answer = self.bus.request(&subject, Vec::new(), Bytes::new(), ANSWER_TIMEOUT.min(self.timeout)).await;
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
    fn what_several_nodes_see_counts_once_and_who_is_silent_is_named() {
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
        let told = Told::of(vec![
            (name("c"), None),
            (name("b"), Some(answer("b", Some(suspended), &[4, 9]))),
            (name("a"), Some(answer("a", None, &[4]))),
        ]);
        assert_eq!(told.silent, [name("c")]);
        assert_eq!(told.suspended, [SuspendedNode { node: name("b"), suspended }]);
        assert_eq!((told.waiting_partitions, told.waiting.len(), told.copies_under_way.learners), (2, 2, 4));
    }
}
