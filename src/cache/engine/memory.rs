//! Keeps the store within its memory limit, by moving capacity between partitions and evicting entries.
//!
//! The limit also covers deduplication records, and *ring data*: what the layers below the cache retain, such as
//! replication logs.
//!
//! Entries are evicted to make room for the deduplication records, and for ring data up to an eighth of the limit. Ring
//! data beyond that may use only memory that no entry needs, and must shrink when entries need it. If it cannot shrink,
//! entries are evicted for it too. `storage::budget` does the accounting.
//!
//! An entry's *weight* is the number of bytes that it counts against the limit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::store::CacheStore;
use crate::cache::model::item::{Item, max_weight};
use crate::cache::model::limits::too_large;
use crate::cache::storage::bounded_map::{BoundedMap, KeyLookup};
use crate::cache::storage::budget::MemoryBudget;
use crate::cache::storage::partition::{Partition, PartitionData};
use crate::cache::storage::stats::add;
use crate::service::ServiceError;
use crate::types::{ErrorCode, PartitionId, Time};

/// Maximum due deadlines to sweep before evicting live entries.
const SWEPT_BEFORE_EVICTION: usize = 32;

/// Ring data is guaranteed this fraction (1/n) of the limit.
const RING_SHARE_DIVISOR: u64 = 8;
/// Indispensable ring data up to this size fits in the margin above the limit, so that a small cache keeps its entries.
const RING_MARGIN_BYTES: u64 = 8 << 20;
/// Deduplication records aim to stay within the limit divided by this.
const DEDUP_SHARE_DIVISOR: u64 = 12;

impl CacheStore {
    /// Inserts an entry into a locked partition, whose capacity the caller has already adjusted.
    pub(in crate::cache) fn insert(
        &self,
        data: &mut PartitionData,
        item: &Item<'_>,
        now: Time,
    ) -> Result<(), ServiceError> {
        self.insert_at(&data.map.look_up(item.key, now), data, item, now)
    }

    /// Like [`CacheStore::insert`], given the lookup of the item's key under the same lock.
    #[inline]
    pub(super) fn insert_at(
        &self,
        lookup: &KeyLookup,
        data: &mut PartitionData,
        item: &Item<'_>,
        now: Time,
    ) -> Result<(), ServiceError> {
        let (removals, admitted) = data.map.insert_at(lookup, item, now);
        self.counters.record_removals(removals);
        if admitted {
            return Ok(());
        }
        // Another partition took the memory between `ensure_capacity` and the insertion.
        Err(ServiceError::new(
            ErrorCode::Overloaded,
            "not executed: cache memory is being redistributed between partitions; retry",
        ))
    }

    /// Rejects an entry that would not fit even with the node's whole memory. `content_len` is the total length of its
    /// key, content type and value.
    #[inline]
    pub(super) fn ensure_can_ever_fit(&self, content_len: usize, value_len: usize) -> Result<(), ServiceError> {
        let needed = BoundedMap::min_capacity_for(max_weight(content_len));
        if needed <= self.limit_bytes { Ok(()) } else { Err(self.never_fits(value_len, needed)) }
    }

    #[cold]
    fn never_fits(&self, value_len: usize, needed: u64) -> ServiceError {
        let limit = self.limit_bytes;
        too_large(format!(
            "field \"value\": a value of {value_len} bytes needs {needed} bytes of memory, over the limit of {limit} \
             bytes for this node's cache (--memory)"
        ))
    }

    /// Prepares a partition for an entry of this weight by sweeping it and then growing it. The insertion covers any
    /// shortfall by eviction.
    #[inline]
    pub(in crate::cache) fn ensure_capacity(&self, partition: &Arc<Partition>, weight: u64, now: Time) {
        if !partition.read().map.has_room_for(weight) {
            self.make_room(partition, weight, now);
        }
    }

