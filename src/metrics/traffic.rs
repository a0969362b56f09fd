//! Process-wide metrics of the front ends: HTTP responses and connections, the admission budget and the log.

use std::fmt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::types::{AdmissionBudget, BudgetShare, Striped};

/// The status codes that have their own label, in ascending order. The rest count as `other`.
const STATUSES: [u16; 17] = [200, 201, 204, 304, 400, 401, 404, 405, 408, 409, 412, 413, 415, 429, 500, 503, 504];

static RESPONSES: LazyLock<Striped<[AtomicU64; STATUSES.len() + 1]>> = LazyLock::new(Striped::default);
static CLOSES: [AtomicU64; CloseReason::LABELS.len()] = [const { AtomicU64::new(0) }; CloseReason::LABELS.len()];
/// All HTTP connections.
pub(crate) static OPEN_CONNECTIONS: ConnectionCount = ConnectionCount(AtomicU64::new(0));
/// The HTTP connections that hold buffers.
pub(crate) static ACTIVE_CONNECTIONS: ConnectionCount = ConnectionCount(AtomicU64::new(0));
/// Log lines that were dropped because stderr did not accept them.
pub(crate) static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// Why the node closed an HTTP connection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CloseReason {
    /// No request arrived in time.
    Idle,
    /// There were too many connections.
    Limit,
    /// The client did not read its response.
    Stalled,
}

impl CloseReason {
    const LABELS: [&str; 3] = ["idle", "limit", "stalled"];
}

pub(crate) fn record_response(status: u16) {
    RESPONSES.local()[STATUSES.binary_search(&status).unwrap_or(STATUSES.len())].fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn record_close(reason: CloseReason) {
    CLOSES[reason as usize].fetch_add(1, Ordering::Relaxed);
}

/// A gauge of connections.
pub(crate) struct ConnectionCount(AtomicU64);

impl ConnectionCount {
    /// Counts one connection until the guard is dropped.
    pub(crate) fn count(&'static self) -> CountedConnection {
        self.0.fetch_add(1, Ordering::Relaxed);
        CountedConnection(self)
    }
}

/// See [`ConnectionCount::count`].
pub(crate) struct CountedConnection(&'static ConnectionCount);

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn share_label(share: BudgetShare) -> &'static str {
    match share {
        BudgetShare::Connections => "connections",
        BudgetShare::Incoming => "incoming",
        BudgetShare::Requests => "requests",
        BudgetShare::Calls => "calls",
        BudgetShare::Parked => "parked",
        BudgetShare::Responses => "responses",
        BudgetShare::Outgoing => "outgoing",
        BudgetShare::SmallBatches => "small_batches",
        BudgetShare::Batches => "batches",
        BudgetShare::BatchResponses => "batch_responses",
        BudgetShare::Replication => "replication",
    }
}

/// Encodes the metrics of this module at each scrape.
#[derive(Debug)]
pub(super) struct TrafficMetrics;

impl Collector for TrafficMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let statuses: Vec<String> = STATUSES.iter().map(u16::to_string).chain(["other".to_owned()]).collect();
        let responses = |index: usize| RESPONSES.iter().map(|stripe| load(&stripe[index])).sum::<u64>();
        let responses = statuses.iter().enumerate().map(|(index, status)| (status.as_str(), responses(index)));
        encode_counters(&mut encoder, "http_responses", "HTTP responses by status code.", "status", responses)?;

        let open = load(&OPEN_CONNECTIONS.0);
        let active = load(&ACTIVE_CONNECTIONS.0);
        let states = [("active", active), ("idle", open.saturating_sub(active))];
        encode_gauges(&mut encoder, "http_connections", "Open HTTP connections by state.", "state", states)?;
        let help = "HTTP connections that this node closed, by reason.";
        let closes = CloseReason::LABELS.into_iter().zip(CLOSES.iter().map(load));
        encode_counters(&mut encoder, "http_closed_connections", help, "reason", closes)?;

        let budget = AdmissionBudget::process();
        let used = BudgetShare::ALL.map(|share| (share_label(share), budget.used_bytes(share) as u64));
        encode_gauges(&mut encoder, "admission_used_bytes", "Memory held for clients, by share.", "share", used)?;
        let help = "Requests rejected because a share of the admission budget was full.";
        let rejections = BudgetShare::ALL.map(|share| (share_label(share), budget.rejections(share)));
        encode_counters(&mut encoder, "admission_rejections", help, "share", rejections)?;
        encoder
            .encode_descriptor("admission_limit_bytes", "Size of the admission budget.", None, MetricType::Gauge)?
            .encode_gauge(&gauge_value(budget.limit_bytes() as u64))?;

        let help = "Log lines dropped because stderr did not accept them.";
        encoder
            .encode_descriptor("dropped_log_lines", help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, _, u64>(&load(&DROPPED_LOG_LINES), None)
    }
}

fn gauge_value(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn encode_counters<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &str,
    values: impl IntoIterator<Item = (&'a str, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (label_value, value) in values {
        family.encode_family(&[(label, label_value)])?.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
    }

    Ok(())
}

fn encode_gauges<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &str,
    values: impl IntoIterator<Item = (&'a str, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (label_value, value) in values {
        family.encode_family(&[(label, label_value)])?.encode_gauge(&gauge_value(value))?;
    }

    Ok(())
}
