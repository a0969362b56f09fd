//! Keeps the replication logs of all partitions on this node within the memory that the service leaves for them.
//!
//! Log sizes are reported as they change. Under pressure, the logs retained for offline nodes are dropped first,
//! oldest first, so that a node that never returns cannot take memory from live ones. Owners that are far ahead of
//! their followers are also flagged, so that their writes wait. The logs that running nodes need cannot be dropped, so
//! the service makes room for them. Start at `update`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::leader::{LeaderHandle, LogUsage};
use crate::service::Service;
use crate::types::{PartitionId, Time};

/// Owners are far ahead once followers lack more than the memory budget divided by this, since the followers must store
/// those writes too.
const FAR_AHEAD_DIVISOR: usize = 2;

/// The size of one partition's log.
#[derive(Clone, Copy, Default)]
struct LogSize {
    bytes: usize,
    /// The part that some follower still lacks.
    lacking_bytes: usize,
}

/// The part of a partition's log that is retained only for offline nodes.
struct OfflineRetention {
    leader: Weak<LeaderHandle>,
    /// The earliest deadline for one of those nodes to return. The oldest retention has the earliest deadline.
    until: Time,
    bytes: usize,
}

/// Per-partition sizes with running totals, because every update reads the totals.
#[derive(Default)]
struct LogBudgetUsage {
    offline: BTreeMap<PartitionId, OfflineRetention>,
    offline_bytes: usize,
    logs: BTreeMap<PartitionId, LogSize>,
    logs_bytes: usize,
    lacking_bytes: usize,
}

impl LogBudgetUsage {
    fn insert_offline(&mut self, partition: PartitionId, retention: OfflineRetention) {
        self.offline_bytes += retention.bytes;

        if let Some(previous) = self.offline.insert(partition, retention) {
            self.offline_bytes -= previous.bytes;
        }
    }

    fn remove_offline(&mut self, partition: PartitionId) -> Option<OfflineRetention> {
        let retention = self.offline.remove(&partition)?;
        self.offline_bytes -= retention.bytes;
        Some(retention)
    }

    /// Records a partition's total log size, including the part for offline nodes, and how much of it followers lack.
    fn set_log_size(&mut self, partition: PartitionId, bytes: usize, lacking_bytes: usize) {
        let previous = self.logs.insert(partition, LogSize { bytes, lacking_bytes }).unwrap_or_default();
        self.logs_bytes = self.logs_bytes + bytes - previous.bytes;
        self.lacking_bytes = self.lacking_bytes + lacking_bytes - previous.lacking_bytes;
    }

    /// Log bytes retained for live nodes.
    fn live_bytes(&self) -> usize {
        self.logs_bytes.saturating_sub(self.offline_bytes)
    }

    /// Tells the service how much memory cannot be given up. A write that a follower lacks counts twice, because it is
    /// also copied into messages.
    fn report_required(&self, service: &dyn Service) {
        service.require_memory((self.live_bytes() + self.lacking_bytes) as u64);
    }
}

/// The node-wide memory budget for replication logs. See the [module](self).
pub(super) struct LogBudget {
    max_bytes: usize,
    usage: Mutex<LogBudgetUsage>,
}

