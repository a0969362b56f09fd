//! Limits the handoffs to a node whose hooks keep failing, because each one pauses a healthy partition.
//!
//! A node is *on probation* from when several partitions in a row fail to start until one starts. It then accepts one
//! handoff at a time, after a backoff, and owners whose offers it rejects send theirs one at a time too. Partitions
//! without an owner are exempt, because an attempt to start them disturbs nothing.

use std::time::Duration;

use crate::ring::failure::ON_PROBATION;
use crate::ring::machine::state::MachineState;
use crate::types::{NodeId, PartitionId};

/// The number of different partitions that must fail. One failure may be the fault of that partition's state.
const MIN_FAILED_PARTITIONS: usize = 2;
/// The time between the turns of consecutive partitions, once a target's backoff has ended.
const TURN_SPACING: Duration = Duration::from_millis(1);

/// Records that `restore` or `on_own` failed.
pub(super) fn start_failed(state: &mut MachineState, partition: PartitionId) {
    let probation = &mut state.slots.probation;
    probation.failed.insert(partition);

    // Partitions are counted rather than attempts, so that a few that can never start do not hold up all others.
    let failed = u32::try_from(probation.failed.len()).unwrap_or(u32::MAX);
    probation.accepts_at = state.now + state.timing.backoff_after(failed);
}

/// Records that `on_own` succeeded, which ends the probation.
pub(super) fn start_succeeded(state: &mut MachineState) {
    state.slots.probation.failed.clear();
}

/// Whether this node is on probation and accepts no handoff at `now`, except from a draining owner.
#[cfg(feature = "testing")]
pub(crate) fn is_backing_off(state: &MachineState, now: crate::types::Time) -> bool {
    let probation = &state.slots.probation;
    probation.failed.len() >= MIN_FAILED_PARTITIONS && now < probation.accepts_at
}

/// Rejects an offer that this node must not accept yet. A draining owner has a deadline, so it skips the backoff.
pub(super) fn check_offer(state: &MachineState, from: &NodeId) -> Result<(), String> {
    let probation = &state.slots.probation;
    if probation.failed.len() < MIN_FAILED_PARTITIONS {
        return Ok(());
    }

    let mut members = state.view.plan.iter().flat_map(|plan| &plan.record.members);
    let is_due = state.now >= probation.accepts_at || members.any(|member| member.id == *from && member.draining);
    if is_due && !state.slots.is_any_starting() { Ok(()) } else { Err(ON_PROBATION.to_owned()) }
}

/// Backs off from `target`, which rejected an offer because it is on probation.
pub(super) fn offer_rejected(state: &mut MachineState, target: &NodeId) {
    let targets = &mut state.slots.probation.targets;
    targets.retain(|id, _| state.view.is_live_target(id));

    let backoff = targets.entry(target.clone()).or_default();
    backoff.rejections += 1;
    backoff.next_at = state.now + state.timing.backoff_after(backoff.rejections);
}

/// Shortens the backoff from `target`. Its hooks have yet to run, so only several acceptances in a row end it.
pub(super) fn offer_accepted(state: &mut MachineState, target: &NodeId) {
    let targets = &mut state.slots.probation.targets;
    let Some(backoff) = targets.get_mut(target) else { return };

    backoff.rejections /= 2;
    backoff.next_at = state.now + state.timing.backoff_after(backoff.rejections);
    targets.retain(|_, backoff| backoff.rejections > 0);
    state.slots.touch_all();
}

/// Whether a handoff to `target` must wait for that node's backoff. If so, schedules the partition's next attempt.
///
/// Partitions take turns in rotation. The target's backoff grows only with the number of different partitions that
/// fail, so it would stay short if the lowest few were offered again and again.
pub(super) fn awaits_turn(state: &mut MachineState, partition: PartitionId, target: &NodeId) -> bool {
    let Some(backoff) = state.slots.probation.targets.get(target) else { return false };

    let count = u32::from(state.identity.partitions.get());
    let place = (u32::from(partition.get()) + count - backoff.first_in_turn) % count;
    let next_at = backoff.next_at + TURN_SPACING * place;

    if state.now >= next_at || state.is_draining() {
        return false;
    }

    // Writing to the slot would have a waiting partition reconciled in every step.
    if state.slot(partition).next_turn_at != Some(next_at) {
        state.slots[partition.index()].next_turn_at = Some(next_at);
    }

    true
}

/// Records that a handoff to `target` starts. If the target is on probation, the next one has to wait.
pub(super) fn take_turn(state: &mut MachineState, partition: PartitionId, target: &NodeId) {
    if !state.is_draining()
        && let Some(backoff) = state.slots.probation.targets.get_mut(target)
    {
        backoff.first_in_turn = u32::from(partition.get()) + 1;
        backoff.next_at = state.now + state.timing.backoff_after(backoff.rejections);
    }
}
