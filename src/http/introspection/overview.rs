//! The bodies of `/v1/overview` and `/v1/history`. Both come from this node's memory, so polling them costs other nodes
//! nothing, and works during an outage.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::bodies::to_json;
use super::ring_health::{RingHealth, is_suspended};
use crate::health::{
    Alert, Durability, DurabilityEvidence, HealthReport, HealthVerdict, NodeLoad, RingCapacity, StateOccupancy,
};
use crate::http::protocol::rights::{Principal, Rights};
use crate::node::{LossWait, MemberStatus, PartitionStatus, Ring, Status};
use crate::state::storage_of;
use crate::types::{Epoch, NodeName, PartitionId, ReplicationSettings, SharedSort};

const HOT_KEYS_MAX: usize = 10;
/// Replaces a description that may quote any key.
const HIDDEN_DETAIL: &str = "details need a token for all keys";

#[derive(Serialize)]
struct OverviewBody<'a> {
    ring: &'a str,
    node: &'a NodeName,
    service: &'static str,
    /// The rights of the request's token, if it is a named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<&'a Rights>,
    health: HealthVerdict,
    stale: Option<String>,
    #[serde(flatten)]
    replication: ReplicationSettings,
    #[serde(skip_serializing_if = "Option::is_none")]
    durability: Option<Durability>,
    #[serde(skip_serializing_if = "Option::is_none")]
    capacity: Option<RingCapacity>,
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
    suspended: bool,
    load: Option<&'a NodeLoad>,
    activity: Option<ActivityOverview>,
}

#[derive(Serialize)]
struct ActivityOverview {
    requests_per_second: f64,
    resident_bytes: Option<u64>,
    entry_bytes: u64,
    owned_entries: Option<u64>,
    capacity_bytes: Option<u64>,
    evicted: Option<u64>,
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
    /// `None` if it has expired or the node has gone.
    report: Option<HealthReport>,
}

impl<'a> ReportingMember<'a> {
    fn new(ring: &Ring, member: &'a MemberStatus) -> Self {
        let (board, now) = ring.health_board();
        let report = if has_gone(member) { None } else { board.fresh_report(&member.node, now) };

        Self { member, report }
    }

    fn overview(&self, status: &Status, cordoned: bool) -> NodeOverview<'_> {
        let report = self.report.as_ref();
        let activity = report.and_then(|report| report.activity.as_ref()).map(|activity| ActivityOverview {
            requests_per_second: activity.requests_per_second(),
            resident_bytes: activity.resident_bytes,
            entry_bytes: activity.entry_bytes,
            owned_entries: activity.cache.map(|cache| cache.owned_entries),
            capacity_bytes: activity.cache.map(|cache| cache.capacity_bytes),
            evicted: activity.cache.map(|cache| cache.evicted),
            lease_margin_seconds: activity.lease_margin_seconds,
        });
        let suspended = is_suspended(status, &self.member.node, report);

        NodeOverview { member: self.member, cordoned, suspended, load: report.map(|report| &report.load), activity }
    }

    fn occupancy(&self) -> Option<&StateOccupancy> {
        self.report.as_ref()?.load.state.as_ref()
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

pub(in crate::http) fn overview(
    ring: &Ring,
    health: RingHealth,
    service: &'static str,
    principal: &Principal,
) -> String {
    let status = &health.status;
    let moves = ring.planned_moves(status);
    let config = ring.config();
    let mut alerts = ring.health().alerts;

    alerts.retain(Alert::is_active);
    let mut members = Vec::from_iter(status.members.iter().map(|member| ReportingMember::new(ring, member)));

    if !principal.has_all_keys() {
        hide_details(&mut alerts, &mut members);
    }

    let mut hot_keys = Vec::from_iter(members.iter().flat_map(ReportingMember::hot_keys));

    hot_keys.retain(|hot| principal.has_key(hot.key.as_bytes()));
    hot_keys.shared_sort_by_key(|hot| Reverse(hot.per_second));
    hot_keys.truncate(HOT_KEYS_MAX);
    to_json(&OverviewBody {
        ring: status.ring.as_str(),
        node: &status.node,
        service,
        token: principal.rights(),
        health: health.verdict,
        stale: health.staleness,
        replication: status.rules,
        durability: durability_of(ring, status, &alerts),
        capacity: RingCapacity::of(members.iter().filter_map(ReportingMember::occupancy), status.partitions.len()),
        default_ttl: config.default_ttl_ms.map(|ms| ms as f64 / 1000.0),
        sliding: config.sliding && config.default_ttl_ms.is_some(),
        alerts: &alerts,
        nodes: members.iter().map(|node| node.overview(status, config.cordoned.contains(&node.member.node))).collect(),
        hot_keys,
        partitions: status
            .partitions
            .iter()
            .map(|partition| PartitionOverview::new(status, partition, &moves))
            .collect(),
    })
}

fn has_gone(member: &MemberStatus) -> bool {
    matches!(member.state, "left" | "unreachable")
}

/// `None` unless the ring is stateful.
fn durability_of(ring: &Ring, status: &Status, alerts: &[Alert]) -> Option<Durability> {
    let mut nodes = BTreeMap::new();

    for member in status.members.iter().filter(|member| !has_gone(member)) {
        let facts = ring.facts_of(&member.node)?;
        nodes.insert(&member.node, storage_of(&facts.service, facts.has_write_ahead_log)?);
    }

    let count_replicas = |partition| if status.is_served(partition) { partition.replicas.len() } else { 0 };
    let fewest_replicas = status.partitions.iter().map(count_replicas).min()?;

    let follows_size = ring.follows_size();

    DurabilityEvidence { ring: &status.ring, nodes, settings: status.rules, follows_size, fewest_replicas, alerts }
        .durability()
}

fn hide_details(alerts: &mut [Alert], members: &mut [ReportingMember<'_>]) {
    let mut details = Vec::from_iter(alerts.iter_mut().map(|alert| &mut alert.detail));

    for report in members.iter_mut().filter_map(|member| member.report.as_mut()) {
        details.extend(&mut report.load.degraded);

        if let Some(consumer) = &mut report.load.consumer {
            details.extend(&mut consumer.stalled);
            details.extend(&mut consumer.recently_missed);
            details.extend(&mut consumer.warnings);
        }
    }

    for detail in details {
        HIDDEN_DETAIL.clone_into(detail);
    }
}

pub(in crate::http) fn history(ring: &Ring) -> String {
    let (board, now) = ring.health_board();
    to_json(&BTreeMap::from([("samples", board.history(now))]))
}
