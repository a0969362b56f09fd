//! The partitions held by this node, their entries, and the memory budget that they share.
//!
//! A *grant* is this node's right to own a partition for one epoch.
//!
//! Lock order: budget, table, partition. Never lock two partitions at once, or hold a lock across an await.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

#[cfg(feature = "testing")]
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::context::CommandContext;
use super::feed::ChangeFeed;
use super::hot_keys::HotKeys;
use super::journal::CacheJournal;
use super::missing_stores::MissingStores;
use crate::cache::model::item::Item;
use crate::cache::storage::bounded_map::SweepCounts;
use crate::cache::storage::budget::{MemoryBudget, RingReservation};
use crate::cache::storage::dedup::CallerIdShare;
use crate::cache::storage::listing_cache::ListingCache;
use crate::cache::storage::outbox::PendingWrites;
use crate::cache::storage::partition::{Partition, PartitionRole, ensure_serving, live_version, not_held};
use crate::cache::storage::partition_table::PartitionTable;
use crate::cache::storage::stats::{self, CacheStats, Counters, RepairCounters, add, read};
use crate::cache::storage::usage::UsageRecord;
use crate::service::{Grant, Memory, ServiceError};
use crate::types::{Clock, PartitionId, RandomSource, ThreadLimit, Time, Version};

/// Maximum expired entries swept per lock acquisition, which bounds how long sweeping blocks requests.
const EXPIRY_BATCH_ENTRIES: usize = 256;

/// Maximum entries of a partition that one sweeper tick checks against invalidations.
const INVALIDATION_ENTRIES_PER_TICK: usize = 1024;

/// Maximum entries checked against invalidations per lock acquisition.
const INVALIDATION_BATCH_ENTRIES: usize = 256;

/// Each scan for the repair of a replica takes a thread, and many fall due at once after a pause.
const CONCURRENT_SCANS_MAX: usize = 2;

/// The cache's state on one node.
pub(in crate::cache) struct CacheStore {
    /// The node's memory limit.
    pub(in crate::cache) limit_bytes: u64,
    clock: Arc<dyn Clock>,
    /// The source of map seeds, listing IDs and permit versions.
    rng: RandomSource,
    table: PartitionTable,
    budget: Mutex<MemoryBudget>,
    /// Set while the write-ahead log is replayed.
    recalled_usage: Mutex<Option<Arc<UsageRecord>>>,
    /// Whether the changes that are applied come from this node's write-ahead log.
    pub(in crate::cache) is_replaying: AtomicBool,
    /// The partition swept last.
    swept_last: Mutex<Option<PartitionId>>,
    pub(in crate::cache) counters: Counters,
    pub(super) reservation: RingReservation,
    caller_ids: Mutex<CallerIdShare>,
    pub(super) listings: ListingCache,
    pub(in crate::cache) feed: Arc<ChangeFeed>,
    pub(in crate::cache) journal: CacheJournal,
    pub(in crate::cache) hot_keys: HotKeys,
    pub(in crate::cache) repairs: RepairCounters,
    pub(in crate::cache) scan_threads: ThreadLimit,
    /// Number of requests waiting for a load.
    pub(super) load_waiters: AtomicUsize,
    pub(in crate::cache) pending_writes: Arc<PendingWrites>,
    pub(in crate::cache) missing_stores: MissingStores,
    /// When the node last had no room to own a partition, and that partition's size.
    pub(super) last_decline: Mutex<Option<(Time, u64)>>,
}

impl CacheStore {
    pub(in crate::cache) fn new(limit_bytes: u64, clock: Arc<dyn Clock>, rng: RandomSource) -> Self {
        Self {
            limit_bytes,
            clock,
            rng,
            table: PartitionTable::default(),
            budget: Mutex::new(MemoryBudget::new(limit_bytes)),
            recalled_usage: Mutex::new(None),
            is_replaying: AtomicBool::new(false),
            swept_last: Mutex::new(None),
            counters: Counters::default(),
            reservation: RingReservation::default(),
            caller_ids: Mutex::new(CallerIdShare::new(limit_bytes)),
            listings: ListingCache::default(),
            feed: Arc::default(),
            journal: CacheJournal::default(),
            hot_keys: HotKeys::default(),
            repairs: RepairCounters::default(),
            scan_threads: ThreadLimit::new(CONCURRENT_SCANS_MAX),
            load_waiters: AtomicUsize::new(0),
            pending_writes: Arc::default(),
            missing_stores: MissingStores::default(),
            last_decline: Mutex::new(None),
        }
    }

    pub(in crate::cache) fn random_u64(&self) -> u64 {
        self.rng.number()
    }

    pub(in crate::cache) fn rng(&self) -> &RandomSource {
        &self.rng
    }

    pub(in crate::cache) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    pub(in crate::cache) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Whether the request is a retry of an executed write.
    pub(in crate::cache) fn was_executed(&self, context: &CommandContext<'_>) -> bool {
        let partition = self.partition(context.grant.partition);
        partition.is_some_and(|partition| matches!(context.recorded_outcome(&partition.read()), Ok(Some(_))))
    }

