//! The first step of a handoff to a node that may have evicted entries: a *refill* sends those that it lacks.
//!
//! The partition is served meanwhile. The target may also decline it; see `successor`.

use crate::ring::io::{Action, RefillOutcome, RefillRequest};
use crate::ring::machine::state::{Handoff, HandoffStep, MachineState, PartitionPhase};
use crate::types::{Epoch, NodeId, PartitionId};

/// A refill that keeps failing must not extend a drain for ever.
const COUNTED_ATTEMPTS_MAX: u32 = 3;

/// The plan can arrive before the target's member record. A target that then cannot be refilled only costs an attempt.
pub(super) fn is_needed(state: &MachineState, target: &NodeId) -> bool {
    let supports = |node| state.view.facts_of(node).map(|facts| facts.takes_refills);
    state.is_replicating() && supports(&state.identity.node) == Some(true) && supports(&target.node) != Some(false)
}

/// Has the driver start a refill, and returns the handoff's step.
pub(super) fn begin(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    to: NodeId,
    is_forced: bool,
) -> HandoffStep {
    let op = state.next_op();
    let extends_drain = state.slot(partition).move_failures < COUNTED_ATTEMPTS_MAX;
    state.actions.push(Action::Refill(RefillRequest { op, partition, epoch, to, is_forced, extends_drain }));

    HandoffStep::Refilling { op, outcome: None }
}

pub(crate) fn is_running(state: &MachineState, request: &RefillRequest) -> bool {
    let PartitionPhase::Moving(handoff) = &state.slot(request.partition).phase else { return false };
    matches!(handoff.step, HandoffStep::Refilling { op, .. } if op == request.op)
}

/// Records the outcome, on which reconciliation acts.
pub(crate) fn finish(state: &mut MachineState, request: &RefillRequest, result: RefillOutcome) {
    if is_running(state, request)
        && let PartitionPhase::Moving(Handoff { step: HandoffStep::Refilling { outcome, .. }, .. }) =
            &mut state.slots[request.partition.index()].phase
    {
        *outcome = Some(result);
    }
}

pub(super) fn record_decline(state: &mut MachineState, target: NodeId) {
    let view = &state.view;
    state.refills.declined.retain(|id, _| view.is_planned(id));
    state.refills.declined.insert(target, state.now + state.refills.retry_delay);

    // Other partitions are waiting to move to that node too.
    state.refills.has_new_decline = true;
    state.slots.touch_all();
}
