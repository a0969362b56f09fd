//! Keeps this node from a partition that it has failed to start or recover, for a backoff.
//!
//! After a failed handoff, the backoff spares a healthy owner further pauses. It must not outlast that purpose, so it
//! ends when no other node can take the partition over, and is short while the owner drains.

use std::time::Duration;

use crate::ring::event::Origin;
use crate::ring::machine::state::MachineState;
use crate::ring::settings::Timing;
use crate::types::PartitionId;

/// The longest delay between the handoffs of one partition from a draining owner: 4 s by default. The longest backoff
/// would take all of the drain's time.
pub(super) fn max_backoff_in_drain(timing: &Timing) -> Duration {
    timing.backoff_after(5)
}

/// Excludes this node from the partition, with a backoff that grows with consecutive failures. `origin` tells how it
/// came by the partition.
pub(super) fn begin(state: &mut MachineState, partition: PartitionId, origin: Origin) {
    let slot = &mut state.slots[partition.index()];
    let is_handoff = origin == Origin::Switch;

    if slot.failed_in_handoff && !is_handoff {
        slot.start_failures = 0;
    }

    slot.failed_in_handoff = is_handoff;
    slot.start_failures += 1;

    // Start two doublings above the initial backoff.
    let until = state.now + state.timing.backoff_after(slot.start_failures + 2);
    state.slots.exclude(partition, until);
}

/// Whether this node is excluded after a failed handoff, and the plan has taken that into account.
pub(super) fn is_planned_after_handoff(state: &MachineState, partition: PartitionId) -> bool {
    let slot = state.slot(partition);
    let mut members = state.current_plan().into_iter().flat_map(|plan| &plan.members);

    slot.failed_in_handoff
        && slot.is_excluded(state.now)
        && members.any(|member| state.is_me(&member.id) && member.excluded.contains(&partition))
}

pub(super) fn end(state: &mut MachineState, partition: PartitionId) {
    state.slots[partition.index()].excluded_until = None;
}

/// Shortens the exclusion if the partition's owner is draining and has no other successor.
pub(super) fn shorten_for_drain(state: &mut MachineState, partition: PartitionId) {
    if !is_planned_after_handoff(state, partition) || state.view.planned_owner(partition).is_some() {
        return;
    }

    let holder = state.view.holder(partition);
    let mut members = state.current_plan().into_iter().flat_map(|plan| &plan.members);
    let is_draining = members.any(|member| member.draining && Some(&member.id) == holder);
    let until = state.now + max_backoff_in_drain(&state.timing);

    if is_draining && state.slot(partition).is_excluded(until) {
        state.slots.exclude(partition, until);
    }
}
