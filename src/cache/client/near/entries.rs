//! The near cache's entries, and the rules that bound their staleness.
//!
//! A background task (see `poll`) *polls* each partition's owner for the keys written since the previous poll. A
//! partition's entries are valid until `max_staleness` after the last successful poll was *sent*. All keys that the
//! poll reports as written are invalidated before that deadline is extended. Start at `NearEntries::get` and
//! `NearEntries::apply_changes`.
//!
//! `holds(Guard::…)` is true unless a test disables that safety check to show that it is needed.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
#[cfg(feature = "http")]
use serde::Serialize;
use tokio::sync::{Notify, Semaphore};

use crate::cache::model::hashing::{Prehashed, key_hash};
use crate::cache::model::replies::{CacheEntry, GetReply, fresh_for};
use crate::types::guard::{Guard, holds};
use crate::types::{Clock, Consistency, Epoch, NodeName, PartitionCount, PartitionId, Time, Version};

/// Memory overhead of an entry beyond its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 320;
/// Typical entry size, from which the table estimates how many entries it will hold.
const ASSUMED_ENTRY_BYTES: u64 = 1024;
/// Minimum size of a shard of the table. Each shard must fit the largest value that NATS accepts by default.
const SHARD_MIN_BYTES: u64 = 8 * 1024 * 1024;
const SHARDS_MAX: u64 = 64;
/// After this long, plus up to four seconds of jitter, one reader refetches the entry. The owner does not see near
/// cache hits, and would otherwise consider the entry unused.
const REFETCH_AFTER: Duration = Duration::from_secs(8);
/// The bits of a key's hash that give its jitter, in milliseconds.
const REFETCH_JITTER_MASK_MS: u64 = 0xfff;
/// An entry with a TTL is refetched sooner, after this fraction (1/n) of the time that it had left, because the TTL may
/// be sliding. The owner renews such an entry after a tenth of its TTL.
const REFETCH_TTL_DIVISOR: u32 = 8;
/// Limits the refetches of an entry whose TTL is about to pass.
const REFETCH_AFTER_MIN: Duration = Duration::from_millis(100);
/// Maximum lifetime of an entry. After it, every reader misses.
const MAX_ENTRY_LIFETIME: Duration = Duration::from_secs(20);
/// Lifetime of a database row that the owner served stale. Only a read at the owner starts another reload.
const STALE_ROW_LIFETIME: Duration = Duration::from_millis(100);
/// A partition that has not been read for this long is no longer polled.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Near cache statistics.
#[cfg(feature = "http")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct NearStats {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Number of cached responses.
    pub(crate) entries: u64,
    /// Total size of the cached responses.
    pub(crate) bytes: u64,
}

/// A cached response from an owner.
struct NearEntry {
    key: Bytes,
    partition: PartitionId,
    reply: GetReply,
    /// When the read was sent.
    requested_at: Time,
    /// From this time on, every reader misses.
    expires_at: Time,
    /// The partition's [`PartitionValidity::generation`] when the response was cached.
    generation: u64,
    /// Set once the key is known to have been written.
    is_invalidated: AtomicBool,
    /// Set while a reader is refetching the entry.
    is_refetching: AtomicBool,
}

/// The validity state of one partition's entries.
#[derive(Default)]
struct PartitionValidity {
    /// Entries are valid until this time, in clock nanoseconds.
    valid_until: AtomicU64,
    /// Incremented to invalidate all of the partition's entries, when it is not known which keys were written. Entries
    /// cached under an earlier value are invalid. Unrelated to the ring's generation.
    generation: AtomicU64,
    hits: AtomicU64,
    progress: Mutex<PollProgress>,
}

/// The poller's state for one partition.
#[derive(Default)]
struct PollProgress {
    /// The owner's epoch and last write version from the latest poll.
    position: Option<(Epoch, Version)>,
    /// Whether a first poll has been sent, while `position` is still `None`.
    is_polled: bool,
    /// Incremented on every possible invalidation, to detect reads that raced with one.
    invalidations: u64,
    /// The owner that responded to the last poll.
    owner: Option<NodeName>,
    /// When the partition was last known to be read.
    last_used: Option<Time>,
    /// The partition's hit count at the last poll. A hit does not take this lock, so use is inferred from the count.
    hits: u64,
}

impl PartitionValidity {
    fn progress(&self) -> MutexGuard<'_, PollProgress> {
        self.progress.lock()
    }
}

