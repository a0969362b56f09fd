//! Converts the status of a node and the statistics of its cache to metrics, in the text format that a scraper accepts.

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;

use crate::cache::{CacheService, CacheStats, EntryTotals, LoadStats, NearStats, RepairStats};
use crate::health::{AlertKind, ConsumerReport, Health, HealthStatus};
use crate::metrics::{CONTENT_TYPE, Gauges, SampledMetric};
use crate::node::{LossWaitKind, PartitionState, Status};

const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns the content type and body of a scrape. The body stays OpenMetrics text, unless the request accepts
/// `text/plain` and does not mention OpenMetrics.
pub(in crate::http) fn negotiate_format(request: &HeaderMap, open_metrics: String) -> (&'static str, String) {
    let accepts = |media_type| {
        let mut values = request.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        values.any(|value| value.to_ascii_lowercase().contains(media_type))
    };

    if accepts("text/plain") && !accepts("application/openmetrics-text") {
        (PROMETHEUS_CONTENT_TYPE, prometheus_text(&open_metrics))
    } else {
        (CONTENT_TYPE, open_metrics)
    }
}

/// Converts OpenMetrics text to the Prometheus text format. The samples are the same, but a counter's `HELP` and `TYPE`
/// lines name it with its `_total` suffix.
///
/// prometheus-client's own encoder for this format would write the bucket `le="1.0"` as `le="1"`, which is another series.
fn prometheus_text(open_metrics: &str) -> String {
    let counters: Vec<&str> =
        open_metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let convert = |line: &str| match *line.splitn(4, ' ').collect::<Vec<_>>() {
        ["#", "UNIT" | "EOF", ..] => None,
        ["#", keyword, name, rest] if counters.contains(&name) => Some(format!("# {keyword} {name}_total {rest}\n")),
        _ => Some(format!("{line}\n")),
    };

    open_metrics.lines().filter_map(convert).collect()
}

/// Builds the gauges for a scrape from the node's status, its totals of dropped messages and retries, and the cache's
/// metrics.
pub fn node_gauges(status: &Status, dropped_messages: u64, retries: u64, cache: Vec<SampledMetric>) -> Gauges {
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
        resends: retries,
        cache,
    }
}

const HELD_ENTRIES_HELP: &str = "Entries on this node, by role: owned partitions or replicas";
const HELD_BYTES_HELP: &str = "Memory used by entries in bytes, by role: owned partitions or replicas";

/// Converts cache statistics to metrics.
pub fn cache_metrics(stats: &CacheStats) -> Vec<SampledMetric> {
    let by_role = |field: fn(&EntryTotals) -> u64| {
        vec![("owned", field(&stats.owned) as f64), ("copied", field(&stats.copied) as f64)]
    };

    vec![
        SampledMetric::gauge("entries", "Entries on this node", stats.entries as f64),
        SampledMetric::gauge("entries_with_ttl", "Entries on this node that have a TTL", stats.with_ttl as f64),
        SampledMetric::gauge("bytes", "Memory used by entries in bytes, including overhead", stats.bytes as f64),
        SampledMetric::gauges_by("held_entries", HELD_ENTRIES_HELP, "held_as", by_role(|totals| totals.entries)),
        SampledMetric::gauges_by("held_bytes", HELD_BYTES_HELP, "held_as", by_role(|totals| totals.bytes)),
        SampledMetric::gauge("capacity_bytes", "Memory limit for entries in bytes", stats.capacity_bytes as f64),
        SampledMetric::counter("hits", "Reads that found a live entry", stats.hits),
        SampledMetric::counter("misses", "Reads that found no live entry", stats.misses),
        SampledMetric::counter("expired", "Entries removed because their TTL expired", stats.expired),
        SampledMetric::counter("evicted", "Live entries evicted to free memory", stats.evicted),
        SampledMetric::counter("failures", "Requests that returned an error", stats.failures),
    ]
}

/// Metrics for this node's load and active alerts, and for the number of nodes that the ring needs.
pub(super) fn health_metrics(health: &Health, Status { node, rules, .. }: &Status) -> Vec<SampledMetric> {
    let replicas = rules.replicas.get();
    let active_alerts = health
        .alerts
        .iter()
        .filter(|alert| alert.is_active() && alert.node.as_ref().is_none_or(|affected| affected == node));

    let is_active =
        |kind: &AlertKind| (kind.name(), f64::from(active_alerts.clone().any(|alert| alert.name == kind.name())));
    let load = health.load.iter().find(|load| load.node == *node);
    let (cpu, memory, utilisation) = load.map(|load| (load.cpu, load.memory, load.utilisation)).unwrap_or_default();

    vec![
        SampledMetric::gauges_by(
            "alert_active",
            "1 while the alert is active on this node",
            "alert",
            AlertKind::ALL.iter().map(is_active).collect(),
        ),
        SampledMetric::gauge(
            "cpu_ratio",
            "CPU time used in the last second, as a fraction of the process's limit",
            cpu,
        ),
        SampledMetric::gauge("memory_ratio", "Resident memory, as a fraction of the process's limit", memory),
        SampledMetric::gauge("utilisation_ratio", "The greater of the CPU and memory ratios", utilisation),
        SampledMetric::gauge("configured_replicas", "Replicas per partition in the ring's settings", replicas as f64),
        SampledMetric::gauge(
            "required_replicas",
            "In-sync replicas that a request needs at the ring's default consistency",
            rules.consistency.replicas_needed(replicas) as f64,
        ),
    ]
}

