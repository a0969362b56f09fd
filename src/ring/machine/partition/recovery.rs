//! Recovers a partition's state from the surviving replicas after a takeover.
//!
//! The successor writes a *recovering* claim, merges the survivors' state ([`Action::Recover`]), and then writes a held
//! claim with the set of replicas that have all of it. If it dies first, the recovering claim is taken over in the same
//! way, because every survivor that it records still has all committed writes. Start at [`begin`].
//!
//! A successor that cannot finish releases the claim. It drops its own name only if its replica is unusable, or if the
//! partition follows the rules for caches (see `listed`).

use super::listed::Listed;
use super::{eligibility, exclusion, release, replica_set};
use crate::coord::{CasError, Claim, ClaimState, OnLoss, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::io::{Action, RecoveryTerms, YieldCause};
use crate::ring::machine::state::{ClaimChange, MachineState, PartitionPhase};
use crate::types::{Epoch, NodeId, PartitionId};

/// Starts collecting the survivors' state, after this node's recovering claim has succeeded.
pub(super) fn begin(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
    origin: Origin,
    terms: Option<RecoveryTerms>,
) {
    let survivors = match Listed::of(state, partition) {
        Some(listed) => replica_set::owner_first(state, listed.survivors().cloned()),
        None => replica_set::own_set(state, partition).to_vec(),
    };

    state.set_phase(partition, PartitionPhase::Recovering { epoch, revision, origin, held_claim: None });
    state.emit(Event::Recovering { partition });
    state.actions.push(Action::Recover { partition, epoch, survivors, terms });
}

/// The revision of this node's recovering claim, if that has this epoch and awaits the outcome of its recovery.
fn awaiting_revision(state: &MachineState, partition: PartitionId, awaited: Epoch) -> Option<Revision> {
    if !state.identity.partitions.contains(partition) {
        return None;
    }

    match state.slot(partition).phase {
        PartitionPhase::Recovering { epoch, revision, held_claim: None, .. } if epoch == awaited => Some(revision),
        _ => None,
    }
}

/// Handles the result of recovery. On success, prepares to record the up-to-date survivors as the in-sync set.
pub(crate) fn handle_result(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    result: Result<Vec<NodeId>, String>,
) {
    let Some(expected) = awaiting_revision(state, partition, epoch) else { return };

    let in_sync = match result {
        Ok(in_sync) => in_sync,
        Err(reason) => return abort(state, partition, epoch, expected, reason),
    };

    let Some(seen) = state.view.claims.get(&partition) else { return };

    let is_listed = |id: &NodeId| {
        state
            .view
            .listed(partition)
            .any(|listed| listed.node == id.node && id.incarnation.continues(&listed.incarnation))
    };

    let replicas = replica_set::owner_first(state, in_sync.into_iter().filter(is_listed));
    let eligible = eligibility::for_set(state, partition, &replicas);
    let claim = Claim { state: ClaimState::Held, ..seen.record.with_set(replicas, eligible) };
    let change = ClaimChange::new(expected, claim, state.now);

    if let PartitionPhase::Recovering { held_claim, .. } = &mut state.slots[partition.index()].phase {
        *held_claim = Some(Box::new(change));
    }
}

/// Releases the claim so that another survivor takes over. This node becomes eligible, and so comes last.
pub(crate) fn give_way(state: &mut MachineState, partition: PartitionId, epoch: Epoch, cause: YieldCause) {
    let Some(revision) = awaiting_revision(state, partition, epoch) else { return };
    let Some(me) = state.id() else { return };

    if Listed::if_protected(state, partition).is_none() {
        let reason = match cause {
            YieldCause::Outranked(by) => {
                format!("{by} has newer data for partition {partition} than this node's files")
            }
            YieldCause::Unanswered(reason) => reason,
        };

        return abort(state, partition, epoch, revision, reason);
    }

    let mut replicas = others_in(state, replica_set::own_set(state, partition));
    let mut eligible = state.view.eligible(partition).to_vec();

    if !eligible.iter().any(|id| id.node == me.node) {
        eligible.push(me);
    }

    match cause {
        YieldCause::Outranked(by) => {
            // The entry among the eligible nodes is the one that shows whether the node is confirmed.
            if let Some(index) = eligible.iter().position(|id| id.node == by.node) {
                replicas.retain(|id| id.node != by.node);
                replicas.push(eligible.remove(index));
            }
        }
        YieldCause::Unanswered(reason) => {
            state.emit(Event::RecoveryFailed { partition, reason });
            exclusion::begin(state, partition, Origin::Takeover);
        }
    }

    release::release_listing(state, partition, epoch, revision, replicas, eligible);
}

/// Releases the claim because this node's replica is unusable, so that another listed node, if any, can take over.
fn abort(state: &mut MachineState, partition: PartitionId, epoch: Epoch, revision: Revision, reason: String) {
    let others = others_in(state, replica_set::own_set(state, partition));
    let eligible = others_in(state, state.view.eligible(partition));
    let is_lost = others.is_empty() && eligible.is_empty();
    let accepted = state.view.plan.as_ref().is_some_and(|plan| plan.record.config.on_loss == OnLoss::Accept);
    state.emit(Event::RecoveryFailed { partition, reason });

    if is_lost {
        state.emit(Event::Lost { partition, accepted });
    }

    // If no other node remains and an operator must accept the loss, keep this node in the set.
    let replicas = if is_lost && !accepted { replica_set::own_set(state, partition).to_vec() } else { others };
    exclusion::begin(state, partition, Origin::Takeover);
    release::release_listing(state, partition, epoch, revision, replicas, eligible);
}

fn others_in(state: &MachineState, ids: &[NodeId]) -> Vec<NodeId> {
    ids.iter().filter(|id| id.node != state.identity.node).cloned().collect()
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
        let is_own = held_claim.as_ref().is_some_and(|held_claim| held_claim.claim.has_same_ownership(&seen.record));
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
        state.view.apply_claim(partition, *revision, claim);
    }
}
