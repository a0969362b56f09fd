//! Tests of the memory limit that entries share with the ring's data, and of replication backpressure.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use futures::{FutureExt, pin_mut};

use super::replication::FakeChangeLog;
use super::*;
use crate::replica::ReplicatedChange;
use crate::service::{ChangeLog, NotCommitted, ReplicationState};

const BOUND_BYTES: u64 = 8 << 20;

async fn fill(node: &Node, grant: &Grant) {
    for number in 0..1000 {
        node.set(grant, format!("key:{number}").as_bytes(), &json_string(20_000), None).await;
    }
}

#[tokio::test]
async fn entries_yield_up_to_an_eighth_of_the_limit_to_the_ring_and_regain_it() {
    let node = node_with_memory(BOUND_BYTES);
    let grant = grant(0, 1);
    assert_eq!(node.cache.share_memory(0), Some(BOUND_BYTES / 8), "free memory is unknown before the first partition");

    node.own(&grant).await;
    node.sweep(10);
    assert!(node.cache.share_memory(0) > Some(BOUND_BYTES), "an empty cache offers all its memory");

    fill(&node, &grant).await;
    assert!(node.cache.stats().bytes > BOUND_BYTES * 8 / 10);

    // The ring uses more than its share. It gets a lower allowance, and no entry is evicted for the excess.
    let allowance = node.cache.share_memory(BOUND_BYTES / 2).unwrap();
    assert!((BOUND_BYTES / 8..BOUND_BYTES / 6).contains(&allowance), "{allowance}");

    node.sweep(10);
    let used_bytes = node.cache.stats().bytes;
    let bound = BOUND_BYTES * 7 / 8;
    assert!(used_bytes <= bound && used_bytes > bound * 8 / 10, "{used_bytes}");
    assert_eq!(node.cache.stats().capacity_bytes, bound);

    node.cache.share_memory(0);
    node.sweep(10);
    fill(&node, &grant).await;
    assert!(node.cache.stats().bytes > BOUND_BYTES * 8 / 10);
}

#[tokio::test]
async fn owned_entries_yield_to_the_share_of_the_ring_only_once_a_write_needs_room() {
    let (node, grant) = node_with_memory(BOUND_BYTES).owning(grant(0, 1)).await;
    fill(&node, &grant).await;
    node.sweep(10);
    let entries = node.cache.stats().entries;

    node.cache.share_memory(BOUND_BYTES / 8);
    node.sweep(10);
    assert_eq!(node.cache.stats().entries, entries);

    node.set(&grant, b"new", &json_string(20_000), None).await;
    node.sweep(10);
    assert_eq!(node.cache.stats().capacity_bytes, BOUND_BYTES * 7 / 8);
}

#[tokio::test]
async fn entries_yield_to_replication_logs_that_cannot_shrink() {
    let (node, grant) = node_with_memory(BOUND_BYTES).owning(grant(0, 1)).await;
    fill(&node, &grant).await;

    for (required_mib, capacity_mib) in [(8, 8), (11, 5), (100, 4), (0, 8)] {
        node.cache.require_memory(required_mib << 20);
        node.sweep(10);

        let stats = node.cache.stats();
        assert_eq!(stats.capacity_bytes, capacity_mib << 20, "{required_mib} MiB required");
        assert!(stats.bytes <= stats.capacity_bytes, "{required_mib} MiB required");
    }
}

/// A log whose replicas can be made to lag too far behind.
#[derive(Debug)]
struct LaggingLog {
    inner: Arc<FakeChangeLog>,
    is_lagging: AtomicBool,
}

impl ChangeLog for LaggingLog {
    fn append(&self, change: ReplicatedChange) {
        self.inner.append(change);
    }

    fn copies(&self) -> ReplicationState {
        self.inner.copies()
    }

    fn committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        self.inner.committed(version)
    }

    fn is_far_ahead(&self) -> bool {
        self.is_lagging.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_replicas_delay_a_write_briefly_and_never_a_read() {
    let log = Arc::new(LaggingLog { inner: FakeChangeLog::new(2, 2), is_lagging: AtomicBool::new(false) });
    let (node, grant) = node().owning(grant(0, 1).with_log(log.clone())).await;
    assert!(node.set(&grant, b"k", b"1", None).now_or_never().is_some(), "an eventual write does not wait");

    log.is_lagging.store(true, Ordering::Relaxed);
    assert!(node.get(&grant, b"k").now_or_never().is_some());

    let write = node.set(&grant, b"k", b"2", None);
    pin_mut!(write);
    assert!((&mut write).now_or_never().is_none());

    log.inner.commit(version(1, 2));
    assert_eq!((&mut write).now_or_never(), Some(version(1, 2)));

    // The write gets its response even though no replica acknowledges it.
    let limit = Duration::from_secs(2);
    assert_eq!(tokio::time::timeout(limit, node.set(&grant, b"k", b"3", None)).await, Ok(version(1, 3)));
}
