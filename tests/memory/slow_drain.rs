//! Drains and readiness when full syncs or state transfers take minutes.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits, Selection};
use nats_ring::internals::service::MembershipHooks;
use nats_ring::node::{FullSyncLimits, NodeError, Ring, Status};
use nats_ring::service::BuiltinHooks;
use nats_ring::testing::TestRing;
use nats_ring::types::Factor;
use nats_ring::{BoxError, Bytes, Chunks, Grant, NodeName, Release, Request, Service, ServiceError, async_trait};

const LIMITS: Limits = Limits { max_value_bytes: 1 << 20 };
/// Entries of 10 KB, which take one node 200 s to send.
const ENTRIES: u64 = 200;
const BYTES_PER_SECOND: u64 = 10_000;
const LONG: Duration = Duration::from_secs(600);

async fn add(ring: &TestRing, node: &str) -> Ring {
    let node_name = NodeName::new(node).unwrap();
    let config = CacheConfig { memory_bytes: 64 << 20, max_value_bytes: LIMITS.max_value_bytes, node: node_name };
    ring.add_node(node, Arc::new(CacheService::new(config, ring.clock()))).await
}

async fn filled_ring(partitions: u16, nodes: &[&str]) -> TestRing {
    filled_ring_at_rate(partitions, nodes, BYTES_PER_SECOND).await
}

async fn filled_ring_at_rate(partitions: u16, nodes: &[&str], bytes_per_second: u64) -> TestRing {
    let limits = FullSyncLimits { parallel: 1, bytes_per_second };
    let ring = TestRing::builder().partitions(partitions).full_sync_limits(limits).build();
    for node in nodes {
        add(&ring, node).await;
    }

    ring.settled().await;
    ring.advance(Duration::from_secs(5)).await;

    let cache = CacheClient::new(ring.caller(), LIMITS);
    let value = Bytes::from(format!("{:>10000}", 1));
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

/// Returns a ring with one partition, a follower of that partition, and a node that holds no replica.
async fn ring_with_spare_node(bytes_per_second: u64) -> (TestRing, &'static str, Ring) {
    let ring = filled_ring_at_rate(1, &["node-1", "node-2", "node-3"], bytes_per_second).await;
    let spare = add(&ring, "node-4").await;
    ring.advance(Duration::from_secs(5)).await;

    let (owner, _) = ring.owners().await.into_values().next().unwrap();
    (ring, if owner.as_str() == "node-1" { "node-2" } else { "node-1" }, spare)
}

#[tokio::test(start_paused = true)]
async fn a_follower_drains_for_as_long_as_the_owner_syncs_its_replacement() {
    let (ring, follower, spare) = ring_with_spare_node(BYTES_PER_SECOND).await;
    let began = ring.elapsed();
    ring.leave(follower).await.unwrap();
    assert!(ring.elapsed() - began > Duration::from_secs(120));
    assert_eq!((spare.status().under_replicated(), count(&spare).await), (0, ENTRIES));
}

#[tokio::test(start_paused = true)]
async fn a_follower_gives_up_if_the_sync_of_its_replacement_stands_still() {
    // At this rate, minutes pass between two chunks.
    let (ring, follower, spare) = ring_with_spare_node(200).await;
    let began = ring.elapsed();
    assert!(matches!(ring.leave(follower).await, Err(NodeError::DrainIncomplete)));
    assert!(ring.elapsed() - began < Duration::from_secs(90));
    assert_eq!(count(&spare).await, ENTRIES);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "is it frozen?")]
async fn leave_panics_if_the_node_is_frozen() {
    let ring = TestRing::builder().partitions(1).build();
    add(&ring, "node-1").await;
    ring.settled().await;
    ring.pause("node-1");

    let _ = ring.leave("node-1").await;
}

/// An unreplicated service that is slow to hand off its partitions.
#[derive(Default)]
struct SlowToMove {
    release_time: Duration,
    is_flushing: bool,
    /// The time that `snapshot` takes to produce each chunk, and to end its stream.
    chunk_time: Duration,
    /// The chunks in the next snapshot. Each has one more than the last, as if the state were growing.
    chunks: AtomicUsize,
    restore_time: Duration,
    /// How many calls of `restore` fail before one succeeds.
    failing_restores: usize,
    restores: AtomicUsize,
    restored_chunks: AtomicUsize,
}

