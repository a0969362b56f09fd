//! The *grace* before a planned handoff: the partition starts no jobs, and moves once its running ones have ended.
//!
//! The partition is served meanwhile, and takes no handoff slot, so all partitions of a node can wait at once. A
//! release without a successor has the same grace, and a drain that times out has a *last grace* before it gives up.

use crate::ring::io::{Action, OpId};
use crate::ring::machine::state::{Grace, MachineState, PartitionPhase, PartitionSlot};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId, Time};

/// A handoff that keeps failing must not extend a drain for ever.
const COUNTED_GRACES_MAX: u32 = 3;

/// Whether the handoff of a partition that is due to move must wait. Begins its grace if necessary.
pub(super) fn delays_handoff(state: &mut MachineState, partition: PartitionId, epoch: Epoch) -> bool {
    if state.job_grace.is_zero() || !guard::holds(Guard::JobGrace) {
        return false;
    }

    let grace = current(state, partition, epoch);
    if can_finish_jobs(state) {
        let grace = grace.unwrap_or_else(|| begin(state, partition, epoch));
        return state.now < grace.until;
    }

    if let Some(grace) = grace.filter(|grace| state.now < grace.until) {
        end_wait(state, grace.op, partition);
    }

    false
}

/// Whether a drain that has timed out must wait before it gives up. Begins the last grace if necessary.
pub(crate) fn delays_giving_up(state: &mut MachineState) -> bool {
    let until = *state.last_grace_until.get_or_insert(state.now + state.job_grace);
    let mut is_waiting = serves_draining_owners(state);

    for partition in state.identity.partitions.ids() {
        if let PartitionPhase::Serving { epoch, .. } = state.slot(partition).phase {
            is_waiting |= delays_handoff(state, partition, epoch);
        }
    }

    is_waiting && state.now < until
}

/// When all nodes stop, those that have released their partitions stay as replicas for the jobs of the others.
fn serves_draining_owners(state: &MachineState) -> bool {
    let all_drain = state.current_plan().is_some_and(|plan| plan.members.iter().all(|member| member.draining));

    all_drain && state.slots.all_not_owned()
}

fn can_finish_jobs(state: &MachineState) -> bool {
    let node = &state.identity.node;

    !state.coordination.unable_to_serve.contains(node) && !state.coordination.failing_logs.contains(node)
}

fn current(state: &MachineState, partition: PartitionId, epoch: Epoch) -> Option<Grace> {
    state.slot(partition).grace.filter(|grace| grace.epoch == epoch)
}

fn begin(state: &mut MachineState, partition: PartitionId, epoch: Epoch) -> Grace {
    let grace = Grace { op: state.next_op(), epoch, until: state.now + state.job_grace };
    let is_draining = state.is_draining();

    let slot = &mut state.slots[partition.index()];
    slot.grace = Some(grace);
    slot.drain_graces = slot.drain_graces.saturating_add(is_draining.into());

    state.actions.push(Action::BeginGrace { op: grace.op, partition, epoch });
    grace
}

/// Lets a partition that is not due to move start jobs again, unless its node is about to give up.
pub(super) fn cancel(state: &mut MachineState, partition: PartitionId, epoch: Epoch) {
    if current(state, partition, epoch).is_none() || state.last_grace_until.is_some() {
        return;
    }

    if let Some(until) = counted_end(state.slot(partition)) {
        state.drain_progress_at = state.drain_progress_at.max(until.min(state.now));
    }

    state.slots[partition.index()].grace = None;
    state.actions.push(Action::CancelGrace { partition });
}

/// Whether the partition is waiting for its jobs, and no earlier handoff of it has failed.
pub(crate) fn is_only_delay(state: &MachineState, partition: PartitionId) -> bool {
    let slot = state.slot(partition);

    slot.move_failures == 0 && slot.grace.is_some_and(|grace| state.now < grace.until)
}

/// The latest end of a grace. A drain's timeout counts from then.
pub(crate) fn last_end(state: &MachineState) -> Option<Time> {
    state.identity.partitions.ids().filter_map(|partition| counted_end(state.slot(partition))).max()
}

fn counted_end(slot: &PartitionSlot) -> Option<Time> {
    slot.grace.filter(|_| slot.drain_graces <= COUNTED_GRACES_MAX).map(|grace| grace.until)
}

/// Ends the wait of this grace early. Jobs still do not start.
pub(crate) fn end_wait(state: &mut MachineState, op: OpId, partition: PartitionId) {
    if let Some(grace) = state.slots[partition.index()].grace.as_mut().filter(|grace| grace.op == op) {
        grace.until = grace.until.min(state.now);
    }
}
