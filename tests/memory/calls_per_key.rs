//! `Service::calls_per_key`: the order, bounds and deadlines of the requests that wait for their key.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use nats_ring::admin::Admin;
use nats_ring::internals::rpc::server::ServerLimits;
use nats_ring::node::Ring;
use nats_ring::service::Preparation;
use nats_ring::testing::{TestNode, TestRing};
use nats_ring::{Bytes, Grant, NodeName, PartitionId, Request, Service, ServiceError, async_trait};
use tokio::time::sleep;

const LONG: Duration = Duration::from_secs(60);

/// Takes a number and the milliseconds to work on it. Several nodes can share one.
#[derive(Default)]
struct Sequencer {
    limit: usize,
    started: Mutex<Vec<u64>>,
    running: AtomicUsize,
    most_running: AtomicUsize,
}

struct Running<'a>(&'a Sequencer);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
    }
}

#[async_trait]
impl Service for Sequencer {
    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        NonZeroUsize::new(self.limit)
    }

    fn only_reads(&self, operation: &str) -> bool {
        operation == "read"
    }

    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let (number, work_ms): (u64, u64) = request.json()?;
        self.started.lock().unwrap().push(number);
        self.most_running.fetch_max(self.running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        let _running = Running(self);

        if work_ms > 0 {
            sleep(Duration::from_millis(work_ms)).await;
        }

        assert_ne!(request.operation, "panic");
        Ok(Bytes::new())
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        let commit = (request.operation == "commit").then(|| sleep(Duration::from_secs(1)).map(Ok).boxed());
        (self.handle(grant, request).await, commit)
    }
}

/// A ring whose only partition belongs to `node-1`. `node-2` shares its service.
async fn ring_with(limit: usize, limits: ServerLimits) -> (TestRing, Arc<Sequencer>) {
    let ring = TestRing::builder().partitions(1).build();
    let service = Arc::new(Sequencer { limit, ..Sequencer::default() });

    for name in ["node-1", "node-2"] {
        ring.add_node(TestNode::new(name).limits(limits.clone()), service.clone()).await;
        ring.settled().await;
    }

    (ring, service)
}

fn work(number: u64, work_ms: u64) -> Bytes {
    nats_ring::json(&(number, work_ms)).unwrap()
}

/// Returns `ok` or the error code.
async fn call(node: &Ring, key: &str, operation: &str, payload: Bytes) -> String {
    let result = node.call(key, operation, payload).timeout(LONG).await;
    result.map_or_else(|error| error.code().to_owned(), |_| "ok".to_owned())
}

