//! The planner: a pure function from members and claims to a plan.
//!
//! Given the candidates and each partition's current holders, `plan` returns each partition's replicas, planned owner
//! first.
//!
//! # Objective
//! A candidate is *eligible* unless it is draining. An eligible node *may own* any partition that it does not exclude,
//! unless a rule binds the partition to another node. The first rule that applies wins:
//!
//! - a **frozen** owner keeps the partition;
//! - the node that it is **pinned** to gets it, unless that node is frozen;
//! - its owner keeps it if the owner is **cordoned** or the ring is **paused**;
//! - otherwise any node that is neither frozen nor cordoned may own it; if there is none, cordoned nodes may.
//!
//! A pin overrides cordon and pause because it is more explicit. A pin to a node that is offline, is draining or
//! excludes the partition is ignored. Cordon and pause do not bind a partition without an eligible owner, so crashes
//! and drains always lead to new owners.
//!
//! A partition is assigned exactly when some node may own it. Let `Q` be the number of assigned partitions and `W` the
//! total weight of the eligible nodes, including frozen and cordoned ones (so that freezing or cordoning a node moves
//! nothing). A node of weight `w` has the quota `Q * w / W`. Assignments are ranked by, in order:
//!
//! 1. **Balance.** Each node's owner count is its quota rounded down or up. If bindings or exclusions make that
//!    impossible, the sum of `d * d / w` is minimised, where `d` is a node's distance from its rounded quota. A node's
//!    forced surplus or deficit is thus spread over the others by weight.
//! 2. **Moves.** As few partitions as possible move away from a live owner.
//! 3. **Full syncs.** As few planned owners as possible are out of sync.
//! 4. A fixed tie-break by name and number, so that the order of the candidates does not matter.
//!
//! Given the owners, replicas are chosen in the same way. Each partition gets the configured number, or as many as
//! there are nodes. Frozen and cordoned nodes keep their replicas and get no new ones; while the ring is paused, every
//! node keeps its replicas. Within these constraints the planner maximises the number of distinct zones (nodes without
//! a zone count as one zone), then balances as above, then minimises full syncs.
//!
//! # Nodes that may return
//! While a replica assignment is reserved for an offline node, no other node takes it, and the partition has one
//! replica fewer. An assignment is reserved only if another node would otherwise get it, and the in-sync replicas on
//! the remaining nodes number at least two and are a majority of the configured count. Meanwhile in-sync replicas are
//! not rebalanced, as if the ring were paused; owners are planned as usual. A returned node counts as in sync wherever
//! its assignment is still vacant.
//!
//! # Algorithm
//! Each partition starts on its cheapest node: its owner, else an in-sync replica, else any node (`initial`). *Chains*
//! then repair the balance: `a` gives a partition to `b`, `b` gives one to `c`, and so on, changing only the counts at
//! the two ends. A chain is an augmenting path in a minimum-cost flow problem with convex costs, so two theorems apply.
//! First, if no cycle reduces the cost, an assignment is the cheapest for its counts, and it stays so if each chain
//! applied is a cheapest one between its ends. Second, if no chain improves such an assignment, it is optimal.
//! Initially no cycle reduces the cost, because each partition is on its cheapest node. The planner therefore applies
//! cheapest improving chains until none is left (`chain`); the final, unsuccessful search proves optimality.
//!
//! Planning again from the result finds no improving chain, and so moves nothing.

mod chain;
mod degraded;
mod initial;
mod problem;
mod records;
mod rules;
mod share;
mod validate;

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{NodeName, PartitionCount, PartitionId};
pub(crate) use degraded::plan_around_degraded;
use problem::Problem;
pub use records::{PlanConstraints, Planned, plan_rows};
use rules::Rules;

/// A live member that the plan may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node's name.
    pub node: NodeName,
    /// The node's failure zone.
    pub zone: Option<String>,
    /// The node's share relative to other nodes; at least 1.
    pub weight: u32,
    /// The node is leaving: it is assigned nothing, even if it is frozen.
    pub draining: bool,
    /// The node appears suspended: it keeps its assignments and gets no new ones, as owner or replica.
    pub frozen: bool,
    /// An operator cordoned the node: it keeps its assignments and gets no new ones while another node can take them.
    pub cordoned: bool,
    /// Partitions that the node must neither own nor replicate.
    pub excluded: BTreeSet<PartitionId>,
}

/// A partition's current holders. Names that are not candidates are ignored, because they are not live.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CurrentRow {
    /// The live owner, if there is one.
    pub owner: Option<NodeName>,
    /// The other in-sync replicas.
    pub replicas: Vec<NodeName>,
}

