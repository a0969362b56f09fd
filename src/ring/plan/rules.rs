//! The cost table for one planning stage: how many slots each partition must fill, and the cost of each node there.
//!
//! Choosing owners and choosing replicas are the same problem with different tables.
//!
//! A *slot* is one replica of a partition that the stage must assign to a node. Nodes, zones and partitions are
//! indexes.

use super::problem::{PartitionRow, Problem};
use super::share::Share;

/// The cost of a node that must not hold the partition.
pub(super) const FORBIDDEN: u32 = u32::MAX;

/// The slots, costs and constraints of one stage.
pub(super) struct Rules<'a> {
    /// Zone of each node.
    pub(super) zones: &'a [usize],
    /// Each node's share of all slots.
    pub(super) shares: Vec<Share>,
    /// Number of slots to fill per partition.
    pub(super) slots: Vec<usize>,
    /// Per partition, the zones already used by the owner and by reserved assignments.
    pub(super) used_zones: Vec<Vec<usize>>,
    /// Indexed by `partition * nodes + node`, as is `fixed`.
    costs: Vec<u32>,
    fixed: Vec<bool>,
}

/// An assignment of nodes to slots.
pub(super) struct Placement {
    /// The nodes of each partition.
    pub(super) holders: Vec<Vec<usize>>,
    /// The partitions of each node, unordered.
    pub(super) held: Vec<Vec<usize>>,
}

impl<'a> Rules<'a> {
    /// One slot per partition, for its owner. One move costs more than all possible full syncs together.
    pub(super) fn for_owners(problem: &'a Problem<'_>) -> Self {
        let max_full_syncs = u32::try_from(problem.rows.len()).unwrap_or(u32::MAX / 4);
        let cost = |row: &PartitionRow, node: usize| {
            // A move that is forced occurs in every plan, so it need not be counted.
            let eligible_owner = row.owner.filter(|&owner| problem.may_own(row, owner));
            let full_sync = u32::from(!row.in_sync.contains(&node));
            match eligible_owner {
                _ if !problem.may_own(row, node) => FORBIDDEN,
                Some(owner) if owner == node => 0,
                Some(_) => max_full_syncs + 1 + full_sync,
                None => full_sync,
            }
        };

        let count = problem.rows.len();
        Self::new(problem, vec![Vec::new(); count], &vec![1; count], cost, |_, _| false)
    }

    /// The slots other than the owner's and the reserved ones. `reserved` lists, per partition, the absent nodes with a
    /// reservation.
    pub(super) fn for_replicas(problem: &'a Problem<'_>, owners: &[Option<usize>], reserved: &[Vec<usize>]) -> Self {
        let cost = |row: &PartitionRow, node: usize| {
            let owner = owners[row.partition.index()];
            if owner.is_none() || owner == Some(node) || !problem.may_replicate(row, node) {
                FORBIDDEN
            } else {
                u32::from(!row.in_sync.contains(&node))
            }
        };

        let fixed = |row: &PartitionRow, node: usize| problem.keeps_replica(row, node);
        let zones_of = |(owner, reserved): (&Option<usize>, &Vec<usize>)| {
            let owner = owner.iter().map(|&owner| problem.zones[owner]);
            owner.chain(reserved.iter().map(|&absent| problem.absent[absent].zone)).collect()
        };

        let used_zones = owners.iter().zip(reserved).map(zones_of).collect();
        let wanted: Vec<usize> = reserved.iter().map(|reserved| problem.replicas - 1 - reserved.len()).collect();
        Self::new(problem, used_zones, &wanted, cost, fixed)
    }

    fn new(
        problem: &'a Problem<'_>,
        used_zones: Vec<Vec<usize>>,
        wanted: &[usize],
        cost: impl Fn(&PartitionRow, usize) -> u32,
        fixed: impl Fn(&PartitionRow, usize) -> bool,
    ) -> Self {
        let nodes = problem.nodes.len();
        let cost = &cost;
        let fixed = &fixed;
        let costs: Vec<u32> = problem.rows.iter().flat_map(|row| (0..nodes).map(move |node| cost(row, node))).collect();
        let fixed = problem.rows.iter().flat_map(|row| (0..nodes).map(move |node| fixed(row, node))).collect();
        let available =
            |partition: usize| costs[partition * nodes..][..nodes].iter().filter(|&&cost| cost != FORBIDDEN).count();
        let slots: Vec<usize> =
            (0..problem.rows.len()).map(|partition| available(partition).min(wanted[partition])).collect();
        let weights: Vec<u32> = problem.nodes.iter().map(|node| node.weight).collect();

        Self { zones: &problem.zones, shares: Share::of(slots.iter().sum(), &weights), slots, used_zones, costs, fixed }
    }

    pub(super) fn nodes(&self) -> usize {
        self.zones.len()
    }

    /// Whether the node must keep its replica of the partition, whatever that does to the balance.
    pub(super) fn is_fixed(&self, partition: usize, node: usize) -> bool {
        self.fixed[partition * self.nodes() + node]
    }

    /// The cost of each node in this partition.
    pub(super) fn costs(&self, partition: usize) -> &[u32] {
        &self.costs[partition * self.nodes()..][..self.nodes()]
    }
}