/// A read in flight to the owner.
pub(super) struct InFlightRead {
    partition: PartitionId,
    /// [`PollProgress::invalidations`] when the read began.
    invalidations: u64,
    requested_at: Time,
    /// Set if other readers of the key wait for this one.
    _first_read: Option<FirstReadGuard>,
}

/// Marks the first of several concurrent reads of a key. Dropping it wakes the others.
struct FirstReadGuard {
    entries: Arc<NearEntries>,
    hash: u64,
}

impl FirstReadGuard {
    /// Returns `None` if another read of the key is already first.
    fn try_new(entries: &Arc<NearEntries>, hash: u64) -> Option<Self> {
        match entries.first_reads().entry(hash) {
            Entry::Occupied(_) => None,
            Entry::Vacant(slot) => {
                slot.insert(Arc::new(Semaphore::new(0)));
                Some(Self { entries: Arc::clone(entries), hash })
            }
        }
    }
}

impl Drop for FirstReadGuard {
    fn drop(&mut self) {
        if let Some(semaphore) = self.entries.first_reads().remove(&self.hash) {
            semaphore.close();
        }
    }
}

/// A cache hit, with a bound on its staleness and whether the caller should refetch the entry.
pub(super) struct Hit {
    pub(super) reply: GetReply,
    pub(super) staleness: Duration,
    pub(super) needs_refetch: bool,
}

#[derive(Clone)]
struct SizeWeighter;

impl Weighter<u64, Arc<NearEntry>> for SizeWeighter {
    fn weight(&self, _hash: &u64, cached: &Arc<NearEntry>) -> u64 {
        let found = cached.reply.found.as_ref();
        let value = found.map_or(0, |entry| entry.value.len() + entry.content_type.stored().len());
        (cached.key.len() + value + ENTRY_OVERHEAD_BYTES) as u64
    }
}

type NearTable = Cache<u64, Arc<NearEntry>, SizeWeighter, BuildHasherDefault<Prehashed>>;

/// A near cache's entries and per-partition validity state.
pub(in crate::cache) struct NearEntries {
    table: NearTable,
    partitions: Box<[PartitionValidity]>,
    clock: Arc<dyn Clock>,
    pub(super) max_staleness: Duration,
    /// The ring's default consistency level, as last reported by a poll. Stored as a [`Consistency`] discriminant.
    default_level: AtomicU8,
    misses: AtomicU64,
    /// For each key hash with a read in flight, a semaphore without permits. Later readers wait on it, and wake when it
    /// is closed at the end of that first read.
    first_reads: Mutex<HashMap<u64, Arc<Semaphore>>>,
    /// Wakes the poller when a partition without poll state is read.
    pub(super) poll_needed: Notify,
    /// The key prefix and grace period of each backing store, longest prefix first. Responses do not carry the grace
    /// period, so only a node's own near cache knows it.
    pub(super) grace_periods: OnceLock<Vec<(Bytes, Duration)>>,
}

