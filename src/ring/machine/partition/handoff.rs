//! Both sides of a handoff. The owner parks requests, waits for running ones, calls `on_release`, transfers the state
//! and sends an offer. The target then claims the partition. If it may have evicted entries, a `refill` comes first.
//!
//! The owner never reopens an epoch that it has offered. It abandons such a handoff only by claiming the next epoch at
//! the same revision as the target, so that only one of them wins. The claim in the store decides. Start at
//! [`begin_if_planned`].

use std::time::Duration;

use super::claim::{self, ClaimRequest};
use super::successor::{self, Successor};
use super::{eligibility, exclusion, grace, probation, refill, release, replica_set};
use crate::coord::{MemberState, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::failure::{FailureKind, StepFailure};
use crate::ring::io::{Action, Offer, OpId, RefillOutcome};
use crate::ring::machine::pacing;
use crate::ring::machine::state::{Handoff, HandoffStep, MachineState, PartitionPhase, Slots};
use crate::service::Release;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId, Time};

/// A handoff that nothing delays but this node's own limits.
struct DueHandoff {
    to: Option<NodeId>,
    /// The target must take the partition even if it has no room.
    is_forced: bool,
}

/// Starts a handoff if the plan assigns the partition to another node.
pub(super) fn begin_if_planned(state: &mut MachineState, partition: PartitionId, epoch: Epoch, revision: Revision) {
    shorten_backoff_for_drain(state, partition);

    if !state.may_act() {
        return;
    }

    let Some(DueHandoff { to, is_forced }) = find_due(state, partition, revision) else {
        return grace::cancel(state, partition, epoch);
    };

    if grace::delays_handoff(state, partition, epoch) {
        return;
    }

    if state.slots.moving() >= state.timing.parallel_moves {
        state.slots.wait_for_handoff_slot(partition);
        return;
    }

    if !pacing::admit_handoff(state, partition) {
        return;
    }

    if let Some(target) = &to {
        probation::take_turn(state, partition, target);
    }

    let started = state.now;
    let deadline = state.now + state.timing.move_timeout;
    let step = HandoffStep::Parking { idle: false };
    let in_sync = state.is_replicating() && to.is_some();
    let handoff = Handoff { to, epoch, revision, step, started, deadline, bytes: 0, in_sync };

    match handoff.to.clone().filter(|target| refill::is_needed(state, target)) {
        Some(target) => {
            let step = refill::begin(state, partition, epoch, target, is_forced);
            state.set_phase(partition, PartitionPhase::Moving(Handoff { step, ..handoff }));
        }
        None => begin_parking(state, partition, handoff),
    }
}

/// `None` if the partition stays here for now.
fn find_due(state: &mut MachineState, partition: PartitionId, revision: Revision) -> Option<DueHandoff> {
    if !state.plan_is_current() || state.now < state.slot(partition).move_retry_at {
        return None;
    }

    if is_held_in_place(state, partition, revision) {
        return None;
    }

    let row_is_empty = state.view.planned_owner(partition).is_none();
    let to = match state.view.planned_owner_id(partition) {
        Some(target) if state.is_me(&target) => return None,
        Some(target) if state.view.is_live_target(&target) => Some(target),
        // Release a partition without a successor only when draining and no remaining member could take it.
        None if row_is_empty && state.is_draining() && !has_remaining_candidate(state) && !awaits_successor(state) => {
            None
        }
        _ => return None,
    };

    let successor = successor::choose(state, partition);
    let is_forced = successor == Successor::Forced;
    let to = match successor {
        Successor::Planned | Successor::Forced => to,
        Successor::Substitute(substitute) => Some(substitute),
        Successor::NoneUntil(retry_at) => {
            reconsider_at(state, partition, retry_at);
            return None;
        }
    };

    // With replication, the target must first join the in-sync set.
    if state.is_replicating() && to.as_ref().is_some_and(|target| !replica_set::is_member(state, partition, target)) {
        return None;
    }

    if to.as_ref().is_some_and(|target| probation::awaits_turn(state, partition, target)) {
        return None;
    }

    Some(DueHandoff { to, is_forced })
}