#[tokio::test(start_paused = true)]
async fn reads_and_writes_of_a_key_start_in_order_and_within_the_limit() {
    for (limit, through) in [(1, "node-1"), (1, "node-2"), (3, "node-2")] {
        let (ring, service) = ring_with(limit, ServerLimits::default()).await;
        let node = ring.node(through);

        let calls = (0..20).map(|number| call(&node, "k", ["write", "read"][number as usize % 2], work(number, 10)));
        assert_eq!(join_all(calls).await, ["ok"; 20]);
        assert_eq!(*service.started.lock().unwrap(), Vec::from_iter(0..20));
        assert_eq!(service.most_running.load(Ordering::SeqCst), limit);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_free_during_the_wait_for_a_dependency() {
    let (ring, _) = ring_with(1, ServerLimits::default()).await;
    let node = ring.node("node-1");
    let began = ring.elapsed();

    assert_eq!(join_all((0..10).map(|number| call(&node, "k", "commit", work(number, 10)))).await, ["ok"; 10]);
    assert!(ring.elapsed() - began < Duration::from_millis(1200));
}

#[tokio::test(start_paused = true)]
async fn a_key_is_free_after_a_panic_or_a_timeout() {
    let (ring, service) = ring_with(1, ServerLimits::default()).await;
    let node = ring.node("node-1");

    let calls = [("panic", 10), ("write", 20_000), ("write", 0)];
    let calls = calls.map(|(operation, work_ms)| call(&node, "k", operation, work(0, work_ms)));
    assert_eq!(join_all(calls).await, ["unknown", "unknown", "ok"]);
    assert_eq!(service.most_running.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_rejects_only_its_own_key_and_does_not_count_as_running() {
    let (ring, _) = ring_with(1, ServerLimits { parked: 8, running: 2, ..ServerLimits::default() }).await;
    let node = ring.node("node-1");

    let calls = ["hot", "hot", "hot", "hot", "cold", "cold"].map(|key| call(&node, key, "write", work(0, 10)));
    assert_eq!(join_all(calls).await, ["ok", "ok", "ok", "overloaded", "ok", "ok"]);
}

#[tokio::test(start_paused = true)]
async fn one_key_cannot_take_the_memory_for_waiting_requests() {
    let (ring, _) = ring_with(1, ServerLimits::default()).await;
    let node = ring.node("node-1");
    let large = Bytes::from(format!("{:<60000}", "[0, 10]"));

    let hot = join_all((0..200).map(|_| call(&node, "hot", "write", large.clone())));
    let cold = join_all((0..10).map(|_| call(&node, "cold", "write", large.clone())));
    let (hot, cold) = tokio::join!(hot, cold);

    assert!(hot.contains(&"overloaded".to_owned()));
    assert_eq!(cold, ["ok"; 10]);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_until_its_deadline_is_reported_as_not_executed() {
    let (ring, service) = ring_with(1, ServerLimits::default()).await;
    let owner = ring.node("node-1");
    let other = ring.node("node-2");

    let late = async {
        for timeout in [Duration::from_millis(200), Duration::from_secs(2)] {
            for node in [&owner, &other] {
                let call = || node.call("k", "write", work(1, 0)).timeout(timeout);
                assert_eq!(call().await.unwrap_err().code(), "unavailable");
                assert_eq!(call().once().await.unwrap_err().code(), "unavailable");
            }
        }
    };

    assert_eq!(tokio::join!(biased; call(&owner, "k", "write", work(0, 9000)), late).0, "ok");
    ring.advance(Duration::from_secs(1)).await;
    assert_eq!(*service.started.lock().unwrap(), [0]);
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_continue_in_order_on_the_new_owner() {
    for through in ["node-1", "node-2"] {
        let (ring, service) = ring_with(1, ServerLimits::default()).await;
        let node = ring.node(through);

        let admin =
            Admin::over(node.status().ring, Arc::new(ring.store().clone()), Arc::new(ring.bus())).await.unwrap();

        let calls =
            join_all((0..30).map(|number| node.call("k", "write", work(number, 200)).timeout(LONG).into_future()));
        let (replies, pinned) = tokio::join!(calls, async {
            sleep(Duration::from_millis(500)).await;
            admin.pin(PartitionId::new(0), &NodeName::new("node-2").unwrap()).await
        });

        pinned.unwrap();
        let moved = replies.into_iter().filter(|reply| reply.as_ref().unwrap().node.as_str() == "node-2").count();
        assert!((20..30).contains(&moved), "{moved}");
        assert_eq!(*service.started.lock().unwrap(), Vec::from_iter(0..30));
        assert_eq!(service.most_running.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_limit_holds_across_an_abandoned_handoff() {
    let (ring, service) = ring_with(1, ServerLimits::default()).await;
    let node = ring.node("node-1");

    let calls = join_all((0..3).map(|number| call(&node, "k", "write", work(number, 9000))));
    let abandon = async {
        sleep(Duration::from_millis(500)).await;
        ring.crash("node-2").await;
    };

    let (codes, _, ()) = tokio::join!(calls, node.shutdown(), abandon);
    assert_eq!(codes[0], "ok");
    assert_eq!(service.most_running.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn the_limit_holds_across_incarnations() {
    let ring = TestRing::builder().partitions(1).build();
    let service = Arc::new(Sequencer { limit: 1, ..Sequencer::default() });
    let limits = ServerLimits { execution: LONG, ..ServerLimits::default() };
    let node = ring.add_node(TestNode::new("node-1").limits(limits), service.clone()).await;
    ring.settled().await;

    let after_rejoin = async {
        ring.recreate_store();
        sleep(Duration::from_secs(30)).await;
        call(&node, "k", "write", work(1, 0)).await
    };

    let codes = tokio::join!(biased; call(&node, "k", "write", work(0, 50_000)), after_rejoin);
    assert_eq!(codes, ("unknown".to_owned(), "ok".to_owned()));
    assert_eq!(service.most_running.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_queue_of_instant_calls_does_not_recurse() {
    let (ring, service) = ring_with(1, ServerLimits { parked: 1 << 16, ..ServerLimits::default() }).await;
    let node = ring.node("node-1");

    let calls = (0..5000).map(|number| call(&node, "k", "write", work(number, u64::from(number == 0))));
    assert!(join_all(calls).await.iter().all(|code| code == "ok"));
    assert_eq!(service.started.lock().unwrap().len(), 5000);
}
