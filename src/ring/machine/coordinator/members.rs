//! Selects the members of the next plan from their member records and leases.
//!
//! Joining nodes are debounced. A planned member whose lease has not been seen is retained for one lease duration:
//! absence proves nothing, because leases and plans arrive through different watches.

use std::collections::BTreeMap;
use std::time::Duration;

use super::crash_loops;
use crate::coord::{Member, MemberState, PlanMember};
use crate::ring::lease::LeaseObserver;
use crate::ring::machine::state::MachineState;
use crate::ring::settings::Timing;
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{CollectByInsertion, NodeId, NodeName, SharedSort, Time};

/// Further joining nodes extend the join debounce to at most this multiple of its length.
const MAX_DEBOUNCE_FACTOR: u32 = 4;
/// The debounce and its limit grow by their own length for each this many joining nodes.
const JOINS_PER_DEBOUNCE: usize = 10;
/// Before a ring's first plan, they also grow for each this many partitions.
const PARTITIONS_PER_DEBOUNCE: usize = 1024;

/// A live node's name and member record.
#[derive(Clone, Copy)]
pub(super) struct LiveMember<'a> {
    pub(super) node: &'a NodeName,
    pub(super) member: &'a Member,
}

/// Whether `planned` equals [`PlanMember::announced`] for this member, without allocating.
pub(super) fn matches_plan_member(planned: &PlanMember, LiveMember { node, member }: LiveMember<'_>) -> bool {
    let PlanMember { id, since, draining, zone, weight, excluded, replicates, return_ms } = planned;
    (&id.node, id.incarnation, *since) == (node, member.incarnation, member.since)
        && *draining == (member.state == MemberState::Draining)
        && (zone.as_deref(), *weight, excluded) == (member.failure_zone(), member.weight, &member.excluded)
        && (*replicates, *return_ms) == (member.replicates, member.return_ms)
}

/// Updates the timers for joining nodes and for leases not yet seen, and decides which nodes are held back.
pub(super) fn update_timers(state: &mut MachineState) {
    state.coordination.awaited = awaited_members(state);
    state.coordination.kept_out_of_plan =
        crash_loops::select(state, announced_members(state).map(|live| (live.node, live.member)));
    state.coordination.joining = joining_nodes(state);
}

/// Live members, oldest first. Joining nodes are included only after the debounce, so that nodes that start
/// together are planned together.
pub(super) fn live_members(state: &MachineState) -> Vec<LiveMember<'_>> {
    let is_debouncing = is_debouncing_joins(state);
    let mut live: Vec<LiveMember<'_>> =
        eligible_members(state).filter(|live| !is_debouncing || is_in_plan(&state.view, *live)).collect();
    live.shared_sort_by_key(|live| live.member.since);

    live
}

fn announced_members(state: &MachineState) -> impl Iterator<Item = LiveMember<'_>> {
    let announced = state.view.members.iter().map(|(node, seen)| LiveMember { node, member: &seen.record });
    announced.filter(|live| live.member.state != MemberState::Left && is_live(state, *live))
}

fn eligible_members(state: &MachineState) -> impl Iterator<Item = LiveMember<'_>> {
    announced_members(state).filter(|live| !state.coordination.kept_out_of_plan.contains(live.node))
}

fn plan_members(view: &View) -> impl Iterator<Item = &NodeId> {
    view.plan.iter().flat_map(|plan| plan.record.members.iter().map(|member| &member.id))
}

fn is_in_plan(view: &View, LiveMember { node, member }: LiveMember<'_>) -> bool {
    view.plan_member(node).is_some_and(|id| id.incarnation == member.incarnation)
}

/// Whether the member holds its lease, or its lease is still awaited.
fn is_live(state: &MachineState, LiveMember { node, member }: LiveMember<'_>) -> bool {
    let is_member = |id: &NodeId| id.node == *node && id.incarnation == member.incarnation;
    let awaited = || state.coordination.awaited.iter().find(|(id, _)| is_member(id));
    state.view.holds_lease(node, member.incarnation)
        || awaited().is_some_and(|(_, since)| state.now < awaited_until(&state.timing, &state.observer, *since))
}

/// Members of this generation's plan whose leases this node has not seen, and since when. The plan's author did see
/// them.
fn awaited_members(state: &MachineState) -> BTreeMap<NodeId, Time> {
    let current = state.plan_is_current() && guard::holds(Guard::AbsentLease);
    let unseen = plan_members(&state.view).filter(|id| current && !state.view.holds_lease(&id.node, id.incarnation));
    let unseen = unseen.filter(|id| !state.view.is_gone(id));
    let since = |id: &NodeId| *state.coordination.awaited.get(id).unwrap_or(&state.now);

    unseen.map(|id| (id.clone(), since(id))).collect_by_insertion()
}

/// When to stop waiting for a lease that has been unseen since `since`. The wait is bounded, because a deleted lease
/// never appears.
fn awaited_until(timing: &Timing, observer: &LeaseObserver, since: Time) -> Time {
    observer.clamp_to_restart(since) + timing.lease
}

fn joining_nodes(state: &MachineState) -> BTreeMap<NodeId, Time> {
    let mut joining = BTreeMap::new();
    for LiveMember { node, member } in eligible_members(state).filter(|live| !is_in_plan(&state.view, *live)) {
        let id = NodeId { node: node.clone(), incarnation: member.incarnation };
        let since = state.coordination.joining.get(&id).copied().unwrap_or(state.now);
        joining.insert(id, since);
    }

    joining
}

/// Whether the join debounce is running. Each further joining node extends it, up to a limit.
fn is_debouncing_joins(state: &MachineState) -> bool {
    let joining = &state.coordination.joining;
    let first = joining.values().min().copied();
    let last = joining.values().max().copied();
    let (debounce, limit) = debounce_and_limit(state);

    first.zip(last).is_some_and(|(first, last)| state.now < (last + debounce).min(first + limit))
}

/// How long to wait after the last joining node, and at most after the first. Many nodes take longer to start, and a
/// plan for only some of them would have most partitions moved again. A new ring with many partitions is likely to get
/// many nodes, even if few have joined so far.
fn debounce_and_limit(state: &MachineState) -> (Duration, Duration) {
    let partitions = if state.view.plan.is_none() { usize::from(state.identity.partitions.get()) } else { 0 };
    let scale = 1 + state.coordination.joining.len() / JOINS_PER_DEBOUNCE + partitions / PARTITIONS_PER_DEBOUNCE;
    let scale = u32::try_from(scale).unwrap_or(1);
    let debounce = state.timing.join_debounce;

    (debounce * scale.min(MAX_DEBOUNCE_FACTOR), debounce * MAX_DEBOUNCE_FACTOR * scale)
}

/// The deadlines at which the selection may change.
pub(super) fn wakes(state: &MachineState) -> impl Iterator<Item = Time> + '_ {
    let (debounce, limit) = debounce_and_limit(state);
    let joining = state.coordination.joining.values();
    let awaited =
        state.coordination.awaited.values().map(|since| awaited_until(&state.timing, &state.observer, *since));
    let kept_out_of_plan =
        state.coordination.kept_out_of_plan.iter().filter_map(|node| crash_loops::kept_out_of_plan_until(state, node));

    joining.flat_map(move |seen| [*seen + debounce, *seen + limit]).chain(awaited).chain(kept_out_of_plan)
}
