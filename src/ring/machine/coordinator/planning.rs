//! Computes the plan and writes it if it differs from the stored one. Start at [`plan_if_needed`].
//!
//! The inputs of a plan that was found up to date are cached, so that most steps do not run the planner. Members that
//! appear frozen or report themselves degraded get no new assignments. Members that are unable to serve
//! hand off their partitions.
//!
//! A member is *frozen* if it has not renewed its lease for half its duration. A plan is *unconstrained* if it was
//! computed with no member frozen. A plan's *rows* list each partition's replicas, planned owner first.

use std::collections::BTreeSet;

use super::members::{self, LiveMember, matches_plan_member};
use super::reservations;
use crate::coord::{Key, PlanMember, PlanRecord, PlanReservation, Record, Revision, RingConfig};
use crate::ring::event::Event;
use crate::ring::io::Action;
use crate::ring::machine::generation::{fencing, restore};
use crate::ring::machine::state::{MachineState, PlanInputs, PlanWrite};
use crate::ring::plan::{self, OwnerSubstitution, PlanConstraints, Planned};
use crate::ring::settings::Identity;
use crate::ring::view::View;
use crate::types::{NodeId, NodeName};

/// Writes a new plan if the stored one no longer matches its inputs.
pub(super) fn plan_if_needed(state: &mut MachineState) {
    members::update_timers(state);

    // After metadata loss, wait until the previous generation's in-sync sets have stopped serving.
    if !fencing::have_previous_sets_ended(state) {
        return;
    }

    let live = members::live_members(state);
    if live.is_empty() || state.coordination.plan_op.is_some() || state.now < state.coordination.plan_retry_at {
        return;
    }

    let reservations = reservations::for_next_plan(state, &live);

    if let Some(cached) = &state.coordination.verified_inputs
        && plan_inputs_unchanged(state, cached, &live, &reservations)
    {
        return;
    }

    let members: Vec<PlanMember> = live.iter().map(|live| PlanMember::announced(live.node, live.member)).collect();
    let inputs = plan_inputs(state, &members, &reservations);
    let any_frozen = inputs.frozen.contains(&true);
    let current = state.view.plan.as_ref().filter(|plan| plan.record.generation == state.identity.generation);
    let was_unconstrained =
        current.is_some_and(|plan| state.coordination.unconstrained_plan_revision == Some(plan.revision));
    let config = state.view.config_in_force();

    // The stored rows can be reused if their inputs are the same. Rows that may have avoided a frozen member are
    // recomputed once no member is frozen.
    let can_reuse_rows = current.is_some_and(|plan| {
        let same_settings = plan.record.members == members && plan.record.config == config;
        same_settings
            && plan.record.kept == reservations
            && (any_frozen || was_unconstrained)
            && !is_outdated_by_claim(&state.view, &plan.record, plan.revision)
    });

    let unconstrained = if can_reuse_rows { was_unconstrained } else { !any_frozen };

    // `None` means that the rows are unchanged. This runs on every claim change, so avoid cloning or comparing
    // them.
    let planned = if can_reuse_rows {
        None
    } else {
        match plan_rows(state, &members, PlanConstraints { config: &config, kept: &reservations }) {
            Ok(planned) => Some(planned),
            Err(reason) => return plan_failed(state, reason),
        }
    };

    state.coordination.plan_failed = false;
    let gone = gone_but_named(&state.view, &state.identity);
    let unchanged = state.view.plan.as_ref().filter(|plan| {
        let plan = &plan.record;
        let same_input =
            plan.generation == state.identity.generation && plan.members == members && plan.config == config;
        let has_same_rows = |planned: &Planned| plan.rows == planned.rows && plan.kept == planned.kept;

        same_input && plan.gone == gone && planned.as_ref().is_none_or(has_same_rows)
    });

    if let Some(plan) = unchanged {
        if unconstrained {
            state.coordination.unconstrained_plan_revision = Some(plan.revision);
        }

        state.coordination.verified_inputs = Some(inputs);
        return;
    }

    let Some(author) = state.id() else { return };
    let stored = state.view.plan.as_ref().map(|plan| &plan.record);
    let Planned { rows, kept } = match (planned, stored) {
        (Some(planned), _) => planned,
        (None, Some(stored)) => Planned { rows: stored.rows.clone(), kept: stored.kept.clone() },
        (None, None) => return,
    };

    let version = stored.map_or(0, |plan| plan.version) + 1;
    let generation = state.identity.generation;
    let resumed_from = restore::resumed_from(state);
    let plan = PlanRecord { version, author, generation, members, gone, rows, config, kept, resumed_from };
    write_plan(state, plan, unconstrained);
}