/// Wakes the partition, without delaying a handoff that becomes possible sooner.
fn reconsider_at(state: &mut MachineState, partition: PartitionId, at: Time) {
    // Writing to the slot would have the partition reconciled in every step.
    if state.slot(partition).next_turn_at != Some(at) {
        state.slots[partition.index()].next_turn_at = Some(at);
    }
}

/// Starts the part of a handoff during which the partition's requests wait.
fn begin_parking(state: &mut MachineState, partition: PartitionId, handoff: Handoff) {
    if let Some(target) = &handoff.to {
        state.emit(Event::MoveStarted { partition, to: target.node.clone() });
    }

    let started = state.now;
    let deadline = state.now + state.timing.move_timeout;
    let step = HandoffStep::Parking { idle: false };

    state.actions.push(Action::Park { partition, epoch: handoff.epoch });
    state.set_phase(partition, PartitionPhase::Moving(Handoff { step, started, deadline, ..handoff }));
}

/// Continues or ends the handoff if its refill has ended.
fn advance_refill(state: &mut MachineState, partition: PartitionId, handoff: Handoff) {
    let HandoffStep::Refilling { outcome: Some(outcome), .. } = handoff.step.clone() else { return };

    match outcome {
        RefillOutcome::Done => begin_parking(state, partition, handoff),
        RefillOutcome::Failed(reason) => abandon(state, partition, reason),
        RefillOutcome::NoRoom => {
            state.set_phase(partition, PartitionPhase::Serving { epoch: handoff.epoch, revision: handoff.revision });
            handoff.to.into_iter().for_each(|target| refill::record_decline(state, target));
        }
    }
}

fn shorten_backoff_for_drain(state: &mut MachineState, partition: PartitionId) {
    let latest = state.now + exclusion::max_backoff_in_drain(&state.timing);

    if state.is_draining() && state.slot(partition).move_retry_at > latest {
        state.slots[partition.index()].move_retry_at = latest;
    }
}

/// Whether a non-draining member could own the partition although the plan assigns it to no node. That happens if
/// the member recently failed to start the partition, or was silent at planning time, as all are just after a NATS
/// outage. It will be either planned again or evicted.
fn has_remaining_candidate(state: &MachineState) -> bool {
    let mut members = state.view.plan.iter().flat_map(|plan| &plan.record.members);
    members.any(|member| !member.draining && !state.is_me(&member.id) && !state.view.plan_says_gone(&member.id))
}

/// Whether a member that has failed or withdrawn may return.
fn awaits_successor(state: &MachineState) -> bool {
    let mut records = state.awaited_successors.iter().filter_map(|node| state.view.members.get(node));
    records.any(|seen| seen.record.state == MemberState::Active)
}

/// Whether the partition arrived after a plan that leaves partitions in place (paused or cordoned). It came by a
/// handoff that was already in flight, and the next plan will leave it here.
fn is_held_in_place(state: &MachineState, partition: PartitionId, revision: Revision) -> bool {
    let Some(plan) = &state.view.plan else { return false };

    let config = &plan.record.config;
    let keeps_partitions = config.paused || config.cordoned.contains(&state.identity.node);
    let planned = state.view.planned_owner(partition);
    let pinned = planned.is_some() && config.pins.get(&partition) == planned;
    let must_hand_off = state.is_draining() || state.coordination.unable_to_serve.contains(&state.identity.node);

    keeps_partitions && !pinned && !must_hand_off && revision > plan.revision
}

fn handoff_mut(slots: &mut Slots, partition: PartitionId) -> Option<&mut Handoff> {
    match &mut slots[partition.index()].phase {
        PartitionPhase::Moving(handoff) => Some(handoff),
        _ => None,
    }
}

/// Records that no request is still executing for the parked partition.
pub(crate) fn mark_idle(slots: &mut Slots, partition: PartitionId, parked_epoch: Epoch) {
    let Some(handoff) = handoff_mut(slots, partition) else { return };
    if handoff.epoch == parked_epoch
        && let HandoffStep::Parking { idle } = &mut handoff.step
    {
        *idle = true;
    }
}

