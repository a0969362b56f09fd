//! A partition's entries: a weight-bounded map with an expiry index. Start at `BoundedMap`.
//!
//! The `EntryTable` holds key digests and record locations, and chooses what to evict. The bytes are in a `SegmentLog`.
//! Every entry that leaves the table must also be released from the log and the expiry index. The map reads no clock
//! and draws no random numbers; callers pass in the time.

use std::fmt;
use std::ops::Range;

use super::deadlines::Deadlines;
use super::entry_table::EntryTable;
use super::invalidations::Invalidations;
use super::segment_log::{RecordLocation, SegmentLog};
use crate::cache::model::hashing::{KeyDigest, key_hash};
use crate::cache::model::item::{Item, NEVER};
use crate::cache::model::selector::Selector;
use crate::types::{Time, Version};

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
    deadlines: Deadlines,
    /// Seeds the key digests.
    seed: u64,
    capacity: u64,
    invalidations: Invalidations,
    /// The invalidation sweep in progress.
    sweep_pass: Option<InvalidationPass>,
    /// Older entries may still arrive from a snapshot until this time, so invalidations must stay active.
    sweep_not_before: Time,
    /// Whether a live entry has ever been evicted.
    has_evicted: bool,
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
        Self {
            entries: EntryTable::new(),
            log: SegmentLog::default(),
            deadlines: Deadlines::default(),
            seed,
            capacity: 0,
            invalidations: Invalidations::default(),
            sweep_pass: None,
            sweep_not_before: Time::ZERO,
            has_evicted: false,
        }
    }

    /// The capacity to provide for an entry of this weight. The margin lets other entries stay beside it.
    pub(in crate::cache) fn min_capacity_for(weight: u64) -> u64 {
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

    /// The live entry with this key. Counts as a read, which delays its eviction.
    pub(in crate::cache) fn get(&self, key: &[u8], now: Time) -> Option<Item<'_>> {
        let location = self.entries.get(self.digest(key))?;
        Some(self.log.read(location)).filter(|item| item.key == key && !self.is_dead(item, now))
    }

    /// The live entry with this key; does not count as a use of it.
    pub(in crate::cache) fn peek_key(&self, key: &[u8], now: Time) -> Option<Item<'_>> {
        self.peek(self.digest(key), now).filter(|item| item.key == key)
    }

    /// The digests of all entries, for [`BoundedMap::peek`], in no particular order.
    pub(in crate::cache) fn digests(&self) -> Vec<KeyDigest> {
        self.entries.digests()
    }

    /// Like [`BoundedMap::digests`], with the entries most worth keeping first.
    pub(super) fn digests_by_priority(&self) -> Vec<KeyDigest> {
        self.entries.digests_by_priority()
    }

    /// Starts a new read period and returns its number, for [`BoundedMap::read_since`].
    pub(super) fn start_read_period(&self) -> u32 {
        self.entries.start_read_period()
    }

    /// The live entries that were read in `period` or later. Scans the given part of `0..len`.
    pub(super) fn read_since(&self, period: u32, positions: Range<usize>, now: Time) -> impl Iterator<Item = Item<'_>> {
        let items = self.entries.read_since(period, positions).map(|location| self.log.read(location));
        items.filter(move |item| !self.is_dead(item, now))
    }

    /// The live entries that began to be read within the last `periods` read periods. Empty if none was ever started.
    pub(in crate::cache) fn newly_read(&self, periods: u8, now: Time) -> impl Iterator<Item = Item<'_>> {
        let items = self.entries.newly_read(periods).map(|location| self.log.read(location));
        items.filter(move |item| !self.is_dead(item, now))
    }

    /// The live entry with this digest; does not count as a use of it.
    pub(in crate::cache) fn peek(&self, digest: KeyDigest, now: Time) -> Option<Item<'_>> {
        let location = self.entries.peek(digest)?;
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
            if let Some(location) = self.entries.peek(digest)
                && self.invalidations.covers(&self.log.read(location))
            {
                self.entries.remove(digest);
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
        if let Some(removals) = self.overwrite(digest, item, now) {
            return (removals, true);
        }
        let admitted = item.weight() <= self.capacity;
        let previous =
            if admitted { self.entries.insert(digest, self.log.append(item)) } else { self.entries.remove(digest) };
        // A live entry counts as evicted only if nothing replaces it.
        match previous.map(|location| self.release_entry(location, now)) {
            Some(liveness) if liveness != Liveness::Live || !admitted => removals.count(liveness),
            _ => {}
        }
        if admitted && item.deadline != NEVER {
            self.deadlines.add(item.deadline, digest);
        }
        self.has_evicted |= !admitted;
        (self.evict_excess(removals, Some(digest), now), admitted)
    }

    /// Stores `item` in the place of the key's entry, if that has the same size.
    fn overwrite(&mut self, digest: KeyDigest, item: &Item<'_>, now: Time) -> Option<RemovalCounts> {
        let location = self.entries.peek(digest).filter(|location| location.fits(item))?;
        let mut removals = RemovalCounts::default();
        removals.expired += u64::from(location.has_deadline() && self.log.read(location).is_expired(now));
        self.log.overwrite(location, item);
        self.entries.insert(digest, location);
        if location.has_deadline() {
            self.deadlines.mark_one_stale();
            self.deadlines.add(item.deadline, digest);
            self.compact();
        }
        Some(removals)
    }

    /// Whether a live entry was ever evicted, in which case a missing key may once have been stored.
    pub(in crate::cache) fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// Removes an entry, if stored, and returns the state it was in.
    pub(in crate::cache) fn remove(&mut self, key: &[u8], now: Time) -> Option<Liveness> {
        let digest = self.digest(key);
        let location = self.entries.peek(digest)?;
        if self.log.read(location).key != key {
            return None;
        }
        self.entries.remove(digest);
        let liveness = self.release_entry(location, now);
        self.compact();
        Some(liveness)
    }

    /// Removes the entry with this key hash and version, for callers that lack the key itself. Scans all entries.
    pub(in crate::cache) fn remove_by_hash(&mut self, hash: u64, version: Version, now: Time) -> bool {
        let is_target = |item: &Item<'_>| item.version == version && key_hash(item.key) == hash;
        let found =
            self.digests().into_iter().find(|digest| self.peek(*digest, now).is_some_and(|item| is_target(&item)));
        let Some(location) = found.and_then(|digest| self.entries.remove(digest)) else {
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
        if let Some(location) = self.entries.peek(digest) {
            if location.has_deadline() {
                self.deadlines.mark_one_stale();
            }
            self.entries.insert(digest, self.log.rewrite_expiry(location, version, deadline));
        }
        if deadline != NEVER {
            self.deadlines.add(deadline, digest);
        }
        self.evict_excess(RemovalCounts::default(), Some(digest), now)
    }

    /// Removes up to `max_entries` expired entries, earliest deadline first, and returns their number.
    pub(in crate::cache) fn sweep(&mut self, now: Time, max_entries: usize) -> usize {
        let mut swept = 0;
        while swept < max_entries {
            let Some((deadline, digest)) = self.deadlines.pop_due(now) else { break };
            // The index keeps the deadlines of entries that have since been removed or changed, so check that this one
            // is current.
            if let Some(location) = self.entries.peek(digest)
                && self.log.read(location).deadline == deadline
            {
                self.entries.remove(digest);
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
        self.log.size_for(capacity);
        let removals = self.evict_excess(RemovalCounts::default(), None, now);
        self.shrink_table();
        removals
    }

    /// Shrinks the table if it is far too large for its contents.
    pub(in crate::cache) fn shrink_table(&mut self) {
        self.entries.shrink();
    }

    /// Evicts entries until the rest fit, `spared` last, and adds them to `removals`.
    fn evict_excess(&mut self, mut removals: RemovalCounts, spared: Option<KeyDigest>, now: Time) -> RemovalCounts {
        while let Some(location) = self.entries.evict(self.capacity, spared) {
            removals.count(self.release_entry(location, now));
        }
        self.compact();
        self.has_evicted |= removals.evicted > 0;
        removals
    }

    /// Releases an entry that has left the table from the expiry index and the log.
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
                entries.peek(digest).is_some_and(|location| log.read(location).deadline == deadline)
            });
        }
        while let Some(segment) = self.log.take_sparse() {
            for (location, item) in segment.records() {
                let digest = self.digest(item.key);
                if self.entries.peek(digest) == Some(location) {
                    self.entries.relocate(digest, self.log.append(&item));
                }
            }
        }
    }

    pub(super) fn digest(&self, key: &[u8]) -> KeyDigest {
        KeyDigest::of(key, self.seed)
    }
}

impl fmt::Debug for BoundedMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoundedMap").field("entries", &self.len()).field("weight", &self.weight()).finish()
    }
}
