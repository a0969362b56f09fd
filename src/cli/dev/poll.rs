//! Polls a node's `/stats`, `/ring` and `/metrics` for its status and its view of the ring.

use std::net::SocketAddr;
use std::str;

use serde::Deserialize;

use crate::cli::common::http_client::{HttpResponse, NodeHttpClient};
use crate::rpc::status::{LearnerStatus, LossWait, Suspended};

/// Result of polling one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PolledStatus {
    /// Reason why the node is not ready; `None` if it is ready.
    pub(super) not_ready: Option<String>,
    /// `joining`, `active`, `suspended`, `draining`, `left`.
    pub(super) phase: String,
    /// The ring's replication factor.
    pub(super) replicas: usize,
    pub(super) partitions: Vec<PolledPartition>,
    pub(super) moves: Vec<PolledMove>,
    /// Present only while the node is suspended.
    pub(super) suspended: Option<Suspended>,
    /// Requests executed or rejected since the node started.
    pub(super) requests: u64,
}

impl PolledStatus {
    /// Whether every partition has as many in-sync replicas as a ring of this many nodes can give it.
    pub(super) fn is_replicated(&self, nodes: usize) -> bool {
        self.partitions.iter().all(|partition| partition.in_sync.len() >= self.replicas.min(nodes))
    }
}

/// One partition, as that node sees it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub(super) struct PolledPartition {
    pub(super) owner: Option<String>,
    pub(super) epoch: u64,
    /// `unowned`, `starting`, `serving`, `moving` or `orphaned`.
    pub(super) state: String,
    /// Including the owner.
    #[serde(default)]
    pub(super) in_sync: Vec<String>,
    /// Replicas that are catching up. Reported only by the owner.
    #[serde(default)]
    pub(super) learners: Vec<LearnerStatus>,
    /// Present if the partition has lost all replicas and is waiting for one to return.
    pub(super) waits: Option<LossWait>,
}

/// An outgoing handoff in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(super) struct PolledMove {
    pub(super) partition: u32,
    pub(super) to: String,
}

/// The fields of `/stats` that `dev` uses.
#[derive(Deserialize)]
struct PolledStats {
    node: PolledNodeStats,
    ring: PolledRingStats,
}

#[derive(Deserialize)]
struct PolledNodeStats {
    phase: String,
    not_ready: Option<String>,
    suspended: Option<Suspended>,
}

#[derive(Deserialize)]
struct PolledRingStats {
    moves: Vec<PolledMove>,
}

/// The fields of `/ring` that `dev` uses.
#[derive(Deserialize)]
struct PolledRing {
    #[serde(default)]
    replicas: usize,
    partitions: Vec<PolledPartition>,
}

/// Polls a node once.
pub(super) async fn poll(http: &NodeHttpClient, node: SocketAddr) -> Result<PolledStatus, String> {
    let PolledStats { node: node_stats, ring } = parse(&http.get(node, "/stats").await?)?;
    let PolledRing { replicas, partitions } = parse(&http.get(node, "/ring").await?)?;
    let metrics = http.get(node, "/metrics").await?;
    let requests = str::from_utf8(&metrics.body).map_or(0, count_requests);
    let PolledNodeStats { phase, not_ready, suspended } = node_stats;

    Ok(PolledStatus { not_ready, phase, replicas, partitions, moves: ring.moves, suspended, requests })
}

fn parse<'a, T: Deserialize<'a>>(response: &'a HttpResponse) -> Result<T, String> {
    if response.status != 200 {
        return Err(format!("HTTP {}", response.status));
    }

    serde_json::from_slice(&response.body).map_err(|error| error.to_string())
}

/// Sums the request counters over all operations and outcomes.
fn count_requests(metrics: &str) -> u64 {
    let counters = metrics.lines().filter(|line| line.starts_with("nats_ring_requests_total"));
    counters.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_summed_over_operations_and_outcomes() {
        let text = "# TYPE nats_ring_requests counter\nnats_ring_requests_total{operation=\"get\",outcome=\"ok\"} 7\n\
                    nats_ring_requests_total{operation=\"set\",outcome=\"ok\"} 5\nnats_ring_ready 1\n# EOF\n";
        assert_eq!(count_requests(text), 12);
    }

    #[test]
    fn unknown_fields_are_ignored_and_http_errors_are_reported() {
        let body =
            r#"{"version":3,"partitions":[{"partition":0,"owner":null,"epoch":0,"state":"unowned"}],"nodes":[]}"#;
        let ring: PolledRing = parse(&HttpResponse { status: 200, body: body.into() }).unwrap();
        assert_eq!(ring.partitions, [PolledPartition { state: "unowned".into(), ..PolledPartition::default() }]);
        assert_eq!(
            parse::<PolledRing>(&HttpResponse { status: 503, body: body.into() }).err(),
            Some("HTTP 503".to_owned())
        );
    }
}
