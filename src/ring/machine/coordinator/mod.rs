//! The coordinator's role: evicting failed members and writing the plan. Start at [`advance`].
//!
//! There is no election. Members are ordered by the creation of their lease, and a node coordinates when all older
//! members are gone or silent. Two nodes may safely do so at once, because evictions and plans are both
//! compare-and-sets at the last seen revision.
//!
//! - `failure_detector`: which node coordinates, which leases to watch, and evictions.
//! - `crash_loops`, `members`, `reservations`: the inputs of the next plan.
//! - `planning`: computing and writing the plan.
//! - `safe_defaults`: the settings that a stateful ring adopts as it grows.
//! - `gc`: clean-up of departed nodes' records.

pub(super) mod crash_loops;
pub(super) mod failure_detector;
pub(super) mod gc;
mod members;
pub(super) mod planning;
pub(super) mod reservations;
pub(super) mod safe_defaults;

use std::collections::BTreeMap;

use super::generation::fencing;
use super::state::{Coordination, MachineState, Wakes};
use crate::coord::{CasError, Key, LeaseState, Record, Revision, WatchScope};
use crate::ring::event::{Event, MemberChange};
use crate::ring::io::OpId;
use crate::types::guard::{self, Guard};
use crate::types::{CollectByInsertion, NodeName, Time};

/// Forces a membership check, after an input that concerns it.
pub(super) fn mark_membership_dirty(coordination: &mut Coordination) {
    coordination.next_check_at = Time::ZERO;
}

/// Checks the membership, unless nothing that affects it can have changed. The coordinator then evicts and plans.
pub(super) fn advance(state: &mut MachineState) {
    if state.now < state.coordination.next_check_at {
        return;
    }

    check_membership(state);

    if !state.coordination.coordinating {
        let mut wakes = Wakes { now: state.now, next: None };
        add_wakes(state, &mut wakes);
        state.coordination.next_check_at = wakes.next.unwrap_or(state.now + state.timing.lease);
    }
}

fn check_membership(state: &mut MachineState) {
    let version = state.view.membership_version;
    if state.tracked_membership.replace(version) != Some(version) {
        emit_member_changes(state);
        crash_loops::record_incarnations(state);
        failure_detector::list_older_members(state);
    }

    reservations::track_absences(state);
    crash_loops::mark_stable(state);

    // In an outage of the store every member seems silent. If each node then opened a watch on all leases, their load
    // would prolong the outage.
    if !failure_detector::may_detect_failures(state) {
        return;
    }

    let older = failure_detector::older_members_to_watch(state);
    let watches_all = older.is_none();
    let coordinating = watches_all && failure_detector::is_oldest(state);
    let scope = older.map_or(WatchScope::AllLeases, |older| failure_detector::scope_with(state, older));

    failure_detector::set_watch_scope(state, scope);

    if std::mem::replace(&mut state.coordination.coordinating, coordinating) != coordinating {
        state.emit(Event::Coordinating(coordinating));
    }

    if !watches_all {
        return;
    }

    failure_detector::evict_silent(state);

    // If the standby planned all the time, it and the coordinator would keep replacing each other's plans.
    let may_plan = coordinating || failure_detector::plan_has_gone_member(state);
    if may_plan && (state.coordination.all_leases_seen || !guard::holds(Guard::AllLeasesSeen)) {
        planning::plan_if_needed(state);
    }

    if coordinating {
        safe_defaults::store_if_due(state);
    }
}

/// Emits events for members that joined, began to drain or left, according to the plan.
fn emit_member_changes(state: &mut MachineState) {
    let Some(plan) = &state.view.plan else { return };

    let current: BTreeMap<NodeName, bool> =
        plan.record.members.iter().map(|member| (member.id.node.clone(), member.draining)).collect_by_insertion();

    let previous = std::mem::replace(&mut state.coordination.known_members, current.clone());
    for (node, draining) in &current {
        match previous.get(node) {
            None => state.emit(Event::Member { node: node.clone(), change: MemberChange::Joined }),
            Some(false) if *draining => {
                state.emit(Event::Member { node: node.clone(), change: MemberChange::Draining });
            }
            Some(_) => {}
        }
    }

    for node in previous.keys().filter(|node| !current.contains_key(*node)) {
        state.emit(Event::Member { node: node.clone(), change: MemberChange::Gone });
    }
}

/// Handles the result of an eviction, or of a write of the plan or `config`. Returns whether `op` was such a write.
pub(super) fn cas_done(state: &mut MachineState, op: OpId, result: &Result<Revision, CasError>) -> bool {
    if let Some((id, silent)) = state.coordination.evictions.remove(&op) {
        failure_detector::eviction_done(state, &id, silent, result);
        return true;
    }

    if safe_defaults::cas_done(state, op) {
        return true;
    }

    let Some(write) = state.coordination.plan_op.take_if(|write| write.op == op) else { return false };

    match result {
        Ok(revision) => {
            if write.unconstrained {
                state.coordination.unconstrained_plan_revision = Some(*revision);
            }

            // The acknowledgement may arrive before the watch update. Without this, the same plan would be written
            // again.
            state.view.apply(Key::Plan, *revision, Record::Plan(write.plan));
        }
        Err(_) => state.coordination.plan_retry_at = state.now + state.timing.beat(),
    }

    true
}

pub(super) fn add_wakes(state: &MachineState, wakes: &mut Wakes) {
    let others = state.view.leases.iter();
    let others = others.filter(|(node, seen)| **node != state.identity.node && seen.record.state == LeaseState::Live);
    wakes.extend(others.map(|(node, seen)| state.observer.expires_at(node, seen)));
    wakes.extend(state.observer.missing().map(|since| since + state.timing.lease));
    wakes.extend(members::wakes(state));
    wakes.extend(fencing::next_wake(state));
    wakes.extend(reservations::wakes(state));

    if state.coordination.plan_op.is_none() {
        wakes.extend([state.coordination.plan_retry_at]);
    }
}
