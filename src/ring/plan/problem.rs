//! The planner's input in indexed form: the *eligible* (not draining) nodes and their zones are numbered in name order.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{Absent, Candidate, CurrentRow, PlanError, PlanInput};
use crate::types::{CollectByInsertion, NodeName, PartitionId, SharedSort};

/// The input to both planning stages: choosing the owners, and then the replicas.
pub(super) struct Problem<'a> {
    /// Candidates that are not draining, ordered by name.
    pub(super) nodes: Vec<&'a Candidate>,
    /// Zone of each node.
    pub(super) zones: Vec<usize>,
    /// The current holders of each partition.
    pub(super) rows: Vec<PartitionRow>,
    /// The configured replica count, including the owner's.
    pub(super) replicas: usize,
    /// Whether partitions with an eligible owner stay there.
    pub(super) paused: bool,
    /// Nodes that may return, ordered by name.
    pub(super) absent: Vec<AbsentNode<'a>>,
}

/// An offline or draining node whose replica assignments may be reserved.
pub(super) struct AbsentNode<'a> {
    pub(super) node: &'a Absent,
    pub(super) zone: usize,
}

/// The eligible nodes that hold a partition.
pub(super) struct PartitionRow {
    pub(super) partition: PartitionId,
    pub(super) owner: Option<usize>,
    /// Includes the owner and the returned nodes.
    pub(super) in_sync: Vec<usize>,
    /// Nodes that have returned to a reserved assignment but are not yet in sync.
    returned: Vec<usize>,
    /// The node that the partition is pinned to, whether or not the pin is in force.
    pub(super) pin: Option<usize>,
    owners: AllowedOwners,
}

/// The nodes that may own a partition.
#[derive(Clone, Copy)]
enum AllowedOwners {
    /// This node alone.
    Only(usize),
    /// Nodes that are neither frozen nor cordoned.
    Open,
    /// Any node that is not frozen, because no uncordoned node is available.
    EvenCordoned,
}

impl<'a> Problem<'a> {
    pub(super) fn new(input: &PlanInput<'a>) -> Result<Self, PlanError> {
        check(input)?;
        let mut nodes: Vec<&Candidate> = input.candidates.iter().filter(|candidate| !candidate.draining).collect();
        nodes.shared_sort_by(|a, b| a.node.cmp(&b.node));

        let node_indexes: BTreeMap<&NodeName, usize> =
            nodes.iter().enumerate().map(|(i, candidate)| (&candidate.node, i)).collect_by_insertion();
        let (returned, mut absent): (Vec<&Absent>, Vec<&Absent>) =
            input.absent.iter().partition(|absent| node_indexes.contains_key(&absent.node));
        absent.shared_sort_by(|a, b| a.node.cmp(&b.node));

        let rows = input.partitions.ids().zip(input.current).map(|(partition, row)| {
            let pin = input.pins.get(&partition).and_then(|name| node_indexes.get(name).copied());

            // A returned node is the cheapest choice for its vacant assignment, as if it were in sync.
            let returned = returned
                .iter()
                .filter(|returned| returned.places.contains(&partition))
                .map(|returned| node_indexes[&returned.node]);

            PartitionRow::new(partition, row, pin, &node_indexes).with_returned(returned, input.replicas)
        });

        let rows = rows.collect();

        let zones_of_absent = absent.iter().map(|absent| absent.zone.as_deref());
        let names: BTreeSet<Option<&str>> =
            nodes.iter().map(|candidate| candidate.zone.as_deref()).chain(zones_of_absent).collect_by_insertion();
        let zone_indexes: BTreeMap<Option<&str>, usize> = names.into_iter().zip(0..).collect_by_insertion();
        let zones = nodes.iter().map(|candidate| zone_indexes[&candidate.zone.as_deref()]).collect();

        let indexed = |node: &'a Absent| AbsentNode { node, zone: zone_indexes[&node.zone.as_deref()] };
        let absent = absent.into_iter().map(indexed).collect();

        let mut problem = Self { nodes, zones, rows, replicas: input.replicas, paused: input.paused, absent };
        let owners: Vec<AllowedOwners> = problem.rows.iter().map(|row| problem.allowed_owners(row)).collect();

        for (row, owners) in problem.rows.iter_mut().zip(owners) {
            row.owners = owners;
        }

        Ok(problem)
    }

    /// Applies the rules that bind a partition to one node, in order of precedence: a frozen (apparently suspended)
    /// owner, a pin, then a pause or a cordoned owner.
    fn allowed_owners(&self, row: &PartitionRow) -> AllowedOwners {
        let usable = |node: &usize| !self.excludes(row, *node);
        let owner = row.owner.filter(usable);
        let frozen = |node: usize| self.nodes[node].frozen;
        let keeps = |node: usize| self.paused || self.nodes[node].cordoned;
        let frozen_owner = owner.filter(|&node| frozen(node));
        let pinned = row.pin.filter(usable).filter(|&node| !frozen(node));
        let retained = owner.filter(|&node| keeps(node));

        if let Some(node) = frozen_owner.or(pinned).or(retained) {
            return AllowedOwners::Only(node);
        }

        let open = |node: usize| usable(&node) && !frozen(node) && !self.nodes[node].cordoned;
        if (0..self.nodes.len()).any(open) { AllowedOwners::Open } else { AllowedOwners::EvenCordoned }
    }

