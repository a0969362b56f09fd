//! The machine's invariants, checked in test builds so that a test fails at the step that breaks one.
//!
//! Each invariant holds for any order of inputs, including duplicates and those after a store rollback. The checks do
//! not allocate, and cover only the partitions that were reconciled, so a step still costs in proportion to what
//! changed. Start at [`node`] and [`partitions`].

use super::state::{HandoffStep, MachineState, PartitionPhase, Stage};
use crate::coord::Revision;
use crate::ring::io::{Action, OpId};
use crate::types::{PartitionId, guard};

/// Panics with the name of the invariant and the node, and the partition's slot if one is given.
macro_rules! ensure {
    ($holds:expr, $name:literal, $state:expr) => {
        assert!($holds, "invariant broken: {}; node {} is {:?}", $name, $state.identity.node, $state.stage)
    };
    ($holds:expr, $name:literal, $state:expr, $partition:expr) => {
        assert!(
            $holds,
            "invariant broken: {}; partition {} on node {} is {:?}",
            $name,
            $partition,
            $state.identity.node,
            $state.slot($partition)
        )
    };
}

/// Checks the node-wide state and the actions at the end of a step.
pub(super) fn node(state: &MachineState) {
    if !guard::all_hold() {
        return;
    }

    lease_matches_stage(state);
    lease_is_timed_from_the_past(state);
    suspension_matches_lease(state);
    gate_opens_only_for_a_participant(state);
    partitions_need_a_lease(state);
    lingering_node_is_drained(state);
    handoffs_are_within_limit(state);
}

/// Checks partitions that have just been reconciled.
pub(super) fn partitions(state: &MachineState, reconciled: &[PartitionId]) {
    if !guard::all_hold() {
        return;
    }

    for &partition in reconciled {
        phase_is_indexed(state, partition);

        // Most partitions of a large ring are in this phase, to which nothing below applies.
        if matches!(state.slot(partition).phase, PartitionPhase::NotOwned) {
            continue;
        }

        hook_is_indexed(state, partition);
        write_is_indexed(state, partition);
        owner_is_not_superseded(state, partition);
        written_claim_is_own(state, partition);
        start_waits_only_for_the_lease(state, partition);
        keeper_does_not_replicate(state, partition);
        handoff_has_a_valid_target(state, partition);
        abandoning_claim_races_the_target(state, partition);
        set_change_replaces_the_served_claim(state, partition);
        set_change_waits_for_added_members(state, partition);
    }
}

fn lease_matches_stage(state: &MachineState) {
    let is_matching = match state.stage {
        Stage::HoldingOff | Stage::Seeking { .. } | Stage::Acquiring(_) => state.lease.is_none(),
        Stage::Running | Stage::Lingering { .. } | Stage::GivingUp { .. } | Stage::Losing { .. } => {
            state.lease.is_some()
        }
        Stage::Over => true,
    };

    ensure!(is_matching, "the lease matches the stage", state);
}

/// A later deadline would let this node act after other nodes have seen its lease expire.
fn lease_is_timed_from_the_past(state: &MachineState) {
    let Some(lease) = &state.lease else { return };

    let latest = state.now + state.timing.act();
    ensure!(lease.act_until(&state.timing) <= latest, "the lease is timed from a write in the past", state);
}

fn suspension_matches_lease(state: &MachineState) {
    if !state.is_participating() {
        return;
    }

    let is_suspended = state.suspended_at.is_some();
    ensure!(is_suspended != state.may_act(), "a node is suspended exactly while it may not act", state);
}

fn gate_opens_only_for_a_participant(state: &MachineState) {
    if state.is_participating() {
        return;
    }

    let last_change = state.actions.iter().rfind(|action| matches!(action, Action::OpenGate(_) | Action::CloseGate));
    let is_left_open = matches!(last_change, Some(Action::OpenGate(_)));
    ensure!(!is_left_open, "only a participating node opens its gate", state);
}

fn partitions_need_a_lease(state: &MachineState) {
    ensure!(state.lease.is_some() || state.slots.all_not_owned(), "a node without a lease has no partition", state);
}

/// A lingering node leaves without releasing anything.
fn lingering_node_is_drained(state: &MachineState) {
    if matches!(state.stage, Stage::Lingering { .. }) {
        ensure!(state.is_draining() && state.slots.all_not_owned(), "a lingering node is drained", state);
    }
}

fn handoffs_are_within_limit(state: &MachineState) {
    ensure!(state.slots.moving() <= state.timing.parallel_moves, "handoffs are within their limit", state);
}

/// Fails if a phase was assigned without `set_phase`.
fn phase_is_indexed(state: &MachineState, partition: PartitionId) {
    let is_active = !matches!(state.slot(partition).phase, PartitionPhase::NotOwned);
    ensure!(state.slots.is_indexed_as_active(partition) == is_active, "the phase is indexed", state, partition);
}

