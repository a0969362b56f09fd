//! Divides a node's memory limit among its partitions.
//!
//! Each partition has a capacity. Capacities, reserved memory and free memory always sum to the limit. A growing
//! partition takes free memory first, then takes from the largest partition as long as that one remains the larger of
//! the two. A busy partition can therefore use what idle ones do not need, and busy partitions converge on equal shares
//! (max-min fairness).
//!
//! The sweeper releases unused capacity. Memory for anything other than entries is reserved, at the expense of entries.
//! This module only does the accounting; the store performs the evictions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::types::PartitionId;

/// Capacity moves in steps of this fraction (1/n) of a fair share, so that it moves rarely.
const STEPS_PER_SHARE: u64 = 8;

/// The division of the memory limit. All amounts are in bytes.
#[derive(Debug)]
pub(in crate::cache) struct MemoryBudget {
    limit_bytes: u64,
    free: u64,
    /// Memory used by anything other than entries.
    reserved: u64,
    capacities: BTreeMap<PartitionId, u64>,
}

impl MemoryBudget {
    pub(in crate::cache) fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, free: limit_bytes, reserved: 0, capacities: BTreeMap::new() }
    }

    /// Registers a partition with zero capacity.
    pub(in crate::cache) fn add(&mut self, partition: PartitionId) {
        self.capacities.entry(partition).or_insert(0);
    }

    /// Removes a partition and frees its capacity.
    pub(in crate::cache) fn remove(&mut self, partition: PartitionId) {
        self.free += self.capacities.remove(&partition).unwrap_or(0);
    }

    /// The partition's capacity in bytes.
    pub(in crate::cache) fn capacity(&self, partition: PartitionId) -> u64 {
        self.capacities.get(&partition).copied().unwrap_or(0)
    }

    /// A quantum of memory: an eighth of an equal share.
    pub(super) fn step(&self) -> u64 {
        (self.limit_bytes / (self.capacities.len().max(1) as u64) / STEPS_PER_SHARE).max(1)
    }

    /// Grows a partition towards `wanted` as far as is fair, and to `required` even at the expense of smaller
    /// partitions. Returns the partitions that must first shrink to their new [`MemoryBudget::capacity`].
    pub(in crate::cache) fn grow(&mut self, partition: PartitionId, wanted: u64, required: u64) -> Vec<PartitionId> {
        let Some(&old_capacity) = self.capacities.get(&partition) else { return Vec::new() };
        let step = self.step();
        let from_free = self.free.min(wanted.saturating_sub(old_capacity).max(step));
        self.free -= from_free;
        let mut capacity = old_capacity + from_free;
        let mut shrunk = Vec::new();
        while capacity < wanted.max(required) {
            let Some((victim, victim_capacity)) = self.largest_other(partition) else { break };
            // A clearly larger partition gives up at most half the difference. Any other gives only towards `required`.
            let taken = if victim_capacity >= capacity.saturating_add(2 * step) {
                (wanted.max(required) - capacity).max(step).min((victim_capacity - capacity) / 2)
            } else if capacity < required {
                (required - capacity).max(step).min(victim_capacity)
            } else {
                break;
            };
            self.capacities.insert(victim, victim_capacity - taken);
            capacity += taken;
            if !shrunk.contains(&victim) {
                shrunk.push(victim);
            }
        }
        self.capacities.insert(partition, capacity);
        shrunk
    }

    /// Unassigned memory.
    pub(in crate::cache) fn free(&self) -> u64 {
        self.free
    }

    /// Memory available to all partitions together.
    pub(in crate::cache) fn for_entries(&self) -> u64 {
        self.limit_bytes - self.reserved
    }

    /// Sets the reservation, capped at half the limit. It comes from free memory first, then from the largest
    /// partitions. Returns the partitions that must shrink to their new [`MemoryBudget::capacity`].
    pub(in crate::cache) fn reserve(&mut self, bytes: u64) -> Vec<PartitionId> {
        let (bytes, step) = (bytes.min(self.limit_bytes / 2), self.step());
        let mut shrunk = Vec::new();
        while self.free + self.reserved < bytes {
            let largest = self.capacities.iter_mut().max_by_key(|(_, capacity)| **capacity);
            let Some((partition, capacity)) = largest.filter(|(_, capacity)| **capacity > 0) else { break };
            let taken = step.min(*capacity);
            (*capacity, self.free) = (*capacity - taken, self.free + taken);
            if !shrunk.contains(partition) {
                shrunk.push(*partition);
            }
        }
        let available = self.free + self.reserved;
        self.reserved = bytes.min(available);
        self.free = available - self.reserved;
        shrunk
    }

    /// If the capacity exceeds `weight`, the size of the partition's entries, by more than two steps, frees all but one
    /// step of the excess. Returns whether the capacity was reduced.
    pub(in crate::cache) fn release_unused(&mut self, partition: PartitionId, weight: u64) -> bool {
        let step = self.step();
        let Some(capacity) = self.capacities.get_mut(&partition) else { return false };
        let target = weight.saturating_add(step);
        if *capacity <= target.saturating_add(step) {
            return false;
        }
        self.free += *capacity - target;
        *capacity = target;
        true
    }

    fn largest_other(&self, partition: PartitionId) -> Option<(PartitionId, u64)> {
        self.capacities
            .iter()
            .filter(|(other, capacity)| **other != partition && **capacity > 0)
            .max_by_key(|(_, capacity)| **capacity)
            .map(|(other, capacity)| (*other, *capacity))
    }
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
}

