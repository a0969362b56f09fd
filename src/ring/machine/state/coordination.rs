//! The state of failure detection and planning, which `coordinator` maintains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::coord::{LeaseState, PlanMember, PlanRecord, PlanReservation, Revision, WatchScope};
use crate::ring::io::OpId;
use crate::types::{Incarnation, NodeId, NodeName, Time};

/// State for failure detection and planning.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Coordination {
    pub(crate) scope: Option<WatchScope>,
    /// The previous watch scope, if the current one is all leases.
    pub(crate) scope_before: Option<WatchScope>,
    pub(crate) all_leases_seen: bool,
    pub(crate) coordinating: bool,
    /// A non-coordinator skips the membership check until this time, unless an input may affect membership.
    pub(crate) settled_until: Time,
    /// Evictions in flight: the target, and how long it had been silent.
    pub(crate) evictions: BTreeMap<OpId, (NodeId, Duration)>,
    pub(crate) plan_op: Option<PlanWrite>,
    pub(crate) plan_retry_at: Time,
    pub(crate) joining: BTreeMap<NodeId, Time>,
    /// Members of the plan whose leases have not been seen yet, and since when.
    pub(crate) awaited: BTreeMap<NodeId, Time>,
    pub(crate) known_members: BTreeMap<NodeName, bool>,
    pub(crate) plan_failed: bool,
    pub(crate) absences: BTreeMap<NodeId, Absence>,
    /// The revision of a plan known to be what this node would compute with no member frozen. Any other plan is
    /// recomputed once no member is frozen.
    pub(crate) sound_at: Option<Revision>,
    /// The inputs for which the plan was last found to be up to date.
    pub(crate) verified_inputs: Option<PlanInputs>,
    /// Degraded members, which get no new assignments.
    pub(crate) degraded: BTreeSet<NodeName>,
}

impl Coordination {
    /// Forces the plan to be recomputed, including one that is being written.
    pub(crate) fn invalidate_plan(&mut self) {
        (self.sound_at, self.verified_inputs) = (None, None);
        self.plan_op.iter_mut().for_each(|written| written.sound = false);
    }
}

/// Everything that a plan depends on.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) struct PlanInputs {
    pub(crate) members: Vec<PlanMember>,
    pub(crate) frozen: Vec<bool>,
    pub(crate) leases: Vec<(NodeName, Incarnation, LeaseState)>,
    pub(crate) claims_version: u64,
    pub(crate) plan: Option<Revision>,
    pub(crate) config: Option<Revision>,
    pub(crate) kept: Vec<PlanReservation>,
}

/// A plan write in flight.
#[derive(Debug, Clone, Hash)]
pub(crate) struct PlanWrite {
    pub(crate) op: OpId,
    pub(crate) plan: PlanRecord,
    /// Whether no member was frozen when the rows were computed.
    pub(crate) sound: bool,
}

/// When this node first saw that a member was offline or, if `returned`, had returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Absence {
    pub(crate) since: Time,
    pub(crate) returned: bool,
}
