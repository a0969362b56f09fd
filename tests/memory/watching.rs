//! Watchers lose nothing during planned changes of the ring, and learn of a gap soon after a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, EntryEvent, EntryWatch, Limits};
use nats_ring::rpc::Bus;
use nats_ring::testing::TestRing;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const SECOND: Duration = Duration::from_secs(1);

/// Adds a node, and returns the task that publishes its changes.
async fn add_node(ring: &TestRing, name: &str) -> AbortOnDropHandle<()> {
    let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1024, node: name.parse().unwrap() };
    let service = Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()));
    let node = ring.add_node(name, service.clone()).await;

    AbortOnDropHandle::new(tokio::spawn(service.run_change_feed(node.bus(), node.status().ring)))
}

async fn watch(ring: &TestRing) -> EntryWatch {
    let mut watch = EntryWatch::open(Arc::new(ring.bus()), &ring.node("node-1").status().ring).await.unwrap();
    assert_eq!(watch.next().await, Some(EntryEvent::Watching));
    watch
}

#[tokio::test(start_paused = true)]
async fn joins_drains_and_restarts_lose_no_event_and_report_no_gap() {
    let ring = TestRing::builder().partitions(8).build();
    let _first = add_node(&ring, "node-1").await;
    ring.settled().await;

    let mut watch = watch(&ring).await;
    let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits::default());
    let done = CancellationToken::new();

    let changing = async {
        let second = add_node(&ring, "node-2").await;
        let third = add_node(&ring, "node-3").await;
        ring.settled().await;
        ring.leave("node-2").await.unwrap();
        drop(second);

        let restarted = add_node(&ring, "node-2").await;
        ring.settled().await;
        ring.leave("node-3").await.unwrap();
        drop(third);
        done.cancel();

        Some(restarted)
    };

    let writing = async {
        let mut written = BTreeMap::<String, usize>::new();
        for key in (0..16).cycle().map(|number| format!("key-{number}")).take_while(|_| !done.is_cancelled()) {
            cache.set(key.clone().into(), "1".into(), None).await.unwrap();
            *written.entry(key).or_default() += 1;
            tokio::time::sleep(Duration::from_millis(3)).await;
        }

        written
    };

    let watching = async {
        let mut reported = BTreeMap::<String, usize>::new();

        // The wait is long enough for the watcher to notice that node-3 is silent.
        while let Ok(event) = timeout(SECOND * 20, watch.next()).await {
            let Some(EntryEvent::Changed(change)) = event else { panic!("{event:?}") };
            *reported.entry(change.key.unwrap()).or_default() += 1;
        }

        reported
    };

    let (_restarted, written, reported) = tokio::join!(changing, writing, watching);
    assert_eq!(written.len(), 16);
    assert_eq!(reported, written);
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_reported_within_five_seconds_without_any_write() {
    let ring = TestRing::builder().partitions(8).build();
    let _first = add_node(&ring, "node-1").await;
    let second = add_node(&ring, "node-2").await;

    ring.settled().await;
    let mut watch = watch(&ring).await;
    assert!(timeout(SECOND * 20, watch.next()).await.is_err());

    drop(second);
    let (event, ()) = tokio::join!(timeout(SECOND * 5, watch.next()), ring.crash("node-2"));
    assert_eq!(event, Ok(Some(EntryEvent::Missed)));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_starts_without_watchers_publishes_nothing_further() {
    let ring = TestRing::builder().partitions(8).build();
    let _publisher = add_node(&ring, "node-1").await;
    ring.settled().await;
    ring.advance(SECOND).await;

    let bus = ring.bus();
    let subject = format!("{}.changes.*", ring.node("node-1").status().ring);
    let mut messages = bus.subscribe(&subject, None, 16).await.unwrap();

    CacheClient::new(ring.caller(), Limits::default()).set("key".into(), "1".into(), None).await.unwrap();
    ring.advance(SECOND * 2).await;
    assert!(messages.next().now_or_never().is_none());
}
