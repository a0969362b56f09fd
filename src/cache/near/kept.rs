//! The near cache's entries, and the rules that bound their staleness.
//!
//! A partition's entries are valid until `max_staleness` after the last successful poll was *sent*. All keys that the
//! poll reports as written are invalidated before that deadline is extended. Start at `NearEntries::get` and
//! `NearEntries::heard`.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use tokio::sync::{Notify, Semaphore};

use super::NearStats;
use crate::cache::prehashed::Prehashed;
use crate::cache::recent::key_hash;
use crate::cache::replies::{CacheEntry, GetReply};
use crate::types::guard::{Guard, holds};
use crate::types::{Clock, Consistency, Epoch, NodeName, PartitionCount, PartitionId, Time, Version};

/// Memory overhead of an entry beyond its key and value.
const AROUND_ANSWER_BYTES: usize = 320;
const ASSUMED_ANSWER_BYTES: u64 = 1024;
/// Each shard must fit the largest value that NATS accepts by default.
const SHARD_MIN_BYTES: u64 = 8 * 1024 * 1024;
const SHARDS_MAX: u64 = 64;
/// After this long, plus up to four seconds of jitter, one reader refetches the entry so that the owner sees it is in
/// use.
const ASKED_AGAIN_AFTER: Duration = Duration::from_secs(8);
/// Maximum lifetime of an entry. After it, every reader misses.
const KEPT_FOR: Duration = Duration::from_secs(20);
/// A partition that has not been read for this long is no longer polled.
const IN_USE_FOR: Duration = Duration::from_secs(10);

/// A cached response from an owner.
struct NearEntry {
    key: Bytes,
    partition: PartitionId,
    reply: GetReply,
    /// When the read was sent.
    asked: Time,
    /// See [`PartitionNews::series`].
    series: u64,
    /// Set once the key is known to have been written.
    is_over: AtomicBool,
    /// Set while a reader is refetching the entry.
    is_asked_again: AtomicBool,
}

/// The validity state of one partition's entries.
#[derive(Default)]
struct PartitionNews {
    /// Entries are valid until this time, in clock nanoseconds.
    until: AtomicU64,
    /// Incremented when unknown keys may have been written. Entries from an earlier value are invalid.
    series: AtomicU64,
    hits: AtomicU64,
    progress: Mutex<HeardSoFar>,
}

#[derive(Default)]
struct HeardSoFar {
    /// The owner's epoch and last write version from the latest poll.
    place: Option<(Epoch, Version)>,
    /// Whether a first poll has been sent, while `place` is still `None`.
    is_asked: bool,
    /// Incremented on every possible invalidation, to detect reads that raced with one.
    news: u64,
    owner: Option<NodeName>,
    used: Option<Time>,
    hits: u64,
}

