//! Marks a new stateful ring as used before it acknowledges its first change, and notices a ring that has resumed
//! without this node's later state. `coord::succession` has the rules.

use super::coordinator::safe_defaults;
use super::generation::restore;
use super::state::MachineState;
use crate::coord::{Rival, Succession};
use crate::types::guard::{Guard, holds};

fn current(state: &MachineState) -> Option<&Succession> {
    let config = state.view.config.as_ref()?;

    config.record.succession.of(state.identity.generation)
}

pub(super) fn is_unused(state: &MachineState) -> bool {
    current(state).is_some_and(|succession| succession.is_unused)
}

/// The node because of which the ring must serve nothing.
pub(super) fn rival(state: &MachineState) -> Option<&Rival> {
    current(state)?.rival.as_ref()
}

/// Whether this stateful node with files has yet to join, and all that it knows is from an earlier generation.
pub(super) fn is_returning(state: &MachineState) -> bool {
    let is_from_before = state.restoring.backup.has_plan_before(state.identity.generation);
    let has_files = state.identity.facts.recovers_disks && state.identity.facts.has_write_ahead_log;

    state.lease.is_none() && has_files && is_from_before
}

/// Whether this returning node knows a later plan than the one from which the ring has resumed.
pub(super) fn has_later_state(state: &MachineState) -> bool {
    if !is_returning(state) || !state.ring_seen || !holds(Guard::UsedRingStops) {
        return false;
    }

    let is_abandoned = current(state).is_some_and(|succession| !succession.abandoned.is_empty());
    let is_later = |origin| state.restoring.backup.has_run_after(origin, &state.identity.node);

    !is_abandoned && restore::resumed_from(state).is_some_and(is_later)
}

/// Whether other nodes have claimed a partition from older state. The claim may still wait for this node.
pub(super) fn may_be_overtaken(state: &MachineState) -> bool {
    has_later_state(state) && state.view.claims.values().any(|seen| seen.record.generation == state.identity.generation)
}

/// Whether other nodes have served a partition from older state, or will do so whether or not this node joins.
pub(super) fn is_overtaken(state: &MachineState) -> bool {
    if !has_later_state(state) {
        return false;
    }

    let generation = state.identity.generation;
    let is_overdue = state.now >= restore::deadline(state);
    let omits_me = |partition| state.view.listed(partition).all(|id| id.node != state.identity.node);

    state.view.claims.iter().any(|(partition, seen)| {
        let is_recovering_without_me = is_overdue && seen.record.generation == generation && omits_me(*partition);

        seen.record.has_served_in(generation) || is_recovering_without_me
    })
}

pub(super) fn config_changed(state: &mut MachineState) {
    let has_had_rival = |succession: &Succession| succession.rival.is_some() || !succession.abandoned.is_empty();

    if current(state).is_some_and(has_had_rival) {
        state.slots.touch_all();
    }
}

/// Writes the mark if this node has a change that waits for it.
pub(super) fn advance(state: &mut MachineState) {
    if !state.coordination.has_changes || !is_unused(state) || rival(state).is_some() {
        return;
    }

    let Some(seen) = state.view.config.as_ref().filter(|_| safe_defaults::may_write(state)) else { return };

    let mut config = seen.record.clone();
    config.succession.is_unused = false;
    safe_defaults::write(state, config);
}
