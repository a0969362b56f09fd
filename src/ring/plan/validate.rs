//! Validates a computed plan against the rules, independently of the algorithm that produced it.

use std::collections::BTreeSet;

use super::model::PlanError;
use super::problem::{PartitionRow, Problem};
use super::share::Share;

/// Rejects a plan that breaks a rule.
pub(super) fn check(problem: &Problem<'_>, rows: &[Vec<usize>], reserved: &[Vec<usize>]) -> Result<(), PlanError> {
    for ((row, planned), reserved) in problem.rows.iter().zip(rows).zip(reserved) {
        if let Some(rule) = broken_rule(problem, row, planned, reserved) {
            return Err(PlanError::Invalid { rule, at: format!("partition {}", row.partition) });
        }
    }

    check_balance(problem, rows)
}

fn broken_rule(
    problem: &Problem<'_>,
    row: &PartitionRow,
    planned: &[usize],
    reserved: &[usize],
) -> Option<&'static str> {
    let nodes = 0..problem.nodes.len();
    let Some((&owner, others)) = planned.split_first() else {
        let could_be_owned = nodes.into_iter().any(|node| problem.may_own(row, node));
        return could_be_owned.then_some("a partition is assigned if any node may own it");
    };

    if problem.excludes(row, owner) {
        return Some("the planned owner is allowed to own the partition");
    }

    if others.iter().any(|&node| !problem.may_replicate(row, node)) {
        return Some("planned replicas are allowed to hold the partition");
    }

    if planned.iter().collect::<BTreeSet<_>>().len() != planned.len() {
        return Some("replicas are on distinct nodes");
    }

    if let Some(rule) = broken_owner_rule(problem, row, owner) {
        return Some(rule);
    }

    let possible = nodes.into_iter().filter(|&node| node == owner || problem.may_replicate(row, node)).count();

    if let Some(rule) = broken_reservation_rule(problem, row, planned, reserved) {
        return Some(rule);
    }

    let wanted = problem.replicas - reserved.len();
    (planned.len() != wanted.min(possible)).then_some("as many replicas as configured and possible")
}

/// Checks the rules for assignments reserved for offline nodes.
fn broken_reservation_rule(
    problem: &Problem<'_>,
    row: &PartitionRow,
    planned: &[usize],
    reserved: &[usize],
) -> Option<&'static str> {
    let held_replica = |&index: &usize| problem.absent[index].node.places.contains(&row.partition);
    if !reserved.iter().all(held_replica) {
        return Some("replica assignments are reserved only for their previous holders");
    }

    let in_sync = planned.iter().filter(|&&node| row.is_in_sync(node)).count();
    let enough = problem.is_safe_to_reserve(in_sync) && in_sync + reserved.len() <= problem.replicas;
    (!reserved.is_empty() && !enough).then_some("replica assignments are reserved only if enough replicas remain")
}

