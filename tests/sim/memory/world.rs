//! The ring of a run: real cache nodes with all their background tasks, and a view of the entries that each holds.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::node::RejoinSettings;
use nats_ring::testing::{BusFaults, TestRing};
use nats_ring::types::OnLoss;
use nats_ring::types::{Factor, RandomSource};
use nats_ring::{NodeName, PartitionId, Ring};
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

use super::scenario::{Scenario, Storage};

const LIMITS: Limits = Limits { max_value_bytes: 4096 };
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than a node takes to ask for permission to drop a replica.
const QUIET_FOR: Duration = Duration::from_millis(1500);
/// Covers the wait for a lost in-sync set, and the backoff of a handoff that failed several times.
const SETTLES_WITHIN: Duration = Duration::from_secs(180);

/// A running process.
pub(super) struct Node {
    pub(super) memory_bytes: u64,
    pub(super) cache: Arc<CacheService>,
    pub(super) ring: Ring,
    _tasks: [AbortOnDropHandle<()>; 2],
}

/// The keys that the owners hold, by partition.
pub(super) type Census = BTreeMap<PartitionId, BTreeSet<usize>>;

pub(super) struct World {
    pub(super) scenario: Scenario,
    pub(super) ring: TestRing,
    pub(super) admin: Admin,
    pub(super) rng: RandomSource,
    pub(super) nodes: RefCell<BTreeMap<String, Node>>,
    /// Every key that is used, and its partition. A key's number is its index.
    pub(super) keys: Vec<(Bytes, PartitionId)>,
    /// The entries that were repaired by processes that have ended.
    repaired_earlier: Cell<u64>,
    names: Cell<usize>,
    _folder: TempDir,
}

impl World {
    pub(super) async fn start(scenario: Scenario, keys: usize) -> Result<Self, String> {
        let folder = tempfile::tempdir().unwrap();
        let keep = (scenario.storage != Storage::None).then(|| folder.path().to_owned());

        let ring = TestRing::builder()
            .seed(scenario.seed)
            .partitions(scenario.partitions)
            .rejoin_settings(RejoinSettings { keep, ..RejoinSettings::default() })
            .keep_every((scenario.storage == Storage::WriteAheadLog).then_some(CHECKPOINT_INTERVAL))
            .store_delay(Duration::from_millis(if scenario.has_bad_network { 60 } else { 1 }))
            .build();

        let first = start_node(&ring, "n0", scenario.memory_bytes).await;
        let store = Arc::new(ring.store().clone());
        let admin = Admin::over("test-ring".parse().unwrap(), store, Arc::new(ring.bus())).await.unwrap();
        admin.set_replicas(Factor::new(scenario.replicas).unwrap()).await.unwrap();
        admin.set_consistency(scenario.consistency).await.unwrap();

        let keys = (0..keys).map(|number| Bytes::from(format!("key-{number:05}")));
        let keys = keys.map(|key| (key.clone(), ring.partition_for(&key))).collect();

        let world = Self {
            rng: RandomSource::seeded(scenario.seed),
            scenario,
            ring,
            admin,
            nodes: RefCell::new(BTreeMap::from([("n0".to_owned(), first)])),
            keys,
            repaired_earlier: Cell::new(0),
            names: Cell::new(1),
            _folder: folder,
        };

        for _ in 1..world.scenario.nodes {
            world.join(world.scenario.memory_bytes).await;
        }

        world.settle().await?;
        Ok(world)
    }

    pub(super) fn disturb_network(&self, is_disturbed: bool) {
        let delay = Duration::from_millis(5);
        let faults = BusFaults { delay, delay_in: delay, loss: 0.005, duplicate: 0.02, ..BusFaults::default() };

        self.ring.set_bus_faults(if is_disturbed { faults } else { BusFaults::default() });
    }

    pub(super) async fn set_on_loss(&self, on_loss: OnLoss) {
        self.admin.set_on_loss(on_loss).await.unwrap();
        self.ring.advance(Duration::from_secs(2)).await;
    }

    pub(super) async fn join(&self, memory_bytes: u64) {
        let number = self.names.replace(self.names.get() + 1);
        self.start_node(&format!("n{number}"), memory_bytes).await;
    }

    pub(super) async fn start_node(&self, name: &str, memory_bytes: u64) {
        let node = start_node(&self.ring, name, memory_bytes).await;
        self.nodes.borrow_mut().insert(name.to_owned(), node);
    }

    pub(super) async fn stop(&self, name: &str) -> Result<(), String> {
        let result = self.ring.leave(name).await;
        self.forget_process(name);

        result.map_err(|error| format!("a drain completes: {name}: {error}"))
    }

    pub(super) async fn crash(&self, name: &str) {
        self.ring.crash(name).await;
        self.forget_process(name);
    }

