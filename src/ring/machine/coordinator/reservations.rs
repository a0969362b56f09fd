//! Reserves the replica assignments of offline nodes that may return.
//!
//! From the plan and the live members, this decides which reservations the next plan keeps, and for how long. Every
//! member times an absence from when it first saw the reservation in the plan, so a new coordinator continues the
//! countdown. The countdown starts again only on a node that has just joined. Clocks of different nodes are never
//! compared.

use std::collections::BTreeMap;
use std::time::Duration;

use super::members::LiveMember;
use crate::coord::{MemberState, PlanRecord, PlanReservation};
use crate::ring::event::{Event, ReservationEnd};
use crate::ring::machine::state::{Absence, Coordination, MachineState};
use crate::ring::status::ReservationStatus;
use crate::ring::view::View;
use crate::types::{NodeId, NodeName, PartitionId, Time};

fn current_reservations(state: &MachineState) -> &[PlanReservation] {
    state.current_plan().map_or(&[], |plan| &plan.kept)
}

/// Whether the node has returned (`true`) or is offline (`false`). `None` while it is still draining.
fn has_returned(view: &View, reservation: &PlanReservation) -> Option<bool> {
    match view.plan_member(&reservation.id.node) {
        None => Some(false),
        Some(id) => (*id != reservation.id).then_some(true),
    }
}

/// Starts a timer and emits an event when the plan shows that a node went offline or returned.
pub(super) fn track_absences(state: &mut MachineState) {
    if current_reservations(state).is_empty() && state.coordination.absences.is_empty() {
        return;
    }

    let now = state.now;
    let mut previous_absences = std::mem::take(&mut state.coordination.absences);
    let mut absences: BTreeMap<NodeId, Absence> = BTreeMap::new();
    let mut events = Vec::new();

    for reservation in current_reservations(state) {
        let Some(returned) = has_returned(&state.view, reservation) else { continue };

        let previous = previous_absences.remove(&reservation.id);
        let absence =
            previous.filter(|absence| absence.returned == returned).unwrap_or(Absence { since: now, returned });
        absences.insert(reservation.id.clone(), absence);

        let node = reservation.id.node.clone();
        let count = reservation.partitions.len();
        match previous.map(|previous| previous.returned) {
            None | Some(true) if !returned => {
                let within = Duration::from_millis(reservation.return_ms);
                events.push(Event::PlacesKept { node, places: count, within });
            }
            Some(false) if returned => events.push(Event::PlacesEnded { node, end: ReservationEnd::Returned }),
            _ => {}
        }
    }

    for (id, _) in previous_absences.into_iter().filter(|(_, absence)| !absence.returned) {
        let returned = state.view.plan_member(&id.node).is_some();
        let end = if returned { ReservationEnd::Returned } else { ReservationEnd::GivenUp };
        events.push(Event::PlacesEnded { node: id.node, end });
    }

    state.coordination.absences = absences;
    events.into_iter().for_each(|event| state.emit(event));
}

