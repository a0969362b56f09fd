//! Writes this node's claim to a partition and settles its outcome. Start at [`begin`].
//!
//! Requests stay parked until the claim is known to have won or lost.

use super::{recovery, release, replica_set};
use crate::coord::{Claim, ClaimState, Key, Record, Revision};
use crate::ring::event::Origin;
use crate::ring::io::{Action, RecoveryTerms};
use crate::ring::machine::state::{Claiming, Handoff, MachineState, PartitionPhase};
use crate::types::{Epoch, NodeId, PartitionId};

/// The parameters of a claim to write. Empty `replicas` means this node alone.
pub(super) struct ClaimRequest {
    pub(super) expected: Revision,
    pub(super) epoch: Epoch,
    pub(super) origin: Origin,
    pub(super) replicas: Vec<NodeId>,
    pub(super) eligible: Vec<NodeId>,
    pub(super) state: ClaimState,
    /// The terms of the takeover that follows a recovering claim.
    pub(super) terms: Option<RecoveryTerms>,
    /// The handoff that this claim abandons, if any.
    pub(super) abandoned: Option<Handoff>,
}

impl ClaimRequest {
    /// A claim that needs no recovery, because this node has the partition's state.
    pub(super) fn held(
        expected: Revision,
        epoch: Epoch,
        origin: Origin,
        replicas: Vec<NodeId>,
        eligible: Vec<NodeId>,
    ) -> Self {
        Self { expected, epoch, origin, replicas, eligible, state: ClaimState::Held, terms: None, abandoned: None }
    }
}

/// Parks the partition's requests and writes this node's claim.
pub(super) fn begin(state: &mut MachineState, partition: PartitionId, request: ClaimRequest) {
    let Some(me) = state.id() else { return };

    let ClaimRequest { expected, epoch, origin, replicas, eligible, state: claim_state, terms, abandoned } = request;
    let generation = state.identity.generation;
    let replicas = replica_set::owner_first(state, replicas);
    let claim = Claim { generation, epoch, owner: me, replicas, state: claim_state, eligible, last_write: None };
    let retry_at = state.now;

    state.actions.push(Action::Park { partition, epoch });
    state.set_phase(
        partition,
        PartitionPhase::Claiming(Claiming {
            op: None,
            expected,
            claim,
            terms,
            origin,
            unsettled: false,
            retry_at,
            abandoned,
        }),
    );

    advance(state, partition);
}

/// Settles the claim from a later revision, or sends it when due.
pub(super) fn advance(state: &mut MachineState, partition: PartitionId) {
    let PartitionPhase::Claiming(claiming) = &state.slot(partition).phase else { return };

    if let Some(seen) = state.view.claims.get(&partition)
        && seen.revision > claiming.expected
    {
        let is_own = seen.record.has_same_ownership(&claiming.claim);
        let revision = seen.revision;
        return if is_own { won(state, partition, revision) } else { lost(state, partition) };
    }

    if claiming.op.is_none() && state.now >= claiming.retry_at && state.may_claim() {
        send(state, partition);
    }
}

fn send(state: &mut MachineState, partition: PartitionId) {
    let op = state.next_op();
    let timeout = state.timing.lease / 2;
    let PartitionPhase::Claiming(claiming) = &mut state.slots[partition.index()].phase else { return };

    claiming.op = Some(op);
    let expected = claiming.expected;
    let claim = claiming.claim.clone();

    state.slots.write_sent(op, partition);
    state.actions.push(Action::Cas {
        op,
        key: Key::Own(partition),
        expected,
        record: Record::Own(claim),
        heartbeat: false,
        subscribe: Some(partition),
        timeout,
    });
}

/// Handles a successful claim: this node now owns the partition.
pub(super) fn won(state: &mut MachineState, partition: PartitionId, revision: Revision) {
    let PartitionPhase::Claiming(claiming) = state.slots.set_phase(partition, PartitionPhase::NotOwned) else {
        return;
    };

    let epoch = claiming.claim.epoch;
    let origin = claiming.origin;
    let claim_state = claiming.claim.state;

    state.view.apply_claim(partition, revision, claiming.claim);
    state.emit_route(partition);
    state.slots[partition.index()].replication.begin();

    if claim_state == ClaimState::Recovering {
        return recovery::begin(state, partition, epoch, revision, origin, claiming.terms);
    }

    // The partition starts empty, so any local state is from another history.
    if state.identity.replicates && matches!(origin, Origin::Initial | Origin::Takeover) {
        state.actions.push(Action::Discard { partition });
    }

    state.set_phase(partition, PartitionPhase::Owned { epoch, revision, origin });
    replica_set::publish(state, partition);
}

/// Handles losing the race for a claim.
pub(super) fn lost(state: &mut MachineState, partition: PartitionId) {
    let PartitionPhase::Claiming(claiming) = state.slots.set_phase(partition, PartitionPhase::NotOwned) else {
        return;
    };

    match claiming.abandoned {
        // This node tried to take back a partition that it was handing off, and lost. The handoff completes after all.
        Some(handoff) => release::complete_handoff(state, partition, handoff),
        None => {
            let until = state.now + state.timing.beat();
            state.slots[partition.index()].rejected_at = Some((claiming.expected, until));
            release::become_non_owner(state, partition);
        }
    }
}
