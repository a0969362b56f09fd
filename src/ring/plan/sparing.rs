//! Plans so that degraded nodes get nothing new, where that costs the ring nothing.
//!
//! A cordon alone will not do: it has a node keep what it owns, and an overloaded one has to shed partitions to a newcomer. So only those
//! are cordoned that the best plan would give something to.

use std::collections::{BTreeMap, BTreeSet};

use super::{PlanError, Planned};
use crate::coord::{Claim, PlanMember, RingConfig};
use crate::types::{NodeName, PartitionId};

/// `plan_with` plans under a configuration; `claim` is a partition's claim.
pub(crate) fn plan_sparing<'a>(
    degraded: &BTreeSet<NodeName>,
    (members, config): (&[PlanMember], &RingConfig),
    claim: impl Fn(PartitionId) -> Option<&'a Claim>,
    plan_with: impl Fn(&RingConfig) -> Result<Planned, PlanError>,
) -> Result<Planned, PlanError> {
    let best = plan_with(config)?;
    let (mut config, mut sparing) = (config.clone(), None);
    loop {
        let plan: &Planned = sparing.as_ref().unwrap_or(&best);
        let gains =
            |node: &&NodeName| (0..).zip(&plan.rows).any(|(id, row)| is_new_to(node, row, claim(PartitionId::new(id))));
        let gaining: Vec<NodeName> = degraded.difference(&config.cordoned).filter(gains).cloned().collect();
        if gaining.is_empty() {
            break;
        }
        config.cordoned.extend(gaining);
        sparing = Some(plan_with(&config)?);
    }
    let Some(mut sparing) = sparing else { return Ok(best) };
    let zones = members.iter().map(|member| (&member.id.node, member.zone.as_deref())).collect();
    for (row, wanted) in sparing.rows.iter_mut().zip(best.rows) {
        make_as_safe(row, wanted, &zones);
    }
    Ok(sparing)
}

/// Gives the row as many copies, in as many zones, as the best plan has: a busy node's copy is better than none.
fn make_as_safe(row: &mut Vec<NodeName>, best: Vec<NodeName>, zones: &BTreeMap<&NodeName, Option<&str>>) {
    let spread = |nodes: &[NodeName]| nodes.iter().map(|node| zones.get(node)).collect::<BTreeSet<_>>().len();
    if row.len() >= best.len() && spread(row) >= spread(&best) {
        return;
    }
    let (copies, mut seen) = (best.len().max(row.len()), BTreeSet::new());
    let more: Vec<NodeName> = best.into_iter().filter(|node| !row.contains(node)).collect();
    let (first_of_zone, others): (Vec<_>, Vec<_>) =
        row.drain(..).chain(more).partition(|node| seen.insert(zones.get(node)));
    row.extend(first_of_zone.into_iter().chain(others).take(copies));
    row[1..].sort_unstable();
}

/// Whether the row makes the node an owner or a copy that it is not now.
fn is_new_to(node: &NodeName, row: &[NodeName], claim: Option<&Claim>) -> bool {
    let owns = claim.and_then(Claim::holder).is_some_and(|owner| owner.node == *node);
    let holds = claim.is_some_and(|claim| claim.replicas.iter().any(|replica| replica.node == *node));
    (row.first() == Some(node) && !owns) || (row.contains(node) && !holds)
}
