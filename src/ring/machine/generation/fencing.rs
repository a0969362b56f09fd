//! Decides when a new generation may assign partitions that the previous generation's in-sync sets could still be
//! serving.
//!
//! The inputs are what this node's previous incarnation knew, and what this generation's leases say about the other
//! nodes' previous incarnations.
//!
//! A set that is isolated from the store and unaware of the metadata loss keeps serving for at most ten leases after
//! its last renewal. Within one lease, every node has either seen the loss or stopped renewing. The first plan
//! therefore waits twelve leases, which includes one for clock drift, unless every node that could be in such a set has
//! rejoined. If the nodes' leases differ, the longest one counts.
//!
//! Those nodes are the members of the newest plan that any node remembers, and the nodes that this plan lists as gone
//! but still named by claims. Each must be back as the direct successor of its incarnation in that plan. No newer plan
//! can have been overlooked then, because its author would be one of those members and would remember it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::coord::{Claim, Lease, LeaseState, PlanRecord, PriorKnowledge, RejoinInfo};
use crate::ring::event::Event;
use crate::ring::machine::state::MachineState;
use crate::ring::settings::{Identity, PreviousMembership, Timing};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, Time};

/// The state that the next incarnation needs from this one and its predecessors.
pub(crate) fn previous_membership(state: &MachineState) -> Option<PreviousMembership> {
    let inherited = state.identity.former.clone();
    let Some(lease) = &state.lease else { return inherited };
    let Some(plan) = state.view.plan.as_ref().map(|plan| &plan.record) else { return inherited };

    let plan_order = (plan.generation, plan.version);
    if inherited.as_ref().is_some_and(|inherited| (inherited.generation, inherited.version) > plan_order) {
        return inherited;
    }

    let members = possible_set_members(plan);
    Some(PreviousMembership { generation: plan.generation, version: plan.version, members, was: lease.incarnation })
}

/// The lease's record of this node's previous incarnation. `None` in a first generation or without
/// replication.
pub(crate) fn rejoin_info(identity: &Identity) -> Option<RejoinInfo> {
    let prior_knowledge = |previous: &PreviousMembership| PriorKnowledge {
        generation: previous.generation,
        plan: previous.version,
        was: previous.was,
    };

    let generation = identity.generation;
    let info = RejoinInfo { generation, knew: identity.former.as_ref().map(prior_knowledge) };
    (generation.has_former() && identity.replicates).then_some(info)
}

/// When all sets of the previous generation have stopped serving. A node that has not seen this generation within
/// one lease can no longer renew.
fn previous_sets_end_at(state: &MachineState) -> Time {
    // A rolled-back store has the leases of absent nodes. Those of rejoined nodes show what the ring was using.
    let stored = state.view.leases.values().map(|seen| &seen.record).filter(|lease| lease.state != LeaseState::Left);
    let slowest =
        slowest_timing(state, stored.map(|lease| Duration::from_millis(lease.lease_ms)).chain([longest_lease(state)]));
    state.started_at + slowest.lease + slowest.set_ends_after()
}

/// The longest lease among the nodes that may be acting. Until this generation has a plan, they include the nodes of
/// the previous one.
pub(crate) fn longest_lease(state: &MachineState) -> Duration {
    let longest = planned_leases(&state.view).fold(state.timing.lease, Duration::max);
    if state.plan_is_current() {
        return longest;
    }

    longest.max(state.previous_lease).max(state.restoring.backup.longest_lease())
}

/// How long this node may serve with its followers' confirmation once its gate has closed. The shortest lease in the
/// plan counts, because a takeover that fails midway leaves a claim that names only other nodes.
pub(crate) fn max_suspension(state: &MachineState) -> Duration {
    let shortest = planned_leases(&state.view).fold(state.timing.lease, Duration::min);
    Timing::for_lease(shortest).suspend_limit().saturating_sub(state.timing.act())
}

fn planned_leases(view: &View) -> impl Iterator<Item = Duration> {
    let plan = view.plan.iter().map(|seen| &seen.record);
    let named = plan.flat_map(|plan| plan.members.iter().map(|member| &member.id).chain(&plan.gone));
    named.filter_map(|id| view.declared_lease(id))
}

/// When the set of a claim whose owner is gone has stopped serving, by the longest lease among its members.
pub(crate) fn set_ends_at(state: &MachineState, claim: &Claim) -> Time {
    let members = claim.replicas.iter().chain([&claim.owner]);
    let slowest = slowest_timing(state, members.filter_map(|id| state.view.declared_lease(id)));
    latest_possible_renewal(state, claim, slowest.lease) + slowest.set_ends_after()
}

/// The timing of the node with the longest lease, among this node and the holders of `leases`.
fn slowest_timing(state: &MachineState, leases: impl Iterator<Item = Duration>) -> Timing {
    Timing::for_lease(leases.fold(state.timing.lease, Duration::max))
}

/// The latest time at which the departed owner of this claim can have renewed its lease.
fn latest_possible_renewal(state: &MachineState, claim: &Claim, lease: Duration) -> Time {
    let previous_leases_end = state.started_at + lease;
    if claim.generation < state.identity.generation { previous_leases_end.min(state.now) } else { state.now }
}