/// Lets a handoff wait for the running requests for another `move_timeout`.
pub(crate) fn extend_parking(state: &mut MachineState, partition: PartitionId, parked_epoch: Epoch) {
    if let Some(handoff) = handoff_mut(&mut state.slots, partition)
        && handoff.epoch == parked_epoch
        && matches!(handoff.step, HandoffStep::Parking { .. })
    {
        handoff.deadline = state.now + state.timing.move_timeout;
    }
}

/// Calls `on_release` so that the service can flush as the owner. Deferred while this node is suspended.
fn begin_release(state: &mut MachineState, partition: PartitionId, epoch: Epoch) {
    if !state.may_act() && guard::holds(Guard::NoHookWhileSuspended) {
        return;
    }

    let hook = state.start_hook();
    state.slots.hook_called(hook.op, vec![partition]);

    if let Some(handoff) = handoff_mut(&mut state.slots, partition) {
        handoff.step = HandoffStep::Releasing { hook };
    }

    state.actions.push(Action::OnRelease { op: hook.op, grants: vec![(partition, epoch)], why: Release::Handoff });
}

/// Continues the handoff after `on_release(Handoff)` returns, even with an error, which has already been reported.
pub(super) fn release_hook_done(state: &mut MachineState, partition: PartitionId) {
    let now = state.now;
    let is_silent = |id: &&NodeId| state.slot(partition).replication.is_silent(id);
    let silent_member = replica_set::own_set(state, partition).iter().find(is_silent).cloned();
    let Some(handoff) = handoff_mut(&mut state.slots, partition) else { return };

    if let HandoffStep::Releasing { hook } = std::mem::replace(&mut handoff.step, HandoffStep::Transferring) {
        // Time in a hook counts only against `hook_limit`.
        handoff.deadline = handoff.deadline + now.since(hook.since);
    }

    if let Some(member) = silent_member
        && handoff.in_sync
    {
        return abandon_if_stalled(state, partition, &member);
    }

    let to = handoff.to.clone();
    let epoch = handoff.epoch;
    let revision = handoff.revision;
    let in_sync = handoff.in_sync;

    match to {
        Some(to) => state.actions.push(Action::Transfer { partition, epoch, to, in_sync }),
        // There is no target: all nodes are leaving and will return with their replicas. Wait until every in-sync
        // replica has every write, so that any of them can return first. An in-sync transfer does that, and ignores
        // `to`.
        None if state.intends_to_return() => {
            let Some(to) = state.id() else { return };
            state.actions.push(Action::Transfer { partition, epoch, to, in_sync: true });
        }
        None => release::release_claim(state, partition, epoch, revision, Vec::new()),
    }
}

/// Handles the result of the transfer. On success, sends the offer; this epoch is never served here again.
pub(crate) fn transfer_done(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    result: Result<u64, StepFailure>,
) {
    let from = state.id();
    let replicates = state.identity.replicates;
    let offer_deadline = state.now + state.timing.move_timeout;
    let set = replica_set::own_set(state, partition).to_vec();
    let Some(handoff) = handoff_mut(&mut state.slots, partition) else { return };

    if handoff.epoch != epoch || !matches!(handoff.step, HandoffStep::Transferring) {
        return;
    }

    let revision = handoff.revision;
    let Some(from) = from else { return };
    let Some(to) = handoff.to.clone() else { return release::release_claim(state, partition, epoch, revision, set) };

    match result {
        Ok(bytes) => {
            if handoff.waits_for_service() {
                handoff.deadline = offer_deadline;
            }

            handoff.bytes = bytes;
            handoff.step = HandoffStep::Offering;

            let replicas = if handoff.in_sync {
                set
            } else if !replicates && bytes > 0 {
                // There is state to lose, so this node becomes the keeper.
                vec![to.clone(), from.clone()]
            } else {
                Vec::new()
            };

            let offer = Offer { partition, epoch, revision: handoff.revision, from, replicas };

            if guard::holds(Guard::RevokeAtOffer) {
                state.actions.push(Action::Revoke { partition });
            }

            state.actions.push(Action::SendOffer { to, offer });
        }
        Err(StepFailure { kind, reason }) => {
            if kind == FailureKind::Snapshot {
                let partitions = vec![partition];
                let reason = reason.clone();
                state.emit(Event::HookFailed { hook: "snapshot", partitions, reason });
            }

            abandon(state, partition, reason);
        }
    }
}

