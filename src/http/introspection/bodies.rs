//! JSON bodies of the introspection endpoints: `/owner`, `/stats`, `/ring` and `/health?scope=ring`.
//!
//! The NATS subjects `<ring>.owner`, `<ring>.stats` and `<ring>.ring` reply with the same bodies. Fields are ordered
//! for human readers.

use serde::Serialize;
use serde_json::{Value, json};

use super::metrics::members_by_state;
use super::view::{NodeView, OwnerView};
use crate::health::NodeLoad;
use crate::node::{
    LearnerStatus, LossWait, MemberStatus, MoveStatus, PartitionState, PartitionStatus, Phase, ReservationStatus, Ring,
    ShortOfMemory, Status, Suspended,
};
use crate::types::{Epoch, KeyHash, NodeName, PartitionCount, PartitionId, ReplicationSettings};

#[derive(Serialize)]
struct OwnerBody<'a> {
    key: &'a str,
    partition: PartitionId,
    /// With these two, a client can compute the partition of any key.
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<PartitionCount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hash: Option<KeyHash>,
    owner: Option<NodeName>,
    is_local: bool,
    epoch: Epoch,
    in_sync: Vec<NodeName>,
    #[serde(rename = "waits")]
    loss_wait: Option<LossWait>,
    suspended: Option<Suspended>,
    /// The responding node, as in every other response.
    node: NodeName,
    /// The same as `node`. Clients of the first routes read this name.
    this_node: NodeName,
}

#[derive(Serialize)]
struct StatsBody<'a> {
    cache: Value,
    ring: RingStats<'a>,
    node: NodeStats<'a>,
    load: Vec<NodeLoad>,
}

#[derive(Serialize)]
struct RingStats<'a> {
    name: &'a str,
    plan_version: u64,
    partitions: usize,
    owned: usize,
    not_served: usize,
    under_replicated: usize,
    #[serde(flatten)]
    replication: ReplicationSettings,
    /// Number of partitions that are waiting after losing all replicas.
    waiting: usize,
    nodes: &'a [MemberStatus],
    nodes_by_state: Value,
    zones: Vec<&'a str>,
    moves: Vec<Value>,
    /// The same as `nodes`. Clients of the first routes read this name.
    members: &'a [MemberStatus],
}

#[derive(Serialize)]
struct NodeStats<'a> {
    name: &'a NodeName,
    /// Number of times a node with this name has started.
    start: u64,
    zone: Option<&'a str>,
    phase: Phase,
    uptime_seconds: f64,
    lease_margin_seconds: f64,
    learners: usize,
    /// Bytes sent in full syncs.
    copied_bytes: u64,
    /// Bytes of missed writes sent to replicas that were catching up.
    difference_bytes: u64,
    suspended: Option<Suspended>,
    ready: bool,
    not_ready: Option<&'a str>,
    version: &'static str,
}

#[derive(Serialize)]
struct RingBody<'a> {
    node: &'a NodeName,
    phase: Phase,
    suspended: Option<Suspended>,
    plan_version: u64,
    #[serde(flatten)]
    replication: ReplicationSettings,
    #[serde(rename = "places_kept")]
    reservations: &'a [ReservationStatus],
    partitions: Vec<PartitionBody<'a>>,
    nodes: &'a [MemberStatus],
}

#[derive(Serialize)]
pub(in crate::http) struct PartitionBody<'a> {
    partition: PartitionId,
    owner: Option<&'a NodeName>,
    epoch: Epoch,
    state: PartitionState,
    in_sync: &'a [NodeName],
    learners: &'a [LearnerStatus],
    short_of_memory: &'a [ShortOfMemory],
    under_replicated: bool,
    #[serde(rename = "waits")]
    loss_wait: Option<&'a LossWait>,
}

fn partition_body(status: &PartitionStatus) -> PartitionBody<'_> {
    PartitionBody {
        partition: status.partition,
        owner: status.owner.as_ref(),
        epoch: status.epoch,
        state: status.state,
        in_sync: &status.replicas,
        learners: &status.learners,
        short_of_memory: &status.short_of_memory,
        under_replicated: status.under_replicated,
        loss_wait: status.waits.as_ref(),
    }
}

