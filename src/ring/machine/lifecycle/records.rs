//! Writes this node's own records to the store: its lease, and the member record that announces it to the ring.

use std::time::Duration;

use crate::coord::{CasError, Key, Lease, LeaseState, Member, MemberState, Record, Revision};
use crate::ring::io::{Action, OpId};
use crate::ring::machine::generation::fencing;
use crate::ring::machine::state::MachineState;
use crate::types::Incarnation;

pub(super) fn write_lease(
    state: &mut MachineState,
    op: OpId,
    expected: Revision,
    incarnation: Incarnation,
    renewals: u64,
    lease_state: LeaseState,
) {
    let lease_ms = u64::try_from(state.timing.lease.as_millis()).unwrap_or(u64::MAX);
    let resumed = fencing::rejoin_info(&state.identity);
    state.actions.push(Action::Cas {
        op,
        key: Key::Lease(state.identity.node.clone()),
        expected,
        record: Record::Lease(Lease { incarnation, state: lease_state, beat: renewals, lease_ms, resumed }),
        heartbeat: true,
        subscribe: None,
        timeout: state.timing.beat(),
    });
}

/// Writes this node's member record if it is out of date.
pub(crate) fn announce(state: &mut MachineState) {
    let stored = state.view.members.get(&state.identity.node);
    if stored.is_some_and(|seen| is_current_record(state, &seen.record)) || state.member_op.is_some() {
        return;
    }
    if !state.may_act() || state.now < state.member_retry_at {
        return;
    }

    // A node that was evicted because of its slow link must not get partitions again while the link is slow.
    if !state.has_joined() && state.lease.as_ref().is_some_and(|lease| lease.late_writes > 0) {
        return;
    }

    let Some(wanted) = current_record(state) else { return };
    // The coordinator's clean-up may have deleted the record since it was seen. After a conflict at its revision, try
    // creating it.
    let seen_at = stored.map_or(Revision::NONE, |seen| seen.revision);
    let expected = if state.member_conflict_at == Some(seen_at) { Revision::NONE } else { seen_at };
    write_member(state, expected, wanted, state.timing.lease / 2);
}

/// Marks the member record as left, or retries that when due. Returns whether the record still has to be marked.
pub(super) fn announce_left(state: &mut MachineState) -> bool {
    let Some(lease) = &state.lease else { return false };
    let Some(seen) = state.view.members.get(&state.identity.node) else { return false };

    if seen.record.incarnation != lease.incarnation || seen.record.state == MemberState::Left {
        return false;
    }

    if state.member_op.is_none() && state.now >= state.member_retry_at {
        let revision = seen.revision;
        let record = Member { state: MemberState::Left, ..seen.record.clone() };
        write_member(state, revision, record, state.timing.beat());
    }

    true
}

fn write_member(state: &mut MachineState, expected: Revision, record: Member, timeout: Duration) {
    let op = state.next_op();
    state.member_op = Some((op, record.clone()));
    state.actions.push(Action::Cas {
        op,
        key: Key::Member(state.identity.node.clone()),
        expected,
        record: Record::Member(record),
        heartbeat: false,
        subscribe: None,
        timeout,
    });
}

/// Handles the result of a write of this node's member record. Returns whether `op` was such a write.
pub(crate) fn member_cas_done(state: &mut MachineState, op: OpId, result: &Result<Revision, CasError>) -> bool {
    let Some((_, member)) = state.member_op.take_if(|(pending_op, _)| *pending_op == op) else { return false };

    match result {
        // The acknowledgement may arrive before the watch update. Without this, the record would be written again.
        Ok(revision) => {
            state.view.apply(Key::Member(state.identity.node.clone()), *revision, Record::Member(member));
        }
        Err(error) => member_write_failed(state, error),
    }

    true
}

/// Handles a failed write of the member record. After conflicts, attempts alternate between updating and creating
/// it.
fn member_write_failed(state: &mut MachineState, error: &CasError) {
    // A node that is giving up its lease has only a few heartbeat intervals left.
    let pause = if state.is_giving_up() { state.timing.beat() / 4 } else { state.timing.beat() };
    state.member_retry_at = state.now + pause;

    if *error == CasError::Conflict {
        let seen_at = state.view.members.get(&state.identity.node).map(|seen| seen.revision);
        state.member_conflict_at = seen_at.filter(|at| state.member_conflict_at != Some(*at));
    }
}

fn own_member_state(state: &MachineState) -> MemberState {
    if state.is_draining() { MemberState::Draining } else { MemberState::Active }
}

/// Whether `stored` equals [`current_record`]. Called on every step, so it does not allocate.
fn is_current_record(state: &MachineState, stored: &Member) -> bool {
    let Member { incarnation, since, state: member_state, zone, weight, http, facts, excluded, replicates, return_ms } =
        stored;

    let identity = &state.identity;
    state.lease.as_ref().is_some_and(|lease| (lease.incarnation, lease.since) == (*incarnation, *since))
        && (*member_state, *return_ms) == (own_member_state(state), state.return_ms())
        && (zone, *weight, http, facts) == (&identity.zone, identity.weight, &identity.http, &identity.facts)
        && *replicates == identity.replicates
        && state.slots.excluded(state.now).eq(excluded.iter().copied())
}

fn current_record(state: &MachineState) -> Option<Member> {
    let lease = state.lease.as_ref()?;
    Some(Member {
        incarnation: lease.incarnation,
        since: lease.since,
        state: own_member_state(state),
        zone: state.identity.zone.clone(),
        weight: state.identity.weight,
        http: state.identity.http.clone(),
        facts: state.identity.facts.clone(),
        excluded: state.slots.excluded(state.now).collect(),
        replicates: state.identity.replicates,
        return_ms: state.return_ms(),
    })
}
