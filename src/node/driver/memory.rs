//! Follows the service's memory, which the member record announces so that planned moves lose no entries.

use std::time::Duration;

use crate::coord::MemberMemory;
use crate::node::base::catch_panic_sync;
use crate::ring::Machine;
use crate::service::Service;
use crate::types::Time;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct MemoryTracker {
    /// `None` for a service without a limit.
    memory: Option<MemberMemory>,
    /// Whether replicas can outlive the process, and with them the gaps that its evictions have left.
    has_data_dir: bool,
    next_poll_at: Time,
}

impl MemoryTracker {
    pub(super) fn new(has_data_dir: bool) -> Self {
        Self { memory: None, has_data_dir, next_poll_at: Time::ZERO }
    }

    pub(super) fn labels(&self) -> String {
        self.memory.map(MemberMemory::labels).unwrap_or_default()
    }

    /// Returns whether the labels may have changed.
    pub(super) fn poll(&mut self, now: Time, service: &dyn Service, machine: &Machine) -> bool {
        let before = self.memory;

        if now >= self.next_poll_at && service.replicates() {
            self.next_poll_at = now + POLL_INTERVAL;
            self.read_service(service, machine);
        }

        // Not delayed, because this incarnation soon overwrites the record of the previous one.
        if let Some(memory) = &mut self.memory
            && self.has_data_dir
            && let Some(stored) = machine.announced_memory()
        {
            memory.has_evicted |= stored.has_evicted && stored.limit_bytes >= memory.limit_bytes;
        }

        self.memory != before
    }

    fn read_service(&mut self, service: &dyn Service, machine: &Machine) {
        let Ok(Some(current)) = catch_panic_sync(|| service.memory()) else { return };

        let limit_bytes = current.bound_bytes;
        let memory = self.memory.get_or_insert(MemberMemory { limit_bytes, has_evicted: false, synced_plan: None });

        memory.limit_bytes = limit_bytes;
        memory.has_evicted |= current.evicted > 0;
        memory.synced_plan = machine.synced_plan(limit_bytes).or(memory.synced_plan);
    }
}
