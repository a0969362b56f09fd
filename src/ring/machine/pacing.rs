//! Congestion control: limits the partitions on which this node claims, adds replicas or hands off at the same time.
//!
//! Each of these writes the partition's claim, and the store sends every such write to every member. Unlimited, they
//! delay the heartbeats of a large ring until nodes are evicted, which causes more of them. A partition must therefore
//! be *admitted* to a window first. The window shrinks when writes time out, handoffs are abandoned or the lease runs
//! low, and grows as work completes. Work never waits for less urgent work, and removing a failed replica never waits.
//!
//! A partition that is not admitted is queued. [`resume`] has it reconciled again when there is room.
//!
//! Admission must be the last condition for starting work. Partitions that were admitted and then did nothing could
//! displace each other from the window for ever, within one step.

use std::collections::BTreeSet;

use super::state::{Admission, MachineState, PartitionPhase, PartitionSlot, Wakes};
use crate::coord::{CasError, Revision};
use crate::ring::congestion::Priority;
use crate::types::{NodeId, PartitionId};

/// The largest windows of all members add up to this.
const RING_WINDOW: usize = 256;
/// Claims of unowned partitions may always use this fraction of the largest window, so that failover stays fast after
/// an overload.
const UNOWNED_DIVISOR: usize = 4;

/// This node's largest window.
fn max_window(state: &MachineState) -> usize {
    let members = state.view.plan.as_ref().map_or(1, |plan| plan.record.members.len());
    RING_WINDOW / members.max(1)
}

fn has_room(state: &MachineState, priority: Priority) -> bool {
    let max = max_window(state);
    let floor = if priority == Priority::Unowned { max / UNOWNED_DIVISOR } else { 0 };
    let as_urgent = state.pacing.admitted.values().filter(|admission| admission.priority <= priority);

    as_urgent.count() < state.pacing.window.limit(max).max(floor)
}

/// Empties the queue after a new plan, which has every partition reconciled and so queued again if necessary.
fn drop_outdated_queue(state: &mut MachineState) {
    let plan = state.view.plan.as_ref().map(|plan| plan.revision);
    if state.pacing.waiting_plan.take_if(|queued_under| Some(*queued_under) != plan).is_some() {
        state.pacing.waiting.clear();
    }
}

/// Admits the partition, or queues it and returns `false`. An admitted partition may go on to its next piece of work.
fn admit(state: &mut MachineState, partition: PartitionId, priority: Priority) -> bool {
    if state.pacing.admitted.contains_key(&partition) {
        return true;
    }

    drop_outdated_queue(state);
    let must_yield = state.pacing.waiting.first().is_some_and(|(most_urgent, _)| *most_urgent < priority);
    if must_yield || !has_room(state, priority) {
        state.pacing.waiting_plan = state.view.plan.as_ref().map(|plan| plan.revision);
        state.pacing.waiting.insert((priority, partition));
        return false;
    }

    let expires_at = state.now + state.timing.lease;
    let move_failures = state.slot(partition).move_failures;
    state
        .pacing
        .admitted
        .insert(partition, Admission { priority, expires_at, move_failures, defers_set_change: false });

    true
}

/// Whether this node may claim the unowned partition now.
pub(super) fn admit_claim(state: &mut MachineState, partition: PartitionId) -> bool {
    admit(state, partition, Priority::Unowned)
}

/// Whether this node may begin to hand off the partition now.
pub(super) fn admit_handoff(state: &mut MachineState, partition: PartitionId) -> bool {
    let priority = if state.is_draining() { Priority::Drain } else { Priority::Balance };
    admit(state, partition, priority)
}

/// Returns those of the `wanted` learners that the partition may have now: all of them, or only the existing ones.
pub(super) fn admit_learners(
    state: &mut MachineState,
    partition: PartitionId,
    mut wanted: BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_learner = |state: &MachineState, id: &NodeId| state.slot(partition).replication.learners.contains_key(id);
    if wanted.iter().all(|id| is_learner(state, id)) {
        return wanted;
    }

    let priority = match () {
        () if state.is_draining() => Priority::Drain,
        () if lacks_replicas(state, partition) => Priority::Repair,
        () => Priority::Balance,
    };

    if !admit(state, partition, priority) {
        wanted.retain(|id| is_learner(state, id));
    }

    wanted
}