    pub(super) fn excludes(&self, row: &PartitionRow, node: usize) -> bool {
        self.nodes[node].excluded.contains(&row.partition)
    }

    pub(super) fn may_own(&self, row: &PartitionRow, node: usize) -> bool {
        let candidate = self.nodes[node];
        let open = !candidate.frozen && !self.excludes(row, node);
        match row.owners {
            AllowedOwners::Only(only) => node == only,
            AllowedOwners::Open => open && !candidate.cordoned,
            AllowedOwners::EvenCordoned => open,
        }
    }

    pub(super) fn may_replicate(&self, row: &PartitionRow, node: usize) -> bool {
        let candidate = self.nodes[node];
        let gets_new = !candidate.frozen && !candidate.cordoned;
        !self.excludes(row, node) && (gets_new || row.in_sync.contains(&node))
    }

    /// Whether the node has an in-sync replica of the partition that must not be moved. No replica is rebalanced while
    /// an absent node may return.
    pub(super) fn keeps_replica(&self, row: &PartitionRow, node: usize) -> bool {
        let candidate = self.nodes[node];
        let keeps = candidate.frozen || candidate.cordoned || self.paused || !self.absent.is_empty();
        keeps && self.has_replica(row, node)
    }

    /// Whether the node has an in-sync replica and is allowed to keep it.
    fn has_replica(&self, row: &PartitionRow, node: usize) -> bool {
        row.in_sync.contains(&node) && !self.excludes(row, node)
    }

    /// The absent nodes whose assignments are reserved, given the planned owner: at most one per missing replica. Empty
    /// unless enough replicas are in sync (`is_safe_to_reserve`) and other nodes would otherwise take the assignments.
    pub(super) fn reserved_assignments(&self, row: &PartitionRow, owner: Option<usize>) -> Vec<usize> {
        let Some(owner) = owner else { return Vec::new() };

        let count = |holds: &dyn Fn(usize) -> bool| (0..self.nodes.len()).filter(|&node| holds(node)).count();
        let filled = count(&|node| node == owner || self.has_replica(row, node));
        let possible = count(&|node| node == owner || self.may_replicate(row, node));
        let previous_holders =
            (0..self.absent.len()).filter(|&index| self.absent[index].node.places.contains(&row.partition));
        let reserved: Vec<usize> = previous_holders.take(self.replicas.saturating_sub(filled)).collect();
        let safe = self.is_safe_to_reserve(count(&|node| row.is_in_sync(node) && self.has_replica(row, node)));

        if safe && possible + reserved.len() > self.replicas { reserved } else { Vec::new() }
    }

    /// Whether this many in-sync replicas make it safe to wait for an absent one: a majority, and at least two.
    pub(super) fn is_safe_to_reserve(&self, in_sync: usize) -> bool {
        in_sync >= 2 && in_sync > self.replicas / 2
    }
}

impl PartitionRow {
    fn new(
        partition: PartitionId,
        current: &CurrentRow,
        pin: Option<usize>,
        node_indexes: &BTreeMap<&NodeName, usize>,
    ) -> Self {
        let index_of = |name: &NodeName| node_indexes.get(name).copied();
        let owner = current.owner.as_ref().and_then(index_of);
        let in_sync = owner.into_iter().chain(current.replicas.iter().filter_map(index_of)).collect();

        Self { partition, owner, in_sync, returned: Vec::new(), pin, owners: AllowedOwners::EvenCordoned }
    }

    /// Whether the node's replica is really in sync, rather than counted as such because the node has returned.
    pub(super) fn is_in_sync(&self, node: usize) -> bool {
        self.in_sync.contains(&node) && !self.returned.contains(&node)
    }

    /// Counts the returned `nodes` as in sync, provided that the partition has fewer than `replicas` in-sync replicas.
    fn with_returned(mut self, nodes: impl Iterator<Item = usize>, replicas: usize) -> Self {
        let vacant = replicas.saturating_sub(self.in_sync.len());
        for node in nodes {
            if vacant > 0 && !self.in_sync.contains(&node) {
                self.in_sync.push(node);
                self.returned.push(node);
            }
        }

        self
    }
}

fn check(input: &PlanInput<'_>) -> Result<(), PlanError> {
    let partitions = usize::from(input.partitions.get());
    if input.current.len() != partitions {
        return Err(PlanError::Rows { given: input.current.len(), partitions });
    }

    if input.replicas == 0 {
        return Err(PlanError::NoReplicas);
    }

    let mut seen = BTreeSet::new();
    for Candidate { node, weight, .. } in input.candidates {
        if *weight == 0 {
            return Err(PlanError::ZeroWeight { node: node.clone() });
        }

        if !seen.insert(node) {
            return Err(PlanError::Duplicate { node: node.clone() });
        }
    }

    Ok(())
}
