//! Anti-entropy: replicas are compared with their owner's entries and repaired.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::rpc::{CallError, Reply};
use nats_ring::testing::TestRing;
use nats_ring::types::{NodeName, PartitionCount};
use nats_ring::{Caller, ErrorCode, Ring, ServiceError, async_trait};

const LIMITS: Limits = Limits { max_value_bytes: 1024 };
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const KEYS: usize = 3000;

struct Fixture {
    ring: TestRing,
    nodes: Vec<(Ring, Arc<CacheService>)>,
    cache: CacheClient,
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("key-{number}"))
}

impl Fixture {
    /// Starts three nodes with anti-entropy running, waits for three replicas per partition, and writes `KEYS` entries.
    async fn new() -> Self {
        let ring = TestRing::builder().partitions(4).build();
        let mut nodes = Vec::new();
        for name in NODES {
            let node = NodeName::new(name).unwrap();
            let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
            let service = Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()));
            let node = ring.add_node(name, Arc::clone(&service) as _).await;
            let cache = CacheClient::new(Arc::new(node.clone()), LIMITS);
            let of = node.clone();

            tokio::spawn(Arc::clone(&service).run_repair(cache, move || of.copies_held()));
            nodes.push((node, service));
        }

        ring.settled().await;

        while !ring.node("node-1").status().partitions.iter().all(|partition| partition.replicas.len() == 3) {
            ring.advance(Duration::from_millis(50)).await;
        }

        let cache = CacheClient::new(Arc::new(nodes[0].0.clone()), LIMITS);
        for number in 0..KEYS {
            cache.set(key(number), Bytes::from(number.to_string()), None).await.unwrap();
        }

        Self { ring, nodes, cache }
    }

    /// Returns each node's local value for `key`.
    fn held(&self, key: &Bytes) -> Vec<Option<Bytes>> {
        let partition = self.ring.partition_for(key);
        self.nodes.iter().map(|(_, service)| service.local_entry(partition, key).map(|(_, value)| value)).collect()
    }

    /// Returns the service of a node that replicates `key` but does not own it.
    fn copy(&self, key: &Bytes) -> &CacheService {
        &self.nodes.iter().find(|(node, _)| !node.owns_key(key)).unwrap().1
    }

    fn repaired(&self) -> u64 {
        self.nodes.iter().map(|(_, service)| service.repair_stats().repaired).sum()
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_value_missing_entry_and_missed_delete_are_repaired_within_a_minute() {
    let world = Fixture::new().await;
    let flipped = key(1);
    let dropped = key(2);
    let deleted = key(3);
    let is_done = world.copy(&flipped).damage(world.ring.partition_for(&flipped), &flipped, Some(b"9"));
    assert!(is_done && world.copy(&dropped).damage(world.ring.partition_for(&dropped), &dropped, None));

    // Simulate a missed delete by removing the entry from every other node.
    let partition = world.ring.partition_for(&deleted);
    for (node, service) in &world.nodes {
        let is_here = std::ptr::eq(&**service, world.copy(&deleted));
        assert!(is_here || service.damage(partition, &deleted, None), "{}", node.name());
    }

    world.ring.advance(Duration::from_secs(60)).await;
    assert_eq!(world.held(&flipped), vec![Some(Bytes::from("1")); 3]);
    assert_eq!(world.held(&dropped), vec![Some(Bytes::from("2")); 3]);
    assert_eq!(world.held(&deleted), vec![None; 3]);
    assert_eq!(world.repaired(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_had_no_write_since_its_full_sync_is_repaired() {
    let ring = TestRing::builder().partitions(1).build();
    let start = async |name: &str| {
        let node = NodeName::new(name).unwrap();
        let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
        let service = Arc::new(CacheService::new(config, ring.clock()));

        (ring.add_node(name, Arc::clone(&service) as _).await, service)
    };

    start("owner").await;
    ring.settled().await;
    let cache = CacheClient::new(ring.caller(), LIMITS);
    for number in 0..10 {
        cache.set(key(number), "1".into(), None).await.unwrap();
    }

    let (node, replica) = start("replica").await;
    ring.advance(Duration::from_secs(5)).await;
    assert!(replica.damage(ring.partition_for(&key(1)), &key(1), None));

    tokio::spawn(Arc::clone(&replica).run_repair(cache, move || node.copies_held()));
    ring.advance(Duration::from_secs(60)).await;
    assert_eq!(replica.repair_stats().repaired, 1);
}

#[tokio::test(start_paused = true)]
async fn replicas_need_no_repair_under_steady_writes() {
    let world = Fixture::new().await;
    for round in 0..250 {
        for number in 0..20 {
            let key = key((round * 20 + number) % KEYS);
            match number {
                0 => drop(world.cache.delete(key).await.unwrap()),
                1 => drop(world.cache.set(key, Bytes::from("7"), Some(Duration::from_secs(3))).await.unwrap()),
                _ => drop(world.cache.increment(key, 1, None).await.unwrap()),
            }
        }

        world.ring.advance(Duration::from_millis(400)).await;
    }

    let compared: u64 = world.nodes.iter().map(|(_, service)| service.repair_stats().compared).sum();
    assert!(compared > KEYS as u64, "{compared}");
    assert_eq!(world.repaired(), 0);
}

/// Owners that let every call time out.
#[derive(Default)]
struct SilentOwners {
    partitions: Option<PartitionCount>,
    calls: AtomicUsize,
    waiting: AtomicUsize,
    waiting_max: AtomicUsize,
}

#[async_trait]
impl Caller for SilentOwners {
    async fn call(&self, _: Bytes, _: &str, _: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let waiting = self.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        self.waiting_max.fetch_max(waiting, Ordering::Relaxed);

        tokio::time::sleep(timeout).await;
        self.waiting.fetch_sub(1, Ordering::Relaxed);

        Err(ServiceError::new(ErrorCode::Unavailable, "no response").into())
    }

    fn partitions(&self) -> Option<PartitionCount> {
        self.partitions
    }
}

#[tokio::test(start_paused = true)]
async fn comparisons_do_not_pile_up_while_the_owners_are_silent() {
    let world = Fixture::new().await;
    let (node, service) = world.nodes.iter().find(|(node, _)| !node.copies_held().is_empty()).unwrap();
    let owners = Arc::new(SilentOwners::default());
    let client = CacheClient::new(Arc::clone(&owners) as _, LIMITS);

    // As many comparisons as a node of a large ring makes.
    let replicas = vec![node.copies_held()[0]; 80];
    tokio::spawn(Arc::clone(service).run_repair(client, move || replicas.clone()));
    world.ring.advance(Duration::from_secs(60)).await;

    assert!(owners.calls.load(Ordering::Relaxed) > 1, "the comparisons go on after a failure");
    assert_eq!(owners.waiting_max.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_round_takes_40_seconds_for_each_1024_partitions() {
    let world = Fixture::new().await;
    let (node, service) = world.nodes.iter().find(|(node, _)| !node.copies_held().is_empty()).unwrap();

    for (partitions, round_seconds) in [(64, 40), (1024, 40), (4096, 160)] {
        let owners = Arc::new(SilentOwners { partitions: PartitionCount::new(partitions), ..SilentOwners::default() });
        let client = CacheClient::new(Arc::clone(&owners) as _, LIMITS);

        // The only replica is compared at the end of the round.
        let replicas = vec![node.copies_held()[0]];
        tokio::spawn(Arc::clone(service).run_repair(client, move || replicas.clone()));
        world.ring.advance(Duration::from_secs(round_seconds - 1)).await;
        assert_eq!(owners.calls.load(Ordering::Relaxed), 0, "{partitions} partitions");

        world.ring.advance(Duration::from_secs(2)).await;
        assert_eq!(owners.calls.load(Ordering::Relaxed), 1, "{partitions} partitions");
    }
}