impl NearEntries {
    pub(in crate::cache) fn new(
        max_bytes: u64,
        max_staleness: Duration,
        partitions: PartitionCount,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            table: new_table(max_bytes),
            partitions: (0..partitions.get()).map(|_| PartitionValidity::default()).collect(),
            clock,
            max_staleness,
            default_level: AtomicU8::new(Consistency::Eventual as u8),
            misses: AtomicU64::new(0),
            first_reads: Mutex::default(),
            poll_needed: Notify::new(),
            grace_periods: OnceLock::new(),
        }
    }

    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    pub(in crate::cache) fn default_consistency(&self) -> Consistency {
        let default_level = Consistency::ALL.get(usize::from(self.default_level.load(Ordering::Relaxed)));
        default_level.copied().unwrap_or(Consistency::Strong)
    }

    /// Returns the cached response if it is still within the staleness bound.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Hit> {
        let hash = key_hash(key);
        let cached = self.table.get(&hash).filter(|cached| cached.key == key)?;
        let partition = self.partitions.get(cached.partition.index())?;

        // Load this first. It pairs with the release store in `apply_changes`, so a reader that sees the new deadline
        // also sees the invalidations made before it.
        let valid_until = Time::from_nanos(partition.valid_until.load(Ordering::Acquire));

        if cached.is_invalidated.load(Ordering::Relaxed)
            || cached.generation != partition.generation.load(Ordering::Relaxed)
        {
            return None;
        }

        let now = self.clock.now();
        let cached_for = now.since(cached.requested_at);
        if now >= valid_until || now >= cached.expires_at {
            return None;
        }

        let needs_refetch =
            cached_for >= refetch_after(&cached.reply, hash) && !cached.is_refetching.swap(true, Ordering::Relaxed);
        let reply = with_elapsed(&cached.reply, cached_for)?;

        // Not an atomic increment, which would cost as much as the lookup. Concurrent hits may be undercounted.
        partition.hits.store(partition.hits.load(Ordering::Relaxed) + 1, Ordering::Relaxed);

        // The response is no staler than the time since it was requested, or since the last successful poll was sent.
        let staleness = cached_for.min(self.max_staleness.saturating_sub(valid_until.since(now)));
        Some(Hit { reply, staleness, needs_refetch })
    }

    /// The semaphore of the key's first in-flight read, if there is one. It is closed when that read ends.
    pub(in crate::cache) fn in_flight(&self, key: &[u8]) -> Option<Arc<Semaphore>> {
        self.first_reads().get(&key_hash(key)).cloned()
    }

    fn first_reads(&self) -> MutexGuard<'_, HashMap<u64, Arc<Semaphore>>> {
        self.first_reads.lock()
    }

    /// Registers a miss that is about to be sent to the owner.
    pub(super) fn begin(self: &Arc<Self>, partition: PartitionId, key: &[u8]) -> InFlightRead {
        self.misses.fetch_add(1, Ordering::Relaxed);
        let requested_at = self.clock.now();
        let Some(validity) = self.partitions.get(partition.index()) else {
            return InFlightRead { partition, invalidations: 0, requested_at, _first_read: None };
        };

        let mut progress = validity.progress();
        progress.last_used = Some(requested_at);

        if progress.position.is_none() && !progress.is_polled {
            self.poll_needed.notify_one();
        }

        let invalidations = progress.invalidations;
        let has_position = progress.position.is_some();
        drop(progress);

        InFlightRead {
            partition,
            invalidations,
            requested_at,
            // Until the partition has been polled, no response is cached, so other readers would gain nothing by
            // waiting.
            _first_read: if has_position { FirstReadGuard::try_new(self, key_hash(key)) } else { None },
        }
    }

    /// Caches the owner's response and returns whether it did. The response is dropped if the partition has no poll
    /// position yet, or if a write to the partition was reported during the read, because the response may predate that
    /// write.
    pub(super) fn insert(&self, read: &InFlightRead, key: &Bytes, reply: &GetReply) -> bool {
        let Some(partition) = self.partitions.get(read.partition.index()) else { return false };

        let progress = partition.progress();
        let raced_with_write = progress.invalidations != read.invalidations && holds(Guard::NearReading);
        if progress.position.is_none() || raced_with_write {
            return false;
        }

        let cached = NearEntry {
            // Copy the key, so that it does not keep a larger buffer alive.
            key: Bytes::copy_from_slice(key),
            partition: read.partition,
            reply: GetReply { node: reply.node.clone(), found: reply.found.as_ref().map(detached) },
            requested_at: read.requested_at,
            expires_at: read.requested_at + lifetime(reply, self.grace_of(key)),
            generation: partition.generation.load(Ordering::Relaxed),
            is_invalidated: AtomicBool::new(false),
            is_refetching: AtomicBool::new(false),
        };

        self.table.insert(key_hash(key), Arc::new(cached));
        drop(progress);
        true
    }

    /// The grace period of the key's backing store, or zero.
    fn grace_of(&self, key: &[u8]) -> Duration {
        let Some(stores) = self.grace_periods.get() else { return Duration::ZERO };

        let store = stores.iter().find(|(prefix, _)| key.starts_with(prefix));
        store.map_or(Duration::ZERO, |(_, grace)| *grace)
    }

    /// Clears the refetch mark after a refetch that cached nothing, so that the next reader tries again.
    pub(super) fn cancel_refetch(&self, key: &[u8]) {
        if let Some(cached) = self.table.peek(&key_hash(key)) {
            cached.is_refetching.store(false, Ordering::Relaxed);
        }
    }

    /// Invalidates a key that may have been written, through this client or as reported by a watch.
    pub(super) fn invalidate(&self, partition: PartitionId, key: &[u8]) {
        let Some(partition) = self.partitions.get(partition.index()) else { return };

        let mut progress = partition.progress();
        progress.invalidations += 1;
        self.invalidate_hash(key_hash(key));
    }

    /// Invalidates all entries.
    pub(super) fn invalidate_all(&self) {
        for partition in &self.partitions {
            let mut progress = partition.progress();
            progress.invalidations += 1;
            partition.generation.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn invalidate_hash(&self, hash: u64) {
        if let Some((_, cached)) = self.table.remove(&hash) {
            cached.is_invalidated.store(true, Ordering::Relaxed);
        }
    }

    /// Applies the response to a poll sent at `sent_at`, and extends the partition's validity.
    ///
    /// All entries are invalidated if `polled.keys` is `None` or the response comes from a new epoch. In the latter
    /// case the previous owner's last writes may have been lost, even if the new owner can list the keys written since
    /// the previous poll.
    pub(super) fn apply_changes(&self, id: PartitionId, sent_at: Time, polled: PolledChanges<'_>) {
        let Some(partition) = self.partitions.get(id.index()) else { return };

        let sent_at = if holds(Guard::NearSent) { sent_at } else { self.clock.now() };
        self.default_level.store(polled.default_level as u8, Ordering::Relaxed);

        let mut progress = partition.progress();
        let previous_epoch = progress.position.replace((polled.epoch, polled.upto)).map(|(epoch, _)| epoch);

        if progress.owner.as_ref() != Some(polled.owner) {
            progress.owner = Some(polled.owner.clone());
        }

        let is_same_epoch = previous_epoch == Some(polled.epoch) || !holds(Guard::NearEpoch);
        let changed_keys = if is_same_epoch { polled.keys } else { None };

        match changed_keys {
            Some(keys) if keys.is_empty() => {}
            Some(keys) => {
                progress.invalidations += 1;
                keys.into_iter().for_each(|hash| self.invalidate_hash(hash));
            }
            None => {
                progress.invalidations += 1;
                partition.generation.fetch_add(1, Ordering::Relaxed);
            }
        }

        partition.valid_until.store((sent_at + self.max_staleness).as_nanos(), Ordering::Release);
    }

    /// Lists the partitions that were read recently, and resets the poll state of the others. With `only_new`, lists
    /// only those not yet polled.
    pub(super) fn partitions_to_poll(&self, only_new: bool) -> Vec<PollTarget> {
        let now = self.clock.now();
        let ids = (0..).map(PartitionId::new);
        let targets = ids.zip(&self.partitions).filter_map(|(id, partition)| {
            let mut progress = partition.progress();
            let hits = partition.hits.load(Ordering::Relaxed);
            if hits != progress.hits {
                progress.hits = hits;
                progress.last_used = Some(now);
            }

            if progress.last_used.is_none_or(|used| now.since(used) > IDLE_TIMEOUT) {
                progress.position = None;
                progress.is_polled = false;
                return None;
            }

            if only_new && (progress.position.is_some() || progress.is_polled) {
                return None;
            }

            progress.is_polled = true;
            let since = progress.position.map(|(_, version)| version);
            Some(PollTarget { owner: progress.owner.clone(), partition: id, since })
        });

        targets.collect()
    }

    #[cfg(feature = "http")]
    pub(super) fn stats(&self) -> NearStats {
        NearStats {
            hits: self.partitions.iter().map(|partition| partition.hits.load(Ordering::Relaxed)).sum(),
            misses: self.misses.load(Ordering::Relaxed),
            entries: self.table.len() as u64,
            bytes: self.table.weight(),
        }
    }
}

/// A partition to poll.
pub(super) struct PollTarget {
    /// The owner that responded to the last poll.
    pub(super) owner: Option<NodeName>,
    pub(super) partition: PartitionId,
    /// The version up to which writes are already known.
    pub(super) since: Option<Version>,
}

/// An owner's response to a poll for one partition.
pub(super) struct PolledChanges<'a> {
    pub(super) owner: &'a NodeName,
    /// The owner's epoch.
    pub(super) epoch: Epoch,
    /// The version of the partition's latest write.
    pub(super) upto: Version,
    /// Hashes of the keys written since the previous poll; `None` if the owner cannot list them.
    pub(super) keys: Option<Vec<u64>>,
    /// The ring's default consistency level.
    pub(super) default_level: Consistency,
}

