//! Keeps the store within its memory limit, by moving capacity between partitions and evicting entries.
//!
//! The limit also covers deduplication records, and *ring data*: what the layers below the cache retain, such as
//! replication logs.
//!
//! Entries are evicted to make room for the deduplication records, and for ring data up to an eighth of the limit. Ring
//! data beyond that may use only memory that no entry needs, and must shrink when entries need it. If it cannot shrink,
//! entries are evicted for it too. Owned entries yield to that eighth, and to the records of replicas, only while
//! writes need room. `storage::budget` decides what is evicted. Start at `CacheStore::lock_with_room`.
//!
//! An entry's *weight* is the number of bytes that it counts against the limit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::store::CacheStore;
use crate::cache::model::item::{Item, max_weight};
use crate::cache::model::limits::too_large;
use crate::cache::storage::bounded_map::{BoundedMap, Growth, KeyLookup, RemovalCounts};
use crate::cache::storage::budget::{Eviction, MemoryBudget, Purpose, Requester};
use crate::cache::storage::partition::{Locked, Partition, PartitionData};
use crate::cache::storage::stats::add;
use crate::service::ServiceError;
use crate::types::{ErrorCode, PartitionId, Time};

/// Maximum due deadlines to sweep before evicting live entries.
const SWEPT_BEFORE_EVICTION: usize = 32;

/// A node is filling up when less than this fraction (1/n) of its memory is free.
const FILLING_UP_DIVISOR: u64 = 4;

