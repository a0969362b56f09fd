//! The index and the eviction order of a partition's entries. Start at `EntryTable::next_unused`.
//!
//! The policy is a variant of S3-FIFO with two queues. A new entry joins the *probation* queue. When it reaches the
//! front, it is evicted unless it was used meanwhile, in which case it moves to the *protected* queue. That queue gives
//! up entries only when it is *aged*. `budget` decides for the whole node which queue of which partition is next. A key
//! that returns soon after its eviction skips probation.
//!
//! The table is not a library cache, because those fill their protected queue with whatever comes first, lose their
//! order when they shrink, and do not report which entries were read.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32};

use super::segment_log::RecordLocation;
use crate::cache::model::hashing::KeyDigest;

/// Steps of aging in which the protected queue turns once, whatever its size. The entries of all partitions therefore
/// have the same time for their next use.
const AGING_STEPS_PER_TURN: u64 = 128;
/// Uses counted per entry. Each lets it pass the front of a queue once.
pub(super) const MAX_USES: u8 = 2;
/// Set in `Slot::state` while the entry is in the protected queue.
const IS_PROTECTED: u8 = 0x80;
/// An entry that was not read for this many read periods counts as new when it is read again.
const UNREAD_PERIODS_MAX: u32 = 64;
/// The tables keep room for at least this many entries.
const MIN_SLOTS: usize = 16;
/// The end of a queue or hash chain. It is out of range for any table.
const NONE: u32 = u32::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueKind {
    Probation,
    Protected,
}

/// The position of an entry in the table. It is valid until any entry is removed.
pub(super) type SlotIndex = u32;

struct Slot {
    /// The fields of the entry's `KeyDigest`, which as one field would be padded.
    hash: u32,
    tag: u16,
    location: RecordLocation,
    /// The next slot in the same hash bucket.
    chain: u32,
    older: u32,
    newer: u32,
    /// The read period in which the entry was last read; 0 if never.
    read_in: AtomicU32,
    /// The number of periods in which the entry was read, since its last long pause. Saturates.
    periods_read: AtomicU8,
    /// The number of uses, and `IS_PROTECTED`.
    state: AtomicU8,
}

const _: () = assert!(size_of::<Slot>() == 32, "each entry has a slot, so its size shows in resident memory");

/// A doubly linked list of slots.
struct Queue {
    oldest: u32,
    newest: u32,
    weight: u64,
}

impl Queue {
    const EMPTY: Self = Self { oldest: NONE, newest: NONE, weight: 0 };
}

/// A key that was evicted from probation.
#[derive(Clone, Copy, Default)]
struct Ghost {
    fingerprint: u32,
    /// The value of `EntryTable::evictions` at the time.
    evicted_at: u32,
}

/// Maps key digests to record locations. Reads need only a shared reference.
pub(super) struct EntryTable {
    /// Has no gaps: the last slot takes the place of a removed one, so that memory can be released at any time.
    slots: Vec<Slot>,
    /// The first slot of each hash chain. The length is a power of two.
    buckets: Vec<u32>,
    /// Indexed by `QueueKind`.
    queues: [Queue; 2],
    /// The most recently evicted key of each bucket. Empty until the first eviction.
    ghosts: Vec<Ghost>,
    /// Wrapping count of evictions from probation.
    evictions: u32,
    /// The weight that aging may still move past the front of the protected queue.
    aging_credit: u64,
    /// The current *read period*. Each query for recently read entries starts a new one.
    period: AtomicU32,
    /// The last period in which any entry was read.
    last_read_in: AtomicU32,
}

