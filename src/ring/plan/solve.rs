//! The planner's entry point: chooses owners, then replicas, and validates the result.

use super::model::{Absent, Assignment, PlanError, PlanInput};
use super::problem::Problem;
use super::rules::Rules;
use super::{chain, initial, validate};

/// Computes the optimal plan for `input`, as the [module](super) defines it.
///
/// # Errors
/// [`PlanError`] if the input is inconsistent.
pub fn plan(input: &PlanInput<'_>) -> Result<Assignment, PlanError> {
    let planned = solve_owners_and_replicas(&Problem::new(input)?)?;
    let is_offline = |absent: &Absent| {
        !input.candidates.iter().any(|candidate| candidate.node == absent.node && !candidate.draining)
    };

    if !input.absent.iter().any(is_offline) || planned.kept.iter().any(|reserved| !reserved.is_empty()) {
        return Ok(planned);
    }

    // No assignment was reserved, so replan without the offline nodes to let replicas rebalance.
    let returned: Vec<Absent> = input.absent.iter().filter(|absent| !is_offline(absent)).cloned().collect();
    solve_owners_and_replicas(&Problem::new(&PlanInput { absent: &returned, ..*input })?)
}

fn solve_owners_and_replicas(problem: &Problem<'_>) -> Result<Assignment, PlanError> {
    let owners: Vec<Option<usize>> =
        solve(&Rules::for_owners(problem)).iter().map(|holders| holders.first().copied()).collect();
    let mut rows: Vec<Vec<usize>> = owners.iter().map(|owner| owner.iter().copied().collect()).collect();
    let reserved = problem.rows.iter().zip(&owners).map(|(row, owner)| problem.reserved_assignments(row, *owner));
    let reserved: Vec<Vec<usize>> = reserved.collect();

    if problem.replicas > 1 {
        for (row, mut others) in rows.iter_mut().zip(solve(&Rules::for_replicas(problem, &owners, &reserved))) {
            others.sort_unstable();
            row.append(&mut others);
        }
    }

    validate::check(problem, &rows, &reserved)?;
    let named = |row: Vec<usize>| row.into_iter().map(|node| problem.nodes[node].node.clone()).collect();
    let absent =
        |reserved: Vec<usize>| reserved.into_iter().map(|index| problem.absent[index].node.node.clone()).collect();

    Ok(Assignment { rows: rows.into_iter().map(named).collect(), kept: reserved.into_iter().map(absent).collect() })
}

/// Solves one stage, for owners or for replicas. Returns the nodes chosen for each partition.
fn solve(rules: &Rules<'_>) -> Vec<Vec<usize>> {
    chain::improve(rules, initial::place(rules)).holders
}
