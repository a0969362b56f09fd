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
use crate::types::{LATENCY_BOUNDS_MICROS, LATENCY_BUCKETS, RequestTotals, Striped, split_operation};

/// Label for unregistered operations.
const OTHER: &str = "other";
/// Times are summed in tenths of a microsecond: nanoseconds would overflow within a busy year.
const TICK_NANOS: u64 = 100;
const REQUESTS_HELP: &str = "Requests by operation and outcome; the outcome is ok or the error code.";
const LATENCY_HELP: &str = "Time from a request's arrival to its response, by operation.";

#[derive(Debug, Default)]
struct RequestCounts {
    outcomes: [AtomicU64; RequestOutcome::ALL.len()],
    /// Requests per latency bucket, not cumulative.
    buckets: [AtomicU64; LATENCY_BUCKETS],
    /// The sum of all latencies. See `TICK_NANOS`.
    total_ticks: AtomicU64,
}

/// Request metrics per operation. The last element is `OTHER`.
#[derive(Debug, Clone)]
pub(super) struct RequestMetrics {
    by_operation: Arc<[(&'static str, Striped<RequestCounts>)]>,
    /// Whether `totals` includes `OTHER`. In a cache, that is mostly the nodes' own background work.
    pub(super) totals_include_other: bool,
}

impl RequestMetrics {
    pub(super) fn new(operations: &[&'static str]) -> Self {
        let is_distinct = |(index, name): &(usize, &str)| *name != OTHER && !operations[..*index].contains(name);
        let known = operations.iter().copied().enumerate().filter(is_distinct).map(|(_, name)| name);
        Self {
            by_operation: known.chain([OTHER]).map(|name| (name, Striped::default())).collect(),
            totals_include_other: false,
        }
    }

    pub(super) fn record(&self, operation: &str, outcome: RequestOutcome, elapsed: Duration, count: u64) {
        let named = |operation: &str| self.by_operation.iter().find(|(name, _)| *name == operation);
        let found = named(operation).or_else(|| named(split_operation(operation).0));
        let Some((_, counts)) = found.or(self.by_operation.last()) else { return };

        let counts = counts.local();
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        counts.outcomes[outcome as usize].fetch_add(count, Ordering::Relaxed);

        // Most requests fall into the first buckets, so a linear search is fastest.
        let bucket = LATENCY_BOUNDS_MICROS.iter().take_while(|bound| **bound * 1000 < nanos).count();
        counts.buckets[bucket].fetch_add(count, Ordering::Relaxed);

        // Adding a half rounds to the nearest tick.
        let ticks = nanos.saturating_mul(count).saturating_add(TICK_NANOS / 2) / TICK_NANOS;
        counts.total_ticks.fetch_add(ticks, Ordering::Relaxed);
    }

    pub(super) fn totals(&self) -> RequestTotals {
        use RequestOutcome::{Failed, NotEnoughReplicas, Overloaded, Unavailable, Unknown};

        let mut totals = RequestTotals::default();
        for (_, counts) in self.by_operation.iter().filter(|(name, _)| self.totals_include_other || *name != OTHER) {
            for (index, total) in totals.by_latency.iter_mut().enumerate() {
                *total += sum(counts, |counts| &counts.buckets[index]);
            }

            for outcome in [NotEnoughReplicas, Overloaded, Unavailable, Unknown, Failed] {
                totals.failures += sum(counts, |counts| &counts.outcomes[outcome as usize]);
            }

            totals.seconds += total_seconds(counts);
        }

        totals
    }
}

fn total_seconds(counts: &Striped<RequestCounts>) -> f64 {
    sum(counts, |counts| &counts.total_ticks) as f64 / (1e9 / TICK_NANOS as f64)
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
            let bound =
                |index: usize| LATENCY_BOUNDS_MICROS.get(index).map_or(f64::INFINITY, |micros| *micros as f64 / 1e6);
            let buckets: [_; LATENCY_BUCKETS] =
                std::array::from_fn(|index| (bound(index), sum(counts, |counts| &counts.buckets[index])));
            let seconds = total_seconds(counts);
            let labels = [("operation", *operation)];
            let count = buckets.iter().map(|(_, count)| count).sum();

            latency.encode_family(&labels)?.encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)?;
        }

        Ok(())
    }
}