impl PartitionNews {
    fn progress(&self) -> MutexGuard<'_, HeardSoFar> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A read in flight to the owner.
pub(super) struct ReadUnderWay {
    partition: PartitionId,
    news: u64,
    asked: Time,
    /// Set if other readers of the key wait for this one.
    _first: Option<First>,
}

/// Marks the first of several concurrent reads of a key. Dropping it wakes the others.
struct First {
    kept: Arc<NearEntries>,
    hash: u64,
}

impl First {
    /// Returns `None` if another read of the key is already first.
    fn of(kept: &Arc<NearEntries>, hash: u64) -> Option<Self> {
        match kept.firsts().entry(hash) {
            Entry::Occupied(_) => None,
            Entry::Vacant(free) => {
                free.insert(Arc::new(Semaphore::new(0)));
                Some(Self { kept: Arc::clone(kept), hash })
            }
        }
    }
}

impl Drop for First {
    fn drop(&mut self) {
        if let Some(waited_for) = self.kept.firsts().remove(&self.hash) {
            waited_for.close();
        }
    }
}

/// A cache hit, with a bound on its staleness and whether the caller should refetch the entry.
pub(super) struct Hit {
    pub(super) reply: GetReply,
    pub(super) age: Duration,
    pub(super) is_due: bool,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<u64, Arc<NearEntry>> for ByBytes {
    fn weight(&self, _hash: &u64, answer: &Arc<NearEntry>) -> u64 {
        let found = answer.reply.found.as_ref();
        let value = found.map_or(0, |entry| entry.value.len() + entry.content_type.stored().len());
        (answer.key.len() + value + AROUND_ANSWER_BYTES) as u64
    }
}

type Answers = Cache<u64, Arc<NearEntry>, ByBytes, BuildHasherDefault<Prehashed>>;

/// A near cache's entries and per-partition validity state.
pub(super) struct NearEntries {
    answers: Answers,
    partitions: Box<[PartitionNews]>,
    clock: Arc<dyn Clock>,
    pub(super) max_staleness: Duration,
    /// The ring's default level, as a [`Consistency`] discriminant.
    usual: AtomicU8,
    misses: AtomicU64,
    /// The first in-flight read of each key, by key hash.
    firsts: Mutex<HashMap<u64, Arc<Semaphore>>>,
    /// Wakes the poller when a partition without poll state is read.
    pub(super) is_wanted: Notify,
}

impl NearEntries {
    pub(super) fn new(
        (max_bytes, max_staleness): (u64, Duration),
        partitions: PartitionCount,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            answers: table(max_bytes),
            partitions: (0..partitions.get()).map(|_| PartitionNews::default()).collect(),
            clock,
            max_staleness,
            usual: AtomicU8::new(Consistency::Eventual as u8),
            misses: AtomicU64::new(0),
            firsts: Mutex::default(),
            is_wanted: Notify::new(),
        }
    }

    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    pub(super) fn usual_consistency(&self) -> Consistency {
        let usual = Consistency::ALL.get(usize::from(self.usual.load(Ordering::Relaxed)));
        usual.copied().unwrap_or(Consistency::Strong)
    }

    /// Returns the cached response if it is still within the staleness bound.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Hit> {
        let hash = key_hash(key);
        let answer = self.answers.get(&hash).filter(|answer| answer.key == key)?;
        let partition = self.partitions.get(answer.partition.index())?;
        // Load this first: it pairs with the release store made after the written keys were invalidated.
        let until = Time::from_nanos(partition.until.load(Ordering::Acquire));
        if answer.is_over.load(Ordering::Relaxed) || answer.series != partition.series.load(Ordering::Relaxed) {
            return None;
        }
        let now = self.clock.now();
        let kept = now.since(answer.asked);
        if now >= until || kept >= KEPT_FOR {
            return None;
        }
        let is_due = kept >= ASKED_AGAIN_AFTER + Duration::from_millis(hash & 0xfff)
            && !answer.is_asked_again.swap(true, Ordering::Relaxed);
        let reply = aged(&answer.reply, kept)?;
        // Not an atomic increment, which would cost as much as the lookup. Concurrent hits may be undercounted.
        partition.hits.store(partition.hits.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let age = kept.min(self.max_staleness.saturating_sub(until.since(now)));
        Some(Hit { reply, age, is_due })
    }

    /// The semaphore of the key's first in-flight read, if there is one. It is closed when that read ends.
    pub(super) fn under_way(&self, key: &[u8]) -> Option<Arc<Semaphore>> {
        self.firsts().get(&key_hash(key)).cloned()
    }

    fn firsts(&self) -> MutexGuard<'_, HashMap<u64, Arc<Semaphore>>> {
        self.firsts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a miss that is about to be sent to the owner.
    pub(super) fn begin(self: &Arc<Self>, partition: PartitionId, key: &[u8]) -> ReadUnderWay {
        self.misses.fetch_add(1, Ordering::Relaxed);
        let asked = self.clock.now();
        let Some(known) = self.partitions.get(partition.index()) else {
            return ReadUnderWay { partition, news: 0, asked, _first: None };
        };
        let mut progress = known.progress();
        progress.used = Some(asked);
        if progress.place.is_none() && !progress.is_asked {
            self.is_wanted.notify_one();
        }
        let (news, is_known) = (progress.news, progress.place.is_some());
        drop(progress);
        ReadUnderWay { partition, news, asked, _first: if is_known { First::of(self, key_hash(key)) } else { None } }
    }

