//! A partition's entries: a weight-bounded map with an expiry index. Start at `BoundedMap`.
//!
//! Eviction uses CLOCK-Pro, similar to S3-FIFO (crate `quick_cache`): entries accessed once are evicted before those
//! accessed again. The policy also remembers recently evicted keys, in the *evicted-key history* (`quick_cache`'s
//! "ghost" entries). The map reads no clock and draws no random numbers; callers pass in the time.
//!
//! The *tables* (`quick_cache`'s) hold only key digests and record locations; the bytes are in a `SegmentLog`.
//! Every entry that leaves the tables must also be released from the log and the expiry index.

use std::fmt;
use std::hash::BuildHasherDefault;
use std::sync::{Arc, Mutex, PoisonError};

use quick_cache::unsync::Cache;
use quick_cache::{Lifecycle, OptionsBuilder, Weighter};

use super::deadlines::Deadlines;
use super::invalidations::Invalidations;
use super::segment_log::{RecordLocation, SegmentLog};
use crate::cache::model::hashing::{KeyDigest, Prehashed, key_hash};
use crate::cache::model::item::{Item, NEVER, weight_of_record};
use crate::cache::model::selector::Selector;
use crate::types::{Time, Version};

/// The share of the capacity for entries accessed more than once. New entries start in the remainder.
const HOT_SHARE: f64 = 0.9;
/// Assumed entry weight for an empty map, used to size the history of evicted keys.
const ASSUMED_WEIGHT: u64 = 1024;
/// Tables that use more than this many bytes per expected entry are rebuilt, because they never shrink by themselves.
const TABLE_BYTES_PER_ENTRY: usize = 88;
/// Below this, tables are not worth rebuilding.
const TABLE_BYTES_IGNORED: usize = 32 * 1024;
/// Each resize rounds down the size of the evicted-key history, so the tables are rebuilt after this many.
const RESIZES_UNTIL_REBUILD: u32 = 256;

struct ByWeight;

impl Weighter<KeyDigest, RecordLocation> for ByWeight {
    fn weight(&self, _digest: &KeyDigest, location: &RecordLocation) -> u64 {
        weight_of_record(location.len(), location.has_deadline())
    }
}

/// Collects evicted entries, so that the counters, log and expiry index can be updated. The map and its tables share
/// the list, because `quick_cache` reports the evictions of a capacity change in no other way. The mutex is never
/// contended, because the map has one writer at a time.
#[derive(Clone, Default)]
struct EvictionCollector(Arc<Mutex<Vec<(KeyDigest, RecordLocation)>>>);

impl EvictionCollector {
    fn take(&self) -> Vec<(KeyDigest, RecordLocation)> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Lifecycle<KeyDigest, RecordLocation> for EvictionCollector {
    type RequestState = ();

    fn on_evict(&self, (): &mut (), digest: KeyDigest, location: RecordLocation) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((digest, location));
    }
}

type EntryTable = Cache<KeyDigest, RecordLocation, ByWeight, BuildHasherDefault<Prehashed>, EvictionCollector>;

/// Counts of removed entries, by cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::cache) struct RemovalCounts {
    /// Live entries removed to free memory.
    pub(in crate::cache) evicted: u64,
    /// Entries whose TTL had passed.
    pub(in crate::cache) expired: u64,
}

/// An entry's state when it was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) enum Liveness {
    Live,
    Expired,
    Invalidated,
}

impl RemovalCounts {
    fn count(&mut self, liveness: Liveness) {
        self.evicted += u64::from(liveness == Liveness::Live);
        self.expired += u64::from(liveness == Liveness::Expired);
    }
}

/// A partition's entries. Weights and the capacity are in bytes.
///
/// An expired or invalidated entry is not *live*: lookups ignore it, but it counts towards the length and the weight
/// until it is swept or evicted.
pub(in crate::cache) struct BoundedMap {
    entries: EntryTable,
    log: SegmentLog,
    evicted: EvictionCollector,
    deadlines: Deadlines,
    /// Seeds the key digests.
    seed: u64,
    capacity: u64,
    /// The capacity when the tables were last rebuilt.
    built_for_capacity: u64,
    /// Resizes since the tables were last rebuilt.
    resizes: u32,
    invalidations: Invalidations,
    /// The invalidation sweep in progress.
    sweep_pass: Option<InvalidationPass>,
    /// Older entries may still arrive from a snapshot until this time, so invalidations must stay active.
    sweep_not_before: Time,
    /// Whether a live entry has ever been evicted.
    has_evicted: bool,
}

struct InsertAttempt {
    /// The new entry is in the map.
    admitted: bool,
    /// A live entry with the same key was removed.
    replaced: bool,
}

