//! Counters and histograms that are updated as events happen.

use std::time::Duration;

use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::labels::{Hook, MoveOutcome, PREFIX, RequestOutcome};
use super::process;
use super::requests::RequestMetrics;
use super::sampled::{Gauges, SampledMetric};
use super::traffic::TrafficMetrics;

const PAUSE_BUCKETS_SECONDS: [f64; 11] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];
const MOVE_BUCKETS_SECONDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 15.0, 60.0];

type CounterLabels = Vec<(&'static str, &'static str)>;

/// The counters and histograms of a node. Recording a request takes no lock.
///
/// The adapters in [`http::front`](crate::http::front) update them, and the HTTP API serves them at `/metrics`.
///
/// ```no_run
/// use std::sync::Arc;
///
/// use nats_ring::http::front::count_events;
/// use nats_ring::metrics::Metrics;
///
/// # async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
/// let metrics = Arc::new(Metrics::new(&["get", "set", "delete"]));
/// tokio::spawn(count_events(&ring, metrics.clone()));
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    requests: RequestMetrics,
    epoch_changes: Counter,
    moves: [Counter; MoveOutcome::ALL.len()],
    move_duration: Histogram,
    handoff_pause: Histogram,
    hook_failures: [Counter; Hook::ALL.len()],
    evictions_seen: Counter,
    task_restarts: Counter,
    confirmed_requests: Counter,
}

impl Metrics {
    /// Creates the metrics at zero. Requests are labelled with one of `operations`, or else `other`.
    pub fn new(operations: &[&'static str]) -> Self {
        let mut registry = Registry::with_prefix(PREFIX);
        let requests = RequestMetrics::new(operations);
        registry.register_collector(Box::new(requests.clone()));
        registry.register_collector(Box::new(TrafficMetrics));

        // Read `/proc/stat` now instead of during a scrape: some container runtimes serve it from another process.
        process::start_seconds();
        let moves =
            register_family(&mut registry, "moves", MOVES_HELP, "end", MoveOutcome::ALL.map(MoveOutcome::label));
        let hooks = register_family(&mut registry, "hook_failures", HOOKS_HELP, "hook", Hook::ALL.map(Hook::label));

        Self {
            requests,
            moves,
            hook_failures: hooks,
            epoch_changes: register_counter(&mut registry, "epoch_changes", EPOCHS_HELP),
            move_duration: register_histogram(
                &mut registry,
                "move_duration",
                MOVE_DURATION_HELP,
                &MOVE_BUCKETS_SECONDS,
            ),
            handoff_pause: register_histogram(&mut registry, "switch_pause", PAUSE_HELP, &PAUSE_BUCKETS_SECONDS),
            evictions_seen: register_counter(&mut registry, "evictions_seen", EVICTIONS_HELP),
            task_restarts: register_counter(&mut registry, "task_restarts", RESTARTS_HELP),
            confirmed_requests: register_counter(&mut registry, "confirmed_requests", CONFIRMED_HELP),
            registry,
        }
    }

    /// Records `count` completed or abandoned requests that took `elapsed` each.
    pub(crate) fn record_requests(&self, operation: &str, outcome: RequestOutcome, elapsed: Duration, count: u64) {
        self.requests.record(operation, outcome, elapsed, count);
    }

    /// Counts unregistered operations as client traffic, for a service that gains operations while it runs.
    #[cfg(feature = "cli")]
    pub(crate) fn with_open_operations(mut self) -> Self {
        self.requests.totals_include_other = true;
        self
    }

    pub(crate) fn request_totals(&self) -> crate::types::RequestTotals {
        self.requests.totals()
    }

    /// Records that this node became a partition's owner at a new epoch.
    pub(crate) fn record_epoch_change(&self) {
        self.epoch_changes.inc();
    }

    /// Records a completed handoff from this node: its total duration, and how long requests were parked.
    pub(crate) fn record_move(&self, duration: Duration, pause: Duration) {
        self.moves[MoveOutcome::Done as usize].inc();
        self.move_duration.observe(duration.as_secs_f64());
        self.handoff_pause.observe(pause.as_secs_f64());
    }

    /// Records an abandoned handoff from this node, and how long requests were parked.
    pub(crate) fn record_move_abandoned(&self, pause: Duration) {
        self.moves[MoveOutcome::Abandoned as usize].inc();
        self.handoff_pause.observe(pause.as_secs_f64());
    }

    /// Records a service hook that failed or timed out.
    pub(crate) fn record_hook_failure(&self, hook: Hook) {
        self.hook_failures[hook as usize].inc();
    }

    /// Records the eviction of a member, by any node.
    pub(crate) fn record_eviction_seen(&self) {
        self.evictions_seen.inc();
    }

    /// Records the restart of a failed background task.
    pub(crate) fn record_task_restart(&self) {
        self.task_restarts.inc();
    }

    /// Records a request served with confirmation from all replicas while this node was suspended.
    pub(crate) fn record_confirmed_request(&self) {
        self.confirmed_requests.inc();
    }

    /// Encodes all metrics and the given gauges as OpenMetrics text.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn encode(&self, gauges: &Gauges) -> String {
        self.encode_with(gauges, &[])
    }

