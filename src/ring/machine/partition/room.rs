//! Delays a handoff to a node with less memory until that node has shown that its whole share fits.
//!
//! A replica that is complete now proves nothing, because the node may evict its entries for the next full sync. If the
//! node does evict, the planner chooses another owner; see `plan::OwnerSubstitution`. Such a node also leaves a
//! takeover to a larger one.

use std::time::Duration;

use crate::coord::{Claim, MemberFacts, PlanMember};
use crate::ring::machine::state::MachineState;
use crate::ring::view::View;
use crate::types::{NodeId, PartitionId};

const RECHECK_DELAY: Duration = Duration::from_millis(100);
/// A drain that has made no progress for this fraction (1/n) of its timeout waits no longer.
const DRAIN_TIMEOUT_DIVISOR: u32 = 4;

/// Whether a handoff to `target` must wait. If so, schedules the partition's next attempt.
pub(super) fn awaits_room(state: &mut MachineState, partition: PartitionId, target: &NodeId) -> bool {
    let must_wait = may_lack_room(state, target) && !is_drain_stalled(state);

    if must_wait {
        state.slots[partition.index()].move_retry_at = state.now + RECHECK_DELAY;
    }

    must_wait
}

fn may_lack_room(state: &MachineState, target: &NodeId) -> bool {
    let Some(plan) = state.view.plan.as_ref().map(|seen| &seen.record) else { return false };
    let memory = state.view.memory_among(&plan.members);
    let owner = &state.identity.node;

    if memory.is_too_small(&target.node, owner) {
        let could_own = |member: &PlanMember| !member.draining && !memory.is_too_small(&member.id.node, owner);
        return plan.members.iter().any(could_own);
    }

    memory.is_unproven(&target.node, owner, plan.version)
}

fn is_drain_stalled(state: &MachineState) -> bool {
    let Some(requested_at) = state.drain_requested_at else { return false };
    let stalled_for = state.now.since(requested_at.max(state.drain_progress_at));

    stalled_for >= state.timing.drain_timeout / DRAIN_TIMEOUT_DIVISOR
}

/// The plan's version, if some node has more memory than `limit_bytes` and this node holds all that the plan assigns
/// to it.
pub(crate) fn synced_plan(state: &MachineState, limit_bytes: u64) -> Option<u64> {
    let view = &state.view;
    let plan = &view.plan.as_ref()?.record;

    let records = view.members.values().map(|seen| &seen.record);
    let mut memories =
        records.filter(|record| record.is_present_or_expected()).filter_map(|record| MemberFacts::of(record).memory);
    if !state.plan_is_current() || !memories.any(|memory| memory.limit_bytes > limit_bytes) {
        return None;
    }

    let holds = |partition: PartitionId| {
        let Some(claim) = view.claims.get(&partition).map(|seen| &seen.record) else { return false };

        // A lost partition can stay without an owner for long, and has nothing to sync meanwhile.
        is_ownerless(view, partition) || claim.holder().into_iter().chain(&claim.replicas).any(|id| state.is_me(id))
    };

    let rows = state.identity.partitions.ids().zip(&plan.rows);
    let mut assigned = rows.filter(|(_, row)| row.contains(&state.identity.node));

    assigned.all(|(partition, _)| holds(partition)).then_some(plan.version)
}

pub(crate) fn is_ownerless(view: &View, partition: PartitionId) -> bool {
    let owner = view.claims.get(&partition).and_then(|seen| seen.record.holder());
    owner.is_none_or(|owner| view.plan_says_gone(owner))
}

/// Whether all `survivors` of a claim's in-sync set have restarted, and are too small for a member that is still
/// absent. That member's files may have entries that theirs lack.
pub(super) fn awaits_larger_member(view: &View, claim: &Claim, survivors: &[NodeId]) -> bool {
    let Some(plan) = &view.plan else { return false };
    if !has_any_evicted(view, survivors) || survivors.iter().any(|id| claim.replicas.contains(id)) {
        return false;
    }

    let memory = view.memory_among(&plan.record.members);
    let is_expected = |id: &&NodeId| {
        let member = view.members.get(&id.node);
        view.plan_member(&id.node).is_none() && member.is_some_and(|seen| !seen.record.is_forgotten())
    };

    let mut absent = claim.replicas.iter().filter(is_expected);
    absent.any(|larger| survivors.iter().all(|survivor| memory.is_too_small(&survivor.node, &larger.node)))
}

/// The `survivors` that are not too small to take the claim over, or all of them if there is no such node.
pub(super) fn large_enough(view: &View, claim: &Claim, survivors: &[NodeId]) -> Vec<NodeId> {
    let mut suitable = survivors.to_vec();

    if let Some(plan) = &view.plan
        && has_any_evicted(view, survivors)
    {
        let memory = view.memory_among(&plan.record.members);
        suitable.retain(|id| !memory.is_too_small(&id.node, &claim.owner.node));
    }

    if suitable.is_empty() { survivors.to_vec() } else { suitable }
}

/// Much cheaper than reading the memory of a large ring.
fn has_any_evicted(view: &View, nodes: &[NodeId]) -> bool {
    nodes.iter().filter_map(|id| view.memory_of(&id.node)).any(|memory| memory.has_evicted)
}
