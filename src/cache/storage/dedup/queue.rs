//! Compact storage for a partition's deduplication records: a queue in version order, with a hash index by request ID.
//!
//! Only an owner looks up records, so the index is built at the first lookup, and a replica just appends. A record takes
//! 48 bytes, and 16 more in the index. `DedupTable` decides which to keep.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::sync::OnceLock;

use foldhash::fast::FixedState;

use super::record::PackedRecord;
use crate::types::{RequestId, Time, Version};

/// The queue is not shrunk below this many records.
const MIN_CAPACITY: usize = 64;
/// Most lookups are for a new ID. Sparse buckets let them end without loading a link.
const BUCKETS_PER_RECORD: usize = 2;

#[derive(Debug)]
pub(super) struct DedupQueue {
    hasher: FixedState,
    /// Oldest version first.
    records: VecDeque<PackedRecord>,
    index: OnceLock<IdIndex>,
}

/// Hash chains that lead from newer records to older ones. Records are numbered in order, and a chain ends at a number
/// that has left the queue, so dropping the oldest record changes no chain.
#[derive(Debug)]
struct IdIndex {
    /// The number of the oldest record. Never zero, which marks an unused bucket.
    first_number: u32,
    /// The number of each chain's newest record. The length is a power of two.
    buckets: Vec<u32>,
    /// One for each record, in the same order.
    links: VecDeque<ChainLink>,
}

#[derive(Debug, Clone, Copy)]
struct ChainLink {
    /// The top bits of the ID's hash, which spare most comparisons with the record.
    tag: u16,
    /// How much older the chain's next record is.
    distance: u32,
}

impl IdIndex {
    fn bucket(&self, hash: u64) -> usize {
        hash as usize & (self.buckets.len() - 1)
    }

    fn next_number(&self) -> u32 {
        self.first_number + self.links.len() as u32
    }

    fn is_full(&self) -> bool {
        BUCKETS_PER_RECORD * self.links.len() >= self.buckets.len() || self.next_number() == u32::MAX
    }

    fn push(&mut self, hash: u64) {
        let bucket = self.bucket(hash);
        let number = self.next_number();
        let distance = number - std::mem::replace(&mut self.buckets[bucket], number);

        self.links.push_back(ChainLink { tag: tag_of(hash), distance });
    }
}

fn tag_of(hash: u64) -> u16 {
    (hash >> 48) as u16
}

