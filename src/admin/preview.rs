//! Plan previews. They run the nodes' planner on the current state and write nothing.
//!
//! A partition is *stranded* if no node would be eligible to own it.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::bucket_view::BucketView;
use super::error::AdminError;
use super::overview::replicas_needed;
use super::types::{NodeShare, NodeState, PartitionMove, Preview};
use crate::coord::{LeaseState, PlanMember, PlanReservation, Revision};
use crate::ring::plan::{PlanConstraints, plan_rows};
use crate::types::{Incarnation, NodeId, NodeName, PartitionId};

/// Plans each partition's replicas on `members`, owner first.
pub(super) fn planned_rows(view: &BucketView, members: &[PlanMember]) -> Result<Vec<Vec<NodeName>>, AdminError> {
    planned_rows_with(view, members, view.plan.as_ref().map_or(&[], |plan| &plan.kept))
}

fn planned_rows_with(
    view: &BucketView,
    members: &[PlanMember],
    reservations: &[PlanReservation],
) -> Result<Vec<Vec<NodeName>>, AdminError> {
    let config = view.effective_config();
    let claim = |partition| view.claims.get(&partition);

    // The planner assigns nothing new to a *frozen* member, one whose lease renewal is overdue. A preview assumes that
    // there is none.
    let is_frozen = |_: &PlanMember| false;
    let constraints = PlanConstraints { config: &config, kept: reservations };
    let planned = plan_rows(view.partitions(), members, claim, is_frozen, constraints);

    Ok(planned.map_err(|error| AdminError::Plan(error.to_string()))?.rows)
}

/// Computes the plan for `members` and compares it with the current claims.
pub(super) fn preview(view: &BucketView, members: &[PlanMember]) -> Result<Preview, AdminError> {
    let rows = planned_rows(view, members)?;
    let live_members = view.live_members();
    let names = live_members.iter().chain(members).map(|member| &member.id.node);
    let mut shares: BTreeMap<&NodeName, NodeShare> =
        names.map(|name| (name, NodeShare { node: name.clone(), before: 0, after: 0 })).collect();
    let mut moves = Vec::new();
    let mut stranded = Vec::new();

    for (partition, row) in view.partitions().ids().zip(&rows) {
        let from = view.live_owner(partition).map(|id| &id.node);
        let to = row.first();
        from.and_then(|name| shares.get_mut(name)).into_iter().for_each(|share| share.before += 1);
        to.and_then(|name| shares.get_mut(name)).into_iter().for_each(|share| share.after += 1);

        if to.is_none() {
            stranded.push(partition);
        }

        if from != to {
            moves.push(PartitionMove { partition, from: from.cloned(), to: to.cloned() });
        }
    }

    Ok(Preview { moves, nodes: shares.into_values().collect(), stranded, paused: view.effective_config().paused })
}

/// All live members except `node`.
pub(super) fn other_members(view: &BucketView, node: &NodeName) -> Vec<PlanMember> {
    view.live_members().into_iter().filter(|member| member.id.node != *node).collect()
}

/// Returns the node's live incarnation.
pub(super) fn live_node(view: &BucketView, node: &NodeName) -> Result<NodeId, AdminError> {
    let state_of = |lease: LeaseState| if lease == LeaseState::Evicted { NodeState::Evicted } else { NodeState::Left };
    match (view.live_incarnation(node), view.leases.get(node)) {
        (Some(id), _) => Ok(id),
        (None, Some(lease)) => Err(AdminError::NotLive { node: node.clone(), state: state_of(lease.state).as_str() }),
        (None, None) => Err(AdminError::UnknownNode { node: node.clone(), known: view.known_nodes() }),
    }
}

/// The partitions that no other node could own, among those that the node owns or is about to receive.
pub(super) fn stranded_by(view: &BucketView, id: &NodeId) -> Result<Vec<PartitionId>, AdminError> {
    let plan_without_node = preview(view, &other_members(view, &id.node))?;
    let stranded_anyway = preview(view, &view.live_members())?.stranded;
    let depends_on_node =
        |partition: &PartitionId| view.owner(*partition) == Some(id) || !stranded_anyway.contains(partition);

    Ok(plan_without_node.stranded.into_iter().filter(depends_on_node).collect())
}

/// The plan's rows once `node` has stopped. If it `is_expected_back`, its replica assignments may stay reserved.
pub(super) fn rows_after_stop(
    view: &BucketView,
    node: &NodeName,
    is_expected_back: bool,
) -> Result<Vec<Vec<NodeName>>, AdminError> {
    let mut reservations = view.plan.as_ref().map(|plan| plan.kept.clone()).unwrap_or_default();
    let member = view.live_members().into_iter().find(|member| member.id.node == *node);

    if is_expected_back && let Some(PlanMember { id, zone, .. }) = member {
        let rows = view.plan.iter().flat_map(|plan| view.partitions().ids().zip(&plan.rows));
        let partitions = rows.filter(|(_, row)| row.contains(node)).map(|(partition, _)| partition).collect();

        reservations.retain(|reservation| reservation.id.node != *node);
        reservations.push(PlanReservation { id, zone, return_ms: u64::MAX, partitions });
    }

    planned_rows_with(view, &other_members(view, node), &reservations)
}

/// The partitions that would have too few replicas for the ring's consistency level once `node` has left. A draining
/// node stays in each in-sync set until the planned replicas have joined it, so the plan decides.
pub(super) fn below_consistency_without(view: &BucketView, node: &NodeName) -> Result<Vec<PartitionId>, AdminError> {
    let Some(needed) = replicas_needed(view) else { return Ok(Vec::new()) };

    fewer_replicas_without(view, node, needed)
}

/// The partitions that would have fewer than `needed` replicas once `node` has left.
pub(super) fn fewer_replicas_without(
    view: &BucketView,
    node: &NodeName,
    needed: usize,
) -> Result<Vec<PartitionId>, AdminError> {
    let rows = planned_rows(view, &other_members(view, node))?;
    let too_few = view.partitions().ids().zip(rows).filter(|(_, row)| row.len() < needed);

    Ok(too_few.map(|(partition, _)| partition).collect())
}

/// Previews the departure of a live node.
pub(super) fn without_node(view: &BucketView, node: &NodeName) -> Result<Preview, AdminError> {
    live_node(view, node)?;
    preview(view, &other_members(view, node))
}

/// The live members and a new one.
pub(super) fn members_with(
    view: &BucketView,
    node: &NodeName,
    zone: Option<&str>,
    weight: u32,
) -> Result<Vec<PlanMember>, AdminError> {
    if view.live_incarnation(node).is_some() {
        return Err(AdminError::AlreadyMember { node: node.clone() });
    }

    let mut members = other_members(view, node);
    members.push(PlanMember {
        id: NodeId { node: node.clone(), incarnation: Incarnation { start: 0, id: Uuid::nil() } },
        // The youngest member.
        since: Revision(u64::MAX),
        draining: false,
        zone: zone.map(str::to_owned),
        weight,
        excluded: Vec::new(),
        replicates: view.live_members().iter().all(|member| member.replicates),
        return_ms: 0,
    });

    Ok(members)
}
