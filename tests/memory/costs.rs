//! Machine-independent costs: NATS messages per request, and compare-and-sets per move and per join. For allocations,
//! see `tests/allocations.rs`.
//!
//! The counts are exact. Update one only for a change that is meant to alter it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use nats_ring::Ring;
use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, ContentType, Limits, NewEntry};
use nats_ring::internals::coord::Store;
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, NodeName, PartitionId, RingName};

const LIMITS: Limits = Limits { max_value_bytes: 1024 };
const PARTITIONS: u16 = 12;
/// Long enough for any messages that follow a response to be sent.
const AFTERWARDS: Duration = Duration::from_millis(50);

type Counts = BTreeMap<String, usize>;

/// Counts messages by the last token of their subject (`answer` for an inbox, `probe` for a link probe), and bucket
/// writes by key. Heartbeats are excluded because their number depends on elapsed time.
#[derive(Default)]
struct Counter(Mutex<(Counts, Counts)>);

impl Counter {
    /// Returns and resets the message counts.
    fn messages(&self) -> Counts {
        std::mem::take(&mut self.0.lock().unwrap().0)
    }

    /// Returns and resets the compare-and-set counts.
    fn writes(&self) -> Counts {
        std::mem::take(&mut self.0.lock().unwrap().1)
    }
}

impl Observer for Counter {
    fn saw(&self, _: Duration, what: &Observed<'_>) {
        let (messages, writes) = &mut *self.0.lock().unwrap();
        match what {
            Observed::Published { message, .. } => {
                let last = message.subject.rsplit('.').next().unwrap();
                let name = match last.parse::<u64>() {
                    Ok(_) => "answer",
                    Err(_) if message.payload.windows(6).any(|part| part == b"$probe") => "probe",
                    Err(_) => last,
                };

                *messages.entry(name.to_owned()).or_default() += 1;
            }
            Observed::Sent(write) if !write.heartbeat => *writes.entry(write.key.clone()).or_default() += 1,
            _ => {}
        }
    }
}

fn counts<const N: usize>(expected: [(&str, usize); N]) -> Counts {
    expected.into_iter().map(|(name, count)| (name.to_owned(), count)).collect()
}

async fn start(ring: &TestRing, number: usize) -> Ring {
    let node = NodeName::new(format!("node-{number}")).unwrap();
    let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes: LIMITS.max_value_bytes, node: node.clone() };
    let cache = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());

    ring.add_node(node.as_str(), Arc::new(cache)).await
}

async fn join(ring: &TestRing, number: usize) -> Ring {
    let node = start(ring, number).await;

    ring.settled().await;
    node
}

async fn ring_of(nodes: usize) -> (TestRing, Arc<Counter>, Ring) {
    let counter = Arc::new(Counter::default());
    let ring = TestRing::builder().partitions(PARTITIONS).observer(counter.clone()).build();
    let first = join(&ring, 1).await;

    for number in 2..=nodes {
        join(&ring, number).await;
    }

    ring.advance(Duration::from_secs(1)).await;
    let _ = (counter.messages(), counter.writes());
    (ring, counter, first)
}

