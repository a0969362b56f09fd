//! The node's local view of the store: the newest record seen for each key.
//!
//! Built from watch snapshots and changes. Updates are ordered within a key but not across keys, and a key's absence
//! from the view proves nothing. Decisions based on the view must therefore be committed by compare-and-set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::coord::{
    Claim, Key, Lease, LeaseState, Member, MemberFacts, MemberMemory, PlanRecord, Record, Revision, RingConfig, Update,
};
use crate::types::guard::{self, Guard};
use crate::types::{CollectByInsertion, Epoch, Generation, Incarnation, NodeId, NodeName, PartitionId, Version};

/// A record and the revision it was seen at.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) struct Revisioned<T> {
    /// The store revision of the write.
    pub(crate) revision: Revision,
    /// The record's contents.
    pub(crate) record: T,
}

/// The newest records seen.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct View {
    /// The plan, if seen.
    pub(crate) plan: Option<Revisioned<PlanRecord>>,
    /// The plan's members indexed by name, because they are looked up for every partition.
    planned: BTreeMap<NodeName, NodeId>,
    /// The greatest `since` in any plan seen of the plan's generation. It outlasts the removal of that member.
    pub(crate) youngest_planned: Option<Revision>,
    /// Whether all of the plan's members replicate.
    pub(crate) all_replicate: bool,
    /// The newest well-formed `config`.
    pub(crate) config: Option<Revisioned<RingConfig>>,
    /// The revision of the newest `config`, with its parse error if it is malformed.
    config_seen: Option<Revisioned<Option<String>>>,
    /// By name.
    pub(crate) members: BTreeMap<NodeName, Revisioned<Member>>,
    /// By name; only those in the scope of the lease watch.
    pub(crate) leases: BTreeMap<NodeName, Revisioned<Lease>>,
    /// By partition.
    pub(crate) claims: BTreeMap<PartitionId, Revisioned<Claim>>,
    /// The generation and epoch of each claim that a write of an earlier generation has replaced. Such a write was sent
    /// before a rollback, and found the revision that it expected again.
    pub(crate) overwritten: BTreeMap<PartitionId, (Generation, Epoch)>,
    /// Incremented whenever a claim changes.
    pub(crate) claims_version: u64,
    /// The incarnations that claims refer to.
    claim_refs: BTreeMap<NodeId, ClaimRefCounts>,
    /// How many claims have an in-sync set of each size.
    set_sizes: BTreeMap<usize, usize>,
    /// The partitions whose in-sync sets are empty, or have a member that is not live in the plan.
    impaired: BTreeSet<PartitionId>,
    /// Incremented whenever the plan, a member's record or the holder of a lease changes.
    pub(crate) membership_version: u64,
}

/// How many claims refer to an incarnation, by role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct ClaimRefCounts {
    as_holder: usize,
    as_replica: usize,
    /// In the in-sync set of a released claim.
    as_released_replica: usize,
    as_eligible: usize,
}

fn insert_if_newer<K: Ord, T>(map: &mut BTreeMap<K, Revisioned<T>>, key: K, seen: Revisioned<T>) -> bool {
    if map.get(&key).is_some_and(|known| known.revision >= seen.revision) {
        return false;
    }

    map.insert(key, seen);
    true
}

