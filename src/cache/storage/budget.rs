//! Divides a node's memory limit among its partitions, and chooses the one that evicts next. Start at
//! `MemoryBudget::next_eviction`.
//!
//! Each partition has a capacity. Capacities, reserved memory and free memory always sum to the limit. A growing
//! partition takes free memory. When none is left, the queues of all partitions (see `entry_table`) act like one pair:
//! the oldest unused entries of the node are evicted, and protected entries are aged only while they exceed their share
//! of the node. No partition is entitled to any capacity.
//!
//! Only a write chooses among all entries. A copy of entries that are stored elsewhere must not displace those that the
//! node owns; see `Purpose`.
//!
//! The sweeper releases unused capacity. Memory for anything other than entries is reserved, at the expense of entries.
//! This module only decides; the store performs the evictions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::cache::model::item::WrittenAt;
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Time};

/// Free memory moves in steps of this fraction (1/n) of an equal share, so that it moves rarely.
const STEPS_PER_SHARE: u64 = 8;
/// Memory that needs evictions moves in smaller steps, because a write waits for them.
const EVICTION_STEPS_PER_STEP: u64 = 16;
const EVICTION_STEP_BYTES_MAX: u64 = 64 * 1024;
/// New entries are guaranteed this fraction (1/n) of the memory for entries.
const PROBATION_DIVISOR: u64 = 10;
/// Ages and sizes that differ by less than this fraction (1/n) count as equal. A partition can then evict its own
/// entries for most writes, without locking the budget.
const TOLERANCE_DIVISOR: u32 = 4;
/// The other partitions that are compared for one eviction, so that its cost does not grow with their number.
const SAMPLED_PARTITIONS: usize = 8;

/// The unused entries that a partition may evict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) struct EvictionBounds {
    /// Only those written up to this time.
    pub(in crate::cache) written_until: WrittenAt,
    /// Only while its protected entries weigh no more than this.
    pub(in crate::cache) protected_max: u64,
}

/// A step towards freeing memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) enum Eviction {
    Unused(PartitionId, EvictionBounds),
    Aging(PartitionId),
    /// Takes back the capacity that a partition does not use.
    Trim(PartitionId),
}

/// The reason that memory is needed. It decides which entries may be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) enum Purpose {
    /// A new value, at the owner or a replica. Any entry may be evicted.
    Write,
    /// An entry of a full sync, a refill, a repair or a file, or the reservation. Replicated entries are evicted first.
    /// Owned ones are evicted only for the reservation or for other owned entries.
    Copy,
    /// A part of the reservation that may exceed the limit until writes need room. Only replicated entries are evicted.
    Optional,
}

/// A replica that the node is about to own.
#[derive(Debug, Clone, Copy)]
struct Expectation {
    bytes: u64,
    until: Time,
}

/// The partition that needs memory.
#[derive(Debug, Clone, Copy)]
pub(in crate::cache) struct Requester {
    pub(in crate::cache) partition: PartitionId,
    pub(in crate::cache) has_probation_entries: bool,
    /// The weight of the entry that is being replaced, which cannot be evicted.
    pub(in crate::cache) spared_weight: u64,
}

/// A partition's capacity, and its content as last reported.
#[derive(Debug)]
struct PartitionShare {
    capacity: u64,
    /// The part of the capacity that no entry uses.
    slack: u64,
    protected: u64,
    is_owned: bool,
    /// The partition has no owner, so this replica may be the one that takes over.
    is_vacant: bool,
    /// When its oldest unused entry was written. An outdated value is too early, and is corrected when it is tried.
    oldest_unused: WrittenAt,
}

impl PartitionShare {
    fn unprotected(&self) -> u64 {
        self.capacity.saturating_sub(self.protected)
    }

    fn tolerance(&self) -> u64 {
        self.unprotected() / u64::from(TOLERANCE_DIVISOR)
    }
}

