//! Ends an incarnation, by draining, by eviction or by giving up the lease.
//!
//! The gate, which lets this node act on its lease, is closed before the lease is marked as left, because other nodes
//! may take over as soon as they see that.

use std::collections::BTreeSet;
use std::time::Duration;

use super::records;
use crate::coord::{CasError, LeaseState, Revision};
use crate::ring::event::Event;
use crate::ring::io::{Action, IncarnationOutcome};
use crate::ring::machine::generation::fencing;
use crate::ring::machine::partition::{grace, release, replica_set};
use crate::ring::machine::state::{MachineState, Stage};
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, Time};

pub(crate) fn request_drain(state: &mut MachineState) {
    if state.drain_requested_at.is_some() {
        return;
    }

    state.drain_requested_at = Some(state.now);
    state.emit(Event::Draining);
    leave_without_lease(state);
}

/// When a node that was asked to drain stops trying to acquire a lease. A member of the previous generation keeps
/// trying for a while, because its new lease proves that it has stopped serving. Without that proof, the new generation
/// would delay its first plan by twelve leases (see `generation::fencing`).
pub(super) fn leaves_without_lease_at(state: &MachineState) -> Option<Time> {
    if state.lease.is_some() || state.stage == Stage::Over {
        return None;
    }

    let requested_at = state.drain_requested_at?;
    let was_member =
        state.identity.former.as_ref().is_some_and(|previous| previous.generation < state.identity.generation);
    let is_awaited = was_member && state.identity.replicates && !state.plan_is_current();

    Some(if is_awaited {
        requested_at + (fencing::longest_lease(state) * 2).min(state.timing.drain_timeout)
    } else {
        requested_at
    })
}

/// Ends the incarnation of a draining node that has no lease, once it has stopped trying to acquire one.
pub(crate) fn leave_without_lease(state: &mut MachineState) {
    if leaves_without_lease_at(state).is_some_and(|at| state.now >= at) {
        finish(state, IncarnationOutcome::Left);
    }
}

pub(crate) fn drain_permanently(state: &mut MachineState) {
    state.leaves_permanently = true;
    request_drain(state);
}

/// When a drain times out, unless it makes progress first. After that, when its last grace ends.
pub(super) fn drain_deadline(state: &MachineState) -> Option<Time> {
    if state.last_grace_until.is_some() {
        return state.last_grace_until;
    }

    let timeout = state.timing.drain_timeout;
    let deadline = state.drain_requested_at?.max(state.drain_progress_at) + timeout;

    // Only now is it worth looking at every partition.
    if state.now >= deadline
        && let Some(ended_at) = grace::last_end(state)
    {
        return Some(deadline.max(ended_at + timeout));
    }

    Some(deadline)
}

/// Leaves once this node owns nothing and has nothing in flight.
pub(crate) fn advance_drain(state: &mut MachineState) {
    let Some(deadline) = drain_deadline(state) else { return };
    let has_timed_out = state.now >= deadline || state.last_grace_until.is_some();

    match state.stage {
        Stage::Running if is_drained(state) => {
            state.stage = Stage::Lingering { since: state.now, unsubscribed: false };
            let peers = other_members(state);
            state.actions.push(Action::LetGo { peers });
        }
        Stage::Running if has_timed_out => {
            if grace::delays_giving_up(state) {
                return;
            }

            give_up(state, IncarnationOutcome::DrainIncomplete);
        }
        Stage::Lingering { since, unsubscribed } => {
            let lingered = state.now.since(since);

            // Wait until no peer routes here and no message is in flight to this node's subscriptions.
            if (lingered >= state.timing.linger && unsubscribed) || lingered >= state.timing.let_go_limit {
                give_up(
                    state,
                    state.failure_reason.clone().map_or(IncarnationOutcome::Left, IncarnationOutcome::GaveUp),
                );
            }
        }
        _ => {}
    }
}