    /// Caches the owner's response and returns whether it did. The response is dropped if a write to the partition was
    /// reported during the read, because it may predate that write.
    pub(super) fn keep(&self, reading: &ReadUnderWay, key: &Bytes, reply: &GetReply) -> bool {
        let Some(partition) = self.partitions.get(reading.partition.index()) else { return false };
        let progress = partition.progress();
        let is_news = progress.news != reading.news && holds(Guard::NearReading);
        if progress.place.is_none() || is_news {
            return false;
        }
        let answer = NearEntry {
            // Copy the key, so that it does not keep a larger buffer alive.
            key: Bytes::copy_from_slice(key),
            partition: reading.partition,
            reply: GetReply { node: reply.node.clone(), found: reply.found.as_ref().map(copied) },
            asked: reading.asked,
            series: partition.series.load(Ordering::Relaxed),
            is_over: AtomicBool::new(false),
            is_asked_again: AtomicBool::new(false),
        };
        self.answers.insert(key_hash(key), Arc::new(answer));
        drop(progress);
        true
    }

    /// Clears the refetch mark after a refetch that cached nothing, so that the next reader tries again.
    pub(super) fn is_to_be_asked_again(&self, key: &[u8]) {
        if let Some(answer) = self.answers.peek(&key_hash(key)) {
            answer.is_asked_again.store(false, Ordering::Relaxed);
        }
    }

    /// Invalidates a key that was written through this client.
    pub(super) fn forget(&self, partition: PartitionId, key: &[u8]) {
        let Some(partition) = self.partitions.get(partition.index()) else { return };
        let mut progress = partition.progress();
        progress.news += 1;
        self.end(key_hash(key));
    }