/// Whether `id` belongs only to an earlier generation: no claim of this generation names it, and it has no
/// renewable lease.
///
/// This generation's coordinator took its lease only after earlier nodes could no longer act. The check is needed
/// because a claim sent before a rollback may land after it, and then no lease would ever show that its owner is
/// gone.
pub(crate) fn is_from_earlier_generation(view: &View, identity: &Identity, id: &NodeId) -> bool {
    let names_node = |partition| view.holder(partition) == Some(id) || view.listed(partition).any(|other| other == id);
    let mut claims = view.claims.iter();

    // Check the lease first: this is called for every node that claims name, and most are alive.
    !view.holds_lease(&id.node, id.incarnation)
        && claims.all(|(partition, seen)| seen.record.generation < identity.generation || !names_node(*partition))
}

/// Whether the previous generation's sets have stopped serving, so that this generation's first plan may be
/// written.
pub(crate) fn have_previous_sets_ended(state: &mut MachineState) -> bool {
    let must_wait = state.identity.generation.has_former() && state.identity.replicates && !state.plan_is_current();
    if !must_wait || state.now >= previous_sets_end_at(state) || !guard::holds(Guard::FormerSetsEnd) {
        return true;
    }

    let Some(missing) =
        missing_previous_members(&state.view, &state.identity).or_else(|| missing_expected_nodes(state))
    else {
        return have_all_announced(&state.view, &state.identity);
    };

    if !std::mem::replace(&mut state.generation_wait_reported, true) {
        let after = previous_sets_end_at(state).since(state.now);
        state.emit(Event::FormerSets { missing, after });
    }

    false
}

/// The members of the newest remembered plan that have not rejoined, or `None` if all have. Empty if this node does
/// not know that plan.
fn missing_previous_members(view: &View, identity: &Identity) -> Option<Vec<NodeName>> {
    let generation = identity.generation;
    let resumed = view.leases.iter().filter_map(|(node, seen)| {
        let resumed = seen.record.resumed.filter(|resumed| resumed.generation == generation)?;
        Some((node, resumed.knew?))
    });

    let rejoined: BTreeMap<&NodeName, PriorKnowledge> = resumed.collect();
    let newest = rejoined.values().map(|prior| (prior.generation, prior.plan)).max();
    let remembered = identity.former.as_ref().map(|known| ((known.generation, known.version), known.members.clone()));

    // A joining node relies on the plan that other nodes have restored.
    let stored = view
        .plan
        .as_ref()
        .map(|plan| ((plan.record.generation, plan.record.version), possible_set_members(&plan.record)));

    let known = remembered.into_iter().chain(stored).max_by_key(|(order, _)| *order);
    let Some((_, members)) = known.filter(|(order, _)| newest <= Some(*order)) else { return Some(Vec::new()) };

    let has_rejoined = |id: &&NodeId| rejoined.get(&id.node).is_some_and(|prior| prior.was == id.incarnation);
    let missing: Vec<NodeName> = members.iter().filter(|id| !has_rejoined(id)).map(|id| id.node.clone()).collect();
    (!missing.is_empty()).then_some(missing)
}

/// The nodes that stopped before this node saved its files and are not back, or `None` if there are none. They cannot
/// be serving, but only their files can show that those of this node are an old copy.
fn missing_expected_nodes(state: &MachineState) -> Option<Vec<NodeName>> {
    state.restoring.saved_by?;
    let is_back = |node: &NodeName| {
        let resumed = state.view.leases.get(node).and_then(|seen| seen.record.resumed);
        resumed.is_some_and(|resumed| resumed.generation == state.identity.generation)
    };

    let missing: Vec<NodeName> =
        state.restoring.backup.expected_nodes.iter().filter(|node| !is_back(node)).cloned().collect();
    (!missing.is_empty()).then_some(missing)
}

/// Whether all rejoined members have announced themselves. A plan that omitted one would reassign data that only
/// that member holds.
fn have_all_announced(view: &View, identity: &Identity) -> bool {
    let resumed = |lease: &Lease| lease.resumed.is_some_and(|resumed| resumed.generation == identity.generation);
    let rejoined =
        view.leases.iter().filter(|(_, seen)| seen.record.state == LeaseState::Live && resumed(&seen.record));
    let mut rejoined = rejoined.map(|(node, seen)| (node, seen.record.incarnation));

    rejoined.all(|(node, incarnation)| {
        view.members.get(node).is_some_and(|member| member.record.incarnation == incarnation)
    })
}

/// The deadline of the wait for the previous generation, if it applies.
pub(crate) fn next_wake(state: &MachineState) -> Option<Time> {
    (state.identity.generation.has_former() && !state.plan_is_current()).then(|| previous_sets_end_at(state))
}

/// The plan's members, and the nodes that it lists as gone but still named by claims.
fn possible_set_members(plan: &PlanRecord) -> Vec<NodeId> {
    plan.members.iter().map(|member| &member.id).chain(&plan.gone).cloned().collect()
}
