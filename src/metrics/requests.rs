//! Lock-free request counts and latencies. Counters are striped by thread and summed at each scrape.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use super::labels::RequestOutcome;
use crate::types::Striped;

/// Label for unregistered operations.
const OTHER: &str = "other";
/// Times are summed in tenths of a microsecond: nanoseconds would overflow within a busy year.
const TICKS_PER_SECOND: f64 = 1e7;
const BUCKETS_SECONDS: [f64; 16] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, f64::INFINITY];
const REQUESTS_HELP: &str = "Requests by operation and outcome; the outcome is ok or the error code.";
const LATENCY_HELP: &str = "Time from a request's arrival to its response, by operation.";

#[derive(Debug, Default)]
struct RequestCounts {
    outcomes: [AtomicU64; RequestOutcome::ALL.len()],
    /// Requests per latency bucket, not cumulative.
    buckets: [AtomicU64; BUCKETS_SECONDS.len()],
    /// The sum of all latencies. See `TICKS_PER_SECOND`.
    total_ticks: AtomicU64,
}

/// Request metrics per operation. The last element is `OTHER`.
#[derive(Debug, Clone)]
pub(super) struct RequestMetrics {
    by_operation: Arc<[(&'static str, Striped<RequestCounts>)]>,
}

impl RequestMetrics {
    pub(super) fn new(operations: &[&'static str]) -> Self {
        let is_distinct = |(index, name): &(usize, &str)| *name != OTHER && !operations[..*index].contains(name);
        let known = operations.iter().copied().enumerate().filter(is_distinct).map(|(_, name)| name);
        Self { by_operation: known.chain([OTHER]).map(|name| (name, Striped::default())).collect() }
    }

    pub(super) fn record(&self, operation: &str, outcome: RequestOutcome, elapsed: Duration, count: u64) {
        let Some((_, counts)) =
            self.by_operation.iter().find(|(name, _)| *name == operation).or(self.by_operation.last())
        else {
            return;
        };
        let (counts, seconds) = (counts.local(), elapsed.as_secs_f64());
        counts.outcomes[outcome as usize].fetch_add(count, Ordering::Relaxed);
        counts.buckets[BUCKETS_SECONDS.partition_point(|upper_bound| *upper_bound < seconds)]
            .fetch_add(count, Ordering::Relaxed);
        // Adding a half rounds to the nearest tick.
        counts.total_ticks.fetch_add((count as f64 * seconds * TICKS_PER_SECOND + 0.5) as u64, Ordering::Relaxed);
    }
}

fn sum(counts: &Striped<RequestCounts>, field: impl Fn(&RequestCounts) -> &AtomicU64) -> u64 {
    counts.iter().map(|counts| field(counts).load(Ordering::Relaxed)).fold(0, u64::wrapping_add)
}

impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut requests = encoder.encode_descriptor("requests", REQUESTS_HELP, None, MetricType::Counter)?;
        for (operation, counts) in self.by_operation.iter() {
            for outcome in RequestOutcome::ALL {
                let labels = [("operation", *operation), ("outcome", outcome.label())];
                let count = sum(counts, |counts| &counts.outcomes[outcome as usize]);
                requests.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
            }
        }
        let mut latency =
            encoder.encode_descriptor("request_duration", LATENCY_HELP, Some(&Unit::Seconds), MetricType::Histogram)?;
        for (operation, counts) in self.by_operation.iter() {
            let buckets: [_; BUCKETS_SECONDS.len()] =
                std::array::from_fn(|index| (BUCKETS_SECONDS[index], sum(counts, |counts| &counts.buckets[index])));
            let seconds = sum(counts, |counts| &counts.total_ticks) as f64 / TICKS_PER_SECOND;
            let (labels, count) = ([("operation", *operation)], buckets.iter().map(|(_, count)| count).sum());
            latency.encode_family(&labels)?.encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)?;
        }
        Ok(())
    }
}
