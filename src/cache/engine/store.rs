//! The partitions held by this node, their entries, and the memory budget that they share.
//!
//! Lock order: budget, table, partition. Never lock two partitions at once, or hold a lock across an await. Start at
//! `CacheStore::get` and `CacheStore::set`.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::budget::Budget;
use super::change::Effect;
use super::condition::Condition;
use super::feed::ChangeFeed;
use super::hot::HotKeys;
use super::item::{Item, NEVER, WrittenAt, max_weight};
use super::limits::{UNAVAILABLE, too_large};
use super::listing::Listings;
use super::map::{BoundedMap, Liveness};
use super::once::DedupOutcome;
use super::outbox::PendingWrites;
use super::partition::{Partition, PartitionData, Tenure};
use super::partitions::PartitionTable;
use super::permits::LoadedValue;
use super::refused::RejectedRequest;
use super::repair::RepairCounters;
use super::sharing::RingReservation;
use super::stats::{self, CacheStats, Counters, add, read};
use super::write::Write;
use crate::service::{Grant, Memory, ServiceError};
use crate::types::{Chance, Clock, ErrorCode, PartitionId, Time, Version};

/// Maximum expired entries to sweep before evicting live ones.
const SWEPT_BEFORE_EVICTION: usize = 32;
/// Maximum entries swept per lock acquisition, which bounds how long sweeping blocks requests.
const SWEPT_AT_ONCE: usize = 256;

/// A value to be stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewValue<'a> {
    pub(super) bytes: &'a [u8],
    /// Empty for JSON.
    pub(super) content_type: &'a [u8],
    pub(super) ttl: Option<Duration>,
}

/// The result of storing a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) version: Version,
    /// The key had no entry before.
    pub(super) created: bool,
}

impl Stored {
    /// Rebuilds the result for a retry from its deduplication record.
    pub(super) fn replayed((version, outcome): (Version, DedupOutcome)) -> Self {
        Self { version, created: outcome == DedupOutcome::Stored { created: true } }
    }
}

pub(super) struct CacheStore {
    pub(super) bound_bytes: u64,
    clock: Arc<dyn Clock>,
    /// Seeds the maps.
    rng: Chance,
    table: PartitionTable,
    budget: Mutex<Budget>,
    /// Counts the times that memory became available to other partitions.
    pub(super) freed: AtomicU64,
    /// The partition swept last.
    swept_last: Mutex<Option<PartitionId>>,
    pub(super) counters: Counters,
    pub(super) reservation: RingReservation,
    pub(super) listings: Listings,
    pub(super) feed: ChangeFeed,
    pub(super) notes: super::vitals::CacheNotes,
    pub(super) hot: HotKeys,
    pub(super) repairs: RepairCounters,
    /// Number of requests waiting for a load.
    pub(super) waiting: AtomicUsize,
    pub(super) pending_writes: Arc<PendingWrites>,
}

impl CacheStore {
    pub(super) fn new(bound_bytes: u64, clock: Arc<dyn Clock>, chance: Chance) -> Self {
        Self {
            bound_bytes,
            clock,
            rng: chance,
            table: PartitionTable::default(),
            budget: Mutex::new(Budget::new(bound_bytes)),
            freed: AtomicU64::new(0),
            swept_last: Mutex::new(None),
            counters: Counters::default(),
            reservation: RingReservation::default(),
            listings: Listings::default(),
            feed: ChangeFeed::default(),
            notes: Default::default(),
            hot: HotKeys::default(),
            repairs: RepairCounters::default(),
            waiting: AtomicUsize::new(0),
            pending_writes: Arc::default(),
        }
    }

    /// A random number.
    pub(super) fn random_u64(&self) -> u64 {
        self.rng.number()
    }

    pub(super) fn rng(&self) -> &Chance {
        &self.rng
    }