    /// Starts a grant with the data restored or retained for it, or else with an empty partition.
    pub(in crate::cache) fn own(&self, grant: &Grant) {
        let now = self.clock.now();
        let existing = self.partition(grant.partition).filter(|partition| partition.write().begin_grant(grant, now));
        let partition =
            existing.unwrap_or_else(|| self.install(grant.partition, PartitionRole::Owned(grant.token.clone())));

        partition.write().attach_log(grant);
        self.budget().set_owned(grant.partition, true);
    }

    /// Installs an empty partition, to be filled with `insert_versioned` before its grant starts.
    pub(in crate::cache) fn begin_restore(&self, grant: &Grant) -> Arc<Partition> {
        let partition = self.install(grant.partition, PartitionRole::Restored(grant.token.clone()));
        self.budget().set_owned(grant.partition, true);

        partition
    }

    /// Returns the partition, installing an empty replica if this node does not hold it.
    pub(in crate::cache) fn replica(&self, id: PartitionId) -> Arc<Partition> {
        self.partition(id).unwrap_or_else(|| self.install(id, PartitionRole::Replica))
    }

    /// Inserts an entry with its existing version and uses.
    pub(in crate::cache) fn insert_versioned(
        &self,
        partition: &Arc<Partition>,
        item: &Item<'_>,
        uses: u8,
    ) -> Result<(), ServiceError> {
        let content_len = item.key.len() + item.content_type.len() + item.value.len();
        self.ensure_can_ever_fit(content_len, item.value.len())?;
        let now = self.clock.now();

        let mut data = self.make_room_for_copy(partition, partition.write(), item, now);
        self.insert(&mut data, item, now).inspect_err(|_| data.map.evict_key(item.key, now))?;
        data.map.restore_uses(item.key, uses);
        Ok(())
    }

    /// Returns the grant's partition. The caller must check under its lock that this node still serves it.
    #[inline(always)]
    pub(super) fn partition_for(&self, grant: &Grant) -> Result<Arc<Partition>, ServiceError> {
        self.partition(grant.partition).ok_or_else(|| not_held(grant))
    }

    /// Returns the partition, provided that this node serves it under `grant`.
    pub(in crate::cache) fn owned(&self, grant: &Grant) -> Result<Arc<Partition>, ServiceError> {
        let partition = self.partition_for(grant)?;
        ensure_serving(&partition.read(), grant)?;
        Ok(partition)
    }

    /// Drops a partition and all its entries.
    pub(in crate::cache) fn discard(&self, id: PartitionId) {
        let removed = self.take(id);
        self.free(id, removed);
    }

    /// Removes a partition from the table. Pass it to [`CacheStore::free`], which can be slow, to release its memory.
    pub(in crate::cache) fn take(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.table.remove(id)
    }

    /// Frees a removed partition. Its budget is released only after the memory is.
    pub(in crate::cache) fn free(&self, id: PartitionId, removed: Option<Arc<Partition>>) {
        drop(removed);
        let mut budget = self.budget();

        if self.table.get(id).is_none() {
            budget.remove(id);
            self.reservation.set_unused(budget.free());
        }
    }

    /// Examines up to `max_deadlines` due deadlines and removes the expired entries, resuming after the partition where
    /// the last call stopped. Also releases memory that partitions no longer need.
    pub(in crate::cache) fn sweep(&self, now: Time, max_deadlines: usize) -> SweepCounts {
        let mut swept = SweepCounts::default();
        let last = *self.swept_last.lock();
        let partitions = self.partitions();
        let (earlier, later) = partitions.split_at(partitions.partition_point(|partition| Some(partition.id) <= last));

        for partition in later.iter().chain(earlier) {
            while swept.examined < max_deadlines {
                let batch_size = EXPIRY_BATCH_ENTRIES.min(max_deadlines - swept.examined);
                let SweepCounts { examined, removed } = partition.write().map.sweep(now, batch_size);
                swept.examined += examined;
                swept.removed += removed;

                if examined < batch_size {
                    break;
                }
            }

            self.sweep_invalidated(partition, now);
            let mut data = partition.write();
            data.dedup.expire(now);
            data.trim_rejections();
            data.permits.expire(now);
            data.recent_writes.expire(now);
            drop(data);
            self.release_unused(partition, now);
            *self.swept_last.lock() = Some(partition.id);

            if swept.examined >= max_deadlines {
                break;
            }
        }

        add(&self.counters.expired, swept.removed as u64);
        self.update_reservation(now);
        self.listings.expire(now);

        swept
    }

    pub(in crate::cache) fn memory(&self) -> Memory {
        Memory { bound_bytes: self.limit_bytes, evicted: read(&self.counters.evicted) }
    }

