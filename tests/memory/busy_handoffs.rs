//! Handoffs while calls are slow, or call other keys of their own partition.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use nats_ring::internals::rpc::server::ServerLimits;
use nats_ring::node::WeakRing;
use nats_ring::testing::{TestNode, TestRing};
use nats_ring::{BoxError, Bytes, Chunks, Grant, Request, Service, ServiceError, async_trait};
use tokio::time::sleep;

/// Counts the calls of each partition, and hands the counts off.
#[derive(Default)]
struct Counter {
    work_time: Duration,
    calls_per_key: Option<NonZeroUsize>,
    /// The operation that a call with a payload invokes on another key.
    nested: Option<&'static str>,
    node: OnceLock<WeakRing>,
    counts: [AtomicU64; 16],
}

#[async_trait]
impl Service for Counter {
    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        self.calls_per_key
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        if request.payload.is_empty() {
            return Ok(Bytes::new());
        }

        sleep(self.work_time).await;

        if let Some(operation) = self.nested {
            self.node.get().unwrap().upgrade().unwrap().call("inner", operation, "").await?;
        }

        self.counts[grant.partition.index()].fetch_add(1, Ordering::SeqCst);
        Ok(Bytes::new())
    }

    async fn snapshot(&self, grant: &Grant, _: usize) -> Result<Chunks, BoxError> {
        let count = nats_ring::json(&self.counts[grant.partition.index()].load(Ordering::SeqCst))?;
        Ok(Box::pin(futures::stream::iter([Ok(count)])))
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, _: Duration) -> Result<(), BoxError> {
        self.counts[grant.partition.index()].store(serde_json::from_slice(&chunks[0])?, Ordering::SeqCst);
        Ok(())
    }
}

/// Calls that arrive at a fixed rate while `node-1` drains.
struct Load {
    partitions: u16,
    interval: Duration,
    /// The node that makes the calls.
    through: &'static str,
    timeout: Duration,
    call_timeout: Duration,
}

const LOAD: Load = Load {
    partitions: 1,
    interval: Duration::from_millis(500),
    through: "node-2",
    timeout: Duration::from_secs(5),
    call_timeout: Duration::from_secs(10),
};

/// Asserts that the drain finishes under load, with every acknowledged call counted. Returns the number of calls that
/// failed with each code.
async fn failures_in_drain(load: Load, counter: impl Fn() -> Counter) -> BTreeMap<String, u64> {
    let ring = TestRing::builder().partitions(load.partitions).build();
    let limits = ServerLimits { execution: load.call_timeout, ..ServerLimits::default() };
    let services = [Arc::new(counter()), Arc::new(counter())];

    for (name, service) in ["node-1", "node-2"].into_iter().zip(&services) {
        let node = ring.add_node(TestNode::new(name).limits(limits.clone()), service.clone()).await;
        assert!(service.node.set(node.downgrade()).is_ok());
        ring.settled().await;
    }

    let caller = ring.node(load.through);
    let call = |number: usize| {
        let caller = caller.clone();
        tokio::spawn(async move { caller.call(format!("key-{number}"), "add", "1").timeout(load.timeout).await })
    };

    let draining = ring.node("node-1");
    let mut calls = Vec::new();
    let mut drain = None;
    while draining.status().owned() > 0 {
        assert!(calls.len() < 5000, "the drain has not finished");
        calls.push(call(calls.len()));
        sleep(load.interval).await;

        if calls.len() == 20 {
            let draining = draining.clone();
            drain = Some(tokio::spawn(async move { draining.shutdown().await }));
        }
    }

    drain.unwrap().await.unwrap().unwrap();

    let mut failures = BTreeMap::new();
    let mut acknowledged = 0;
    for result in join_all(calls).await {
        match result.unwrap() {
            Ok(_) => acknowledged += 1,
            Err(error) => *failures.entry(error.code().to_owned()).or_default() += 1,
        }
    }

    let counted: u64 = services[1].counts.iter().map(|count| count.load(Ordering::SeqCst)).sum();
    let unknown = failures.get("unknown").copied().unwrap_or(0);
    assert!((acknowledged..=acknowledged + unknown).contains(&counted), "{counted} of {acknowledged}, {failures:?}");

    failures
}

fn slow(seconds: u64) -> Counter {
    Counter { work_time: Duration::from_secs(seconds), ..Counter::default() }
}

#[tokio::test(start_paused = true)]
async fn no_slow_call_fails_in_a_drain_if_each_partition_has_gaps() {
    assert_eq!(failures_in_drain(Load { partitions: 16, ..LOAD }, || slow(4)).await, BTreeMap::new());
}

/// The partition pauses for 4 s, and each call has only 1 s to spare.
#[tokio::test(start_paused = true)]
async fn without_gaps_only_the_calls_that_cannot_finish_fail_and_are_safe_to_retry() {
    let failures = failures_in_drain(LOAD, || slow(4)).await;

    assert_eq!(Vec::from_iter(failures.keys()), ["unavailable"]);
    assert!(failures["unavailable"] <= 7, "{failures:?}");
}

/// Twice is too little, because the owner deducts up to a fifth of the timeout for clock drift.
#[tokio::test(start_paused = true)]
async fn no_slow_call_fails_in_a_drain_if_callers_allow_three_times_its_duration() {
    let load = Load { timeout: Duration::from_secs(12), ..LOAD };
    assert_eq!(failures_in_drain(load, || slow(4)).await, BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn a_drain_outlasts_its_timeout_while_it_waits_for_a_call() {
    let load = Load { timeout: Duration::from_secs(300), call_timeout: Duration::from_secs(100), ..LOAD };
    assert_eq!(failures_in_drain(load, || slow(90)).await, BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn no_call_fails_in_a_drain_if_calls_call_their_own_partition() {
    for (through, nested) in [("node-2", "get"), ("node-2", "add"), ("node-1", "get")] {
        for calls_per_key in [None, NonZeroUsize::new(1)] {
            let load = Load { interval: Duration::from_millis(10), through, ..LOAD };
            let work_time = Duration::from_millis(100);
            let counter = || Counter { work_time, calls_per_key, nested: Some(nested), ..Counter::default() };

            assert_eq!(failures_in_drain(load, counter).await, BTreeMap::new(), "{nested} through {through}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_finishes_although_nested_calls_look_like_their_parents() {
    let load = Load { interval: Duration::from_millis(100), through: "node-1", ..LOAD };
    let failures = failures_in_drain(load, || Counter { nested: Some("add"), ..slow(1) }).await;

    assert!(failures.values().sum::<u64>() < 100, "{failures:?}");
}