impl MembershipHooks for SlowToMove {
    fn is_flushing(&self) -> bool {
        self.is_flushing
    }
}

#[async_trait]
impl Service for SlowToMove {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        tokio::time::sleep(self.release_time).await;
        Ok(())
    }

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks::default().with_membership(self)
    }

    async fn snapshot(&self, _: &Grant, _: usize) -> Result<Chunks, BoxError> {
        let chunk_time = self.chunk_time;
        tokio::time::sleep(chunk_time).await;

        let chunks = futures::stream::unfold(self.chunks.fetch_add(1, Ordering::SeqCst), move |remaining| async move {
            tokio::time::sleep(chunk_time).await;
            Some((Ok(Bytes::from_static(b"state")), remaining.checked_sub(1)?))
        });

        Ok(chunks.boxed())
    }

    async fn restore(&self, _: &Grant, chunks: Vec<Bytes>, _: Duration) -> Result<(), BoxError> {
        tokio::time::sleep(self.restore_time).await;

        if self.restores.fetch_add(1, Ordering::SeqCst) < self.failing_restores {
            return Err("cannot restore".into());
        }

        self.restored_chunks.store(chunks.len(), Ordering::SeqCst);
        Ok(())
    }
}

/// Drains the owner of a ring's only partition while a second node stands by. Both run `service`.
async fn drain_owner(service: &Arc<SlowToMove>) -> Result<(), NodeError> {
    let ring = TestRing::builder().partitions(1).build();
    let owner = ring.add_node("node-1", service.clone()).await;
    ring.settled().await;
    ring.add_node("node-2", service.clone()).await;
    ring.settled().await;
    assert_eq!((owner.status().owned(), service.restores.load(Ordering::SeqCst)), (1, 0));

    tokio::time::timeout(LONG, owner.shutdown()).await.expect("the drain has not ended")
}

#[tokio::test(start_paused = true)]
async fn a_drain_outlasts_its_timeout_while_it_transfers_unreplicated_state() {
    for (hook_seconds, chunk_seconds, chunks) in [(25, 1, 40), (0, 1, 200), (29, 29, 2)] {
        let service = Arc::new(SlowToMove {
            release_time: Duration::from_secs(hook_seconds),
            chunk_time: Duration::from_secs(chunk_seconds),
            chunks: chunks.into(),
            restore_time: Duration::from_secs(hook_seconds),
            ..SlowToMove::default()
        });

        drain_owner(&service).await.unwrap();
        assert_eq!(service.restored_chunks.load(Ordering::SeqCst), chunks);
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_may_exceed_the_hook_limit_only_while_it_flushes() {
    let release_time = Duration::from_secs(100);

    for (is_flushing, expected) in [(true, Ok(())), (false, Err(NodeError::HookHung))] {
        let service = Arc::new(SlowToMove { release_time, is_flushing, ..SlowToMove::default() });
        assert_eq!(drain_owner(&service).await, expected, "is_flushing: {is_flushing}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_slow_transfer_that_is_repeated_after_a_failure() {
    let chunk_time = Duration::from_secs(1);
    let service = Arc::new(SlowToMove { chunk_time, chunks: 90.into(), failing_restores: 1, ..SlowToMove::default() });
    drain_owner(&service).await.unwrap();
    assert_eq!(service.restored_chunks.load(Ordering::SeqCst), 91);
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_if_its_successor_keeps_failing_although_each_transfer_is_larger() {
    let service = Arc::new(SlowToMove { chunks: 1.into(), failing_restores: usize::MAX, ..SlowToMove::default() });
    assert!(matches!(drain_owner(&service).await, Err(NodeError::DrainIncomplete)));
    assert!(service.restores.load(Ordering::SeqCst) > 3);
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
    let store = Arc::new(ring.store().clone());
    let bus = Arc::new(ring.bus());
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
