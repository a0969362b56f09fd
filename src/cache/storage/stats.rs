//! Cache counters and statistics.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use super::bounded_map::RemovalCounts;
use crate::types::Striped;

/// Statistics of one node's cache. Counters run from the start of the process.
///
/// # Examples
/// ```no_run
/// # fn example(service: &nats_ring::cache::CacheService) {
/// let stats = service.stats();
/// println!("{} of {} bytes used", stats.bytes, stats.capacity_bytes);
/// println!("{} entries owned, {} replicated", stats.owned.entries, stats.copied.entries);
/// println!("hit rate: {:.1}%", 100.0 * stats.hit_rate);
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct CacheStats {
    /// Entries held, including expired ones that have not been swept yet.
    pub entries: u64,
    /// Entries that have a time to live.
    pub with_ttl: u64,
    /// Total size of the entries: keys, values and overhead.
    pub bytes: u64,
    /// Reads that found a live entry.
    pub hits: u64,
    /// Reads that found none.
    pub misses: u64,
    /// Fraction of reads that hit, from 0 to 1; 0 before the first read.
    pub hit_rate: f64,
    /// Entries removed because they expired.
    pub expired: u64,
    /// Live entries evicted to free memory.
    pub evicted: u64,
    /// Requests that failed with an error.
    pub failures: u64,
    /// The limit on `bytes`: the node's memory limit, less what is reserved for other data.
    pub capacity_bytes: u64,
    /// Totals for the partitions that this node owns or is about to own.
    pub owned: EntryTotals,
    /// Totals for this node's replicas of other nodes' partitions.
    pub copied: EntryTotals,
}

/// Totals for a subset of a node's entries. See [`CacheStats`] for an example.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct EntryTotals {
    /// Number of entries.
    pub entries: u64,
    /// Entries that have a time to live.
    pub with_ttl: u64,
    /// Total size of the entries, in bytes.
    pub bytes: u64,
}

impl EntryTotals {
    pub(in crate::cache) fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.with_ttl += other.with_ttl;
        self.bytes += other.bytes;
    }
}

#[derive(Debug, Default)]
pub(in crate::cache) struct Counters {
    pub(in crate::cache) hits: Striped<AtomicU64>,
    pub(in crate::cache) misses: Striped<AtomicU64>,
    pub(in crate::cache) expired: AtomicU64,
    pub(in crate::cache) evicted: AtomicU64,
    pub(in crate::cache) failures: AtomicU64,
}

impl Counters {
    pub(in crate::cache) fn record_removals(&self, removals: RemovalCounts) {
        add(&self.evicted, removals.evicted);
        add(&self.expired, removals.expired);
    }
}

/// Anti-entropy counters since the process started. `RepairStats` describes the fields.
#[derive(Debug, Default)]
pub(in crate::cache) struct RepairCounters {
    pub(in crate::cache) compared: AtomicU64,
    pub(in crate::cache) repaired: AtomicU64,
    pub(in crate::cache) fetched_bytes: AtomicU64,
}

/// Adds to a statistics counter, with relaxed ordering.
pub(in crate::cache) fn add(counter: &AtomicU64, amount: u64) {
    if amount > 0 {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}

pub(in crate::cache) fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
