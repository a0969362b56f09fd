//! Replica reads. Reads at *eventual* continue through a crash: replicas respond when the owner cannot, and report a
//! bound on staleness.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::client::ClientParts;
use nats_ring::testing::{Link, TestRing};
use nats_ring::types::{Consistency, ReadFrom};
use nats_ring::{Bytes, Caller, NodeName, RingClient, RingName};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const KEYS: usize = 60;
const LIMITS: Limits = Limits { max_value_bytes: 1 << 20 };

fn key(number: usize) -> Bytes {
    format!("key-{number}").into()
}

/// Starts three nodes that each hold every entry.
async fn ring() -> TestRing {
    let ring = TestRing::builder().name("copies").partitions(8).build();
    for name in NODES {
        let config =
            CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1 << 20, node: NodeName::new(name).unwrap() };
        ring.add_node(name, Arc::new(CacheService::new(config, ring.clock()))).await;
    }

    ring.settled().await;

    while !ring.node("node-1").status().partitions.iter().all(|p| p.replicas.len() == 3) {
        ring.advance(Duration::from_millis(50)).await;
    }

    let cache = CacheClient::new(ring.caller(), LIMITS).with_consistency(Consistency::Strong);
    for number in 0..KEYS {
        cache.set(key(number), number.to_string().into(), None).await.unwrap();
    }

    ring
}

fn owned_by(ring: &TestRing, owner: &str) -> Vec<usize> {
    let node = ring.node("node-2");
    (0..KEYS).filter(|number| node.node_for(key(*number)).is_some_and(|id| id.node.as_str() == owner)).collect()
}

#[tokio::test(start_paused = true)]
async fn replicas_respond_immediately_after_a_crash_and_report_staleness() {
    let ring = ring().await;
    let lost = owned_by(&ring, "node-1");
    assert!(lost.len() > 5);

    let parts = ClientParts {
        ring: RingName::new("copies").unwrap(),
        store: Arc::new(ring.store().connect()),
        bus: Arc::new(ring.bus()),
        clock: ring.clock(),
        chance: ring.fork_rng(),
    };

    let client = RingClient::start(parts).await.unwrap();
    ring.crash("node-1").await;

    let callers: [Arc<dyn Caller>; 3] =
        [Arc::new(client), Arc::new(ring.node("node-2")), Arc::new(ring.node("node-3"))];
    for caller in callers {
        let cache = CacheClient::new(caller, LIMITS).with_reads_from(ReadFrom::Available);
        for number in &lost {
            let began = ring.elapsed();
            let (reply, stale) = cache.read(key(*number)).await.unwrap();
            assert_eq!(reply.found.unwrap().value, number.to_string());

            let took = ring.elapsed() - began;
            assert!(took < Duration::from_millis(50), "{took:?} by {}", reply.node);

            let stale = stale.unwrap();
            assert!(!stale.is_zero() && stale < Duration::from_secs(10), "{stale:?}");
        }

        assert_eq!(cache.read("none".into()).await.unwrap().0.found, None);
    }

    // A quorum read needs the owner, so it waits for the takeover. The paused clock auto-advances meanwhile.
    let before = ring.elapsed();
    let quorum = CacheClient::new(ring.caller(), LIMITS).with_reads_from(ReadFrom::Any);
    let (reply, stale) = quorum.with_consistency(Consistency::Quorum).read(key(lost[0])).await.unwrap();
    assert_eq!((reply.found.unwrap().value, stale), (lost[0].to_string().into(), None));
    assert!(ring.elapsed() - before > Duration::from_millis(500), "{:?}", ring.elapsed() - before);

    ring.settled().await;
    let cache = CacheClient::new(ring.caller(), LIMITS).with_reads_from(ReadFrom::Available);
    assert_eq!(cache.read(key(lost[1])).await.unwrap().1, None, "its owner answers again");
}

#[tokio::test(start_paused = true)]
async fn reads_follow_the_read_preference() {
    let ring = ring().await;
    let elsewhere = owned_by(&ring, "node-1")[0];
    let at = |from| CacheClient::new(Arc::new(ring.node("node-2")), LIMITS).with_reads_from(from);

    for _ in 0..20 {
        let (nearest, age) = at(ReadFrom::Nearest).read(key(elsewhere)).await.unwrap();
        assert_eq!((nearest.node.as_str(), age.is_some()), ("node-2", true));

        for from in [ReadFrom::Owner, ReadFrom::Available] {
            let (owners, age) = at(from).read(key(elsewhere)).await.unwrap();
            assert_eq!((owners.node.as_str(), age), ("node-1", None), "{from}");
        }
    }

    let mut asked = std::collections::BTreeSet::new();
    for _ in 0..60 {
        asked.insert(at(ReadFrom::Any).read(key(elsewhere)).await.unwrap().0.node);
    }

    assert_eq!(asked.len(), 3, "{asked:?}");
    let strict = at(ReadFrom::Nearest).with_consistency(Consistency::Strong);
    assert_eq!(strict.read(key(elsewhere)).await.unwrap().1, None);
}

#[tokio::test(start_paused = true)]
async fn isolated_node_serves_reads_from_its_own_partitions_and_replicas() {
    let ring = ring().await;
    ring.set_nats_outage(Link::Down);
    ring.advance(Duration::from_secs(5)).await;

    let cache = CacheClient::new(Arc::new(ring.node("node-1")), LIMITS).with_reads_from(ReadFrom::Available);
    for number in 0..KEYS {
        let (reply, age) = cache.read(key(number)).await.unwrap();
        assert_eq!(reply.found.unwrap().value, number.to_string());
        assert!(age.is_some_and(|age| age >= Duration::from_secs(5)), "{age:?}");
    }
}