/// An incremental pass over all entries that removes the invalidated ones.
struct InvalidationPass {
    unscanned: Vec<KeyDigest>,
    /// The newest invalidation when the pass began.
    upto: Version,
}

impl BoundedMap {
    /// Creates a map with zero capacity; resize it before use. `seed` seeds the key hashes.
    pub(in crate::cache) fn new(seed: u64) -> Self {
        let collector = EvictionCollector::default();
        Self {
            entries: build_table(1, ASSUMED_WEIGHT, collector.clone()),
            log: SegmentLog::default(),
            evicted: collector,
            deadlines: Deadlines::default(),
            seed,
            capacity: 0,
            built_for_capacity: 0,
            resizes: 0,
            invalidations: Invalidations::default(),
            sweep_pass: None,
            sweep_not_before: Time::ZERO,
            has_evicted: false,
        }
    }

    /// The least capacity at which an entry of this weight is admitted.
    pub(in crate::cache) fn min_capacity_for(weight: u64) -> u64 {
        // An entry must fit in the hot share of the capacity, and 9/8 is just over 1 / `HOT_SHARE`.
        weight + weight / 8 + 1
    }

    pub(in crate::cache) fn capacity(&self) -> u64 {
        self.capacity
    }

    pub(in crate::cache) fn weight(&self) -> u64 {
        self.entries.weight()
    }

    pub(in crate::cache) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(in crate::cache) fn deadline_count(&self) -> usize {
        self.deadlines.len()
    }

