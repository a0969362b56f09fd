//! The machine's data, and the queries on it that several handlers share. Start at [`MachineState`].
//!
//! This layer holds no protocol transitions. Handlers append their actions to `MachineState::actions`, and the order in
//! which they do so is the order of execution.

mod coordination;
mod pacing;
mod partition;
mod refills;
mod replica_set;
mod restore;
mod slots;
mod stage;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::coord::{LeaseState, Member, PlanRecord, Revision};
use crate::ring::event::Event;
use crate::ring::io::{Action, OpId};
use crate::ring::lease::{LeaseObserver, OwnLease};
use crate::ring::settings::{Identity, Timing};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, Incarnation, NodeId, NodeName, PartitionId, Time};

pub(super) use coordination::{Absence, Coordination, CrashHistory, PlanInputs, PlanWrite};
pub(super) use pacing::{Admission, Pacing};
pub(super) use partition::{Claiming, Grace, Handoff, HandoffStep, PartitionPhase, PartitionSlot, RunningHook};
pub(super) use refills::Refills;
pub(super) use replica_set::{ClaimChange, FollowerSilence, Learner, ReplicaSetState};
pub(super) use restore::RestoreState;
pub(super) use slots::Slots;
pub(super) use stage::{Acquisition, Stage};

/// Everything that one incarnation of a node knows, and the actions that the current step has produced.
#[derive(Debug, Clone)]
pub(super) struct MachineState {
    pub(super) identity: Identity,
    pub(super) timing: Timing,
    /// The epoch of each partition's first owner, if it is not the lowest of the generation.
    pub(super) first_epoch: Option<Epoch>,
    /// The longest lease that was known to be in use before this generation, or zero.
    pub(super) previous_lease: Duration,
    pub(super) now: Time,
    pub(super) view: View,
    /// The watch on the ring's records other than leases has delivered its snapshot.
    pub(super) ring_seen: bool,
    /// The lease watch has delivered a snapshot.
    pub(super) leases_seen: bool,
    pub(super) stage: Stage,
    pub(super) lease: Option<OwnLease>,
    /// Whether the name had a lease record before this incarnation.
    pub(super) has_reused_name: bool,
    pub(super) suspended_at: Option<Time>,
    pub(super) disconnected_at: Option<Time>,
    pub(super) drain_requested_at: Option<Time>,
    /// When the drain last made progress.
    pub(super) drain_progress_at: Time,
    /// How long a planned handoff waits for running jobs.
    pub(super) job_grace: Duration,
    /// Set when the drain times out: until when it may still wait for running jobs.
    pub(super) last_grace_until: Option<Time>,
    pub(super) leaves_permanently: bool,
    /// The nodes for whose return a drain waits if it has no other successor.
    pub(super) awaited_successors: Vec<NodeName>,
    /// The local failure that caused the drain, if any.
    pub(super) failure_reason: Option<String>,
    /// The member record write in flight.
    pub(super) member_op: Option<(OpId, Member)>,
    pub(super) member_retry_at: Time,
    /// The revision at which the last write of the member record conflicted. If that is still the revision in the view,
    /// the next attempt creates the record instead, because it may have been deleted.
    pub(super) member_conflict_at: Option<Revision>,
    /// The expiry timers of the leases that this node watches.
    pub(super) observer: LeaseObserver,
    pub(super) coordination: Coordination,
    /// The recent failures of each node whose member record is active.
    pub(super) crash_histories: BTreeMap<NodeName, CrashHistory>,
    /// The view's `membership_version` as of which `crash_histories` and the members in `coordination` are current.
    pub(super) tracked_membership: Option<u64>,
    pub(super) slots: Slots,
    pub(super) pacing: Pacing,
    pub(super) refills: Refills,
    /// The node-wide state at the last reconciliation, to detect changes.
    pub(super) last_reconcile_context: Option<(ReconcileContext, LeasePermissions)>,
    /// When this incarnation started.
    pub(super) started_at: Time,
    pub(super) restoring: RestoreState,
    /// After metadata loss, the first plan waits until the previous generation's in-sync sets have stopped serving.
    /// This is set once that wait has been reported, with `Event::FormerSets`, so that it is reported only once.
    pub(super) generation_wait_reported: bool,
    /// The last `OpId` issued.
    pub(super) last_op: u64,
    /// The highest store revision seen.
    pub(super) store_revision: Revision,
    /// The actions of the current step, in order of execution.
    pub(super) actions: Vec<Action>,
}

impl MachineState {
    /// The state of a node that is starting.
    pub(super) fn new(identity: Identity, timing: Timing, now: Time) -> Self {
        let slots = Slots::new(identity.partitions);
        Self {
            identity,
            timing,
            first_epoch: None,
            previous_lease: Duration::ZERO,
            now,
            view: View::default(),
            ring_seen: false,
            leases_seen: false,
            stage: Stage::HoldingOff,
            lease: None,
            has_reused_name: false,
            suspended_at: None,
            disconnected_at: None,
            drain_requested_at: None,
            drain_progress_at: Time::ZERO,
            job_grace: Duration::ZERO,
            last_grace_until: None,
            leaves_permanently: false,
            awaited_successors: Vec::new(),
            failure_reason: None,
            member_op: None,
            member_retry_at: Time::ZERO,
            member_conflict_at: None,
            observer: LeaseObserver::default(),
            coordination: Coordination::default(),
            crash_histories: BTreeMap::new(),
            tracked_membership: None,
            slots,
            pacing: Pacing::default(),
            refills: Refills::new(),
            last_reconcile_context: None,
            started_at: now,
            restoring: RestoreState::default(),
            generation_wait_reported: false,
            last_op: 0,
            store_revision: Revision::NONE,
            actions: Vec::new(),
        }
    }

