//! Planned moves lose no entries to a node with less memory.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use nats_ring::admin::{Admin, DrainOptions};
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::node::RejoinSettings;
use nats_ring::testing::{TestRing, TestRingBuilder};
use nats_ring::types::Factor;
use nats_ring::{Bytes, NodeName, PartitionId};

const ENTRIES: usize = 2000;
const MEGABYTE: u64 = 1_000_000;
const MAX_VALUE_BYTES: usize = 4096;
/// About three partitions fit, so the first full syncs evict nothing.
const SMALL: u64 = 600_000;
const LARGE: u64 = 64 * MEGABYTE;

struct Fixture {
    ring: TestRing,
    admin: Admin,
}

impl Fixture {
    /// A ring of 16 partitions with 2 MB of entries.
    async fn filled(seed: u64, nodes: &[&str], replicas: u8) -> Self {
        Self::filled_from(TestRing::builder().seed(seed), nodes, replicas).await
    }

    async fn filled_from(builder: TestRingBuilder, nodes: &[&str], replicas: u8) -> Self {
        let ring = builder.partitions(16).build();
        for node in nodes {
            add(&ring, node, LARGE).await;
        }

        let store = Arc::new(ring.store().clone());
        let admin = Admin::over("test-ring".parse().unwrap(), store, Arc::new(ring.bus())).await.unwrap();
        admin.set_replicas(Factor::new(replicas).unwrap()).await.unwrap();
        ring.settled().await;

        let fixture = Self { ring, admin };
        let value = Bytes::from(format!("\"{}\"", "x".repeat(1000)));
        for number in 0..ENTRIES {
            fixture.cache().set(format!("key-{number}").into(), value.clone(), None).await.unwrap();
        }

        fixture
    }

    fn cache(&self) -> CacheClient {
        CacheClient::new(self.ring.caller(), Limits { max_value_bytes: MAX_VALUE_BYTES })
    }

    async fn join(&self, node: &str, memory_bytes: u64) {
        add(&self.ring, node, memory_bytes).await;
        self.ring.advance(Duration::from_secs(10)).await;
        self.ring.settled().await;
    }

    async fn missing(&self) -> usize {
        let mut missing = 0;
        for number in 0..ENTRIES {
            let reply = self.cache().get(format!("key-{number}").into()).await.unwrap();
            missing += usize::from(reply.found.is_none());
        }

        missing
    }

    fn owned(&self, node: &str) -> usize {
        self.ring.node(node).status().owned()
    }
}

async fn add(ring: &TestRing, node: &str, memory_bytes: u64) {
    let config = CacheConfig { memory_bytes, max_value_bytes: MAX_VALUE_BYTES, node: NodeName::new(node).unwrap() };
    let service = Arc::new(CacheService::new(config, ring.clock()));
    let node = ring.add_node(node, service.clone()).await;
    let cache = CacheClient::new(Arc::new(node.clone()), Limits { max_value_bytes: MAX_VALUE_BYTES });

    tokio::spawn(service.run_repair(cache, move || node.copies_held()));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_too_small_takes_no_partition_at_its_join_or_in_a_drain() {
    for (seed, replicas) in (0..6).zip([1, 2, 3].into_iter().cycle()) {
        let fixture = Fixture::filled(seed, &["a", "b"], replicas).await;

        fixture.join("small", SMALL).await;
        assert_eq!((fixture.missing().await, fixture.owned("small")), (0, 0), "seed {seed}");

        let plan = fixture.ring.node("a").status().plan_version;
        fixture.ring.advance(Duration::from_secs(60)).await;
        assert_eq!(fixture.ring.node("a").status().plan_version, plan, "seed {seed}");

        fixture.ring.leave("a").await.unwrap();
        fixture.ring.settled().await;
        assert_eq!((fixture.missing().await, fixture.owned("b")), (0, 16), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_smaller_node_whose_share_fits_gets_that_share() {
    for replicas in [1, 2, 3] {
        let fixture = Fixture::filled(0, &["a", "b", "c"], replicas).await;
        fixture.join("smaller", 8 * MEGABYTE).await;

        assert_eq!((fixture.missing().await, fixture.owned("smaller")), (0, 4), "{replicas} replicas");
    }
}

/// Its files hold only the entries that fitted, so loading them evicts nothing.
#[tokio::test(start_paused = true)]
async fn a_small_node_that_resumes_from_its_files_takes_partitions_only_once_they_are_repaired() {
    let folder = tempfile::tempdir().unwrap();
    let rejoin = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
    let fixture = Fixture::filled_from(TestRing::builder().rejoin_settings(rejoin), &["a", "b"], 3).await;
    fixture.join("small", SMALL).await;

    for (memory_bytes, owned_later) in [(SMALL, 0), (LARGE, 5)] {
        fixture.ring.leave("small").await.unwrap();
        fixture.join("small", memory_bytes).await;
        assert_eq!((fixture.missing().await, fixture.owned("small")), (0, 0));

        // A replica that lacks its partition's newest entry looks like one that lags, until the next write.
        for number in 0..200 {
            fixture.cache().set(format!("later-{number}").into(), "1".into(), None).await.unwrap();
        }

        fixture.ring.advance(Duration::from_secs(200)).await;
        assert_eq!((fixture.missing().await, fixture.owned("small")), (0, owned_later));
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_sync_evicts_nothing_that_a_smaller_node_owns() {
    let fixture = Fixture::filled(0, &["a", "b"], 1).await;
    fixture.join("smaller", 1_100_000).await;
    assert_eq!(fixture.owned("smaller"), 5);

    fixture.ring.leave("a").await.unwrap();
    fixture.ring.settled().await;

    assert_eq!((fixture.missing().await, fixture.owned("smaller")), (0, 5));
}

#[tokio::test(start_paused = true)]
async fn the_last_large_node_is_not_safe_to_stop_but_drains_without_delay() {
    let fixture = Fixture::filled(0, &["a"], 2).await;
    fixture.join("small", SMALL).await;

    let safety = fixture.admin.safe_to_stop(&NodeName::new("a").unwrap()).await.unwrap();
    assert_eq!(Vec::from_iter(safety.reasons.iter().map(|reason| reason.code)), ["not_enough_memory"]);

    let rejection = fixture.admin.drain(&NodeName::new("a").unwrap(), DrainOptions::default()).await.err().unwrap();
    assert_eq!(rejection.code(), "nobody_else");

    let started = fixture.ring.elapsed();
    fixture.ring.leave("a").await.unwrap();

    assert!(fixture.ring.elapsed() - started < Duration::from_secs(5));
    assert_eq!(fixture.owned("small"), 16);
}

#[tokio::test(start_paused = true)]
async fn a_large_replica_takes_over_before_a_small_one() {
    let fixture = Fixture::filled(0, &["a", "b"], 3).await;
    fixture.join("small", SMALL).await;

    fixture.ring.crash("a").await;
    fixture.ring.settled().await;

    assert_eq!(fixture.missing().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_pin_to_a_node_that_is_too_small_has_no_effect_and_says_why() {
    let fixture = Fixture::filled(0, &["a", "b"], 3).await;
    fixture.join("small", SMALL).await;

    let change = fixture.admin.pin(PartitionId::new(0), &NodeName::new("small").unwrap()).await.unwrap();
    fixture.ring.advance(Duration::from_secs(10)).await;

    assert!(change.notes[0].contains("less memory than the owner"), "{:?}", change.notes);
    assert_eq!(fixture.owned("small"), 0);
}
