//! The ring-wide sliding TTL: reads renew entries stored without an explicit TTL, and renewals are replicated.

use std::sync::Arc;
use std::time::Duration;

use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Condition, Limits};
use nats_ring::testing::TestRing;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn sliding_ttl_renewals_survive_takeover_and_never_extend_an_explicit_ttl() {
    let ring = TestRing::builder().partitions(4).build();
    for name in ["node-1", "node-2", "node-3"] {
        let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1024, node: name.parse().unwrap() };
        ring.add_node(name, Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng())))
            .await;
    }
    ring.settled().await;
    let name = ring.node("node-1").status().ring;
    let admin = Admin::over(name, Arc::new(ring.store().clone()), Arc::new(ring.bus())).await.unwrap();
    admin.set_sliding_ttl(SECOND * 60).await.unwrap();
    ring.advance(SECOND * 5).await;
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
    assert_eq!(version("read").await, renewed, "not every read is a write");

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
