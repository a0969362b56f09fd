//! Turns a node's counters into the rates that its health report carries.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::rules::Vitals;
use crate::types::{LATENCY_BUCKETS, RequestTotals, Time};

/// Keeps a health report within its size limit.
const HOT_KEY_MAX_CHARS: usize = 200;

/// A node's work since its previous report, and its current size.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeActivity {
    /// Requests per second in each latency bucket.
    pub(super) by_latency: [f64; LATENCY_BUCKETS],
    /// The sum of the latencies per second, which is the mean number of requests in progress.
    pub(super) concurrency: f64,
    pub(super) failures_per_second: f64,
    pub(super) hits_per_second: f64,
    pub(super) misses_per_second: f64,
    pub(crate) entry_bytes: u64,
    /// `None` for a service other than the cache.
    pub(crate) cache: Option<CacheOccupancy>,
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) lease_margin_seconds: Option<f64>,
    pub(crate) hot_keys: Vec<ReportedKey>,
}

impl NodeActivity {
    pub(crate) fn requests_per_second(&self) -> f64 {
        self.by_latency.iter().sum()
    }
}

/// How full a node's cache is.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheOccupancy {
    /// Excludes replicas, so that the sum over all nodes counts each entry once.
    pub(crate) owned_entries: u64,
    /// The limit on the node's `entry_bytes`, which include replicas.
    pub(crate) capacity_bytes: u64,
    /// Evictions since the node started, from replicas too.
    pub(crate) evicted: u64,
}

impl CacheOccupancy {
    fn of(vitals: &Vitals) -> Option<Self> {
        let capacity_bytes = vitals.capacity_bytes?;
        Some(Self { owned_entries: vitals.owned_entries, capacity_bytes, evicted: vitals.evicted })
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReportedKey {
    pub(crate) key: String,
    pub(crate) truncated: bool,
    pub(crate) per_second: u64,
}

/// A node's counters and gauges at one moment.
#[derive(Default)]
pub(crate) struct ActivityReading {
    pub(crate) at: Time,
    pub(crate) requests: RequestTotals,
    pub(crate) vitals: Vitals,
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) lease_margin: Option<Duration>,
}

impl ActivityReading {
    pub(crate) fn since(&self, earlier: &Self) -> NodeActivity {
        let seconds = self.at.since(earlier.at).as_secs_f64().max(f64::EPSILON);
        let rate = |counter: &dyn Fn(&Self) -> u64| counter(self).saturating_sub(counter(earlier)) as f64 / seconds;
        let shorten = |(whole, per_second): &(String, u64)| {
            let key: String = whole.chars().take(HOT_KEY_MAX_CHARS).collect();
            ReportedKey { truncated: key.len() < whole.len(), key, per_second: *per_second }
        };

        NodeActivity {
            by_latency: std::array::from_fn(|bucket| rate(&|reading| reading.requests.by_latency[bucket])),
            concurrency: (self.requests.seconds - earlier.requests.seconds).max(0.0) / seconds,
            failures_per_second: rate(&|reading| reading.requests.failures),
            hits_per_second: rate(&|reading| reading.vitals.hits),
            misses_per_second: rate(&|reading| reading.vitals.misses),
            entry_bytes: self.vitals.bytes,
            cache: CacheOccupancy::of(&self.vitals),
            resident_bytes: self.resident_bytes,
            lease_margin_seconds: self.lease_margin.map(|margin| margin.as_millis() as f64 / 1000.0),
            hot_keys: self.vitals.hot_keys.iter().map(shorten).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_occupancy_of_an_older_node_is_unknown() {
        let activity: NodeActivity = serde_json::from_str(r#"{"entry_bytes":7}"#).unwrap();

        assert_eq!(activity.entry_bytes, 7);
        assert_eq!(activity.cache, None);
    }
}
