//! The view of a node that HTTP needs, and its conversion to metrics.

use std::time::Duration;

use futures::future::BoxFuture;

use crate::cache::{CacheService, CacheStats, Held, LoadStats, NearStats, RepairStats};
use crate::health::{AlertKind, Health};
use crate::journal::{JournalPage, JournalQuery};
use crate::metrics::{Figure, Gauges};
use crate::node::{PartitionState, Status, Suspended, Waits, WaitsFor};
use crate::service::ServiceError;
use crate::types::{Epoch, ErrorCode, NodeName, PartitionId, ReadFrom};

/// The owner of a key, as known to this node.
#[derive(Debug, Clone, PartialEq)]
pub struct OwnerView {
    /// The key's partition.
    pub partition: PartitionId,
    /// Its owner; `None` while there is none.
    pub owner: Option<NodeName>,
    /// Its epoch.
    pub epoch: Epoch,
    /// The nodes with an in-sync replica, owner first.
    pub replicas: Vec<NodeName>,
    /// Set if the partition has lost all replicas: the event that it is waiting for.
    pub waits: Option<Waits>,
    /// The responding node's suspension state, if it is suspended.
    pub suspended: Option<Suspended>,
}

/// A node as seen by its front ends. Only the methods that return futures wait for the network.
pub trait NodeView: Send + Sync {
    /// This node's name.
    fn node(&self) -> NodeName;
    /// The status of this node and its view of the ring.
    fn status(&self) -> Status;
    /// The owner of a key.
    fn owner(&self, key: &[u8]) -> OwnerView;
    /// Cache statistics.
    fn cache_stats(&self) -> serde_json::Value;
    /// Whether a loopback request over NATS returns within `within`.
    fn reaches_itself(&self, within: Duration) -> BoxFuture<'_, bool>;
    /// Text for Prometheus: see [`Metrics::encode`](crate::metrics::Metrics::encode) and [`gauges`].
    fn metrics_text(&self) -> String;

    /// The default read preference at *eventual* consistency.
    fn reads_from(&self) -> ReadFrom {
        ReadFrom::default()
    }

    /// Alerts and load of all nodes; none by default.
    fn health(&self) -> Health {
        Health::default()
    }

    /// A page of the ring's journal; by default there is none.
    fn journal<'a>(&'a self, query: &'a JournalQuery) -> BoxFuture<'a, Result<JournalPage, ServiceError>> {
        let _ = query;
        Box::pin(std::future::ready(Err(ServiceError::new(
            ErrorCode::NotFound,
            "the journal is not available on this node",
        ))))
    }
}

/// Builds the gauges for a scrape from the node's status, its totals of dropped messages and retries, and the cache's
/// metrics.
pub fn gauges(status: &Status, (dropped_messages, resends): (u64, u64), cache: Vec<Figure>) -> Gauges {
    Gauges {
        partitions: status.partitions.len(),
        owned_partitions: status.owned(),
        partitions_by_state: partitions_by_state(status),
        members_by_state: members_by_state(status),
        moves_under_way: status.moves.len(),
        under_replicated: status.under_replicated_here(),
        learners: status.learners(),
        copied_bytes: status.copied_bytes,
        difference_bytes: status.difference_bytes,
        waiting_partitions: waiting_partitions(status),
        plan_version: status.plan_version,
        lease_margin: status.lease_margin,
        suspended: status.suspended.is_some(),
        suspension_margin: status.suspended.map_or(0.0, |suspended| suspended.remaining_seconds),
        ready: status.not_ready.is_none(),
        dropped_messages,
        resends,
        cache,
    }
}

const HELD_ENTRIES_HELP: &str = "Entries on this node, by role: owned partitions or replicas";
const HELD_BYTES_HELP: &str = "Memory used by entries in bytes, by role: owned partitions or replicas";

/// Converts cache statistics to metrics.
pub fn cache_figures(stats: &CacheStats) -> Vec<Figure> {
    let held = |of: fn(&Held) -> u64| vec![("owned", of(&stats.owned) as f64), ("copied", of(&stats.copied) as f64)];
    vec![
        Figure::gauge("entries", "Entries on this node", stats.entries as f64),
        Figure::gauge("entries_with_ttl", "Entries on this node that have a TTL", stats.with_ttl as f64),
        Figure::gauge("bytes", "Memory used by entries in bytes, including overhead", stats.bytes as f64),
        Figure::gauges_by("held_entries", HELD_ENTRIES_HELP, "held_as", held(|held| held.entries)),
        Figure::gauges_by("held_bytes", HELD_BYTES_HELP, "held_as", held(|held| held.bytes)),
        Figure::gauge("capacity_bytes", "Memory limit for entries in bytes", stats.capacity_bytes as f64),
        Figure::counter("hits", "Reads that found a live entry", stats.hits),
        Figure::counter("misses", "Reads that found no live entry", stats.misses),
        Figure::counter("expired", "Entries removed because their TTL expired", stats.expired),
        Figure::counter("evicted", "Live entries evicted to free memory", stats.evicted),
        Figure::counter("failures", "Requests that returned an error", stats.failures),
    ]
}

