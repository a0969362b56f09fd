//! Performs the steps of a scenario, and checks what each of them promises.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use nats_ring::types::OnLoss;
use nats_ring::{NodeName, PartitionId};

use super::invariants::{self, COMPLETE_TAKES_OVER, NO_LOSS_WITH_ROOM, RESTART_KEEPS_ALL, SAFE_MEANS_SAFE, Verdict};
use super::load::Ledger;
use super::scenario::{Fill, Step, Storage, Traffic};
use super::world::{Census, World};

/// A new replica is on disk, and a node has announced that it is complete, within this time.
const RECORDED_WITHIN: Duration = Duration::from_secs(5);
/// An owner asks a node that had no room again within this time.
const DECLINED_RETRY_TIME: Duration = Duration::from_secs(6);
const NODES_MIN: usize = 2;

pub(super) struct Operator<'a> {
    world: &'a World,
    ledger: &'a Ledger,
    /// Whether no owner is evicting. Otherwise the replicas differ, and none of them is complete.
    is_lossless: Cell<bool>,
}

impl<'a> Operator<'a> {
    pub(super) fn new(world: &'a World, ledger: &'a Ledger) -> Self {
        let has_evicted = world.nodes.borrow().values().any(|node| node.cache.stats().evicted > 0);
        let is_lossless = match world.scenario.fill {
            Fill::Percent(_) => !has_evicted,
            Fill::Full | Fill::FullOnce => false,
        };

        Self { world, ledger, is_lossless: Cell::new(is_lossless && world.scenario.traffic != Traffic::Writes) }
    }

    pub(super) async fn perform(&self, step: Step) -> Verdict {
        let world = self.world;
        let owners = world.owners().await;
        let before = world.census_at(&owners);
        let can_spare_node = world.names().len() > NODES_MIN;

        match step {
            Step::Join { memory_bytes } => self.join(memory_bytes, &before, &owners).await?,
            Step::Stop { who } if can_spare_node => self.stop(&world.pick(who), &before, &owners).await?,
            Step::Crash { who } if can_spare_node => self.crash(&world.pick(who), &before).await?,
            Step::Stop { .. } | Step::Crash { .. } => {}
            Step::RollingRestart { memory_bytes } => self.restart_each(memory_bytes, &before).await?,
            Step::RestartRing => self.restart_ring(&before).await?,
            Step::FreezeDuringJoin { who, after, lasts } => self.freeze(&world.pick(who), after, lasts).await?,
        }

        if !self.lost_since(&before).await.is_empty() {
            self.is_lossless.set(false);
        }

        invariants::keeps_memory_limits(world)
    }

    async fn lost_since(&self, before: &Census) -> Census {
        invariants::lost(before, &self.world.census().await, self.ledger)
    }

    /// Writes evict entries by themselves, so a run with writes is exempt.
    async fn keeps(&self, entries: &Census, invariant: &str) -> Verdict {
        if self.world.scenario.traffic == Traffic::Writes {
            return Ok(());
        }

        invariants::none_lost(&self.lost_since(entries).await, entries, invariant)
    }

    async fn join(&self, memory_bytes: u64, before: &Census, owners: &BTreeMap<PartitionId, String>) -> Verdict {
        self.world.join(memory_bytes).await;
        self.world.settle().await?;

        let with_room = invariants::with_room_at_owner(self.world, self.ledger, before, owners).await;
        self.keeps(&with_room, NO_LOSS_WITH_ROOM).await
    }

    async fn stop(&self, name: &str, before: &Census, owners: &BTreeMap<PartitionId, String>) -> Verdict {
        let safety = self.world.admin.safe_to_stop(&NodeName::new(name).unwrap()).await;
        self.world.stop(name).await?;
        self.world.settle().await?;

        if safety.is_ok_and(|safety| safety.safe) {
            self.keeps(before, SAFE_MEANS_SAFE).await?;
        }

        let with_room = invariants::with_room_at_owner(self.world, self.ledger, before, owners).await;
        self.keeps(&with_room, NO_LOSS_WITH_ROOM).await
    }

