//! Nodes that withdraw from a simulated ring and rejoin, amid handoffs and faults.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::health::Usage;
use nats_ring::node::{NodeError, Phase, Ring};
use nats_ring::testing::TestRing;
use nats_ring::{
    BoxError, Bytes, Grant, NodeName, PartitionId, ReplicatedMap, Request, Service, ServiceError, async_trait,
};

const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Default)]
struct Grants {
    issued: Vec<Grant>,
    conflicts: Vec<String>,
}

struct Holder {
    grants: Arc<Mutex<Grants>>,
    held: Mutex<BTreeSet<PartitionId>>,
}

#[async_trait]
impl Service for Holder {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        for grant in grants {
            let Grants { issued, conflicts } = &mut *self.grants.lock().unwrap();
            let earlier = issued.iter().filter(|other| other.partition == grant.partition);
            conflicts.extend(
                earlier
                    .filter(|other| other.is_current() || other.epoch() >= grant.epoch())
                    .map(|other| format!("{other:?}")),
            );

            conflicts.extend(grant.has_started().then(|| format!("started before on_own: {grant:?}")));
            issued.push(grant.clone());
            self.held.lock().unwrap().insert(grant.partition);
        }

        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok(())
    }

    fn waits_for_successor(&self) -> bool {
        true
    }

    async fn discard(&self, partition: PartitionId) {
        tokio::time::sleep(Duration::from_millis(500)).await;
        self.held.lock().unwrap().remove(&partition);
    }

    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }
}

#[tokio::test(start_paused = true)]
async fn withdrawals_at_any_moment_leave_no_state_and_never_two_owners() {
    for seed in 0..40 {
        let ring = TestRing::builder().partitions(8).seed(seed).store_delay(Duration::from_millis(30)).build();
        let grants = Arc::<Mutex<Grants>>::default();
        let random = ring.fork_rng();
        let services = NAMES.map(|_| Arc::new(Holder { grants: grants.clone(), held: Mutex::default() }));

        for (name, service) in NAMES.into_iter().zip(&services) {
            ring.add_node(name, service.clone()).await;
        }

        for _ in 0..30 {
            let index = random.number() as usize % NAMES.len();
            let name = NAMES[index];
            match random.number() % 8 {
                0 => ring.cut(name),
                1 | 2 => ring.heal(name),
                3 | 4 => {
                    ring.node(name).withdraw("test").await;
                    assert!(services[index].held.lock().unwrap().is_empty(), "seed {seed}");
                }
                _ => ring.node(name).rejoin(),
            }

            ring.advance(Duration::from_millis(random.number() % 900)).await;
        }

        for name in NAMES {
            ring.heal(name);
            ring.node(name).rejoin();
        }

        ring.settled().await;
        assert_eq!(grants.lock().unwrap().conflicts, [""; 0], "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_withdrawn_cache_node_drops_its_replicas_and_others_take_over_within_a_second() {
    let ring = TestRing::builder().partitions(8).build();
    let mut caches = Vec::new();
    for name in NAMES {
        let config = CacheConfig { memory_bytes: 8 << 20, max_value_bytes: 1024, node: NodeName::new(name).unwrap() };
        caches.push(Arc::new(CacheService::new(config, ring.clock())));
        ring.add_node(name, caches[caches.len() - 1].clone()).await;
    }

    let map = ReplicatedMap::<u32>::new(CacheClient::new(Arc::new(ring.node("a")), Limits::default()), "n");
    for number in 0..50 {
        map.insert(&number.to_string(), &number).await.unwrap();
    }

    for (name, cache) in NAMES.into_iter().zip(&caches) {
        ring.advance(Duration::from_secs(60)).await;
        assert_eq!(cache.stats().entries, 50);

        ring.node(name).withdraw("test").await;
        ring.advance(Duration::from_secs(1)).await;
        assert!(cache.stats().entries == 0 && ring.owners().await.values().all(|(owner, _)| owner.as_str() != name));

        for number in 0..50 {
            assert_eq!(map.get(&number.to_string()).await.unwrap(), Some(number));
        }

        ring.node(name).rejoin();
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_withdrawn_successor_while_that_runs() {
    let cases: [(fn(&Ring), _); 3] =
        [(Ring::rejoin, Ok(())), (Ring::drain, Ok(())), (|_| {}, Err(NodeError::DrainIncomplete))];
    for (next_step, expected) in cases {
        for withdrawn_seconds in [0, 20] {
            let ring = TestRing::new();
            let service = || Arc::new(Holder { grants: Arc::default(), held: Mutex::default() });
            let leaving = ring.add_node("a", service()).await;
            let successor = ring.add_node("b", service()).await;

            [&leaving, &successor].iter().for_each(|node| node.monitor_by(|_| Usage::default()));
            ring.settled().await;

            let drain = async {
                ring.advance(Duration::from_secs(withdrawn_seconds)).await;
                leaving.drain();
            };

            tokio::join!(drain, successor.withdraw("test"));
            ring.advance(Duration::from_secs(30)).await;
            assert!(leaving.status().phase == Phase::Draining && leaving.status().owned() > 0);

            next_step(&successor);
            assert_eq!(leaving.wait().await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_reaches_no_owner_until_its_deadline_is_reported_as_not_executed() {
    let ring = TestRing::new();
    let service = || Arc::new(Holder { grants: Arc::default(), held: Mutex::default() });
    let nodes = [ring.add_node("a", service()).await, ring.add_node("b", service()).await];

    for node in &nodes {
        ring.advance(Duration::from_secs(10)).await;
        node.withdraw("test").await;
    }

    ring.set_bus_delay("a", Duration::from_millis(1));

    for key in 0..50 {
        assert_eq!(nodes[0].call(key.to_string(), "get", Bytes::new()).await.unwrap_err().code(), "unavailable");
    }
}
