//! The metadata that a node retains in case the store loses it: each partition's newest claim, the newest plan and the
//! operators' config.
//!
//! Built from one incarnation's view. The next incarnation restores each record that is missing from the store or older
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::view::View;
use crate::coord::{Claim, ClaimState, MemberState, Meta, PlanRecord, RingConfig, Update};
use crate::types::{Epoch, Generation, Incarnation, NodeId, NodeName, PartitionId};

/// The newest records seen by any incarnation of this process, or loaded from an earlier process's files. The fields
/// are a persisted format.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MetadataBackup {
    pub(super) claims: BTreeMap<PartitionId, KnownClaim>,
    pub(super) plan: Option<PlanRecord>,
    pub(crate) config: Option<RingConfig>,
    /// The longest lease among the nodes that `plan` names, and its holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) longest_lease: Option<(Duration, NodeId)>,
    /// The nodes that may return with files: all that have neither left for good nor been forgotten.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) expected_nodes: BTreeSet<NodeName>,
    /// The start number of the last incarnation that could have changed the replicas in this node's files. `None` if
    /// the replicas do not come from files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) files_start: Option<u64>,
    /// The members of all in-sync sets when this node's previous process stopped. Empty unless it left files.
    #[serde(skip)]
    pub(super) members_in_files: BTreeSet<NodeId>,
}

/// The last seen version of a claim, without its optional fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KnownClaim {
    pub(super) claim: Claim,
    /// The owner was a live member, so it is expected to restore the claim itself, and its version may be newer than
    /// this one. Not persisted, because the owner's own files may be slightly older or lost.
    #[serde(skip)]
    pub(super) owner_was_live: bool,
}

/// Sort key by which later claims of a partition compare greater. Within an epoch, the owner's release supersedes what
/// other nodes saw.
pub(super) fn claim_order(claim: &Claim) -> (Generation, Epoch, bool) {
    (claim.generation, claim.epoch, claim.state == ClaimState::Released)
}

/// Sort key by which later plans compare greater.
pub(super) fn plan_order(plan: &PlanRecord) -> (Generation, u64) {
    (plan.generation, plan.version)
}

impl MetadataBackup {
    /// Marks the records as those of an earlier process, which cannot know what the ring did after it stopped.
    pub(crate) fn mark_as_from_files(&mut self) {
        self.members_in_files = self.in_sync_nodes().cloned().collect();
    }

    /// Records the incarnation that saved this node's files. One that ended before its generation had a plan has served
    /// nothing, so the files are still as old as they were before it.
    pub(super) fn set_saved_by(&mut self, saved_by: Option<Incarnation>) {
        let Some(Incarnation { start, .. }) = saved_by else {
            self.files_start = None;
            return;
        };

        if self.files_start.is_none() || !self.is_after_planned_generation(start) {
            self.files_start = Some(start);
        }
    }

    /// Whether an incarnation's start number belongs to a later generation than the newest known plan.
    fn is_after_planned_generation(&self, start: u64) -> bool {
        let Some(plan) = &self.plan else { return false };

        let next_generation_start = Epoch::first_of(plan.generation.next()).get();
        start >= next_generation_start
    }

    /// Merges in the records of `view`, keeping the newer of each.
    pub(super) fn merge_view(mut self, view: &View) -> Self {
        self.merge_claims(view);
        self.merge_expected_nodes(view);
        self.merge_plan(view);
        self.longest_lease = self.find_longest_lease(view);

        if let Some(config) = &view.config {
            self.config = Some(config.record.clone());
        }

        self
    }

    fn merge_claims(&mut self, view: &View) {
        for (partition, seen) in &view.claims {
            let claim = &seen.record;
            if self.claims.get(partition).is_some_and(|known| claim_order(&known.claim) > claim_order(claim)) {
                continue;
            }

            let owner_was_live = claim.holder().is_some_and(|id| view.plan_member(&id.node) == Some(id));

            // The store may have moved on since, so a restored claim must not vouch for a last write.
            let claim = claim.with_set(claim.replicas.clone(), claim.eligible.clone());
            self.claims.insert(*partition, KnownClaim { claim, owner_was_live });
        }
    }

    /// Must run before `merge_plan`, because it compares the two plans.
    fn merge_expected_nodes(&mut self, view: &View) {
        // Until there is a newer plan, the store may merely have lost the member records.
        if view.plan.as_ref().map(|seen| plan_order(&seen.record)) > self.plan.as_ref().map(plan_order) {
            self.expected_nodes.clear();
        }

        for (node, seen) in &view.members {
            if seen.record.state == MemberState::Left && seen.record.return_ms == 0 {
                self.expected_nodes.remove(node);
            } else {
                self.expected_nodes.insert(node.clone());
            }
        }
    }

    fn merge_plan(&mut self, view: &View) {
        if let Some(plan) = view.plan.as_ref().map(|seen| &seen.record)
            && self.plan.as_ref().is_none_or(|known| plan_order(known) <= plan_order(plan))
        {
            self.plan = Some(plan.clone());
        }
    }