/// The reservations that the next plan should include, if the planner finds them safe: current ones that have not
/// ended, and new ones for members that have gone or are draining in order to return.
pub(super) fn for_next_plan(state: &MachineState, live: &[LiveMember<'_>]) -> Vec<PlanReservation> {
    let Some(plan) = state.current_plan() else { return Vec::new() };

    // A member whose log fails can leave a set only after another node has filled the reserved place.
    if live.iter().any(|member| state.coordination.failing_logs.contains(member.node)) {
        return Vec::new();
    }

    let mut reserved: BTreeMap<&NodeName, PlanReservation> = BTreeMap::new();
    for reservation in plan.kept.iter().filter(|reservation| !has_reservation_ended(state, reservation)) {
        reserved.insert(&reservation.id.node, reservation.clone());
    }

    for member in &plan.members {
        let name = &member.id.node;
        let record = live.iter().find(|live| live.member.incarnation == member.id.incarnation && live.node == name);
        let return_ms = match record.map(|live| live.member) {
            None => member.return_ms,
            Some(record) if record.state == MemberState::Draining => record.return_ms,
            Some(_) => continue,
        };

        if return_ms == 0 || reserved.get(name).is_some_and(|reservation| reservation.id == member.id) {
            continue;
        }

        // A plan assigns no replicas to a draining member.
        let partitions = if member.draining { Vec::new() } else { assignments_in(plan, name) };
        reserved.remove(name);

        if !partitions.is_empty() {
            let id = member.id.clone();
            let zone = member.zone.clone();
            reserved.insert(name, PlanReservation { id, zone, return_ms, partitions });
        }
    }

    reserved.into_values().collect()
}

fn deadline(coordination: &Coordination, reservation: &PlanReservation) -> Option<Time> {
    let absence = coordination.absences.get(&reservation.id)?;
    Some(absence.since + Duration::from_millis(reservation.return_ms))
}

/// Whether the reservation has expired, its node will not return, or it has returned and caught up on every partition.
fn has_reservation_ended(state: &MachineState, reservation: &PlanReservation) -> bool {
    // The node has announced itself and is about to be added to the plan.
    let is_joining = || state.coordination.joining.keys().any(|id| id.node == reservation.id.node);
    let expired = deadline(&state.coordination, reservation).is_some_and(|at| state.now >= at);
    match has_returned(&state.view, reservation) {
        None => false,
        Some(false) => (expired && !is_joining()) || has_left_for_good(&state.view, reservation),
        Some(true) => expired || has_caught_up(state, reservation),
    }
}

/// Whether the node has left without asking for a reservation, or an operator has forgotten it.
fn has_left_for_good(view: &View, reservation: &PlanReservation) -> bool {
    view.members.get(&reservation.id.node).map(|seen| &seen.record).is_some_and(|member| {
        member.state == MemberState::Left
            && member.return_ms == 0
            && member.incarnation.start >= reservation.id.incarnation.start
    })
}

fn has_caught_up(state: &MachineState, reservation: &PlanReservation) -> bool {
    let Some(plan) = state.current_plan() else { return true };
    let Some(id) = state.view.plan_member(&reservation.id.node) else { return true };

    let planned = |partition: &PartitionId| plan.rows.get(partition.index()).is_some_and(|row| row.contains(&id.node));
    let in_sync = |partition: &PartitionId| {
        state.view.claims.get(partition).is_some_and(|seen| seen.record.replicas.contains(id))
    };

    // Partitions catch up in order, so a reverse scan finds a lagging one soonest.
    reservation.partitions.iter().rev().filter(|partition| planned(partition)).all(in_sync)
}

pub(super) fn wakes(state: &MachineState) -> impl Iterator<Item = Time> {
    current_reservations(state).iter().filter_map(|reservation| deadline(&state.coordination, reservation))
}

/// Reports the reservations of nodes that have not returned.
pub(crate) fn statuses(state: &MachineState) -> Vec<ReservationStatus> {
    let vacant =
        current_reservations(state).iter().filter(|reservation| has_returned(&state.view, reservation) != Some(true));
    let status = |reservation: &PlanReservation| {
        // The whole duration remains while the node has not left yet.
        let remaining = deadline(&state.coordination, reservation)
            .map_or(Duration::from_millis(reservation.return_ms), |at| at.since(state.now));

        // Rounded to milliseconds.
        let remaining_seconds = (remaining.as_secs_f64() * 1000.0).round() / 1000.0;
        ReservationStatus { node: reservation.id.node.clone(), places: reservation.partitions.len(), remaining_seconds }
    };

    vacant.map(status).collect()
}

/// The partitions of which the plan assigns `name` a replica.
fn assignments_in(plan: &PlanRecord, name: &NodeName) -> Vec<PartitionId> {
    let rows = plan.rows.iter().enumerate().filter(|(_, row)| row.contains(name));
    rows.filter_map(|(index, _)| u16::try_from(index).ok().map(PartitionId::new)).collect()
}
