//! A ring whose store is too slow for the rebalancing that it has to do slows down and converges.

use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use nats_ring::cache::{CacheConfig, CacheService};
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::testing::{TestNode, TestRing};

const NODES: usize = 6;
const PARTITIONS: u16 = 512;
/// The store's time for one write of a claim. A claim of every partition at once would delay heartbeats by more than the
/// 2.25 s for which a node may act.
const WRITE_TIME: Duration = Duration::from_millis(5);
const TICK: Duration = Duration::from_millis(100);

/// Makes the store a queue: every write, heartbeats included, waits for the claims that were sent before it.
#[derive(Default)]
struct StoreQueue {
    ring: OnceLock<Weak<TestRing>>,
    /// When the store will have processed the claims sent so far.
    idle_at: Mutex<Duration>,
}

impl Observer for StoreQueue {
    fn saw(&self, now: Duration, what: &Observed<'_>) {
        let Observed::Sent(write) = what else { return };
        let Some(ring) = self.ring.get().and_then(Weak::upgrade) else { return };

        let mut idle_at = self.idle_at.lock().unwrap();
        *idle_at = now.max(*idle_at) + if write.key.starts_with("own.") { WRITE_TIME } else { Duration::ZERO };

        let one_way = (*idle_at - now) / 2;

        if ring.nodes().contains(&write.by.node) {
            ring.set_store_delay(write.by.node.as_str(), one_way, one_way);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_ring_that_overloads_its_store_converges_without_losing_a_node() {
    let queue = Arc::new(StoreQueue::default());
    let ring = Arc::new(TestRing::builder().partitions(PARTITIONS).observer(queue.clone()).build());
    queue.ring.set(Arc::downgrade(&ring)).unwrap();

    let start = |number| {
        let name = format!("node-{number}");
        let config = CacheConfig { memory_bytes: 8 << 20, max_value_bytes: 1 << 16, node: name.parse().unwrap() };
        let cache = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());

        ring.add_node(TestNode::new(&name), Arc::new(cache))
    };

    let nodes = futures::future::join_all((1..=NODES).map(start)).await;
    let mut suspended = Duration::ZERO;
    let is_replicated = |partition| nodes[0].replicas(nats_ring::PartitionId::new(partition)).len() == 3;

    while !(0..PARTITIONS).all(is_replicated) {
        assert!(ring.elapsed() < Duration::from_secs(60), "the ring has not converged");

        if nodes.iter().any(|node| node.suspended().is_some()) {
            suspended += TICK;
        }

        ring.advance(TICK).await;
    }

    println!("converged after {:?}, with a node suspended for {suspended:?}", ring.elapsed());
    assert!(nodes.iter().all(|node| node.status().start == 1), "a node was evicted");
    assert!(suspended < Duration::from_secs(1), "nodes were suspended for {suspended:?}");
}
