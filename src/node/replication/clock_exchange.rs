//! Asks other nodes for the boot clocks that they know, which `persistence::boot_clocks` keeps.

use std::time::Duration;

use futures::future::join_all;

use super::wire::{RecoveryRequest, RecoveryResponse, decode_recovery_response, encode_recovery};
use crate::node::base::NodeParts;
use crate::node::persistence::{BootClocks, ClockReading};
use crate::rpc::Headers;
use crate::rpc::subject::{self, Intent};
use crate::types::NodeId;

/// A response that takes longer is ignored, because its delay would add to the deadlines of a node that reboots.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// Returns the peers that have responded.
pub(in crate::node) async fn learn_clocks(parts: &NodeParts, clocks: &BootClocks, peers: Vec<NodeId>) -> Vec<NodeId> {
    let learn_from = async |peer: NodeId| {
        clocks.learn(&peer.node, request_readings(parts, &peer).await?);
        tracing::debug!("learned the boot clock of {}", peer.node);

        Some(peer)
    };

    join_all(peers.into_iter().map(learn_from)).await.into_iter().flatten().collect()
}

async fn request_readings(parts: &NodeParts, peer: &NodeId) -> Option<Vec<ClockReading>> {
    let request = encode_recovery(&RecoveryRequest::ReadClocks).ok()?;
    let subject = Intent::Copy.at(&subject::node(&parts.ring, peer));

    let sent_at = parts.clock.now();
    let response = parts.bus.request(&subject, Headers::new(), request, ROUND_TRIP_MAX).await.ok()?;

    // A process that was frozen finds the response before it notices the timeout.
    let is_timely = parts.clock.now().since(sent_at) <= ROUND_TRIP_MAX;

    match decode_recovery_response(&response.payload) {
        Ok(RecoveryResponse::Clocks(readings)) if is_timely => Some(readings),
        _ => None,
    }
}
