//! Builds the planner's input from the ring's records. Shared by the coordinator and by dry runs.

use std::collections::BTreeMap;

use super::model::{Absent, Assignment, Candidate, CurrentRow, PlanError, PlanInput};
use super::solve::plan;
use crate::coord::{Claim, PlanMember, PlanReservation, RingConfig};
use crate::types::{Consistency, NodeId, NodeName, PartitionCount, PartitionId, SharedSort};

/// Constraints on a plan.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanConstraints<'a> {
    /// The operators' configuration.
    pub config: &'a RingConfig,
    /// The former replica assignments of nodes that may return or have returned.
    pub kept: &'a [PlanReservation],
}

/// The partition assignments of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Planned {
    /// Each partition's replicas, planned owner first.
    pub rows: Vec<Vec<NodeName>>,
    /// The requested reservations that remain in force.
    pub kept: Vec<PlanReservation>,
}

/// Plans each partition's replicas, planned owner first.
///
/// Uses the configured replica count if all members replicate, and otherwise assigns only an owner. `claim` returns a
/// partition's claim; owners and replicas whose incarnation is not a member are not live. `is_frozen` identifies
/// members that appear suspended. No assignment is reserved under *strong* consistency, because writes need every
/// replica.
///
/// # Errors
/// [`PlanError`] if the records are inconsistent.
pub(crate) fn plan_rows<'a>(
    partitions: PartitionCount,
    members: &[PlanMember],
    claim: impl Fn(PartitionId) -> Option<&'a Claim>,
    is_frozen: impl Fn(&PlanMember) -> bool,
    constraints: PlanConstraints<'_>,
) -> Result<Planned, PlanError> {
    let config = constraints.config;
    let live: BTreeMap<&NodeName, &NodeId> = members.iter().map(|member| (&member.id.node, &member.id)).collect();
    let is_live = |id: &&NodeId| live.get(&id.node) == Some(id);

    // A later incarnation counts too, if it has inherited the replicas of the one that the claim names.
    let has_successor =
        |id: &&NodeId| live.get(&id.node).is_some_and(|current| current.incarnation.continues(&id.incarnation));
    let candidate = |member: &PlanMember| Candidate {
        node: member.id.node.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        draining: member.draining,
        frozen: is_frozen(member),
        cordoned: config.cordoned.contains(&member.id.node),
        excluded: member.excluded.iter().copied().collect(),
    };

    let candidates: Vec<Candidate> = members.iter().map(candidate).collect();
    let current = partitions.ids().map(|partition| {
        let claim = claim(partition);
        let owner = claim.and_then(Claim::holder).filter(is_live);

        // Included even if the owner is gone, because a node with a replica is the cheapest successor.
        let replicas = claim.into_iter().flat_map(|claim| &claim.replicas).filter(has_successor);
        let replicas = replicas.filter(|id| Some(*id) != owner).map(|id| id.node.clone()).collect();
        CurrentRow { owner: owner.map(|id| id.node.clone()), replicas }
    });

    let current: Vec<CurrentRow> = current.collect();
    let all_replicate = members.iter().all(|member| member.replicates);
    let may_reserve = all_replicate && config.consistency != Consistency::Strong;
    let kept = if may_reserve { constraints.kept } else { &[] };
    let absent: Vec<Absent> = kept.iter().map(absent).collect();

    let input = PlanInput {
        partitions,
        replicas: if all_replicate { config.factor().get() } else { 1 },
        candidates: &candidates,
        current: &current,
        paused: config.paused,
        pins: &config.pins,
        absent: &absent,
    };

    let mut assignment = plan(&input)?;
    fill_with_cordoned(&input, &mut assignment);

    let kept = kept.iter().map(|reservation| still_reserved(reservation, &candidates, &assignment, partitions));
    let kept = kept.filter(|reservation| !reservation.partitions.is_empty()).collect();
    Ok(Planned { rows: assignment.rows, kept })
}

/// Gives cordoned nodes the replicas that no other node can take. Otherwise a cordoned node would restart without
/// replicas, and the next step of a rolling restart would cost the quorum.
fn fill_with_cordoned(input: &PlanInput<'_>, assignment: &mut Assignment) {
    let is_spare = |candidate: &&Candidate| candidate.cordoned && !candidate.draining && !candidate.frozen;
    let mut spare: Vec<&Candidate> = input.candidates.iter().filter(is_spare).collect();
    if spare.is_empty() {
        return;
    }

    spare.shared_sort_by_key(|candidate| &candidate.node);

    for (partition, row) in input.partitions.ids().zip(&mut assignment.rows) {
        let reserved = assignment.kept.get(partition.index()).map_or(0, Vec::len);
        for candidate in &spare {
            let has_vacancy = !row.is_empty() && row.len() + reserved < input.replicas;
            if has_vacancy && !row.contains(&candidate.node) && !candidate.excluded.contains(&partition) {
                row.push(candidate.node.clone());
            }
        }

        // Spreads the replicas over several cordoned nodes.
        spare.rotate_left(1);
    }
}

fn absent(reservation: &PlanReservation) -> Absent {
    let partitions = reservation.partitions.iter().copied().collect();
    Absent { node: reservation.id.node.clone(), zone: reservation.zone.clone(), places: partitions }
}

/// The subset of `reservation` that the plan keeps reserved or has reassigned to the returned node.
fn still_reserved(
    reservation: &PlanReservation,
    candidates: &[Candidate],
    plan: &Assignment,
    partitions: PartitionCount,
) -> PlanReservation {
    let name = &reservation.id.node;
    let has_returned = candidates.iter().any(|candidate| candidate.node == *name && !candidate.draining);
    let names_by_partition = if has_returned { &plan.rows } else { &plan.kept };

    let is_still_reserved = |partition: &PartitionId| {
        partitions.contains(*partition)
            && names_by_partition.get(partition.index()).is_some_and(|names| names.contains(name))
    };

    PlanReservation {
        partitions: reservation.partitions.iter().copied().filter(is_still_reserved).collect(),
        ..reservation.clone()
    }
}
