//! Reserves memory for data that shares the entries' limit: deduplication records, and the data that the ring retains
//! beside the cache.
//!
//! Entries are evicted to fit the deduplication records, and ring data up to an eighth of the limit. Beyond that, the
//! ring may use only memory that no entry needs, and must release it first.

use std::sync::atomic::{AtomicU64, Ordering};

use super::store::Store;
use crate::types::Time;

/// The ring is guaranteed the limit divided by this.
const RING_PART: u64 = 8;
/// Deduplication records aim to stay within the limit divided by this.
const NAMES_PART: u64 = 12;

/// The ring's memory use, and the spare memory available to it.
#[derive(Debug, Default)]
pub(super) struct Beside {
    kept_bytes: AtomicU64,
    /// The unused part of the limit.
    unused_bytes: AtomicU64,
}

impl Beside {
    pub(super) fn leaves(&self, bytes: u64) {
        self.unused_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl Store {
    /// Records the ring's memory use and returns its allowance.
    pub(super) fn share(&self, kept_bytes: u64) -> u64 {
        self.beside.kept_bytes.store(kept_bytes, Ordering::Relaxed);
        self.bound_bytes / RING_PART + self.beside.unused_bytes.load(Ordering::Relaxed)
    }

    /// Updates the reservation for deduplication records and ring data, evicting entries if necessary.
    pub(super) fn make_room_beside(&self, now: Time) {
        let partitions = self.partitions();
        let each = self.bound_bytes / NAMES_PART / (partitions.len().max(1) as u64);
        let mut names_bytes = 0;
        for partition in partitions {
            let memory = &mut partition.write().memory;
            memory.stay_within(each);
            names_bytes += memory.bytes();
        }
        let kept_bytes = self.beside.kept_bytes.load(Ordering::Relaxed).min(self.bound_bytes / RING_PART);
        let mut budget = self.budget();
        let free_before = budget.free();
        let shrunk = budget.reserve(names_bytes + kept_bytes);
        self.shrink(&budget, shrunk, now);
        if budget.free() > free_before {
            self.freed.fetch_add(1, Ordering::SeqCst);
        }
        self.beside.leaves(budget.free());
    }
}
