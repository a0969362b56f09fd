//! Per-node latency estimates, measured on ordinary requests and used to choose the nearest replica for a read.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::types::{NodeId, Time};

/// Older measurements are discarded, so that the node is probed again.
const SAMPLE_TTL: Duration = Duration::from_secs(10);
/// A new sample has weight `1 / WEIGHT` in the moving average, which damps a single slow response.
const WEIGHT: u32 = 4;

#[derive(Debug, Default)]
pub(in crate::rpc) struct LatencyTracker(Mutex<HashMap<NodeId, LatencyEstimate, foldhash::fast::RandomState>>);

#[derive(Debug, Clone, Copy)]
struct LatencyEstimate {
    latency: Duration,
    at: Time,
}

impl LatencyTracker {
    /// Records the latency of a response.
    pub(in crate::rpc) fn record(&self, node: &NodeId, sent_at: Time, now: Time) {
        let took = now.since(sent_at);
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match all.get_mut(node) {
            Some(known) if now.since(known.at) <= SAMPLE_TTL => {
                *known = LatencyEstimate { latency: (known.latency * (WEIGHT - 1) + took) / WEIGHT, at: now };
            }
            Some(known) => *known = LatencyEstimate { latency: took, at: now },
            None => {
                // Prune stale entries, such as those of nodes that have left.
                all.retain(|_, known| now.since(known.at) <= SAMPLE_TTL);
                all.insert(node.clone(), LatencyEstimate { latency: took, at: now });
            }
        }
    }

    /// The node with the lowest latency. A node without a recent measurement is preferred, so that it gets one.
    pub(in crate::rpc) fn nearest<'n>(&self, nodes: &'n [NodeId], now: Time) -> Option<&'n NodeId> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let took = |node: &&NodeId| match all.get(*node) {
            Some(known) if now.since(known.at) <= SAMPLE_TTL => known.latency,
            _ => Duration::ZERO,
        };
        nodes.iter().min_by_key(took)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::types::{Incarnation, NodeName};

    #[test]
    fn the_fastest_node_is_nearest_and_unmeasured_nodes_are_probed() {
        let node = |name: &str| NodeId {
            node: NodeName::new(name).unwrap(),
            incarnation: Incarnation { start: 1, id: Uuid::nil() },
        };
        let (nodes, nearness) = ([node("far"), node("near")], LatencyTracker::default());
        let at = |millis| Time::ZERO + Duration::from_millis(millis);
        assert_eq!(nearness.nearest(&nodes, at(0)), Some(&nodes[0]), "nobody is known");
        nearness.record(&nodes[0], at(0), at(20));
        assert_eq!(nearness.nearest(&nodes, at(20)), Some(&nodes[1]), "it was not tried yet");
        nearness.record(&nodes[1], at(20), at(22));
        nearness.record(&nodes[1], at(30), at(60));
        assert_eq!(nearness.nearest(&nodes, at(60)), Some(&nodes[1]), "once it was slow");
        nearness.record(&nodes[1], at(9_000), at(9_002));
        assert_eq!(nearness.nearest(&nodes, at(10_500)), Some(&nodes[0]), "asked last long ago");
    }
}
