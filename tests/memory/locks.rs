//! Conditional writes and `take` that are in flight while the key's owner fails.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Condition, ContentType, Limits, NewEntry};
use nats_ring::rpc::mem::BusFaults;
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, NodeName};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const TIMEOUT: Duration = Duration::from_secs(30);

/// A ring, the owner of the key `lock`, and a client on another node.
async fn start() -> (TestRing, NodeName, CacheClient) {
    let ring = TestRing::builder().partitions(4).lease(Duration::from_secs(3)).build();
    for name in NODES {
        let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1024, node: name.parse().unwrap() };
        ring.add_node(name, Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng())))
            .await;
    }

    ring.settled().await;
    ring.advance(Duration::from_secs(10)).await;

    let owner = ring.node("node-1").node_for("lock").unwrap().node;
    let survivor = ring.node(NODES.into_iter().find(|name| *name != owner.as_str()).unwrap());
    let cache = CacheClient::new(Arc::new(survivor), Limits::default())
        .with_consistency(Consistency::Quorum)
        .with_timeouts(TIMEOUT, TIMEOUT);

    (ring, owner, cache)
}

#[tokio::test(start_paused = true)]
async fn a_contender_is_rejected_by_the_next_owner_and_never_acquires_the_lock_later() {
    let (ring, owner, cache) = start().await;
    let acquire = async |client: CacheClient| {
        let entry = NewEntry { value: "worker".into(), content_type: ContentType::TEXT, ttl: None };
        client.put("lock".into(), entry, Condition::if_absent()).await
    };
    acquire(cache.clone()).await.unwrap();

    ring.pause(owner.as_str());
    let paused_at = ring.elapsed();
    let (generated, named) = tokio::join!(acquire(cache.clone()), acquire(cache.clone().with_request_id("mine")));
    for result in [generated, named] {
        assert_eq!(result.unwrap_err().code(), "precondition_failed");
    }
    assert!(ring.elapsed() - paused_at < TIMEOUT / 3, "the contenders waited for the former owner");

    cache.delete("lock".into()).await.unwrap();
    ring.resume(owner.as_str());
    ring.advance(Duration::from_secs(10)).await;
    assert_eq!(cache.get("lock".into()).await.unwrap().found, None);
}

#[tokio::test(start_paused = true)]
async fn a_take_whose_response_is_lost_with_its_owner_fails_as_soon_as_the_next_owner_serves() {
    let mut codes = Vec::new();
    for pause_after_ms in [5, 15, 25, 35] {
        let (ring, owner, cache) = start().await;
        cache.set("lock".into(), "1".into(), None).await.unwrap();
        ring.set_bus_faults(BusFaults { delay: Duration::from_millis(10), ..BusFaults::default() });

        let started_at = ring.elapsed();
        let (taken, ()) = tokio::join!(cache.take("lock".into(), Condition::NONE), async {
            ring.advance(Duration::from_millis(pause_after_ms)).await;
            ring.pause(owner.as_str());
        });

        assert!(ring.elapsed() - started_at < TIMEOUT / 3, "the request waited for the former owner");
        codes.extend(taken.err().map(|error| error.code().to_owned()));
    }

    assert!(!codes.is_empty() && codes.iter().all(|code| code == "answer_gone"), "{codes:?}");
}