    /// [`CacheStore::ensure_capacity`] for a partition that is known to lack room. It must not be locked.
    pub(super) fn make_room(&self, partition: &Arc<Partition>, weight: u64, now: Time) {
        let required = BoundedMap::min_capacity_for(weight);
        let mut data = partition.write();
        let swept = data.map.sweep(now, SWEPT_BEFORE_EVICTION);
        add(&self.counters.expired, swept.removed as u64);
        let (fits, wanted, entry_exceeds_capacity) =
            (data.map.has_room_for(weight), data.map.weight() + weight, required > data.map.capacity());
        drop(data);
        // Asking again is pointless if the last request was denied and no memory has been released since. An entry that
        // exceeds the whole capacity is the exception, because `required` is taken even from smaller partitions.
        let already_denied =
            !entry_exceeds_capacity && *partition.denied_at() == Some(self.release_count.load(Ordering::SeqCst));
        if !fits && !already_denied {
            self.grow(partition, wanted, required, now);
        }
    }

    /// Grows a partition as [`MemoryBudget::grow`] allows, shrinking others first, and records whether it was denied.
    fn grow(&self, partition: &Arc<Partition>, wanted: u64, required: u64, now: Time) {
        let mut budget = self.budget();
        let release_count = self.release_count.load(Ordering::SeqCst);
        let shrunk = budget.grow(partition.id, wanted.max(required), required);
        let capacity = budget.capacity(partition.id);
        self.shrink(&budget, shrunk, now);
        self.reservation.set_unused(budget.free());
        let mut data = partition.write();
        if capacity != data.map.capacity() {
            self.counters.record_removals(data.map.resize(capacity, now));
        }
        drop(data);
        *partition.denied_at() = (capacity < wanted).then_some(release_count);
    }

    /// Shrinks these partitions to their current budgets.
    pub(super) fn shrink(&self, budget: &MemoryBudget, partitions: Vec<PartitionId>, now: Time) {
        for victim in partitions.into_iter().filter_map(|id| self.partition(id)) {
            let removals = victim.write().map.resize(budget.capacity(victim.id), now);
            self.counters.record_removals(removals);
        }
    }

    /// Returns a partition's spare capacity to the budget.
    pub(super) fn release_unused(&self, partition: &Arc<Partition>, now: Time) {
        let mut budget = self.budget();
        let mut data = partition.write();
        data.map.shrink_table();
        if budget.release_unused(partition.id, data.map.weight()) {
            self.counters.record_removals(data.map.resize(budget.capacity(partition.id), now));
            self.release_count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Whether more memory is free than a burst of writes would claim for ring data.
    pub(in crate::cache) fn has_spare_memory(&self) -> bool {
        self.budget().free() > self.limit_bytes / RING_SHARE_DIVISOR
    }

    /// Records the size of the ring data, and returns the size that it may have.
    pub(in crate::cache) fn share_with_ring(&self, retained_bytes: u64) -> u64 {
        self.reservation.retained_bytes.store(retained_bytes, Ordering::Relaxed);
        self.limit_bytes / RING_SHARE_DIVISOR + self.reservation.unused_bytes.load(Ordering::Relaxed)
    }

    /// Records the size of the ring data that cannot shrink.
    pub(in crate::cache) fn require_for_ring(&self, required_bytes: u64) {
        self.reservation.required_bytes.store(required_bytes, Ordering::Relaxed);
    }

    /// Updates the reservation for deduplication records, pending writes and ring data, evicting entries if necessary.
    pub(super) fn update_reservation(&self, now: Time) {
        let partitions = self.partitions();
        let dedup_budget = self.limit_bytes / DEDUP_SHARE_DIVISOR / (partitions.len().max(1) as u64);
        let mut dedup_bytes = 0;
        for partition in partitions {
            let dedup = &mut partition.write().dedup;
            dedup.set_budget(dedup_budget);
            dedup_bytes += dedup.bytes();
        }
        let retained_bytes =
            self.reservation.retained_bytes.load(Ordering::Relaxed).min(self.limit_bytes / RING_SHARE_DIVISOR);
        let required_bytes = self.reservation.required_bytes.load(Ordering::Relaxed).saturating_sub(RING_MARGIN_BYTES);
        // Replicated writes can exceed the limit on pending writes, and must not take all the memory of the entries.
        let pending_bytes = self.pending_writes.bytes().min(self.limit_bytes / 4);
        let mut budget = self.budget();
        let free_before = budget.free();
        let shrunk = budget.reserve(dedup_bytes + pending_bytes + retained_bytes.max(required_bytes));
        self.shrink(&budget, shrunk, now);
        if budget.free() > free_before {
            self.release_count.fetch_add(1, Ordering::SeqCst);
        }
        self.reservation.set_unused(budget.free());
    }
}
