//! Checks that replicas converge at rest: each partition is on the nodes that the plan names, has as many replicas as
//! the configuration and node count allow, and has the same entries on all of them.

use std::sync::Arc;
use std::time::Duration;

use nats_ring::internals::coord::{Claim, ClaimState, Key, PlanRecord, Record, RingConfig, Store};
use nats_ring::types::{Consistency, NodeId, NodeName, PartitionId};

use crate::change_log::expires;
use crate::invariants::{Broken, Judge, ensure};
use crate::run::AT_REST_WITHIN;
use crate::world::World;

const AGREE: &str = "copies agree after the faults";

/// Shows the checker the store's current claims and plan. After a rollback that lost only records that no node had
/// seen, the ring continues without rewriting the remaining ones, or does so only once a lost in-sync set has ended.
/// The checker discards its view on a rollback, so it would otherwise learn of them too late or never.
pub(crate) async fn show_the_store(world: &World) {
    let claims = (0..world.scenario.partitions).map(|n| Key::Own(PartitionId::new(n)));
    for key in claims.chain([Key::Plan]) {
        let entry = world.ring.store().get(&key.text()).await.ok().flatten();
        if let Some(record) = entry.and_then(|entry| Record::decode(&key, &entry.value?).ok()) {
            world.witness.ask(|judge| judge.finds(&key, record));
        }
    }
}

/// Waits until the replicas agree.
pub(crate) async fn copies_agree(world: &Arc<World>) -> Result<(), Broken> {
    if world.scenario.copying.is_none() {
        return Ok(());
    }

    let until = world.witness.now() + AT_REST_WITHIN;
    loop {
        world.witness.broken().map_or(Ok(()), Err)?;
        let wanted = wanted(world).await;
        let known = world.plans_known();

        let disagree = world.witness.ask(|judge| {
            let untold = judge.plans.latest.as_ref().and_then(|plan| untold(plan, wanted.as_ref(), &known));
            untold.or_else(|| disagree(world, judge))
        });

        let Some(how) = disagree else { return Ok(()) };

        ensure(world.witness.now() < until, AGREE, || format!("not within {AT_REST_WITHIN:?}: {how}"))?;
        world.ring.advance(Duration::from_millis(50)).await;
    }
}

/// The operators' configuration in the store, if any.
async fn wanted(world: &World) -> Option<RingConfig> {
    let entry = world.ring.store().get(&Key::Config.text()).await.ok().flatten()?;
    match Record::decode(&Key::Config, &entry.value?) {
        Ok(Record::Config(config)) => config.ok(),
        _ => None,
    }
}

/// Describes an update that a watch has yet to deliver: the configuration to the coordinator, or the plan to a node.
/// Until it arrives, an owner's replica count may differ from that of this plan or the next.
fn untold(plan: &PlanRecord, wanted: Option<&RingConfig>, known: &[u64]) -> Option<String> {
    let version = plan.version;
    let config = &plan.config;
    let told = wanted.is_none_or(|wanted| wanted == config) && known.iter().all(|known| *known == version);

    (!told).then(|| format!("plan {version} is for {config:?}, wanted is {wanted:?}, nodes know plans {known:?}"))
}

/// The strongest consistency level that the planned members can satisfy.
pub(crate) fn strongest(world: &World) -> Option<Consistency> {
    world.scenario.copying?;
    world.witness.ask(|judge| {
        let plan = judge.plans.latest.as_ref()?;
        let factor = plan.config.factor().get();
        let nodes = plan.members.len();

        Consistency::ALL.into_iter().rev().find(|level| level.replicas_needed(factor) <= nodes)
    })
}

/// Describes the first discrepancy, if any.
fn disagree(world: &World, judge: &Judge) -> Option<String> {
    let Some(plan) = &judge.plans.latest else { return Some("there is no plan".to_owned()) };

    for n in 0..world.scenario.partitions {
        let partition = PartitionId::new(n);
        let Some(claim) = judge.claims.claim(partition) else { return Some(format!("partition {n} has no claim")) };
        if let Some(how) = as_planned(plan, partition, claim).or_else(|| same(world, judge, partition, claim)) {
            return Some(how);
        }
    }

    None
}

fn as_planned(plan: &PlanRecord, partition: PartitionId, claim: &Claim) -> Option<String> {
    let row = plan.rows.get(partition.index())?;
    let member =
        |name: &NodeName| plan.members.iter().find(|member| member.id.node == *name).map(|member| member.id.clone());
    let mut planned: Vec<NodeId> = row.iter().filter_map(member).collect();
    let mut recorded = claim.replicas.clone();

    planned.sort();
    recorded.sort();

    let size = plan.config.factor().get().min(plan.members.len());
    let right = claim.state == ClaimState::Held && planned == recorded && recorded.len() == size;
    (!right).then(|| format!("partition {partition} is planned at {row:?}, {size} copies: {claim:?}"))
}

/// Checks that all replicas hold the same entries. An entry may have expired or been evicted on only some of them.
fn same(world: &World, judge: &Judge, partition: PartitionId, claim: &Claim) -> Option<String> {
    let copies = judge.copies.as_ref()?;
    let owner = &claim.owner;
    let others = claim.replicas.iter().filter(|id| **id != claim.owner);
    let others: Vec<&NodeId> = others.collect();

    for (n, key) in world.keys.iter().enumerate().filter(|(n, _)| world.partition_of_key(*n) == partition) {
        let held = copies.held(owner, partition, key);
        for id in &others {
            let other = copies.held(id, partition, key);
            let may_end = n < world.scenario.load.keys && expires(n) || world.scenario.may_evict();
            let ended = may_end && (held.is_none() || other.is_none());
            if other != held && !ended {
                return Some(format!("partition {partition}, key {n}: {owner} has {held:?}, {id} has {other:?}"));
            }
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use nats_ring::types::{Factor, Generation, Incarnation};
    use uuid::Uuid;

    use super::*;

    fn copies(factor: u8) -> RingConfig {
        let mut config = RingConfig::default();
        config.replicas = Factor::new(factor).ok();
        config
    }

    #[test]
    fn a_plan_counts_once_it_matches_the_config_and_every_node_knows_it() {
        let incarnation = Incarnation { start: 1, id: Uuid::from_u128(1) };
        let author = NodeId { node: NodeName::new("n1").unwrap(), incarnation };
        let generation = Generation::new(1);
        let config = copies(1);
        let members = Vec::new();
        let gone = Vec::new();
        let rows = Vec::new();
        let kept = Vec::new();
        let plan =
            PlanRecord { version: 13, author, generation, members, gone, rows, config, kept, resumed_from: None };
        let counts = |factor, known: &[u64]| untold(&plan, Some(&copies(factor)), known).is_none();
        assert!(counts(1, &[13, 13]));
        assert!(!counts(3, &[13, 13]), "who plans has not heard that three are wanted");
        assert!(!counts(1, &[13, 12]), "a node has not heard of the plan");
    }
}