/// Early in a drain, the plan's members are awaited too, because a new one may not have reported yet that it runs.
pub(crate) fn await_successors(state: &mut MachineState, mut running: BTreeSet<NodeName>) {
    if state.drain_requested_at.is_none_or(|at| state.now < at + state.timing.let_go_limit) {
        running.extend(other_members(state).into_iter().map(|id| id.node).chain(state.awaited_successors.clone()));
    }

    running.remove(&state.identity.node);

    if !running.iter().eq(&state.awaited_successors) {
        state.awaited_successors = Vec::from_iter(running);
        state.slots.touch_all();
    }
}

fn other_members(state: &MachineState) -> Vec<NodeId> {
    let members = state.view.plan.iter().flat_map(|plan| &plan.record.members);
    members.map(|member| &member.id).filter(|id| !state.is_me(id)).cloned().collect()
}

pub(crate) fn subscriptions_released(stage: &mut Stage) {
    if let Stage::Lingering { unsubscribed, .. } = stage {
        *unsubscribed = true;
    }
}

/// Drains after an unrecoverable local failure, and reports `reason` in the outcome.
pub(crate) fn drain_after_failure(state: &mut MachineState, reason: String) {
    state.failure_reason.get_or_insert(reason);
    drain_permanently(state);
}

fn is_drained(state: &MachineState) -> bool {
    let owns = |me: &NodeId| state.view.is_holder(me);
    state.slots.all_not_owned() && !replica_set::is_listed_anywhere(state) && !state.id().as_ref().is_some_and(owns)
}

/// Gives up the lease immediately, so that other nodes need not wait for it to expire, and ends the incarnation.
pub(crate) fn give_up(state: &mut MachineState, outcome: IncarnationOutcome) {
    if matches!(state.stage, Stage::GivingUp { .. } | Stage::Over) {
        return;
    }

    if guard::holds(Guard::GateShutBeforeLeft) {
        state.actions.push(Action::CloseGate);
    }

    if state.lease.is_none() {
        return finish(state, outcome);
    }

    let member_record_limit = if state.intends_to_return() { state.timing.lease / 2 } else { Duration::ZERO };
    let until = state.now + member_record_limit + lease_release_limit(state);
    state.stage = Stage::GivingUp { op: None, tried: Revision::NONE, outcome, until };

    // Earlier writes of the member record no longer matter. If one still lands, the next conflicts and is retried.
    state.member_op = None;
    state.member_retry_at = Time::ZERO;
    advance_giving_up(state);
}

/// Time allowed for marking the lease as left.
fn lease_release_limit(state: &MachineState) -> Duration {
    state.timing.beat() * 2
}

/// Marks the member record and the lease as left. The lease is tried once per revision, and not while a heartbeat is in
/// flight, which would win the compare-and-set.
///
/// The incarnation ends with its lease. A node that intends to return therefore settles its member record first, for up
/// to half a lease: that record tells the next owners that the node's replicas are worth waiting for.
pub(super) fn advance_giving_up(state: &mut MachineState) {
    let Stage::GivingUp { until, .. } = state.stage else { return };

    let is_unrecorded = records::announce_left(state);

    // The member record's timeout or retry wakes the machine at least once per heartbeat interval.
    if is_unrecorded && state.intends_to_return() && state.now + lease_release_limit(state) < until {
        return;
    }

    let Stage::GivingUp { op: None, tried, .. } = &state.stage else { return };
    let Some(lease) = state.lease.as_ref().filter(|lease| !lease.is_renewing()) else { return };

    if *tried == lease.revision {
        return;
    }

    let revision = lease.revision;
    let incarnation = lease.incarnation;
    let renewals = lease.beat + 1;
    let new_op = state.next_op();

    if let Stage::GivingUp { op, tried, .. } = &mut state.stage {
        *op = Some(new_op);
        *tried = revision;
    }

    records::write_lease(state, new_op, revision, incarnation, renewals, LeaseState::Left);
}