/// Whether fewer live nodes are in the partition's in-sync set than the plan assigns to it.
fn lacks_replicas(state: &MachineState, partition: PartitionId) -> bool {
    let view = &state.view;
    let in_sync = view.claims.get(&partition).into_iter().flat_map(|seen| &seen.record.replicas);
    let row = view.plan.as_ref().and_then(|plan| plan.record.rows.get(partition.index()));

    in_sync.filter(|id| view.is_live_target(id)).count() < row.map_or(0, Vec::len)
}

/// Whether to postpone adding the learners that have caught up. While other partitions are queued, one write for all of
/// a partition's learners is worth the wait, which ends with the admission.
pub(super) fn defer_set_change(state: &mut MachineState, partition: PartitionId) -> bool {
    let is_catching_up = state.slot(partition).replication.learners().any(|(_, caught_up)| !caught_up);
    let Some(admission) = state.pacing.admitted.get_mut(&partition) else { return false };

    admission.defers_set_change = is_catching_up && !state.pacing.waiting.is_empty();
    admission.defers_set_change
}

/// Shrinks the window after a sign of overload.
pub(super) fn note_congestion(state: &mut MachineState) {
    state.pacing.window.on_congestion(state.now, state.pacing.admitted.len(), state.timing.beat());
}

/// Shrinks the window if a write to the store, such as a heartbeat or a claim, got no response.
pub(super) fn note_write_result(state: &mut MachineState, result: &Result<Revision, CasError>) {
    if matches!(result, Err(CasError::Unknown(_) | CasError::NotSent(_))) {
        note_congestion(state);
    }
}

/// Ends the admissions of finished work, and gives the next queued partition its turn. Returns whether any partition
/// must be reconciled again.
pub(super) fn resume(state: &mut MachineState) -> bool {
    let has_due_change = end_admissions(state);
    drop_outdated_queue(state);

    // With little of the lease left, the partition could not start its work and the whole queue would be tried.
    let next = state.pacing.waiting.first().filter(|(priority, _)| state.may_claim() && has_room(state, *priority));
    let Some(&(priority, partition)) = next else { return has_due_change };

    state.pacing.waiting.remove(&(priority, partition));
    state.slots.touch(partition);
    true
}

/// Returns whether that ended the wait of a deferred set change.
fn end_admissions(state: &mut MachineState) -> bool {
    let has_ended = |(partition, admission): &(&PartitionId, &Admission)| {
        let slot = state.slot(**partition);
        match slot.phase {
            _ if is_abandoned(slot, admission) => true,
            // A handoff has its own deadline.
            PartitionPhase::Moving(_) => false,
            _ => !is_busy(state, slot) || state.now >= admission.expires_at,
        }
    };

    let ended: Vec<(PartitionId, Admission)> =
        state.pacing.admitted.iter().filter(has_ended).map(|(partition, admission)| (*partition, *admission)).collect();
    let max = max_window(state);
    for (partition, admission) in &ended {
        if is_abandoned(state.slot(*partition), admission) {
            note_congestion(state);
        } else {
            // Work that has merely expired counts too: a long full sync is no sign of overload.
            state.pacing.window.on_success(state.now, max);
        }

        state.pacing.admitted.remove(partition);

        if admission.defers_set_change {
            state.slots.touch(*partition);
        }
    }

    ended.iter().any(|(_, admission)| admission.defers_set_change)
}

fn is_abandoned(slot: &PartitionSlot, admission: &Admission) -> bool {
    slot.move_failures > admission.move_failures
}

/// Whether the partition is being claimed or is getting replicas. Recovery after a takeover does not count, because it
/// may be waiting for a silent survivor. Nor does a learner that must wait for its log to work again.
fn is_busy(state: &MachineState, slot: &PartitionSlot) -> bool {
    let is_spared = |(id, _): (&NodeId, bool)| state.coordination.failing_logs.contains(&id.node);

    match slot.phase {
        PartitionPhase::Claiming(_) => true,
        PartitionPhase::Serving { .. } => {
            !slot.replication.learners().all(is_spared) || slot.replication.change.is_some()
        }
        _ => false,
    }
}

/// Adds the expiry of each admission for which something is waiting.
pub(super) fn add_wakes(state: &MachineState, wakes: &mut Wakes) {
    let has_queue = !state.pacing.waiting.is_empty();
    let awaited = state.pacing.admitted.values().filter(|admission| has_queue || admission.defers_set_change);
    wakes.extend(awaited.map(|admission| admission.expires_at));
}