/// The ring's health verdict as OpenMetrics text. It can need a probe of NATS, so it is not among the node's own metrics.
pub(in crate::http) fn verdict_metric(verdict: HealthStatus) -> String {
    const NAME: &str = "nats_ring_health";

    let sample =
        |status: HealthStatus| format!("{NAME}{{status=\"{}\"}} {}\n", status.name(), u8::from(status == verdict));
    let samples = HealthStatus::ALL.map(sample).concat();

    format!("# HELP {NAME} 1 for the ring's current health, as this node sees it.\n# TYPE {NAME} gauge\n{samples}")
}

/// Metrics for the stream that this node consumes.
pub(super) fn consumer_metrics(report: &ConsumerReport) -> [SampledMetric; 7] {
    let lag = report.partitions.iter().map(|(partition, lag)| (partition.get(), *lag as f64)).collect();
    [
        SampledMetric::by_partition(
            "consumer_lag_messages",
            "Messages of an owned partition that are not yet handled",
            lag,
        ),
        SampledMetric::gauge(
            "consumer_relay_lag_messages",
            "Messages that this node has yet to read and pass to their owners",
            report.relay_lag as f64,
        ),
        SampledMetric::counter("consumer_missed", "Messages that were removed before they were handled", report.missed),
        SampledMetric::counter("consumer_messages", "Messages that were handled successfully", report.handled),
        SampledMetric::counter("consumer_failures", "Failed attempts to handle a message", report.failures),
        SampledMetric::counter(
            "consumer_dead_letters",
            "Messages moved to the dead-letter subject",
            report.dead_lettered,
        ),
        SampledMetric::gauge(
            "consumer_blocked_keys",
            "Keys that a failing message is blocking",
            report.blocked_keys as f64,
        ),
    ]
}

/// Anti-entropy repair metrics for the replicas on this node.
pub(super) fn repair_metrics(repairs: &RepairStats) -> [SampledMetric; 3] {
    let compared_help = "Replica entries on this node that were compared with the owner's";
    let repaired_help = "Replica entries on this node that differed from the owner's and were repaired";
    [
        SampledMetric::counter("compared_entries", compared_help, repairs.compared),
        SampledMetric::counter("repaired_entries", repaired_help, repairs.repaired),
        SampledMetric::counter("repair_bytes", "Bytes fetched from owners to repair replicas", repairs.fetched_bytes),
    ]
}

/// Metrics for the backing databases, if there are any.
pub(super) fn database_metrics(cache: &CacheService) -> Vec<SampledMetric> {
    let load_stats = cache.load_stats();
    if load_stats.is_empty() {
        return Vec::new();
    }

    let sum = |field: fn(&LoadStats) -> u64| load_stats.iter().map(|(_, stats)| field(stats)).sum();
    let (write_failures, stale_responses) = cache.database_failures();
    vec![
        SampledMetric::counter("write_failures", "Failed attempts to write to a backing database", write_failures),
        SampledMetric::counter(
            "stale_answers",
            "Requests served with a stale value because the backing database failed",
            stale_responses,
        ),
        SampledMetric::counter("loaded_entries", "Entries loaded from a backing database", sum(|stats| stats.loaded)),
        SampledMetric::counter("loaded_missing", "Keys not found in a backing database", sum(|stats| stats.missing)),
        SampledMetric::counter(
            "load_failures",
            "Keys that failed to load from a backing database",
            sum(|stats| stats.failed),
        ),
        SampledMetric::counter("load_queries", "Load queries sent to a backing database", sum(|stats| stats.calls)),
        SampledMetric::counter("refused_writes", "Writes rejected by a backing database", cache.rejected_writes()),
        SampledMetric::gauge(
            "unwritten_bytes",
            "Bytes of writes on this node that have not reached a backing database",
            cache.pending_write_bytes() as f64,
        ),
    ]
}

/// Metrics for the near cache.
pub(super) fn near_cache_metrics(near: &NearStats) -> [SampledMetric; 4] {
    [
        SampledMetric::counter("near_hits", "Reads served from the near cache", near.hits),
        SampledMetric::counter("near_misses", "Reads that missed the near cache and went to another node", near.misses),
        SampledMetric::gauge("near_entries", "Entries in the near cache", near.entries as f64),
        SampledMetric::gauge("near_bytes", "Memory used by the near cache in bytes", near.bytes as f64),
    ]
}

fn waiting_partitions(status: &Status) -> Vec<(&'static str, usize)> {
    let count = |kind| status.waiting().filter(|(_, wait)| wait.what == kind).count();
    vec![("empty_start", count(LossWaitKind::EmptyStart)), ("acceptance", count(LossWaitKind::Acceptance))]
}

fn partitions_by_state(status: &Status) -> Vec<(&'static str, usize)> {
    let states = [
        (PartitionState::Unowned, "unowned"),
        (PartitionState::Starting, "starting"),
        (PartitionState::Serving, "serving"),
        (PartitionState::Moving, "moving"),
        (PartitionState::Orphaned, "orphaned"),
    ];

    let count = |state| status.partitions.iter().filter(|partition| partition.state == state).count();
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