    /// Invalidates all entries.
    pub(super) fn forget_all(&self) {
        for partition in &self.partitions {
            let mut progress = partition.progress();
            progress.news += 1;
            partition.series.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn end(&self, hash: u64) {
        if let Some((_, answer)) = self.answers.remove(&hash) {
            answer.is_over.store(true, Ordering::Relaxed);
        }
    }

    /// Applies the response to a poll sent at `sent`, and extends the partition's validity.
    ///
    /// All entries are invalidated if `keys` is `None` or the response comes from a new epoch. The previous owner's
    /// writes may be lost even if the new owner recognises the position.
    pub(super) fn heard(&self, id: PartitionId, sent: Time, heard: News<'_>) {
        let Some(partition) = self.partitions.get(id.index()) else { return };
        let sent = if holds(Guard::NearSent) { sent } else { self.clock.now() };
        self.usual.store(heard.usual as u8, Ordering::Relaxed);
        let mut progress = partition.progress();
        let before = progress.place.replace((heard.epoch, heard.upto)).map(|(epoch, _)| epoch);
        if progress.owner.as_ref() != Some(heard.owner) {
            progress.owner = Some(heard.owner.clone());
        }
        let is_same_turn = before == Some(heard.epoch) || !holds(Guard::NearEpoch);
        match heard.keys.filter(|_| is_same_turn) {
            Some(keys) if keys.is_empty() => {}
            Some(keys) => {
                progress.news += 1;
                keys.into_iter().for_each(|hash| self.end(hash));
            }
            None => {
                progress.news += 1;
                partition.series.fetch_add(1, Ordering::Relaxed);
            }
        }
        partition.until.store((sent + self.max_staleness).as_nanos(), Ordering::Release);
    }

    /// Lists the partitions being read, each with its last known owner and position. With `only_new`, lists only those
    /// not yet polled.
    pub(super) fn in_use(&self, only_new: bool) -> Vec<(Option<NodeName>, PartitionId, Option<Version>)> {
        let now = self.clock.now();
        let ids = (0..).map(PartitionId::new);
        let in_use = ids.zip(&self.partitions).filter_map(|(id, partition)| {
            let mut progress = partition.progress();
            let hits = partition.hits.load(Ordering::Relaxed);
            if hits != progress.hits {
                (progress.hits, progress.used) = (hits, Some(now));
            }
            if progress.used.is_none_or(|used| now.since(used) > IN_USE_FOR) {
                (progress.place, progress.is_asked) = (None, false);
                return None;
            }
            if only_new && (progress.place.is_some() || progress.is_asked) {
                return None;
            }
            progress.is_asked = true;
            Some((progress.owner.clone(), id, progress.place.map(|(_, place)| place)))
        });
        in_use.collect()
    }

    pub(super) fn stats(&self) -> NearStats {
        NearStats {
            hits: self.partitions.iter().map(|partition| partition.hits.load(Ordering::Relaxed)).sum(),
            misses: self.misses.load(Ordering::Relaxed),
            entries: self.answers.len() as u64,
            bytes: self.answers.weight(),
        }
    }
}

/// An owner's response to a poll for one partition.
pub(super) struct News<'a> {
    pub(super) owner: &'a NodeName,
    /// The owner's epoch.
    pub(super) epoch: Epoch,
    pub(super) upto: Version,
    pub(super) keys: Option<Vec<u64>>,
    pub(super) usual: Consistency,
}

fn table(max_bytes: u64) -> Answers {
    let shards = (max_bytes / SHARD_MIN_BYTES).clamp(1, SHARDS_MAX);
    let estimated = usize::try_from(max_bytes / ASSUMED_ANSWER_BYTES).unwrap_or(usize::MAX).max(1);
    let mut builder = OptionsBuilder::new();
    // Round down to a power of two, because the builder would round up.
    let shards = 1 << shards.ilog2();
    builder.shards(shards).estimated_items_capacity(estimated).weight_capacity(max_bytes.max(1));
    let Ok(options) = builder.build() else { unreachable!("both capacities are set") };
    Cache::with_options(options, ByBytes, BuildHasherDefault::default(), DefaultLifecycle::default())
}

/// Advances a response's age and TTL by `by`. Returns `None` if the entry has expired.
#[inline]
fn aged(reply: &GetReply, by: Duration) -> Option<GetReply> {
    let found = match &reply.found {
        None => None,
        Some(entry) => {
            let remaining_ttl = match entry.remaining_ttl {
                // The owner rounded the TTL up to milliseconds.
                Some(left) => Some(left.checked_sub(by).filter(|left| *left > Duration::from_millis(1))?),
                None => None,
            };
            Some(CacheEntry { age: entry.age + by, remaining_ttl, ..entry.clone() })
        }
    };
    Some(GetReply { node: reply.node.clone(), found })
}

fn copied(entry: &CacheEntry) -> CacheEntry {
    let (value, content_type) = (Bytes::copy_from_slice(&entry.value), entry.content_type.detached());
    CacheEntry { value, content_type, ..entry.clone() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::ManualClock;
    use crate::types::guard::without;

    /// Whether an entry read from one owner is still served after the next owner reports no writes.
    fn outlives_its_owner() -> bool {
        let (count, second) = (PartitionCount::new(1).unwrap(), Duration::from_secs(1));
        let kept = Arc::new(NearEntries::new((1 << 20, second), count, Arc::new(ManualClock::default())));
        let (partition, owner, key) = (PartitionId::new(0), NodeName::new("node-1").unwrap(), Bytes::from_static(b"k"));
        let upto = Version { epoch: Epoch::new(4), sequence: 9 };
        let heard = |epoch| {
            let (epoch, keys, usual) = (Epoch::new(epoch), Some(Vec::new()), Consistency::Eventual);
            kept.heard(partition, Time::ZERO, News { owner: &owner, epoch, upto, keys, usual });
        };
        heard(4);
        let reading = kept.begin(partition, &key);
        assert!(kept.keep(&reading, &key, &GetReply { node: owner.clone(), found: None }));
        heard(4);
        assert!(kept.get(&key).is_some());
        heard(5);
        kept.get(&key).is_some()
    }

    #[test]
    fn what_was_kept_of_one_owner_is_void_with_the_next() {
        assert!(!outlives_its_owner());
        let _off = without(&[Guard::NearEpoch]);
        assert!(outlives_its_owner(), "it is that rule that sees to it");
    }
}
