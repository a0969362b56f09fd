//! Garbage collection of the ring's bucket: the records of long-departed nodes are removed, and all other records stay.

use std::sync::Arc;
use std::time::Duration;

use nats_ring::cache::{CacheConfig, CacheService};
use nats_ring::testing::TestRing;

use crate::recording_service::{Counter, History};

const LEASE: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_secs(3600);

async fn ring_of(nodes: &[&str]) -> (TestRing, Arc<History>) {
    let ring = TestRing::new();
    let history = History::new();
    for node in nodes {
        ring.add_node(*node, Counter::new(node, &history)).await;
    }

    ring.settled().await;
    (ring, history)
}

fn has(ring: &TestRing, key: &str) -> bool {
    ring.store().value(key).is_some()
}

#[tokio::test]
async fn records_are_removed_an_hour_after_a_node_leaves_or_crashes() {
    let (ring, _) = ring_of(&["node-1", "node-2", "node-3"]).await;
    ring.leave("node-2").await.unwrap();
    ring.crash("node-3").await;
    ring.settled().await;

    let of = |node: &str| [format!("lease.{node}"), format!("member.{node}")];
    let left = || ["node-2", "node-3"].iter().flat_map(|node| of(node)).filter(|key| has(&ring, key)).count();
    ring.advance(HOUR / 2).await;
    assert_eq!(left(), 4);

    ring.advance(HOUR).await;
    assert_eq!(left(), 0);
    assert!(of("node-1").iter().all(|key| has(&ring, key)));

    ring.settled().await;
}

#[tokio::test]
async fn after_an_hour_every_node_counts_only_the_failures_that_leave_the_ring_short_of_replicas() {
    let ring = TestRing::builder().partitions(1).build();
    for node in ["node-1", "node-2", "node-3", "node-4"] {
        let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes: 1024, node: node.parse().unwrap() };
        ring.add_node(node, Arc::new(CacheService::new(config, ring.clock()))).await;
        ring.settled().await;
    }
    for node in ["node-3", "node-4"] {
        ring.crash(node).await;
        ring.settled().await;
    }

    ring.advance(HOUR + HOUR / 4).await;

    assert!(!has(&ring, "lease.node-3") && has(&ring, "lease.node-4"));
    for node in ["node-1", "node-2"] {
        let members = ring.node(node).status().members;
        let failed = members.iter().filter(|member| member.state == "unreachable").map(|member| member.node.as_str());
        assert_eq!(Vec::from_iter(failed), ["node-4"], "at {node}");
    }
}

#[tokio::test]
async fn a_reused_name_gets_a_higher_incarnation_after_its_records_are_removed() {
    let (ring, history) = ring_of(&["node-1", "node-2"]).await;
    ring.crash("node-2").await;
    ring.add_node("node-2", Counter::new("node-2", &history)).await;
    ring.settled().await;

    let former = ring.node("node-2").status().start;
    ring.leave("node-2").await.unwrap();
    ring.settled().await;
    ring.advance(2 * LEASE).await;
    assert_eq!(ring.collect_garbage(LEASE).await.len(), 1);

    ring.add_node("node-2", Counter::new("node-2", &history)).await;
    ring.settled().await;
    assert!(ring.node("node-2").status().start > former);
}

#[tokio::test]
async fn a_node_that_resumes_after_its_records_were_removed_starts_a_new_incarnation() {
    let (ring, _) = ring_of(&["node-1", "node-2"]).await;
    let former = ring.node("node-2").status().start;
    ring.pause("node-2");
    ring.advance(4 * LEASE).await;
    assert_eq!(ring.collect_garbage(LEASE).await.len(), 1);
    assert!(!has(&ring, "lease.node-2"));

    ring.resume("node-2");
    ring.settled().await;
    assert!(ring.node("node-2").status().start > former);
    assert_eq!(ring.node("node-2").owned_partitions().len(), 8);
}

#[tokio::test]
async fn a_dead_owners_lease_is_retained_while_a_claim_refers_to_it() {
    let (ring, _) = ring_of(&["node-1", "node-2"]).await;
    ring.pause("node-1");
    ring.crash("node-2").await;

    // No node is running to take over the crashed node's partitions.
    ring.advance(10 * LEASE).await;
    ring.resume("node-1");
    ring.advance(LEASE + LEASE / 2).await;
    ring.collect_garbage(Duration::ZERO).await;
    ring.settled().await;
    assert_eq!(ring.node("node-1").owned_partitions().len(), 16);
}
