//! The ring-wide sliding TTL: each use renews entries stored without an explicit TTL, and renewals are replicated.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Condition, ContentType, Limits, NewEntry};
use nats_ring::testing::TestRing;
use nats_ring::types::ReadFrom;

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const SECOND: Duration = Duration::from_secs(1);

async fn ring_with_sliding_ttl(ttl: Duration) -> TestRing {
    let ring = TestRing::builder().partitions(4).build();
    for name in NODES {
        let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1024, node: name.parse().unwrap() };
        ring.add_node(name, Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng())))
            .await;
    }

    ring.settled().await;
    let name = ring.node("node-1").status().ring;
    let admin = Admin::over(name, Arc::new(ring.store().clone()), Arc::new(ring.bus())).await.unwrap();

    admin.set_sliding_ttl(ttl).await.unwrap();
    ring.advance(SECOND * 5).await;
    ring
}

/// A client on a node that does not own the key.
fn remote_client(ring: &TestRing, key: &'static str) -> CacheClient {
    let owner = ring.node("node-1").node_for(key).unwrap().node;
    let node = ring.node(NODES.into_iter().find(|name| *name != owner.as_str()).unwrap());
    CacheClient::new(Arc::new(node), Limits::default())
}

fn json(value: &'static str) -> NewEntry {
    NewEntry { value: value.into(), content_type: ContentType::JSON, ttl: None }
}

#[tokio::test(start_paused = true)]
async fn every_use_renews_a_sliding_entry() {
    let ring = ring_with_sliding_ttl(SECOND * 4).await;
    let cache = CacheClient::new(ring.caller(), Limits::default());
    let replica = remote_client(&ring, "replica").with_reads_from(ReadFrom::Nearest);
    let near = remote_client(&ring, "near").with_near_cache_in((1 << 20, SECOND), ring.clock(), ring.process());

    for key in ["exists", "get-or-set", "replica", "near", "inspect"] {
        cache.set(key.into(), "1".into(), None).await.unwrap();
    }

    cache.merge("created".into(), "{}".into(), Condition::NONE).await.unwrap();

    for round in 1..=30 {
        assert_eq!(cache.increment("incr".into(), 1, None).await.unwrap().value, round);
        assert_eq!(cache.merge("merge".into(), "{}".into(), Condition::NONE).await.unwrap().created, round == 1);
        assert_eq!(cache.append("append".into(), json("[1]"), Condition::NONE).await.unwrap().created, round == 1);
        assert!(cache.get("created".into()).await.unwrap().found.is_some());
        assert!(cache.exists("exists".into()).await.unwrap());
        assert!(!cache.get_or_set("get-or-set".into(), json("2")).await.unwrap().stored);
        assert!(near.get("near".into()).await.unwrap().found.is_some());

        cache.inspect("inspect".into()).await.unwrap();
        ring.advance(SECOND / 3).await;

        let (reply, staleness) = replica.read("replica".into()).await.unwrap();
        assert!(reply.found.is_some() && staleness.is_some(), "round {round}");
    }

    assert!(!cache.exists("inspect".into()).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_keeps_the_version_also_after_a_failover() {
    let ring = ring_with_sliding_ttl(SECOND * 60).await;
    let cache = remote_client(&ring, "session");
    let version = cache.set("session".into(), "1".into(), None).await.unwrap().version;

    ring.advance(SECOND * 40).await;
    assert_eq!(cache.get("session".into()).await.unwrap().found.unwrap().version, version);

    ring.advance(SECOND).await;
    ring.crash(ring.node("node-1").node_for("session").unwrap().node.as_str()).await;
    ring.advance(SECOND * 40).await;
    cache.put("session".into(), json("2"), Condition::if_version(version)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sliding_ttl_renewals_survive_takeover_and_never_extend_an_explicit_ttl() {
    let ring = ring_with_sliding_ttl(SECOND * 60).await;
    let cache = CacheClient::new(ring.caller(), Limits::default());
    let version = async |key: &'static str| cache.get(key.into()).await.unwrap().found.map(|entry| entry.version);
    for (key, ttl) in
        [("read", None), ("unread", None), ("touched", None), ("counted", None), ("lock", Some(SECOND * 60))]
    {
        cache.set(key.into(), "1".into(), ttl).await.unwrap();
    }
    cache.touch("touched".into(), SECOND * 45, Condition::NONE).await.unwrap();
    cache.increment("counted".into(), 1, Some(SECOND * 45)).await.unwrap();
    ring.advance(SECOND * 40).await;
    for key in ["lock", "touched", "counted"] {
        assert!(version(key).await.is_some(), "{key}");
    }
    let renewed = version("read").await;
    ring.advance(SECOND).await;
    assert_eq!(version("read").await, renewed);
    let remaining = cache.inspect("read".into()).await.unwrap().found.unwrap().remaining_ttl.unwrap();
    assert!(remaining <= SECOND * 59, "not every read is a write");

    ring.crash(ring.node("node-1").node_for("read").unwrap().node.as_str()).await;
    ring.advance(SECOND * 40).await;
    for key in ["unread", "lock", "touched", "counted"] {
        assert_eq!(version(key).await, None, "{key}");
    }
    for _ in 0..2 {
        assert!(version("read").await.is_some());
        ring.advance(SECOND * 40).await;
    }
    ring.advance(SECOND * 21).await;
    assert_eq!(version("read").await, None);
}
