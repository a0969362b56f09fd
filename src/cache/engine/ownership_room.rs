//! Decides whether the node has room to own another partition, and reports where it lacks entries.
//!
//! An *expected* partition is a replica that the node is about to own. Its entries count as owned ones, which copies
//! do not evict; see `storage::budget`. So do those of a *vacant* partition, which has no owner. A partition's size
//! includes its request IDs, which are never evicted.

use std::collections::BTreeSet;
use std::time::Duration;

use super::store::CacheStore;
use crate::service::{MemoryUsage, Shortage};
use crate::types::PartitionId;

/// An owner asks again within a few seconds for as long as it waits.
pub(in crate::cache) const DECLINE_REPORTED_FOR: Duration = Duration::from_secs(20);

impl CacheStore {
    /// Expects a partition of `bytes`, provided that it fits beside the owned and expected ones.
    pub(in crate::cache) fn reserve_for_ownership(&self, id: PartitionId, bytes: u64, within: Duration) -> bool {
        let now = self.now();
        let budget = &mut *self.budget();

        let mut used_bytes = 0;

        for other in self.partitions().iter().filter(|other| other.id != id) {
            let data = other.read();

            used_bytes += match budget.is_owned(other.id, now) {
                true => data.bytes().max(budget.expected_bytes(other.id)),
                false => data.dedup.bytes(),
            };
        }

        // An empty partition takes no room, even on a full node.
        let has_room = bytes == 0 || used_bytes + bytes <= self.guaranteed_bytes();

        if has_room {
            budget.expect(id, bytes, now + within);
        } else {
            *self.last_decline.lock() = Some((now, bytes));
        }

        has_room
    }

    /// Expects a partition of at least `bytes`, whether or not it fits.
    pub(in crate::cache) fn expect_ownership(&self, id: PartitionId, bytes: u64, within: Duration) {
        let budget = &mut *self.budget();
        budget.expect(id, bytes.max(budget.expected_bytes(id)), self.now() + within);
    }

    /// Stops expecting a partition, unless room is reserved for it.
    pub(in crate::cache) fn cancel_expectation(&self, id: PartitionId) {
        let budget = &mut *self.budget();

        if budget.expected_bytes(id) == 0 {
            budget.cancel_expectation(id);
        }
    }

    /// Replaces the set of replicas whose partitions have no owner.
    pub(in crate::cache) fn set_vacant(&self, partitions: &BTreeSet<PartitionId>) {
        self.budget().set_vacant(partitions);
    }

    /// An owner has nothing to refill from, so its partitions count as complete again once it has memory to spare.
    pub(in crate::cache) fn shortage(&self) -> Shortage {
        let now = self.now();
        let has_spare_memory = self.has_spare_memory();
        let mut shortage = Shortage::default();

        for partition in self.partitions().iter().filter(|partition| !partition.read().is_complete()) {
            let is_expected = self.budget().is_expected(partition.id, now);
            let mut data = partition.write();

            if data.is_replica() {
                shortage.in_replicas = true;
                shortage.in_owned |= is_expected && data.is_from_file() && !has_spare_memory;
            } else if has_spare_memory {
                let evictions = data.map.evictions();
                data.mark_complete(evictions);
            } else {
                shortage.in_owned = true;
            }
        }

        shortage
    }

    pub(in crate::cache) fn usage(&self) -> MemoryUsage {
        let last_decline = *self.last_decline.lock();
        let recent_decline = last_decline.filter(|(at, _)| self.now().since(*at) < DECLINE_REPORTED_FOR);

        let mut usage = MemoryUsage {
            capacity_bytes: self.budget().for_entries(),
            owned_capacity_bytes: self.guaranteed_bytes(),
            declined_bytes: recent_decline.map(|(_, bytes)| bytes),
            ..MemoryUsage::default()
        };

        for partition in self.partitions().iter() {
            let data = partition.read();
            usage.held_bytes += data.bytes();
            usage.capacity_bytes = self.limit_bytes.min(usage.capacity_bytes + data.dedup.bytes());

            if data.is_replica() {
                usage.has_incomplete_replica |= !data.is_complete();
            } else {
                usage.owned.push((partition.id, data.bytes()));
                usage.request_id_bytes.push((partition.id, data.dedup.bytes()));
                usage.has_evicted |= data.may_lack_entries();
            }
        }

        usage
    }
}