fn new_table(max_bytes: u64) -> NearTable {
    let shards = (max_bytes / SHARD_MIN_BYTES).clamp(1, SHARDS_MAX);
    let estimated_entries = usize::try_from(max_bytes / ASSUMED_ENTRY_BYTES).unwrap_or(usize::MAX).max(1);
    let mut builder = OptionsBuilder::new();

    // Round down to a power of two, because the builder would round up.
    let shards = 1 << shards.ilog2();
    builder.shards(shards).estimated_items_capacity(estimated_entries).weight_capacity(max_bytes.max(1));

    let Ok(options) = builder.build() else { unreachable!("both capacities are set") };
    Cache::with_options(options, SizeWeighter, BuildHasherDefault::default(), DefaultLifecycle::default())
}

/// How long after this response was requested it may be served. A database row's TTL ends with the `grace` period, in
/// which the owner decides whether to serve the row or to reload it.
fn lifetime(reply: &GetReply, grace: Duration) -> Duration {
    let Some(entry) = &reply.found else { return MAX_ENTRY_LIFETIME };
    let Some(remaining) = entry.remaining_ttl else { return MAX_ENTRY_LIFETIME };

    match fresh_for(entry.age, remaining, grace) {
        Duration::ZERO => STALE_ROW_LIFETIME,
        fresh => fresh.min(MAX_ENTRY_LIFETIME),
    }
}

