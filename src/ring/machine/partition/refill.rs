//! The first step of a handoff to a node that may have evicted entries: a *refill* sends those that it lacks.
//!
//! The partition is served meanwhile. The target may also decline it; see `successor`.

use std::time::Duration;

use crate::ring::io::{RefillOutcome, RefillRequest};
use crate::ring::machine::state::{Handoff, HandoffStep, MachineState, PartitionPhase};
use crate::types::{Capability, Epoch, NodeId, PartitionId, Time};

/// How long an owner waits before it asks a node that has declined again.
const DECLINE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A refill that keeps failing must not extend a drain for ever.
const COUNTED_ATTEMPTS_MAX: u32 = 3;

pub(super) fn is_needed(state: &MachineState, target: &NodeId) -> bool {
    let supports = |node| state.view.facts_of(node).is_some_and(|facts| facts.has(Capability::Refills));
    state.is_replicating() && supports(&target.node) && supports(&state.identity.node)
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
    state.refills.requests.push(RefillRequest { op, partition, epoch, to, is_forced });

    HandoffStep::Refilling { op, outcome: None }
}

fn is_running(state: &MachineState, request: &RefillRequest) -> bool {
    let PartitionPhase::Moving(handoff) = &state.slot(request.partition).phase else { return false };
    matches!(handoff.step, HandoffStep::Refilling { op, .. } if op == request.op)
}

/// Records that the refill has made progress, and returns whether its handoff still waits for it.
pub(crate) fn note_progress(state: &mut MachineState, now: Time, request: &RefillRequest) -> bool {
    let is_running = is_running(state, request);

    if is_running && state.slot(request.partition).move_failures < COUNTED_ATTEMPTS_MAX {
        state.drain_progress_at = now;
    }

    is_running
}

/// Records the outcome, on which the next step acts.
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
    state.refills.declined.insert(target, state.now + DECLINE_RETRY_DELAY);

    // Other partitions are waiting to move to that node too.
    state.refills.has_new_decline = true;
    state.slots.touch_all();
}
