//! Eviction in a ring of full nodes: replicas keep what their owners need.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::testing::TestRing;
use nats_ring::types::{NodeName, ReadFrom};

const LIMITS: Limits = Limits { max_value_bytes: 64 * 1024 };
/// Room for about 900 entries.
const MEMORY_BYTES: u64 = 1 << 20;
const HOT_KEYS: usize = 300;

struct Fixture {
    ring: TestRing,
    /// The services of `node-1`, `node-2` and so on.
    services: Vec<Arc<CacheService>>,
    cache: CacheClient,
}

fn key(prefix: &str, number: usize) -> Bytes {
    Bytes::from(format!("{prefix}-{number}"))
}

impl Fixture {
    /// Starts three nodes with these memory limits, and waits until each holds every partition.
    async fn new(memory_bytes: [u64; 3]) -> Self {
        Self::in_ring(TestRing::builder().partitions(6).build(), memory_bytes).await
    }

    async fn in_ring(ring: TestRing, memory_bytes: [u64; 3]) -> Self {
        let mut services = Vec::new();
        for (name, memory_bytes) in ["node-1", "node-2", "node-3"].into_iter().zip(memory_bytes) {
            let node = NodeName::new(name).unwrap();
            let config = CacheConfig { memory_bytes, max_value_bytes: LIMITS.max_value_bytes, node };
            let service = Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()));
            let node = ring.add_node(name, Arc::clone(&service) as _).await;
            let cache = CacheClient::new(Arc::new(node.clone()), LIMITS);

            tokio::spawn(Arc::clone(&service).run_sweeper());
            tokio::spawn(Arc::clone(&service).run_repair(cache, move || node.copies_held()));
            services.push(service);
        }

        ring.settled().await;

        while !ring.node("node-1").status().partitions.iter().all(|partition| partition.replicas.len() == 3) {
            assert!(ring.elapsed() < Duration::from_secs(120), "the replicas are not in sync");
            ring.advance(Duration::from_millis(50)).await;
        }

        let cache = CacheClient::new(Arc::new(ring.node("node-2")), LIMITS);
        Self { ring, services, cache }
    }

    async fn write(&self, keys: impl IntoIterator<Item = Bytes>, ttl: Option<Duration>) {
        let value = Bytes::from(format!("\"{}\"", "v".repeat(1000)));
        for key in keys {
            self.cache.set(key, value.clone(), ttl).await.unwrap();
        }
    }

    /// Reads the keys and returns the number of misses.
    async fn misses(&self, keys: &[Bytes]) -> usize {
        let mut misses = 0;
        for key in keys {
            misses += usize::from(self.cache.get(key.clone()).await.unwrap().found.is_none());
        }

        misses
    }

    /// Reads the hot keys again and again while other writes fill the nodes, and returns those keys.
    async fn fill_while_reading(&self) -> Vec<Bytes> {
        let hot: Vec<_> = (0..HOT_KEYS).map(|number| key("hot", number)).collect();
        self.write(hot.clone(), None).await;

        for round in 0..4 {
            assert_eq!(self.misses(&hot).await, 0);
            self.write((0..300).map(|number| key("cold", round * 300 + number)), None).await;
            self.ring.advance(Duration::from_secs(2)).await;
        }

        assert!(self.services.iter().all(|service| service.stats().evicted > HOT_KEYS as u64));
        hot
    }

    /// The keys `<prefix>-0`, `<prefix>-1` and so on that `node-1` owns.
    fn owned_by_first(&self, prefix: &str, count: usize) -> Vec<Bytes> {
        let node = self.ring.node("node-1");
        (0..).map(|number| key(prefix, number)).filter(|key| node.owns_key(key)).take(count).collect()
    }

    /// The number of these keys that `node-2` holds.
    fn held_by_second(&self, keys: &[Bytes]) -> usize {
        keys.iter().filter(|key| self.services[1].local_entry(self.ring.partition_for(key), key).is_some()).count()
    }
}

#[tokio::test(start_paused = true)]
async fn hot_keys_survive_the_drain_of_a_full_node() {
    let world = Fixture::new([MEMORY_BYTES; 3]).await;
    let hot = world.fill_while_reading().await;
    world.ring.leave("node-1").await.unwrap();
    world.ring.settled().await;
    assert_eq!(world.misses(&hot).await, 0);
}