/// The division of the memory limit. All amounts are in bytes.
#[derive(Debug)]
pub(in crate::cache) struct MemoryBudget {
    limit_bytes: u64,
    free: u64,
    /// Memory used by anything other than entries.
    reserved: u64,
    /// The protected weight of all shares.
    protected: u64,
    /// The slack of all shares.
    slack: u64,
    shares: BTreeMap<PartitionId, PartitionShare>,
    /// Apart from the shares, because loading a replica replaces its share.
    expected: BTreeMap<PartitionId, Expectation>,
    aged_last: PartitionId,
    sampled_last: PartitionId,
}

impl MemoryBudget {
    pub(in crate::cache) fn new(limit_bytes: u64) -> Self {
        Self {
            limit_bytes,
            free: limit_bytes,
            reserved: 0,
            protected: 0,
            slack: 0,
            shares: BTreeMap::new(),
            expected: BTreeMap::new(),
            aged_last: PartitionId::new(0),
            sampled_last: PartitionId::new(0),
        }
    }

    /// Registers a partition with zero capacity.
    pub(in crate::cache) fn add(&mut self, partition: PartitionId) {
        self.remove(partition);
        self.shares.insert(
            partition,
            PartitionShare {
                capacity: 0,
                slack: 0,
                protected: 0,
                is_owned: false,
                is_vacant: false,
                oldest_unused: WrittenAt::EARLIEST,
            },
        );
    }

    pub(in crate::cache) fn set_owned(&mut self, partition: PartitionId, is_owned: bool) {
        if is_owned {
            self.expected.remove(&partition);
        }

        if let Some(share) = self.shares.get_mut(&partition) {
            share.is_owned = is_owned;
        }
    }

    /// Treats a replica, which will grow to `bytes`, as owned until it is or until this time.
    pub(in crate::cache) fn expect(&mut self, partition: PartitionId, bytes: u64, until: Time) {
        self.expected.insert(partition, Expectation { bytes, until });
    }

    pub(in crate::cache) fn cancel_expectation(&mut self, partition: PartitionId) {
        self.expected.remove(&partition);
    }

    pub(in crate::cache) fn expected_bytes(&self, partition: PartitionId) -> u64 {
        self.expected.get(&partition).map_or(0, |expectation| expectation.bytes)
    }

    pub(in crate::cache) fn set_vacant(&mut self, partitions: &BTreeSet<PartitionId>) {
        for (id, share) in &mut self.shares {
            share.is_vacant = partitions.contains(id);
        }
    }

    pub(in crate::cache) fn is_expected(&self, partition: PartitionId, now: Time) -> bool {
        self.expected.get(&partition).is_some_and(|expectation| now < expectation.until)
    }

    /// Whether the partition is owned, expected or vacant.
    pub(in crate::cache) fn is_owned(&self, partition: PartitionId, now: Time) -> bool {
        self.shares.get(&partition).is_some_and(|share| counts_as_owned(&self.expected, partition, share, now))
    }

    /// Removes a partition and frees its capacity.
    pub(in crate::cache) fn remove(&mut self, partition: PartitionId) {
        if let Some(share) = self.shares.remove(&partition) {
            self.free += share.capacity;
            self.protected -= share.protected;
            self.slack -= share.slack;
        }
    }

    /// A quantum of free memory: an eighth of an equal share.
    pub(in crate::cache) fn step(&self) -> u64 {
        (self.limit_bytes / (self.shares.len().max(1) as u64) / STEPS_PER_SHARE).max(1)
    }

    /// The memory that one partition frees for another at a time.
    pub(in crate::cache) fn eviction_step(&self) -> u64 {
        (self.step() / EVICTION_STEPS_PER_STEP).clamp(1, EVICTION_STEP_BYTES_MAX)
    }

    /// Unassigned memory.
    pub(in crate::cache) fn free(&self) -> u64 {
        self.free
    }

    /// Unassigned memory, and capacity that its partition did not use when it last reported.
    pub(in crate::cache) fn unused(&self) -> u64 {
        self.free + self.slack
    }

    pub(in crate::cache) fn reserved(&self) -> u64 {
        self.reserved
    }