impl RingReservation {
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

    fn grow_to_limit(budget: &mut MemoryBudget, partition: PartitionId) {
        loop {
            let old_capacity = budget.capacity(partition);
            budget.grow(partition, old_capacity + 1, 0);
            if budget.capacity(partition) == old_capacity {
                return;
            }
        }
    }

    #[test]
    fn one_busy_partition_may_use_everything_and_gives_up_half_to_a_second() {
        let mut budget = budget(8);
        grow_to_limit(&mut budget, partition_id(0));
        assert_eq!(budget.capacity(partition_id(0)), LIMIT);
        grow_to_limit(&mut budget, partition_id(1));
        let difference = budget.capacity(partition_id(0)).abs_diff(budget.capacity(partition_id(1)));
        assert!(difference <= 2 * budget.step(), "{budget:?}");
    }

    #[test]
    fn required_capacity_is_taken_even_from_smaller_partitions() {
        let mut budget = budget(4);
        (0..4).for_each(|n| grow_to_limit(&mut budget, partition_id(n)));
        let shrunk = budget.grow(partition_id(0), 0, LIMIT / 2);
        assert!(budget.capacity(partition_id(0)) >= LIMIT / 2 && !shrunk.is_empty());
    }

    #[test]
    fn unused_capacity_and_removed_partitions_free_memory() {
        let mut budget = budget(2);
        grow_to_limit(&mut budget, partition_id(0));
        assert_eq!(budget.free, 0);
        assert!(budget.release_unused(partition_id(0), 100));
        assert_eq!(budget.capacity(partition_id(0)), 100 + budget.step());
        budget.remove(partition_id(0));
        assert_eq!(budget.free, LIMIT);
    }

    #[test]
    fn reservation_takes_free_memory_then_shrinks_the_largest_and_is_reversible() {
        let mut budget = budget(2);
        budget.grow(partition_id(0), LIMIT / 2, 0);
        assert!(budget.reserve(LIMIT / 4).is_empty());
        grow_to_limit(&mut budget, partition_id(0));
        assert_eq!((budget.capacity(partition_id(0)), budget.for_entries()), (LIMIT * 3 / 4, LIMIT * 3 / 4));
        assert_eq!(budget.reserve(LIMIT), [partition_id(0)], "half of the limit stays available to entries");
        assert!(
            budget.capacity(partition_id(0)) <= LIMIT / 2
                && budget.capacity(partition_id(0)) + budget.step() > LIMIT / 2,
            "{budget:?}"
        );
        budget.reserve(0);
        assert_eq!(budget.for_entries(), LIMIT);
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
                    2 => { budget.release_unused(partition_id(partition), amount); }
                    3 => { budget.grow(partition_id(partition), amount, 0); }
                    4 => { budget.reserve(amount); }
                    _ => { budget.grow(partition_id(partition), 0, amount.min(LIMIT)); }
                }
                prop_assert_eq!(budget.free + budget.reserved + budget.capacities.values().sum::<u64>(), LIMIT);
            }
        }
    }
}
