//! The planner: a pure function from members and claims to a plan.
//!
//! Given the candidates and each partition's current holders, `plan` returns each partition's replicas, planned owner
//! first.
//!
//! # Objective
//! A candidate is *eligible* unless it is draining. An eligible node *may own* any partition that it does not exclude,
//! unless a rule binds the partition to another node. The first rule that applies wins:
//!
//! - a **frozen** owner (one that appears to be suspended) keeps the partition;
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
mod model;
mod problem;
mod records;
mod rules;
mod share;
mod solve;
mod substitution;
mod validate;

pub(crate) use degraded::plan_around_degraded;
pub use model::{Absent, Assignment, Candidate, CurrentRow, PlanError, PlanInput};
pub(crate) use records::{PlanConstraints, Planned, plan_rows};
pub use solve::plan;
pub(crate) use substitution::OwnerSubstitution;
