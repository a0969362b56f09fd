//! Follows whether the service lacks entries, which the member record announces, and tells it which replicas to keep.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::coord::MemberMemory;
use crate::node::base::catch_panic_sync;
use crate::service::Service;
use crate::types::{PartitionId, Time};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node must have lacked nothing before it says so. Each change is a write to the store.
const RECOVERY_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct MemoryTracker {
    announced: MemberMemory,
    next_poll_at: Time,
    /// When the announced state was last observed.
    confirmed_at: Time,
    /// The partitions that this node may have to take over.
    vacant: BTreeSet<PartitionId>,
    /// False at first, because the service may have the set of the previous incarnation.
    is_vacant_published: bool,
}

impl MemoryTracker {
    pub(super) fn announced(&self) -> MemberMemory {
        self.announced
    }

    pub(super) fn set_vacancy(&mut self, partition: PartitionId, is_vacant: bool) {
        let has_changed = if is_vacant { self.vacant.insert(partition) } else { self.vacant.remove(&partition) };
        self.is_vacant_published &= !has_changed;
    }

    pub(super) fn publish_vacant(&mut self, service: &dyn Service) {
        let was_published = std::mem::replace(&mut self.is_vacant_published, true);

        if !was_published && let Some(hooks) = service.builtin_hooks().memory {
            hooks.set_vacant(&self.vacant);
        }
    }

    /// Returns whether the announcement has changed.
    pub(super) fn poll(&mut self, now: Time, service: &dyn Service) -> bool {
        if now < self.next_poll_at || !service.replicates() {
            return false;
        }

        self.next_poll_at = now + POLL_INTERVAL;
        let observed = catch_panic_sync(|| observe(service)).unwrap_or_default();

        let has_worsened = observed.has_incomplete_replica && !self.announced.has_incomplete_replica
            || observed.is_full && !self.announced.is_full;

        if observed != self.announced && !has_worsened && now.since(self.confirmed_at) < RECOVERY_DELAY {
            return false;
        }

        self.confirmed_at = now;
        std::mem::replace(&mut self.announced, observed) != observed
    }
}

fn observe(service: &dyn Service) -> MemberMemory {
    let Some(memory) = service.memory() else { return MemberMemory::default() };

    let (has_incomplete_replica, is_full) = match service.builtin_hooks().memory.map(|hooks| hooks.shortage()) {
        Some(shortage) => (shortage.in_replicas, shortage.in_owned),
        None => (memory.evicted > 0, false),
    };

    MemberMemory { has_incomplete_replica, is_full }
}
