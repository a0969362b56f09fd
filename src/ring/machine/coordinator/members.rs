//! Selects the members of the next plan from their member records and leases.
//!
//! Joining nodes are debounced. A planned member whose lease has not been seen is retained for one lease duration:
//! absence proves nothing, because leases and plans arrive through different watches.

use std::collections::BTreeMap;

use super::Machine;
use crate::coord::{LeaseState, Member, MemberState, PlanMember};
use crate::types::guard::{self, Guard};
use crate::types::{Incarnation, NodeId, NodeName, Time};

/// A live node's name and member record.
pub(super) type LiveMember<'a> = (&'a NodeName, &'a Member);

/// Whether `known` equals [`PlanMember::announced`] for this member, without allocating.
pub(super) fn matches_plan_member(known: &PlanMember, (node, member): LiveMember<'_>) -> bool {
    let PlanMember { id, since, draining, zone, weight, excluded, replicates, return_ms } = known;
    (&id.node, id.incarnation, *since) == (node, member.incarnation, member.since)
        && *draining == (member.state == MemberState::Draining)
        && (zone, *weight, excluded) == (&member.zone, member.weight, &member.excluded)
        && (*replicates, *return_ms) == (member.replicates, member.return_ms)
}

impl Machine {
    /// Updates the timers for joining nodes and for leases not yet seen.
    pub(super) fn await_members(&mut self) {
        self.coordination.awaited = self.awaited();
        self.coordination.joining = self.joining_nodes();
    }

    /// Live members, oldest first. Joining nodes are included only after the debounce, so that nodes that start
    /// together are planned together.
    pub(super) fn live_members(&self) -> Vec<LiveMember<'_>> {
        let waits = self.is_debouncing_joins();
        let mut live: Vec<LiveMember<'_>> =
            self.announced().filter(|live| !waits || self.is_in_the_plan(*live)).collect();
        live.sort_by_key(|(_, member)| member.since);
        live
    }

    fn announced(&self) -> impl Iterator<Item = LiveMember<'_>> {
        let announced = self.view.members.iter().map(|(node, seen)| (node, &seen.record));
        announced.filter(|live| live.1.state != MemberState::Left && self.is_live(*live))
    }

    fn plan_members(&self) -> impl Iterator<Item = &NodeId> {
        self.view.plan.iter().flat_map(|plan| plan.record.members.iter().map(|member| &member.id))
    }

    fn is_in_the_plan(&self, (node, member): LiveMember<'_>) -> bool {
        self.view.plan_member(node).is_some_and(|id| id.incarnation == member.incarnation)
    }

    /// Whether the member holds its lease, or its lease is still awaited.
    fn is_live(&self, (node, member): LiveMember<'_>) -> bool {
        let is_it = |id: &NodeId| id.node == *node && id.incarnation == member.incarnation;
        let awaited = || self.coordination.awaited.iter().find(|(id, _)| is_it(id));
        self.holds_lease(node, member.incarnation)
            || awaited().is_some_and(|(_, since)| self.now < self.awaited_until(*since))
    }

    pub(super) fn holds_lease(&self, node: &NodeName, incarnation: Incarnation) -> bool {
        let lease = self.view.leases.get(node).map(|seen| &seen.record);
        lease.is_some_and(|lease| lease.state == LeaseState::Live && lease.incarnation == incarnation)
    }

    /// Members of this generation's plan whose leases this node has not seen, and since when. The plan's author did see
    /// them.
    fn awaited(&self) -> BTreeMap<NodeId, Time> {
        let current = self.plan_is_current() && guard::holds(Guard::AbsentLease);
        let unseen = self.plan_members().filter(|id| current && !self.holds_lease(&id.node, id.incarnation));
        let unseen = unseen.filter(|id| !self.view.is_gone(id));
        let since = |id: &NodeId| *self.coordination.awaited.get(id).unwrap_or(&self.now);
        unseen.map(|id| (id.clone(), since(id))).collect()
    }

    /// The wait is bounded, because a deleted lease never appears.
    fn awaited_until(&self, since: Time) -> Time {
        self.observer.clamp_to_restart(since) + self.timing.lease
    }

    fn joining_nodes(&self) -> BTreeMap<NodeId, Time> {
        let mut newcomers = BTreeMap::new();
        for (node, member) in self.announced().filter(|live| !self.is_in_the_plan(*live)) {
            let id = NodeId { node: node.clone(), incarnation: member.incarnation };
            let since = self.coordination.joining.get(&id).copied().unwrap_or(self.now);
            newcomers.insert(id, since);
        }
        newcomers
    }

    /// Whether the join debounce is running. Each further joining node extends it, up to four times its length.
    fn is_debouncing_joins(&self) -> bool {
        let newcomers = &self.coordination.joining;
        let (first, last) = (newcomers.values().min().copied(), newcomers.values().max().copied());
        let debounce = self.timing.join_debounce;
        first.zip(last).is_some_and(|(first, last)| self.now < (last + debounce).min(first + debounce * 4))
    }

    /// The deadlines at which the selection may change.
    pub(super) fn member_wakes(&self) -> impl Iterator<Item = Time> + '_ {
        let debounce = self.timing.join_debounce;
        let newcomers = self.coordination.joining.values();
        let awaited = self.coordination.awaited.values().map(|since| self.awaited_until(*since));
        newcomers.flat_map(move |seen| [*seen + debounce, *seen + debounce * 4]).chain(awaited)
    }
}
