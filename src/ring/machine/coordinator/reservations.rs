//! Reserves the replica assignments of offline nodes that may return.
//!
//! From the plan and the live members, this decides which reservations the next plan keeps, and for how long. Every
//! member times an absence from when it first saw it in the plan, so a new coordinator continues the countdown; only a
//! node that has just joined starts it again. Clocks of different nodes are never compared.

use std::collections::BTreeMap;
use std::time::Duration;

use super::members::LiveMember;
use super::{Event, Machine};
use crate::coord::{KeptPlaces, MemberState, PlanRecord};
use crate::ring::event::PlacesEnd;
use crate::types::{NodeId, NodeName, PartitionId, Time};

/// When this node first saw that a member was offline or, if `back`, had returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Absence {
    since: Time,
    back: bool,
}

/// The replica assignments reserved for one offline node, as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacesReport {
    /// The offline node.
    pub node: NodeName,
    /// The number of reserved assignments.
    pub places: usize,
    /// Time left, by the reporting node's clock. The full delay if the node has not left yet.
    pub remaining: Duration,
}

impl Machine {
    fn current_plan(&self) -> Option<&PlanRecord> {
        self.view.plan.as_ref().map(|plan| &plan.record).filter(|plan| plan.generation == self.identity.generation)
    }

    fn reservations(&self) -> &[KeptPlaces] {
        self.current_plan().map_or(&[], |plan| &plan.kept)
    }

    /// Whether the node has returned (`true`) or is offline (`false`). `None` while it is still draining.
    fn is_back(&self, places: &KeptPlaces) -> Option<bool> {
        match self.view.plan_member(&places.id.node) {
            None => Some(false),
            Some(id) => (*id != places.id).then_some(true),
        }
    }

    /// Starts a timer and emits an event when the plan shows that a node went offline or returned.
    pub(super) fn note_absences(&mut self) {
        if self.reservations().is_empty() && self.coordination.absences.is_empty() {
            return;
        }
        let now = self.now;
        let mut known = std::mem::take(&mut self.coordination.absences);
        let mut next: BTreeMap<NodeId, Absence> = BTreeMap::new();
        let mut events = Vec::new();
        for places in self.reservations() {
            let Some(back) = self.is_back(places) else { continue };
            let before = known.remove(&places.id);
            let absence = before.filter(|absence| absence.back == back).unwrap_or(Absence { since: now, back });
            next.insert(places.id.clone(), absence);
            let (node, count) = (places.id.node.clone(), places.partitions.len());
            match before.map(|before| before.back) {
                None | Some(true) if !back => {
                    let within = Duration::from_millis(places.return_ms);
                    events.push(Event::PlacesKept { node, places: count, within });
                }
                Some(false) if back => events.push(Event::PlacesEnded { node, end: PlacesEnd::Returned }),
                _ => {}
            }
        }
        for (id, _) in known.into_iter().filter(|(_, absence)| !absence.back) {
            let back = self.view.plan_member(&id.node).is_some();
            let end = if back { PlacesEnd::Returned } else { PlacesEnd::GivenUp };
            events.push(Event::PlacesEnded { node: id.node, end });
        }
        self.coordination.absences = next;
        events.into_iter().for_each(|event| self.emit(event));
    }

    /// The reservations that the next plan should include, if the planner finds them safe: current ones that have not
    /// ended, and new ones for members that have gone or are draining in order to return.
    pub(super) fn next_reservations(&self, live: &[LiveMember<'_>]) -> Vec<KeptPlaces> {
        let Some(plan) = self.current_plan() else { return Vec::new() };
        let mut kept: BTreeMap<&NodeName, KeptPlaces> = BTreeMap::new();
        for places in plan.kept.iter().filter(|places| !self.reservation_has_ended(places)) {
            kept.insert(&places.id.node, places.clone());
        }
        for member in &plan.members {
            let name = &member.id.node;
            let now = live.iter().find(|(node, now)| *node == name && now.incarnation == member.id.incarnation);
            let return_ms = match now {
                None => member.return_ms,
                Some((_, now)) if now.state == MemberState::Draining => now.return_ms,
                Some(_) => continue,
            };
            if return_ms == 0 || kept.get(name).is_some_and(|places| places.id == member.id) {
                continue;
            }
            // A plan assigns no replicas to a draining member.
            let partitions = if member.draining { Vec::new() } else { assignments_in(plan, name) };
            kept.remove(name);
            if !partitions.is_empty() {
                let (id, zone) = (member.id.clone(), member.zone.clone());
                kept.insert(name, KeptPlaces { id, zone, return_ms, partitions });
            }
        }
        kept.into_values().collect()
    }

    fn reservation_deadline(&self, places: &KeptPlaces) -> Option<Time> {
        let absence = self.coordination.absences.get(&places.id)?;
        Some(absence.since + Duration::from_millis(places.return_ms))
    }

    /// Whether the reservation has expired, or its node has returned and caught up on every partition.
    fn reservation_has_ended(&self, places: &KeptPlaces) -> bool {
        // The node has announced itself and is about to be added to the plan.
        let is_coming = || self.coordination.joining.keys().any(|id| id.node == places.id.node);
        let late = self.reservation_deadline(places).is_some_and(|at| self.now >= at);
        match self.is_back(places) {
            None => false,
            Some(false) => late && !is_coming(),
            Some(true) => late || self.has_caught_up(places),
        }
    }

    fn has_caught_up(&self, places: &KeptPlaces) -> bool {
        let (Some(plan), Some(id)) = (self.current_plan(), self.view.plan_member(&places.id.node)) else { return true };
        let planned = |p: &PartitionId| plan.rows.get(p.index()).is_some_and(|row| row.contains(&id.node));
        let in_sync = |p: &PartitionId| self.view.claims.get(p).is_some_and(|seen| seen.record.replicas.contains(id));
        // Partitions catch up in order, so a reverse scan finds a lagging one soonest.
        places.partitions.iter().rev().filter(|p| planned(p)).all(in_sync)
    }

    pub(super) fn reservation_wakes(&self) -> impl Iterator<Item = Time> {
        self.reservations().iter().filter_map(|places| self.reservation_deadline(places))
    }

    /// Reports the reservations of nodes that have not returned.
    pub(super) fn reservation_reports(&self) -> Vec<PlacesReport> {
        let vacant = self.reservations().iter().filter(|places| self.is_back(places) != Some(true));
        let report = |places: &KeptPlaces| PlacesReport {
            node: places.id.node.clone(),
            places: places.partitions.len(),
            remaining: self
                .reservation_deadline(places)
                .map_or(Duration::from_millis(places.return_ms), |at| at.since(self.now)),
        };
        vacant.map(report).collect()
    }
}

/// The partitions of which the plan assigns this node a replica.
fn assignments_in(plan: &PlanRecord, name: &NodeName) -> Vec<PartitionId> {
    let rows = plan.rows.iter().enumerate().filter(|(_, row)| row.contains(name));
    rows.filter_map(|(index, _)| u16::try_from(index).ok().map(PartitionId::new)).collect()
}