    async fn restart_each(&self, memory_bytes: u64, before: &Census) -> Verdict {
        let world = self.world;
        let names = world.names();
        let lowest_bytes = world.nodes.borrow().values().map(|node| node.memory_bytes).fold(memory_bytes, u64::min);

        for name in &names {
            world.stop(name).await?;
            world.start_node(name, memory_bytes).await;
            world.wait_until_ready(name).await?;
        }

        world.settle().await?;
        world.ring.advance(DECLINED_RETRY_TIME).await;
        world.settle().await?;
        let after = world.census().await;

        // A partition stays where it is if its planned owner has no room for it.
        let has_room = invariants::any_share_fits(world, self.ledger, &after, names.len(), memory_bytes);
        invariants::is_balanced(world, if has_room { 0 } else { 2 }).await?;

        if invariants::any_share_fits(world, self.ledger, before, names.len() - 1, lowest_bytes) {
            self.keeps(before, NO_LOSS_WITH_ROOM).await?;
        }

        invariants::most_remains(world, before, &after, self.ledger, lowest_bytes)
    }

    async fn restart_ring(&self, before: &Census) -> Verdict {
        let world = self.world;
        let mut stopped =
            Vec::from_iter(world.nodes.borrow().iter().map(|(name, node)| (name.clone(), node.memory_bytes)));

        world.set_on_loss(OnLoss::Wait).await;
        world.ring.advance(RECORDED_WITHIN).await;

        if world.scenario.storage == Storage::WriteAheadLog && world.rng.number().is_multiple_of(2) {
            for (name, _) in &stopped {
                world.crash(name).await;
            }
        } else {
            try_join_all(stopped.iter().map(|(name, _)| world.stop(name))).await?;
        }

        while !stopped.is_empty() {
            let (name, memory_bytes) = stopped.swap_remove(world.rng.number() as usize % stopped.len());
            world.start_node(&name, memory_bytes).await;
            world.ring.advance(Duration::from_secs([0, 0, 1, 8][world.rng.number() as usize % 4])).await;
        }

        world.settle().await?;
        world.set_on_loss(OnLoss::Accept).await;

        if self.is_lossless.get() { self.keeps(before, RESTART_KEEPS_ALL).await } else { Ok(()) }
    }

    async fn crash(&self, name: &str, before: &Census) -> Verdict {
        let world = self.world;
        world.ring.advance(RECORDED_WITHIN).await;

        let placement = world.placement().unwrap_or_default();
        let mut replicated = before.clone();
        replicated.retain(|partition, _| {
            let mut survivors = placement.get(partition).into_iter().flatten().filter(|node| node.as_str() != name);
            survivors.any(|node| self.has_all_its_entries(node.as_str(), before))
        });

        world.crash(name).await;
        world.settle().await?;

        if self.is_lossless.get() { self.keeps(&replicated, COMPLETE_TAKES_OVER).await } else { Ok(()) }
    }

    /// Whether the node has never evicted, and lacks nothing in any of its replicas.
    fn has_all_its_entries(&self, name: &str, census: &Census) -> bool {
        let world = self.world;
        let has_evicted = world.nodes.borrow()[name].cache.stats().evicted > 0;
        let held = world.ring.node(name).copies_held();
        let mut keys = held.iter().filter_map(|partition| census.get(partition)).flatten();

        !has_evicted
            && keys.all(|key| self.ledger.deleted.borrow().contains(key) || world.value_on(name, *key).is_some())
    }

    async fn freeze(&self, name: &str, after: Duration, lasts: Duration) -> Verdict {
        let world = self.world;
        world.join(world.scenario.memory_bytes).await;
        world.ring.advance(after).await;

        world.ring.pause(name);
        world.ring.advance(lasts).await;
        world.ring.resume(name);

        world.ring.advance(Duration::from_secs(3)).await;
        world.settle().await
    }
}
