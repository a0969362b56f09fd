//! A decoded view of the bucket's records, read once or kept current by a watch.
//!
//! Changes are ordered per key only, so one key may be slightly more out of date than another.

use std::collections::BTreeMap;

use crate::coord::{
    Claim, Entry, Key, Lease, LeaseState, Member, MemberState, Meta, PlanMember, PlanRecord, Record, Revision,
    RingConfig,
};
use crate::types::{NodeId, NodeName, PartitionCount, PartitionId, SharedSort};

/// The newest records seen.
#[derive(Debug, Clone, Default)]
pub(super) struct BucketView {
    pub(super) meta: Option<Meta>,
    pub(super) plan: Option<PlanRecord>,
    pub(super) members: BTreeMap<NodeName, Member>,
    pub(super) leases: BTreeMap<NodeName, Lease>,
    pub(super) claims: BTreeMap<PartitionId, Claim>,
    /// The decoded `config` record, or its decoding error. `None` if there is no such record.
    pub(super) config: Option<Result<RingConfig, String>>,
    /// The revision of the `config` record, which the next compare-and-set must expect.
    pub(super) config_revision: Revision,
    /// Keys that failed to decode, with the error.
    pub(super) unreadable: BTreeMap<String, String>,
    /// The latest revision applied for each key.
    pub(super) revisions: BTreeMap<String, Revision>,
}

impl BucketView {
    /// Applies an entry. Returns `false` if the entry is not newer than the one already applied, or if this release
    /// does not recognise the key.
    pub(super) fn apply(&mut self, entry: &Entry) -> bool {
        let known_revision = self.revisions.get(&entry.key).copied().unwrap_or(Revision::NONE);
        if entry.revision <= known_revision {
            return false;
        }

        let Some(key) = Key::parse(&entry.key) else { return false };

        self.revisions.insert(entry.key.clone(), entry.revision);
        let Some(value) = &entry.value else {
            self.apply_deletion(&key);
            return true;
        };

        self.unreadable.remove(&entry.key);

        match Record::decode(&key, value) {
            Ok(record) => self.insert_record(key, record, entry.revision),
            Err(error) => {
                self.unreadable.insert(entry.key.clone(), error.to_string());
            }
        }

        true
    }

    fn insert_record(&mut self, key: Key, record: Record, revision: Revision) {
        match (key, record) {
            (_, Record::Meta(meta)) => self.meta = Some(meta),
            (_, Record::Plan(plan)) => self.plan = Some(plan),
            (key, Record::Config(config)) => {
                if let Err(reason) = &config {
                    self.unreadable.insert(key.text(), reason.clone());
                }

                self.config = Some(config);
                self.config_revision = revision;
            }
            (Key::Lease(node), Record::Lease(lease)) => _ = self.leases.insert(node, lease),
            (Key::Member(node), Record::Member(member)) => _ = self.members.insert(node, member),
            (Key::Own(partition), Record::Own(claim)) => _ = self.claims.insert(partition, claim),
            _ => {}
        }
    }

    /// Handles a deleted key. Only operators delete keys, and a missing record does not show that its node or claim has
    /// ended, so the last known record is retained. The exception is `config`: it is forgotten, so that the next
    /// configuration change creates it again.
    fn apply_deletion(&mut self, key: &Key) {
        if *key == Key::Config {
            self.config = None;
            self.config_revision = Revision::NONE;
            self.unreadable.remove(&key.text());
        }
    }

    /// The configuration that the coordinator uses: the latest `config` record, without the fields that this release
    /// does not know, or the plan's configuration if that record is missing or unreadable.
    pub(super) fn effective_config(&self) -> RingConfig {
        match (&self.config, &self.plan) {
            (Some(Ok(config)), _) => config.known(),
            (_, Some(plan)) => plan.config.clone(),
            (_, None) => RingConfig::default(),
        }
    }

    /// The node with an earlier ring's files, because of which the ring serves nothing.
    pub(super) fn rival(&self) -> Option<&NodeName> {
        let generation = self.meta.as_ref()?.generation;
        let config = self.config.as_ref()?.as_ref().ok()?;

        config.succession.of(generation)?.rival.as_ref().map(|rival| &rival.node)
    }

    /// The partition count, or the default if there is no `meta` record.
    pub(super) fn partitions(&self) -> PartitionCount {
        self.meta.as_ref().map_or(PartitionCount::DEFAULT, |meta| meta.partitions)
    }

    /// Names of all nodes with a lease or member record.
    pub(super) fn known_nodes(&self) -> Vec<NodeName> {
        let names: std::collections::BTreeSet<&NodeName> = self.leases.keys().chain(self.members.keys()).collect();
        names.into_iter().cloned().collect()
    }

    /// The incarnation that holds the name's live lease.
    pub(super) fn live_incarnation(&self, node: &NodeName) -> Option<NodeId> {
        let lease = self.leases.get(node).filter(|lease| lease.state == LeaseState::Live)?;
        Some(NodeId { node: node.clone(), incarnation: lease.incarnation })
    }

    /// Live members, oldest first.
    pub(super) fn live_members(&self) -> Vec<PlanMember> {
        let current = self.members.iter().filter(|(node, member)| {
            let is_live = self.live_incarnation(node).is_some_and(|id| id.incarnation == member.incarnation);
            is_live && member.state != MemberState::Left
        });

        let mut live: Vec<PlanMember> = current.map(|(node, member)| PlanMember::announced(node, member)).collect();
        live.shared_sort_by_key(|member| member.since);
        live
    }

    /// The partition's owner, if it holds a live lease and can serve the partition. A claim that was restored after
    /// metadata loss has no live owner until it is claimed again, even if the owner's lease was restored with it.
    pub(super) fn live_owner(&self, partition: PartitionId) -> Option<&NodeId> {
        let claim = self.claims.get(&partition)?;
        let owner = claim.holder()?;
        let is_restored = self.meta.as_ref().is_some_and(|meta| claim.generation < meta.generation);
        let is_gone = self.plan.as_ref().is_some_and(|plan| plan.gone.contains(owner));

        (!is_restored && !is_gone && self.live_incarnation(&owner.node).as_ref() == Some(owner)).then_some(owner)
    }

    /// The owner named by the partition's claim, unless the claim is released.
    pub(super) fn owner(&self, partition: PartitionId) -> Option<&NodeId> {
        self.claims.get(&partition).and_then(Claim::holder)
    }

    /// How many partitions this incarnation owns.
    pub(super) fn owned_count(&self, id: &NodeId) -> usize {
        self.claims.values().filter(|claim| claim.holder() == Some(id)).count()
    }

    /// The planned owner.
    pub(super) fn planned_owner(&self, partition: PartitionId) -> Option<&NodeName> {
        self.plan.as_ref()?.rows.get(partition.index())?.first()
    }

    /// Whether the plan has this incarnation as a member.
    pub(super) fn is_planned(&self, id: &NodeId) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.members.iter().any(|member| member.id == *id))
    }
}