    pub(super) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Reads the key's live entry, if any, and calls `answer` on it under the lock. Also returns the version that the
    /// response depends on: the entry's, or the partition's last write if there is no entry.
    pub(super) fn get<T>(
        &self,
        write: &Write<'_>,
        answer: impl FnOnce(Option<Item<'_>>, Time) -> T,
    ) -> Result<(T, Version), ServiceError> {
        let (Write { grant, key, .. }, now) = (*write, self.clock.now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let held = partition.read();
        write.ensure_serving(&held, now)?;
        let found = held.map.get(key, now);
        add(if found.is_some() { self.counters.hits.local() } else { self.counters.misses.local() }, 1);
        self.notes.read((grant.partition, key), found.is_some(), now);
        let version = found.map_or(held.last_version(), |item| item.version);
        Ok((answer(found, now), version))
    }

    /// Like [`CacheStore::get`], but affects neither the statistics nor the eviction order.
    pub(super) fn inspect<T>(
        &self,
        write: &Write<'_>,
        answer: impl FnOnce(Option<Item<'_>>, Time) -> T,
    ) -> Result<(T, Version), ServiceError> {
        let (Write { grant, key, .. }, now) = (*write, self.clock.now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let held = partition.read();
        write.ensure_serving(&held, now)?;
        let found = held.map.look(key, now);
        let version = found.map_or(held.last_version(), |item| item.version);
        Ok((answer(found, now), version))
    }

    /// Whether the request is a retry of an executed write.
    pub(super) fn was_executed(&self, write: &Write<'_>) -> bool {
        let partition = self.partition(write.grant.partition);
        partition.is_some_and(|partition| matches!(write.executed_before(&partition.read()), Ok(Some(_))))
    }

    /// Stores a value if the condition holds, replacing any existing entry.
    pub(super) fn set(
        &self,
        write: &Write<'_>,
        value: NewValue<'_>,
        condition: &Condition,
    ) -> Result<Stored, RejectedRequest> {
        let Write { grant, key, .. } = *write;
        let content_len = key.len() + value.content_type.len() + value.bytes.len();
        self.ensure_can_ever_fit(content_len, value.bytes.len())?;
        let now = self.clock.now();
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let loaded = LoadedValue { key, content_type: value.content_type, now };
        if !condition.is_none() || write.records_no_op() {
            // Check early to avoid evicting entries for a write that will be rejected. The check below is
            // authoritative.
            let held = partition.read();
            write.ensure_serving(&held, now)?;
            if let Some(executed) = write.executed_before(&held)? {
                return Ok(Stored::replayed(executed));
            }
            check_condition_or_permit(&held, loaded, condition, live_version(&held, key, now))?;
        }
        self.prepare_room(&partition, max_weight(content_len), now);
        let mut held = partition.write();
        write.ensure_serving(&held, now)?;
        if let Some(executed) = write.executed_before(&held)? {
            return Ok(Stored::replayed(executed));
        }
        let before = live_version(&held, key, now);
        check_condition_or_permit(&held, loaded, condition, before)?;
        let created = before.is_none();
        let version = self.replace(&mut held, write, value, now, DedupOutcome::Stored { created })?;
        Ok(Stored { version, created })
    }

    /// Writes a value under the partition's lock, and returns the write's version.
    pub(super) fn replace(
        &self,
        held: &mut PartitionData,
        write: &Write<'_>,
        value: NewValue<'_>,
        now: Time,
        outcome: DedupOutcome,
    ) -> Result<Version, ServiceError> {
        let Write { grant, key, .. } = *write;
        let version = held.next_version(grant.epoch());
        let NewValue { bytes: value, content_type, ttl } = value;
        let (deadline, written) = (deadline(ttl, now), WrittenAt::before(now, Duration::ZERO));
        self.insert(held, &Item { key, value, content_type, version, deadline, written }, now)?;
        let effect = Effect::Set { key, value, content_type, ttl_ns: ttl.map(nanos), age_ns: 0 };
        write.done(held, version, now, outcome, &effect);
        held.permits.end(key);
        self.feed.record_change("set", write, version, content_type);
        Ok(version)
    }

    /// Deletes an entry if the condition holds for it. Returns whether a live entry existed, and the deletion's
    /// version.
    pub(super) fn delete(&self, write: &Write<'_>, condition: &Condition) -> Result<(bool, Version), RejectedRequest> {
        let (Write { grant, key, .. }, now) = (*write, self.clock.now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        write.ensure_serving(&held, now)?;
        if let Some((version, outcome)) = write.executed_before(&held)? {
            return Ok((outcome == DedupOutcome::Deleted { existed: true }, version));
        }
        let rejection = write.rejection(&held, condition);
        if let Some(version) = live_version(&held, key, now).filter(|_| rejection.is_none()) {
            check_condition(&held, condition, Some(version))?;
        }
        let version = held.next_version(grant.epoch());
        let removed = held.map.remove(key, now);
        let existed = removed == Some(Liveness::Live);
        write.done(&mut held, version, now, DedupOutcome::Deleted { existed }, &Effect::Delete { key });
        if let Some(rejection) = rejection {
            write.log_rejection(&mut held, now, &rejection);
        }
        held.permits.end(key);
        if existed {
            self.feed.record_change("delete", write, version, b"");
        }
        add(&self.counters.expired, u64::from(removed == Some(Liveness::Expired)));
        Ok((existed, version))
    }

    /// Starts a grant with the data restored or retained for it, or else with an empty partition.
    pub(super) fn own(&self, grant: &Grant) {
        let now = self.clock.now();
        let there = self.partition(grant.partition).filter(|partition| partition.write().begin(grant, now));
        let partition = there.unwrap_or_else(|| self.install(grant.partition, Tenure::Owned(grant.token.clone())));
        partition.write().attach_log(grant);
    }

    /// Installs an empty partition, to be filled with [`CacheStore::put`] before its grant starts.
    pub(super) fn begin_restore(&self, grant: &Grant) -> Arc<Partition> {
        self.install(grant.partition, Tenure::Restored(grant.token.clone()))
    }

    /// Inserts an entry with its existing version.
    pub(super) fn put(&self, partition: &Arc<Partition>, item: &Item<'_>) -> Result<(), ServiceError> {
        let content_len = item.key.len() + item.content_type.len() + item.value.len();
        self.ensure_can_ever_fit(content_len, item.value.len())?;
        let now = self.clock.now();
        self.prepare_room(partition, item.weight(), now);
        self.insert(&mut partition.write(), item, now)
    }

    /// Returns the partition, provided that this node serves it under `grant`.
    pub(super) fn owned(&self, grant: &Grant) -> Result<Arc<Partition>, ServiceError> {
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        ensure_serving(&partition.read(), grant)?;
        Ok(partition)
    }

    /// Drops a partition and all its entries.
    pub(super) fn discard(&self, id: PartitionId) {
        let removed = self.take(id);
        self.free(id, removed);
    }

    /// Removes a partition from the table. Pass it to [`CacheStore::free`], which can be slow, to release its memory.
    pub(super) fn take(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.table.remove(id)
    }

    /// Frees a removed partition. Its budget is released only after the memory is.
    pub(super) fn free(&self, id: PartitionId, taken: Option<Arc<Partition>>) {
        drop(taken);
        let mut budget = self.budget();
        if self.table.get(id).is_none() {
            budget.remove(id);
            self.freed.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Removes up to `max_entries` expired entries, resuming after the partition where the last call stopped, and
    /// returns their number. Also releases memory that partitions no longer need.
    pub(super) fn sweep(&self, now: Time, max_entries: usize) -> usize {
        let mut swept = 0;
        for partition in self.partitions_to_sweep() {
            while swept < max_entries {
                let at_once = SWEPT_AT_ONCE.min(max_entries - swept);
                let found = partition.write().map.sweep(now, at_once);
                swept += found;
                if found < at_once {
                    break;
                }
            }
            self.sweep_invalidated(&partition, now);
            let mut held = partition.write();
            held.dedup.expire(now);
            held.permits.expire(now);
            held.recent.expire(now);
            drop(held);
            self.release_unused(&partition, now);
            *self.swept_last.lock().unwrap_or_else(PoisonError::into_inner) = Some(partition.id);
            if swept >= max_entries {
                break;
            }
        }
        add(&self.counters.expired, swept as u64);
        self.update_reservation(now);
        self.listings.expire(now);
        swept
    }

    pub(super) fn memory(&self) -> Memory {
        Memory { bound_bytes: self.bound_bytes, evicted: read(&self.counters.evicted) }
    }

    pub(super) fn stats(&self) -> CacheStats {
        let (hits, misses) = (self.counters.hits.sum(), self.counters.misses.sum());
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
        for partition in self.table.all() {
            let held = partition.read();
            let (entries, with_ttl) = (held.map.len() as u64, held.map.with_deadline() as u64);
            let whose = if held.is_replica() { &mut stats.copied } else { &mut stats.owned };
            whose.add(stats::Held { entries, with_ttl, bytes: held.map.weight() });
        }
        let mut all = stats.owned;
        all.add(stats.copied);
        CacheStats { entries: all.entries, with_ttl: all.with_ttl, bytes: all.bytes, ..stats }
    }

    pub(super) fn insert(&self, held: &mut PartitionData, item: &Item<'_>, now: Time) -> Result<(), ServiceError> {
        let (gone, admitted) = held.map.insert(item, now);
        self.counters.gone(gone);
        if admitted {
            return Ok(());
        }
        // Another partition took the memory between `prepare_room` and the insertion.
        Err(ServiceError::new(
            ErrorCode::Overloaded,
            "not executed: cache memory is being redistributed between partitions; retry",
        ))
    }

    pub(super) fn ensure_can_ever_fit(&self, content_len: usize, value_len: usize) -> Result<(), ServiceError> {
        let needed = BoundedMap::capacity_to_hold(max_weight(content_len));
        if needed <= self.bound_bytes {
            return Ok(());
        }
        let bound = self.bound_bytes;
        Err(too_large(format!(
            "field \"value\": a value of {value_len} bytes needs {needed} bytes of memory, over the limit of {bound} \
             bytes for this node's cache (--memory)"
        )))
    }

    /// Prepares a partition for an entry of this weight by sweeping it and then growing it. The insertion covers any
    /// shortfall by eviction.
    pub(super) fn prepare_room(&self, partition: &Arc<Partition>, weight: u64, now: Time) {
        let must = BoundedMap::capacity_to_hold(weight);
        let fits = |held: &PartitionData| {
            let capacity = held.map.capacity();
            held.map.weight() + weight <= capacity && must <= capacity
        };
        if fits(&partition.read()) {
            return;
        }
        let mut held = partition.write();
        let swept = held.map.sweep(now, SWEPT_BEFORE_EVICTION);
        add(&self.counters.expired, swept as u64);
        let (fits, wanted, large) = (fits(&held), held.map.weight() + weight, must > held.map.capacity());
        drop(held);
        let already_denied = !large && *partition.denied_at() == Some(self.freed.load(Ordering::SeqCst));
        if !fits && !already_denied {
            self.grow(partition, wanted, must, now);
        }
    }

    fn grow(&self, partition: &Arc<Partition>, wanted: u64, must: u64, now: Time) {
        let mut budget = self.budget();
        let freed = self.freed.load(Ordering::SeqCst);
        let shrunk = budget.grow(partition.id, wanted.max(must), must);
        let capacity = budget.capacity(partition.id);
        self.shrink(&budget, shrunk, now);
        self.reservation.set_unused(budget.free());
        let mut held = partition.write();
        if capacity != held.map.capacity() {
            self.counters.gone(held.map.resize(capacity, now));
        }
        drop(held);
        *partition.denied_at() = (capacity < wanted).then_some(freed);
    }

    /// Shrinks these partitions to their current budgets.
    pub(super) fn shrink(&self, budget: &Budget, partitions: Vec<PartitionId>, now: Time) {
        for victim in partitions.into_iter().filter_map(|id| self.partition(id)) {
            let gone = victim.write().map.resize(budget.capacity(victim.id), now);
            self.counters.gone(gone);
        }
    }

    fn release_unused(&self, partition: &Arc<Partition>, now: Time) {
        let mut budget = self.budget();
        let mut held = partition.write();
        self.counters.gone(held.map.shrink_tables(now));
        if budget.release_unused(partition.id, held.map.weight()) {
            self.counters.gone(held.map.resize(budget.capacity(partition.id), now));
            self.freed.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Installs an empty partition, replacing any existing one.
    pub(super) fn install(&self, id: PartitionId, tenure: Tenure) -> Arc<Partition> {
        self.discard(id);
        let partition =
            Arc::new(Partition::new(id, tenure, (self.rng.number(), self.clock.now()), &self.pending_writes));
        let mut budget = self.budget();
        budget.add(id);
        self.freed.fetch_add(1, Ordering::SeqCst);
        self.table.insert(partition.clone());
        partition
    }

    /// All partitions, beginning after the one swept last.
    fn partitions_to_sweep(&self) -> Vec<Arc<Partition>> {
        let last = *self.swept_last.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all = self.table.all();
        let swept = all.partition_point(|partition| Some(partition.id) <= last);
        all.rotate_left(swept);
        all
    }

    pub(super) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.table.all()
    }

    pub(super) fn partition(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.table.get(id)
    }

    pub(super) fn budget(&self) -> MutexGuard<'_, Budget> {
        self.budget.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn live_version(held: &PartitionData, key: &[u8], now: Time) -> Option<Version> {
    held.map.look(key, now).map(|item| item.version)
}

pub(super) fn check_condition(
    held: &PartitionData,
    condition: &Condition,
    current: Option<Version>,
) -> Result<(), RejectedRequest> {
    condition.check(current).map_err(RejectedRequest::by(current.unwrap_or(held.last_version())))
}

/// Like `check_condition`, for a write that stores a value: the key's load permit also satisfies the condition.
pub(super) fn check_condition_or_permit(
    held: &PartitionData,
    loaded: LoadedValue<'_>,
    condition: &Condition,
    current: Option<Version>,
) -> Result<(), RejectedRequest> {
    if held.permits.satisfy(condition, loaded) { Ok(()) } else { check_condition(held, condition, current) }
}

pub(super) fn deadline(ttl: Option<Duration>, now: Time) -> Time {
    ttl.map_or(NEVER, |ttl| now + ttl)
}

pub(super) fn ensure_serving(held: &PartitionData, grant: &Grant) -> Result<(), ServiceError> {
    if held.serves(grant.epoch()) { Ok(()) } else { Err(not_held(grant)) }
}

pub(super) fn not_held(grant: &Grant) -> ServiceError {
    let (partition, epoch) = (grant.partition, grant.epoch());
    ServiceError::new(UNAVAILABLE, format!("this node does not hold partition {partition} at epoch {epoch}"))
}