/// How long after this response was requested a hit starts a refetch. `hash` is that of its key.
#[inline]
fn refetch_after(reply: &GetReply, hash: u64) -> Duration {
    let usual = REFETCH_AFTER + Duration::from_millis(hash & REFETCH_JITTER_MASK_MS);
    let ttl = reply.found.as_ref().and_then(|entry| entry.remaining_ttl);
    ttl.map_or(usual, |ttl| (ttl / REFETCH_TTL_DIVISOR).clamp(REFETCH_AFTER_MIN, usual))
}

/// Advances a response's age and TTL by `elapsed`. Returns `None` if the entry has expired.
#[inline]
fn with_elapsed(reply: &GetReply, elapsed: Duration) -> Option<GetReply> {
    let found = match &reply.found {
        None => None,
        Some(entry) => {
            let remaining_ttl = match entry.remaining_ttl {
                // The owner rounded the TTL up to milliseconds, so an entry with up to 1 ms left may have expired.
                Some(remaining) => {
                    Some(remaining.checked_sub(elapsed).filter(|remaining| *remaining > Duration::from_millis(1))?)
                }
                None => None,
            };

            Some(CacheEntry { age: entry.age + elapsed, remaining_ttl, ..entry.clone() })
        }
    };

    Some(GetReply { node: reply.node.clone(), found })
}

/// Copies an entry, so that it does not keep the buffer of a whole message alive.
fn detached(entry: &CacheEntry) -> CacheEntry {
    let value = Bytes::copy_from_slice(&entry.value);
    let content_type = entry.content_type.detached();
    CacheEntry { value, content_type, ..entry.clone() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::ManualClock;
    use crate::types::guard::without;

    /// Whether an entry read from one owner is still served after the next owner reports no writes.
    fn is_served_after_owner_change() -> bool {
        let count = PartitionCount::new(1).unwrap();
        let second = Duration::from_secs(1);
        let entries = Arc::new(NearEntries::new(1 << 20, second, count, Arc::new(ManualClock::default())));
        let partition = PartitionId::new(0);
        let owner = NodeName::new("node-1").unwrap();
        let key = Bytes::from_static(b"k");
        let upto = Version { epoch: Epoch::new(4), sequence: 9 };

        let poll = |epoch| {
            let epoch = Epoch::new(epoch);
            let keys = Some(Vec::new());
            let default_level = Consistency::Eventual;

            entries.apply_changes(
                partition,
                Time::ZERO,
                PolledChanges { owner: &owner, epoch, upto, keys, default_level },
            );
        };

        poll(4);
        let read = entries.begin(partition, &key);
        assert!(entries.insert(&read, &key, &GetReply { node: owner.clone(), found: None }));

        poll(4);
        assert!(entries.get(&key).is_some());

        poll(5);
        entries.get(&key).is_some()
    }

    #[test]
    fn entries_are_invalidated_when_the_epoch_changes() {
        assert!(!is_served_after_owner_change());
        let _guard_disabled = without(&[Guard::NearEpoch]);
        assert!(is_served_after_owner_change(), "the guard is what invalidates the entry");
    }
}