    /// Memory available to all partitions together.
    pub(in crate::cache) fn for_entries(&self) -> u64 {
        self.limit_bytes - self.reserved
    }

    /// Changes a partition's capacity as far as free memory allows, and returns the result. Also records the weight of
    /// all its entries, and of the protected ones.
    pub(in crate::cache) fn resize(&mut self, partition: PartitionId, wanted: u64, weight: u64, protected: u64) -> u64 {
        let Some(share) = self.shares.get_mut(&partition) else { return 0 };

        self.protected = self.protected - share.protected + protected;
        share.protected = protected;

        let available = self.free + share.capacity;
        share.capacity = wanted.min(available);
        self.free = available - share.capacity;

        self.slack -= share.slack;
        share.slack = share.capacity.saturating_sub(weight);
        self.slack += share.slack;

        share.capacity
    }

    pub(in crate::cache) fn record_oldest_unused(&mut self, partition: PartitionId, written: WrittenAt) {
        if let Some(share) = self.shares.get_mut(&partition) {
            share.oldest_unused = written;
        }
    }

    /// Sets the reservation, capped at half the limit, as far as free memory allows. Returns whether it is complete.
    pub(in crate::cache) fn reserve(&mut self, bytes: u64) -> bool {
        let wanted = bytes.min(self.limit_bytes / 2);
        let available = self.free + self.reserved;

        self.reserved = wanted.min(available);
        self.free = available - self.reserved;
        self.reserved == wanted
    }

    /// Chooses how to free memory, for a partition or else for the reservation. `None` if nothing can be evicted.
    pub(in crate::cache) fn next_eviction(
        &mut self,
        purpose: Purpose,
        requester: Option<Requester>,
        now: Time,
    ) -> Option<Eviction> {
        if purpose == Purpose::Write || !guard::holds(Guard::SyncSparesOwned) {
            return self.next_among(Victims::All, requester, now);
        }

        let is_requester = |id: &PartitionId| requester.is_some_and(|requester| requester.partition == *id);
        if let Some((id, _)) = self.shares.iter().find(|(id, share)| share.slack > 0 && !is_requester(id)) {
            return Some(Eviction::Trim(*id));
        }

        let is_for_replica = requester.is_some_and(|requester| !self.is_owned(requester.partition, now));
        let spares_owned = is_for_replica || purpose == Purpose::Optional;
        let eviction = self.next_among(Victims::Replicas, requester, now);

        if eviction.is_some() || spares_owned { eviction } else { self.next_among(Victims::All, requester, now) }
    }

    fn next_among(&mut self, victims: Victims, requester: Option<Requester>, now: Time) -> Option<Eviction> {
        let requester =
            requester.filter(|requester| victims == Victims::All || !self.is_owned(requester.partition, now));
        let (protected, capacity) = self.totals(victims, now);

        let can_age = protected > requester.map_or(0, |requester| requester.spared_weight);
        if !can_age {
            return self.oldest_unused(victims, requester, now);
        }

        if protected > capacity - capacity / PROBATION_DIVISOR {
            return self.next_to_age(victims, now);
        }

        self.oldest_unused(victims, requester, now).or_else(|| self.next_to_age(victims, now))
    }

    /// The weight of the victims' protected entries, and the memory that the victims have.
    fn totals(&self, victims: Victims, now: Time) -> (u64, u64) {
        if victims == Victims::All {
            return (self.protected, self.for_entries());
        }

        let shares = self.shares.iter().filter(|(id, share)| victims.include(&self.expected, **id, share, now));
        shares
            .fold((0, 0), |(protected, capacity), (_, share)| (protected + share.protected, capacity + share.capacity))
    }