impl View {
    /// Applies one record. Returns `false` if this or a newer revision of the key is already known. Revisions never go
    /// backwards here: a rollback starts a new generation, with a new view.
    pub(crate) fn apply(&mut self, key: Key, revision: Revision, record: Record) -> bool {
        match (key, record) {
            (Key::Plan, Record::Plan(record)) => {
                let newer = self.plan.as_ref().is_none_or(|known| known.revision < revision);
                if newer {
                    let members = record.members.iter().map(|member| (member.id.node.clone(), member.id.clone()));
                    self.planned = members.collect_by_insertion();
                    self.all_replicate = record.members.iter().all(|member| member.replicates);

                    let is_same_generation =
                        self.plan.as_ref().is_some_and(|known| known.record.generation == record.generation);
                    let earlier = if is_same_generation { self.youngest_planned } else { None };
                    self.youngest_planned = record.members.iter().map(|member| member.since).chain(earlier).max();
                    self.plan = Some(Revisioned { revision, record });
                    self.membership_version += 1;

                    let impaired = self.claims.iter().filter(|(_, seen)| self.is_impaired(&seen.record));
                    self.impaired = impaired.map(|(partition, _)| *partition).collect_by_insertion();
                }

                newer
            }
            (Key::Config, Record::Config(parsed)) => {
                let newer = self.config_seen.as_ref().is_none_or(|known| known.revision < revision);
                if newer {
                    self.config_seen = Some(Revisioned { revision, record: parsed.as_ref().err().cloned() });
                    self.config = parsed.ok().map(|record| Revisioned { revision, record }).or(self.config.take());
                }

                newer
            }
            (Key::Member(node), Record::Member(record)) => {
                let newer = insert_if_newer(&mut self.members, node, Revisioned { revision, record });

                if newer {
                    self.membership_version += 1;
                }

                newer
            }
            (Key::Lease(node), Record::Lease(record)) => {
                if self.lease_duration(&node, record.incarnation).is_none() {
                    self.membership_version += 1;
                }

                insert_if_newer(&mut self.leases, node, Revisioned { revision, record })
            }
            (Key::Own(partition), Record::Own(record)) => self.apply_claim(partition, revision, record),
            _ => false,
        }
    }

    /// Like `apply`, for a claim.
    pub(crate) fn apply_claim(&mut self, partition: PartitionId, revision: Revision, record: Claim) -> bool {
        if self.claims.get(&partition).is_some_and(|known| known.revision >= revision) {
            return false;
        }

        self.impaired.remove(&partition);
        self.impaired.extend(self.is_impaired(&record).then_some(partition));

        self.update_claim_refs(&record, |count| *count += 1);
        let generation = record.generation;

        if let Some(replaced) = self.claims.insert(partition, Revisioned { revision, record }) {
            if generation < replaced.record.generation {
                self.overwritten.insert(partition, (replaced.record.generation, replaced.record.epoch));
            }

            self.update_claim_refs(&replaced.record, |count| *count -= 1);

            let claim = &replaced.record;
            for id in claim.replicas.iter().chain(claim.holder()).chain(&claim.eligible) {
                if self.claim_refs.get(id) == Some(&ClaimRefCounts::default()) {
                    self.claim_refs.remove(id);
                }
            }
        }

        self.claims_version += 1;
        true
    }

    /// The nodes outside the partition's in-sync set that have every acknowledged write.
    pub(crate) fn eligible(&self, partition: PartitionId) -> &[NodeId] {
        let Some(claim) = self.claims.get(&partition).map(|seen| &seen.record) else { return &[] };
        let is_restored = self.plan.as_ref().is_some_and(|plan| claim.generation < plan.record.generation);
        let is_forgotten = |id: &NodeId| self.members.get(&id.node).is_some_and(|seen| seen.record.is_forgotten());

        // A restored claim's members may have acknowledged more since, and only an operator can give that up.
        let is_given_up = || !claim.replicas.is_empty() && claim.replicas.iter().all(is_forgotten);

        if is_restored && !is_given_up() {
            return &[];
        }

        &claim.eligible
    }

    /// The members of the partition's in-sync set, then its eligible nodes.
    pub(crate) fn listed(&self, partition: PartitionId) -> impl Iterator<Item = &NodeId> {
        let members = self.claims.get(&partition).into_iter().flat_map(|seen| &seen.record.replicas);
        members.chain(self.eligible(partition))
    }

    /// The version of the partition's last write, if its last owner has recorded it.
    pub(crate) fn last_write(&self, partition: PartitionId) -> Option<Version> {
        self.claims.get(&partition)?.record.last_write
    }

    fn update_claim_refs(&mut self, claim: &Claim, change: impl Fn(&mut usize)) {
        for id in &claim.eligible {
            change(&mut self.claim_refs.entry(id.clone()).or_default().as_eligible);
        }

        change(self.set_sizes.entry(claim.replicas.len()).or_default());
        self.set_sizes.retain(|_, count| *count > 0);

        let released = claim.holder().is_none();
        for id in &claim.replicas {
            let counts = self.claim_refs.entry(id.clone()).or_default();
            change(if released { &mut counts.as_released_replica } else { &mut counts.as_replica });
        }

        if let Some(id) = claim.holder() {
            change(&mut self.claim_refs.entry(id.clone()).or_default().as_holder);
        }
    }

