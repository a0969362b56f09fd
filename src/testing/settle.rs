//! Checks whether a ring has settled, using the store and each node's status.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::coord::mem::MemStore;
use crate::coord::{Claim, ClaimState, Key, PlanMember, PlanRecord, Record, Store};
use crate::node::{PartitionState, Phase, Ring, Status};
use crate::types::{NodeName, PartitionCount, PartitionId};

/// A cache of decoded records. Most are unchanged between checks.
pub(super) type RecordCache = BTreeMap<Key, CachedRecord>;

pub(super) struct CachedRecord {
    key_text: String,
    /// The stored value from which `record` was decoded.
    value: Bytes,
    record: Record,
}

/// One check of whether the ring has settled.
pub(super) struct SettleCheck<'a> {
    pub(super) store: &'a MemStore,
    pub(super) records: RecordCache,
}

impl SettleCheck<'_> {
    /// Succeeds if every partition is served and no handoff is due, the plan lists exactly these nodes, and all of them
    /// agree. Otherwise returns the first unmet condition. The most expensive checks run last.
    pub(super) fn check(&mut self, partitions: PartitionCount, nodes: &[Ring]) -> Result<(), String> {
        self.refresh(Key::Plan);
        check_names(self.plan()?, nodes)?;

        for partition in partitions.ids() {
            self.refresh(Key::Own(partition));
        }

        let plan = self.plan()?;
        let backing_off: BTreeSet<_> = nodes.iter().filter(|node| node.is_backing_off()).map(Ring::name).collect();
        let mut claims = Vec::with_capacity(usize::from(partitions.get()));

        for partition in partitions.ids() {
            let Some(CachedRecord { record: Record::Own(claim), .. }) = self.records.get(&Key::Own(partition)) else {
                return Err(format!("partition {partition} never had an owner"));
            };

            let is_declined =
                || nodes.iter().any(|node| *node.name() == claim.owner.node && node.is_declined(partition));
            check_claim(plan, partition, claim, &backing_off, is_declined)?;
            claims.push((partition, claim));
        }

        let mut statuses = Vec::with_capacity(nodes.len());
        for node in nodes {
            let status = node.serving_status();
            check_idle(&status)?;
            claims.iter().try_for_each(|(partition, claim)| check_agreement(&status, *partition, claim))?;
            statuses.push(status);
        }

        check_incarnations(plan, &statuses)
    }

    fn plan(&self) -> Result<&PlanRecord, String> {
        match self.records.get(&Key::Plan) {
            Some(CachedRecord { record: Record::Plan(plan), .. }) => Ok(plan),
            _ => Err("there is no plan yet".to_owned()),
        }
    }

    fn refresh(&mut self, key: Key) {
        if self
            .records
            .get(&key)
            .is_some_and(|cached| self.store.value(&cached.key_text).as_ref() == Some(&cached.value))
        {
            return;
        }

        let key_text = key.text();
        match self.store.value(&key_text).and_then(|value| Some((Record::decode(&key, &value).ok()?, value))) {
            Some((record, value)) => drop(self.records.insert(key, CachedRecord { key_text, value, record })),
            None => drop(self.records.remove(&key)),
        }
    }
}

/// Checks that the node is active and ready, and is handing off no partition.
fn check_idle(node: &Status) -> Result<(), String> {
    if node.phase != Phase::Active {
        let reason = node.not_ready.clone().unwrap_or_default();
        return Err(format!("{} is not active but {:?}: {reason}", node.node, node.phase));
    }

    if let Some(reason) = &node.not_ready {
        return Err(format!("{} is not ready: {reason}", node.node));
    }

    match node.moves.first() {
        Some(handoff) => Err(format!(
            "partition {} is moving from {} to {}: {}",
            handoff.partition, node.node, handoff.to, handoff.step
        )),
        None => Ok(()),
    }
}

/// Checks that the plan lists exactly these nodes. Runs first because it is cheap, and because nothing else changes
/// until a dead node is evicted.
fn check_names(plan: &PlanRecord, nodes: &[Ring]) -> Result<(), String> {
    let planned: BTreeSet<&NodeName> = plan.members.iter().map(|member| &member.id.node).collect();
    let running: BTreeSet<&NodeName> = nodes.iter().map(Ring::name).collect();
    if planned == running {
        return Ok(());
    }

    let names = |nodes: &BTreeSet<&NodeName>| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Err(format!("the plan lists {}, but the running nodes are {}", names(&planned), names(&running)))
}

/// Checks that the plan lists the current incarnation of each node, and not one from before a restart.
fn check_incarnations(plan: &PlanRecord, nodes: &[Status]) -> Result<(), String> {
    let planned: BTreeMap<_, _> =
        plan.members.iter().map(|member| (&member.id.node, member.id.incarnation.start)).collect();
    let running: BTreeMap<_, _> = nodes.iter().map(|node| (&node.node, node.start)).collect();
    if planned == running {
        return Ok(());
    }

    let names = |map: &BTreeMap<&NodeName, u64>| {
        map.iter().map(|(node, start)| format!("{node} (start {start})")).collect::<Vec<_>>().join(", ")
    };

    Err(format!("the plan lists {}, but the running nodes are {}", names(&planned), names(&running)))
}

/// Checks that the planned owner holds the claim. While that node is backing off, or has no room for the
/// partition, another member may hold it.
fn check_claim(
    plan: &PlanRecord,
    partition: PartitionId,
    claim: &Claim,
    backing_off: &BTreeSet<&NodeName>,
    is_declined: impl Fn() -> bool,
) -> Result<(), String> {
    let Some(planned_owner) = plan.rows.get(partition.index()).and_then(|row| row.first()) else {
        return Err(format!("the plan has no owner for partition {partition}"));
    };

    let may_hold = |member: &PlanMember| {
        let may_stay = || backing_off.contains(planned_owner) || (member.id == claim.owner && is_declined());
        member.id.node == *planned_owner || (!member.draining && may_stay())
    };

    match claim.state {
        ClaimState::Held if plan.members.iter().any(|member| member.id == claim.owner && may_hold(member)) => Ok(()),
        state => Err(format!(
            "partition {partition} is planned for {planned_owner}, but its claim is {state:?} by {}",
            claim.owner
        )),
    }
}

fn check_agreement(node: &Status, partition: PartitionId, claim: &Claim) -> Result<(), String> {
    let view = node.partitions.get(partition.index());
    let agrees = view.is_some_and(|view| {
        view.owner.as_ref() == Some(&claim.owner.node)
            && view.epoch == claim.epoch
            && view.state == PartitionState::Serving
    });

    if agrees {
        return Ok(());
    }

    let state = view.map(|view| format!("{:?} at {:?}, epoch {}", view.state, view.owner, view.epoch));
    Err(format!(
        "partition {partition} is owned by {} at epoch {}, but {} sees it as {}",
        claim.owner.node,
        claim.epoch,
        node.node,
        state.unwrap_or_else(|| "unknown".to_owned())
    ))
}

/// Reads a record, if it exists and this version can decode it.
pub(super) async fn record(store: &MemStore, key: Key) -> Option<Record> {
    let entry = store.get(&key.text()).await.ok()??;
    Record::decode(&key, &entry.value?).ok()
}

/// Reads a partition's claim, if it has ever been claimed.
pub(super) async fn claim(store: &MemStore, partition: PartitionId) -> Option<Claim> {
    match record(store, Key::Own(partition)).await? {
        Record::Own(claim) => Some(claim),
        _ => None,
    }
}
