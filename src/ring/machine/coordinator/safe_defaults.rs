//! Gives a stateful ring its safe settings as soon as it can meet them, unless the user has chosen others. Start at
//! [`store_if_due`].
//!
//! One node must work alone, so a ring begins at `eventual`. The coordinator stores `quorum` once every partition has a
//! majority of its replicas. It never lowers the level, because it cannot tell a ring that is meant to shrink from one
//! whose nodes have failed. The commands that remove a node do that (`admin::level`).

use std::time::Duration;

use crate::coord::{Choices, ClaimState, Key, OnLoss, PlanRecord, Record, Revision, RingConfig};
use crate::ring::io::{Action, OpId};
use crate::ring::machine::state::MachineState;
use crate::ring::view::View;
use crate::types::guard::{Guard, holds};
use crate::types::{Consistency, NodeId};

/// A command lowers the level first, and then starts the drain. If it fails in between, the level rises again.
const PAUSE_AFTER_LOWERING: Duration = Duration::from_secs(10);
/// Time for the watch to deliver the result of a write.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Writes `config` if one of its defaults is due to change. The coordinator's heartbeats wake it often enough.
pub(super) fn store_if_due(state: &mut MachineState) {
    if may_write(state)
        && state.now >= state.coordination.raise_at
        && let Some(config) = next_config(state)
    {
        write(state, config);
    }
}

pub(crate) fn may_write(state: &MachineState) -> bool {
    state.coordination.config_op.is_none() && state.now >= state.coordination.config_write_at
}

/// Replaces the `config` that this node has last seen.
pub(crate) fn write(state: &mut MachineState, config: RingConfig) {
    let expected = state.view.config.as_ref().map_or(Revision::NONE, |seen| seen.revision);
    let op = state.next_op();
    state.coordination.config_op = Some(op);

    state.actions.push(Action::Cas {
        op,
        key: Key::Config,
        expected,
        record: Record::Config(Ok(config)),
        heartbeat: false,
        subscribe: None,
        timeout: state.timing.lease / 2,
    });
}

/// Returns whether `op` was a write of `config`. Whatever its result, the watch shows whether another is needed.
pub(super) fn cas_done(state: &mut MachineState, op: OpId) -> bool {
    let is_config_write = state.coordination.config_op.take_if(|pending| *pending == op).is_some();

    if is_config_write {
        state.coordination.config_write_at = state.now + RETRY_DELAY;
    }

    is_config_write
}

pub(crate) fn config_changed(state: &mut MachineState) {
    if state.view.config.as_ref().is_some_and(|seen| seen.record.was_lowered()) {
        state.coordination.raise_at = state.now + PAUSE_AFTER_LOWERING;
    }
}

fn next_config(state: &MachineState) -> Option<RingConfig> {
    // Only stateful nodes announce their choices.
    state.identity.facts.choices?;

    let view = &state.view;
    let plan = state.current_plan()?;
    let current = view.config.as_ref().map_or(&plan.config, |seen| &seen.record);
    let may_rise = current.follows_size() && current.consistency == Consistency::Eventual;

    if view.config_error().is_some() || !(may_rise || current.accepts_loss_by_default()) {
        return None;
    }

    let choices = choices_of_members(view, plan)?;
    let mut next = current.clone();

    if may_rise && choices.iter().any(|choices| choices.consistency == Some(Consistency::Eventual)) {
        next.choose_consistency(Consistency::Eventual);
    } else if may_rise && has_majorities(state, plan, current.majority()) && holds(Guard::QuorumByDefault) {
        next.raise_level();
    }

    if current.accepts_loss_by_default() && choices.iter().any(|choices| choices.on_loss == Some(OnLoss::Accept)) {
        next.choose_on_loss(OnLoss::Accept);
    } else if current.accepts_loss_by_default() {
        next.on_loss = OnLoss::Wait;
    }

    (next != *current).then_some(next)
}

/// `None` while a member keeps no files, or runs a release that does not say which settings the user has given it.
fn choices_of_members(view: &View, plan: &PlanRecord) -> Option<Vec<Choices>> {
    let choices_of = |id: &NodeId| view.facts_of(&id.node).filter(|facts| facts.has_write_ahead_log)?.choices;

    plan.members.iter().map(|member| choices_of(&member.id)).collect()
}

/// Whether every partition has `majority` replicas in sync on nodes that stay.
fn has_majorities(state: &MachineState, plan: &PlanRecord, majority: usize) -> bool {
    // With one replica, `quorum` protects nothing, and would stop the ring when that count is raised.
    if majority < 2 || plan.members.len() < majority {
        return false;
    }

    let is_staying = |id: &&NodeId| plan.members.iter().any(|member| member.id == **id && !member.draining);

    state.identity.partitions.ids().all(|partition| {
        let claim = state.view.claims.get(&partition).map(|seen| &seen.record);
        let held = claim.filter(|claim| claim.state == ClaimState::Held);

        held.is_some_and(|claim| claim.replicas.iter().filter(is_staying).count() >= majority)
    })
}
