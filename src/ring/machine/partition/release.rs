//! The ways in which this node stops owning a partition: releasing its claim, completing a handoff or losing it.
//!
//! Each ends in [`become_non_owner`]. A lost partition is taken out of service before the service is notified.

use super::{eligibility, exclusion, keeper, probation, replica_set};
use crate::coord::{Claim, ClaimState, Key, Record, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::io::Action;
use crate::ring::machine::state::{Handoff, HandoffStep, MachineState, PartitionPhase, ReplicaSetState};
use crate::service::Release;
use crate::types::{Epoch, NodeId, PartitionId};

/// How often `on_own` may fail on the only node with a partition's state before that node gives the state up. Nothing
/// is served meanwhile, so the wait must end.
const MAX_RESUME_ATTEMPTS: u32 = 5;

/// Becomes a non-owner: forwards requests, and retains local state only as a wanted replica or as the keeper.
pub(super) fn become_non_owner(state: &mut MachineState, partition: PartitionId) {
    state.set_phase(partition, PartitionPhase::NotOwned);
    state.actions.push(Action::Forward { partition });
    state.actions.push(Action::Unsubscribe { partition });
    state.slots[partition.index()].replication = ReplicaSetState::default();

    match state.identity.replicates {
        true => replica_set::publish_replica_wanted(state, partition),
        false if state.is_participating() && keeper::is_me(state, partition) => {
            state.set_phase(partition, PartitionPhase::Keeping);
        }
        false => state.actions.push(Action::Discard { partition }),
    }
}

/// Discards the state that this node held as the keeper, because another node may have served since.
pub(super) fn drop_kept_state(state: &mut MachineState, partition: PartitionId) {
    state.set_phase(partition, PartitionPhase::NotOwned);
    state.actions.push(Action::Discard { partition });
}

/// Releases a partition whose `restore` or `on_own` failed, and excludes this node from it for a while.
pub(super) fn after_failed_start(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
    origin: Origin,
) {
    exclusion::begin(state, partition, origin);
    probation::start_failed(state, partition);

    // The claim lists the nodes that have the state, so that one of them continues with it.
    let keeps_own_state = origin == Origin::Abandoned && state.slot(partition).start_failures < MAX_RESUME_ATTEMPTS;
    let replicas = match state.identity.replicates || keeps_own_state {
        true => replica_set::own_set(state, partition).to_vec(),
        false => keeper::of_own_claim(state, partition).into_iter().collect(),
    };

    release_claim(state, partition, epoch, revision, replicas);
}

/// Writes the claim as released, so that the planned owner may claim it.
pub(super) fn release_claim(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
    replicas: Vec<NodeId>,
) {
    let eligible = eligibility::for_set(state, partition, &replicas);
    release_listing(state, partition, epoch, revision, replicas, eligible);
}

/// Like [`release_claim`], for a caller that chooses the eligible nodes itself.
pub(super) fn release_listing(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
    replicas: Vec<NodeId>,
    eligible: Vec<NodeId>,
) {
    let Some(me) = state.id() else { return };

    let generation = state.identity.generation;
    let claim =
        Claim { generation, epoch, owner: me, replicas, state: ClaimState::Released, eligible, last_write: None };
    state.actions.push(Action::Park { partition, epoch });
    state.actions.push(Action::Revoke { partition });
    state.set_phase(partition, PartitionPhase::Releasing { op: None, expected: revision, claim, retry_at: state.now });
    advance(state, partition);
}

/// Finishes the release once a later revision of the claim is seen, or sends it when due.
pub(super) fn advance(state: &mut MachineState, partition: PartitionId) {
    let PartitionPhase::Releasing { op, expected, claim, retry_at } = &state.slot(partition).phase else {
        return;
    };

    if let Some(seen) = state.view.claims.get(&partition)
        && seen.revision > *expected
    {
        let revision = seen.revision;
        return finish_release(state, partition, revision);
    }

    if op.is_some() || state.now < *retry_at || !state.may_act() {
        return;
    }

    let expected = *expected;
    let record = Record::Own(claim.clone());
    let new_op = state.next_op();
    let timeout = state.timing.lease / 2;

    if let PartitionPhase::Releasing { op, .. } = &mut state.slots[partition.index()].phase {
        *op = Some(new_op);
    }

    state.slots.write_sent(new_op, partition);
    let key = Key::Own(partition);
    state.actions.push(Action::Cas { op: new_op, key, expected, record, heartbeat: false, subscribe: None, timeout });
}

pub(super) fn finish_release(state: &mut MachineState, partition: PartitionId, revision: Revision) {
    let PartitionPhase::Releasing { claim, .. } = state.slots.set_phase(partition, PartitionPhase::NotOwned) else {
        return;
    };

    let epoch = claim.epoch;
    state.view.apply_claim(partition, revision, claim);
    state.emit_route(partition);
    state.emit(Event::Released { partition, epoch, why: Release::Handoff });
    become_non_owner(state, partition);
}

/// Completes the handoff once another node holds the claim: forwards the parked requests and releases the
/// partition.
pub(super) fn complete_handoff(state: &mut MachineState, partition: PartitionId, handoff: Handoff) {
    state.slots[partition.index()].move_failures = 0;
    state.emit(Event::Released { partition, epoch: handoff.epoch, why: Release::Handoff });

    if let Some(to) = handoff.to {
        probation::offer_accepted(state, &to);
        let pause = state.now.since(handoff.started);
        state.emit(Event::MoveFinished { partition, to: to.node, pause, bytes: handoff.bytes });
    }

    become_non_owner(state, partition);
}

/// Loses all partitions at once, after an eviction or a store reset.
pub(crate) fn lose_all(state: &mut MachineState) {
    let mut lost = Vec::new();
    for partition in state.identity.partitions.ids() {
        lost.extend(begin_loss(state, partition));
    }

    notify_lost(state, lost);
}

pub(super) fn lose_partition(state: &mut MachineState, partition: PartitionId) {
    let lost = begin_loss(state, partition);
    notify_lost(state, lost.into_iter().collect());
}

/// Takes the partition out of service. Returns its grant if `on_release` should be called now.
fn begin_loss(state: &mut MachineState, partition: PartitionId) -> Option<(PartitionId, Epoch)> {
    let phase = state.slot(partition).phase.clone();

    if !matches!(
        phase,
        PartitionPhase::NotOwned | PartitionPhase::Losing { .. } | PartitionPhase::LostWhileStarting { .. }
    ) {
        state.actions.push(Action::Revoke { partition });
        state.actions.push(Action::Forward { partition });
    }

    match phase {
        PartitionPhase::Serving { epoch, .. } => Some((partition, epoch)),
        PartitionPhase::Confirming { change, .. } => Some((partition, change.claim.epoch)),
        PartitionPhase::Moving(handoff) => lose_during_handoff(state, partition, handoff),
        PartitionPhase::Starting { hook, epoch, .. } => {
            state.set_phase(partition, PartitionPhase::LostWhileStarting { hook, epoch });
            None
        }
        // Never started, or already released, so the service needs no notification.
        PartitionPhase::Owned { .. }
        | PartitionPhase::Keeping
        | PartitionPhase::Recovering { .. }
        | PartitionPhase::Claiming(_)
        | PartitionPhase::Releasing { .. } => {
            become_non_owner(state, partition);
            None
        }
        PartitionPhase::NotOwned | PartitionPhase::LostWhileStarting { .. } | PartitionPhase::Losing { .. } => None,
    }
}

/// Handles losing the partition during a handoff. Returns its grant if `on_release` still has to be called.
fn lose_during_handoff(
    state: &mut MachineState,
    partition: PartitionId,
    handoff: Handoff,
) -> Option<(PartitionId, Epoch)> {
    match handoff.step {
        HandoffStep::Refilling { .. } | HandoffStep::Parking { .. } => Some((partition, handoff.epoch)),
        // `on_release(Handoff)` is running, so the service already knows. Wait for it.
        HandoffStep::Releasing { hook } => {
            state.set_phase(partition, PartitionPhase::Losing { hook });
            None
        }
        HandoffStep::Transferring | HandoffStep::Offering => {
            become_non_owner(state, partition);
            None
        }
    }
}

/// Calls `on_release(Lost)` once for all of `grants`.
pub(super) fn notify_lost(state: &mut MachineState, grants: Vec<(PartitionId, Epoch)>) {
    if grants.is_empty() {
        return;
    }

    let hook = state.start_hook();
    state.slots.hook_called(hook.op, grants.iter().map(|(partition, _)| *partition).collect());

    for (partition, epoch) in &grants {
        state.set_phase(*partition, PartitionPhase::Losing { hook });
        state.emit(Event::Released { partition: *partition, epoch: *epoch, why: Release::Lost });
    }

    state.actions.push(Action::OnRelease { op: hook.op, grants, why: Release::Lost });
}
