//! Stores each node's last health report. The load is used while the report is fresh, and the alerts for an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use serde::{Deserialize, Serialize};

use super::activity::NodeActivity;
use super::alert::{ALERT_RETENTION, Alert};
use super::capacity::StateOccupancy;
use super::consumer_report::ConsumerReport;
use super::history::{ActivityHistory, RingSample};
use super::job_counts::JobCounts;
use super::meter::Usage;
use crate::types::{NodeName, SharedSort, Time};

/// Bound on stored reports, above the number of node names that a ring sees in an hour.
const NODES_MAX: usize = 4096;
/// Loads are quantised to this many steps for choosing a replica to read from. With finer differences, all readers
/// would stampede to whichever node is least loaded at the moment.
pub(crate) const LOAD_STEPS: u8 = 4;

/// The load of a node. Fractions are from 0 to 1. See [`Health`] for an example.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeLoad {
    /// The node's name.
    pub node: NodeName,
    /// Fraction of its available CPU used over one second.
    pub cpu: f64,
    /// Fraction of its available memory in use.
    pub memory: f64,
    /// The greater of the two.
    pub utilisation: f64,
    /// The reason that it is degraded, if it is.
    pub degraded: Option<String>,
    /// Its progress, if it consumes a stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer: Option<ConsumerReport>,
    /// The fraction of a cache's capacity that its entries take. `None` for other services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<f64>,
    /// The jobs of a stateful node, by operation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub jobs: BTreeMap<String, JobCounts>,
    /// `None` for other services than stateful workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) state: Option<StateOccupancy>,
}

impl NodeLoad {
    pub(crate) fn new(node: NodeName, usage: Usage, degraded: Option<String>) -> Self {
        let Usage { cpu, memory } = usage;
        let utilisation = usage.utilisation();

        Self {
            node,
            cpu,
            memory,
            utilisation,
            degraded,
            consumer: None,
            cache: None,
            jobs: BTreeMap::new(),
            state: None,
        }
    }
}

/// The ring's health, according to the reports that one node has received.
///
/// ```no_run
/// # async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
/// let health = ring.health();
/// for alert in health.alerts.iter().filter(|alert| alert.is_active()) {
///     println!("{}: {}; {}", alert.name, alert.detail, alert.hint);
/// }
/// for load in &health.load {
///     println!("{} uses {:.0}% of its CPU", load.node, load.cpu * 100.0);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// Active alerts first, then the most recent.
    pub alerts: Vec<Alert>,
    /// The load of each reporting node, sorted by name.
    pub load: Vec<NodeLoad>,
}

/// The report that a node broadcasts, as JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HealthReport {
    pub(crate) load: NodeLoad,
    pub(crate) alerts: Vec<Alert>,
    #[serde(default, rename = "withdrawn")]
    pub(crate) is_withdrawn: bool,
    /// Why the node's service cannot execute requests, although the node is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unable_to_serve: Option<String>,
    /// Whether the node's write-ahead log fails, and its service needs it.
    #[serde(default, rename = "log_failing", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_log_failing: bool,
    /// Whether the node is suspended, and does not serve with its followers' confirmation either.
    #[serde(default, rename = "stopped_serving", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_stopped_serving: bool,
    pub(crate) activity: Option<NodeActivity>,
    /// Validity period. If no newer report arrives within it, the node is down or isolated.
    #[serde(rename = "good_for_ms")]
    pub(crate) valid_for_ms: u32,
}

impl HealthReport {
    fn validity(&self) -> Duration {
        Duration::from_millis(self.valid_for_ms.into())
    }

    /// The report's alerts, aged by `age`. If the report has expired, they count as resolved at the time it was
    /// received.
    fn aged_alerts(&self, age: Duration) -> impl Iterator<Item = Alert> {
        let resolved_on_receipt = (age > self.validity()).then_some(0);
        let aged = self.alerts.iter().map(move |alert| Alert {
            raised_seconds_ago: alert.raised_seconds_ago.saturating_add(age.as_secs()),
            resolved_seconds_ago: alert
                .resolved_seconds_ago
                .or(resolved_on_receipt)
                .map(|ago| ago.saturating_add(age.as_secs())),
            ..alert.clone()
        });

        aged.filter(|alert| alert.resolved_seconds_ago.is_none_or(|ago| ago < ALERT_RETENTION.as_secs()))
    }
}

