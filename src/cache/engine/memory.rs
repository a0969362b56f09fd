//! Reserves memory for data that shares the entries' limit: deduplication records, and the data that the ring retains
//! beside the cache.
//!
//! Entries are evicted to fit the deduplication records, and ring data up to an eighth of the limit. Beyond that, the
//! ring may use only memory that no entry needs, and must release it first.

use std::sync::atomic::{AtomicU64, Ordering};

use super::store::CacheStore;
use crate::types::Time;

/// The ring is guaranteed the limit divided by this.
const RING_SHARE_DIVISOR: u64 = 8;
/// Deduplication records aim to stay within the limit divided by this.
const DEDUP_SHARE_DIVISOR: u64 = 12;

/// The ring's memory use, and the spare memory available to it.
#[derive(Debug, Default)]
pub(super) struct RingReservation {
    retained_bytes: AtomicU64,
    /// The unused part of the limit.
    unused_bytes: AtomicU64,
}

impl RingReservation {
    pub(super) fn set_unused(&self, bytes: u64) {
        self.unused_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl CacheStore {
    /// Records the ring's memory use and returns its allowance.
    pub(super) fn share(&self, kept_bytes: u64) -> u64 {
        self.reservation.retained_bytes.store(kept_bytes, Ordering::Relaxed);
        self.bound_bytes / RING_SHARE_DIVISOR + self.reservation.unused_bytes.load(Ordering::Relaxed)
    }

    /// Updates the reservation for deduplication records and ring data, evicting entries if necessary.
    pub(super) fn update_reservation(&self, now: Time) {
        let partitions = self.partitions();
        let each = self.bound_bytes / DEDUP_SHARE_DIVISOR / (partitions.len().max(1) as u64);
        let mut dedup_bytes = 0;
        for partition in partitions {
            let memory = &mut partition.write().dedup;
            memory.set_budget(each);
            dedup_bytes += memory.bytes();
        }
        let kept_bytes =
            self.reservation.retained_bytes.load(Ordering::Relaxed).min(self.bound_bytes / RING_SHARE_DIVISOR);
        let mut budget = self.budget();
        let free_before = budget.free();
        let shrunk = budget.reserve(dedup_bytes + kept_bytes);
        self.shrink(&budget, shrunk, now);
        if budget.free() > free_before {
            self.freed.fetch_add(1, Ordering::SeqCst);
        }
        self.reservation.set_unused(budget.free());
    }
}