    /// Like `encode`, with additional metrics.
    pub(crate) fn encode_with(&self, gauges: &Gauges, extra: &[SampledMetric]) -> String {
        let mut text = String::with_capacity(16 * 1024);
        let mut sampled = gauges.registry();
        extra.iter().for_each(|metric| metric.register(&mut sampled));

        // Writing into a string does not fail.
        let _ = encode_registry(&mut text, &self.registry)
            .and_then(|()| encode_registry(&mut text, &sampled))
            .and_then(|()| encode_registry(&mut text, &process::registry()))
            .and_then(|()| encode_eof(&mut text));

        text
    }
}

const EPOCHS_HELP: &str = "Times this node became the owner of a partition at a new epoch";
const MOVES_HELP: &str = "Planned partition moves from this node, by result";
const MOVE_DURATION_HELP: &str = "Duration of a planned move, from its start until the target claims the partition";
const PAUSE_HELP: &str = "Time that a partition's requests were paused during a handoff";
const HOOKS_HELP: &str = "Service hook calls that failed or timed out";
const EVICTIONS_HELP: &str = "Evictions of nodes from the ring, as seen by this node";
const CONFIRMED_HELP: &str = "Requests served with confirmation from all replicas while this node was suspended";
const RESTARTS_HELP: &str = "Background tasks that failed and were restarted";

/// Registers one counter per label value, so that each is exported from the start, at zero.
fn register_family<const N: usize>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    label: &'static str,
    values: [&'static str; N],
) -> [Counter; N] {
    let family = Family::<CounterLabels, Counter>::default();
    registry.register(name, help, family.clone());
    values.map(|value| family.get_or_create_owned(&vec![(label, value)]))
}

fn register_counter(registry: &mut Registry, name: &str, help: &str) -> Counter {
    let counter = Counter::default();
    registry.register(name, help, counter.clone());
    counter
}