pub(super) fn give_up_done(state: &mut MachineState, result: &Result<Revision, CasError>) {
    match (&mut state.stage, result) {
        // An earlier heartbeat landed. The watch will deliver its revision.
        (Stage::GivingUp { op, .. }, Err(CasError::Conflict)) => *op = None,
        _ => finish_now(state),
    }
}

/// Handles the loss of membership: closes the gate and notifies the service.
pub(super) fn lose_membership(state: &mut MachineState, outcome: IncarnationOutcome, reason: String) {
    state.actions.push(Action::CloseGate);
    state.emit(Event::LeaseLost { reason });

    let until = state.now + state.timing.hook_limit;
    state.stage = Stage::Losing { outcome, until };
    state.suspended_at.get_or_insert(state.now);
    release::lose_all(state);
    finish_if_losses_notified(state);
}

/// Ends the incarnation because its replicas came from outdated files. Its ID tells the other nodes that it has the
/// replicas of its predecessors, so only a new incarnation can withdraw from their in-sync sets.
pub(crate) fn restart_without_replicas(state: &mut MachineState) {
    state.restoring.has_outdated_files = true;
    withdraw(state, "this node's files are outdated".to_owned());
}

/// Ends the incarnation before it has a lease, so that the node can contest the ring with its state intact.
pub(crate) fn end_as_overtaken(state: &mut MachineState) {
    state.restoring.is_overtaken = true;
    withdraw(state, "the ring has resumed without this node's state".to_owned());
}

/// Ends the incarnation as if it had been evicted.
pub(crate) fn withdraw(state: &mut MachineState, reason: String) {
    match state.stage {
        Stage::Over | Stage::Losing { .. } | Stage::GivingUp { .. } => {}
        _ if state.lease.is_none() => finish(state, IncarnationOutcome::Evicted),
        _ => lose_membership(state, IncarnationOutcome::Evicted, reason),
    }
}

/// Ends the incarnation because the store was recreated or rolled back.
pub(crate) fn store_reset(state: &mut MachineState, reason: String) {
    // The service is still being notified of an eviction, but the next incarnation must join a new generation.
    if let Stage::Losing { outcome, .. } = &mut state.stage
        && *outcome == IncarnationOutcome::Evicted
    {
        *outcome = IncarnationOutcome::StoreReset(reason);
        return;
    }

    match state.stage {
        Stage::Over | Stage::Losing { .. } | Stage::GivingUp { .. } => {}
        _ if state.lease.is_none() => finish(state, IncarnationOutcome::StoreReset(reason)),
        _ => lose_membership(state, IncarnationOutcome::StoreReset(reason.clone()), reason),
    }
}

/// In `Losing`, ends the incarnation once the service has been notified of every lost partition.
pub(crate) fn finish_if_losses_notified(state: &mut MachineState) {
    if state.slots.all_not_owned() && matches!(state.stage, Stage::Losing { .. }) {
        finish_now(state);
    }
}

/// In `GivingUp` or `Losing`, ends the incarnation without waiting any longer.
pub(super) fn finish_now(state: &mut MachineState) {
    match std::mem::replace(&mut state.stage, Stage::Over) {
        Stage::GivingUp { outcome, .. } => finish(state, outcome),
        Stage::Losing { outcome, until } => {
            // A hook still running at its limit makes this process unsafe to own partitions again.
            let hung = state.now >= until;
            finish(state, if hung { IncarnationOutcome::HookHung } else { outcome });
        }
        stage => state.stage = stage,
    }
}

/// Ends the incarnation with `outcome`.
pub(super) fn finish(state: &mut MachineState, outcome: IncarnationOutcome) {
    state.stage = Stage::Over;
    state.actions.push(Action::CloseGate);

    if outcome == IncarnationOutcome::Left {
        state.emit(Event::Left);
    }

    state.actions.push(Action::Finish(outcome));
}