#[tokio::test(start_paused = true)]
async fn hot_keys_survive_the_crash_of_a_full_node() {
    let world = Fixture::new([MEMORY_BYTES; 3]).await;
    let hot = world.fill_while_reading().await;
    world.ring.crash("node-1").await;
    world.ring.settled().await;
    assert_eq!(world.misses(&hot).await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_owner_keeps_the_keys_that_are_read_only_at_a_replica() {
    let world = Fixture::new([MEMORY_BYTES; 3]).await;
    let hot = world.owned_by_first("hot", 100);
    world.write(hot.clone(), None).await;

    let replica = world.cache.clone().with_reads_from(ReadFrom::Nearest);
    for round in 0..40 {
        for key in &hot {
            assert_eq!(replica.read(key.clone()).await.unwrap().0.node.as_str(), "node-2");
        }

        world.ring.advance(Duration::from_millis(200)).await;
        world.write((0..50).map(|number| key("cold", round * 50 + number)), None).await;
    }

    assert!(world.services[0].stats().evicted > 1000);
    assert_eq!(world.misses(&hot).await, 0);
}

#[tokio::test(start_paused = true)]
async fn keys_that_became_hot_just_before_the_drain_of_a_full_node_survive_it() {
    let world = Fixture::new([MEMORY_BYTES; 3]).await;
    world.write((0..1000).map(|number| key("old", number)), None).await;
    world.ring.advance(Duration::from_secs(3)).await;

    let late = world.owned_by_first("late", 40);
    world.write(late.clone(), None).await;
    assert_eq!(world.misses(&late).await, 0);

    world.write((0..900).map(|number| key("cold", number)), None).await;
    world.ring.leave("node-1").await.unwrap();
    world.ring.settled().await;
    assert_eq!(world.misses(&late).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_drain_keeps_entries_that_the_replicas_had_evicted_before_their_first_read() {
    let world = Fixture::new([16 * MEMORY_BYTES, MEMORY_BYTES, MEMORY_BYTES]).await;
    let early = world.owned_by_first("early", 50);
    world.write(early.clone(), None).await;
    world.write((0..1500).map(|number| key("cold", number)), None).await;
    world.ring.advance(Duration::from_secs(3)).await;
    assert_eq!(world.held_by_second(&early), 0);

    let version = world.cache.get(early[0].clone()).await.unwrap().found.unwrap().version;
    assert_eq!(world.misses(&early).await, 0);

    world.ring.leave("node-1").await.unwrap();
    world.ring.settled().await;
    assert_eq!(world.misses(&early).await, 0);
    assert_eq!(world.cache.get(early[0].clone()).await.unwrap().found.unwrap().version, version);
}

#[tokio::test(start_paused = true)]
async fn a_small_replica_fetches_evicted_entries_once_they_are_read() {
    let world = Fixture::new([16 * MEMORY_BYTES, MEMORY_BYTES, MEMORY_BYTES]).await;
    let early = world.owned_by_first("early", 50);
    world.write(early.clone(), None).await;
    world.write((0..1500).map(|number| key("cold", number)), None).await;
    world.ring.advance(Duration::from_secs(2)).await;
    assert_eq!(world.held_by_second(&early), 0);
    assert_eq!(world.misses(&early).await, 0);

    world.ring.advance(Duration::from_secs(2)).await;
    assert_eq!(world.held_by_second(&early), early.len());
}

#[tokio::test(start_paused = true)]
async fn a_drain_keeps_unread_entries_that_the_successor_has_room_for_again() {
    let world = Fixture::new([16 * MEMORY_BYTES, MEMORY_BYTES, MEMORY_BYTES]).await;
    let early = world.owned_by_first("early", 50);
    world.write(early.clone(), None).await;
    world.write((0..1500).map(|number| key("cold", number)), Some(Duration::from_secs(10))).await;
    world.ring.advance(Duration::from_secs(1)).await;
    assert_eq!(world.held_by_second(&early), 0);

    // The cold entries expire well before the replicas have all been compared with their owners.
    world.ring.advance(Duration::from_secs(14)).await;
    world.ring.leave("node-1").await.unwrap();
    world.ring.settled().await;
    assert_eq!(world.misses(&early).await, 0);
    assert!(world.services.iter().all(|service| service.repair_stats().repaired == 0), "an eviction is no damage");
}

#[derive(Default)]
struct Calls(AtomicUsize);

impl Observer for Calls {
    fn saw(&self, _: Duration, what: &Observed<'_>) {
        if matches!(what, Observed::Published { message, .. } if message.subject.ends_with(".call")) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_replicas_of_an_idle_and_nearly_full_cache_rarely_poll_for_reads() {
    const REPLICAS: usize = 12;
    const SECONDS: usize = 30;

    let calls = Arc::new(Calls::default());
    let ring = TestRing::builder().partitions(6).observer(calls.clone()).build();
    let world = Fixture::in_ring(ring, [16 * MEMORY_BYTES; 3]).await;

    let value = Bytes::from(format!("\"{}\"", "v".repeat(50_000)));
    for number in 0..260 {
        world.cache.set(key("large", number), value.clone(), None).await.unwrap();
        world.ring.advance(Duration::from_millis(10)).await;
    }

    calls.0.store(0, Ordering::Relaxed);
    world.ring.advance(Duration::from_secs(SECONDS as u64)).await;

    let per_replica = calls.0.load(Ordering::Relaxed) / REPLICAS;
    assert!(world.services.iter().all(|service| service.stats().evicted == 0));
    assert!((SECONDS / 10..SECONDS / 3).contains(&per_replica), "{per_replica}");
}