/// Checks the planned owner against freezes, pins, pause and cordons, in order of precedence.
fn broken_owner_rule(problem: &Problem<'_>, row: &PartitionRow, owner: usize) -> Option<&'static str> {
    let is_allowed = |node: usize| !problem.excludes(row, node);
    let current_owner = row.owner.filter(|&node| is_allowed(node));
    if let Some(current_owner) = current_owner.filter(|&node| problem.nodes[node].frozen) {
        return (owner != current_owner).then_some("frozen nodes keep their partitions");
    }

    if problem.nodes[owner].frozen {
        return Some("frozen nodes get no new partitions");
    }

    if let Some(pin) = row.pin.filter(|&node| is_allowed(node) && !problem.nodes[node].frozen) {
        return (owner != pin).then_some("a pinned partition goes to its pinned node");
    }

    let stays = |node: usize| problem.paused || problem.nodes[node].cordoned;
    if let Some(current_owner) = current_owner.filter(|&node| stays(node)) {
        return (owner != current_owner)
            .then_some("partitions stay put while the ring is paused or their owner is cordoned");
    }

    let others = (0..problem.nodes.len()).filter(|&node| is_allowed(node));
    let mut others = others.filter(|&node| !problem.nodes[node].frozen && !problem.nodes[node].cordoned);
    let is_avoidable = problem.nodes[owner].cordoned && others.next().is_some();

    is_avoidable.then_some("cordoned nodes get no new partitions while other nodes can take them")
}

/// Checks that each node owns its weighted share of the partitions, rounded down or up. Skipped if a pause, pin,
/// freeze, cordon or exclusion may make that impossible.
fn check_balance(problem: &Problem<'_>, rows: &[Vec<usize>]) -> Result<(), PlanError> {
    let has_bindings = problem.paused || problem.rows.iter().any(|row| row.pin.is_some());
    if has_bindings || problem.nodes.iter().any(|node| node.frozen || node.cordoned || !node.excluded.is_empty()) {
        return Ok(());
    }

    let weights: Vec<u32> = problem.nodes.iter().map(|node| node.weight).collect();
    for (node, share) in Share::of(rows.len(), &weights).iter().enumerate() {
        let count = rows.iter().filter(|row| row.first() == Some(&node)).count();
        if count < share.floor || count > share.ceil {
            return Err(PlanError::Invalid {
                rule: "owners are balanced by weight",
                at: format!("node {}", problem.nodes[node].node),
            });
        }
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::ring::plan::{Candidate, CurrentRow, PlanInput};
    use crate::types::{NodeName, PartitionCount, PartitionId};

    fn rule_broken_by(rows: &[Vec<usize>]) -> Option<&'static str> {
        broken_by(&["a", "b", "c"], false, &[], rows)
    }

    /// If listed in `names`: `b` excludes partition 0, `c` is frozen and owns partition 1, and `d` is cordoned and owns
    /// partition 2.
    fn broken_by(names: &[&str], paused: bool, pins: &[(u16, &str)], rows: &[Vec<usize>]) -> Option<&'static str> {
        let node = |name: &&str| Candidate {
            node: NodeName::new(name).unwrap(),
            zone: None,
            weight: 1,
            draining: false,
            frozen: *name == "c",
            cordoned: *name == "d",
            excluded: if *name == "b" { BTreeSet::from([PartitionId::new(0)]) } else { BTreeSet::new() },
        };

        let candidates: Vec<Candidate> = names.iter().map(node).collect();
        let owned_by = |name| CurrentRow { owner: Some(NodeName::new(name).unwrap()), replicas: vec![] };
        let current = &[CurrentRow::default(), owned_by("c"), owned_by("d")][..rows.len()];
        let partitions = PartitionCount::new(u16::try_from(rows.len()).unwrap()).unwrap();
        let pins =
            pins.iter().map(|(partition, name)| (PartitionId::new(*partition), NodeName::new(name).unwrap())).collect();
        let replicas = if rows.len() == 2 { 2 } else { 1 };
        let candidates = &candidates[..];
        let input = PlanInput { partitions, replicas, candidates, current, paused, pins: &pins, absent: &[] };

        match check(&Problem::new(&input).unwrap(), rows, &vec![vec![]; rows.len()]) {
            Err(PlanError::Invalid { rule, .. }) => Some(rule),
            _ => None,
        }
    }

    #[test]
    fn each_broken_rule_is_named() {
        assert_eq!(rule_broken_by(&[vec![0], vec![2, 0]]), None);
        assert_eq!(rule_broken_by(&[vec![], vec![2, 0]]), Some("a partition is assigned if any node may own it"));
        assert_eq!(rule_broken_by(&[vec![1], vec![2, 0]]), Some("the planned owner is allowed to own the partition"));
        assert_eq!(
            rule_broken_by(&[vec![0, 2], vec![2, 0]]),
            Some("planned replicas are allowed to hold the partition")
        );
        assert_eq!(rule_broken_by(&[vec![0], vec![2, 2]]), Some("replicas are on distinct nodes"));
        assert_eq!(rule_broken_by(&[vec![0], vec![0, 2]]), Some("frozen nodes keep their partitions"));
        assert_eq!(rule_broken_by(&[vec![0], vec![2]]), Some("as many replicas as configured and possible"));
    }

    #[test]
    fn each_broken_operator_rule_is_named() {
        let broken = |paused, pins: &[(u16, &str)], rows: [usize; 3]| {
            broken_by(&["a", "b", "c", "d"], paused, pins, &rows.map(|owner| vec![owner]))
        };

        assert_eq!(broken(false, &[], [0, 2, 3]), None);
        assert_eq!(
            broken(false, &[], [3, 2, 3]),
            Some("cordoned nodes get no new partitions while other nodes can take them")
        );
        assert_eq!(
            broken(false, &[], [0, 2, 0]),
            Some("partitions stay put while the ring is paused or their owner is cordoned")
        );
        assert_eq!(broken(false, &[], [2, 2, 3]), Some("frozen nodes get no new partitions"));
        assert_eq!(broken(false, &[(0, "d"), (2, "a")], [3, 2, 0]), None);
        assert_eq!(broken(true, &[(2, "a")], [0, 2, 3]), Some("a pinned partition goes to its pinned node"));
        assert_eq!(broken(false, &[(1, "a")], [0, 0, 3]), Some("frozen nodes keep their partitions"));
        assert_eq!(broken(true, &[(0, "b"), (1, "c"), (2, "z")], [0, 2, 3]), None);
    }

    #[test]
    fn owners_out_of_balance_are_named() {
        let names = ["a", "b"];
        let node = |name| Candidate {
            node: NodeName::new(name).unwrap(),
            zone: None,
            weight: 1,
            draining: false,
            frozen: false,
            cordoned: false,
            excluded: BTreeSet::new(),
        };

        let candidates = names.map(node);
        let current = [const { CurrentRow { owner: None, replicas: vec![] } }; 2];
        let partitions = PartitionCount::new(2).unwrap();
        let pins = BTreeMap::new();
        let paused = false;
        let pins = &pins;
        let replicas = 1;
        let candidates = &candidates[..];
        let current = &current[..];
        let absent = &[][..];
        let input = PlanInput { partitions, replicas, candidates, current, paused, pins, absent };
        let problem = Problem::new(&input).unwrap();
        let rejected = PlanError::Invalid { rule: "owners are balanced by weight", at: "node a".to_owned() };
        let none = [const { vec![] }; 2];
        assert_eq!(check(&problem, &[vec![0], vec![1]], &none), Ok(()));
        assert_eq!(check(&problem, &[vec![0], vec![0]], &none), Err(rejected));
    }
}
