//! Hot key detection: estimates this node's most requested keys from a sample of requests, in bounded memory.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use heavykeeper::CuckooTopK;
use parking_lot::Mutex;

use crate::types::{PartitionId, SharedSort, Striped, Time, key_text};

/// One in this many requests is sampled, pseudo-randomly, so that periodic access patterns are not biased.
const SAMPLE_INTERVAL: u64 = 16;
/// Rates are reported for the last complete window of this length.
const WINDOW: Duration = Duration::from_secs(5);
/// Number of tracked keys. With the sketch dimensions below, this takes about 100 KiB.
const KEYS_MAX: usize = 64;
/// The number of keys in a node's health report.
const REPORTED_KEYS_MAX: usize = 5;
// Parameters of the sketch, a HeavyKeeper table that counts the most frequent keys approximately.
const SKETCH_WIDTH: usize = 256;
const SKETCH_DEPTH: usize = 4;
const SKETCH_DECAY: f64 = 0.9;
/// Lower rates are sampling noise and are not reported.
const PER_SECOND_MIN: u64 = 10;

type Sketch = CuckooTopK<(PartitionId, Bytes)>;

#[derive(Default)]
pub(in crate::cache) struct HotKeys {
    /// Per-thread request counters, whose values decide which requests are sampled.
    requests: Striped<AtomicU64>,
    windows: Mutex<Windows>,
}

#[derive(Default)]
struct Windows {
    /// The start of the current window.
    started_at: Time,
    /// The counts of the current window.
    sketch: Option<Sketch>,
    /// Requests per second in the previous window.
    rates: Vec<KeyRate>,
}

struct KeyRate {
    partition: PartitionId,
    key: Bytes,
    per_second: u64,
}

/// Deterministic pseudo-random sampling, using the mixing function of SplitMix64.
fn is_sampled(number: u64) -> bool {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ mixed >> 27).is_multiple_of(SAMPLE_INTERVAL)
}

impl HotKeys {
    /// Counts a request for a key.
    #[inline(always)]
    pub(in crate::cache) fn record_request(&self, partition: PartitionId, key: &[u8], now: impl FnOnce() -> Time) {
        if is_sampled(self.requests.local().fetch_add(1, Ordering::Relaxed)) {
            self.record_sample(partition, key, now());
        }
    }

    #[inline(never)]
    fn record_sample(&self, partition: PartitionId, key: &[u8], now: Time) {
        let mut windows = self.windows.lock();
        windows.rotate(now);

        let new_sketch = || Sketch::with_seed(KEYS_MAX, SKETCH_WIDTH, SKETCH_DEPTH, SKETCH_DECAY, 0);

        // Copy the key, so that it does not keep its message's buffer alive.
        windows.sketch.get_or_insert_with(new_sketch).add(&(partition, Bytes::copy_from_slice(key)), SAMPLE_INTERVAL);
    }

    /// A partition's most requested keys, with their requests per second.
    pub(super) fn for_partition(&self, partition: PartitionId, now: Time) -> Vec<(Bytes, u64)> {
        let mut windows = self.windows.lock();
        windows.rotate(now);

        let hot = windows.rates.iter().filter(|rate| rate.partition == partition);
        hot.map(|rate| (rate.key.clone(), rate.per_second)).collect()
    }

    /// Requests per second of the most requested key.
    pub(in crate::cache) fn hottest_rate(&self, now: Time) -> u64 {
        self.hottest_keys(now).first().map_or(0, |(_, per_second)| *per_second)
    }

    /// The most requested keys with their requests per second, highest first.
    pub(in crate::cache) fn hottest_keys(&self, now: Time) -> Vec<(String, u64)> {
        let mut windows = self.windows.lock();
        windows.rotate(now);

        let hottest = windows.rates.iter().take(REPORTED_KEYS_MAX);
        hottest.map(|rate| (key_text(&rate.key).into_owned(), rate.per_second)).collect()
    }
}

impl Windows {
    /// If the current window has ended, converts its counts to rates and starts a new one.
    fn rotate(&mut self, now: Time) {
        let elapsed = now.since(self.started_at);
        if elapsed < WINDOW {
            return;
        }

        let counts = self.sketch.take().map(|sketch| sketch.list()).unwrap_or_default();
        let seconds = elapsed.as_secs_f64();

        // Discard the counts of a window that ended long ago.
        let counts = if elapsed < 2 * WINDOW { counts } else { Vec::new() };
        let per_second = |count: u64| (count as f64 / seconds) as u64;
        let rates = counts.into_iter().map(|node| {
            let (partition, key) = node.item;
            KeyRate { partition, key, per_second: per_second(node.count) }
        });

        self.rates = rates.filter(|rate| rate.per_second >= PER_SECOND_MIN).collect();
        self.rates.shared_sort_by_key(|rate| std::cmp::Reverse(rate.per_second));
        self.started_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId::new(3);

    #[test]
    fn hot_key_is_reported_with_its_rate_until_it_goes_cold() {
        let hot = HotKeys::default();
        let at = |seconds: u64| Time::ZERO + Duration::from_secs(seconds);
        for number in 0..100_000_u32 {
            let other = format!("other:{}", number % 9973);
            let key = if number % 2 == 0 { "hot" } else { &other };
            hot.record_request(PARTITION, key.as_bytes(), || at(6));
        }

        assert_eq!(hot.for_partition(PARTITION, at(7)), [], "a window is not over yet");
        let reported = hot.for_partition(PARTITION, at(11));
        assert_eq!(reported.first().map(|(key, _)| &key[..]), Some(&b"hot"[..]), "{reported:?}");

        let rate = reported[0].1;
        assert!((9_000..=11_000).contains(&rate), "50,000 in 5 s: {rate}");
        assert_eq!((hot.hottest_rate(at(11)), hot.for_partition(PartitionId::new(4), at(11))), (rate, vec![]));
        assert_eq!(hot.hottest_rate(at(17)), 0);
    }
}
