//! Finds the lease and member records of long-departed nodes, such as pods whose names are never reused, for the
//! coordinator to delete.
//!
//! An ended lease proves that its holder will never act again, so it is retained while the plan or any claim names that
//! node. A name without a lease gets a start number above those of all deleted leases.

use std::time::Duration;

use super::Machine;
use crate::coord::{LeaseState, PlanRecord, Revision};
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

impl Machine {
    /// Removes from the view, and returns, the records of ended leases that have not been written for `retention`. If
    /// deleting one fails, the next watch delivers it again and its timer restarts.
    pub(crate) fn take_stale(&mut self, retention: Duration) -> Vec<StaleRecords> {
        let stale = self.stale(retention);
        for StaleRecords { node, .. } in &stale {
            self.view.leases.remove(node);
            self.view.members.remove(node);
            self.observer.forget(node);
        }
        stale
    }

    fn stale(&self, kept: Duration) -> Vec<StaleRecords> {
        let Some(plan) = self.view.plan.as_ref().filter(|_| self.monitors_all_leases() && self.plan_is_current())
        else {
            return Vec::new();
        };
        let ended = self.view.leases.iter().filter(|(node, seen)| {
            seen.record.state != LeaseState::Live
                && self.observer.silent_for(node, self.now) >= kept
                && (!self.is_named(&plan.record, node) || !guard::holds(Guard::KeepWhileNamed))
        });
        let stale = ended.map(|(node, seen)| {
            let member = self.view.members.get(node).map(|member| member.revision);
            StaleRecords { node: node.clone(), lease: seen.revision, member }
        });
        stale.collect()
    }

    fn is_named(&self, plan: &PlanRecord, node: &NodeName) -> bool {
        let planned = plan.members.iter().map(|member| &member.id).chain(&plan.gone);
        let kept = plan.kept.iter().map(|places| &places.id);
        planned.chain(kept).chain(self.view.named()).any(|id| id.node == *node)
    }
}