impl DedupQueue {
    /// `seed` seeds the hash index. It does not affect the order of the records.
    pub(super) fn new(seed: u64) -> Self {
        Self { hasher: FixedState::with_seed(seed), records: VecDeque::new(), index: OnceLock::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// The newest record with this ID.
    #[inline]
    pub(super) fn get(&self, id: RequestId) -> Option<&PackedRecord> {
        let index = self.index.get_or_init(|| self.build_index());
        let hash = self.hasher.hash_one(id);
        let mut position = index.buckets[index.bucket(hash)].checked_sub(index.first_number)? as usize;

        loop {
            let ChainLink { tag, distance } = index.links[position];
            if tag == tag_of(hash) && self.records[position].id == id {
                return Some(&self.records[position]);
            }

            position = position.checked_sub(distance as usize)?;
        }
    }

    /// Reads the ID's bucket and first link. Does not branch on their content, so that several calls can overlap.
    pub(super) fn sample(&self, id: RequestId) -> Option<u16> {
        let index = self.index.get()?;
        let position = index.buckets[index.bucket(self.hasher.hash_one(id))].saturating_sub(index.first_number);
        Some(index.links.get(position as usize)?.tag)
    }

    /// Whether the queue has this very write. Needs no index.
    #[inline]
    pub(super) fn contains(&self, id: RequestId, version: Version) -> bool {
        let up_to_version = self.records.range(..self.position_after(version)).rev();
        up_to_version.take_while(|record| record.version() == version).any(|record| record.id == id)
    }

    /// Up to `max_records` of the newest records, oldest first, and when the newest of the others was executed.
    pub(super) fn newest(&self, max_records: usize) -> (VecDeque<PackedRecord>, Option<Time>) {
        let skipped = self.len().saturating_sub(max_records);
        let skipped_until = skipped.checked_sub(1).map(|position| self.records[position].at);

        (self.records.range(skipped..).cloned().collect(), skipped_until)
    }

    pub(super) fn oldest_version(&self) -> Option<Version> {
        self.records.front().map(PackedRecord::version)
    }

    /// When the write with the oldest version was executed.
    pub(super) fn oldest_time(&self) -> Option<Time> {
        self.records.front().map(|record| record.at)
    }

    #[inline]
    pub(super) fn insert(&mut self, record: PackedRecord) {
        let position = self.position_after(record.version());
        if position < self.len() {
            self.drop_index();
            return self.records.insert(position, record);
        }

        match self.index.get_mut() {
            Some(index) if index.is_full() => self.drop_index(),
            Some(index) => index.push(self.hasher.hash_one(record.id)),
            None => {}
        }

        self.records.push_back(record);
    }

    /// Removes the record with the oldest version, and returns when its write was executed.
    #[inline]
    pub(super) fn pop_oldest(&mut self) -> Option<Time> {
        let oldest = self.records.pop_front()?;

        if let Some(index) = self.index.get_mut() {
            index.links.pop_front();
            index.first_number += 1;
        }

        Some(oldest.at)
    }

    /// Releases memory if most of it is unused.
    #[inline]
    pub(super) fn shrink(&mut self) {
        if self.records.capacity() > MIN_CAPACITY.max(4 * self.len()) {
            // With any other capacity, doubling would overshoot the limit on records.
            self.records.shrink_to(self.len().next_power_of_two());
            self.drop_index();
        }
    }

    /// Frees the index until the next lookup.
    #[cold]
    pub(super) fn drop_index(&mut self) {
        self.index.take();
    }

    #[inline(always)]
    fn position_after(&self, version: Version) -> usize {
        match self.records.back() {
            Some(newest) if newest.version() > version => {
                self.records.partition_point(|other| other.version() <= version)
            }
            _ => self.len(),
        }
    }

    #[cold]
    fn build_index(&self) -> IdIndex {
        let capacity = self.len().next_power_of_two();
        let buckets = vec![0; BUCKETS_PER_RECORD * capacity];
        let mut index = IdIndex { first_number: 1, buckets, links: VecDeque::with_capacity(capacity) };

        self.records.iter().for_each(|record| index.push(self.hasher.hash_one(record.id)));
        index
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::cache::storage::dedup::{DedupOutcome, DedupRecord, ExecutedWrite};
    use crate::types::Epoch;

    /// A version whose numbers are small, or just fit the narrow form, or do not.
    fn any_version(rng: &mut SmallRng) -> Version {
        let epoch = Epoch::new([0, 1, 1, 0x8001, 0xffff_ffff, 1 << 32, u64::MAX][rng.random_range(0..7)]);
        Version { epoch, sequence: [0, 0, 0xffff_fffe, u64::MAX - 3][rng.random_range(0..4)] + rng.random_range(0..4) }
    }

    #[test]
    fn the_queue_behaves_as_a_sorted_list() {
        for seed in 0..4 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut queue = DedupQueue::new(seed);
            let mut model = Vec::<DedupRecord>::new();
            let mut has_shrunk = false;

            for step in 0..1500 {
                let id = RequestId::from_u128(rng.random_range(0..300) << (seed * 35));
                let position = model.iter().rposition(|record| record.executed.id == id);
                assert_eq!(queue.get(id).map(PackedRecord::unpack), position.map(|position| model[position]));

                // Phases of growth alternate with phases of expiry.
                if step % 500 >= 250 && rng.random_bool(0.9) {
                    assert_eq!(queue.pop_oldest(), (!model.is_empty()).then(|| model.remove(0).at));
                    let capacity_before = queue.records.capacity();
                    queue.shrink();
                    has_shrunk |= queue.records.capacity() < capacity_before;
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
                    let is_same = |other: &DedupRecord| (other.executed.id, other.version) == (id, record.version);
                    assert_eq!(queue.contains(id, record.version), model.iter().any(is_same));

                    queue.insert(PackedRecord::of(record));
                    assert!(queue.contains(id, record.version));

                    model.insert(model.partition_point(|other| other.version <= record.version), record);
                }

                assert_eq!(
                    Vec::from_iter(queue.newest(usize::MAX).0.iter().map(PackedRecord::unpack)),
                    model,
                    "seed {seed}, step {step}"
                );
                assert_eq!(queue.oldest_time(), model.first().map(|record| record.at));
            }

            assert!(has_shrunk, "seed {seed}");
        }
    }

    #[test]
    fn an_owner_finds_exactly_its_retained_records_even_when_their_numbers_run_out() {
        const RETAINED: u64 = 128;

        let mut queue = DedupQueue::new(1);
        let id = |sequence: u64| RequestId::from_u128(sequence.into());
        let buckets = vec![0; BUCKETS_PER_RECORD * RETAINED as usize];
        let links = VecDeque::new();

        queue.index = IdIndex { first_number: u32::MAX - 300, buckets, links }.into();

        for sequence in 0..600 {
            if sequence >= RETAINED {
                queue.pop_oldest();
            }

            let executed = ExecutedWrite { id: id(sequence), fingerprint: 0, outcome: DedupOutcome::Lifetime };
            let version = Version { epoch: Epoch::new(1), sequence };
            queue.insert(PackedRecord::of(DedupRecord { version, at: Time::ZERO, executed }));
            assert_eq!(queue.index.get().is_none(), sequence == 300, "the index is rebuilt only once");

            let found = (0..600).filter_map(|other| queue.get(id(other))).map(|record| record.version().sequence);
            assert!(found.eq(sequence.saturating_sub(RETAINED - 1)..=sequence), "{sequence}");
        }
    }
}
