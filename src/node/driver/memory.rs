//! Follows the service's memory, which the member record announces so that planned moves lose no entries.

use std::time::Duration;

use crate::coord::MemberMemory;
use crate::node::base::catch_panic_sync;
use crate::ring::Machine;
use crate::service::Service;
use crate::types::Time;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a full node must not evict before it checks for spare memory. Each change of that label starts a planning.
const SPARE_CHECK_DELAY: Duration = Duration::from_secs(2);
/// The first round to end may have begun before the node held all of its replicas.
const REPAIR_ROUNDS: u64 = 2;

/// Evictions of an earlier process. Its files lack those entries until repair has fetched them.
#[derive(Clone, Copy)]
enum EarlierEvictions {
    /// The stored member record may still show some.
    NotSeen,
    Unrepaired {
        limit_bytes: u64,
        /// Set once the node holds all of its replicas.
        repaired_at_round: Option<u64>,
    },
    None,
}

pub(super) struct MemoryTracker {
    /// Of this process. `None` for a service without a limit.
    memory: Option<MemberMemory>,
    earlier: EarlierEvictions,
    next_poll_at: Time,
    /// The service's count at the last poll.
    evictions: u64,
    spare_check_at: Time,
}

impl MemoryTracker {
    pub(super) fn new(has_data_dir: bool) -> Self {
        let earlier = if has_data_dir { EarlierEvictions::NotSeen } else { EarlierEvictions::None };
        Self { memory: None, earlier, next_poll_at: Time::ZERO, evictions: 0, spare_check_at: Time::ZERO }
    }

    pub(super) fn announced(&self) -> Option<MemberMemory> {
        let memory = self.memory?;
        let EarlierEvictions::Unrepaired { limit_bytes, .. } = self.earlier else { return Some(memory) };

        let limit_bytes = limit_bytes.min(memory.limit_bytes);
        Some(MemberMemory { limit_bytes, has_evicted: true, is_full: memory.is_full, synced_plan: None })
    }

    /// Returns whether the labels may have changed.
    pub(super) fn poll(&mut self, now: Time, service: &dyn Service, machine: &Machine) -> bool {
        let before = self.announced();

        if now >= self.next_poll_at && service.replicates() {
            self.next_poll_at = now + POLL_INTERVAL;
            self.read_service(now, service, machine);
            self.follow_repair(service, machine);
        }

        // Not delayed, because this incarnation soon overwrites the record of the previous one.
        if let EarlierEvictions::NotSeen = self.earlier
            && let Some(stored) = machine.announced_memory()
        {
            self.earlier = match stored.has_evicted {
                true => EarlierEvictions::Unrepaired { limit_bytes: stored.limit_bytes, repaired_at_round: None },
                false => EarlierEvictions::None,
            };
        }

        self.announced() != before
    }

    fn read_service(&mut self, now: Time, service: &dyn Service, machine: &Machine) {
        let Ok(Some(current)) = catch_panic_sync(|| service.memory()) else { return };

        let memory = self.memory.get_or_insert_default();
        memory.limit_bytes = current.bound_bytes;
        memory.synced_plan = machine.synced_plan(current.bound_bytes).or(memory.synced_plan);

        if current.evicted > self.evictions {
            memory.has_evicted = true;
            memory.is_full = true;
            self.evictions = current.evicted;
            self.spare_check_at = now + SPARE_CHECK_DELAY;
        } else if memory.is_full && now >= self.spare_check_at {
            memory.is_full = !catch_panic_sync(|| service.vitals()).unwrap_or_default().has_spare_memory;
            self.spare_check_at = now + SPARE_CHECK_DELAY;
        }
    }

    fn follow_repair(&mut self, service: &dyn Service, machine: &Machine) {
        let EarlierEvictions::Unrepaired { repaired_at_round, .. } = &mut self.earlier else { return };

        // Repair skips a partition that has no owner to compare with.
        if machine.has_ownerless_partition() {
            *repaired_at_round = None;
            return;
        }

        if repaired_at_round.is_none() && machine.synced_plan(0).is_none() {
            return;
        }

        // A service without repair would never be trusted again.
        let rounds = catch_panic_sync(|| service.vitals()).unwrap_or_default().clean_repair_rounds;
        if rounds.is_none_or(|rounds| rounds >= *repaired_at_round.get_or_insert(rounds + REPAIR_ROUNDS)) {
            self.earlier = EarlierEvictions::None;
        }
    }
}