    /// The incarnations that any claim names: as owner, in its in-sync set or as eligible.
    pub(crate) fn named(&self) -> impl Iterator<Item = &NodeId> {
        self.claim_refs.keys()
    }

    /// How many in-sync sets have at least `wanted` members that are in the plan.
    pub(crate) fn sets_with_planned_members(&self, wanted: usize) -> usize {
        let large_enough: usize = self.set_sizes.range(wanted..).map(|(_, count)| count).sum();
        let impaired = self.impaired_claims().map(|(_, claim)| &claim.replicas).filter(|set| set.len() >= wanted);

        large_enough - impaired.filter(|set| set.iter().filter(|id| self.is_planned(id)).count() < wanted).count()
    }

    fn is_impaired(&self, claim: &Claim) -> bool {
        claim.replicas.is_empty() || !claim.replicas.iter().all(|id| self.is_live_target(id))
    }

    pub(crate) fn impaired_claims(&self) -> impl Iterator<Item = (PartitionId, &Claim)> {
        self.impaired.iter().filter_map(|partition| Some((*partition, &self.claims.get(partition)?.record)))
    }

    /// How many held claims name each incarnation as the owner.
    pub(crate) fn held_by(&self) -> impl Iterator<Item = (&NodeId, usize)> {
        self.claim_refs.iter().map(|(id, counts)| (id, counts.as_holder))
    }

    /// How many held claims have `id` in their in-sync set.
    pub(crate) fn listed_count(&self, id: &NodeId) -> usize {
        self.claim_refs.get(id).map_or(0, |counts| counts.as_replica)
    }

    /// Whether `id` owns a held claim.
    pub(crate) fn is_holder(&self, id: &NodeId) -> bool {
        self.claim_refs.get(id).is_some_and(|counts| counts.as_holder > 0)
    }

    /// Whether `id` is in the in-sync set of a held claim.
    pub(crate) fn is_listed(&self, id: &NodeId) -> bool {
        self.listed_count(id) > 0
    }

    /// Drops watched live leases that are missing from a complete snapshot. They were deleted manually or expired, so
    /// nothing is known of their holders any more. Leases seen to have ended are retained.
    pub(crate) fn forget_missing_leases(&mut self, snapshot: &[Update], watched: impl Fn(&NodeName) -> bool) {
        let present: BTreeSet<&NodeName> = snapshot
            .iter()
            .filter_map(|update| if let Key::Lease(node) = &update.key { Some(node) } else { None })
            .collect();

        self.membership_version += 1;
        self.leases
            .retain(|node, seen| present.contains(node) || !watched(node) || seen.record.state != LeaseState::Live);
    }

    /// The parse error of the newest `config`, if it is malformed.
    pub(crate) fn config_error(&self) -> Option<&str> {
        self.config_seen.as_ref()?.record.as_deref()
    }

    /// The newest well-formed `config`. If none has been seen, falls back to the plan's, because a key's absence from
    /// the view proves nothing.
    pub(crate) fn config_in_force(&self) -> RingConfig {
        // `known` drops the fields that this version does not recognise.
        let parsed = self.config.as_ref().map(|seen| seen.record.known());
        parsed.or_else(|| self.plan.as_ref().map(|plan| plan.record.config.clone())).unwrap_or_default()
    }

    /// Whether the leases seen prove that this incarnation will never act again: it was evicted, it left, or a later
    /// incarnation took its name. A name is only taken after its lease was seen to run out.
    pub(crate) fn is_gone(&self, id: &NodeId) -> bool {
        self.has_ended(&id.node, id.incarnation)
    }

    /// Like `is_gone`, for a separate name and incarnation.
    pub(crate) fn has_ended(&self, node: &NodeName, incarnation: Incarnation) -> bool {
        // An unseen lease proves nothing: the result is `false`, unless a test disables the guard.
        let Some(seen) = self.leases.get(node) else { return !guard::holds(Guard::AbsentLease) };

        let lease = &seen.record;
        if lease.incarnation == incarnation {
            lease.state != LeaseState::Live
        } else {
            // A lease of an earlier incarnation only means that this view is stale.
            lease.incarnation.start >= incarnation.start
        }
    }

