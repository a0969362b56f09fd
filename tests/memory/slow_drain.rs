//! Drains and readiness when full syncs take minutes.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits, Selection};
use nats_ring::node::{FullSyncLimits, Ring, Status};
use nats_ring::testing::TestRing;
use nats_ring::types::Factor;
use nats_ring::{Bytes, NodeName};

const LIMITS: Limits = Limits { max_value_bytes: 1 << 20 };
/// Entries of 10 KB, which take one node 200 s to send.
const ENTRIES: u64 = 200;
const LONG: Duration = Duration::from_secs(600);

async fn add(ring: &TestRing, node: &str) -> Ring {
    let node_name = NodeName::new(node).unwrap();
    let config = CacheConfig { memory_bytes: 64 << 20, max_value_bytes: LIMITS.max_value_bytes, node: node_name };
    ring.add_node(node, Arc::new(CacheService::new(config, ring.clock()))).await
}

async fn filled_ring(partitions: u16, nodes: &[&str]) -> TestRing {
    let limits = FullSyncLimits { parallel: 1, bytes_per_second: 10_000 };
    let ring = TestRing::builder().partitions(partitions).full_sync_limits(limits).build();
    for node in nodes {
        add(&ring, node).await;
    }
    ring.settled().await;
    ring.advance(Duration::from_secs(5)).await;
    let (cache, value) = (CacheClient::new(ring.caller(), LIMITS), Bytes::from(format!("{:>10000}", 1)));
    for number in 0..ENTRIES {
        cache.set(format!("key-{number}").into(), value.clone(), None).await.unwrap();
    }
    ring.advance(Duration::from_secs(1)).await;
    ring
}

async fn count(node: &Ring) -> u64 {
    CacheClient::new(Arc::new(node.clone()), LIMITS).count(&Selection::All).await.unwrap()
}

/// Advances time until one of the nodes is ready, and returns its status.
async fn first_ready(ring: &TestRing, nodes: &[Ring]) -> Status {
    let deadline = ring.elapsed() + LONG;
    loop {
        if let Some(status) = nodes.iter().map(Ring::status).find(|status| status.not_ready.is_none()) {
            return status;
        }
        assert!(ring.elapsed() < deadline, "{:?}", nodes[0].status().not_ready);
        ring.advance(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_outlasts_its_timeout_while_it_sends_the_only_replica() {
    let ring = filled_ring(1, &["node-1"]).await;
    add(&ring, "node-2").await.ready().await.unwrap();
    let began = ring.elapsed();
    tokio::time::timeout(LONG, ring.node("node-1").shutdown()).await.unwrap().unwrap();
    assert!(ring.elapsed() - began > Duration::from_secs(120));
    assert_eq!(count(&ring.node("node-2")).await, ENTRIES);
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_serves_at_once_but_is_ready_only_with_its_replicas() {
    let ring = filled_ring(4, &["node-1", "node-2"]).await;
    let joining = add(&ring, "node-3").await;
    joining.ready().await.unwrap();
    assert_eq!(joining.status().not_ready.unwrap(), "syncing replicas: 4 of 4 partitions remain");
    assert_eq!(count(&joining).await, ENTRIES);
    assert_eq!(first_ready(&ring, &[joining]).await.under_replicated(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_waits_for_syncs_to_other_nodes_while_a_partition_has_one_replica() {
    let ring = filled_ring(6, &["node-1"]).await;
    let (store, bus) = (Arc::new(ring.store().clone()), Arc::new(ring.bus()));
    let admin = Admin::over(ring.node("node-1").status().ring, store, bus).await.unwrap();
    admin.set_replicas(Factor::new(2).unwrap()).await.unwrap();
    let joining = [add(&ring, "node-2").await, add(&ring, "node-3").await];
    assert_eq!(first_ready(&ring, &joining).await.under_replicated(), 0);
}

#[tokio::test(start_paused = true)]
async fn nodes_stay_ready_while_they_replace_the_replicas_of_a_failed_peer() {
    let ring = filled_ring(8, &["node-1", "node-2", "node-3", "node-4"]).await;
    ring.crash("node-4").await;
    ring.advance(Duration::from_secs(8)).await;
    for node in ["node-1", "node-2", "node-3"] {
        let status = ring.node(node).status();
        assert!(status.under_replicated() > 0);
        assert_eq!(status.not_ready, None, "{node}");
    }
}
