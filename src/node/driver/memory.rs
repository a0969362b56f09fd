//! Follows whether the service lacks entries, which the member record announces.

use std::time::Duration;

use crate::coord::MemberMemory;
use crate::node::base::catch_panic_sync;
use crate::service::Service;
use crate::types::Time;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node must have lacked nothing before it says so. Each change is a write to the store.
const RECOVERY_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct MemoryTracker {
    announced: MemberMemory,
    next_poll_at: Time,
    /// When the announced state was last observed.
    confirmed_at: Time,
}

impl MemoryTracker {
    pub(super) fn announced(&self) -> MemberMemory {
        self.announced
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

    match service.builtin_hooks().memory.map(|hooks| hooks.shortage()) {
        Some(shortage) => MemberMemory { has_incomplete_replica: shortage.in_replicas, is_full: shortage.in_owned },
        None => MemberMemory { has_incomplete_replica: memory.evicted > 0, is_full: false },
    }
}
