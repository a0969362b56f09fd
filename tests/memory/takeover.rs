//! A takeover does not drop a silent survivor that has its lease and is needed for a majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nats_ring::cache::{CacheConfig, CacheService};
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::node::{PartitionState, Ring};
use nats_ring::testing::{LinkShape, TestRing, TestRingBuilder};
use nats_ring::{NodeName, PartitionId};

const LEASE: Duration = Duration::from_secs(3);
const PARTITION: PartitionId = PartitionId::new(0);

/// Counts the replication requests of all nodes.
#[derive(Default)]
struct ReplicationRequests(AtomicUsize);

impl Observer for ReplicationRequests {
    fn saw(&self, _: Duration, event: &Observed<'_>) {
        if matches!(event, Observed::Published { message, .. } if message.subject.ends_with(".copy")) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}

async fn advance_until(ring: &TestRing, what: &str, holds: impl Fn() -> bool) {
    let deadline = ring.elapsed() + 20 * LEASE;

    while !holds() {
        assert!(ring.elapsed() < deadline, "timed out: {what}");
        ring.advance(Duration::from_millis(1)).await;
    }
}

/// Returns a ring of one partition with three replicas, whose owner has just crashed and still has its lease.
async fn ring_with_crashed_owner(builder: TestRingBuilder) -> TestRing {
    let ring = builder.partitions(1).lease(LEASE).build();
    for name in ["a", "b", "c"] {
        let config = CacheConfig { memory_bytes: 8 << 20, max_value_bytes: 1024, node: NodeName::new(name).unwrap() };
        let service = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());
        ring.add_node(name, Arc::new(service)).await;
    }

    advance_until(&ring, "three replicas", || ring.node("a").replicas(PARTITION).len() == 3).await;
    ring.settled().await;

    ring.crash(owner(&ring).await.name().as_str()).await;
    ring
}

async fn owner(ring: &TestRing) -> Ring {
    let owners = ring.owners().await;
    ring.node(owners[&PARTITION].0.as_str())
}

fn is_serving(node: &Ring) -> bool {
    node.status().partitions[0].state == PartitionState::Serving
}

#[tokio::test(start_paused = true)]
async fn a_takeover_waits_for_a_silent_survivor_that_a_majority_needs() {
    let ring = ring_with_crashed_owner(TestRing::builder()).await;

    // Leases and claims do not use the switch.
    ring.switch().set_loss(1.0);
    ring.advance(5 * LEASE / 2).await;
    let successor = owner(&ring).await;
    assert!(!is_serving(&successor));

    ring.switch().set_loss(0.0);
    advance_until(&ring, "the takeover ends", || is_serving(&successor)).await;
    assert_eq!(successor.replicas(PARTITION).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_takeover_keeps_a_survivor_that_falls_silent_after_its_promise_if_a_majority_needs_it() {
    let requests = Arc::new(ReplicationRequests::default());
    let ring = ring_with_crashed_owner(TestRing::builder().observer(requests.clone())).await;
    let link = LinkShape::default().latency(Duration::from_millis(10));
    for name in ring.nodes() {
        ring.set_link_shape(name.as_str(), link, link);
    }

    // The first request obtains the promise. The second is still on its way when the loss begins.
    requests.0.store(0, Ordering::SeqCst);
    advance_until(&ring, "the first append", || requests.0.load(Ordering::SeqCst) >= 2).await;
    ring.switch().set_loss(1.0);

    let successor = owner(&ring).await;
    advance_until(&ring, "the takeover ends", || is_serving(&successor)).await;
    assert_eq!(successor.replicas(PARTITION).len(), 2);
}
