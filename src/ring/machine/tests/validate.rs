//! Corrupts the machine's state, and expects validation to name the broken invariant.

use std::time::Duration;

use super::handoff::{idle, moving, offered, rejected, ring_of_two};
use super::harness::{Harness, claim, id};
use crate::coord::{ClaimState, Revision};
use crate::ring::event::Origin;
use crate::ring::io::{Action, Input, OpId};
use crate::ring::lease::OwnLease;
use crate::ring::machine::state::{ClaimChange, Claiming, MachineState, PartitionPhase, Stage};
use crate::ring::machine::validate;
use crate::types::guard::{Guard, without};
use crate::types::{Epoch, PartitionId, Time};

const PARTITION: PartitionId = PartitionId::new(0);

/// Validates the harness's machine after corrupting it. A step would repair some of the damage first.
fn validate_after(mut harness: Harness, corrupt: impl FnOnce(&mut MachineState)) {
    let state = &mut harness.machine.state;
    corrupt(state);

    validate::node(state);
    validate::partitions(state, &[PARTITION]);
}

/// `n1` holds its lease and owns nothing.
fn bystander() -> Harness {
    Harness::joined(1, ring_of_two("n2", "n2"))
}

/// `n1` is writing the claim that abandons its handoff.
fn abandoning() -> Harness {
    let (mut harness, _) = offered();
    harness.feed(rejected(4));
    harness
}

fn claiming(state: &mut MachineState) -> &mut Claiming {
    let PartitionPhase::Claiming(claiming) = &mut state.slots[0].phase else { panic!("no claim is being written") };
    claiming
}

/// A change of the recorded claim that changes nothing.
fn set_change(state: &MachineState) -> ClaimChange {
    let seen = &state.view.claims[&PARTITION];
    ClaimChange::new(seen.revision, seen.record.clone(), state.now)
}

#[test]
#[should_panic(expected = "the lease matches the stage")]
fn a_step_catches_a_running_node_without_a_lease() {
    let mut harness = bystander();
    harness.machine.state.lease = None;
    harness.feed(Input::Wake);
}

#[test]
#[should_panic(expected = "the phase is indexed")]
fn a_phase_that_bypassed_the_index_is_caught() {
    validate_after(moving(), |state| state.slots[0].phase = PartitionPhase::NotOwned);
}

#[test]
fn nothing_is_validated_while_a_guard_is_disabled() {
    let _off = without(&[Guard::HopLimit]);

    validate_after(moving(), |state| {
        state.lease = None;
        state.slots[0].phase = PartitionPhase::NotOwned;
    });
}

#[test]
#[should_panic(expected = "the lease is timed from a write in the past")]
fn a_lease_timed_from_the_future_is_caught() {
    validate_after(bystander(), |state| {
        let sent = state.now + Duration::from_millis(1);
        state.lease = Some(OwnLease::created(id("n1", 1).incarnation, Revision(1), sent, state.now, &state.timing));
    });
}

#[test]
#[should_panic(expected = "a node is suspended exactly while it may not act")]
fn an_unnoticed_suspension_is_caught() {
    validate_after(bystander(), |state| state.now = state.now + state.timing.lease);
}

#[test]
#[should_panic(expected = "only a participating node opens its gate")]
fn a_gate_opened_after_the_end_is_caught() {
    validate_after(bystander(), |state| {
        state.stage = Stage::Over;
        state.actions = vec![Action::CloseGate, Action::OpenGate(Time::ZERO)];
    });
}

#[test]
#[should_panic(expected = "a node without a lease has no partition")]
fn a_partition_without_a_lease_is_caught() {
    validate_after(Harness::new(1), |state| state.set_phase(PARTITION, PartitionPhase::Keeping));
}

#[test]
#[should_panic(expected = "a lingering node is drained")]
fn lingering_with_a_partition_is_caught() {
    validate_after(moving(), |state| {
        state.drain_requested_at = Some(state.now);
        state.stage = Stage::Lingering { since: state.now, unsubscribed: false };
    });
}

#[test]
#[should_panic(expected = "handoffs are within their limit")]
fn a_handoff_beyond_the_limit_is_caught() {
    validate_after(moving(), |state| state.timing.parallel_moves = 0);
}

#[test]
#[should_panic(expected = "a running hook is indexed")]
fn a_step_catches_a_forgotten_hook() {
    let mut harness = moving();
    harness.feed(idle(4));
    let op = harness.hooks[0];

    harness.machine.state.slots.hook_done(op);
    harness.machine.state.slots.touch(PARTITION);
    harness.feed(Input::Wake);
}

#[test]
#[should_panic(expected = "a write in flight is indexed")]
fn a_forgotten_write_is_caught() {
    validate_after(abandoning(), |state| claiming(state).op = Some(OpId(u64::MAX)));
}

#[test]
#[should_panic(expected = "an owner knows no later claim of another node")]
fn an_ignored_takeover_is_caught() {
    let (key, record) = claim(0, id("n2", 1), 5, ClaimState::Held);
    validate_after(moving(), |state| _ = state.view.apply(key, Revision(1000), record));
}

#[test]
#[should_panic(expected = "a node claims and releases in its own name and generation")]
fn a_claim_for_another_node_is_caught() {
    validate_after(abandoning(), |state| claiming(state).claim.owner = id("n2", 1));
}

#[test]
#[should_panic(expected = "on_own is deferred only while suspended")]
fn a_partition_that_is_never_started_is_caught() {
    let owned = PartitionPhase::Owned { epoch: Epoch::new(4), revision: Revision(1000), origin: Origin::Initial };
    validate_after(bystander(), |state| state.set_phase(PARTITION, owned));
}

#[test]
#[should_panic(expected = "only a node without replication is a keeper")]
fn a_replicating_keeper_is_caught() {
    validate_after(bystander(), |state| {
        state.identity.replicates = true;
        state.set_phase(PARTITION, PartitionPhase::Keeping);
    });
}

#[test]
#[should_panic(expected = "a handoff goes to another node, or releases in a drain")]
fn a_handoff_to_the_owner_is_caught() {
    validate_after(moving(), |state| {
        let me = state.id();
        if let PartitionPhase::Moving(handoff) = &mut state.slots[0].phase {
            handoff.to = me;
        }
    });
}

#[test]
#[should_panic(expected = "an abandoned handoff claims the next epoch at the offered revision")]
fn reclaiming_an_offered_epoch_is_caught() {
    validate_after(abandoning(), |state| claiming(state).claim.epoch = Epoch::new(4));
}

#[test]
#[should_panic(expected = "a set change replaces the claim that is being served")]
fn a_set_change_during_a_handoff_is_caught() {
    validate_after(moving(), |state| state.slots[0].replication.change = Some(set_change(state)));
}

#[test]
#[should_panic(expected = "a set change is sent only once the added members have caught up")]
fn a_set_change_sent_early_is_caught() {
    validate_after(moving(), |state| {
        let op = state.next_op();
        let change = ClaimChange { op: Some(op), lagging_members: [id("n2", 1)].into(), ..set_change(state) };

        state.set_phase(PARTITION, PartitionPhase::Serving { epoch: Epoch::new(4), revision: change.expected });
        state.slots.write_sent(op, PARTITION);
        state.slots[0].replication.change = Some(change);
    });
}
