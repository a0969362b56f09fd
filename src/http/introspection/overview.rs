//! The bodies of `/v1/overview` and `/v1/history`. Both come from this node's memory, so polling them costs other nodes
//! nothing, and works during an outage.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::bodies::to_json;
use super::verdict::{HealthEvidence, HealthVerdict};
use crate::health::{Alert, HealthReport, NodeLoad};
use crate::node::{LossWait, MemberStatus, PartitionStatus, Ring, Status};
use crate::types::{Epoch, NodeName, PartitionId, ReplicationSettings};

const HOT_KEYS_MAX: usize = 10;

#[derive(Serialize)]
struct OverviewBody<'a> {
    ring: &'a str,
    node: &'a NodeName,
    service: &'static str,
    health: HealthVerdict,
    stale: Option<String>,
    #[serde(flatten)]
    replication: ReplicationSettings,
    default_ttl: Option<f64>,
    sliding: bool,
    alerts: &'a [Alert],
    nodes: Vec<NodeOverview<'a>>,
    hot_keys: Vec<HotKeyOverview<'a>>,
    partitions: Vec<PartitionOverview<'a>>,
}

#[derive(Serialize)]
struct NodeOverview<'a> {
    #[serde(flatten)]
    member: &'a MemberStatus,
    cordoned: bool,
    load: Option<&'a NodeLoad>,
    activity: Option<ActivityOverview>,
}

#[derive(Serialize)]
struct ActivityOverview {
    requests_per_second: f64,
    resident_bytes: Option<u64>,
    entry_bytes: u64,
    lease_margin_seconds: Option<f64>,
}

#[derive(Serialize)]
struct HotKeyOverview<'a> {
    key: &'a str,
    truncated: bool,
    per_second: u64,
    node: &'a NodeName,
}

/// Omits the fields that rarely apply, because there may be thousands of partitions.
#[derive(Serialize)]
struct PartitionOverview<'a> {
    partition: PartitionId,
    owner: Option<&'a NodeName>,
    epoch: Epoch,
    served: bool,
    in_sync: &'a [NodeName],
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    under_replicated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    moving_to: Option<&'a NodeName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waits: Option<&'a LossWait>,
}

impl<'a> PartitionOverview<'a> {
    fn new(status: &Status, partition: &'a PartitionStatus, moves: &'a BTreeMap<PartitionId, NodeName>) -> Self {
        Self {
            partition: partition.partition,
            owner: partition.owner.as_ref(),
            epoch: partition.epoch,
            served: status.is_served(partition),
            in_sync: &partition.replicas,
            under_replicated: partition.under_replicated,
            moving_to: moves.get(&partition.partition),
            waits: partition.waits.as_ref(),
        }
    }
}

struct ReportingMember<'a> {
    member: &'a MemberStatus,
    report_age: Option<Duration>,
    /// `None` if it has expired or the node has gone.
    report: Option<HealthReport>,
}

impl<'a> ReportingMember<'a> {
    fn new(ring: &Ring, member: &'a MemberStatus) -> Self {
        let (board, now) = ring.health_board();
        let (report_age, report) = board.last_report(&member.node, now).unzip();
        Self {
            member,
            report_age,
            report: report.flatten().filter(|_| !matches!(member.state, "left" | "unreachable")),
        }
    }

    fn overview(&self, cordoned: bool) -> NodeOverview<'_> {
        let report = self.report.as_ref();
        let activity = report.and_then(|report| report.activity.as_ref()).map(|activity| ActivityOverview {
            requests_per_second: activity.requests_per_second(),
            resident_bytes: activity.resident_bytes,
            entry_bytes: activity.entry_bytes,
            lease_margin_seconds: activity.lease_margin_seconds,
        });
        NodeOverview { member: self.member, cordoned, load: report.map(|report| &report.load), activity }
    }

    fn hot_keys(&self) -> impl Iterator<Item = HotKeyOverview<'_>> {
        let keys = self.report.iter().flat_map(|report| &report.activity).flat_map(|activity| &activity.hot_keys);
        let node = &self.member.node;
        keys.map(move |hot| HotKeyOverview {
            key: &hot.key,
            truncated: hot.truncated,
            per_second: hot.per_second,
            node,
        })
    }
}

/// Makes two distinctions that an operator needs and `/ring` does not make.
fn refine(ring: &Ring, mut status: Status) -> Status {
    let (board, now) = ring.health_board();
    for member in status.members.iter_mut().filter(|member| matches!(member.state, "unreachable" | "joining")) {
        if board.last_report(&member.node, now).and_then(|(_, report)| report).is_some_and(|report| report.is_withdrawn)
        {
            member.state = "withdrawn";
        }
    }
    // A small ring expects one replica per serving node. Here, the replica of a failed node counts as missing.
    let expected_nodes =
        status.members.iter().filter(|member| matches!(member.state, "active" | "unreachable")).count();
    let wanted = status.rules.replicas.get().min(expected_nodes);
    for partition in &mut status.partitions {
        partition.under_replicated = wanted > 1 && (partition.under_replicated || partition.replicas.len() < wanted);
    }
    status
}

pub(in crate::http) fn overview(ring: &Ring, status: Status, service: &'static str, reaches_nats: bool) -> String {
    let status = &refine(ring, status);
    let (moves, config, mut alerts) = (ring.planned_moves(status), ring.config(), ring.health().alerts);
    alerts.retain(Alert::is_active);
    let members = Vec::from_iter(status.members.iter().map(|member| ReportingMember::new(ring, member)));
    let unreachable = members.iter().filter(|node| node.member.state == "unreachable");
    let unreachable = unreachable.map(|node| (&node.member.node, node.report_age)).collect();
    let evidence = HealthEvidence {
        status,
        reaches_nats,
        active_alerts: &alerts,
        unreachable,
        moves: moves.len(),
        is_paused: config.paused,
    };
    let mut hot_keys = Vec::from_iter(members.iter().flat_map(ReportingMember::hot_keys));
    hot_keys.sort_by_key(|hot| Reverse(hot.per_second));
    hot_keys.truncate(HOT_KEYS_MAX);
    to_json(&OverviewBody {
        ring: status.ring.as_str(),
        node: &status.node,
        service,
        health: evidence.verdict(),
        stale: evidence.staleness(),
        replication: status.rules,
        default_ttl: config.default_ttl_ms.map(|ms| ms as f64 / 1000.0),
        sliding: config.sliding && config.default_ttl_ms.is_some(),
        alerts: &alerts,
        nodes: members.iter().map(|node| node.overview(config.cordoned.contains(&node.member.node))).collect(),
        hot_keys,
        partitions: status
            .partitions
            .iter()
            .map(|partition| PartitionOverview::new(status, partition, &moves))
            .collect(),
    })
}

pub(in crate::http) fn history(ring: &Ring) -> String {
    let (board, now) = ring.health_board();
    to_json(&BTreeMap::from([("samples", board.history(now))]))
}