impl EntryTable {
    pub(super) fn new() -> Self {
        Self {
            slots: Vec::new(),
            buckets: vec![NONE; MIN_SLOTS],
            queues: [Queue::EMPTY; 2],
            ghosts: Vec::new(),
            evictions: 0,
            aging_credit: 0,
            period: AtomicU32::new(1),
            last_read_in: AtomicU32::new(0),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn weight(&self) -> u64 {
        self.queues[0].weight + self.queues[1].weight
    }

    pub(super) fn protected_weight(&self) -> u64 {
        self.queues[QueueKind::Protected as usize].weight
    }

    /// Passes the entries whose keys have this hash to `select`, until that returns a result.
    #[inline(always)]
    pub(super) fn find_map<T>(&self, hash: u32, select: impl Fn(SlotIndex, RecordLocation) -> Option<T>) -> Option<T> {
        let mut index = self.buckets[self.bucket(hash)];
        loop {
            let slot = self.slots.get(index as usize)?;
            if slot.hash == hash
                && let Some(found) = select(index, slot.location)
            {
                return Some(found);
            }

            index = slot.chain;
        }
    }

    /// The first slot that `find_map` would look at. It is out of range if there is none.
    pub(super) fn chain_start(&self, hash: u32) -> SlotIndex {
        self.buckets[self.bucket(hash)]
    }

    /// The next slot in the chain, unless this one has the hash.
    pub(super) fn chain_step(&self, index: SlotIndex, hash: u32) -> SlotIndex {
        let step = |slot: &Slot| std::hint::select_unpredictable(slot.hash == hash, index, slot.chain);
        self.slots.get(index as usize).map_or(NONE, step)
    }

    /// Finds the entry with this digest.
    pub(super) fn find(&self, digest: KeyDigest) -> Option<(SlotIndex, RecordLocation)> {
        self.find_map(digest.hash, |index, location| (self.digest(index) == digest).then_some((index, location)))
    }

    pub(super) fn digest(&self, index: SlotIndex) -> KeyDigest {
        self.slots[index as usize].digest()
    }

    pub(super) fn location(&self, index: SlotIndex) -> RecordLocation {
        self.slots[index as usize].location
    }

    pub(super) fn uses(&self, index: SlotIndex) -> u8 {
        self.slots[index as usize].uses()
    }

    /// Sets a count that was taken elsewhere. It may exceed `MAX_USES`.
    pub(super) fn set_uses(&mut self, index: SlotIndex, uses: u8) {
        let state = self.slots[index as usize].state.get_mut();
        *state = *state & IS_PROTECTED | uses & !IS_PROTECTED;
    }

    /// Counts a write to an existing entry.
    pub(super) fn count_use(&self, index: SlotIndex) {
        self.slots[index as usize].count_use();
    }

    /// Counts a read, which is also a use.
    #[inline]
    pub(super) fn count_read(&self, index: SlotIndex) {
        let slot = &self.slots[index as usize];
        slot.count_use();

        let period = self.period.load(Relaxed);
        let previous = slot.read_in.load(Relaxed);
        if previous != period {
            let is_new = period.wrapping_sub(previous) > UNREAD_PERIODS_MAX;
            let periods_read = if is_new { 0 } else { slot.periods_read.load(Relaxed) };
            slot.periods_read.store(periods_read.saturating_add(1), Relaxed);
            slot.read_in.store(period, Relaxed);
            self.last_read_in.store(period, Relaxed);
        }
    }

    /// Adds an entry for a key that has none, and returns the entry's digest. Evicts nothing.
    pub(super) fn add(&mut self, key_digest: KeyDigest, location: RecordLocation) -> KeyDigest {
        let kind = if self.was_evicted_recently(key_digest) { QueueKind::Protected } else { QueueKind::Probation };
        let mut candidates = (0..=u16::MAX).map(|bits| KeyDigest { tag: key_digest.tag ^ bits, ..key_digest });
        let digest @ KeyDigest { hash, tag } = candidates.find(|free| self.find(*free).is_none()).unwrap_or(key_digest);

        if self.len() == self.slots.capacity() {
            // Doubling would exceed the overhead that an entry's weight allows for.
            self.slots.reserve_exact(self.len() / 4 + MIN_SLOTS);
        }

        let index = self.len() as u32;
        let bucket = self.bucket(hash);
        let chain = std::mem::replace(&mut self.buckets[bucket], index);
        let (read_in, periods_read, state) = Default::default();

        self.slots.push(Slot { hash, tag, location, chain, older: NONE, newer: NONE, read_in, periods_read, state });
        self.enqueue(index, kind);

        if self.len() > self.buckets.len() {
            self.rehash();
        }

        digest
    }

    /// Returns the oldest unused entry in probation, and protects the used entries before it, `spared` included.
    /// Returns `None` if there is none, or as soon as the protected entries weigh more than `protected_max`.
    pub(super) fn next_unused(&mut self, protected_max: u64, spared: Option<KeyDigest>) -> Option<SlotIndex> {
        while self.protected_weight() <= protected_max {
            let index = self.queues[QueueKind::Probation as usize].oldest;
            if self.slots.get(index as usize)?.is_evictable(spared) {
                return Some(index);
            }

            self.spend_use(index);
        }

        None
    }

    /// Lets `next_aged` pass over a further part of the protected queue.
    pub(super) fn begin_aging_step(&mut self) {
        let weight = self.protected_weight();
        self.aging_credit = weight.min(self.aging_credit + weight.div_ceil(AGING_STEPS_PER_TURN));
    }

    /// Returns the next protected entry in this step of aging that has no uses left. The others each lose one.
    pub(super) fn next_aged(&mut self, spared: Option<KeyDigest>) -> Option<SlotIndex> {
        loop {
            let index = self.queues[QueueKind::Protected as usize].oldest;
            let slot = self.slots.get(index as usize)?;
            self.aging_credit = self.aging_credit.checked_sub(slot.location.weight())?;
            if slot.is_evictable(spared) {
                return Some(index);
            }

            self.spend_use(index);
        }
    }

    /// Moves an entry to the back of the protected queue, at the cost of one use.
    fn spend_use(&mut self, index: SlotIndex) {
        self.set_uses(index, self.uses(index).saturating_sub(1));
        self.dequeue(index);
        self.enqueue(index, QueueKind::Protected);
    }

    /// Like `remove`, but notices if the key returns soon.
    pub(super) fn evict(&mut self, index: SlotIndex) -> RecordLocation {
        if self.slots[index as usize].kind() == QueueKind::Probation {
            self.remember_evicted(self.digest(index));
        }

        self.remove(index)
    }

    /// Releases table memory that far exceeds what the entries need.
    pub(super) fn shrink(&mut self) {
        let len = self.len();
        if self.slots.capacity() > len + len / 2 + 2 * MIN_SLOTS {
            self.slots.shrink_to(len + len / 8);
        }

        if self.buckets.len() > 3 * len.max(MIN_SLOTS) {
            self.rehash();
        }
    }

    /// All digests, in no particular order.
    pub(super) fn digests(&self) -> Vec<KeyDigest> {
        self.slots.iter().map(Slot::digest).collect()
    }

    /// All digests, the entries most worth keeping first: by uses, then protected before probation, then newest first.
    pub(super) fn digests_by_priority(&self) -> Vec<KeyDigest> {
        let mut by_uses: [Vec<KeyDigest>; MAX_USES as usize + 1] = Default::default();
        for queue in self.queues.iter().rev() {
            let mut index = queue.newest;
            while let Some(slot) = self.slots.get(index as usize) {
                by_uses[usize::from(MAX_USES.saturating_sub(slot.uses()))].push(slot.digest());
                index = slot.older;
            }
        }

        by_uses.concat()
    }

    /// Starts a new read period and returns its number.
    pub(super) fn start_read_period(&self) -> u32 {
        self.period.fetch_add(1, Relaxed).wrapping_add(1)
    }

    /// The entries at these positions, between 0 and the length, that were read in `period` or later.
    pub(super) fn read_since(
        &self,
        period: u32,
        positions: std::ops::Range<usize>,
    ) -> impl Iterator<Item = RecordLocation> {
        let period = period.max(1);
        let end = if self.last_read_in.load(Relaxed) < period { 0 } else { positions.end.min(self.len()) };
        let slots = self.slots.get(positions.start..end).unwrap_or_default();

        slots.iter().filter(move |slot| slot.read_in.load(Relaxed) >= period).map(|slot| slot.location)
    }

    /// The entries whose reads may have begun within the last `periods` read periods, including the current one. Empty
    /// if no period was ever started.
    pub(super) fn newly_read(&self, periods: u8) -> impl Iterator<Item = RecordLocation> {
        let current = self.period.load(Relaxed);
        let first = current.saturating_sub(periods.into()) + 1;
        let slots = if current == 1 || self.last_read_in.load(Relaxed) < first { &[] } else { &self.slots[..] };
        let is_new =
            move |slot: &&Slot| slot.read_in.load(Relaxed) >= first && slot.periods_read.load(Relaxed) <= periods;

        slots.iter().filter(is_new).map(|slot| slot.location)
    }

    fn bucket(&self, hash: u32) -> usize {
        hash as usize & (self.buckets.len() - 1)
    }

    /// Points an entry at another record, and returns its previous location. Does not count as a use.
    pub(super) fn relocate(&mut self, index: SlotIndex, location: RecordLocation) -> RecordLocation {
        let slot = &mut self.slots[index as usize];
        let queue = &mut self.queues[slot.kind() as usize];
        queue.weight = queue.weight - slot.location.weight() + location.weight();

        std::mem::replace(&mut slot.location, location)
    }

    pub(super) fn remove(&mut self, index: SlotIndex) -> RecordLocation {
        self.dequeue(index);
        self.redirect_chain(index, self.slots[index as usize].chain);

        let last = self.len() as u32 - 1;
        if index != last {
            self.redirect_chain(last, index);
            let Slot { older, newer, .. } = self.slots[last as usize];
            let kind = self.slots[last as usize].kind();

            self.join(kind, older, index);
            self.join(kind, index, newer);
        }

        self.slots.swap_remove(index as usize).location
    }

    /// Makes the hash chain's link to slot `from` point to `to`.
    fn redirect_chain(&mut self, from: u32, to: u32) {
        let bucket = self.bucket(self.slots[from as usize].hash);
        let mut link = &mut self.buckets[bucket];
        while *link != from {
            let next = *link as usize;
            link = &mut self.slots[next].chain;
        }

        *link = to;
    }

    /// Makes two slots neighbours in a queue. `NONE` stands for the queue's end.
    fn join(&mut self, kind: QueueKind, older: u32, newer: u32) {
        let queue = &mut self.queues[kind as usize];
        *self.slots.get_mut(older as usize).map_or(&mut queue.oldest, |slot| &mut slot.newer) = newer;
        *self.slots.get_mut(newer as usize).map_or(&mut queue.newest, |slot| &mut slot.older) = older;
    }

    fn enqueue(&mut self, index: u32, kind: QueueKind) {
        self.join(kind, self.queues[kind as usize].newest, index);
        self.join(kind, index, NONE);

        let slot = &mut self.slots[index as usize];
        *slot.state.get_mut() = slot.uses() | if kind == QueueKind::Protected { IS_PROTECTED } else { 0 };
        self.queues[kind as usize].weight += slot.location.weight();
    }

    fn dequeue(&mut self, index: u32) {
        let Slot { older, newer, location, .. } = self.slots[index as usize];
        let kind = self.slots[index as usize].kind();
        self.join(kind, older, newer);
        self.queues[kind as usize].weight -= location.weight();
    }

    /// Sizes the buckets for the current entries. Forgets the evicted keys.
    fn rehash(&mut self) {
        self.buckets = vec![NONE; self.len().max(MIN_SLOTS).next_power_of_two()];
        self.ghosts = Vec::new();

        for index in 0..self.len() {
            let bucket = self.bucket(self.slots[index].hash);
            self.slots[index].chain = std::mem::replace(&mut self.buckets[bucket], index as u32);
        }
    }

    fn remember_evicted(&mut self, digest: KeyDigest) {
        self.ghosts.resize(self.buckets.len(), Ghost::default());
        self.evictions = self.evictions.wrapping_add(1);

        let bucket = self.bucket(digest.hash);
        self.ghosts[bucket] = Ghost { fingerprint: digest.fingerprint(), evicted_at: self.evictions };
    }

    /// Once the protected queue is nearly full, only a key that returns quickly may displace its entries. Otherwise a
    /// loop over more keys than fit would keep replacing them before their next use.
    fn was_evicted_recently(&self, digest: KeyDigest) -> bool {
        let is_protected_full = self.queues[QueueKind::Probation as usize].weight < self.weight() / 8;
        let max_evictions = if is_protected_full { self.len() / 3 } else { self.len() };
        self.ghosts.get(self.bucket(digest.hash)).is_some_and(|ghost| {
            let evictions_since = self.evictions.wrapping_sub(ghost.evicted_at) as usize;
            ghost.fingerprint == digest.fingerprint() && evictions_since <= max_evictions
        })
    }
}

impl Slot {
    fn digest(&self) -> KeyDigest {
        KeyDigest { hash: self.hash, tag: self.tag }
    }

    fn kind(&self) -> QueueKind {
        if self.state.load(Relaxed) & IS_PROTECTED == 0 { QueueKind::Probation } else { QueueKind::Protected }
    }

    fn uses(&self) -> u8 {
        self.state.load(Relaxed) & !IS_PROTECTED
    }

    fn is_evictable(&self, spared: Option<KeyDigest>) -> bool {
        self.uses() == 0 && Some(self.digest()) != spared
    }

    /// Concurrent uses may count as one. A frequently read entry is not written to, so its readers do not contend.
    fn count_use(&self) {
        let state = self.state.load(Relaxed);
        if state & !IS_PROTECTED < MAX_USES {
            self.state.store(state + 1, Relaxed);
        }
    }
}
