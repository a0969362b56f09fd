//! Handoffs that failed earlier delay neither a failover nor a drain.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nats_ring::admin::Admin;
use nats_ring::node::Event;
use nats_ring::testing::TestRing;
use nats_ring::{BoxError, Bytes, Chunks, Grant, NodeName, PartitionId, Request, Service, ServiceError, async_trait};

/// Enough for the backoff to reach its maximum of a minute.
const FAILURES: u32 = 10;
/// The lease, and a margin.
const FAILOVER_TIME: Duration = Duration::from_secs(4);

/// Its hooks fail as often as their counters say.
#[derive(Default)]
struct Flaky {
    replicates: bool,
    own_failures: AtomicU32,
    snapshot_failures: AtomicU32,
}

fn fail_while(failures: &AtomicU32) -> Result<(), BoxError> {
    match failures.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) {
        Ok(_) => Err("fails as told".into()),
        Err(_) => Ok(()),
    }
}

#[async_trait]
impl Service for Flaky {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn replicates(&self) -> bool {
        self.replicates
    }

    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        fail_while(&self.own_failures)
    }

    async fn snapshot(&self, _: &Grant, _: usize) -> Result<Chunks, BoxError> {
        fail_while(&self.snapshot_failures)?;
        Ok(Box::pin(futures::stream::iter([Ok(Bytes::from_static(b"state"))])))
    }
}

/// Returns a ring whose only partition has just failed to move from `owner` to `target`, for the last time.
async fn after_failed_handoffs(owner: &Arc<Flaky>, target: &Arc<Flaky>) -> TestRing {
    let ring = TestRing::builder().partitions(1).build();
    let node = ring.add_node("owner", owner.clone()).await;
    ring.settled().await;
    ring.add_node("target", target.clone()).await;

    let store = Arc::new(ring.store().clone());
    let admin = Admin::over(node.status().ring, store, Arc::new(ring.bus())).await.unwrap();
    ring.settled().await;
    admin.pin(PartitionId::new(0), &NodeName::new("target").unwrap()).await.unwrap();

    while owner.snapshot_failures.load(Ordering::SeqCst) + target.own_failures.load(Ordering::SeqCst) > 0 {
        assert!(ring.elapsed() < Duration::from_secs(900), "the handoff is not retried");
        ring.advance(Duration::from_millis(100)).await;
    }

    ring.advance(Duration::from_secs(2)).await;
    assert_eq!(node.status().owned(), 1);
    ring
}

fn flaky(replicates: bool, own_failures: u32) -> Arc<Flaky> {
    Arc::new(Flaky { replicates, own_failures: own_failures.into(), ..Flaky::default() })
}

async fn assert_served_within(ring: &TestRing, timeout: Duration) {
    let reply = ring.node("target").call("key", "get", "").read().timeout(timeout).await.unwrap();
    assert_eq!(reply.node.as_str(), "target");
}

#[tokio::test(start_paused = true)]
async fn the_target_of_failed_handoffs_takes_over_at_once_and_with_its_replica() {
    for replicates in [false, true] {
        let ring = after_failed_handoffs(&flaky(replicates, 0), &flaky(replicates, FAILURES)).await;
        let mut events = ring.node("target").events();

        ring.crash("owner").await;
        assert_served_within(&ring, FAILOVER_TIME).await;
        assert!(!std::iter::from_fn(|| events.try_recv().ok()).any(|event| matches!(*event, Event::Lost { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn failed_handoffs_do_not_lengthen_the_backoff_after_a_failed_takeover() {
    let target = flaky(false, FAILURES);
    let ring = after_failed_handoffs(&flaky(false, 0), &target).await;

    target.own_failures.store(1, Ordering::SeqCst);
    ring.crash("owner").await;
    assert_served_within(&ring, FAILOVER_TIME + Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_wait_for_the_backoff_of_earlier_handoffs() {
    let failing_snapshots = Arc::new(Flaky { snapshot_failures: FAILURES.into(), ..Flaky::default() });
    let pairs = [
        (failing_snapshots, flaky(false, 0)),
        (flaky(false, 0), flaky(false, FAILURES)),
        (flaky(true, 0), flaky(true, FAILURES)),
    ];

    for (owner, target) in pairs {
        let ring = after_failed_handoffs(&owner, &target).await;
        let began = ring.elapsed();

        ring.leave("owner").await.unwrap();
        assert!(ring.elapsed() - began < Duration::from_secs(6));
        assert_served_within(&ring, Duration::from_secs(1)).await;
    }
}
