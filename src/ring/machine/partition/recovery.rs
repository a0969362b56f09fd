//! Recovers a partition's state from the surviving replicas after a takeover.
//!
//! The successor writes a *recovering* claim, merges the survivors' state ([`Action::Recover`]), and then writes a held
//! claim with the set of replicas that have all of it. If it dies first, the recovering claim is taken over in the same
//! way, because every survivor that it records still has all committed writes. Start at [`begin`].

use super::{exclusion, release, replica_set};
use crate::coord::{CasError, Claim, ClaimState, Key, OnLoss, Record, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::io::Action;
use crate::ring::machine::state::{ClaimChange, MachineState, PartitionPhase};
use crate::types::{Epoch, NodeId, PartitionId};

/// Starts collecting the survivors' state, after this node's recovering claim has succeeded.
pub(super) fn begin(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
    origin: Origin,
) {
    let survivors = replica_set::own_set(state, partition).to_vec();
    state.set_phase(partition, PartitionPhase::Recovering { epoch, revision, origin, held_claim: None });
    state.emit(Event::Recovering { partition });
    state.actions.push(Action::Recover { partition, epoch, survivors });
}

/// Handles the result of recovery. On success, prepares to record the up-to-date survivors as the in-sync set.
pub(crate) fn handle_result(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    result: Result<Vec<NodeId>, String>,
) {
    if !state.identity.partitions.contains(partition) {
        return;
    }

    let PartitionPhase::Recovering { epoch: current_epoch, revision, held_claim: None, .. } =
        &state.slot(partition).phase
    else {
        return;
    };

    let current_epoch = *current_epoch;
    let expected = *revision;
    let now = state.now;

    if current_epoch != epoch {
        return;
    }

    let in_sync = match result {
        Ok(in_sync) => in_sync,
        Err(reason) => return abort(state, partition, epoch, expected, reason),
    };

    let Some(seen) = state.view.claims.get(&partition) else { return };

    let recorded = &seen.record.replicas;
    let replicas = replica_set::owner_first(state, in_sync.into_iter().filter(|id| recorded.contains(id)));
    let claim = Claim { replicas, state: ClaimState::Held, ..seen.record.clone() };

    if let PartitionPhase::Recovering { held_claim, .. } = &mut state.slots[partition.index()].phase {
        *held_claim = Some(Box::new(ClaimChange::new(expected, claim, now)));
    }
}

/// Releases the claim because this node's replica is unusable, so that another member, if any, can take over.
fn abort(state: &mut MachineState, partition: PartitionId, epoch: Epoch, revision: Revision, reason: String) {
    let others: Vec<NodeId> =
        replica_set::own_set(state, partition).iter().filter(|id| !state.is_me(id)).cloned().collect();
    let accepted = state.view.plan.as_ref().is_some_and(|plan| plan.record.config.on_loss == OnLoss::Accept);
    state.emit(Event::RecoveryFailed { partition, reason });

    if others.is_empty() {
        state.emit(Event::Lost { partition, accepted });
    }

    // If no other member remains and an operator must accept the loss, keep this node in the set.
    let replicas =
        if others.is_empty() && !accepted { replica_set::own_set(state, partition).to_vec() } else { others };
    exclusion::begin(state, partition, Origin::Takeover);
    release::release_claim(state, partition, epoch, revision, replicas);
}

/// Ends the recovery once a later revision of the claim is seen, or sends the recovered set when due.
pub(super) fn advance(state: &mut MachineState, partition: PartitionId) {
    let PartitionPhase::Recovering { epoch, revision, origin, held_claim } = &state.slot(partition).phase else {
        return;
    };

    let epoch = *epoch;
    let revision = *revision;
    let origin = *origin;

    if let Some(seen) = state.view.claims.get(&partition)
        && seen.revision > revision
    {
        let is_own = held_claim.as_ref().is_some_and(|held_claim| held_claim.claim == seen.record);
        let revision = seen.revision;

        if !is_own {
            return release::lose_partition(state, partition);
        }

        state.set_phase(partition, PartitionPhase::Owned { epoch, revision, origin });
        return replica_set::publish(state, partition);
    }

    if held_claim.as_ref().is_none_or(|held_claim| !replica_set::is_due(state, held_claim)) {
        return;
    }

    let op = state.next_op();
    let timeout = state.timing.lease / 2;

    if let PartitionPhase::Recovering { held_claim: Some(held_claim), .. } = &mut state.slots[partition.index()].phase {
        held_claim.op = Some(op);
        state.actions.push(held_claim.write(partition, timeout));
        state.slots.write_sent(op, partition);
    }
}

/// Handles the result of recording the recovered set.
pub(super) fn cas_done(state: &mut MachineState, partition: PartitionId, result: &Result<Revision, CasError>) {
    let retry_at = state.now + state.timing.beat();
    let PartitionPhase::Recovering { held_claim: Some(held_claim), .. } = &mut state.slots[partition.index()].phase
    else {
        return;
    };

    held_claim.op = None;
    held_claim.retry_at = retry_at;

    if let Ok(revision) = result {
        let claim = held_claim.claim.clone();
        state.view.apply(Key::Own(partition), *revision, Record::Own(claim));
    }
}
