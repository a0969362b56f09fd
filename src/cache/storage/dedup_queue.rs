//! Compact storage for a partition's deduplication records: a queue in version order, with a hash index by request ID.
//!
//! A record stays in one slot, and the queue and the index hold 16-bit slot numbers. A record therefore takes 56 bytes
//! in all, and one that arrives out of order moves only numbers. `dedup` decides which records to keep.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::fast::FixedState;

use super::dedup_record::{DedupRecord, PackedRecord};
use crate::types::{RequestId, Time, Version};

/// The end of a hash chain. It is out of range for any queue.
const NONE: u16 = u16::MAX;
/// The queue is not shrunk below this many slots.
const MIN_SLOTS: usize = 64;
/// Most lookups are for a new ID. Sparse buckets let them end without loading a record.
const BUCKETS_PER_SLOT: usize = 2;

/// Holds fewer than 65,535 records, with distinct IDs.
#[derive(Debug)]
pub(super) struct DedupQueue {
    hasher: FixedState,
    slots: Vec<PackedRecord>,
    /// The slots in use, oldest version first.
    order: VecDeque<u16>,
    /// The other slots.
    vacant: Vec<u16>,
    /// The first slot of each hash chain. The length is a power of two.
    buckets: Vec<u16>,
    /// For each slot, the next one in its hash chain.
    chains: Vec<u16>,
}

impl DedupQueue {
    /// `seed` seeds the hash index. It does not affect the order of the records.
    pub(super) fn new(seed: u64) -> Self {
        Self::with_hasher(FixedState::with_seed(seed))
    }