fn register_histogram(registry: &mut Registry, name: &str, help: &str, buckets: &[f64]) -> Histogram {
    let histogram = Histogram::new(buckets.iter().copied());
    registry.register_with_unit(name, help, Unit::Seconds, histogram.clone());
    histogram
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_line(text: &str, line: &str) -> bool {
        text.lines().any(|candidate| candidate == line)
    }

    #[test]
    fn requests_are_counted_by_operation_and_outcome_with_their_latency() {
        let metrics = Metrics::new(&["get", "set"]);
        metrics.record_requests("get", RequestOutcome::Ok, Duration::from_micros(300), 1);
        metrics.record_requests("get", RequestOutcome::of_error("unknown"), Duration::from_secs(2), 1);
        metrics.record_requests("set", RequestOutcome::of_error("something new"), Duration::ZERO, 1);

        let text = metrics.encode(&Gauges::default());
        assert!(has_line(&text, r#"nats_ring_requests_total{operation="get",outcome="ok"} 1"#), "{text}");
        assert!(has_line(&text, r#"nats_ring_requests_total{operation="get",outcome="unknown"} 1"#));
        assert!(has_line(&text, r#"nats_ring_requests_total{operation="set",outcome="failed"} 1"#));
        assert!(has_line(&text, r#"nats_ring_request_duration_seconds_bucket{le="0.0005",operation="get"} 1"#));
        assert!(has_line(&text, r#"nats_ring_request_duration_seconds_count{operation="get"} 2"#));
        assert!(has_line(&text, r#"nats_ring_request_duration_seconds_bucket{le="+Inf",operation="get"} 2"#));
        assert!(has_line(&text, r#"nats_ring_request_duration_seconds_sum{operation="get"} 2.0003"#));
    }

    #[test]
    fn an_unknown_operation_adds_no_time_series() {
        let metrics = Metrics::new(&["get", "other"]);
        let lines = metrics.encode(&Gauges::default()).lines().count();

        for number in 0..100 {
            metrics.record_requests(&format!("op{number}\"\n"), RequestOutcome::Ok, Duration::ZERO, 1);
        }

        let text = metrics.encode(&Gauges::default());
        assert_eq!(text.lines().count(), lines);
        assert!(has_line(&text, r#"nats_ring_requests_total{operation="other",outcome="ok"} 100"#));
    }

    #[test]
    fn events_show_up_in_their_counters_and_histograms() {
        let metrics = Metrics::new(&[]);
        metrics.record_epoch_change();
        metrics.record_move(Duration::from_millis(40), Duration::from_millis(4));
        metrics.record_move_abandoned(Duration::from_secs(4));
        metrics.record_hook_failure(Hook::Restore);
        metrics.record_eviction_seen();
        metrics.record_task_restart();
        metrics.record_confirmed_request();

        let text = metrics.encode(&Gauges::default());
        for line in [
            "nats_ring_epoch_changes_total 1",
            r#"nats_ring_moves_total{end="done"} 1"#,
            r#"nats_ring_moves_total{end="abandoned"} 1"#,
            "nats_ring_move_duration_seconds_count 1",
            "nats_ring_switch_pause_seconds_count 2",
            r#"nats_ring_switch_pause_seconds_bucket{le="0.005"} 1"#,
            r#"nats_ring_hook_failures_total{hook="restore"} 1"#,
            r#"nats_ring_hook_failures_total{hook="on_own"} 0"#,
            "nats_ring_evictions_seen_total 1",
            "nats_ring_task_restarts_total 1",
            "nats_ring_confirmed_requests_total 1",
        ] {
            assert!(has_line(&text, line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn gauges_are_encoded_with_the_counters() {
        let gauges = Gauges {
            partitions: 64,
            owned_partitions: 21,
            members_by_state: vec![("active", 2), ("unreachable", 1)],
            partitions_by_state: vec![("serving", 64)],
            moves_under_way: 3,
            under_replicated: 2,
            learners: 4,
            copied_bytes: 1234,
            difference_bytes: 56,
            waiting_partitions: vec![("empty_start", 2), ("acceptance", 0)],
            plan_version: 7,
            lease_margin: Duration::from_millis(1500),
            suspended: true,
            suspension_margin: 20.5,
            ready: true,
            dropped_messages: 5,
            resends: 6,
            cache: vec![
                SampledMetric::counter("hits", "Reads that found a live entry", 12),
                SampledMetric::gauge("bytes", "Memory used by entries", 4096.0),
                SampledMetric::gauges_by("held_bytes", "Memory used by entries", "held_as", vec![("copied", 96.0)]),
            ],
        };

        let text = Metrics::new(&[]).encode(&gauges);
        for line in [
            "nats_ring_partitions 64",
            "nats_ring_owned_partitions 21",
            r#"nats_ring_members{state="unreachable"} 1"#,
            r#"nats_ring_partitions_by_state{state="serving"} 64"#,
            "nats_ring_moves_under_way 3",
            "nats_ring_under_replicated_partitions 2",
            "nats_ring_learners 4",
            "nats_ring_copied_bytes_total 1234",
            "nats_ring_difference_bytes_total 56",
            "nats_ring_plan_version 7",
            "nats_ring_lease_margin_seconds 1.5",
            "nats_ring_ready 1",
            r#"nats_ring_waiting_partitions{waits_for="empty_start"} 2"#,
            "nats_ring_suspended 1",
            "nats_ring_suspension_margin_seconds 20.5",
            r#"nats_ring_cache_held_bytes{held_as="copied"} 96.0"#,
            "nats_ring_dropped_messages_total 5",
            "nats_ring_router_resends_total 6",
            "nats_ring_cache_hits_total 12",
            "nats_ring_cache_bytes 4096.0",
            "# TYPE nats_ring_cache_hits counter",
            "# HELP nats_ring_cache_hits Reads that found a live entry.",
        ] {
            assert!(has_line(&text, line), "{line} is not in\n{text}");
        }

        assert!(text.ends_with("# EOF\n") && text.matches("# EOF").count() == 1);
    }
}
