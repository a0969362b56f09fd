//! Finds the lease and member records of long-departed nodes, such as pods whose names are never reused, for the
//! coordinator to delete.
//!
//! An ended lease proves that its holder will never act again, so it is retained while the plan or any claim names that
//! node. If a deleted name is reused, its start number (`Incarnation::start`) is still above that of its deleted lease.
//!
//! No watch reports a deletion, so a failed node is first marked as left, and deleted in a later round. Otherwise the
//! other nodes would count it as failed for ever.

use std::cmp::Reverse;
use std::time::Duration;

use super::failure_detector;
use crate::coord::{LeaseState, Member, MemberState, PlanRecord, Revision};
use crate::ring::io::Input;
use crate::ring::machine::state::MachineState;
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{NodeName, SharedSort};

/// The records of a node that departed long ago.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StaleRecords {
    pub(crate) node: NodeName,
    /// The revision of its lease.
    pub(crate) lease: Revision,
    /// The revision of its member record, if any.
    pub(crate) member: Option<Revision>,
}

impl StaleRecords {
    /// The input that reports the deletion of `records`.
    pub(crate) fn deleted(records: &[Self]) -> Input {
        Input::RecordsDeleted(records.iter().map(|stale| stale.node.clone()).collect())
    }
}

/// A node that failed long ago, and the member record that marks it as left.
pub(crate) struct ExpiredFailure {
    pub(crate) node: NodeName,
    /// The revision of its current member record.
    pub(crate) revision: Revision,
    pub(crate) left: Member,
}

/// The changes that the caller must make in the store.
pub(crate) struct GcRound {
    pub(crate) to_mark: Vec<ExpiredFailure>,
    pub(crate) to_delete: Vec<StaleRecords>,
}

/// Selects among the ended leases that have not been written for `retention`.
pub(crate) fn next_round(state: &MachineState, retention: Duration) -> GcRound {
    let missed = missed_nodes(&state.view);
    let mut round = GcRound { to_mark: Vec::new(), to_delete: Vec::new() };

    for stale in find_stale(state, retention).into_iter().filter(|stale| !missed.contains(&stale.node)) {
        match state.view.members.get(&stale.node) {
            Some(seen) if seen.record.state != MemberState::Left => {
                let left = Member { state: MemberState::Left, return_ms: 0, ..seen.record.clone() };
                round.to_mark.push(ExpiredFailure { node: stale.node, revision: seen.revision, left });
            }
            _ => round.to_delete.push(stale),
        }
    }

    round
}

pub(crate) fn remove_from_view(state: &mut MachineState, nodes: &[NodeName]) {
    for node in nodes {
        state.view.leases.remove(node);
        state.view.remove_member(node);
        state.observer.forget(node);
    }
}

/// The youngest nodes that have failed, or have stopped with state in their files, as many as the ring lacks for its
/// replicas. Without their records, it would look like a ring that was meant to be small.
fn missed_nodes(view: &View) -> Vec<NodeName> {
    let Some(plan) = &view.plan else { return Vec::new() };
    let lacking = plan.record.config.factor().get().saturating_sub(plan.record.members.len());

    let mut failed = Vec::from_iter(view.members.iter().filter(|(node, seen)| {
        let has_failed = seen.record.replicates && seen.record.state != MemberState::Left;
        let has_state = seen.record.remains() && seen.record.facts.has_write_ahead_log;

        (has_failed || has_state) && view.plan_member(node).is_none()
    }));
    failed.shared_sort_by_key(|(_, seen)| Reverse(seen.record.since));

    failed.into_iter().take(lacking).map(|(node, _)| node.clone()).collect()
}

pub(crate) fn find_stale(state: &MachineState, retention: Duration) -> Vec<StaleRecords> {
    if !failure_detector::monitors_all_leases(state) {
        return Vec::new();
    }

    let Some(plan) = state.current_plan() else { return Vec::new() };

    let ended = state.view.leases.iter().filter(|(node, seen)| {
        seen.record.state != LeaseState::Live
            && state.observer.silent_for(node, state.now) >= retention
            && (!is_named(&state.view, plan, node) || !guard::holds(Guard::KeepWhileNamed))
    });

    let stale = ended.map(|(node, seen)| {
        let member = state.view.members.get(node).map(|member| member.revision);
        StaleRecords { node: node.clone(), lease: seen.revision, member }
    });

    stale.collect()
}

/// Whether the plan or any claim names the node.
fn is_named(view: &View, plan: &PlanRecord, node: &NodeName) -> bool {
    let planned = plan.members.iter().map(|member| &member.id).chain(&plan.gone);
    let reserved = plan.kept.iter().map(|reservation| &reservation.id);
    planned.chain(reserved).chain(view.named()).any(|id| id.node == *node)
}