/// Returns a key that `node` owns and a key that another node owns.
fn keys(node: &Ring) -> [String; 2] {
    [true, false].map(|own| (0..).map(|n| format!("key-{n}")).find(|key| node.owns_key(key) == own).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_read_takes_no_message_at_its_owner_and_two_through_another_node() {
    let (ring, counter, node) = ring_of(3).await;
    let cache = CacheClient::new(Arc::new(node.clone()), LIMITS);
    let [own, far] = keys(&node);

    for (key, expected) in [(own, counts([])), (far, counts([("call", 1), ("answer", 1)]))] {
        cache.get(key.clone().into()).await.unwrap();
        ring.advance(AFTERWARDS).await;
        assert_eq!(counter.messages(), expected, "messages of a get of {key}");
    }
}

#[tokio::test(start_paused = true)]
async fn near_cache_hit_takes_no_message_and_a_refresh_two_per_remote_owner() {
    let (ring, counter, node) = ring_of(3).await;
    let cache = CacheClient::new(Arc::new(node.clone()), LIMITS);
    let near = (1 << 20, Duration::from_secs(1));
    let cache = cache.with_near_cache_in(near, ring.clock(), ring.process());
    let far: Vec<Bytes> =
        (0..100).map(|n| format!("key-{n}").into()).filter(|key: &Bytes| !node.owns_key(key)).collect();

    for _ in 0..2 {
        for key in &far {
            cache.get(key.clone()).await.unwrap();
        }

        ring.advance(Duration::from_millis(300)).await;
    }

    let _ = counter.messages();

    for key in far.iter().cycle().take(1000) {
        cache.get(key.clone()).await.unwrap();
    }

    assert_eq!(counter.messages(), counts([]));
    ring.advance(Duration::from_secs(1)).await;

    let asked = counts([("call", 4 * 2), ("answer", 4 * 2)]);
    assert_eq!(counter.messages(), asked, "four times within the longest age, each of two owners");
}

#[tokio::test(start_paused = true)]
async fn batch_takes_two_messages_per_remote_owner_regardless_of_size() {
    let (ring, counter, node) = ring_of(3).await;
    let cache = CacheClient::new(Arc::new(node.clone()), LIMITS);
    let keys: Vec<Bytes> = (0..300).map(|n| format!("key-{n}").into()).collect();
    let entry = |key: &Bytes| {
        (key.clone(), NewEntry { value: Bytes::from_static(b"1"), content_type: ContentType::JSON, ttl: None })
    };

    let stored = cache.set_many(keys.iter().map(entry).collect()).await;
    assert!(stored.iter().all(|stored| stored.as_ref().is_ok_and(|stored| stored.created)), "{stored:?}");

    ring.advance(AFTERWARDS).await;
    assert_eq!(counter.messages().get("call"), Some(&2));

    let mut asked = keys.clone();
    asked.insert(7, Bytes::from_static(b"nothing"));
    asked.insert(9, Bytes::new());

    let got = cache.get_many(asked).await;
    ring.advance(AFTERWARDS).await;
    assert_eq!(counter.messages(), counts([("call", 2), ("answer", 2)]));
    assert_eq!(got.iter().filter(|got| got.as_ref().is_ok_and(|got| got.found.is_some())).count(), 300);
    assert_eq!((&got[7].as_ref().unwrap().found, got[9].as_ref().unwrap_err().code()), (&None, "bad_request"));
    assert!(cache.delete_many(keys).await.iter().all(|gone| gone.as_ref().is_ok_and(|gone| gone.existed)));
}

#[tokio::test(start_paused = true)]
async fn write_takes_two_messages_per_follower_at_every_consistency_level() {
    let (ring, counter, node) = ring_of(3).await;
    let [own, far] = keys(&node);

    // Only the first write to a node waits for a reading of its clock.
    CacheClient::new(Arc::new(node.clone()), LIMITS).set(far.clone().into(), "1".into(), None).await.unwrap();
    ring.advance(AFTERWARDS).await;
    assert_eq!(counter.messages(), counts([("probe", 1), ("call", 1), ("copy", 2), ("answer", 4)]));

    for consistency in [Consistency::Eventual, Consistency::Quorum, Consistency::Strong] {
        let cache = CacheClient::new(Arc::new(node.clone()), LIMITS).with_consistency(consistency);
        let here = counts([("copy", 2), ("answer", 2)]);
        let routed = counts([("call", 1), ("copy", 2), ("answer", 3)]);

        for (key, expected) in [(&own, here), (&far, routed)] {
            cache.set(key.clone().into(), "1".into(), None).await.unwrap();
            ring.advance(AFTERWARDS).await;
            assert_eq!(counter.messages(), expected, "messages of a set at {consistency:?}, three copies");
        }
    }
}

/// The counts exclude the plan write. If the target needs a full sync, one extra write swaps it into the in-sync set in
/// place of the surplus replica.
#[tokio::test(start_paused = true)]
async fn planned_move_takes_one_compare_and_set_to_a_follower_and_two_to_another_node() {
    let (ring, counter, node) = ring_of(4).await;
    let partition = PartitionId::new(3);
    let store: Arc<dyn Store> = Arc::new(ring.store().clone());
    let admin = Admin::over(RingName::new("test").unwrap(), store, Arc::new(ring.bus())).await.unwrap();
    let copies = node.replicas(partition);
    let without = ring.nodes().into_iter().find(|node| !copies.contains(node)).unwrap();

    for (to, expected) in [(&copies[1], 1), (&without, 2)] {
        admin.pin(partition, to).await.unwrap();
        ring.advance(Duration::from_secs(5)).await;
        assert_eq!(node.route(partition).unwrap().owner.node, *to);

        let writes = counter.writes();
        assert_eq!(writes.get("own.3"), Some(&expected), "writes of a move from {copies:?} to {to}: {writes:?}");
        assert_eq!(writes.get("plan"), Some(&1), "writes of a move to {to}: {writes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_join_takes_one_plan_and_few_compare_and_sets_of_claims() {
    let counter = Arc::new(Counter::default());
    let ring = TestRing::builder().partitions(PARTITIONS).observer(counter.clone()).build();

    // The first node claims all 12 partitions. Later joins add a replica to each partition and hand off the joining
    // node's share: 6, 4, 3.
    for (number, claims) in [(1, 12), (2, 12 + 6), (3, 12 + 4), (4, 13)] {
        join(&ring, number).await;
        let writes = counter.writes();
        let of_claims: usize = writes.iter().filter(|(key, _)| key.starts_with("own.")).map(|(_, count)| count).sum();
        assert_eq!(of_claims, claims, "writes of claims as node {number} joins: {writes:?}");
        assert_eq!(writes.get("plan"), Some(&1), "writes as node {number} joins: {writes:?}");

        let of_itself = writes.get(&format!("member.node-{number}"));
        assert_eq!(of_itself, Some(&1), "writes as node {number} joins: {writes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_ring_starts_no_task_for_the_partitions_of_other_nodes() {
    const NODES: usize = 10;
    const MANY_PARTITIONS: u16 = 512;

    let ring = TestRing::builder().partitions(MANY_PARTITIONS).store_delay(Duration::from_millis(20)).build();
    for number in 0..NODES {
        start(&ring, number).await;
    }

    let mut most_tasks = 0;
    for _ in 0..200 {
        ring.advance(Duration::from_millis(10)).await;
        most_tasks = most_tasks.max(tokio::runtime::Handle::current().metrics().num_alive_tasks());
    }

    ring.settled().await;
    assert!(most_tasks < NODES * usize::from(MANY_PARTITIONS) / 2, "{most_tasks}");
}

#[tokio::test(start_paused = true)]
async fn bursts_of_writes_reach_each_peer_in_one_message_every_four_milliseconds() {
    let (ring, counter, node) = ring_of(3).await;
    // The nodes learn of each other's facts.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let cache = CacheClient::new(Arc::new(node.clone()), LIMITS);
    let own_keys = (0..).map(|number| Bytes::from(format!("key-{number}"))).filter(|key| node.owns_key(key));
    let own_keys: Vec<_> = own_keys.take(20).collect();
    let _ = counter.messages();
    let began = ring.elapsed();
    for _ in 0..100 {
        for key in &own_keys {
            cache.increment(key.clone(), 1, None).await.unwrap();
        }

        // The paused clock advances only once every task is idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(counter.messages()["copy"], 2 * 25, "100 bursts over four partitions, to two peers");

    cache.clone().with_consistency(Consistency::Quorum).increment(own_keys[0].clone(), 0, None).await.unwrap();
    assert_eq!(ring.elapsed() - began, Duration::from_millis(100), "a quorum write waits for no timer");

    ring.crash("node-1").await;
    ring.settled().await;
    for key in own_keys {
        assert_eq!(CacheClient::new(ring.caller(), LIMITS).get(key).await.unwrap().found.unwrap().value, "100");
    }
}
