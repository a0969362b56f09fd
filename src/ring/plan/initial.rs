//! The initial placement: each partition on its cheapest nodes, with balance only as a tie-break.

use std::cmp::Reverse;

use super::rules::{FORBIDDEN, Placement, Rules};

/// Fills every slot (a replica that needs a node). Each partition independently gets the most zones and then the lowest
/// cost, so `chain` starts with no cycle of exchanges that could reduce the cost. Ties go to the node furthest below
/// its share, which leaves less to rebalance.
pub(super) fn place(rules: &Rules<'_>) -> Placement {
    let partitions = rules.slots.len();
    let mut placement = Placement { holders: vec![Vec::new(); partitions], held: vec![Vec::new(); rules.nodes()] };
    let mut order: Vec<usize> = (0..partitions).collect();

    // Most constrained partitions first, because the others can adapt.
    order.sort_by_key(|&partition| count_cheapest_nodes(rules.costs(partition)));

    for partition in order {
        for _ in 0..rules.slots[partition] {
            if let Some(node) = next_holder(rules, &placement, partition) {
                placement.holders[partition].push(node);
                placement.held[node].push(partition);
            }
        }
    }

    placement
}

fn count_cheapest_nodes(costs: &[u32]) -> usize {
    let lowest = costs.iter().min();
    costs.iter().filter(|&cost| Some(cost) == lowest).count()
}

/// The best node for the partition's next slot: one that must keep its replica, else one in an unused zone, then the
/// cheapest.
fn next_holder(rules: &Rules<'_>, placement: &Placement, partition: usize) -> Option<usize> {
    let holders = &placement.holders[partition];
    let zone_used = |node: usize| {
        let used_zones =
            holders.iter().map(|&other| rules.zones[other]).chain(rules.used_zones[partition].iter().copied());
        used_zones.into_iter().any(|zone| zone == rules.zones[node])
    };

    let rank_of = |node: usize, cost: u32| (Reverse(rules.is_fixed(partition, node)), zone_used(node), cost);
    let marginal_cost = |node: usize| rules.shares[node].cost_of_adding(placement.held[node].len());
    let mut best = None;

    for (node, &cost) in rules.costs(partition).iter().enumerate() {
        if cost == FORBIDDEN || holders.contains(&node) {
            continue;
        }

        let rank = rank_of(node, cost);
        let better = best.is_none_or(|(chosen, best_rank)| {
            rank < best_rank || (rank == best_rank && marginal_cost(node) < marginal_cost(chosen))
        });

        if better {
            best = Some((node, rank));
        }
    }

    best.map(|(node, _)| node)
}