/// A node that held replicas and may return. It counts as returned if a candidate has its name and is not draining.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent {
    /// The node's name.
    pub node: NodeName,
    /// The node's failure zone. Its reserved assignments count as occupying this zone.
    pub zone: Option<String>,
    /// The partitions of which the node held a replica.
    pub places: BTreeSet<PartitionId>,
}

/// Everything a plan depends on.
#[derive(Debug, Clone, Copy)]
pub struct PlanInput<'a> {
    /// How many partitions the ring has.
    pub partitions: PartitionCount,
    /// Replicas per partition, including the owner's; at least 1.
    pub replicas: usize,
    /// Live members, in any order.
    pub candidates: &'a [Candidate],
    /// One row per partition.
    pub current: &'a [CurrentRow],
    /// Whether rebalancing is paused: partitions with an eligible owner stay there.
    pub paused: bool,
    /// Owners chosen by operators. Pins to non-candidates or of unknown partitions are ignored.
    pub pins: &'a BTreeMap<PartitionId, NodeName>,
    /// Nodes that may return, in any order and without duplicates.
    pub absent: &'a [Absent],
}

/// The plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// For each partition, the planned owner followed by the other replicas sorted by name. Empty if no node may own
    /// it.
    pub rows: Vec<Vec<NodeName>>,
    /// For each partition, the absent nodes whose assignment is reserved, sorted by name.
    pub kept: Vec<Vec<NodeName>>,
}

/// Why planning failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The number of current rows differs from the number of partitions.
    #[error("the current assignment has {given} rows, but the ring has {partitions} partitions")]
    Rows {
        /// Rows given.
        given: usize,
        /// Rows needed.
        partitions: usize,
    },
    /// The replica count is zero.
    #[error("replicas is 0: expected at least 1 (the owner counts as one)")]
    NoReplicas,
    /// A candidate's weight is zero.
    #[error("the weight of node {node} is 0: expected at least 1")]
    ZeroWeight {
        /// The candidate's name.
        node: NodeName,
    },
    /// Two candidates have the same name.
    #[error("node {node} is listed twice as a candidate")]
    Duplicate {
        /// The duplicated name.
        node: NodeName,
    },
    /// The result failed the planner's own validation. This is a bug.
    #[error("the computed plan breaks the rule '{rule}' at {at}: this is a bug in the planner, please report it")]
    Invalid {
        /// The rule that was broken.
        rule: &'static str,
        /// The partition or node.
        at: String,
    },
}

/// Computes the optimal plan for `input`, as the [module](self) defines it.
///
/// # Errors
/// [`PlanError`] if the input is inconsistent.
pub fn plan(input: &PlanInput<'_>) -> Result<Assignment, PlanError> {
    let planned = solve_all(&Problem::new(input)?)?;
    let is_offline = |absent: &Absent| !input.candidates.iter().any(|c| c.node == absent.node && !c.draining);
    if !input.absent.iter().any(is_offline) || planned.kept.iter().any(|kept| !kept.is_empty()) {
        return Ok(planned);
    }
    // No assignment was reserved, so replan without the offline nodes to let replicas rebalance.
    let returned: Vec<Absent> = input.absent.iter().filter(|absent| !is_offline(absent)).cloned().collect();
    solve_all(&Problem::new(&PlanInput { absent: &returned, ..*input })?)
}

fn solve_all(problem: &Problem<'_>) -> Result<Assignment, PlanError> {
    let owners: Vec<Option<usize>> =
        solve(&Rules::for_owners(problem)).iter().map(|holders| holders.first().copied()).collect();
    let mut rows: Vec<Vec<usize>> = owners.iter().map(|owner| owner.iter().copied().collect()).collect();
    let kept = problem.rows.iter().zip(&owners).map(|(row, owner)| problem.reserved_assignments(row, *owner));
    let kept: Vec<Vec<usize>> = kept.collect();
    if problem.replicas > 1 {
        for (row, mut others) in rows.iter_mut().zip(solve(&Rules::for_replicas(problem, &owners, &kept))) {
            others.sort_unstable();
            row.append(&mut others);
        }
    }
    validate::check(problem, &rows, &kept)?;
    let named = |row: Vec<usize>| row.into_iter().map(|node| problem.nodes[node].node.clone()).collect();
    let absent = |kept: Vec<usize>| kept.into_iter().map(|at| problem.absent[at].node.node.clone()).collect();
    Ok(Assignment { rows: rows.into_iter().map(named).collect(), kept: kept.into_iter().map(absent).collect() })
}

fn solve(rules: &Rules<'_>) -> Vec<Vec<usize>> {
    chain::improve(rules, initial::place(rules)).holders
}

/// The former name of [`PlanConstraints`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PlanConstraints`")]
pub type Wishes<'a> = PlanConstraints<'a>;