impl LogBudget {
    /// `max_bytes` caps the log retained for offline nodes, however much memory the service leaves.
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, usage: Mutex::default() }
    }

    /// Updates the log size of an owned partition and enforces the budget.
    pub(super) fn update(&self, leader: &Arc<LeaderHandle>, service: &dyn Service) {
        let LogUsage { log_bytes, lacking_bytes, offline_retention } = leader.log_usage();
        let mut usage = self.usage.lock();
        usage.set_log_size(leader.partition(), log_bytes, lacking_bytes);

        match offline_retention {
            Some((until, bytes)) => usage
                .insert_offline(leader.partition(), OfflineRetention { leader: Arc::downgrade(leader), until, bytes }),
            None => _ = usage.remove_offline(leader.partition()),
        }

        let live_bytes = usage.live_bytes();
        let budget_bytes =
            service.share_memory(usage.logs_bytes as u64).map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        leader.set_far_ahead(budget_bytes.is_some_and(|budget| usage.lacking_bytes > budget / FAR_AHEAD_DIVISOR));

        let max_bytes =
            budget_bytes.map_or(self.max_bytes, |budget| self.max_bytes.min(budget.saturating_sub(live_bytes)));
        let mut evicted = Vec::new();
        while usage.offline_bytes > max_bytes {
            let oldest = usage
                .offline
                .iter()
                .filter(|(_, retention)| retention.bytes > 0)
                .min_by_key(|(_, retention)| retention.until);

            let Some(partition) = oldest.map(|(partition, _)| *partition) else { break };
            let Some(dropped) = usage.remove_offline(partition) else { break };

            let LogSize { bytes: log_bytes, lacking_bytes } = usage.logs.get(&partition).copied().unwrap_or_default();
            usage.set_log_size(partition, log_bytes.saturating_sub(dropped.bytes), lacking_bytes);
            evicted.push((partition, dropped));
        }

        usage.report_required(service);
        drop(usage);

        for (partition, OfflineRetention { leader, bytes, .. }) in evicted {
            tracing::info!(
                %partition, bytes,
                "the replication log retained for offline nodes exceeded its limit and was dropped; they will need a \
                 full sync"
            );

            if let Some(leader) = leader.upgrade() {
                leader.forget_absent();
            }
        }
    }

    /// Records the memory that a follower replica uses in addition to the service's data.
    pub(super) fn set_follower_bytes(&self, partition: PartitionId, bytes: usize, service: &dyn Service) {
        let mut usage = self.usage.lock();
        usage.set_log_size(partition, bytes, 0);
        usage.report_required(service);
    }

    /// Removes a partition that this node no longer owns.
    pub(super) fn remove(&self, partition: PartitionId, service: &dyn Service) {
        let mut usage = self.usage.lock();
        usage.remove_offline(partition);
        usage.set_log_size(partition, 0, 0);
        usage.report_required(service);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use uuid::Uuid;

    use super::*;

    use crate::replica::{Bounds, Leader, Log, ReplicatedChange};
    use crate::service::{BoxError, Gate, Grant, Release, Request, ServiceError, Validity};
    use crate::types::{Epoch, FencingToken, Generation, Incarnation, ManualClock, NodeId, NodeName, Version};

    const WRITES: u64 = 100;
    const WRITE_BYTES: usize = 10_000;
    const TOTAL_BYTES: usize = WRITES as usize * WRITE_BYTES;

    thread_local! {
        /// The last report to a `FixedBudgetService`.
        static REQUIRED_BYTES: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
    }

    /// A service that leaves this many bytes to the ring.
    struct FixedBudgetService(u64);

    #[async_trait::async_trait]
    impl Service for FixedBudgetService {
        async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
            Ok(())
        }

        async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
            Ok(())
        }

        async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
            Ok(Bytes::new())
        }

        fn share_memory(&self, _: u64) -> Option<u64> {
            Some(self.0)
        }

        fn require_memory(&self, required_bytes: u64) {
            REQUIRED_BYTES.set(required_bytes);
        }
    }

    /// A leader with a megabyte of writes that its former owner, which may return, has missed.
    fn leader_handle(partition: u16, started_ms: u64) -> Arc<LeaderHandle> {
        let epoch = Epoch::new(2);
        let bounds = Bounds {
            batch_max_bytes: 128 * 1024,
            log_bytes: WRITE_BYTES,
            pinned_max_bytes: 2 * TOTAL_BYTES,
            held_max_bytes: 0,
            silent_after: Duration::from_secs(1),
            resend_after: Duration::from_secs(1),
            copy_pause: Duration::from_secs(1),
            copy_pause_max: Duration::from_secs(1),
            return_delay: Duration::from_secs(30),
        };

        let at = Version { epoch: Epoch::new(1), sequence: 7 };
        let mut leader = Leader::new(epoch, Log::starting_at(at, bounds.log_bytes), bounds);
        for sequence in 1..=WRITES {
            let version = Version { epoch, sequence };
            leader.append(ReplicatedChange { version, made: Time::ZERO, body: vec![0; WRITE_BYTES].into() }).unwrap();
        }

        let token = FencingToken {
            ring: Uuid::nil(),
            generation: Generation::new(1),
            epoch,
            incarnation: Incarnation { start: 1, id: Uuid::nil() },
        };

        let gate = Gate::closed(Arc::new(ManualClock::default()));
        let handle = LeaderHandle::new(
            Grant::new(PartitionId::new(partition), token, Validity::new(gate)),
            leader,
            None,
            Arc::default(),
            Arc::default(),
        );

        handle.step(Time::ZERO + Duration::from_millis(started_ms), &Default::default(), &mut Default::default());
        handle
    }

    #[test]
    fn the_service_must_make_room_for_followers_logs_but_not_for_offline_nodes() {
        let budget = LogBudget::new(usize::MAX);
        let service = FixedBudgetService(3 * TOTAL_BYTES as u64);
        budget.set_follower_bytes(PartitionId::new(3), TOTAL_BYTES, &service);
        assert_eq!(REQUIRED_BYTES.get(), TOTAL_BYTES as u64);

        budget.update(&leader_handle(1, 0), &service);
        assert!((TOTAL_BYTES as u64 + 1..TOTAL_BYTES as u64 * 11 / 10).contains(&REQUIRED_BYTES.get()));

        budget.remove(PartitionId::new(1), &service);
        assert_eq!(REQUIRED_BYTES.get(), TOTAL_BYTES as u64);
    }

    #[test]
    fn the_oldest_offline_log_is_dropped_first_and_owners_far_ahead_are_flagged() {
        let budget = LogBudget::new(usize::MAX);
        let older = leader_handle(1, 0);
        let newer = leader_handle(2, 5);
        let retains_log = |handle: &LeaderHandle| handle.log_usage().log_bytes > TOTAL_BYTES;
        let enough = FixedBudgetService(3 * TOTAL_BYTES as u64);

        budget.update(&older, &enough);
        budget.update(&newer, &enough);
        assert!(retains_log(&older) && retains_log(&newer));

        budget.update(&newer, &FixedBudgetService(TOTAL_BYTES as u64 * 3 / 2));
        assert!(!retains_log(&older) && retains_log(&newer));

        // A follower replica uses up the budget.
        budget.set_follower_bytes(PartitionId::new(3), TOTAL_BYTES, &enough);
        budget.update(&newer, &FixedBudgetService(TOTAL_BYTES as u64 * 3 / 2));
        assert!(!retains_log(&newer) && !newer.is_far_ahead());

        // Add a live member that lacks the whole log.
        let lagging = leader_handle(4, 0);
        let node =
            NodeId { node: NodeName::new("behind").unwrap(), incarnation: Incarnation { start: 1, id: Uuid::nil() } };
        lagging.set_survivors(std::iter::once(node).collect());
        budget.update(&lagging, &FixedBudgetService(TOTAL_BYTES as u64 * 3 / 2));
        assert!(lagging.is_far_ahead() && retains_log(&lagging), "the log that a live member needs is not dropped");

        budget.update(&lagging, &FixedBudgetService(TOTAL_BYTES as u64 * 3));
        assert!(!lagging.is_far_ahead());
    }
}