    /// Compares the requester with the next few other partitions. Of those with the oldest unused entries, chooses the
    /// one that has the most. The requester wins a tie.
    fn oldest_unused(&mut self, victims: Victims, requester: Option<Requester>, now: Time) -> Option<Eviction> {
        let is_requester = |id: &PartitionId| requester.is_some_and(|requester| requester.partition == *id);
        let own = requester
            .filter(|requester| requester.has_probation_entries)
            .and_then(|requester| self.shares.get_key_value(&requester.partition));

        let others = in_turn(&self.shares, self.sampled_last)
            .filter(|(id, share)| !is_requester(id) && share.unprotected() > 0)
            .filter(|(id, share)| victims.include(&self.expected, **id, share, now))
            .take(SAMPLED_PARTITIONS);
        if let Some((id, _)) = others.clone().last() {
            self.sampled_last = *id;
        }

        let candidates = others.chain(own);
        let oldest = candidates.clone().map(|(_, share)| share.oldest_unused).min()?;
        let age = oldest.age(now);
        let written_until = WrittenAt::before(now, age - age / TOLERANCE_DIVISOR).max(oldest);

        let (id, share) = candidates
            .filter(|(_, share)| share.oldest_unused <= written_until)
            .max_by_key(|(id, share)| share.unprotected() + if is_requester(id) { share.tolerance() } else { 0 })?;

        let protected_max = share.protected + share.tolerance();
        Some(Eviction::Unused(*id, EvictionBounds { written_until, protected_max }))
    }

    fn next_to_age(&mut self, victims: Victims, now: Time) -> Option<Eviction> {
        let mut shares = in_turn(&self.shares, self.aged_last).filter(|(_, share)| share.protected > 0);
        let (id, _) = shares.find(|(id, share)| victims.include(&self.expected, **id, share, now))?;

        self.aged_last = *id;
        Some(Eviction::Aging(*id))
    }
}

/// The partitions from which entries may be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victims {
    All,
    Replicas,
}

impl Victims {
    fn include(
        self,
        expected: &BTreeMap<PartitionId, Expectation>,
        id: PartitionId,
        share: &PartitionShare,
        now: Time,
    ) -> bool {
        self == Self::All || !counts_as_owned(expected, id, share, now)
    }
}

fn counts_as_owned(
    expected: &BTreeMap<PartitionId, Expectation>,
    id: PartitionId,
    share: &PartitionShare,
    now: Time,
) -> bool {
    share.is_owned || share.is_vacant || expected.get(&id).is_some_and(|expectation| now < expectation.until)
}

/// All shares, beginning after that of `last`.
fn in_turn(
    shares: &BTreeMap<PartitionId, PartitionShare>,
    last: PartitionId,
) -> impl Iterator<Item = (&PartitionId, &PartitionShare)> + Clone {
    shares.range((Excluded(last), Unbounded)).chain(shares.range(..=last))
}

/// Memory shared with the ring layer, which retains data of its own, such as replication logs, within the same limit.
#[derive(Debug, Default)]
pub(in crate::cache) struct RingReservation {
    /// The memory that the ring last reported using.
    pub(in crate::cache) retained_bytes: AtomicU64,
    /// The memory that the ring last reported as indispensable.
    pub(in crate::cache) required_bytes: AtomicU64,
    /// The unused part of the limit.
    pub(in crate::cache) unused_bytes: AtomicU64,
    /// Whether a write has needed room since the reservation was last updated.
    has_writes: AtomicBool,
}

impl RingReservation {
    pub(in crate::cache) fn record_write(&self) {
        // Reading first keeps the cache line shared between the threads that write.
        if !self.has_writes.load(Ordering::Relaxed) {
            self.has_writes.store(true, Ordering::Relaxed);
        }
    }

    pub(in crate::cache) fn take_has_writes(&self) -> bool {
        self.has_writes.swap(false, Ordering::Relaxed)
    }

