//! The state of failure detection and planning, which `coordinator` maintains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::coord::{LeaseState, PlanMember, PlanRecord, PlanReservation, Revision, WatchScope};
use crate::ring::io::OpId;
use crate::types::{Incarnation, NodeId, NodeName, Time};

/// State for failure detection and planning.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Coordination {
    /// The leases that are being watched.
    pub(crate) scope: Option<WatchScope>,
    /// The previous watch scope, if the current one is all leases.
    pub(crate) previous_scope: Option<WatchScope>,
    /// The watch on all leases has delivered its snapshot.
    pub(crate) all_leases_seen: bool,
    pub(crate) coordinating: bool,
    /// The members that are older than this node, oldest first.
    pub(crate) older_members: Vec<NodeId>,
    /// A non-coordinator skips the membership check until this time, unless an input may affect membership.
    pub(crate) next_check_at: Time,
    /// Evictions in flight: the target, and how long it had been silent.
    pub(crate) evictions: BTreeMap<OpId, (NodeId, Duration)>,
    pub(crate) plan_op: Option<PlanWrite>,
    pub(crate) plan_retry_at: Time,
    /// The write of `config` in flight.
    pub(crate) config_op: Option<OpId>,
    /// `config` is not written before this time.
    pub(crate) config_write_at: Time,
    /// A level that was lowered does not rise before this time.
    pub(crate) raise_at: Time,
    /// Whether a partition on this node has changed in a ring that was unused.
    pub(crate) has_changes: bool,
    /// Live nodes that are not yet in the plan, and when each was first seen.
    pub(crate) joining: BTreeMap<NodeId, Time>,
    /// Members of the plan whose leases have not been seen yet, and since when.
    pub(crate) awaited: BTreeMap<NodeId, Time>,
    /// Live nodes that are kept out of the plan for now, because they keep failing.
    pub(crate) kept_out_of_plan: BTreeSet<NodeName>,
    /// The plan's members as last reported in events, and whether each is draining.
    pub(crate) known_members: BTreeMap<NodeName, bool>,
    /// The planner's last run failed, and that has been reported.
    pub(crate) plan_failed: bool,
    /// Timers for the nodes whose replica assignments the plan reserves.
    pub(crate) absences: BTreeMap<NodeId, Absence>,
    /// The revision of a plan known to be what this node would compute with no member *frozen* (silent for half a
    /// lease, and so given no new assignments). Any other plan is recomputed once no member is frozen.
    pub(crate) unconstrained_plan_revision: Option<Revision>,
    /// The inputs for which the plan was last found to be up to date.
    pub(crate) verified_inputs: Option<PlanInputs>,
    /// Degraded members, which get no new assignments.
    pub(crate) degraded: BTreeSet<NodeName>,
    /// Members whose service cannot execute requests. They own only what no other member can.
    pub(crate) unable_to_serve: BTreeSet<NodeName>,
    /// Members whose write-ahead log fails. Every owner uses this, and not only the coordinator.
    pub(crate) failing_logs: BTreeSet<NodeName>,
}

impl Coordination {
    /// Forces the plan to be recomputed, including one that is being written.
    pub(crate) fn invalidate_plan(&mut self) {
        self.unconstrained_plan_revision = None;
        self.verified_inputs = None;
        self.plan_op.iter_mut().for_each(|write| write.unconstrained = false);
    }
}

/// Everything that a plan depends on.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) struct PlanInputs {
    pub(crate) members: Vec<PlanMember>,
    /// For each of `members`, whether it appears suspended.
    pub(crate) frozen: Vec<bool>,
    pub(crate) leases: Vec<(NodeName, Incarnation, LeaseState)>,
    pub(crate) claims_version: u64,
    pub(crate) plan: Option<Revision>,
    pub(crate) config: Option<Revision>,
    pub(crate) reservations: Vec<PlanReservation>,
}

/// A plan write in flight.
#[derive(Debug, Clone, Hash)]
pub(crate) struct PlanWrite {
    pub(crate) op: OpId,
    pub(crate) plan: PlanRecord,
    /// Whether the rows were computed with no member frozen, and have not been invalidated since.
    pub(crate) unconstrained: bool,
}

/// When this node first saw that a member was offline or, if `returned`, had returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Absence {
    pub(crate) since: Time,
    pub(crate) returned: bool,
}

/// The latest incarnation of a node, and how many before it failed soon after they started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CrashHistory {
    pub(crate) incarnation: Incarnation,
    /// When this node first saw the incarnation's member record.
    pub(crate) announced_at: Time,
    /// When this node first saw the incarnation in the plan.
    pub(crate) planned_at: Option<Time>,
    /// Whether the incarnation has been a member long enough that a failure is no longer early.
    pub(crate) is_stable: bool,
    /// The number of early failures in a row before this incarnation.
    pub(crate) failures: u32,
}
