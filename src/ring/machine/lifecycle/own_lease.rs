//! Acquires and renews this node's lease, and reacts to changes that others make to it.
//!
//! The right to act is always measured from when a lease write was sent, never from its acknowledgement.

use std::time::Duration;

use super::{records, shutdown};
use crate::coord::{CasError, LeaseState, Member, Revision};
use crate::ring::event::Event;
use crate::ring::io::{Action, IncarnationOutcome, OpId};
use crate::ring::lease::OwnLease;
use crate::ring::machine::pacing;
use crate::ring::machine::state::{Acquisition, MachineState, Stage};
use crate::ring::settings::{Identity, Timing};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, Incarnation, NodeId, Time};

/// Renewals by another holder of this node's name that prove it alive. One is not enough: it may have been in flight
/// when the holder died.
const LIVE_AFTER_HEARTBEATS: u32 = 2;
/// Late heartbeats in a row that show a slow link. One is not enough: every outage can end with one.
const SLOW_AFTER_HEARTBEATS: u32 = 2;

/// The incarnation that the view shows as holding the lease of this node's name.
pub(crate) fn stored_holder(view: &View, identity: &Identity) -> Option<Incarnation> {
    view.leases.get(&identity.node).map(|seen| seen.record.incarnation)
}

/// Handles a change to the lease of this node's name. `previous_holder` is the holder before the change.
pub(crate) fn record_changed(state: &mut MachineState, previous_holder: Option<Incarnation>) {
    let Some(seen) = state.view.leases.get(&state.identity.node) else { return };

    let holder = seen.record.incarnation;
    let lease_state = seen.record.state;
    let revision = seen.revision;

    match &mut state.stage {
        // Seeing a lease for the first time proves nothing; only renewals count.
        Stage::Seeking { renewals_seen, .. } if previous_holder == Some(holder) && lease_state == LeaseState::Live => {
            *renewals_seen += 1
        }
        Stage::Running | Stage::Lingering { .. } => {
            let Some(lease) = &mut state.lease else { return };
            if holder != lease.incarnation && revision > lease.revision && guard::holds(Guard::OwnIncarnation) {
                shutdown::lose_membership(
                    state,
                    IncarnationOutcome::Evicted,
                    format!("the node name was taken over by incarnation {holder}"),
                );
            } else if holder == lease.incarnation && lease_state != LeaseState::Live {
                shutdown::lose_membership(
                    state,
                    IncarnationOutcome::Evicted,
                    "evicted: other nodes saw no heartbeat from this node for a full lease".to_owned(),
                );
            } else if holder == lease.incarnation || !guard::holds(Guard::OwnIncarnation) {
                // A renewal may have timed out but landed.
                lease.saw_stored(revision, seen.record.beat);
            }
        }
        Stage::GivingUp { .. } => {
            let Some(lease) = &mut state.lease else { return };
            if holder == lease.incarnation && lease_state == LeaseState::Live {
                lease.revision = lease.revision.max(revision);
            } else if revision > lease.revision {
                shutdown::finish_now(state);
            }
        }
        _ => {}
    }
}

/// Acquires the lease of this node's name, unless another process may still hold it.
pub(super) fn seek(state: &mut MachineState) {
    let Some(seen) = state.view.leases.get(&state.identity.node).cloned() else {
        return acquire(state, Revision::NONE, first_start(state));
    };

    let mut start = seen.record.incarnation.start + u64::from(guard::holds(Guard::StartGrows));

    if state.identity.generation.has_former() {
        // A store rollback may have lost later start numbers.
        start = start.max(first_start(state));
    }

    if seen.record.state != LeaseState::Live {
        return acquire(state, seen.revision, start);
    }

    let expires_at = state.observer.expires_at(&state.identity.node, &seen);
    let Stage::Seeking { renewals_seen, wait_reported } = &mut state.stage else { return };

    if *renewals_seen >= LIVE_AFTER_HEARTBEATS && guard::holds(Guard::LiveNameRefused) {
        let holder = NodeId { node: state.identity.node.clone(), incarnation: seen.record.incarnation };
        return shutdown::finish(state, IncarnationOutcome::NameLive { holder });
    }

    // Renewals cannot be seen while disconnected. After a reconnect, a full lease is observed again.
    let seen_to_expire = state.now >= expires_at && state.disconnected_at.is_none();
    if seen_to_expire || !guard::holds(Guard::NameObserved) {
        return acquire(state, seen.revision, start);
    }

    if !std::mem::replace(wait_reported, true) {
        state.emit(Event::LeaseWaiting { at_most: expires_at.since(state.now) });
    }
}

/// The start number (`Incarnation::start`, which orders the incarnations of a name) for a name that has no lease.
///
/// It exceeds that of any incarnation whose lease was deleted, because a start number is at most the revision at
/// which it was written. It also exceeds those of earlier generations, whose revisions are not comparable. In a
/// first generation without a plan, nothing has been deleted yet.
fn first_start(state: &MachineState) -> u64 {
    let generation = state.identity.generation;
    if !guard::holds(Guard::StartGrows) || (state.view.plan.is_none() && !generation.has_former()) {
        return 1;
    }

    Epoch::first_of(generation).get() + state.store_revision.0
}

