//! Checks whether a ring has settled, using the store and each node's status.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::coord::mem::MemStore;
use crate::coord::{Claim, ClaimState, Key, PlanRecord, Record, Store};
use crate::node::{PartitionState, Phase, Ring, Status};
use crate::types::{NodeName, PartitionCount, PartitionId};

/// A cache of decoded records, each with its key text and raw value. Most are unchanged between checks.
pub(super) type RecordCache = BTreeMap<Key, (String, Bytes, Record)>;

/// One check of whether the ring has settled.
pub(super) struct SettleCheck<'a> {
    pub(super) store: &'a MemStore,
    pub(super) records: RecordCache,
}

impl SettleCheck<'_> {
    /// Succeeds if every partition is owned and served as planned, the plan lists exactly these nodes, and all of them
    /// agree. Otherwise returns the first unmet condition. The most expensive checks run last.
    pub(super) fn check(&mut self, partitions: PartitionCount, nodes: &[Ring]) -> Result<(), String> {
        self.read(Key::Plan);
        check_names(self.plan()?, nodes)?;
        for partition in partitions.ids() {
            self.read(Key::Own(partition));
        }
        let plan = self.plan()?;
        let mut claims = Vec::with_capacity(usize::from(partitions.get()));
        for partition in partitions.ids() {
            let Some((_, _, Record::Own(claim))) = self.records.get(&Key::Own(partition)) else {
                return Err(format!("partition {partition} never had an owner"));
            };
            check_claim(plan, partition, claim)?;
            claims.push((partition, claim));
        }
        let mut statuses = Vec::with_capacity(nodes.len());
        for node in nodes {
            let status = node.status();
            check_idle(&status)?;
            claims.iter().try_for_each(|(partition, claim)| check_agreement(&status, *partition, claim))?;
            statuses.push(status);
        }
        check_incarnations(plan, &statuses)
    }

    fn plan(&self) -> Result<&PlanRecord, String> {
        match self.records.get(&Key::Plan) {
            Some((_, _, Record::Plan(plan))) => Ok(plan),
            _ => Err("there is no plan yet".to_owned()),
        }
    }

    fn read(&mut self, key: Key) {
        if self.records.get(&key).is_some_and(|(text, value, _)| self.store.value(text).as_ref() == Some(value)) {
            return;
        }
        let text = key.text();
        match self.store.value(&text).and_then(|value| Some((Record::decode(&key, &value).ok()?, value))) {
            Some((record, value)) => drop(self.records.insert(key, (text, value, record))),
            None => drop(self.records.remove(&key)),
        }
    }
}

fn check_idle(node: &Status) -> Result<(), String> {
    if node.phase != Phase::Active {
        let why = node.not_ready.clone().unwrap_or_default();
        return Err(format!("{} is not active but {:?}: {why}", node.node, node.phase));
    }
    if let Some(reason) = &node.not_ready {
        return Err(format!("{} is not ready: {reason}", node.node));
    }
    match node.moves.first() {
        Some(m) => Err(format!("partition {} is moving from {} to {}: {}", m.partition, node.node, m.to, m.step)),
        None => Ok(()),
    }
}

/// Runs first because it is cheap, and because nothing else changes until a dead node is evicted.
fn check_names(plan: &PlanRecord, nodes: &[Ring]) -> Result<(), String> {
    let planned: BTreeSet<&NodeName> = plan.members.iter().map(|member| &member.id.node).collect();
    let running: BTreeSet<&NodeName> = nodes.iter().map(Ring::name).collect();
    if planned == running {
        return Ok(());
    }
    let names = |of: &BTreeSet<&NodeName>| of.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Err(format!("the plan lists {}, but the running nodes are {}", names(&planned), names(&running)))
}

fn check_incarnations(plan: &PlanRecord, nodes: &[Status]) -> Result<(), String> {
    let planned: BTreeMap<_, _> = plan.members.iter().map(|m| (&m.id.node, m.id.incarnation.start)).collect();
    let running: BTreeMap<_, _> = nodes.iter().map(|node| (&node.node, node.start)).collect();
    if planned == running {
        return Ok(());
    }
    let names = |map: &BTreeMap<&crate::types::NodeName, u64>| {
        map.iter().map(|(node, start)| format!("{node} (start {start})")).collect::<Vec<_>>().join(", ")
    };
    Err(format!("the plan lists {}, but the running nodes are {}", names(&planned), names(&running)))
}

fn check_claim(plan: &PlanRecord, partition: PartitionId, claim: &Claim) -> Result<(), String> {
    let Some(wanted) = plan.rows.get(partition.index()).and_then(|row| row.first()) else {
        return Err(format!("the plan has no owner for partition {partition}"));
    };
    let member = plan.members.iter().find(|member| member.id.node == *wanted).map(|member| &member.id);
    match claim.state {
        ClaimState::Held if member == Some(&claim.owner) => Ok(()),
        state => {
            Err(format!("partition {partition} is planned for {wanted}, but its claim is {state:?} by {}", claim.owner))
        }
    }
}

fn check_agreement(node: &Status, partition: PartitionId, claim: &Claim) -> Result<(), String> {
    let known = node.partitions.get(partition.index());
    let same = known.is_some_and(|known| {
        known.owner.as_ref() == Some(&claim.owner.node)
            && known.epoch == claim.epoch
            && known.state == PartitionState::Serving
    });
    if same {
        return Ok(());
    }
    let state = known.map(|known| format!("{:?} at {:?}, epoch {}", known.state, known.owner, known.epoch));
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
