//! Computes the rows of a plan from what this node knows of the members: who seems frozen, and who says that it is degraded.

use std::collections::BTreeSet;

use super::Machine;
use crate::coord::{PlanMember, RingConfig};
use crate::ring::plan::{self, Planned, Wishes};
use crate::types::NodeName;

impl Machine {
    /// These nodes are to get nothing new; in force with the next step. Where they are more than half of the members nobody is spared: the
    /// rest would be the next.
    pub(crate) fn spare(&mut self, mut degraded: BTreeSet<NodeName>) {
        degraded.retain(|node| self.view.plan_member(node).is_some());
        if degraded.len() * 2 > self.view.plan.as_ref().map_or(0, |plan| plan.record.members.len()) {
            degraded.clear();
        }
        if self.coordination.spared != degraded {
            self.coordination.spared = degraded;
            self.coordination.doubt_plan();
        }
    }

    pub(super) fn plan_rows(&self, members: &[PlanMember], wishes: Wishes<'_>) -> Result<Planned, String> {
        let claim = |partition| self.view.claims.get(&partition).map(|seen| &seen.record);
        let frozen = |member: &PlanMember| self.is_frozen(member);
        let plan_with = |config: &RingConfig| {
            plan::plan_rows(self.who.partitions, members, claim, frozen, Wishes { config, kept: wishes.kept })
        };
        plan::plan_sparing(&self.coordination.spared, (members, wishes.config), claim, plan_with)
            .map_err(|error| error.to_string())
    }

    /// Not renewed for half a lease: may be suspended. It keeps what it has and gets nothing new.
    pub(super) fn is_frozen(&self, member: &PlanMember) -> bool {
        let silent = self.observer.silent_for(&member.id.node, self.now);
        member.id.node != self.who.node && silent > self.timing.lease / 2
    }
}