#[derive(Debug)]
struct ReceivedReport {
    received_at: Time,
    report: HealthReport,
}

impl ReceivedReport {
    fn age(&self, now: Time) -> Duration {
        now.since(self.received_at)
    }

    /// The reported load, unless the report has expired.
    fn fresh_load(&self, now: Time) -> Option<&NodeLoad> {
        (self.age(now) <= self.report.validity()).then_some(&self.report.load)
    }
}

type Reports = BTreeMap<NodeName, ReceivedReport>;

/// The latest report of each node and the history of their sums, shared between tasks.
#[derive(Debug, Default)]
pub(crate) struct HealthBoard {
    reports: RwLock<Reports>,
    history: Mutex<ActivityHistory>,
    /// Why this node cannot reload its HTTP tokens. The program sets it, for the node's next report.
    token_file_error: Mutex<Option<String>>,
    /// Why the failure of one NATS server would lose published messages. A stateful node sets it in the same way.
    weak_stream: Mutex<Option<String>>,
}

impl HealthBoard {
    /// The bytes that each reporting cache node holds, and its capacity for them.
    pub(crate) fn cache_sizes(&self, now: Time) -> Vec<(NodeName, u64, u64)> {
        let size = |(node, received): (&NodeName, &ReceivedReport)| {
            received.fresh_load(now)?;
            let activity = received.report.activity.as_ref()?;

            Some((node.clone(), activity.entry_bytes, activity.cache?.capacity_bytes))
        };

        self.reports().iter().filter_map(size).collect()
    }