/// Whether [`plan_inputs`] would still equal `cached`. Called on every step, so it does not allocate.
fn plan_inputs_unchanged(
    state: &MachineState,
    cached: &PlanInputs,
    live: &[LiveMember<'_>],
    reservations: &[PlanReservation],
) -> bool {
    let PlanInputs {
        members: cached_members,
        frozen,
        leases,
        claims_version,
        plan,
        config,
        reservations: cached_reservations,
    } = cached;

    let current = state.view.leases.iter().map(|(name, seen)| (name, seen.record.incarnation, seen.record.state));
    *claims_version == state.view.claims_version
        && *plan == state.view.plan.as_ref().map(|plan| plan.revision)
        && *config == state.view.config.as_ref().map(|config| config.revision)
        && live.len() == cached_members.len()
        && cached_members.iter().zip(live).all(|(member, live)| matches_plan_member(member, *live))
        && reservations == cached_reservations
        && cached_members.iter().map(|member| is_frozen(state, member)).eq(frozen.iter().copied())
        && current.eq(leases.iter().map(|(name, incarnation, lease_state)| (name, *incarnation, *lease_state)))
}

fn plan_inputs(state: &MachineState, members: &[PlanMember], reservations: &[PlanReservation]) -> PlanInputs {
    let leases = state.view.leases.iter();
    PlanInputs {
        members: members.to_vec(),
        frozen: members.iter().map(|member| is_frozen(state, member)).collect(),
        leases: leases.map(|(name, seen)| (name.clone(), seen.record.incarnation, seen.record.state)).collect(),
        claims_version: state.view.claims_version,
        plan: state.view.plan.as_ref().map(|plan| plan.revision),
        config: state.view.config.as_ref().map(|config| config.revision),
        reservations: reservations.to_vec(),
    }
}

fn plan_rows(
    state: &MachineState,
    members: &[PlanMember],
    constraints: PlanConstraints<'_>,
) -> Result<Planned, String> {
    let claim = |partition| state.view.claims.get(&partition).map(|seen| &seen.record);
    let frozen = |member: &PlanMember| is_frozen(state, member);
    let plan_with = |config: &RingConfig| {
        plan::plan_rows(
            state.identity.partitions,
            members,
            claim,
            frozen,
            PlanConstraints { config, kept: constraints.kept },
        )
    };

    let config = constraints.config;
    let mut planned = plan::plan_around_degraded(&state.coordination.degraded, members, config, claim, plan_with)
        .map_err(|error| error.to_string())?;

    let frozen = members.iter().filter(|member| frozen(member)).map(|member| member.id.node.clone()).collect();
    let unable = &state.coordination.unable_to_serve;

    let substitution = OwnerSubstitution { unable, frozen: &frozen, members, config };
    substitution.apply(&mut planned.rows, claim);

    Ok(planned)
}

/// Whether the member has not renewed its lease for half its duration, and so may be suspended. It keeps its
/// assignments but gets no new ones.
///
/// While partitions await a takeover, a lease that is longer than this node's counts only as long as this node's. A
/// takeover assigned to a dead member would wait for that member's whole lease.
fn is_frozen(state: &MachineState, member: &PlanMember) -> bool {
    let view = &state.view;
    let own_lease = state.timing.lease;
    let mut lease = view.lease_duration(&member.id.node, member.id.incarnation).unwrap_or(own_lease);

    if lease > own_lease && view.held_by().any(|(owner, count)| count > 0 && view.is_gone(owner)) {
        lease = own_lease;
    }

    member.id.node != state.identity.node && state.observer.silent_for(&member.id.node, state.now) > lease / 2
}

/// Ignores the nodes if they are more than half of the members, because the rest would be overloaded in turn.
pub(crate) fn set_degraded(state: &mut MachineState, mut degraded: BTreeSet<NodeName>) {
    degraded.retain(|node| state.view.plan_member(node).is_some());

    if degraded.len() * 2 > state.view.plan.as_ref().map_or(0, |plan| plan.record.members.len()) {
        degraded.clear();
    }

    if state.coordination.degraded != degraded {
        state.coordination.degraded = degraded;
        state.coordination.invalidate_plan();
    }
}

pub(crate) fn set_unable_to_serve(state: &mut MachineState, nodes: BTreeSet<NodeName>) {
    if state.coordination.unable_to_serve != nodes {
        state.coordination.unable_to_serve = nodes;
        state.slots.touch_all();
        state.coordination.invalidate_plan();
    }
}

fn plan_failed(state: &mut MachineState, reason: String) {
    state.coordination.plan_retry_at = state.now + state.timing.lease;

    if !std::mem::replace(&mut state.coordination.plan_failed, true) {
        state.emit(Event::PlanFailed { reason });
    }
}

/// Whether a claim written after the plan contradicts the plan's intent to leave partitions in place. This happens
/// when a handoff was in flight as an operator paused the ring or cordoned its target.
fn is_outdated_by_claim(view: &View, plan: &PlanRecord, plan_revision: Revision) -> bool {
    // Fast path: this is the usual case, and it runs on every claim change.
    if !plan.config.paused && plan.config.cordoned.is_empty() {
        return false;
    }

    let keeps_partitions = |node: &NodeName| plan.config.paused || plan.config.cordoned.contains(node);
    let is_staying = |id: &NodeId| plan.members.iter().any(|member| member.id == *id && !member.draining);

    let mut newer_claims = view.claims.iter().filter(|(_, seen)| seen.revision > plan_revision);
    newer_claims.any(|(partition, seen)| {
        let Some(holder) = seen.record.holder() else { return false };

        let planned = plan.rows.get(partition.index()).and_then(|row| row.first());
        let is_pinned = planned.is_some() && plan.config.pins.get(partition) == planned;
        if is_pinned || planned == Some(&holder.node) {
            return false;
        }

        keeps_partitions(&holder.node) && is_staying(holder)
    })
}

/// Incarnations that are proven gone but that claims still name. Rebuilt from leases and claims each time, so that
/// every coordinator gets the same result.
fn gone_but_named(view: &View, identity: &Identity) -> Vec<NodeId> {
    view.named()
        .filter(|id| view.is_gone(id) || fencing::is_from_earlier_generation(view, identity, id))
        .cloned()
        .collect()
}

fn write_plan(state: &mut MachineState, plan: PlanRecord, unconstrained: bool) {
    let expected = state.view.plan.as_ref().map_or(Revision::NONE, |plan| plan.revision);
    let moves = plan
        .rows
        .iter()
        .zip(state.identity.partitions.ids())
        .filter(|(row, partition)| {
            let holder = state.view.holder(*partition).filter(|id| !plan.gone.contains(id));
            holder.is_some_and(|id| row.first().is_some_and(|name| *name != id.node))
        })
        .count();

    state.emit(Event::Planned { version: plan.version, members: plan.members.len(), moves });
    let op = state.next_op();
    state.coordination.plan_op = Some(PlanWrite { op, plan: plan.clone(), unconstrained });
    state.actions.push(Action::Cas {
        op,
        key: Key::Plan,
        expected,
        record: Record::Plan(plan),
        heartbeat: false,
        subscribe: None,
        timeout: state.timing.lease / 2,
    });
}
