//! Plan previews. They run the nodes' planner on the current state and write nothing.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::bucket_view::BucketView;
use super::error::AdminError;
use super::types::{NodeShare, NodeState, PartitionMove, Preview};
use crate::coord::{LeaseState, PlanMember, Revision};
use crate::ring::plan::{PlanConstraints, plan_rows};
use crate::types::{Incarnation, NodeId, NodeName, PartitionId};

/// Computes the plan for `members` and compares it with the current claims.
fn preview(state: &BucketView, members: &[PlanMember]) -> Result<Preview, AdminError> {
    let config = state.config_in_force();
    let claim = |partition| state.claims.get(&partition);
    let kept = state.plan.as_ref().map_or(&[][..], |plan| &plan.kept);
    let rows = plan_rows(state.partitions(), members, claim, |_| false, PlanConstraints { config: &config, kept })
        .map_err(|error| AdminError::Plan(error.to_string()))?
        .rows;
    let alive = state.live_members();
    let names = alive.iter().chain(members).map(|member| &member.id.node);
    let mut shares: BTreeMap<&NodeName, (usize, usize)> = names.map(|name| (name, (0, 0))).collect();
    let (mut moves, mut stranded) = (Vec::new(), Vec::new());
    for (partition, row) in state.partitions().ids().zip(&rows) {
        let from = state.holder(partition).filter(|id| !state.is_gone(id)).map(|id| &id.node);
        let to = row.first();
        from.and_then(|name| shares.get_mut(name)).into_iter().for_each(|share| share.0 += 1);
        to.and_then(|name| shares.get_mut(name)).into_iter().for_each(|share| share.1 += 1);
        if to.is_none() {
            stranded.push(partition);
        }
        if from != to {
            moves.push(PartitionMove { partition, from: from.cloned(), to: to.cloned() });
        }
    }
    let share = |(node, (before, after)): (&NodeName, (usize, usize))| NodeShare { node: node.clone(), before, after };
    Ok(Preview { moves, nodes: shares.into_iter().map(share).collect(), stranded, paused: config.paused })
}

/// All live members except `node`.
pub(super) fn other_members(state: &BucketView, node: &NodeName) -> Vec<PlanMember> {
    state.live_members().into_iter().filter(|member| member.id.node != *node).collect()
}

/// Returns the node's live incarnation.
pub(super) fn live_node(state: &BucketView, node: &NodeName) -> Result<NodeId, AdminError> {
    let state_of = |lease: LeaseState| if lease == LeaseState::Evicted { NodeState::Evicted } else { NodeState::Left };
    match (state.live(node), state.leases.get(node)) {
        (Some(id), _) => Ok(id),
        (None, Some(lease)) => Err(AdminError::NotLive { node: node.clone(), state: state_of(lease.state).as_str() }),
        (None, None) => Err(AdminError::UnknownNode { node: node.clone(), known: state.known_nodes() }),
    }
}

/// The node's partitions that no other node could own.
pub(super) fn stranded_by(state: &BucketView, id: &NodeId) -> Result<Vec<PartitionId>, AdminError> {
    let without = preview(state, &other_members(state, &id.node))?;
    let owned = |partition: &PartitionId| state.holder(*partition) == Some(id);
    Ok(without.stranded.into_iter().filter(owned).collect())
}

/// Previews the departure of a live node.
pub(super) fn without_node(state: &BucketView, node: &NodeName) -> Result<Preview, AdminError> {
    live_node(state, node)?;
    preview(state, &other_members(state, node))
}

/// Previews the arrival of a new node.
pub(super) fn with_node(
    state: &BucketView,
    node: &NodeName,
    zone: Option<&str>,
    weight: u32,
) -> Result<Preview, AdminError> {
    if state.live(node).is_some() {
        return Err(AdminError::AlreadyMember { node: node.clone() });
    }
    let mut members = other_members(state, node);
    members.push(PlanMember {
        id: NodeId { node: node.clone(), incarnation: Incarnation { start: 0, id: Uuid::nil() } },
        since: Revision(u64::MAX),
        draining: false,
        zone: zone.map(str::to_owned),
        weight,
        excluded: Vec::new(),
        replicates: state.live_members().iter().all(|member| member.replicates),
        return_ms: 0,
    });
    preview(state, &members)
}