/// Metrics for this node's load and active alerts.
pub(super) fn health_metrics(health: &Health, node: &NodeName) -> Vec<Figure> {
    let raised =
        health.alerts.iter().filter(|alert| alert.is_active() && alert.node.as_ref().is_none_or(|of| of == node));
    let is_active = |kind: &AlertKind| (kind.name(), f64::from(raised.clone().any(|alert| alert.name == kind.name())));
    let load = health.load.iter().find(|load| load.node == *node);
    let (cpu, memory, utilisation) = load.map(|load| (load.cpu, load.memory, load.utilisation)).unwrap_or_default();
    vec![
        Figure::gauges_by(
            "alert_active",
            "1 while the alert is active on this node",
            "alert",
            AlertKind::ALL.iter().map(is_active).collect(),
        ),
        Figure::gauge("cpu_ratio", "CPU time used in the last second, as a fraction of the process's limit", cpu),
        Figure::gauge("memory_ratio", "Resident memory, as a fraction of the process's limit", memory),
        Figure::gauge("utilisation_ratio", "The greater of the CPU and memory ratios", utilisation),
    ]
}

/// Anti-entropy repair metrics for the replicas on this node.
pub(super) fn repair_metrics(repairs: &RepairStats) -> [Figure; 3] {
    let compared = "Replica entries on this node that were compared with the owner's";
    let repaired = "Replica entries on this node that differed from the owner's and were repaired";
    [
        Figure::counter("compared_entries", compared, repairs.compared),
        Figure::counter("repaired_entries", repaired, repairs.repaired),
        Figure::counter("repair_bytes", "Bytes fetched from owners to repair replicas", repairs.fetched_bytes),
    ]
}

/// Metrics for the backing databases, if there are any.
pub(super) fn database_metrics(cache: &CacheService) -> Vec<Figure> {
    let all = cache.loads();
    if all.is_empty() {
        return Vec::new();
    }
    let sum = |of: fn(&LoadStats) -> u64| all.iter().map(|(_, stats)| of(stats)).sum();
    let (write_failures, stale_answers) = cache.database_failures();
    vec![
        Figure::counter("write_failures", "Failed attempts to write to a backing database", write_failures),
        Figure::counter(
            "stale_answers",
            "Requests served with a stale value because the backing database failed",
            stale_answers,
        ),
        Figure::counter("loaded_entries", "Entries loaded from a backing database", sum(|s| s.loaded)),
        Figure::counter("loaded_missing", "Keys not found in a backing database", sum(|s| s.missing)),
        Figure::counter("load_failures", "Keys that failed to load from a backing database", sum(|s| s.failed)),
        Figure::counter("load_queries", "Load queries sent to a backing database", sum(|s| s.calls)),
        Figure::counter("refused_writes", "Writes rejected by a backing database", cache.rejected_writes()),
        Figure::gauge(
            "unwritten_bytes",
            "Bytes of writes on this node that have not reached a backing database",
            cache.on_its_way() as f64,
        ),
    ]
}

/// Metrics for the near cache.
pub(super) fn near_cache_metrics(near: &NearStats) -> [Figure; 4] {
    [
        Figure::counter("near_hits", "Reads served from the near cache", near.hits),
        Figure::counter("near_misses", "Reads that missed the near cache and went to another node", near.misses),
        Figure::gauge("near_entries", "Entries in the near cache", near.entries as f64),
        Figure::gauge("near_bytes", "Memory used by the near cache in bytes", near.bytes as f64),
    ]
}

fn waiting_partitions(status: &Status) -> Vec<(&'static str, usize)> {
    let count = |what| status.waiting().filter(|(_, waits)| waits.what == what).count();
    vec![("empty_start", count(WaitsFor::EmptyStart)), ("acceptance", count(WaitsFor::Acceptance))]
}

fn partitions_by_state(status: &Status) -> Vec<(&'static str, usize)> {
    let states = [
        (PartitionState::Unowned, "unowned"),
        (PartitionState::Starting, "starting"),
        (PartitionState::Serving, "serving"),
        (PartitionState::Moving, "moving"),
        (PartitionState::Orphaned, "orphaned"),
    ];
    let count = |state| status.partitions.iter().filter(|p| p.state == state).count();
    states.into_iter().map(|(state, name)| (name, count(state))).collect()
}

/// Counts members by state. The well-known states come first, and are listed even at zero.
pub(super) fn members_by_state(status: &Status) -> Vec<(&'static str, usize)> {
    let mut counts: Vec<(&'static str, usize)> =
        ["joining", "active", "draining", "left", "unreachable"].map(|state| (state, 0)).into();
    for member in &status.members {
        match counts.iter_mut().find(|(state, _)| *state == member.state) {
            Some((_, count)) => *count += 1,
            None => counts.push((member.state, 1)),
        }
    }
    counts
}