    pub(crate) fn token_file_error(&self) -> MutexGuard<'_, Option<String>> {
        self.token_file_error.lock()
    }

    pub(crate) fn weak_stream(&self) -> MutexGuard<'_, Option<String>> {
        self.weak_stream.lock()
    }

    fn reports(&self) -> RwLockReadGuard<'_, Reports> {
        self.reports.read()
    }

    /// Stores a report. One from a new node is dropped if `NODES_MAX` nodes have reported within the last hour.
    pub(crate) fn put(&self, now: Time, report: HealthReport) {
        let mut reports = self.reports.write();
        if !reports.contains_key(&report.load.node) {
            reports.retain(|_, entry| entry.age(now) < ALERT_RETENTION);

            if reports.len() >= NODES_MAX {
                return;
            }
        }

        reports.insert(report.load.node.clone(), ReceivedReport { received_at: now, report });
    }

    pub(crate) fn health(&self, now: Time) -> Health {
        let reports = self.reports();
        let mut alerts: Vec<Alert> =
            reports.values().flat_map(|entry| entry.report.aged_alerts(entry.age(now))).collect();
        alerts.shared_sort_by_key(|alert| (alert.resolved_seconds_ago, alert.raised_seconds_ago));

        Health { alerts, load: reports.values().filter_map(|entry| entry.fresh_load(now)).cloned().collect() }
    }

    /// A node's last report, unless it has expired.
    #[cfg(feature = "http")]
    pub(crate) fn fresh_report(&self, node: &NodeName, now: Time) -> Option<HealthReport> {
        self.reports().get(node).filter(|entry| entry.fresh_load(now).is_some()).map(|entry| entry.report.clone())
    }

    /// Adds to the history. Counts `serving` and the withdrawn nodes, which still route calls. The report of a node that
    /// has gone takes long to expire.
    pub(crate) fn record_history(&self, serving: &BTreeSet<NodeName>, uptime: Duration, now: Time) {
        let mut history = self.history.lock();
        let reports = self.reports();

        // Until the first round of reports has arrived, the sums would rise for no reason.
        let is_first_round = reports.values().any(|entry| uptime < entry.report.validity());
        if is_first_round && (serving.is_empty() || !serving.iter().all(|node| reports.contains_key(node))) {
            return;
        }

        history.record(now, || {
            let fresh = reports.values().filter(|entry| {
                entry.fresh_load(now).is_some_and(|load| entry.report.is_withdrawn || serving.contains(&load.node))
            });

            let lags = fresh.clone().filter_map(|entry| Some(entry.report.load.consumer.as_ref()?.lag));
            let activity = Vec::from_iter(fresh.filter_map(|entry| entry.report.activity.as_ref()));
            RingSample::new(&activity, lags.reduce(u64::saturating_add))
        });
    }

    #[cfg(feature = "http")]
    pub(crate) fn history(&self, now: Time) -> Vec<RingSample> {
        self.history.lock().samples(now)
    }

    /// The nodes whose process is running, even if they have withdrawn from the ring.
    pub(crate) fn reporting(&self, now: Time) -> BTreeSet<NodeName> {
        self.reports().values().filter_map(|entry| entry.fresh_load(now)).map(|load| load.node.clone()).collect()
    }

    /// Whether any node but `me` is running and has not withdrawn.
    pub(crate) fn has_other_participant(&self, me: &NodeName, now: Time) -> bool {
        self.reports()
            .iter()
            .any(|(node, entry)| node != me && !entry.report.is_withdrawn && entry.fresh_load(now).is_some())
    }

    pub(crate) fn degraded(&self, now: Time) -> BTreeSet<NodeName> {
        let reports = self.reports();
        let loads = reports.values().filter_map(|entry| entry.fresh_load(now));
        loads.filter(|load| load.degraded.is_some()).map(|load| load.node.clone()).collect()
    }

    fn nodes_where(&self, now: Time, holds: impl Fn(&HealthReport) -> bool) -> BTreeSet<NodeName> {
        let reports = self.reports();
        let selected = reports.values().filter(|entry| holds(&entry.report));

        selected.filter_map(|entry| entry.fresh_load(now)).map(|load| load.node.clone()).collect()
    }

    /// The nodes that should own nothing: those whose service cannot execute requests, and those whose log fails. The
    /// latter can still serve calls, so they count only while some node has neither problem.
    pub(crate) fn unable_to_serve(&self, now: Time) -> BTreeSet<NodeName> {
        let is_unable = |report: &HealthReport| report.unable_to_serve.is_some();
        let is_sound = |report: &HealthReport| !is_unable(report) && !report.is_log_failing && !report.is_withdrawn;
        let has_sound_node =
            self.reports().values().any(|entry| is_sound(&entry.report) && entry.fresh_load(now).is_some());

        self.nodes_where(now, |report| is_unable(report) || report.is_log_failing && has_sound_node)
    }

    pub(crate) fn failing_logs(&self, now: Time) -> BTreeSet<NodeName> {
        self.nodes_where(now, |report| report.is_log_failing)
    }

    /// Why the node's service cannot execute requests, according to its last report.
    pub(crate) fn reason_for_not_serving(&self, node: &NodeName) -> Option<String> {
        self.reports().get(node)?.report.unable_to_serve.clone()
    }

    /// Names a node that does not consume `stream`, and whose partitions therefore make no progress.
    pub(crate) fn describe_non_consumer(&self, stream: &str, now: Time) -> Option<String> {
        let reports = self.reports();
        let mut loads = reports.values().filter_map(|entry| entry.fresh_load(now));
        let other = loads.find(|load| load.consumer.as_ref().is_none_or(|consumer| consumer.stream != stream))?;

        Some(format!("{} is in the ring but does not consume stream {stream}", other.node))
    }

    /// The node's quantised load: 0 if it is lightly loaded or unknown, [`u8::MAX`] if it is degraded.
    pub(crate) fn load_step(&self, node: &NodeName, now: Time) -> u8 {
        match self.reports().get(node).and_then(|entry| entry.fresh_load(now)) {
            Some(NodeLoad { degraded: Some(_), .. }) => u8::MAX,
            // Only CPU counts, because reads use no extra memory.
            Some(load) => ((load.cpu * f64::from(LOAD_STEPS)) as u8).min(LOAD_STEPS - 1),
            None => 0,
        }
    }
}