/// Otherwise the hook's result would never reach the partition.
fn hook_is_indexed(state: &MachineState, partition: PartitionId) {
    let Some((_, hook)) = state.slot(partition).hook() else { return };

    ensure!(state.slots.is_hook_indexed(hook.op, partition), "a running hook is indexed", state, partition);
}

/// Otherwise the write's result would never reach the partition.
fn write_is_indexed(state: &MachineState, partition: PartitionId) {
    let Some(op) = awaited_write(state, partition) else { return };

    ensure!(state.slots.is_write_indexed(op, partition), "a write in flight is indexed", state, partition);
}

/// Only a later revision counts: the view may lag behind this node's own write, or predate a store rollback.
fn owner_is_not_superseded(state: &MachineState, partition: PartitionId) {
    let Some(revision) = held_revision(state, partition) else { return };
    let Some(later) = state.view.claims.get(&partition).filter(|seen| seen.revision > revision) else { return };

    let is_own = later.record.holder().is_some_and(|holder| state.is_me(holder));
    ensure!(is_own, "an owner knows no later claim of another node", state, partition);
}

fn written_claim_is_own(state: &MachineState, partition: PartitionId) {
    let claim = match &state.slot(partition).phase {
        PartitionPhase::Claiming(claiming) => &claiming.claim,
        PartitionPhase::Releasing { claim, .. } => claim,
        _ => return,
    };

    let is_own = state.is_me(&claim.owner) && claim.generation == state.identity.generation;
    ensure!(is_own, "a node claims and releases in its own name and generation", state, partition);
}

fn start_waits_only_for_the_lease(state: &MachineState, partition: PartitionId) {
    if matches!(state.slot(partition).phase, PartitionPhase::Owned { .. }) {
        ensure!(!state.may_act(), "on_own is deferred only while suspended", state, partition);
    }
}

fn keeper_does_not_replicate(state: &MachineState, partition: PartitionId) {
    if matches!(state.slot(partition).phase, PartitionPhase::Keeping) {
        ensure!(!state.identity.replicates, "only a node without replication is a keeper", state, partition);
    }
}

fn handoff_has_a_valid_target(state: &MachineState, partition: PartitionId) {
    let PartitionPhase::Moving(handoff) = &state.slot(partition).phase else { return };

    let is_valid = match &handoff.to {
        Some(target) => !state.is_me(target),
        None => state.is_draining() && !matches!(handoff.step, HandoffStep::Offering),
    };

    ensure!(is_valid, "a handoff goes to another node, or releases in a drain", state, partition);
}

/// The owner and the target must write at the same revision, so that only one of them wins.
fn abandoning_claim_races_the_target(state: &MachineState, partition: PartitionId) {
    let PartitionPhase::Claiming(claiming) = &state.slot(partition).phase else { return };
    let Some(handoff) = &claiming.abandoned else { return };

    let is_race = claiming.expected == handoff.revision && claiming.claim.epoch == handoff.epoch.next();
    ensure!(is_race, "an abandoned handoff claims the next epoch at the offered revision", state, partition);
}

/// A handoff that overlapped a set change would offer a revision that the change is about to replace.
fn set_change_replaces_the_served_claim(state: &MachineState, partition: PartitionId) {
    let slot = state.slot(partition);
    let Some(change) = &slot.replication.change else { return };

    let is_current = match slot.phase {
        PartitionPhase::Serving { revision, .. } => change.expected == revision,
        // The change is dropped when `on_release` returns.
        PartitionPhase::Losing { .. } => true,
        _ => false,
    };

    ensure!(is_current, "a set change replaces the claim that is being served", state, partition);
}

fn set_change_waits_for_added_members(state: &MachineState, partition: PartitionId) {
    let Some(change) = &state.slot(partition).replication.change else { return };

    let is_early = change.op.is_some() && !change.lagging_members.is_empty();
    ensure!(!is_early, "a set change is sent only once the added members have caught up", state, partition);
}

/// The write whose result the partition's phase awaits.
fn awaited_write(state: &MachineState, partition: PartitionId) -> Option<OpId> {
    let slot = state.slot(partition);
    match &slot.phase {
        PartitionPhase::Claiming(claiming) => claiming.op,
        PartitionPhase::Releasing { op, .. } => *op,
        PartitionPhase::Recovering { held_claim, .. } => held_claim.as_ref()?.op,
        PartitionPhase::Confirming { change, .. } => change.op,
        PartitionPhase::Serving { .. } => slot.replication.change.as_ref()?.op,
        _ => None,
    }
}

/// The revision of the claim under which this node acts as the owner.
fn held_revision(state: &MachineState, partition: PartitionId) -> Option<Revision> {
    match &state.slot(partition).phase {
        PartitionPhase::Recovering { revision, .. }
        | PartitionPhase::Owned { revision, .. }
        | PartitionPhase::Starting { revision, .. }
        | PartitionPhase::Serving { revision, .. } => Some(*revision),
        PartitionPhase::Confirming { change, .. } => Some(change.expected),
        PartitionPhase::Moving(handoff) => Some(handoff.revision),
        _ => None,
    }
}
