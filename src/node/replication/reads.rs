//! Serves reads from this node's replicas, including those of partitions that it owns but may not serve as owner.
//!
//! Each response carries an upper bound on its staleness, computed without contacting another node. The bound is the
//! sum of three durations:
//!
//! - The time since this node sent its last acknowledged heartbeat. It may have been cut off since, and have missed a
//!   change of owner.
//! - A lease and a third. The owner may already have been dead for that long when that heartbeat was sent: its lease
//!   takes one lease duration to expire, and the takeover up to a third of one more.
//! - How far the replica may lag behind a live owner. A replica that stops responding leaves the in-sync set within
//!   `Bounds::longest_silence`. One that is only slow adds the age of the newest write that it has received.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::manager::{ReplicaManager, ReplicaSlot};
use super::read_reports::ReadReports;
use crate::node::base::catch_panic_sync;
use crate::ring::Timing;
use crate::rpc::server::RequestObserver;
use crate::rpc::{InSyncLookup, LocalReplicaReader, ReplicaReadReason, ReplicaResponse, Router};
use crate::service::{Gate, Request, ServiceError};
use crate::types::{ErrorCode, NodeId, PartitionId};

/// Serves reads from this node's replicas, each with a staleness bound. See the [module](self).
pub(in crate::node) struct ReplicaReads {
    replicas: Arc<ReplicaManager>,
    gate: Arc<Gate>,
    in_sync: InSyncLookup,
    observer: Arc<dyn RequestObserver>,
    lease: Duration,
    /// Time from sending a heartbeat until the gate closes, after which this node may no longer act on its lease.
    gate_open_for: Duration,
    reports: ReadReports,
}

impl ReplicaReads {
    pub(in crate::node) fn new(
        replicas: Arc<ReplicaManager>,
        gate: Arc<Gate>,
        timing: &Timing,
        in_sync: InSyncLookup,
        observer: Arc<dyn RequestObserver>,
        router: Weak<Router>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replicas,
            gate,
            in_sync,
            observer,
            lease: timing.lease,
            gate_open_for: timing.act(),
            reports: ReadReports::new(router),
        })
    }

    /// Staleness bound for a replica that lags by `lag`. `None` if the gate was closed explicitly or never opened. A
    /// gate that has only timed out still gives a bound, which grows with time.
    fn staleness(&self, lag: Duration) -> Option<Duration> {
        let until = self.gate.closes_at()?;

        // The last acknowledged heartbeat was sent `gate_open_for` before `until`.
        let since_heartbeat = (self.replicas.clock.now() + self.gate_open_for).since(until);

        // A dead owner's lease takes one lease duration to expire, and replacing the owner takes a third of one more.
        Some(since_heartbeat + self.lease * 4 / 3 + lag)
    }

    /// Maximum lag behind a live owner, or `None` if the replica is incomplete.
    fn max_lag(&self, partition: PartitionId) -> Option<Duration> {
        let bounds = &self.replicas.bounds;
        match self.replicas.slot(partition).as_deref() {
            Some(ReplicaSlot::Follows(follower)) if follower.is_consistent() => {
                Some(bounds.longest_silence() + follower.max_lag(self.replicas.clock.now(), bounds.silent_after))
            }
            // The owner's own replica has every write, so it does not lag. It is read this way when, for example, the
            // node is suspended because it cannot renew its lease.
            Some(ReplicaSlot::Leads(_)) => Some(Duration::ZERO),
            _ => None,
        }
    }
}

impl LocalReplicaReader for ReplicaReads {
    fn node_id(&self) -> &NodeId {
        &self.replicas.me
    }

    fn read(
        &self,
        partition: PartitionId,
        request: &Request,
        reason: ReplicaReadReason,
    ) -> Result<ReplicaResponse, ServiceError> {
        let unavailable =
            |cause: &str| ServiceError::new(ErrorCode::Unavailable, format!("partition {partition}: {cause}"));
        let no_replica = || unavailable("this node has no complete replica");
        let lag = self.max_lag(partition).ok_or_else(no_replica)?;

        if !(self.in_sync)(partition).contains(&self.replicas.me) {
            return Err(unavailable("this node's replica is not in sync"));
        }

        let hooks = self.replicas.service.builtin_hooks().replica_reads;
        let is_due_for_refresh = || hooks.is_some_and(|hooks| hooks.is_due_for_refresh(partition, &request.key));
        if reason == ReplicaReadReason::Preference && catch_panic_sync(is_due_for_refresh).unwrap_or(true) {
            return Err(unavailable("only the owner can refresh the key"));
        }

        let age = self.staleness(lag).ok_or_else(|| unavailable("this node has no lease"))?;
        let started = self.replicas.clock.now();
        let default_consistency = self.replicas.facts.consistency();
        let payload = catch_panic_sync(|| self.replicas.service.read_copy(partition, request, default_consistency))
            .map_err(|panic| unavailable(&panic))??;

        // If the replica was cleared meanwhile, the read may have seen a partial full sync.
        if self.max_lag(partition).is_some() {
            // Failures are not reported, because the caller then tries another replica or the owner.
            self.observer.answered(&request.operation, "ok", self.replicas.clock.now().since(started));
            self.reports.report(&self.replicas, partition, request);
            Ok(ReplicaResponse { payload, staleness: age })
        } else {
            Err(no_replica())
        }
    }
}