    /// The live entry with this key. Counts as a use of it, which delays its eviction.
    pub(in crate::cache) fn get(&self, key: &[u8], now: Time) -> Option<Item<'_>> {
        let location = *self.entries.get(&self.digest(key))?;
        Some(self.log.read(location)).filter(|item| item.key == key && !self.is_dead(item, now))
    }

    /// The live entry with this key; does not count as a use of it.
    pub(in crate::cache) fn peek_key(&self, key: &[u8], now: Time) -> Option<Item<'_>> {
        self.peek(self.digest(key), now).filter(|item| item.key == key)
    }

    /// The digests of all entries, for [`BoundedMap::peek`], in no particular order.
    pub(in crate::cache) fn digests(&self) -> Vec<KeyDigest> {
        self.entries.iter().map(|(digest, _)| *digest).collect()
    }

    /// The live entry with this digest; does not count as a use of it.
    pub(in crate::cache) fn peek(&self, digest: KeyDigest, now: Time) -> Option<Item<'_>> {
        let location = *self.entries.peek(&digest)?;
        Some(self.log.read(location)).filter(|item| !self.is_dead(item, now))
    }

    /// Whether a stored entry is expired or invalidated.
    fn is_dead(&self, item: &Item<'_>, now: Time) -> bool {
        item.is_expired(now) || self.invalidations.covers(item)
    }

    /// Invalidates the matching entries written before `version`.
    pub(in crate::cache) fn invalidate(&mut self, selector: Selector<'_>, version: Version) {
        self.invalidations.add(selector, version);
    }

    /// Keeps invalidations active until `time`, so that they also cover snapshot entries that are still in flight.
    pub(in crate::cache) fn defer_sweep_until(&mut self, time: Time) {
        self.sweep_not_before = time;
    }

    /// Whether so many invalidations are active that sweeping them is urgent.
    pub(in crate::cache) fn has_many_invalidations(&self) -> bool {
        self.invalidations.needs_sweep()
    }

    /// Whether the sweeper must run before another invalidation is accepted.
    pub(in crate::cache) fn has_too_many_invalidations(&self) -> bool {
        self.invalidations.is_full()
    }

    /// Scans up to `max_scanned` entries, removes the invalidated ones, and returns the number scanned. A complete
    /// pass retires all invalidations that existed when it began.
    pub(in crate::cache) fn sweep_invalidated(&mut self, now: Time, max_scanned: usize) -> usize {
        if self.invalidations.is_empty() || now < self.sweep_not_before {
            return 0;
        }
        let mut pass = self
            .sweep_pass
            .take()
            .unwrap_or_else(|| InvalidationPass { unscanned: self.digests(), upto: self.invalidations.newest() });
        let scanned = max_scanned.min(pass.unscanned.len());
        for digest in pass.unscanned.split_off(pass.unscanned.len() - scanned) {
            if let Some(location) = self.entries.peek(&digest).copied()
                && self.invalidations.covers(&self.log.read(location))
            {
                self.entries.remove(&digest);
                self.release_entry(location, now);
            }
        }
        if pass.unscanned.is_empty() {
            self.invalidations.retire(pass.upto);
        } else {
            self.sweep_pass = Some(pass);
        }
        self.compact();
        scanned
    }

    /// Inserts or replaces an entry. Returns the counts of entries removed for it, and whether it was admitted.
    pub(in crate::cache) fn insert(&mut self, item: &Item<'_>, now: Time) -> (RemovalCounts, bool) {
        let mut removals = RemovalCounts::default();
        let digest = self.digest(item.key);
        // An entry that grows in place can evict itself. A second, fresh insert frees the space first.
        let InsertAttempt { mut admitted, replaced } = self.insert_once(digest, item, now, &mut removals);
        if !admitted {
            admitted = self.insert_once(digest, item, now, &mut removals).admitted;
            // If the new entry was not admitted, the one it replaced counts as evicted.
            removals.evicted += u64::from(replaced && !admitted);
        }
        if admitted && item.deadline != NEVER {
            self.deadlines.add(item.deadline, digest);
        }
        self.compact();
        self.has_evicted |= removals.evicted > 0 || !admitted;
        (removals, admitted)
    }

    /// Whether a live entry was ever evicted, in which case a missing key may once have been stored.
    pub(super) fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// Makes one attempt to insert, and adds the entries that it displaced to `removals`.
    fn insert_once(
        &mut self,
        digest: KeyDigest,
        item: &Item<'_>,
        now: Time,
        removals: &mut RemovalCounts,
    ) -> InsertAttempt {
        let location = self.log.append(item);
        self.entries.insert(digest, location);
        let (mut admitted, mut replaced) = (true, false);
        for (old_digest, old_location) in self.evicted.take() {
            if old_location == location {
                admitted = false;
                self.log.release(location);
                continue;
            }
            let liveness = self.release_entry(old_location, now);
            // `quick_cache` also reports the key's previous entry. If that was live, it counts as replaced, not
            // evicted.
            if old_digest != digest || liveness != Liveness::Live {
                removals.count(liveness);
            } else {
                replaced = true;
            }
        }
        InsertAttempt { admitted, replaced }
    }

    /// Removes an entry, if stored, and returns the state it was in.
    pub(in crate::cache) fn remove(&mut self, key: &[u8], now: Time) -> Option<Liveness> {
        let digest = self.digest(key);
        let location = *self.entries.peek(&digest)?;
        if self.log.read(location).key != key {
            return None;
        }
        self.entries.remove(&digest);
        let liveness = self.release_entry(location, now);
        self.compact();
        Some(liveness)
    }

    /// Removes the entry with this key hash and version, for callers that lack the key itself. Scans all entries.
    pub(in crate::cache) fn remove_by_hash(&mut self, hash: u64, version: Version, now: Time) -> bool {
        let is_target = |item: &Item<'_>| item.version == version && key_hash(item.key) == hash;
        let found =
            self.digests().into_iter().find(|digest| self.peek(*digest, now).is_some_and(|item| is_target(&item)));
        let Some(location) = found.and_then(|digest| self.entries.remove(&digest)).map(|(_, location)| location) else {
            return false;
        };
        self.release_entry(location, now);
        self.compact();
        true
    }

    /// Sets a live entry's version and deadline; counts as a use of it. Returns the counts of entries removed if the
    /// added weight exceeds the capacity.
    pub(in crate::cache) fn change_expiry(
        &mut self,
        key: &[u8],
        version: Version,
        deadline: Time,
        now: Time,
    ) -> RemovalCounts {
        if self.peek_key(key, now).is_none() {
            return RemovalCounts::default();
        }
        let digest = self.digest(key);
        if let Some(mut location) = self.entries.get_mut(&digest) {
            if location.has_deadline() {
                self.deadlines.mark_one_stale();
            }
            *location = self.log.rewrite_expiry(*location, version, deadline);
        }
        if deadline != NEVER {
            self.deadlines.add(deadline, digest);
        }
        if self.weight() > self.capacity {
            return self.resize(self.capacity, now);
        }
        self.compact();
        RemovalCounts::default()
    }

    /// Removes up to `max_entries` expired entries, earliest deadline first, and returns their number.
    pub(in crate::cache) fn sweep(&mut self, now: Time, max_entries: usize) -> usize {
        let mut swept = 0;
        while swept < max_entries {
            let Some((deadline, digest)) = self.deadlines.pop_due(now) else { break };
            // The index keeps the deadlines of entries that have since been removed or changed, so check that this one
            // is current.
            if let Some(location) = self.entries.peek(&digest).copied()
                && self.log.read(location).deadline == deadline
            {
                self.entries.remove(&digest);
                self.release_entry(location, now);
                swept += 1;
            }
        }
        self.compact();
        swept
    }

    /// Changes the capacity, evicting what no longer fits.
    pub(in crate::cache) fn resize(&mut self, capacity: u64, now: Time) -> RemovalCounts {
        self.capacity = capacity;
        self.resizes += 1;
        self.log.size_for(capacity);
        let more_than_doubled = capacity > self.built_for_capacity.saturating_mul(2);
        if !more_than_doubled {
            self.entries.set_capacity(capacity.max(1));
        }
        let more_than_halved = capacity < self.built_for_capacity / 2;
        if more_than_doubled || more_than_halved || self.resizes >= RESIZES_UNTIL_REBUILD || self.tables_too_large() {
            self.rebuild();
        }
        self.collect_evicted(now)
    }

    /// Rebuilds the tables if they are far too large for their contents.
    pub(in crate::cache) fn shrink_tables(&mut self, now: Time) -> RemovalCounts {
        if self.tables_too_large() {
            self.rebuild();
        }
        self.collect_evicted(now)
    }

    fn collect_evicted(&mut self, now: Time) -> RemovalCounts {
        let mut removals = RemovalCounts::default();
        for (_, location) in self.evicted.take() {
            removals.count(self.release_entry(location, now));
        }
        self.compact();
        self.has_evicted |= removals.evicted > 0;
        removals
    }

    /// Releases an entry that has left the tables from the expiry index and the log.
    fn release_entry(&mut self, location: RecordLocation, now: Time) -> Liveness {
        let liveness = match self.log.read(location) {
            item if item.is_expired(now) => Liveness::Expired,
            item if self.invalidations.covers(&item) => Liveness::Invalidated,
            _ => Liveness::Live,
        };
        if location.has_deadline() {
            self.deadlines.mark_one_stale();
        }
        self.log.release(location);
        liveness
    }

    /// Drops stale deadlines, and moves live records out of sparse segments so that those can be freed.
    fn compact(&mut self) {
        if self.deadlines.is_mostly_stale() {
            let (entries, log) = (&self.entries, &self.log);
            self.deadlines.retain(|deadline, digest| {
                entries.peek(&digest).is_some_and(|location| log.read(*location).deadline == deadline)
            });
        }
        while let Some(segment) = self.log.take_sparse() {
            for (location, item) in segment.records() {
                let digest = self.digest(item.key);
                let is_live = self.entries.peek(&digest).is_some_and(|current| *current == location);
                if is_live && let Some(mut location) = self.entries.peek_mut(&digest) {
                    *location = self.log.append(&item);
                }
            }
        }
    }

    fn digest(&self, key: &[u8]) -> KeyDigest {
        KeyDigest::of(key, self.seed)
    }

    fn tables_too_large(&self) -> bool {
        // The tables also hold the evicted-key history.
        let expected_entries = self.entries.len() + ghost_capacity(self.capacity, self.average_weight());
        self.entries.memory_used().total() > TABLE_BYTES_IGNORED + TABLE_BYTES_PER_ENTRY * expected_entries
    }

    fn average_weight(&self) -> u64 {
        self.weight().checked_div(self.len() as u64).unwrap_or(ASSUMED_WEIGHT)
    }

    /// Moves all entries into tables sized for the current capacity and average weight.
    fn rebuild(&mut self) {
        let entries = build_table(self.capacity, self.average_weight(), self.evicted.clone());
        let mut old = std::mem::replace(&mut self.entries, entries);
        for (digest, location) in old.drain() {
            self.entries.insert(digest, location);
        }
        (self.built_for_capacity, self.resizes) = (self.capacity, 0);
    }
}

/// The size of the evicted-key history: half the number of entries that fit, and at least 32.
fn ghost_capacity(capacity: u64, average_weight: u64) -> usize {
    (usize::try_from(capacity / average_weight.max(1)).unwrap_or(usize::MAX) / 2).max(32)
}

fn build_table(capacity: u64, average_weight: u64, collector: EvictionCollector) -> EntryTable {
    let ghost_entries = ghost_capacity(capacity, average_weight);
    let options = OptionsBuilder::new()
        .estimated_items_capacity(ghost_entries)
        .weight_capacity(capacity.max(1))
        .hot_allocation(HOT_SHARE)
        .ghost_allocation(1.0)
        .build();
    match options {
        Ok(options) => Cache::with_options(options, ByWeight, BuildHasherDefault::default(), collector),
        // Building fails only if a capacity is missing, and both are set above.
        Err(_) => Cache::with(ghost_entries, capacity.max(1), ByWeight, BuildHasherDefault::default(), collector),
    }
}

impl fmt::Debug for BoundedMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoundedMap").field("entries", &self.len()).field("weight", &self.weight()).finish()
    }
}