    /// The longest lease among the nodes that the plan names, as `view` declares it or else as remembered.
    fn find_longest_lease(&self, view: &View) -> Option<(Duration, NodeId)> {
        let named = self.plan.iter().flat_map(|plan| plan.members.iter().map(|member| &member.id).chain(&plan.gone));
        let lease_of = |id: &NodeId| {
            let remembered = self.longest_lease.as_ref().filter(|(_, holder)| holder == id).map(|(lease, _)| *lease);
            Some((view.declared_lease(id).or(remembered)?, id.clone()))
        };

        named.filter_map(lease_of).max()
    }

    /// The longest lease among the nodes of the remembered plan, or zero.
    pub(crate) fn longest_lease(&self) -> Duration {
        self.longest_lease.as_ref().map_or(Duration::ZERO, |(lease, _)| *lease)
    }

    /// The newest known claim of a partition.
    pub(crate) fn claim(&self, partition: PartitionId) -> Option<&Claim> {
        self.claims.get(&partition).map(|known| &known.claim)
    }

    /// The members of all in-sync sets, with repetitions.
    pub(crate) fn in_sync_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.claims.values().flat_map(|known| &known.claim.replicas)
    }

    /// The `plan_order` of the newest plan, if no node but `node` is in an in-sync set.
    pub(crate) fn plan_if_alone(&self, node: &NodeName) -> Option<(Generation, u64)> {
        let is_alone = self.in_sync_nodes().all(|id| id.node == *node);

        is_alone.then(|| self.plan.as_ref().map(plan_order).unwrap_or_default())
    }

    /// Whether this backup, which was saved in the generation `saved_in`, knows nothing of the generation of `meta`.
    pub(crate) fn is_from_before(&self, meta: &Meta, saved_in: Generation) -> bool {
        let mut claims = self.claims.values().map(|known| &known.claim);

        saved_in < meta.generation || claims.any(|claim| meta.has_forked_from(claim.generation, claim.epoch))
    }

    /// Whether the newest known plan is of a generation before `generation`.
    pub(super) fn has_plan_before(&self, generation: Generation) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.generation < generation)
    }

    /// Whether, as far as `node` knows, the ring may have changed its state after the plan `origin`.
    pub(crate) fn has_run_after(&self, origin: (Generation, u64), node: &NodeName) -> bool {
        // A node that has drained is in no set, but may know of others that were.
        let eligible = self.claims.values().flat_map(|known| &known.claim.eligible);
        let holders = BTreeSet::from_iter(self.in_sync_nodes().chain(eligible).map(|id| &id.node));
        let has_other_holder = holders.contains(node) || holders.len() > 1;

        has_other_holder && self.plan.as_ref().is_some_and(|plan| plan_order(plan) > origin)
    }

    /// Whether the ring has had this node, and has not lost it for good.
    pub(crate) fn expects(&self, node: &NodeName) -> bool {
        self.expected_nodes.contains(node) || self.in_sync_nodes().any(|id| id.node == *node)
    }

    /// Whether `node` is in the partition's in-sync set, and no other node serves the partition.
    pub(crate) fn depends_on(&self, partition: PartitionId, node: &NodeName) -> bool {
        self.claim(partition).is_some_and(|claim| {
            let is_member = claim.replicas.iter().chain([&claim.owner]).any(|id| id.node == *node);
            is_member && claim.holder().is_none_or(|holder| holder.node == *node)
        })
    }

    /// Whether a partition depends on an earlier incarnation of `id`, whose replicas `id` has not claimed yet.
    pub(crate) fn depends_on_predecessor(&self, id: &NodeId) -> bool {
        let is_predecessor = |member: &NodeId| member.node == id.node && member != id;

        self.claims.iter().any(|(partition, known)| {
            let mut members = known.claim.replicas.iter().chain([&known.claim.owner]);
            members.any(is_predecessor) && self.depends_on(*partition, &id.node)
        })
    }

    /// The node whose incarnation has this ID, if it was the last owner of any released partition.
    pub(crate) fn releaser(&self, incarnation: Uuid) -> Option<&NodeId> {
        let released = self.claims.values().map(|known| &known.claim).filter(|claim| claim.holder().is_none());
        released.map(|claim| &claim.owner).find(|owner| owner.incarnation.id == incarnation)
    }

    /// Whether this backup has a claim of `generation` that is missing from the store's `records`, or is outdated
    /// there. If so, the store has lost data.
    pub(crate) fn is_ahead_of(&self, records: Vec<Update>, generation: Generation) -> bool {
        let mut view = View::default();
        for Update { key, revision, record } in records {
            _ = view.apply(key, revision, record);
        }

        self.claims.iter().any(|(partition, KnownClaim { claim, .. })| {
            let is_up_to_date = |stored: &Claim| {
                stored.epoch > claim.epoch || (stored.epoch, &stored.owner) == (claim.epoch, &claim.owner)
            };

            claim.generation == generation
                && !view.claims.get(partition).is_some_and(|seen| is_up_to_date(&seen.record))
        })
    }

    /// Prepares the records for `next`, the next incarnation of `node`, to restore. The claims of earlier incarnations
    /// whose replicas `next` inherits become released, and keep their in-sync sets.
    pub(super) fn for_next_incarnation(mut self, node: &NodeName, next: &Incarnation) -> Self {
        for known in self.claims.values_mut() {
            let owner = &known.claim.owner;
            if owner.node == *node && next.continues(&owner.incarnation) {
                known.claim.state = ClaimState::Released;
                known.owner_was_live = false;
            }
        }

        self
    }
}
