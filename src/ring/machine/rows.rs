//! Computes a plan's rows, taking account of members that appear frozen or report themselves degraded.

use std::collections::BTreeSet;

use super::Machine;
use crate::coord::{PlanMember, RingConfig};
use crate::ring::plan::{self, Planned, Wishes};
use crate::types::NodeName;

impl Machine {
    /// Sets the degraded nodes, which get no new assignments from the next step on. Ignored if they are more than half
    /// of the members, because the rest would be overloaded in turn.
    pub(crate) fn spare(&mut self, mut degraded: BTreeSet<NodeName>) {
        degraded.retain(|node| self.view.plan_member(node).is_some());
        if degraded.len() * 2 > self.view.plan.as_ref().map_or(0, |plan| plan.record.members.len()) {
            degraded.clear();
        }
        if self.coordination.spared != degraded {
            self.coordination.spared = degraded;
            self.coordination.invalidate_plan();
        }
    }

    pub(super) fn plan_rows(&self, members: &[PlanMember], wishes: Wishes<'_>) -> Result<Planned, String> {
        let claim = |partition| self.view.claims.get(&partition).map(|seen| &seen.record);
        let frozen = |member: &PlanMember| self.is_frozen(member);
        let plan_with = |config: &RingConfig| {
            plan::plan_rows(self.identity.partitions, members, claim, frozen, Wishes { config, kept: wishes.kept })
        };
        plan::plan_sparing(&self.coordination.spared, (members, wishes.config), claim, plan_with)
            .map_err(|error| error.to_string())
    }

    /// Whether the member has not renewed its lease for half its duration, and so may be suspended. It keeps its
    /// assignments but gets no new ones.
    pub(super) fn is_frozen(&self, member: &PlanMember) -> bool {
        let silent = self.observer.silent_for(&member.id.node, self.now);
        member.id.node != self.identity.node && silent > self.timing.lease / 2
    }
}
