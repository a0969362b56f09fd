//! Checks that a node can yield without loss: each of its partitions has another replica on a node that works.
//!
//! The data connection may be useless by now, so the check uses the heartbeat connection, and only small messages.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use crate::connect::Connection;
use crate::rpc::wire::peer_probe::{PeerReport, witness_probe};
use crate::types::{NodeId, RingName};

/// Few enough that the requests, and the responses, fit in one packet.
const CONCURRENT_PROBES: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// Whether each of `sets` has a member that works. The caller sets the time limit.
pub(super) async fn has_successors(heartbeat: &Connection, ring: &RingName, mut sets: Vec<Vec<NodeId>>) -> bool {
    while let Some(set) = sets.iter().min_by_key(|set| set.len()) {
        let candidates = Vec::from_iter(set.iter().take(CONCURRENT_PROBES).cloned());
        if candidates.is_empty() {
            return false;
        }

        let results = join_all(candidates.iter().map(|node| works(heartbeat, ring, node))).await;
        for (node, works) in candidates.iter().zip(results) {
            if works {
                sets.retain(|set| !set.contains(node));
            } else {
                sets.iter_mut().for_each(|set| set.retain(|member| member != node));
            }
        }
    }

    true
}

/// As its own witness, the node must pass a large message to its server and back.
async fn works(heartbeat: &Connection, ring: &RingName, node: &NodeId) -> bool {
    let response = timeout(PROBE_TIMEOUT, heartbeat.probe(&witness_probe(ring, node, node))).await;
    response.ok().as_ref().and_then(PeerReport::decode).is_some_and(|report| !report.is_cut_off)
}
