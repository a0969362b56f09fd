//! The lifecycle of this node's incarnation, from acquiring its lease to finishing.
//!
//! [`Stage`] lists the states; start at [`advance`]. `records` writes this node's lease and member records, `shutdown`
//! ends the incarnation, and `own_lease` acquires and renews the lease.

pub(super) mod own_lease;
pub(super) mod records;
pub(super) mod shutdown;

use super::generation::{fencing, restore};
use super::state::{MachineState, Stage, Wakes};
use super::succession;
use crate::types::Time;
use crate::types::guard::{self, Guard};

/// Performs the stage transitions and lease writes that are due.
pub(super) fn advance(state: &mut MachineState) {
    if state.stage == Stage::HoldingOff && may_seek_lease(state) {
        state.stage = Stage::Seeking { renewals_seen: 0, wait_reported: false };
    }

    if matches!(state.stage, Stage::Seeking { .. })
        && state.leases_seen
        && (state.ring_seen || !guard::holds(Guard::SnapshotAsUnit))
    {
        own_lease::seek(state);
    }

    own_lease::advance_acquisition(state);

    if matches!(state.stage, Stage::Running | Stage::Lingering { .. }) {
        own_lease::heartbeat_if_due(state);
        own_lease::notice_suspension(state);
    }

    shutdown::advance_giving_up(state);

    if let Stage::GivingUp { until, .. } | Stage::Losing { until, .. } = state.stage
        && state.now >= until
    {
        shutdown::finish_now(state);
    }
}

fn may_seek_lease(state: &MachineState) -> bool {
    if !is_generation_established(state) {
        return state.now >= hold_off_end(state) && restore::is_finished(state);
    }

    // With its lease, a node that has files counts as back. That can end the wait for a claim that it has yet to
    // replace. A node with later state could no longer contest the ring.
    let has_to_restore = state.restoring.saved_by.is_some() || succession::has_later_state(state);

    !has_to_restore || restore::is_finished(state)
}

/// When the gates of the previous generation have closed.
fn hold_off_end(state: &MachineState) -> Time {
    state.started_at + fencing::longest_lease(state)
}

/// Whether no node can still act under the previous generation: there was none, or this generation has a plan, whose
/// author already waited in `Stage::HoldingOff` before taking its lease.
///
/// The `meta` record that names the new generation is not enough. It may have only just been written, and a node that
/// has not seen it can act for 3/4 of a lease.
fn is_generation_established(state: &MachineState) -> bool {
    !state.identity.generation.has_former() || state.plan_is_current() || !guard::holds(Guard::HoldOff)
}

pub(super) fn add_wakes(state: &MachineState, wakes: &mut Wakes) {
    match &state.stage {
        Stage::HoldingOff => wakes.extend([hold_off_end(state)]),
        Stage::Lingering { since, .. } => {
            wakes.extend([*since + state.timing.linger, *since + state.timing.let_go_limit]);
        }
        Stage::GivingUp { until, .. } | Stage::Losing { until, .. } => wakes.extend([*until]),
        Stage::Acquiring(acquisition) if acquisition.op.is_none() => wakes.extend([acquisition.retry_at]),
        Stage::Seeking { .. } => {
            let own = state.view.leases.get(&state.identity.node);
            wakes.extend(own.map(|seen| state.observer.expires_at(&state.identity.node, seen)));
        }
        _ => {}
    }

    if let Some(lease) = &state.lease {
        wakes.extend(lease.next_wake());
        wakes.extend([lease.act_until(&state.timing)]);
    }

    wakes.extend(shutdown::drain_deadline(state));
    wakes.extend(shutdown::leaves_without_lease_at(state));

    if state.member_op.is_none() {
        wakes.extend([state.member_retry_at]);
    }
}