    fn with_hasher(hasher: FixedState) -> Self {
        let (slots, order, vacant, chains) = Default::default();
        Self { hasher, slots, order, vacant, buckets: vec![NONE], chains }
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    #[inline]
    pub(super) fn get(&self, id: RequestId) -> Option<&PackedRecord> {
        self.find(id).map(|slot| &self.slots[usize::from(slot)])
    }

    /// The records from this position on, oldest first.
    pub(super) fn iter_from(&self, position: usize) -> impl Iterator<Item = DedupRecord> {
        self.order.range(position..).map(|slot| self.slots[usize::from(*slot)].unpack())
    }

    /// When the write with the oldest version was executed.
    pub(super) fn oldest_time(&self) -> Option<Time> {
        self.order.front().map(|slot| self.slots[usize::from(*slot)].at)
    }

    /// Adds a record whose ID is not in the queue.
    #[inline]
    pub(super) fn insert(&mut self, record: PackedRecord) {
        let (id, version) = (record.id, record.version());
        let slot = if let Some(slot) = self.vacant.pop() {
            self.slots[usize::from(slot)] = record;
            slot
        } else {
            self.slots.push(record);
            self.chains.push(NONE);
            (self.slots.len() - 1) as u16
        };
        self.link(id, slot);
        if self.order.back().is_none_or(|newest| self.version_in(*newest) <= version) {
            self.order.push_back(slot);
        } else {
            self.order.insert(self.order.partition_point(|other| self.version_in(*other) <= version), slot);
        }
        if self.buckets.len() < BUCKETS_PER_SLOT * self.slots.len() {
            self.rehash();
        }
    }

    pub(super) fn remove(&mut self, id: RequestId) {
        if let Some(slot) = self.find(id) {
            self.order.retain(|other| *other != slot);
            self.vacate(slot);
        }
    }

    /// Removes the record with the oldest version, and returns when its write was executed.
    #[inline]
    pub(super) fn pop_oldest(&mut self) -> Option<Time> {
        let slot = self.order.pop_front()?;
        self.vacate(slot);
        Some(self.slots[usize::from(slot)].at)
    }

    /// Releases memory if most slots are vacant.
    #[inline]
    pub(super) fn shrink(&mut self) {
        if self.slots.len() > MIN_SLOTS.max(4 * self.len()) {
            self.rebuild();
        }
    }

    #[cold]
    fn rebuild(&mut self) {
        let mut smaller = Self::with_hasher(self.hasher.clone());
        self.order.iter().for_each(|slot| smaller.insert(self.slots[usize::from(*slot)].clone()));
        *self = smaller;
    }

    fn version_in(&self, slot: u16) -> Version {
        self.slots[usize::from(slot)].version()
    }

    #[inline]
    fn bucket(&self, id: RequestId) -> usize {
        self.hasher.hash_one(id) as usize & (self.buckets.len() - 1)
    }

    #[inline]
    fn find(&self, id: RequestId) -> Option<u16> {
        let mut slot = self.buckets[self.bucket(id)];
        while self.slots.get(usize::from(slot))?.id != id {
            slot = self.chains[usize::from(slot)];
        }
        Some(slot)
    }

    #[inline]
    fn link(&mut self, id: RequestId, slot: u16) {
        let bucket = self.bucket(id);
        self.chains[usize::from(slot)] = std::mem::replace(&mut self.buckets[bucket], slot);
    }

    /// Takes a slot that has left `order` out of its hash chain, for reuse.
    #[inline]
    fn vacate(&mut self, slot: u16) {
        let (bucket, after) = (self.bucket(self.slots[usize::from(slot)].id), self.chains[usize::from(slot)]);
        let mut link = &mut self.buckets[bucket];
        while *link != slot {
            let next = usize::from(*link);
            link = &mut self.chains[next];
        }
        *link = after;
        self.vacant.push(slot);
    }

    #[cold]
    fn rehash(&mut self) {
        self.buckets = vec![NONE; (BUCKETS_PER_SLOT * self.slots.len()).next_power_of_two()];
        for position in 0..self.len() {
            let slot = self.order[position];
            self.link(self.slots[usize::from(slot)].id, slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::cache::storage::dedup_record::{DedupOutcome, ExecutedWrite};
    use crate::types::Epoch;

    /// A version whose numbers are small, or just fit the narrow form, or do not.
    fn any_version(rng: &mut SmallRng) -> Version {
        let epoch = Epoch::new([0, 1, 1, 1, 0xffff, 0x1_0000, u64::MAX][rng.random_range(0..7)]);
        Version { epoch, sequence: [0, 0, 0xffff_fffe, u64::MAX - 3][rng.random_range(0..4)] + rng.random_range(0..4) }
    }

    #[test]
    fn the_queue_behaves_as_a_sorted_list() {
        for seed in 0..4 {
            let (mut rng, mut queue) = (SmallRng::seed_from_u64(seed), DedupQueue::new(seed));
            let (mut model, mut has_shrunk) = (Vec::<DedupRecord>::new(), false);
            for step in 0..1500 {
                let id = RequestId::from_u128(rng.random_range(0..300) << (seed * 35));
                let position = model.iter().position(|record| record.executed.id == id);
                assert_eq!(queue.get(id).map(PackedRecord::unpack), position.map(|position| model[position]));
                // Phases of growth alternate with phases of expiry.
                if step % 500 >= 300 && rng.random_bool(0.9) {
                    assert_eq!(queue.pop_oldest(), (!model.is_empty()).then(|| model.remove(0).at));
                    let slots_before = queue.slots.len();
                    queue.shrink();
                    has_shrunk |= queue.slots.len() < slots_before;
                } else if let Some(position) = position {
                    queue.remove(id);
                    model.remove(position);
                } else {
                    let outcome = [
                        DedupOutcome::Stored { created: rng.random() },
                        DedupOutcome::Deleted { existed: rng.random() },
                        DedupOutcome::Lifetime,
                        DedupOutcome::Incremented(rng.random()),
                        DedupOutcome::Nothing { entry: None },
                        DedupOutcome::Nothing { entry: Some(any_version(&mut rng)) },
                    ][rng.random_range(0..6)];
                    let executed = ExecutedWrite { id, fingerprint: rng.random(), outcome };
                    let record = DedupRecord { version: any_version(&mut rng), at: Time::from_nanos(step), executed };
                    queue.insert(PackedRecord::of(record));
                    model.insert(model.partition_point(|other| other.version <= record.version), record);
                }
                assert_eq!(Vec::from_iter(queue.iter_from(0)), model, "seed {seed}, step {step}");
                assert_eq!(queue.oldest_time(), model.first().map(|record| record.at));
            }
            assert!(has_shrunk, "seed {seed}");
        }
    }
}
