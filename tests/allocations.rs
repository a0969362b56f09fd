//! Counts the allocations of a request at its owner. The counts are exact and the same on every machine.
//!
//! This is a separate test binary because the counting allocator is global. Update an expected count only if the change
//! in allocations was intended.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::Arc;
use std::time::Duration;

use allocation_counter::measure;
use bytes::Bytes;
use futures::FutureExt;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::testing::TestRing;
use nats_ring::types::NodeName;

const LIMITS: Limits = Limits { max_value_bytes: 1024 };

/// Counts the allocations made by `call`. The future must be ready at once, or other tasks' allocations would be
/// counted.
fn allocations<T>(call: impl Future<Output = T>) -> (u64, T) {
    let mut outcome = None;
    let counted = measure(|| outcome = call.now_or_never());
    (counted.count_total, outcome.expect("what the owner does by itself never waits"))
}

#[tokio::test(start_paused = true)]
async fn local_get_and_set_make_the_expected_allocations() {
    let ring = TestRing::builder().partitions(4).build();
    let node = NodeName::new("node-1").unwrap();
    let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
    let service = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());
    let node = ring.add_node("node-1", Arc::new(service)).await;

    ring.settled().await;
    let cache = CacheClient::new(Arc::new(node), LIMITS);
    let key = Bytes::from_static(b"user:1");
    let value = Bytes::from_static(b"\"Alice\"");

    // Warm up: the first calls allocate capacity that later calls reuse.
    for _ in 0..3 {
        cache.set(key.clone(), value.clone(), None).await.unwrap();
        cache.get(key.clone()).await.unwrap();
    }

    let (get, got) = allocations(cache.get(key.clone()));
    assert_eq!(got.unwrap().found.unwrap().value, value);

    let (missed, got) = allocations(cache.get(Bytes::from_static(b"user:2")));
    assert!(got.unwrap().found.is_none());

    let (set, stored) = allocations(cache.set(key, value, None));
    stored.unwrap();
    assert_eq!((get, missed, set), (2, 2, 3), "allocations of a local get, of one that finds nothing, and of a set");
}

#[tokio::test(start_paused = true)]
async fn a_near_cache_hit_does_not_allocate() {
    let ring = TestRing::builder().partitions(4).build();
    let mut nodes = Vec::new();
    for name in ["node-1", "node-2"] {
        let node = NodeName::new(name).unwrap();
        let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
        let service = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());

        nodes.push(ring.add_node(name, Arc::new(service)).await);
    }

    ring.settled().await;
    let key = (0..).map(|n| Bytes::from(format!("key-{n}"))).find(|key| nodes[1].owns_key(key)).unwrap();
    let near = (1 << 20, Duration::from_secs(60));
    let cache = CacheClient::new(Arc::new(nodes.remove(0)), LIMITS);
    let cache = cache.with_near_cache_in(near, ring.clock(), ring.process());

    cache.set(key.clone(), Bytes::from_static(b"\"Alice\""), None).await.unwrap();

    for _ in 0..3 {
        cache.get(key.clone()).await.unwrap();
        ring.advance(Duration::from_millis(100)).await;
    }

    let (hit, got) = allocations(cache.get(key));
    assert_eq!((hit, got.unwrap().found.is_some()), (0, true));
}
