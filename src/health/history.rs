//! Adds up the activity of all nodes, and keeps the sums of the last five minutes.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Serialize;

use super::activity::NodeActivity;
use crate::types::{LATENCY_BOUNDS_MICROS, Time};

const RETENTION: Duration = Duration::from_secs(300);
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The activity of the whole ring. A value is `None` if there was nothing to measure.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct RingSample {
    /// Set when the history is read.
    seconds_ago: f64,
    requests_per_second: f64,
    failures_per_second: f64,
    mean_latency_seconds: Option<f64>,
    p99_latency_seconds: Option<f64>,
    hit_ratio: Option<f64>,
    entry_bytes: u64,
    resident_bytes: Option<u64>,
    lag: Option<u64>,
}

impl RingSample {
    pub(super) fn new(nodes: &[&NodeActivity], lag: Option<u64>) -> Self {
        let sum = |field: &dyn Fn(&NodeActivity) -> f64| nodes.iter().fold(0.0, |sum, node| sum + field(node));
        let ratio = |part: f64, whole: f64| (whole > 0.0).then(|| part / whole);
        let requests = sum(&NodeActivity::requests_per_second);
        let hits = sum(&|node| node.hits_per_second);

        // The bucket's upper bound, or the highest bound for the last bucket, which has none.
        let last = LATENCY_BOUNDS_MICROS.len() - 1;
        let p99_bucket =
            (0..last).find(|bucket| sum(&|node| node.by_latency[..=*bucket].iter().sum()) >= 0.99 * requests);
        Self {
            seconds_ago: 0.0,
            requests_per_second: requests,
            failures_per_second: sum(&|node| node.failures_per_second),
            mean_latency_seconds: ratio(sum(&|node| node.concurrency), requests),
            p99_latency_seconds: (requests > 0.0)
                .then(|| LATENCY_BOUNDS_MICROS[p99_bucket.unwrap_or(last)] as f64 / 1e6),
            hit_ratio: ratio(hits, hits + sum(&|node| node.misses_per_second)),
            entry_bytes: nodes.iter().map(|node| node.entry_bytes).fold(0, u64::saturating_add),
            resident_bytes: nodes.iter().filter_map(|node| node.resident_bytes).reduce(u64::saturating_add),
            lag,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ActivityHistory(VecDeque<(Time, RingSample)>);

impl ActivityHistory {
    /// Takes a sample if one is due.
    pub(super) fn record(&mut self, now: Time, sample: impl FnOnce() -> RingSample) {
        if self.0.back().is_none_or(|(at, _)| now.since(*at) >= SAMPLE_INTERVAL) {
            self.0.retain(|(at, _)| now.since(*at) <= RETENTION);
            self.0.push_back((now, sample()));
        }
    }

    /// Oldest first.
    #[cfg(feature = "http")]
    pub(super) fn samples(&self, now: Time) -> Vec<RingSample> {
        let aged = |(at, sample): &(Time, RingSample)| RingSample {
            seconds_ago: now.since(*at).as_millis() as f64 / 1000.0,
            ..*sample
        };

        self.0.iter().map(aged).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::ActivityReading;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    /// A node with a constant number of reads per second in one bucket, as it reports after `seconds`.
    fn activity(seconds: u64, hits: u64, misses: u64, bucket: usize, concurrency: f64) -> NodeActivity {
        let reading = |uptime| {
            let mut reading =
                ActivityReading { at: at(uptime), resident_bytes: Some(10), ..ActivityReading::default() };
            reading.vitals.hits = hits * uptime;
            reading.vitals.misses = misses * uptime;
            reading.requests.by_latency[bucket] = (hits + misses) * uptime;
            reading.requests.seconds = concurrency * uptime as f64;

            reading
        };

        reading(100 + seconds).since(&reading(100))
    }

    #[test]
    fn latencies_and_hit_ratios_are_weighted_by_requests() {
        let fast = activity(2, 980, 0, 3, 0.5);
        let slow = activity(50, 0, 20, 9, 1.5);
        let expected = RingSample {
            requests_per_second: 1000.0,
            mean_latency_seconds: Some(0.002),
            p99_latency_seconds: Some(0.1),
            hit_ratio: Some(0.98),
            resident_bytes: Some(20),
            ..RingSample::default()
        };

        assert_eq!(RingSample::new(&[&fast, &slow], None), expected);
        assert_eq!(RingSample::new(&[&fast, &fast, &fast, &slow], None).p99_latency_seconds, Some(0.001));
    }

    #[test]
    fn an_idle_ring_has_no_latency_and_no_hit_ratio() {
        assert_eq!(RingSample::new(&[&NodeActivity::default()], None), RingSample::default());
    }

    #[test]
    fn the_history_has_a_sample_every_two_seconds_for_five_minutes() {
        let mut history = ActivityHistory::default();
        (0..=1000).for_each(|second| history.record(at(second), RingSample::default));

        let ages = history.samples(at(1000)).into_iter().map(|sample| sample.seconds_ago);
        assert!(ages.rev().eq((0..=300).step_by(2).map(f64::from)));
    }
}
