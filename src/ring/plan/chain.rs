//! Improves a placement by applying chains of exchanges (augmenting paths), cheapest first, until none is left.
//!
//! In an *exchange*, one node takes over another's *slot*: one replica of a partition. In a *chain*, `a` gives a slot
//! to `b`, `b` gives one to `c`, and so on, so only the slot counts of the two ends change.
//!
//! The graph has one vertex per node. The edge `a -> b` is the cheapest partition in which `b` can replace `a` without
//! reducing the number of zones. Shortest paths are found with Bellman-Ford: edges may be negative, but cycles never
//! are. Start at `improve`.

use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};

use super::rules::{FORBIDDEN, Placement, Rules};

/// Marks a missing edge or an unreached node.
const INFINITE: i64 = i64::MAX;
const NO_PARTITION: usize = usize::MAX;
/// A distance packs three criteria into one integer, most significant first: how the first node ranks by the balance
/// gained when it gives up a slot (in `GAIN_UNIT`s), the chain's cost (in `COST_UNIT`s), and its number of exchanges.
/// The shortest of equally cheap chains never uses one slot of a partition twice, so its exchanges do not interfere.
const COST_UNIT: i64 = 1 << 16;
const GAIN_UNIT: i64 = 1 << 46;

/// Applies improving chains until the placement is optimal.
pub(super) fn improve(rules: &Rules<'_>, mut placement: Placement) -> Placement {
    placement.held.iter_mut().for_each(|held| held.sort_unstable());
    let nodes = rules.nodes();
    let edges = nodes * nodes;
    let mut graph = Graph { rules, placement, cost: vec![INFINITE; edges], via: vec![NO_PARTITION; edges] };

    for edge in 0..edges {
        graph.recompute_edge(edge / nodes, edge % nodes);
    }

    while graph.improve_once() {}
    graph.placement
}

struct Graph<'a> {
    rules: &'a Rules<'a>,
    /// Each node's `held` list is kept sorted.
    placement: Placement,
    /// Row-major edge matrices: each edge's cost, and the partition that it exchanges.
    cost: Vec<i64>,
    via: Vec<usize>,
}

/// The cheapest chains from the source nodes to all others.
struct ShortestPaths {
    distance: Vec<i64>,
    predecessor: Vec<Option<usize>>,
}