    /// The owner a claim names, while it is held.
    pub(crate) fn holder(&self, partition: PartitionId) -> Option<&NodeId> {
        self.claims.get(&partition).and_then(|seen| seen.record.holder())
    }

    /// The planned owner of a partition.
    pub(crate) fn planned_owner(&self, partition: PartitionId) -> Option<&NodeName> {
        self.plan.as_ref()?.record.rows.get(partition.index())?.first()
    }

    pub(crate) fn remove_member(&mut self, node: &NodeName) {
        self.members.remove(node);
        self.membership_version += 1;
    }

    /// The facts that the node has last announced, in any incarnation.
    pub(crate) fn facts_of(&self, node: &NodeName) -> Option<&MemberFacts> {
        self.members.get(node).map(|seen| &seen.record.facts)
    }

    /// Whether the node has announced `MemberFacts::recovers_disks`.
    pub(crate) fn has_disk_recovery(&self, node: &NodeName) -> bool {
        self.facts_of(node).is_some_and(|facts| facts.recovers_disks)
    }

    /// The memory that the node has last announced, in any incarnation.
    pub(crate) fn memory_of(&self, node: &NodeName) -> MemberMemory {
        self.facts_of(node).map(|facts| facts.memory).unwrap_or_default()
    }

    /// A plan member by name.
    pub(crate) fn plan_member(&self, node: &NodeName) -> Option<&NodeId> {
        self.planned.get(node)
    }

    /// Whether this incarnation is a member of the plan.
    pub(crate) fn is_planned(&self, id: &NodeId) -> bool {
        self.plan_member(&id.node) == Some(id)
    }

    /// Whether this incarnation is a member of the plan and is not listed there as gone (dead).
    pub(crate) fn is_live_target(&self, id: &NodeId) -> bool {
        self.is_planned(id) && !self.plan_says_gone(id)
    }

    /// The incarnation that the plan names as the partition's owner, if it is a member of the plan.
    pub(crate) fn planned_owner_id(&self, partition: PartitionId) -> Option<NodeId> {
        let name = self.planned_owner(partition)?;
        self.plan_member(name).cloned()
    }

    /// Whether the lease seen for `node` is live and belongs to this incarnation.
    pub(crate) fn holds_lease(&self, node: &NodeName, incarnation: Incarnation) -> bool {
        let lease = self.leases.get(node).map(|seen| &seen.record);
        lease.is_some_and(|lease| lease.state == LeaseState::Live && lease.incarnation == incarnation)
    }

    /// The duration of this incarnation's lease, if that lease has been seen.
    pub(crate) fn lease_duration(&self, node: &NodeName, incarnation: Incarnation) -> Option<Duration> {
        let seen = self.leases.get(node).filter(|seen| seen.record.incarnation == incarnation)?;
        Some(Duration::from_millis(seen.record.lease_ms))
    }

    /// Like `lease_duration`, but also for a lease that was never seen, unless its holder ran a release before 0.4.
    pub(crate) fn declared_lease(&self, id: &NodeId) -> Option<Duration> {
        self.lease_duration(&id.node, id.incarnation).or_else(|| id.incarnation.lease())
    }

    /// The plan member that has this incarnation's replicas: the incarnation itself, or a later one that retained its
    /// data.
    pub(crate) fn successor(&self, id: &NodeId) -> Option<&NodeId> {
        self.plan_member(&id.node).filter(|member| member.incarnation.continues(&id.incarnation))
    }

    /// Whether the plan lists this incarnation as gone: dead, but still named in claims.
    pub(crate) fn plan_says_gone(&self, id: &NodeId) -> bool {
        // Matches by name alone only if a test disables the guard.
        let same = |gone: &NodeId| gone == id || (!guard::holds(Guard::GoneByIncarnation) && gone.node == id.node);
        self.plan.as_ref().is_some_and(|plan| plan.record.gone.iter().any(same))
    }
}
