//! Planning that gives *degraded* nodes (those that are overloaded or have repeated errors) no new assignments, unless
//! that would reduce redundancy.
//!
//! Cordoning every degraded node would not work: a cordoned node keeps its partitions, but an overloaded node must be
//! able to shed them to a joining node. Only the degraded nodes that would gain an assignment are therefore cordoned.

use std::collections::{BTreeMap, BTreeSet};

use super::model::PlanError;
use super::records::Planned;
use crate::coord::{Claim, PlanMember, RingConfig};
use crate::types::{NodeName, PartitionId};

/// Plans around the `degraded` nodes. `plan_with` plans under a given configuration; `claim` returns a partition's
/// claim.
pub(crate) fn plan_around_degraded<'a>(
    degraded: &BTreeSet<NodeName>,
    members: &[PlanMember],
    config: &RingConfig,
    claim: impl Fn(PartitionId) -> Option<&'a Claim>,
    plan_with: impl Fn(&RingConfig) -> Result<Planned, PlanError>,
) -> Result<Planned, PlanError> {
    let best = plan_with(config)?;
    let mut config = config.clone();
    let mut restricted = None;

    loop {
        let plan: &Planned = restricted.as_ref().unwrap_or(&best);
        let gains =
            |node: &&NodeName| (0..).zip(&plan.rows).any(|(id, row)| is_new_to(node, row, claim(PartitionId::new(id))));
        let gaining: Vec<NodeName> = degraded.difference(&config.cordoned).filter(gains).cloned().collect();

        if gaining.is_empty() {
            break;
        }

        config.cordoned.extend(gaining);
        restricted = Some(plan_with(&config)?);
    }

    let Some(mut restricted) = restricted else { return Ok(best) };

    let zones = members.iter().map(|member| (&member.id.node, member.zone.as_deref())).collect();
    for ((partition, row), wanted) in (0..).map(PartitionId::new).zip(&mut restricted.rows).zip(best.rows) {
        // A replica that is added takes the place that was reserved.
        if row.len() < wanted.len() {
            restricted.kept.iter_mut().for_each(|kept| kept.partitions.retain(|other| *other != partition));
        }

        restore_redundancy(row, wanted, &zones);
    }

    restricted.kept.retain(|kept| !kept.partitions.is_empty());
    Ok(restricted)
}

/// Gives the row (one partition's planned owner and replicas) as many replicas and zones as `best`, the row of the
/// unrestricted plan: a replica on a busy node is better than none.
fn restore_redundancy(row: &mut Vec<NodeName>, best: Vec<NodeName>, zones: &BTreeMap<&NodeName, Option<&str>>) {
    let zone_count = |nodes: &[NodeName]| nodes.iter().map(|node| zones.get(node)).collect::<BTreeSet<_>>().len();
    if row.len() >= best.len() && zone_count(row) >= zone_count(&best) {
        return;
    }

    let replicas = best.len().max(row.len());
    let mut seen = BTreeSet::new();
    let additional: Vec<NodeName> = best.into_iter().filter(|node| !row.contains(node)).collect();
    let (first_of_zone, others): (Vec<_>, Vec<_>) =
        row.drain(..).chain(additional).partition(|node| seen.insert(zones.get(node)));

    row.extend(first_of_zone.into_iter().chain(others).take(replicas));
    row[1..].sort_unstable();
}

/// Whether the row newly makes the node an owner or a replica.
fn is_new_to(node: &NodeName, row: &[NodeName], claim: Option<&Claim>) -> bool {
    let owns = claim.and_then(Claim::holder).is_some_and(|owner| owner.node == *node);
    let holds = claim.is_some_and(|claim| claim.replicas.iter().any(|replica| replica.node == *node));
    (row.first() == Some(node) && !owns) || (row.contains(node) && !holds)
}
