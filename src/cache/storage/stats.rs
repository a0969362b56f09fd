//! Cache counters and statistics.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use super::bounded_map::RemovalCounts;
use crate::types::Striped;

/// Statistics of one node's cache. Counters run from the start of the process.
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
    /// The bound on `bytes`.
    pub capacity_bytes: u64,
    /// The share in partitions that this node owns or is about to own.
    pub owned: EntryTotals,
    /// The share in replicas of other nodes' partitions.
    pub copied: EntryTotals,
}

/// Totals for a subset of a node's entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct EntryTotals {
    /// Entries.
    pub entries: u64,
    /// Entries that have a time to live.
    pub with_ttl: u64,
    /// Total size of the entries.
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

/// Repair counters since the process started.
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