fn acquire(state: &mut MachineState, expected: Revision, start: u64) {
    let incarnation = Incarnation { start, id: state.identity.incarnation_id };
    let now = state.now;

    state.has_reused_name = expected != Revision::NONE;
    state.stage = Stage::Acquiring(Acquisition {
        op: None,
        expected,
        incarnation,
        first_sent: now,
        last_sent: now,
        unsettled: false,
        rejected: false,
        retry_at: now,
    });
}

/// Handles the result of a write to this node's lease. Returns whether `op` was such a write.
pub(crate) fn cas_done(state: &mut MachineState, op: OpId, result: &Result<Revision, CasError>) -> bool {
    match &state.stage {
        Stage::Acquiring(acquisition) if acquisition.op == Some(op) => acquisition_done(state, result),
        Stage::GivingUp { op: Some(pending_op), .. } if *pending_op == op => shutdown::give_up_done(state, result),
        Stage::GivingUp { op: None, .. } => {
            let Some(lease) = &mut state.lease else { return false };
            let Some(sent) = lease.take(op) else { return false };

            if let Ok(revision) = result {
                lease.acked(*revision, sent, state.now);
            }
        }
        Stage::Running | Stage::Lingering { .. } => {
            let Some(sent) = state.lease.as_mut().and_then(|lease| lease.take(op)) else { return false };
            heartbeat_done(state, sent, result);
        }
        _ => return false,
    }

    true
}

fn acquisition_done(state: &mut MachineState, result: &Result<Revision, CasError>) {
    let Stage::Acquiring(acquisition) = &state.stage else { return };

    let retry_at = retry_time(&state.timing, state.now, acquisition.last_sent, result);
    let Stage::Acquiring(acquisition) = &mut state.stage else { return };

    acquisition.op = None;

    match result {
        Ok(revision) => {
            let incarnation = acquisition.incarnation;
            let sent = acquisition.last_sent;
            lease_acquired(state, incarnation, *revision, sent);
        }
        // Wait for the watch to deliver the current lease; an immediate retry would conflict again.
        Err(CasError::Conflict) if !acquisition.unsettled => {
            acquisition.rejected = true;
            acquisition.retry_at = retry_at;
        }
        // An earlier attempt may have landed, which the watch will show. Or it was lost, and a store leader change
        // rejected this one; repeating the write settles that.
        Err(CasError::Conflict) => acquisition.retry_at = retry_at,
        Err(error) => {
            // The write may still land. A retry or the watch settles it.
            acquisition.unsettled |= matches!(error, CasError::Unknown(_));
            acquisition.retry_at = retry_at;
        }
    }
}

/// When to retry a write sent at `sent`: immediately after a timeout, otherwise after a short pause. An unknown
/// outcome can also be reported at once, as during a JetStream leader election, so the pause is a minimum.
fn retry_time(timing: &Timing, now: Time, sent: Time, result: &Result<Revision, CasError>) -> Time {
    let pause = timing.beat() / 4;
    match result {
        Err(CasError::Unknown(_)) => now.max(sent + pause),
        _ => now + pause,
    }
}

/// Settles an unacknowledged lease creation from a later revision of the key, or resends it.
pub(super) fn advance_acquisition(state: &mut MachineState) {
    let Stage::Acquiring(acquisition) = &mut state.stage else { return };

    if acquisition.op.is_some() {
        return;
    }

    let later = state.view.leases.get(&state.identity.node).filter(|seen| seen.revision > acquisition.expected);
    if let Some(seen) = later {
        let is_own = seen.record.incarnation == acquisition.incarnation && seen.record.state == LeaseState::Live;

        // Any attempt may be the one that landed, so time the lease from the first.
        let incarnation = acquisition.incarnation;
        let revision = seen.revision;
        let sent = acquisition.first_sent;

        return match is_own {
            true => {
                lease_acquired(state, incarnation, revision, sent);
                state.lease.iter_mut().for_each(|lease| lease.late_writes = 1);
            }
            false => restart_seek(state),
        };
    }

    if state.now >= acquisition.retry_at && acquisition.rejected {
        return restart_seek(state);
    }

    if state.now >= acquisition.retry_at {
        state.last_op += 1;
        let op = OpId(state.last_op);
        acquisition.op = Some(op);
        acquisition.last_sent = state.now;

        let expected = acquisition.expected;
        let incarnation = acquisition.incarnation;
        let renewals = 0;

        records::write_lease(state, op, expected, incarnation, renewals, LeaseState::Live);
    }
}

fn restart_seek(state: &mut MachineState) {
    state.stage = Stage::Seeking { renewals_seen: 0, wait_reported: false };
    seek(state);
    advance_acquisition(state);
}