    pub(super) fn next_op(&mut self) -> OpId {
        self.last_op += 1;
        OpId(self.last_op)
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.actions.push(Action::Emit(event));
    }

    pub(super) fn emit_route(&mut self, partition: PartitionId) {
        let owner = self.view.claims.get(&partition).and_then(|seen| {
            let claim = &seen.record;
            claim.holder().map(|id| (id.clone(), claim.epoch))
        });

        self.actions.push(Action::Route { partition, owner });
    }

    pub(super) fn start_hook(&mut self) -> RunningHook {
        RunningHook { op: self.next_op(), since: self.now, reported: false }
    }

    /// The ID of this incarnation, or `None` before it has its lease.
    pub(super) fn id(&self) -> Option<NodeId> {
        let lease = self.lease.as_ref()?;
        Some(NodeId { node: self.identity.node.clone(), incarnation: lease.incarnation })
    }

    pub(super) fn is_me(&self, id: &NodeId) -> bool {
        id.node == self.identity.node && self.lease.as_ref().is_some_and(|lease| lease.incarnation == id.incarnation)
    }

    /// Whether this node has its lease and is in the plan.
    pub(super) fn has_joined(&self) -> bool {
        self.id().is_some_and(|id| self.view.is_planned(&id))
    }

    /// Whether this node has acquired its lease and has not given it up or lost it. It may be suspended.
    pub(super) fn is_participating(&self) -> bool {
        matches!(self.stage, Stage::Running | Stage::Lingering { .. })
    }

    /// Whether this node is giving up its lease. It then owns nothing, and the service is not notified.
    pub(super) fn is_giving_up(&self) -> bool {
        matches!(self.stage, Stage::GivingUp { .. })
    }

    /// Whether this node may act now: it holds its lease, and less than three quarters of it have elapsed.
    pub(super) fn may_act(&self) -> bool {
        self.is_participating() && self.lease.as_ref().is_some_and(|lease| self.now < lease.act_until(&self.timing))
    }

    /// Whether this node may act for at least half a lease more, which is required before making a claim.
    pub(super) fn may_claim(&self) -> bool {
        let half = if guard::holds(Guard::HalfLeaseToClaim) { self.timing.lease / 2 } else { Duration::ZERO };
        self.may_act() && self.lease.as_ref().is_some_and(|lease| self.now + half <= lease.act_until(&self.timing))
    }

    pub(super) fn is_draining(&self) -> bool {
        self.drain_requested_at.is_some()
    }

    /// How long, in milliseconds, this node asks for its replica assignments to stay reserved once it is gone.
    pub(super) fn return_ms(&self) -> u64 {
        let delay = match (self.is_draining(), self.leaves_permanently) {
            (false, _) => self.timing.returns_after_eviction,
            (true, false) => self.timing.returns_after_leaving,
            (true, true) => Duration::ZERO,
        };

        u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether this node is draining with its replicas retained for its next process.
    pub(super) fn intends_to_return(&self) -> bool {
        self.identity.replicates && self.is_draining() && self.return_ms() > 0
    }

    /// Whether the lease of that node and incarnation is live, but no renewal has been seen for its whole duration.
    pub(super) fn is_silent(&self, node: &NodeName, incarnation: Incarnation) -> bool {
        self.view.leases.get(node).is_some_and(|seen| {
            let lease = &seen.record;
            lease.state == LeaseState::Live
                && lease.incarnation == incarnation
                && self.now >= self.observer.expires_at(node, seen)
        })
    }

    /// Whether there is a plan and it belongs to this generation.
    pub(super) fn plan_is_current(&self) -> bool {
        self.current_plan().is_some()
    }

    /// The plan, if it belongs to this generation.
    pub(super) fn current_plan(&self) -> Option<&PlanRecord> {
        self.view.plan.as_ref().map(|plan| &plan.record).filter(|plan| plan.generation == self.identity.generation)
    }

    /// Whether replication is active, which requires all members of the plan to support it.
    pub(super) fn is_replicating(&self) -> bool {
        self.identity.replicates && self.plan_is_current() && self.view.all_replicate
    }

    pub(super) fn slot(&self, partition: PartitionId) -> &PartitionSlot {
        &self.slots[partition.index()]
    }

    pub(super) fn set_phase(&mut self, partition: PartitionId, phase: PartitionPhase) {
        self.slots.set_phase(partition, phase);
    }
}

/// Node-wide state that reconciliation depends on. When it changes, every partition is reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ReconcileContext {
    pub(super) plan: Option<Revision>,
    pub(super) participating: bool,
    pub(super) draining: bool,
}

/// The lease's current permissions. They change with every late heartbeat, so only the affected partitions are
/// reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LeasePermissions {
    pub(super) to_act: bool,
    pub(super) to_claim: bool,
}

/// Collects deadlines and keeps the earliest one in the future.
pub(super) struct Wakes {
    pub(super) now: Time,
    pub(super) next: Option<Time>,
}

impl Extend<Time> for Wakes {
    fn extend<T: IntoIterator<Item = Time>>(&mut self, deadlines: T) {
        self.next = deadlines.into_iter().filter(|at| *at > self.now).chain(self.next).min();
    }
}