/// Abandons the handoff whose offer the target rejected.
pub(crate) fn offer_rejected(state: &mut MachineState, partition: PartitionId, epoch: Epoch, failure: StepFailure) {
    if let Some(handoff) = handoff_mut(&mut state.slots, partition)
        && handoff.epoch == epoch
        && matches!(handoff.step, HandoffStep::Offering)
        && let Some(target) = handoff.to.clone()
    {
        if failure.kind == FailureKind::OnProbation {
            probation::offer_rejected(state, &target);
        }

        abandon(state, partition, failure.reason);
    }
}

/// Abandons the handoff because parked requests are piling up, unless it is waiting for the service. A busy partition
/// with a slow hook would otherwise pause at every attempt, and never move.
pub(crate) fn abandon_under_pressure(state: &mut MachineState, partition: PartitionId) {
    if handoff_mut(&mut state.slots, partition).is_some_and(|handoff| !handoff.waits_for_service()) {
        abandon(state, partition, "the queue of requests waiting for the move was three quarters full".to_owned());
    }
}

/// Abandons a handoff that an unresponsive member would stall, unless the offer has already been sent.
pub(super) fn abandon_if_stalled(state: &mut MachineState, partition: PartitionId, member: &NodeId) {
    if let Some(handoff) = handoff_mut(&mut state.slots, partition)
        && handoff.in_sync
        && !matches!(handoff.step, HandoffStep::Offering)
    {
        abandon(state, partition, format!("replica {} is not responding", member.node));
    }
}

/// Completes or abandons the handoff, or calls `on_release` once no request is running.
pub(super) fn advance(state: &mut MachineState, partition: PartitionId) {
    let PartitionPhase::Moving(handoff) = &state.slot(partition).phase else { return };

    let claim = state.view.claims.get(&partition);
    if claim.is_some_and(|seen| seen.revision > handoff.revision) {
        let handoff = handoff.clone();

        // A newer claim before the offer is a takeover: this node was evicted and does not know it yet.
        return match handoff.step {
            HandoffStep::Offering => release::complete_handoff(state, partition, handoff),
            _ => release::lose_partition(state, partition),
        };
    }

    let target_left = handoff.to.as_ref().is_some_and(|to| !state.view.is_live_target(to));
    if target_left {
        abandon(state, partition, "the target left the ring".to_owned());
    } else if state.now >= handoff.deadline && !handoff.waits_for_service() && guard::holds(Guard::MoveDeadline) {
        abandon(state, partition, format!("the move made no progress for {:?}", state.timing.move_timeout));
    } else if matches!(handoff.step, HandoffStep::Refilling { .. }) {
        advance_refill(state, partition, handoff.clone());
    } else if matches!(handoff.step, HandoffStep::Parking { idle } if idle || !guard::holds(Guard::FinishRunning)) {
        begin_release(state, partition, handoff.epoch);
    }
}