/// `{"key","partition","partitions","key_hash","owner","is_local","epoch","in_sync","waits","suspended","node"}`.
pub(crate) fn owner(view: &dyn NodeView, key: &str) -> String {
    let OwnerView { partition, owner, epoch, replicas, waits, suspended } = view.owner(key.as_bytes());
    let node = view.node();
    let is_local = owner.as_ref() == Some(&node);
    let this_node = node.clone();
    let shape = view.ring_handle().map(Ring::shape);

    to_json(&OwnerBody {
        key,
        partition,
        partitions: shape.map(|shape| shape.partitions),
        key_hash: shape.map(|shape| shape.key_hash),
        owner,
        is_local,
        epoch,
        in_sync: replicas,
        loss_wait: waits,
        suspended,
        node,
        this_node,
    })
}

/// `{"cache":{…},"ring":{…},"node":{…},"load":[…]}`.
pub(crate) fn stats(view: &dyn NodeView) -> String {
    let status = view.status();
    to_json(&StatsBody {
        cache: view.cache_stats(),
        ring: ring_stats(&status),
        node: node_stats(&status),
        load: view.health().load,
    })
}

fn ring_stats(status: &Status) -> RingStats<'_> {
    let counts = members_by_state(status).into_iter().map(|(state, count)| (state.to_owned(), count.into()));
    let states = Value::Object(counts.collect());
    let mut zones: Vec<&str> = status.members.iter().filter_map(|member| member.zone.as_deref()).collect();

    zones.sort_unstable();
    zones.dedup();
    RingStats {
        name: status.ring.as_str(),
        plan_version: status.plan_version,
        partitions: status.partitions.len(),
        owned: status.owned(),
        not_served: unserved(status).count(),
        under_replicated: status.under_replicated(),
        replication: status.rules,
        waiting: status.waiting().count(),
        nodes: &status.members,
        nodes_by_state: states,
        zones,
        moves: status.moves.iter().map(move_json).collect(),
        members: &status.members,
    }
}

fn node_stats(status: &Status) -> NodeStats<'_> {
    NodeStats {
        name: &status.node,
        start: status.start,
        zone: status.zone.as_deref(),
        phase: status.phase,
        uptime_seconds: rounded_seconds(status.uptime),
        lease_margin_seconds: rounded_seconds(status.lease_margin),
        learners: status.learners(),
        copied_bytes: status.copied_bytes,
        difference_bytes: status.difference_bytes,
        suspended: status.suspended,
        ready: status.not_ready.is_none(),
        not_ready: status.not_ready.as_deref(),
        version: env!("CARGO_PKG_VERSION"),
    }
}

/// Converts to seconds, rounded to the millisecond.
fn rounded_seconds(duration: std::time::Duration) -> f64 {
    (duration.as_secs_f64() * 1000.0).round() / 1000.0
}

fn move_json(handoff: &MoveStatus) -> Value {
    let elapsed_seconds = rounded_seconds(handoff.elapsed);
    json!({ "partition": handoff.partition, "to": handoff.to, "step": handoff.step, "elapsed_seconds": elapsed_seconds })
}

/// `{"node","phase","suspended","plan_version","replicas","consistency","on_loss","places_kept":[…],"partitions":[…],
/// "nodes":[…]}`. Each partition is
/// `{"partition","owner","epoch","state","in_sync","learners","short_of_memory","under_replicated","waits"}`.
pub(crate) fn ring(status: &Status) -> String {
    to_json(&RingBody {
        node: &status.node,
        phase: status.phase,
        suspended: status.suspended,
        plan_version: status.plan_version,
        replication: status.rules,
        reservations: &status.places_kept,
        partitions: status.partitions.iter().map(partition_body).collect(),
        nodes: &status.members,
    })
}

/// Plain data with string keys: serialising it cannot fail.
pub(in crate::http) fn to_json(body: &impl Serialize) -> String {
    serde_json::to_string(body).unwrap_or_default()
}

/// The partitions without a serving owner. A partition in handoff still has one. A suspended node serves at most those
/// that have followers.
pub(in crate::http) fn unserved(status: &Status) -> impl Iterator<Item = PartitionBody<'_>> {
    status.partitions.iter().filter(|partition| !status.is_served(partition)).map(partition_body)
}
