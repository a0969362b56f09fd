//! Per-node latency estimates, measured on ordinary requests and used to choose the nearest replica for a read.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::types::{NodeId, Time};

/// Older measurements are discarded, so that the node is probed again.
const SAMPLE_TTL: Duration = Duration::from_secs(10);
/// A new sample has weight `1 / SMOOTHING` in the moving average, which damps a single slow response.
const SMOOTHING: u32 = 4;

/// An exponential moving average of the response time of each node.
#[derive(Debug, Default)]
pub(in crate::rpc) struct LatencyTracker(Mutex<HashMap<NodeId, LatencyEstimate, foldhash::fast::RandomState>>);

#[derive(Debug, Clone, Copy)]
struct LatencyEstimate {
    latency: Duration,
    measured_at: Time,
}

impl LatencyTracker {
    /// Records the latency of a response.
    pub(in crate::rpc) fn record(&self, node: &NodeId, sent_at: Time, now: Time) {
        let latency = now.since(sent_at);
        let mut estimates = self.0.lock();
        match estimates.get_mut(node) {
            Some(estimate) if now.since(estimate.measured_at) <= SAMPLE_TTL => {
                *estimate = LatencyEstimate {
                    latency: (estimate.latency * (SMOOTHING - 1) + latency) / SMOOTHING,
                    measured_at: now,
                };
            }
            Some(estimate) => *estimate = LatencyEstimate { latency, measured_at: now },
            None => {
                // Prune stale entries, such as those of nodes that have left.
                estimates.retain(|_, estimate| now.since(estimate.measured_at) <= SAMPLE_TTL);
                estimates.insert(node.clone(), LatencyEstimate { latency, measured_at: now });
            }
        }
    }

    /// The node with the lowest latency. A node without a recent measurement is preferred, so that it gets one.
    pub(in crate::rpc) fn nearest<'n>(&self, nodes: &'n [NodeId], now: Time) -> Option<&'n NodeId> {
        let estimates = self.0.lock();
        let latency = |node: &&NodeId| match estimates.get(*node) {
            Some(estimate) if now.since(estimate.measured_at) <= SAMPLE_TTL => estimate.latency,
            _ => Duration::ZERO,
        };

        nodes.iter().min_by_key(latency)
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

        let nodes = [node("far"), node("near")];
        let tracker = LatencyTracker::default();
        let at = |millis| Time::ZERO + Duration::from_millis(millis);
        assert_eq!(tracker.nearest(&nodes, at(0)), Some(&nodes[0]), "no node is measured");

        tracker.record(&nodes[0], at(0), at(20));
        assert_eq!(tracker.nearest(&nodes, at(20)), Some(&nodes[1]), "an unmeasured node is probed");

        tracker.record(&nodes[1], at(20), at(22));
        tracker.record(&nodes[1], at(30), at(60));
        assert_eq!(tracker.nearest(&nodes, at(60)), Some(&nodes[1]), "one slow response is damped");

        tracker.record(&nodes[1], at(9_000), at(9_002));
        assert_eq!(tracker.nearest(&nodes, at(10_500)), Some(&nodes[0]), "an old measurement is discarded");
    }
}