/// Abandons the handoff. Before `on_release`, serving resumes at the same epoch; after it, only at a new one.
fn abandon(state: &mut MachineState, partition: PartitionId, reason: String) {
    let PartitionPhase::Moving(handoff) = state.slot(partition).phase.clone() else { return };

    // Wait for the running hook, because calls for one partition must not overlap.
    if matches!(handoff.step, HandoffStep::Releasing { .. }) {
        return;
    }

    let slot = &mut state.slots[partition.index()];
    slot.move_failures += 1;
    slot.move_retry_at = state.now + state.timing.backoff_after(slot.move_failures);

    let is_refilling = matches!(handoff.step, HandoffStep::Refilling { .. });
    if let Some(to) = &handoff.to {
        let pause = if is_refilling { Duration::ZERO } else { state.now.since(handoff.started) };
        state.emit(Event::MoveAbandoned { partition, to: to.node.clone(), reason, pause });
    }

    if is_refilling {
        state.set_phase(partition, PartitionPhase::Serving { epoch: handoff.epoch, revision: handoff.revision });
    } else if matches!(handoff.step, HandoffStep::Parking { .. }) || !guard::holds(Guard::AbandonByClaim) {
        state.set_phase(partition, PartitionPhase::Serving { epoch: handoff.epoch, revision: handoff.revision });
        state.actions.push(Action::Serve { partition, epoch: handoff.epoch });
    } else {
        state.actions.push(Action::Revoke { partition });
        let expected = handoff.revision;
        let epoch = handoff.epoch.next();
        let replicas = replica_set::own_set(state, partition).to_vec();
        let eligible = eligibility::for_set(state, partition, &replicas);
        let request = ClaimRequest::held(expected, epoch, Origin::Abandoned, replicas, eligible);

        claim::begin(state, partition, ClaimRequest { abandoned: Some(handoff), ..request });
    }
}

/// Handles a peer's offer of a partition whose state has arrived, and claims it if this node can.
pub(crate) fn handle_offer(state: &mut MachineState, op: OpId, offer: &Offer) {
    let result = may_accept(state, offer);
    let accepted = result.is_ok();

    // The offering node has served since, although the watch has yet to show it.
    if accepted && matches!(state.slot(offer.partition).phase, PartitionPhase::Keeping) {
        release::drop_kept_state(state, offer.partition);
    }

    state.actions.push(Action::AnswerOffer { op, result });

    if accepted {
        // An offer may arrive before the plan that caused it. Under the older plan, the partition would be handed
        // straight back.
        let planned = state.view.planned_owner_id(offer.partition);
        let is_planned_owner = state.plan_is_current() && planned.is_some_and(|planned| state.is_me(&planned));
        if !is_planned_owner {
            state.slots[offer.partition.index()].move_retry_at = state.now + state.timing.backoff;
        }

        let expected = offer.revision;
        let epoch = offer.epoch.next();
        let replicas = offer.replicas.clone();
        let eligible = eligibility::for_set(state, offer.partition, &replicas);
        let request = ClaimRequest::held(expected, epoch, Origin::Switch, replicas, eligible);

        claim::begin(state, offer.partition, request);
    }
}

fn may_accept(state: &MachineState, offer: &Offer) -> Result<(), String> {
    let partition = offer.partition;
    if !state.identity.partitions.contains(partition) {
        return Err(format!("there is no partition {partition}"));
    }

    // After metadata loss, the offer's revision could match an unrelated claim.
    if offer.epoch < Epoch::first_of(state.identity.generation) {
        return Err("the offer is from an earlier generation".to_owned());
    }

    if state.is_draining() {
        return Err("draining".to_owned());
    }

    if !state.may_claim() {
        return Err("the target has less than half of its lease left".to_owned());
    }

    probation::check_offer(state, &offer.from)?;
    let slot = state.slot(partition);
    if slot.is_excluded(state.now) {
        return Err("the partition recently failed to start on the target".to_owned());
    }

    if !matches!(slot.phase, PartitionPhase::NotOwned | PartitionPhase::Keeping) {
        return Err("the partition is busy on the target".to_owned());
    }

    if !offer.replicas.is_empty() && !offer.replicas.iter().any(|id| state.is_me(id)) {
        return Err("the target is not in the partition's in-sync set".to_owned());
    }

    if !eligibility::is_known_at(state, partition, offer.revision, &offer.replicas) {
        return Err("the target has not seen the owner's claim yet".to_owned());
    }

    let newer = state.view.claims.get(&partition).is_some_and(|seen| seen.revision > offer.revision);
    if newer { Err("the target knows a newer claim".to_owned()) } else { Ok(()) }
}