    pub(in crate::cache) fn set_unused(&self, bytes: u64) {
        self.unused_bytes.store(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: u64 = 64_000;

    fn partition_id(number: u16) -> PartitionId {
        PartitionId::new(number)
    }

    fn budget(partitions: u16) -> MemoryBudget {
        let mut budget = MemoryBudget::new(LIMIT);
        (0..partitions).for_each(|n| budget.add(partition_id(n)));
        budget
    }

    #[test]
    fn the_oldest_unused_entries_go_first_until_protected_ones_exceed_their_share_of_the_node() {
        let now = Time::from_nanos(1000);
        let mut budget = budget(3);
        for (number, capacity, protected, age_ns) in [(0, 50_000, 50_000, 900), (1, 4000, 0, 500), (2, 10_000, 0, 100)]
        {
            budget.resize(partition_id(number), capacity, capacity, protected);
            budget.record_oldest_unused(partition_id(number), WrittenAt::nanos_before(now, age_ns));
        }
        assert!(
            matches!(budget.next_eviction(Purpose::Write, None, now), Some(Eviction::Unused(id, _)) if id == partition_id(1))
        );

        budget.resize(partition_id(2), 10_000, 10_000, 9000);
        for number in [2, 0, 2] {
            assert_eq!(budget.next_eviction(Purpose::Write, None, now), Some(Eviction::Aging(partition_id(number))));
        }
    }

    #[test]
    fn a_copy_takes_unused_capacity_then_replicated_entries_and_owned_ones_only_for_an_owned_partition() {
        let now = Time::from_nanos(1000);
        let [owned, replica, copied] = [0, 1, 2].map(partition_id);
        let requester = Some(Requester { partition: copied, has_probation_entries: false, spared_weight: 0 });
        let victim = |budget: &mut MemoryBudget| match budget.next_eviction(Purpose::Copy, requester, now) {
            Some(Eviction::Unused(id, _)) => Some(id),
            other => other.map(|other| panic!("{other:?}")),
        };

        let mut budget = budget(3);
        budget.set_owned(owned, true);
        budget.resize(owned, 60_000, 50_000, 0);
        budget.resize(replica, 4000, 4000, 0);
        assert_eq!(budget.next_eviction(Purpose::Copy, requester, now), Some(Eviction::Trim(owned)));

        budget.resize(owned, 60_000, 60_000, 0);
        assert_eq!(victim(&mut budget), Some(replica));

        budget.expect(replica, 0, Time::from_nanos(1001));
        assert_eq!(victim(&mut budget), None);

        budget.expect(replica, 0, now);
        assert_eq!(victim(&mut budget), Some(replica), "the expectation has ended");

        budget.remove(replica);
        budget.expect(copied, 0, Time::from_nanos(1001));
        assert_eq!(victim(&mut budget), Some(owned));
    }

    #[test]
    fn the_reservation_takes_free_memory_up_to_half_of_the_limit_and_is_reversible() {
        let mut budget = budget(2);
        assert!(budget.reserve(LIMIT / 4));
        assert_eq!(budget.resize(partition_id(0), LIMIT, 0, 0), LIMIT * 3 / 4);
        assert!(!budget.reserve(LIMIT));

        budget.remove(partition_id(0));
        assert!(budget.reserve(LIMIT));
        assert_eq!(budget.for_entries(), LIMIT / 2);

        budget.reserve(0);
        assert_eq!(budget.free(), LIMIT);
    }

    proptest! {
        #[test]
        fn the_sum_of_capacities_and_free_memory_is_always_the_bound(
            steps in prop::collection::vec((0u8..6, 0u16..6, 0u64..80_000), 1..200),
        ) {
            let mut budget = budget(3);
            for (operation, partition, amount) in steps {
                match operation {
                    0 => budget.add(partition_id(partition)),
                    1 => budget.remove(partition_id(partition)),
                    2 => { budget.reserve(amount); }
                    _ => { budget.resize(partition_id(partition), amount, amount / 2, amount / 3); }
                }

                let sum = |field: fn(&PartitionShare) -> u64| budget.shares.values().map(field).sum::<u64>();
                prop_assert_eq!(budget.free + budget.reserved + sum(|share| share.capacity), LIMIT);
                prop_assert_eq!(budget.protected, sum(|share| share.protected));
                prop_assert_eq!(budget.slack, sum(|share| share.slack));
            }
        }
    }
}