impl Graph<'_> {
    /// The cost of replacing `from` with `to` in the partition. `None` if that is forbidden or would lose a zone.
    fn exchange_cost(&self, partition: usize, from: usize, to: usize) -> Option<i64> {
        let rules = self.rules;
        let holders = &self.placement.holders[partition];
        let costs = rules.costs(partition);
        let fixed = || rules.is_fixed(partition, from) || rules.is_fixed(partition, to);

        if costs[to] == FORBIDDEN || fixed() || holders.contains(&to) {
            return None;
        }

        let zone = rules.zones[from];
        let to_zone = rules.zones[to];
        let others = holders.iter().filter(|&&other| other != from).map(|&other| rules.zones[other]);
        let is_covered =
            |zone: usize| rules.used_zones[partition].contains(&zone) || others.clone().any(|other| other == zone);
        let keeps_zones = zone == to_zone || is_covered(zone) || !is_covered(to_zone);

        keeps_zones.then(|| i64::from(costs[to]) - i64::from(costs[from]))
    }

    /// The sort key by which an edge into `to` chooses its partition: by cost, then by number. The numbering starts at
    /// a different partition for each `to`, so that few edges choose the same partition and few need recomputing when
    /// it moves.
    fn sort_key_for(&self, to: usize) -> impl Fn(i64, usize) -> (i64, bool, usize) + use<> {
        let first = to * self.rules.slots.len() / self.rules.nodes();
        move |cost, partition| (cost, partition < first, partition)
    }

    fn recompute_edge(&mut self, from: usize, to: usize) {
        let order = self.sort_key_for(to);
        let exchanges = self.placement.held[from]
            .iter()
            .filter_map(|&partition| Some((self.exchange_cost(partition, from, to)?, partition)));

        let best = exchanges.min_by_key(|&(cost, partition)| order(cost, partition));
        let edge = from * self.rules.nodes() + to;
        (self.cost[edge], self.via[edge]) = best.unwrap_or((INFINITE, NO_PARTITION));
    }

    /// Recomputes an edge whose partition has changed. No other partition is cheaper than the edge was, and those that
    /// are as cheap come later in its order, so the search usually ends at the next one. A full scan for each exchange
    /// would be quadratic when a few nodes give up thousands of slots.
    fn advance_edge(&mut self, from: usize, to: usize) {
        let edge = from * self.rules.nodes() + to;
        let held = &self.placement.held[from];
        let cost = self.cost[edge];
        let via = self.via[edge];
        let order = self.sort_key_for(to);
        let (before, after) = held.split_at(held.partition_point(|&partition| partition < via));
        let later = after.iter().chain(before).take_while(|&&partition| order(cost, partition) >= order(cost, via));
        let mut exchanges = later.filter_map(|&partition| Some((self.exchange_cost(partition, from, to)?, partition)));

        match exchanges.find(|(other_cost, _)| *other_cost <= cost) {
            Some(next) => (self.cost[edge], self.via[edge]) = next,
            None => self.recompute_edge(from, to),
        }
    }

    /// Updates the edges out of `from` after the partition's holders have changed.
    fn update_edges(&mut self, from: usize, partition: usize) {
        let holds = self.placement.holders[partition].contains(&from);
        for to in 0..self.rules.nodes() {
            let edge = from * self.rules.nodes() + to;
            if self.via[edge] == partition {
                self.advance_edge(from, to);
            } else if let Some(cost) = self.exchange_cost(partition, from, to)
                && holds
            {
                let order = self.sort_key_for(to);
                if self.cost[edge] == INFINITE || order(cost, partition) < order(self.cost[edge], self.via[edge]) {
                    self.cost[edge] = cost;
                    self.via[edge] = partition;
                }
            }
        }
    }

    /// The edge's cost scaled by `COST_UNIT`, plus one for the hop. `None` if there is no such edge.
    fn edge_length(&self, from: usize, to: usize) -> Option<i64> {
        let cost = self.cost[from * self.rules.nodes() + to];
        (cost != INFINITE).then(|| cost * COST_UNIT + 1)
    }

    fn slots_held(&self, node: usize) -> usize {
        self.placement.held[node].len()
    }

    /// Runs one search and applies each improving chain that is still cheapest when its turn comes. The chains consist
    /// of tight edges (whose cost equals the difference of their ends' distances), so applying one leaves the distances
    /// valid as lower bounds.
    fn improve_once(&mut self) -> bool {
        let paths = self.search();
        let mut targets: Vec<usize> =
            (0..self.rules.nodes()).filter(|&node| paths.predecessor[node].is_some()).collect();
        targets
            .sort_by_key(|&node| (self.rules.shares[node].cost_of_adding(self.slots_held(node)), paths.distance[node]));

        let mut improved = false;
        for target in targets {
            let path = paths.path_to(target);
            while self.improves(&paths, &path) && (!improved || self.is_independent(&path)) {
                self.apply(&path);
                improved = true;
            }
        }

        improved
    }

    fn search(&self) -> ShortestPaths {
        let nodes = self.rules.nodes();
        let mut paths = ShortestPaths { distance: vec![INFINITE; nodes], predecessor: vec![None; nodes] };
        let mut queue = self.sources(&mut paths.distance);
        let mut queued = vec![false; nodes];

        queue.iter().for_each(|&node| queued[node] = true);

        while let Some(from) = queue.pop_front() {
            queued[from] = false;
            let start = paths.distance[from];
            for (to, is_queued) in queued.iter_mut().enumerate() {
                let Some(length) = self.edge_length(from, to) else { continue };
                if start + length < paths.distance[to] {
                    paths.distance[to] = start + length;
                    paths.predecessor[to] = Some(from);

                    if !std::mem::replace(is_queued, true) {
                        queue.push_back(to);
                    }
                }
            }
        }

        paths
    }

    /// Returns the nodes at which a chain may start, best first, and sets their distances. A node qualifies if giving
    /// up a slot saves at least the cost of adding one to the node furthest below its share.
    fn sources(&self, distance: &mut [i64]) -> VecDeque<usize> {
        let shares = &self.rules.shares;
        let nodes = || 0..self.rules.nodes();
        let cheapest_add = nodes().map(|node| shares[node].cost_of_adding(self.slots_held(node))).min();

        let mut sources: Vec<_> = nodes()
            .filter_map(|node| Some((shares[node].saving_from_removing(self.slots_held(node))?, node)))
            .filter(|(saved, _)| Some(*saved) >= cheapest_add)
            .collect();

        sources.sort_by(|(a, _), (b, _)| b.cmp(a));
        let mut rank = 0;
        for (i, &(saved, node)) in sources.iter().enumerate() {
            rank += i64::from(i > 0 && sources[i - 1].0 != saved);
            distance[node] = rank * GAIN_UNIT;
        }

        sources.into_iter().map(|(_, node)| node).collect()
    }

    /// Whether the chain is still a cheapest one between its ends and improves the placement.
    fn improves(&self, paths: &ShortestPaths, path: &[usize]) -> bool {
        let Some(&first) = path.first() else { return false };
        let Some(&last) = path.last() else { return false };

        let is_tight = |ends: &[usize]| {
            self.edge_length(ends[0], ends[1]) == Some(paths.distance[ends[1]] - paths.distance[ends[0]])
        };

        let Some(saved) = self.rules.shares[first].saving_from_removing(self.slots_held(first)) else { return false };

        let balance = self.rules.shares[last].cost_of_adding(self.slots_held(last)).cmp(&saved);
        let cheaper = paths.distance[last] < paths.distance[first];
        let better = balance == Ordering::Less || (balance == Ordering::Equal && cheaper);

        better && path.windows(2).all(is_tight)
    }

    /// Whether every edge of the chain exchanges a different partition.
    fn is_independent(&self, path: &[usize]) -> bool {
        let mut seen = BTreeSet::new();
        path.windows(2).all(|ends| seen.insert(self.via[ends[0] * self.rules.nodes() + ends[1]]))
    }

    fn apply(&mut self, path: &[usize]) {
        let mut stale: BTreeSet<(usize, usize)> = BTreeSet::new();
        for ends in path.windows(2) {
            let from = ends[0];
            let to = ends[1];
            let partition = self.via[from * self.rules.nodes() + to];
            let Placement { holders, held } = &mut self.placement;

            holders[partition].iter_mut().filter(|holder| **holder == from).for_each(|holder| *holder = to);

            if let Ok(index) = held[from].binary_search(&partition) {
                held[from].remove(index);
            }

            let index = held[to].partition_point(|&other| other < partition);
            held[to].insert(index, partition);
            stale.insert((from, partition));
            stale.extend(holders[partition].iter().map(|&holder| (holder, partition)));
        }

        stale.into_iter().for_each(|(node, partition)| self.update_edges(node, partition));
    }
}

impl ShortestPaths {
    /// The chain from its source node to `target`.
    fn path_to(&self, target: usize) -> Vec<usize> {
        let mut path: Vec<usize> = std::iter::successors(Some(target), |&node| self.predecessor[node]).collect();
        path.reverse();
        path
    }
}
