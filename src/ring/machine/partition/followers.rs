//! Handles the replication layer's reports that a follower has caught up, gone silent or responded again.
//!
//! A report counts only for the epoch at which this node owns the partition. `replica_set` acts on the result at the
//! next reconciliation.

use super::{handoff, replica_set};
use crate::ring::io::OpId;
use crate::ring::machine::state::{FollowerSilence, MachineState};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId};

/// Records that a learner or an added member has caught up, as of the `Action::Replicate` identified by `op`.
pub(crate) fn caught_up(state: &mut MachineState, partition: PartitionId, epoch: Epoch, node: &NodeId, op: OpId) {
    if !state.identity.partitions.contains(partition) || replica_set::owned_epoch(state, partition) != Some(epoch) {
        return;
    }

    let replication = &mut state.slots[partition.index()].replication;
    if let Some(change) = &mut replication.change
        && (change.replicate_op.is_some_and(|listed_by| listed_by <= op) || !guard::holds(Guard::CaughtUpSince))
    {
        change.lagging_members.remove(node);
    }

    let Some(learner) = replication.learners.get_mut(node) else { return };

    let is_current = learner.since.is_some_and(|since| since <= op);
    if is_current || !guard::holds(Guard::CaughtUpSince) {
        learner.caught_up = true;

        if let Some(silence) = replication.silent.get_mut(node) {
            silence.ongoing = false;
        }
    }
}

/// Marks a follower as silent. Unless `removal` retains it, it is removed from the set or the learners, and becomes a
/// learner again after a backoff.
pub(crate) fn went_silent(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    node: &NodeId,
    needs_full_sync: bool,
) {
    if !state.identity.partitions.contains(partition) || replica_set::owned_epoch(state, partition) != Some(epoch) {
        return;
    }

    let is_member = replica_set::is_member(state, partition, node);
    let now = state.now;
    let reset_after = state.timing.backoff_max;
    let view = &state.view;
    let slots = &mut state.slots;
    let silent = &mut slots[partition.index()].replication.silent;

    // Drop the records of incarnations that have been superseded.
    silent.retain(|id, _| view.plan_member(&id.node).is_none_or(|planned| planned == id));
    let recent_silence = silent.get(node).filter(|silence| now.since(silence.at) < reset_after);

    // A member's silence is reported again for as long as it lasts.
    let is_repeated = is_member && recent_silence.is_some_and(|silence| silence.ongoing);
    let needed_full_sync = is_repeated && recent_silence.is_some_and(|silence| silence.needs_full_sync);
    let needs_full_sync = needed_full_sync || (is_member && needs_full_sync);
    let failures = recent_silence.map_or(0, |silence| silence.failures) + u32::from(!is_repeated);
    let until = now + state.timing.backoff_after(failures);

    silent.insert(node.clone(), FollowerSilence { ongoing: true, needs_full_sync, failures, at: now, until });

    if is_member {
        handoff::abandon_if_stalled(state, partition, node);
    }
}

/// Clears the silence of a member that responds again before its removal could be recorded.
pub(crate) fn responded(state: &mut MachineState, partition: PartitionId, epoch: Epoch, node: &NodeId) {
    let owned =
        state.identity.partitions.contains(partition) && replica_set::owned_epoch(state, partition) == Some(epoch);
    if !owned || !replica_set::is_member(state, partition, node) {
        return;
    }

    if let Some(silence) = state.slots[partition.index()].replication.silent.get_mut(node) {
        silence.ongoing = false;
    }
}
