//! Finds the lease and member records of long-departed nodes, such as pods whose names are never reused, for the
//! coordinator to delete.
//!
//! An ended lease proves that its holder will never act again, so it is retained while the plan or any claim names that
//! node. If a deleted name is reused, its start number (`Incarnation::start`) is still above that of its deleted lease.

use std::time::Duration;

use super::failure_detector;
use crate::coord::{LeaseState, PlanRecord, Revision};
use crate::ring::machine::state::MachineState;
use crate::ring::view::View;
use crate::types::NodeName;
use crate::types::guard::{self, Guard};

/// The records of a node that departed long ago.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StaleRecords {
    pub(crate) node: NodeName,
    /// The revision of its lease.
    pub(crate) lease: Revision,
    /// The revision of its member record, if any.
    pub(crate) member: Option<Revision>,
}

/// Removes from the view, and returns, the records of ended leases that have not been written for `retention`. The
/// caller deletes them from the store. If that fails, the next watch delivers the record again and its timer restarts.
pub(crate) fn take_stale(state: &mut MachineState, retention: Duration) -> Vec<StaleRecords> {
    let stale = find_stale(state, retention);
    for StaleRecords { node, .. } in &stale {
        state.view.leases.remove(node);
        state.view.members.remove(node);
        state.observer.forget(node);
    }
    stale
}

fn find_stale(state: &MachineState, retention: Duration) -> Vec<StaleRecords> {
    let Some(plan) =
        state.view.plan.as_ref().filter(|_| failure_detector::monitors_all_leases(state) && state.plan_is_current())
    else {
        return Vec::new();
    };
    let ended = state.view.leases.iter().filter(|(node, seen)| {
        seen.record.state != LeaseState::Live
            && state.observer.silent_for(node, state.now) >= retention
            && (!is_named(&state.view, &plan.record, node) || !guard::holds(Guard::KeepWhileNamed))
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
