//! Benchmark measurements: latency histograms and error counts.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::workload::BenchOperation;

/// Significant digits of the recorded latencies.
const SIGNIFICANT_DIGITS: u8 = 3;
/// Latencies are capped at one hour, in microseconds.
const LATENCY_MAX_MICROS: u64 = 3_600_000_000;
/// Maximum distinct error messages. Further errors are counted together.
const DISTINCT_ERRORS_MAX: usize = 20;

/// The outcome of a successful request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BenchOutcome {
    Success,
    NotFound,
}

/// The combined measurements of all clients.
pub(super) struct Measurements {
    /// Latencies of successful reads, in microseconds, like those of `writes`.
    reads: Histogram<u64>,
    writes: Histogram<u64>,
    not_found: u64,
    /// Number of failures with each error message.
    pub(super) errors: BTreeMap<String, u64>,
    pub(super) elapsed: Duration,
}

/// The report, which is also the JSON output.
#[derive(Debug, Serialize)]
pub(super) struct BenchReport {
    pub(super) seconds: f64,
    pub(super) reads: Option<Latencies>,
    pub(super) writes: Option<Latencies>,
    /// Reads that missed a key that had been stored.
    pub(super) not_found: u64,
    pub(super) errors: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct Latencies {
    pub(super) count: u64,
    pub(super) per_second: f64,
    pub(super) p50_ms: f64,
    pub(super) p90_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) p999_ms: f64,
    pub(super) max_ms: f64,
}

impl Measurements {
    pub(super) fn new() -> Result<Self, String> {
        let histogram =
            || Histogram::new_with_max(LATENCY_MAX_MICROS, SIGNIFICANT_DIGITS).map_err(|error| error.to_string());
        let not_found = 0;
        let errors = BTreeMap::new();
        let elapsed = Duration::ZERO;

        Ok(Self { reads: histogram()?, writes: histogram()?, not_found, errors, elapsed })
    }

    pub(super) fn record(
        &mut self,
        operation: BenchOperation,
        latency: Duration,
        outcome: Result<BenchOutcome, String>,
    ) {
        let histogram = match operation {
            BenchOperation::Read => &mut self.reads,
            BenchOperation::Write => &mut self.writes,
        };

        match outcome {
            Ok(outcome) => {
                histogram.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
                self.not_found += u64::from(outcome == BenchOutcome::NotFound);
            }
            Err(error) => self.record_error(error),
        }
    }

    fn record_error(&mut self, error: String) {
        let is_new = !self.errors.contains_key(&error);
        let error = if is_new && self.errors.len() >= DISTINCT_ERRORS_MAX { "other errors".to_owned() } else { error };
        *self.errors.entry(error).or_default() += 1;
    }

    /// Number of successful requests.
    pub(super) fn succeeded(&self) -> u64 {
        self.reads.len() + self.writes.len()
    }

    pub(super) fn results(&self) -> BenchReport {
        let seconds = self.elapsed.as_secs_f64();
        let latencies = |histogram: &Histogram<u64>| {
            let ms = |quantile| histogram.value_at_quantile(quantile) as f64 / 1000.0;
            (!histogram.is_empty()).then(|| Latencies {
                count: histogram.len(),
                per_second: histogram.len() as f64 / seconds,
                p50_ms: ms(0.5),
                p90_ms: ms(0.9),
                p99_ms: ms(0.99),
                p999_ms: ms(0.999),
                max_ms: histogram.max() as f64 / 1000.0,
            })
        };

        let reads = latencies(&self.reads);
        let writes = latencies(&self.writes);
        BenchReport { seconds, reads, writes, not_found: self.not_found, errors: self.errors.clone() }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn measurements_combine_all_clients_and_failures_have_no_latency() {
        let read = BenchOperation::Read;
        let write = BenchOperation::Write;
        let mut measurements = Measurements::new().unwrap();

        for client in 0..10 {
            for ms in 1..=100 {
                measurements.record(read, Duration::from_millis(ms), Ok(BenchOutcome::Success));
            }

            measurements.record(write, Duration::from_secs(7), Ok(BenchOutcome::Success));
            measurements.record(read, Duration::from_secs(9), Err(format!("error {client}")));
            measurements.record(read, Duration::from_millis(1), Ok(BenchOutcome::NotFound));
        }

        measurements.elapsed = Duration::from_secs(2);
        let results = measurements.results();
        let reads = results.reads.unwrap();
        let writes = results.writes.unwrap();
        assert_eq!((reads.count, reads.per_second, writes.count, results.not_found), (1010, 505.0, 10, 10));
        assert!((reads.p50_ms - 50.0).abs() < 0.1 && (reads.max_ms - 100.0).abs() < 0.2, "{reads:?}");
        assert!((writes.p50_ms - 7000.0).abs() < 10.0, "{writes:?}");
        assert_eq!(results.errors.values().sum::<u64>(), 10);
    }

    #[test]
    fn excess_distinct_errors_are_counted_together() {
        let mut measurements = Measurements::new().unwrap();
        for number in 0..100 {
            measurements.record(BenchOperation::Read, Duration::ZERO, Err(format!("error {number}")));
        }

        assert_eq!((measurements.errors.len(), measurements.errors["other errors"]), (DISTINCT_ERRORS_MAX + 1, 80));
    }
}
