//! Estimates whether this node's share of the ring fits in its memory, for the alert `memory-short`.

use super::ring::Ring;
use crate::coord::PlanRecord;
use crate::health::NodeShareEstimate;
use crate::ring::Machine;
use crate::service::MemoryUsage;
use crate::types::{NodeName, Time};

/// A peer shows the size of a complete replica if it has this much of this node's capacity, in percent.
const LARGER_PEER_PERCENT: u64 = 110;

/// `None` if the share fits, or the service has no memory limit.
pub(super) fn describe_excess(ring: &Ring, now: Time) -> Option<String> {
    let hooks = ring.inner.parts.service.builtin_hooks().memory?;
    let usage = hooks.usage();
    let shortage = hooks.shortage();

    if usage.declined_bytes.is_none() && !shortage.in_replicas && !shortage.in_owned {
        return None;
    }

    let peers = ring.inner.router.health().cache_sizes(now);
    let machine = ring.shared_machine()?;
    let machine = machine.lock();

    let partition_bytes = estimate_partition_bytes(&usage, &peers, &machine);
    estimate(machine.plan()?, ring.name(), &usage, &peers, partition_bytes)?.describe_excess()
}

/// This node's own partitions may have lost entries too, so the larger nodes are asked as well. `peers` has the bytes
/// that each node holds, and its capacity.
fn estimate_partition_bytes(usage: &MemoryUsage, peers: &[(NodeName, u64, u64)], machine: &Machine) -> u64 {
    let known = Vec::from_iter(usage.owned.iter().map(|(_, bytes)| *bytes).chain(usage.declined_bytes));
    let own_mean = known.iter().sum::<u64>() / known.len().max(1) as u64;

    let larger = peers.iter().filter(|(_, _, capacity)| capacity * 100 > usage.capacity_bytes * LARGER_PEER_PERCENT);
    let means = larger.filter_map(|(node, held_bytes, _)| held_bytes.checked_div(machine.replicas_on(node) as u64));

    means.fold(own_mean, u64::max)
}

fn estimate(
    plan: &PlanRecord,
    me: &NodeName,
    usage: &MemoryUsage,
    peers: &[(NodeName, u64, u64)],
    partition_bytes: u64,
) -> Option<NodeShareEstimate> {
    let staying = || plan.members.iter().filter(|member| !member.draining);
    let weight_of = |node: &NodeName| Some(u64::from(staying().find(|member| member.id.node == *node)?.weight));
    let weight = weight_of(me)?;

    let has_larger_peer = peers.iter().any(|(node, _, capacity)| {
        weight_of(node)
            .is_some_and(|other| capacity * weight * 100 > usage.capacity_bytes * other * LARGER_PEER_PERCENT)
    });

    Some(NodeShareEstimate {
        partition_bytes,
        partitions: plan.rows.len() as u64,
        replicas: plan.config.factor().get() as u64,
        members: staying().count() as u64,
        assigned: plan.rows.iter().filter(|row| row.contains(me)).count() as u64,
        weight,
        other_weights: staying().map(|member| u64::from(member.weight)).sum::<u64>() - weight,
        capacity_bytes: usage.capacity_bytes,
        owned_capacity_bytes: usage.owned_capacity_bytes,
        has_larger_peer,
        has_declined: usage.declined_bytes.is_some(),
    })
}