fn lease_acquired(state: &mut MachineState, incarnation: Incarnation, revision: Revision, sent: Time) {
    let lease = OwnLease::created(incarnation, revision, sent, state.now, &state.timing);
    state.actions.push(Action::OpenGate(lease.act_until(&state.timing)));
    state.lease = Some(lease);
    state.stage = Stage::Running;
    state.observer.restart(state.now);
    state.emit(Event::LeaseAcquired { incarnation });

    // The watch may be ahead of the acknowledgement: a node that was paused in between may already be evicted.
    record_changed(state, Some(incarnation));
}

/// Renews the lease when due. Renewals stop once the data connection has been down for half a lease, because an
/// unreachable node must not keep its partitions.
pub(super) fn heartbeat_if_due(state: &mut MachineState) {
    let isolated = state.disconnected_at.is_some_and(|at| state.now.since(at) >= state.timing.lease / 2);
    let is_too_slow = is_too_slow(state);
    let now = state.now;
    let interval = state.timing.beat();
    let Some(lease) = &mut state.lease else { return };
    if !lease.is_due(now) {
        return;
    }
    if isolated && guard::holds(Guard::BeatsNeedData) {
        return lease.postpone(now + interval);
    }

    if is_too_slow {
        // Long enough for a healthy node to evict this one. If the store is slow for all nodes, they all have gaps in
        // their heartbeats, and allow each other more than this.
        lease.late_writes = 0;
        return lease.postpone(now + state.timing.lease + interval);
    }

    state.last_op += 1;
    let op = OpId(state.last_op);
    lease.sent(op, now, &state.timing);
    let revision = lease.revision;
    let incarnation = lease.incarnation;
    let renewals = lease.beat;
    records::write_lease(state, op, revision, incarnation, renewals, LeaseState::Live);
}

/// Whether this node's heartbeats keep it from being evicted, but take too long to let it act. A short
/// suspension does not count, because a burst of writes to the store causes one on all nodes.
fn is_too_slow(state: &MachineState) -> bool {
    state.lease.as_ref().is_some_and(|lease| lease.late_writes >= SLOW_AFTER_HEARTBEATS)
        && state.suspended_at.is_some_and(|at| state.now.since(at) >= state.timing.lease / 3)
        && state.view.members.get(&state.identity.node).is_some_and(|seen| is_own_record(state, &seen.record))
        && !state.current_plan().is_some_and(|plan| plan.members.iter().all(|member| state.is_me(&member.id)))
        && guard::holds(Guard::SlowNodeYields)
}

fn is_own_record(state: &MachineState, member: &Member) -> bool {
    state.lease.as_ref().is_some_and(|lease| lease.incarnation == member.incarnation)
}

fn heartbeat_done(state: &mut MachineState, sent: Time, result: &Result<Revision, CasError>) {
    let retry_at = retry_time(&state.timing, state.now, sent, result);
    let Some(lease) = &mut state.lease else { return };
    match result {
        Ok(revision) => {
            let margin = lease.act_until(&state.timing).since(state.now);
            let gap = lease.acked(*revision, sent, state.now);
            let until = lease.act_until(&state.timing);

            if state.timing.is_margin_low(margin) {
                pacing::note_congestion(state);
            }

            if gap > state.timing.lease / 3
                && gap > shortest_watched_lease(state) / 3
                && guard::holds(Guard::ObserverGap)
            {
                // After an outage, nodes recover one by one and this one may be first. Allow the others extra time.
                state.observer.restart(state.now + gap.min(state.timing.lease));
            }

            state.actions.push(Action::OpenGate(until));
            notice_resumption(state);
        }
        // A conflict means that an earlier renewal landed late or that this node was evicted; the watch, or the
        // lookup that the conflict triggers, shows which. A write that was never sent fails instantly, so pause
        // before retrying.
        Err(_) => lease.postpone(retry_at),
    }
}

/// The shortest live lease of another node in the view, or zero if there is none. A gap in this node's heartbeats that
/// is short compared with it cannot have kept any other node from renewing.
fn shortest_watched_lease(state: &MachineState) -> Duration {
    let others = state.view.leases.iter().filter(|(node, _)| **node != state.identity.node);
    let live = others.filter(|(_, seen)| seen.record.state == LeaseState::Live);
    Duration::from_millis(live.map(|(_, seen)| seen.record.lease_ms).min().unwrap_or(0))
}

pub(super) fn notice_suspension(state: &mut MachineState) {
    if state.suspended_at.is_none() && !state.may_act() {
        state.suspended_at = Some(state.now);
        state.emit(Event::Suspended);
    }
}

fn notice_resumption(state: &mut MachineState) {
    if let Some(at) = state.suspended_at
        && state.may_act()
    {
        state.suspended_at = None;
        state.emit(Event::Resumed { after: state.now.since(at) });
    }
}

/// Records that the data connection went up or down.
pub(crate) fn connection_changed(state: &mut MachineState, up: bool) {
    if up {
        if guard::holds(Guard::ObserverReconnect) {
            state.observer.restart(state.now);
        }

        state.disconnected_at = None;
    } else if state.disconnected_at.is_none() {
        state.disconnected_at = Some(state.now);
    }
}
