//! Marks a new stateful ring as used before it acknowledges its first change. `coord::succession` has the rules.

use super::coordinator::safe_defaults;
use super::state::MachineState;
use crate::coord::{Rival, Succession};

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