    fn forget_process(&self, name: &str) {
        let node = self.nodes.borrow_mut().remove(name).unwrap();
        self.repaired_earlier.set(self.repaired_earlier.get() + node.cache.repair_stats().repaired);
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.nodes.borrow().keys().cloned().collect()
    }

    pub(super) fn pick(&self, who: usize) -> String {
        let mut names = self.names();
        names.swap_remove(who % names.len())
    }

    /// A client of one of the running nodes.
    pub(super) fn client(&self, who: usize) -> Option<CacheClient> {
        let nodes = self.nodes.borrow();
        let node = nodes.values().nth(who % nodes.len().max(1))?;

        Some(CacheClient::new(Arc::new(node.ring.clone()), LIMITS))
    }

    pub(super) fn repaired(&self) -> u64 {
        let nodes = self.nodes.borrow();
        self.repaired_earlier.get() + nodes.values().map(|node| node.cache.repair_stats().repaired).sum::<u64>()
    }

    pub(super) async fn wait_until_ready(&self, name: &str) -> Result<(), String> {
        let deadline = self.ring.elapsed() + SETTLES_WITHIN;

        while let Some(reason) = self.ring.node(name).status().not_ready {
            if self.ring.elapsed() > deadline {
                return Err(format!("a node becomes ready: {name}: {reason}"));
            }

            self.ring.advance(POLL_INTERVAL).await;
        }

        Ok(())
    }

    /// Waits until no partition is moving and no replica is being added or dropped.
    pub(super) async fn settle(&self) -> Result<(), String> {
        let deadline = self.ring.elapsed() + SETTLES_WITHIN;
        let mut previous = None;

        loop {
            self.ring.settles_within(SETTLES_WITHIN).await.map_err(|error| format!("the ring settles: {error}"))?;

            let placement = self.placement();
            if placement.is_some() && placement == previous {
                return Ok(());
            }

            if self.ring.elapsed() > deadline {
                return Err("the ring settles: replicas keep changing".to_owned());
            }

            previous = placement;
            self.ring.advance(QUIET_FOR).await;
        }
    }

    /// Each partition's in-sync set, owner first. `None` while any partition lacks a replica or has a learner.
    pub(super) fn placement(&self) -> Option<BTreeMap<PartitionId, Vec<NodeName>>> {
        let mut placement = BTreeMap::new();

        for node in self.nodes.borrow().values() {
            for partition in node.ring.status().partitions {
                if partition.under_replicated || !partition.learners.is_empty() {
                    return None;
                }

                placement.insert(partition.partition, partition.replicas);
            }
        }

        Some(placement)
    }

    /// The value that a node holds, without counting as a read.
    pub(super) fn value_on(&self, name: &str, number: usize) -> Option<Bytes> {
        let (key, partition) = &self.keys[number];
        let (_, value) = self.nodes.borrow().get(name)?.cache.local_entry(*partition, key)?;

        Some(value)
    }

    pub(super) fn is_held(&self, number: usize) -> bool {
        self.names().iter().any(|name| self.value_on(name, number).is_some())
    }

    pub(super) async fn owners(&self) -> BTreeMap<PartitionId, String> {
        let owners = self.ring.owners().await;
        owners.into_iter().map(|(partition, (node, _))| (partition, node.to_string())).collect()
    }

    pub(super) async fn census(&self) -> Census {
        self.census_at(&self.owners().await)
    }

    pub(super) fn census_at(&self, owners: &BTreeMap<PartitionId, String>) -> Census {
        let mut census = Census::new();

        for (number, (_, partition)) in self.keys.iter().enumerate() {
            if owners.get(partition).is_some_and(|owner| self.value_on(owner, number).is_some()) {
                census.entry(*partition).or_default().insert(number);
            }
        }

        census
    }
}

async fn start_node(test_ring: &TestRing, name: &str, memory_bytes: u64) -> Node {
    let node = NodeName::new(name).unwrap();
    let config = CacheConfig { memory_bytes, max_value_bytes: LIMITS.max_value_bytes, node };
    let cache = Arc::new(CacheService::new_in(config, test_ring.clock(), test_ring.process(), test_ring.fork_rng()));
    let ring = test_ring.add_node(name, cache.clone()).await;

    let client = CacheClient::new(Arc::new(ring.clone()), LIMITS);
    let repairing = ring.clone();
    let repair = tokio::spawn(Arc::clone(&cache).run_repair(client, move || repairing.copies_held()));
    let sweeper = tokio::spawn(Arc::clone(&cache).run_sweeper());

    Node { memory_bytes, cache, ring, _tasks: [repair, sweeper].map(AbortOnDropHandle::new) }
}
