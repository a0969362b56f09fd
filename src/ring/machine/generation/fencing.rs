//! Decides when a new generation may assign partitions that the previous generation's in-sync sets could still be
//! serving.
//!
//! The inputs are what this node's previous incarnation knew, and what this generation's leases say about the other
//! nodes' previous incarnations.
//!
//! A set that is isolated from the store and unaware of the rollback keeps serving for at most ten leases. Within one
//! lease, every node has either seen the rollback or stopped renewing. The first plan therefore waits twelve leases,
//! unless every node that could be in such a set has rejoined.
//!
//! Those nodes are the members of the newest plan that any node remembers, and the nodes that it lists as gone but
//! still named by claims. Each must be back as the direct successor of its incarnation in that plan. Only one of those
//! members can have written a newer plan.

use super::{Event, Machine};
use crate::coord::{Claim, Knew, Lease, LeaseState, PlanRecord, Resumed};
use crate::ring::settings::Former;
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, Time};

impl Machine {
    /// The state that the next incarnation needs from this one and its predecessors.
    pub fn former(&self) -> Option<Former> {
        let before = self.identity.former.clone();
        let (Some(lease), Some(plan)) = (&self.lease, self.view.plan.as_ref().map(|plan| &plan.record)) else {
            return before;
        };
        let seen = (plan.generation, plan.version);
        if before.as_ref().is_some_and(|before| (before.generation, before.version) > seen) {
            return before;
        }
        let members = possible_set_members(plan);
        Some(Former { generation: plan.generation, version: plan.version, members, was: lease.incarnation })
    }

    /// What this node's lease records about its previous incarnation. `None` in a first generation or without
    /// replication.
    pub(super) fn resumed(&self) -> Option<Resumed> {
        let knew = |former: &Former| Knew { generation: former.generation, plan: former.version, was: former.was };
        let generation = self.identity.generation;
        let resumed = Resumed { generation, knew: self.identity.former.as_ref().map(knew) };
        (generation.has_former() && self.identity.replicates).then_some(resumed)
    }

    /// When all sets of the previous generation have stopped serving. A node that has not seen this generation within
    /// one lease can no longer renew.
    fn former_sets_end_at(&self) -> Time {
        self.began + self.timing.lease + self.timing.set_ends_after()
    }

    /// The latest time at which the departed owner of this claim can have renewed its lease.
    pub(super) fn unrenewed_since(&self, claim: &Claim) -> Time {
        let former = self.began + self.timing.lease;
        if claim.generation < self.identity.generation { former.min(self.now) } else { self.now }
    }

    /// Whether `id` belongs only to an earlier generation: no claim of this generation names it, and it has no
    /// renewable lease.
    ///
    /// This generation's coordinator took its lease only after earlier nodes could no longer act. The check is needed
    /// because a claim sent before a rollback may land after it, and then no lease would ever show that its owner is
    /// gone.
    pub(super) fn is_from_earlier_generation(&self, id: &NodeId) -> bool {
        let names = |claim: &Claim| claim.holder() == Some(id) || claim.replicas.contains(id);
        let mut claims = self.view.claims.values().map(|seen| &seen.record);
        // Check the lease first: this is called for every node that claims name, and most are alive.
        !self.holds_lease(&id.node, id.incarnation)
            && claims.all(|claim| claim.generation < self.identity.generation || !names(claim))
    }

    /// Whether the previous generation's sets have stopped serving, so that this generation's first plan may be
    /// written.
    pub(super) fn have_former_sets_ended(&mut self) -> bool {
        let concerned = self.identity.generation.has_former() && self.identity.replicates && !self.plan_is_current();
        if !concerned || self.now >= self.former_sets_end_at() || !guard::holds(Guard::FormerSetsEnd) {
            return true;
        }
        let Some(missing) = self.missing_former_members() else { return self.have_all_announced_themselves() };
        if !std::mem::replace(&mut self.former_sets_reported, true) {
            let after = self.former_sets_end_at().since(self.now);
            self.emit(Event::FormerSets { missing, after });
        }
        false
    }

    /// The members of the newest remembered plan that have not rejoined, or `None` if all have. Empty if this node does
    /// not know that plan.
    fn missing_former_members(&self) -> Option<Vec<NodeName>> {
        let generation = self.identity.generation;
        let resumed = self.view.leases.iter().filter_map(|(node, seen)| {
            let resumed = seen.record.resumed.filter(|resumed| resumed.generation == generation)?;
            Some((node, resumed.knew?))
        });
        let back: std::collections::BTreeMap<&NodeName, Knew> = resumed.collect();
        let newest = back.values().map(|knew| (knew.generation, knew.plan)).max();
        let knew =
            self.identity.former.as_ref().map(|known| ((known.generation, known.version), known.members.clone()));
        // A joining node relies on the plan that other nodes have restored.
        let there = self
            .view
            .plan
            .as_ref()
            .map(|plan| ((plan.record.generation, plan.record.version), possible_set_members(&plan.record)));
        let known = knew.into_iter().chain(there).max_by_key(|(made, _)| *made);
        let Some((_, members)) = known.filter(|(made, _)| newest <= Some(*made)) else { return Some(Vec::new()) };
        let is_back = |id: &&NodeId| back.get(&id.node).is_some_and(|knew| knew.was == id.incarnation);
        let missing: Vec<NodeName> = members.iter().filter(|id| !is_back(id)).map(|id| id.node.clone()).collect();
        (!missing.is_empty()).then_some(missing)
    }

    /// Whether all rejoined members have announced themselves. A plan that omitted one would reassign data that only
    /// that member holds.
    fn have_all_announced_themselves(&self) -> bool {
        let resumed =
            |lease: &Lease| lease.resumed.is_some_and(|resumed| resumed.generation == self.identity.generation);
        let back =
            self.view.leases.iter().filter(|(_, seen)| seen.record.state == LeaseState::Live && resumed(&seen.record));
        let mut back = back.map(|(node, seen)| (node, seen.record.incarnation));
        back.all(|(node, incarnation)| {
            self.view.members.get(node).is_some_and(|member| member.record.incarnation == incarnation)
        })
    }

    /// The deadline of the wait for the previous generation, if it applies.
    pub(super) fn former_wake(&self) -> Option<Time> {
        (self.identity.generation.has_former() && !self.plan_is_current()).then(|| self.former_sets_end_at())
    }
}

/// The plan's members, and the nodes that it lists as gone but still named by claims.
fn possible_set_members(plan: &PlanRecord) -> Vec<NodeId> {
    plan.members.iter().map(|member| &member.id).chain(&plan.gone).cloned().collect()
}