    pub(in crate::cache) fn stats(&self) -> CacheStats {
        let hits = self.counters.hits.sum();
        let misses = self.counters.misses.sum();
        let mut stats = CacheStats {
            hits,
            misses,
            hit_rate: if hits == 0 { 0.0 } else { hits as f64 / (hits + misses) as f64 },
            expired: read(&self.counters.expired),
            evicted: read(&self.counters.evicted),
            failures: read(&self.counters.failures),
            capacity_bytes: self.budget().for_entries(),
            ..CacheStats::default()
        };

        for partition in self.partitions().iter() {
            let data = partition.read();
            let entries = data.map.len() as u64;
            let with_ttl = data.map.deadline_count() as u64;
            let totals = if data.is_replica() { &mut stats.copied } else { &mut stats.owned };

            totals.add(stats::EntryTotals { entries, with_ttl, bytes: data.map.weight() });
        }

        let mut totals = stats.owned;
        totals.add(stats.copied);
        CacheStats { entries: totals.entries, with_ttl: totals.with_ttl, bytes: totals.bytes, ..stats }
    }

    /// Installs an empty partition, replacing any existing one.
    pub(super) fn install(&self, id: PartitionId, role: PartitionRole) -> Arc<Partition> {
        self.discard(id);
        let partition = Arc::new(Partition::new(id, role, self.rng.number(), self.clock.now(), &self.pending_writes));
        let recalled = self.recalled_usage.lock().clone();
        let max_caller_ids = self.caller_ids().partition_max_records();
        let feed = Arc::clone(&self.feed);

        let mut data = partition.write();
        data.map.recall_usage(recalled);
        data.map.on_removal(move |item, cause| feed.record_removal(id, item, cause));
        data.dedup.limit_callers(max_caller_ids);
        drop(data);

        let mut budget = self.budget();
        budget.add(id);
        self.table.insert(partition.clone());
        partition
    }

    pub(in crate::cache) fn partitions(&self) -> Arc<[Arc<Partition>]> {
        self.table.all()
    }

    pub(in crate::cache) fn partition(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.table.get(id)
    }

    /// Whether the partition has been neither dropped nor replaced.
    pub(super) fn holds(&self, partition: &Arc<Partition>) -> bool {
        self.partition(partition.id).is_some_and(|current| Arc::ptr_eq(&current, partition))
    }

    /// Starts or ends a replay, in which new entries get their uses from `record`.
    pub(in crate::cache) fn recall_usage(&self, record: Option<Arc<UsageRecord>>) {
        for partition in self.partitions().iter() {
            partition.write().map.recall_usage(record.clone());
        }

        *self.recalled_usage.lock() = record;
    }

    pub(super) fn budget(&self) -> MutexGuard<'_, MemoryBudget> {
        self.budget.lock()
    }

    pub(in crate::cache) fn caller_ids(&self) -> MutexGuard<'_, CallerIdShare> {
        self.caller_ids.lock()
    }

    /// Removes a bounded number of invalidated entries.
    pub(super) fn sweep_invalidated(&self, partition: &Partition, now: Time) {
        for _ in 0..INVALIDATION_ENTRIES_PER_TICK / INVALIDATION_BATCH_ENTRIES {
            let map = &mut partition.write().map;
            let len_before = map.len();

            // Stop if nothing was scanned. Also stop, to leave the CPU to requests, if the batch removed nothing and
            // few invalidations are active.
            if map.sweep_invalidated(now, INVALIDATION_BATCH_ENTRIES) == 0
                || map.len() == len_before && !map.has_many_invalidations()
            {
                return;
            }
        }
    }

    /// Turns the local partition into a replica of another node's.
    pub(in crate::cache) fn follow(&self, id: PartitionId) {
        if let Some(partition) = self.partition(id) {
            partition.write().follow();
            self.budget().set_owned(id, false);
        }
    }

    /// The version of a live entry, in an owned or replicated partition.
    pub(in crate::cache) fn local_version(&self, id: PartitionId, key: &[u8]) -> Option<Version> {
        let partition = self.partition(id)?;
        let now = self.clock().now();
        live_version(&partition.read(), key, now)
    }

    /// An entry's version and value, in an owned or replicated partition.
    #[cfg(feature = "testing")]
    pub(in crate::cache) fn local_entry(&self, id: PartitionId, key: &[u8]) -> Option<(Version, Bytes)> {
        let partition = self.partition(id)?;
        let now = self.clock().now();
        let data = partition.read();

        data.map.peek_key(key, now).map(|item| (item.version, Bytes::copy_from_slice(item.value)))
    }

    /// See [`CacheService::damage`](crate::cache::CacheService::damage).
    #[cfg(feature = "testing")]
    pub(in crate::cache) fn damage(&self, id: PartitionId, key: &[u8], value: Option<&[u8]>) -> bool {
        let (Some(partition), now) = (self.partition(id), self.clock().now()) else { return false };

        let mut data = partition.write();
        let Some(value) = value else {
            return data.map.remove(key, now) == Some(crate::cache::storage::bounded_map::Liveness::Live);
        };

        let Some(Item { version, deadline, written, .. }) = data.map.peek_key(key, now) else { return false };

        let (_, admitted) = data.map.insert(&Item { key, value, content_type: b"", version, deadline, written }, now);
        admitted
    }

    /// The bytes that the partition's entries count against the memory limit.
    pub(in crate::cache) fn held_bytes(&self, id: PartitionId) -> Option<u64> {
        self.partition(id).map(|partition| partition.read().map.weight())
    }
}
