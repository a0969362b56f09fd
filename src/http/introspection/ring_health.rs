//! Collects the evidence for the ring's health verdict from one node's view.

use std::collections::BTreeMap;
use std::time::Duration;

use super::bodies;
use super::view::NodeView;
use crate::health::{AlertKind, HealthEvidence, HealthReport, HealthVerdict, expected_replicas};
use crate::node::{PartitionState, Phase, Ring, Status};
use crate::types::NodeName;

const NATS_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(in crate::http) struct RingHealth {
    pub(in crate::http) verdict: HealthVerdict,
    /// With distinctions that `/ring` does not make: a withdrawn node has not failed, the replica of a failed node is
    /// missing even in a small ring, and another node may be suspended.
    pub(in crate::http) status: Status,
    /// Why this node's view may be out of date, if it may be.
    pub(super) staleness: Option<String>,
}

impl RingHealth {
    pub(in crate::http) async fn observe(view: &dyn NodeView, mut status: Status) -> Self {
        if let Some(ring) = view.ring_handle() {
            mark_withdrawn_nodes(ring, &mut status);
            mark_partitions_of_suspended_nodes(ring, &mut status);
        }
        mark_missing_replicas(&mut status);

        if let Some(reason) = nats_failure(view, &status).await.or_else(|| lack_of_view(&status)) {
            return Self { verdict: HealthVerdict::unavailable(reason.clone()), status, staleness: Some(reason) };
        }

        let staleness = status.suspended.map(|_| format!("{} cannot renew its lease in JetStream", status.node));
        Self { verdict: judge(view, &status), status, staleness }
    }
}

/// Why this node cannot see the ring, although it reaches NATS.
fn lack_of_view(status: &Status) -> Option<String> {
    let has_metadata = !status.partitions.is_empty() && !status.members.is_empty();

    match status.phase {
        Phase::Left => Some(format!("{} has left the ring", status.node)),
        _ if !has_metadata => Some("this node does not know the ring's partitions yet".to_owned()),
        _ => None,
    }
}

/// The number of served partitions that reject requests at the ring's consistency level.
pub(in crate::http) fn below_consistency(status: &Status) -> usize {
    let needed = status.rules.consistency.replicas_needed(status.rules.replicas.get());
    let served = status.partitions.iter().filter(|partition| status.is_served(partition));

    // A served partition has at least its owner's replica.
    served.filter(|partition| partition.replicas.len().max(1) < needed).count()
}

fn judge(view: &dyn NodeView, status: &Status) -> HealthVerdict {
    let ring = view.ring_handle();
    let report = |node| ring.map(Ring::health_board).and_then(|(board, now)| board.fresh_report(node, now));
    let serving = nodes_in(status, &["active", "draining"]);
    let suspended = serving.iter().copied().filter(|node| is_suspended(status, node, report(*node).as_ref())).collect();

    // The verdict counts the network faults only of nodes that serve, but requests through this one fail too.
    let alerts = view.health().alerts;
    let is_outside = !serving.contains(&&status.node);
    let faults = alerts.iter().filter(|alert| alert.is_active() && alert.name == AlertKind::NetworkFault.name());
    let own_fault = faults.filter(|alert| is_outside && alert.node.as_ref() == Some(&status.node));
    let mut request_failures = Vec::from_iter(own_fault.map(|alert| format!("{}: {}", status.node, alert.detail)));
    request_failures.extend(ring.and_then(Ring::describe_dispute));

    let evidence = HealthEvidence {
        partitions: status.partitions.len(),
        unserved: bodies::unserved(status).count(),
        below_consistency: below_consistency(status),
        missing_replicas: status.under_replicated(),
        moving: ring.map_or(0, |ring| ring.planned_moves(status).len()),
        consistency: status.rules.consistency,
        configured_replicas: status.rules.replicas.get(),
        is_paused: ring.is_some_and(|ring| ring.config().paused),
        serving,
        failed: nodes_in(status, &["unreachable"]),
        suspended,
        awaited: status.places_kept.iter().map(|reservation| &reservation.node).collect(),
        alerts: &alerts,
        request_failures,
    };

    evidence.verdict()
}

/// A half-open or very slow connection looks like a working one, so a node without a valid lease probes it.
async fn nats_failure(view: &dyn NodeView, status: &Status) -> Option<String> {
    let bus = view.ring_handle()?.bus();
    if !bus.is_connected() {
        return Some(format!("{} cannot reach NATS", status.node));
    }

    let has_lease = matches!(status.phase, Phase::Active | Phase::Draining);
    let responds = has_lease || matches!(tokio::time::timeout(NATS_PROBE_TIMEOUT, bus.flush()).await, Ok(Ok(())));
    (!responds).then(|| format!("{} cannot reach NATS within {NATS_PROBE_TIMEOUT:?}", status.node))
}

/// A node knows the state of its own lease, and learns that of the others from their reports.
pub(super) fn is_suspended(status: &Status, node: &NodeName, report: Option<&HealthReport>) -> bool {
    if *node == status.node {
        return status.suspended.is_some();
    }

    let activity = report.and_then(|report| report.activity.as_ref());
    activity.and_then(|activity| activity.lease_margin_seconds).is_some_and(|margin| margin <= 0.0)
}

fn nodes_in<'a>(status: &'a Status, states: &[&str]) -> Vec<&'a NodeName> {
    status.members.iter().filter(|member| states.contains(&member.state)).map(|member| &member.node).collect()
}

fn mark_withdrawn_nodes(ring: &Ring, status: &mut Status) {
    let (board, now) = ring.health_board();

    for member in status.members.iter_mut().filter(|member| matches!(member.state, "unreachable" | "joining")) {
        if board.fresh_report(&member.node, now).is_some_and(|report| report.is_withdrawn) {
            member.state = "withdrawn";
        }
    }
}

fn mark_partitions_of_suspended_nodes(ring: &Ring, status: &mut Status) {
    let (board, now) = ring.health_board();
    let others = status.members.iter().map(|member| &member.node).filter(|node| **node != status.node);
    let reports = others.filter_map(|node| Some((node.clone(), board.fresh_report(node, now)?)));
    let suspended = BTreeMap::from_iter(reports.filter(|(node, report)| is_suspended(status, node, Some(report))));

    for partition in &mut status.partitions {
        let Some(report) = partition.owner.as_ref().and_then(|owner| suspended.get(owner)) else { continue };

        // A suspended node needs the confirmation of a follower.
        if report.has_stopped_serving || partition.replicas.len() <= 1 {
            partition.state = PartitionState::Orphaned;
        }
    }
}

fn mark_missing_replicas(status: &mut Status) {
    let active = nodes_in(status, &["active"]).len();
    let failed = nodes_in(status, &["unreachable"]).len();
    let expected = expected_replicas(status.rules.replicas.get(), active, failed);

    for partition in &mut status.partitions {
        partition.under_replicated =
            expected > 1 && (partition.under_replicated || partition.replicas.len() < expected);
    }
}
