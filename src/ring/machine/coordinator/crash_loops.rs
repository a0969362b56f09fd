//! Keeps nodes that fail again and again out of the plan, because each failure stalls the partitions that they hold.
//!
//! An incarnation *fails early* if another replaces it before it has drained or been a member for a while. After two
//! early failures in a row, the next incarnation is *held back*: it must stay alive for a delay before it is planned,
//! and the delay doubles with each further failure. Every member counts the failures from the member records and the
//! plan, by its own clock, so a new coordinator continues the backoff. Nothing is stored.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::coord::{Claim, Member, MemberState};
use crate::ring::machine::state::{CrashHistory, MachineState};
use crate::ring::settings::Timing;
use crate::types::{NodeId, NodeName, Time};

/// The number of early failures in a row from which a node is held back.
const FAILURES_TO_HOLD_BACK: u32 = 2;

/// How long an incarnation must stay in the plan for its failure not to be early: 20 s by default, plus the time that
/// detecting a failure takes.
fn stable_after(timing: &Timing) -> Duration {
    timing.backoff_max / 3 + timing.lease
}

/// How long an incarnation is held back: by default 4 s after the second failure, doubling up to 30 s.
fn hold_back_for(timing: &Timing, failures: u32) -> Duration {
    timing.backoff_after(failures.saturating_add(3)).min(timing.backoff_max / 2)
}

/// Whether the history is too old to count: ten minutes by default. That is longer than the delay after which service
/// managers restart a failing process.
fn has_expired(history: &CrashHistory, timing: &Timing, now: Time) -> bool {
    now.since(history.announced_at) >= timing.backoff_max.saturating_mul(10)
}

/// Forgives the failures of the nodes that have been in the plan for long enough.
pub(super) fn mark_stable(state: &mut MachineState) {
    let MachineState { crash_histories: histories, view, timing, now, .. } = state;

    for (node, history) in histories.iter_mut().filter(|(_, history)| !history.is_stable) {
        let is_too_early = history.planned_at.is_some_and(|at| now.since(at) < stable_after(timing));

        if !is_too_early
            && view.plan_member(node).is_some_and(|id| id.incarnation == history.incarnation)
            && now.since(*history.planned_at.get_or_insert(*now)) >= stable_after(timing)
        {
            history.is_stable = true;
            history.failures = 0;
        }
    }
}

/// Updates each node's history from its member record. A node that drains or is forgotten loses its history.
pub(super) fn record_incarnations(state: &mut MachineState) {
    let MachineState { crash_histories: histories, view, timing, lease: Some(lease), now, .. } = state else { return };

    let now = *now;
    histories.retain(|node, _| view.members.get(node).is_some_and(|seen| seen.record.state == MemberState::Active));

    for (node, seen) in view.members.iter().filter(|(_, seen)| seen.record.state == MemberState::Active) {
        let Member { incarnation, since, .. } = seen.record;
        let previous = histories.get(node);
        if previous.is_none_or(|previous| previous.incarnation != incarnation) {
            let failed_early = previous.filter(|previous| !previous.is_stable && !has_expired(previous, timing, now));
            let failures = failed_early.map_or(0, |previous| previous.failures.saturating_add(1));

            // The age of a member that is older than this node is unknown.
            let is_stable = since < lease.since;
            let history = CrashHistory { incarnation, announced_at: now, planned_at: None, is_stable, failures };
            histories.insert(node.clone(), history);
        }
    }
}

/// The end of the delay of the node's latest incarnation, if that delay is still running.
pub(crate) fn kept_out_of_plan_until(state: &MachineState, node: &NodeName) -> Option<Time> {
    let history = state.crash_histories.get(node)?;
    let is_waiting = history.failures >= FAILURES_TO_HOLD_BACK && history.planned_at.is_none() && !history.is_stable;
    if !is_waiting {
        return None;
    }

    let until = history.announced_at + hold_back_for(&state.timing, history.failures);

    (state.now < until).then_some(until)
}

/// Selects the `live` nodes to keep out of the plan. A failing node is better than none, so it is not held back if the
/// others are too few for the default consistency level, or if it may have the data of a partition without an owner.
pub(super) fn select<'a>(
    state: &MachineState,
    live: impl Iterator<Item = (&'a NodeName, &'a Member)>,
) -> BTreeSet<NodeName> {
    let mut kept_out_of_plan = BTreeSet::new();
    let mut others = 0;
    for (node, member) in live.filter(|(_, member)| member.state == MemberState::Active) {
        if kept_out_of_plan_until(state, node).is_some() && !may_hold_orphaned_data(state, node, member) {
            kept_out_of_plan.insert(node.clone());
        } else {
            others += 1;
        }
    }

    if !kept_out_of_plan.is_empty() {
        let config = state.view.config_in_force();
        if others < config.consistency.replicas_needed(config.factor().get()) {
            kept_out_of_plan.clear();
        }
    }

    kept_out_of_plan
}

/// Whether the member has inherited a replica that the claim of a partition without a live owner names.
fn may_hold_orphaned_data(state: &MachineState, node: &NodeName, member: &Member) -> bool {
    let is_inherited = |id: &NodeId| id.node == *node && member.incarnation.continues(&id.incarnation);
    let is_orphaned = |claim: &Claim| claim.holder().is_none_or(|owner| state.view.is_gone(owner));
    let mut claims = state.view.claims.values().map(|seen| &seen.record);

    claims.any(|claim| claim.replicas.iter().chain([&claim.owner]).any(is_inherited) && is_orphaned(claim))
}

/// Describes the nodes that keep failing, for an alert. A node is listed until it is stable, drains or is forgotten.
pub(crate) fn describe(state: &MachineState) -> Option<String> {
    let failing = state.crash_histories.iter().filter(|(_, history)| {
        history.failures >= FAILURES_TO_HOLD_BACK && !has_expired(history, &state.timing, state.now)
    });

    let describe_one = |(node, history): (&NodeName, &CrashHistory)| {
        let failed = format!("{node} failed {} times in a row soon after it started", history.failures);

        if state.coordination.kept_out_of_plan.contains(node) {
            format!("{failed}, and gets no partitions for {:?}", hold_back_for(&state.timing, history.failures))
        } else {
            failed
        }
    };

    let descriptions: Vec<String> = failing.map(describe_one).collect();
    (!descriptions.is_empty()).then(|| descriptions.join("; "))
}