/// Ring data is guaranteed this fraction (1/n) of the limit.
const RING_SHARE_DIVISOR: u64 = 8;
/// Indispensable ring data up to this size fits in the margin above the limit, so that a small cache keeps its entries.
const RING_MARGIN_BYTES: u64 = 8 << 20;
/// The deduplication records of generated IDs aim to stay within the limit divided by this.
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

        let message = "this node has no memory for the value at the moment; retry";
        Err(ServiceError::not_executed(ErrorCode::Overloaded, message))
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

    /// Locks a partition, with room for the key's entry to have this weight if the node can provide that. The key's own
    /// entry is not evicted for it.
    #[inline]
    pub(in crate::cache) fn lock_with_room<'a>(
        &self,
        partition: &'a Arc<Partition>,
        key: &[u8],
        weight: u64,
        now: Time,
    ) -> Locked<'a> {
        let data = partition.write();
        if data.map.has_room_for(weight) { data } else { self.make_room(partition, data, key, weight, now) }
    }

    /// [`CacheStore::lock_with_room`] for a locked partition that lacks room. It may be unlocked meanwhile.
    pub(super) fn make_room<'a>(
        &self,
        partition: &'a Arc<Partition>,
        mut data: Locked<'a>,
        key: &[u8],
        weight: u64,
        now: Time,
    ) -> Locked<'a> {
        self.reservation.record_write();

        let swept = data.map.sweep(now, SWEPT_BEFORE_EVICTION);
        add(&self.counters.expired, swept.removed as u64);

        let growth = data.map.growth_to(key, weight);
        if let Some(bounds) = data.eviction_bounds
            && self.reservation.unused_bytes.load(Ordering::Relaxed) == 0
        {
            let (removals, _) = data.map.evict_unused(growth, bounds, now);
            self.counters.record_removals(removals);
        }

        if data.map.has_room_for(growth.bytes) {
            return data;
        }

        drop(data);
        self.grow(Purpose::Write, partition, key, weight, now)
    }

    /// Like [`CacheStore::make_room`], for an entry that is copied from another node or a file. It evicts no owned
    /// entry for a replica, so the caller must check that there is room.
    pub(in crate::cache) fn make_room_for_copy<'a>(
        &self,
        partition: &'a Arc<Partition>,
        data: Locked<'a>,
        item: &Item<'_>,
        now: Time,
    ) -> Locked<'a> {
        if data.map.has_room_for(item.weight()) {
            return data;
        }

        drop(data);
        self.grow(Purpose::Copy, partition, item.key, item.weight(), now)
    }

    /// Makes room with free memory, and with evictions anywhere on the node.
    fn grow<'a>(
        &self,
        purpose: Purpose,
        partition: &'a Arc<Partition>,
        key: &[u8],
        weight: u64,
        now: Time,
    ) -> Locked<'a> {
        let budget = &mut *self.budget();

        while weight <= budget.for_entries() && self.holds(partition) {
            let mut data = partition.write();
            let map = &mut data.map;
            let growth = map.growth_to(key, weight);

            let wanted = (map.weight() + growth.bytes).max(map.capacity() + budget.step());
            self.resize(budget, partition.id, map, wanted, now);
            if map.has_room_for(growth.bytes) {
                return data;
            }

            let requester = Requester {
                partition: partition.id,
                has_probation_entries: map.weight() > map.protected_weight(),
                spared_weight: weight - growth.bytes,
            };
            drop(data);

            let Some(eviction) = budget.next_eviction(purpose, Some(requester), now) else { break };
            self.evict(budget, purpose, eviction, Some((partition.id, growth)), now);
        }

        partition.write()
    }

    /// Performs one step of eviction. `request` is the partition that needs the room, if any. No partition may be
    /// locked.
    fn evict(
        &self,
        budget: &mut MemoryBudget,
        purpose: Purpose,
        eviction: Eviction,
        request: Option<(PartitionId, Growth)>,
        now: Time,
    ) {
        let (Eviction::Unused(id, _) | Eviction::Aging(id) | Eviction::Trim(id)) = eviction;
        // A partition that has left the table is being freed.
        let Some(victim) = self.partition(id) else { return budget.remove(id) };

        let own_growth = request.and_then(|(requester, growth)| (requester == id).then_some(growth));
        let data = &mut *victim.write();

        let removals = match eviction {
            Eviction::Trim(_) => RemovalCounts::default(),
            Eviction::Aging(_) => data.map.age(own_growth.and_then(|growth| growth.entry), now),
            Eviction::Unused(_, bounds) => {
                let growth = own_growth.unwrap_or(Growth { bytes: budget.eviction_step(), entry: None });
                let (removals, last_written) = data.map.evict_unused(growth, bounds, now);
                if let Some(written) = last_written {
                    budget.record_oldest_unused(id, written);
                }

                // Later writes reuse the bounds, so they must come from a comparison with all partitions.
                data.eviction_bounds = (purpose == Purpose::Write).then_some(bounds);
                removals
            }
        };
        self.counters.record_removals(removals);

        let capacity = if own_growth.is_some() { data.map.capacity() } else { data.map.weight() };
        self.resize(budget, id, &mut data.map, capacity, now);
    }

    /// Moves a map's capacity towards `wanted`, which is at least its weight, and reports its content to the budget.
    fn resize(&self, budget: &mut MemoryBudget, id: PartitionId, map: &mut BoundedMap, wanted: u64, now: Time) {
        let capacity = budget.resize(id, wanted, map.weight(), map.protected_weight());

        if capacity != map.capacity() {
            self.counters.record_removals(map.resize(capacity, now));
            self.reservation.set_unused(budget.free());
        }
    }

    /// Returns a partition's spare capacity to the budget, if that exceeds two steps.
    pub(super) fn release_unused(&self, partition: &Arc<Partition>, now: Time) {
        let budget = &mut *self.budget();
        if !self.holds(partition) {
            return;
        }

        let map = &mut partition.write().map;
        map.shrink_table();

        let step = budget.step();
        let capacity = if map.capacity() > map.weight() + 2 * step { map.weight() + step } else { map.capacity() };
        self.resize(budget, partition.id, map, capacity, now);
    }

    /// Whether the node has evicted entries or may soon do so, in which case it matters which are in use.
    pub(in crate::cache) fn is_filling_up(&self) -> bool {
        self.memory().evicted > 0 || self.budget().free() < self.limit_bytes / FILLING_UP_DIVISOR
    }

    /// Whether more memory is free than a burst of writes would claim for ring data.
    pub(in crate::cache) fn has_spare_memory(&self) -> bool {
        self.budget().unused() > self.limit_bytes / RING_SHARE_DIVISOR
    }

    /// The memory that entries and deduplication records keep, even if the ring data takes its whole share.
    pub(super) fn guaranteed_bytes(&self) -> u64 {
        self.limit_bytes - self.limit_bytes / RING_SHARE_DIVISOR - self.pending_bytes()
    }

    /// Replicated writes can exceed the limit on pending writes, and must not take all the memory of the entries.
    fn pending_bytes(&self) -> u64 {
        self.pending_writes.bytes().min(self.limit_bytes / 4)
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
        let max_caller_ids = self.caller_ids().partition_max_records();

        let mut caller_ids = Vec::with_capacity(partitions.len());
        let mut displaced_until = None;
        let mut dedup_bytes = 0;
        let mut owned_dedup_bytes = 0;

        for partition in partitions.iter() {
            let mut data = partition.write();
            data.dedup.set_budget(dedup_budget);
            data.dedup.limit_callers(max_caller_ids);

            caller_ids.push(data.dedup.caller_ids());
            displaced_until = displaced_until.max(data.dedup.displaced_until());
            dedup_bytes += data.dedup.bytes();
            owned_dedup_bytes += if data.is_replica() { 0 } else { data.dedup.bytes() };
        }

        self.caller_ids().divide(caller_ids);
        if let Some(until) = displaced_until {
            self.caller_ids().note_displaced(until, now);
        }

        let retained_bytes =
            self.reservation.retained_bytes.load(Ordering::Relaxed).min(self.limit_bytes / RING_SHARE_DIVISOR);
        let required_bytes = self.reservation.required_bytes.load(Ordering::Relaxed).saturating_sub(RING_MARGIN_BYTES);
        let needed_bytes = owned_dedup_bytes + self.pending_bytes() + required_bytes;
        let wanted_bytes = dedup_bytes + self.pending_bytes() + retained_bytes.max(required_bytes);

        // Without writes, the difference comes from a file or a full sync, neither of which may cost owned entries.
        let has_writes = self.reservation.take_has_writes();
        let budget = &mut *self.budget();

        while !budget.reserve(wanted_bytes) {
            let is_needed = has_writes || budget.reserved() < needed_bytes;
            let purpose = if is_needed { Purpose::Copy } else { Purpose::Optional };

            let Some(eviction) = budget.next_eviction(purpose, None, now) else { break };
            self.evict(budget, purpose, eviction, None, now);
        }

        self.reservation.set_unused(budget.free());
    }
}
