//! Watchers lose nothing during planned changes of the ring, and learn of a gap soon after a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use nats_ring::cache::{
    CacheClient, CacheConfig, CacheService, Condition, EntryEvent, EntryWatch, Limits, Selection, WatchFilter,
};
use nats_ring::internals::rpc::Bus;
use nats_ring::testing::TestRing;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const SECOND: Duration = Duration::from_secs(1);

/// Adds a node, and returns the task that removes its expired entries and publishes its changes.
async fn add_node(ring: &TestRing, name: &str) -> AbortOnDropHandle<()> {
    add_node_with_memory(ring, name, 1 << 24).await
}

async fn add_node_with_memory(ring: &TestRing, name: &str, memory_bytes: u64) -> AbortOnDropHandle<()> {
    let config = CacheConfig { memory_bytes, max_value_bytes: 1024, node: name.parse().unwrap() };
    let service = Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()));
    let node = ring.add_node(name, service.clone()).await;

    let sweeping = Arc::clone(&service).run_sweeper();
    let publishing = service.run_change_feed(node.bus(), node.status().ring);

    AbortOnDropHandle::new(tokio::spawn(futures::future::join(sweeping, publishing).map(drop)))
}

async fn watch_with_expiry(ring: &TestRing) -> EntryWatch {
    let name = ring.node("node-1").status().ring;
    let mut watch = EntryWatch::open_with_expiry(Arc::new(ring.bus()), &name).await.unwrap();

    assert_eq!(watch.next().await, Some(EntryEvent::Watching));
    watch
}

/// The events of the coming `duration`, each as its name and key.
async fn events_within(watch: &mut EntryWatch, duration: Duration) -> Vec<String> {
    let mut events = Vec::new();
    let collecting = async {
        while let Some(event) = watch.next().await {
            events.push(match event {
                EntryEvent::Changed(change) => format!("{} {}", change.event, change.key.unwrap_or_default()),
                other => format!("{other:?}"),
            });
        }
    };

    assert!(timeout(duration, collecting).await.is_err(), "the watch has ended");
    events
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

#[tokio::test(start_paused = true)]
async fn each_expiry_is_reported_once_within_a_second_and_only_to_watches_that_ask() {
    let ring = TestRing::builder().partitions(8).build();
    let _nodes = [add_node(&ring, "node-1").await, add_node(&ring, "node-2").await, add_node(&ring, "node-3").await];
    ring.settled().await;

    let mut ordinary = watch(&ring).await;
    let mut with_expiry = watch_with_expiry(&ring).await;
    let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits::default());

    for key in ["lapsed", "renewed", "deleted", "invalidated"] {
        cache.set(key.into(), "1".into(), Some(SECOND * 2)).await.unwrap();
    }

    cache.touch("renewed".into(), SECOND * 60, Condition::NONE).await.unwrap();
    cache.delete("deleted".into()).await.unwrap();
    cache.invalidate(&Selection::Prefix("inv".into())).await.unwrap();

    let early = events_within(&mut with_expiry, SECOND * 19 / 10).await;
    assert!(early.iter().all(|event| !event.starts_with("expire") && event != "Missed"), "{early:?}");
    assert_eq!(events_within(&mut with_expiry, SECOND).await, ["expire lapsed"]);
    assert_eq!(events_within(&mut with_expiry, SECOND * 5).await, [""; 0]);

    assert_eq!(events_within(&mut ordinary, SECOND).await, early);
}

#[tokio::test(start_paused = true)]
async fn an_eviction_is_a_gap_for_the_watches_with_expiry_that_select_the_entry() {
    let ring = TestRing::builder().partitions(2).build();
    let _node = add_node_with_memory(&ring, "node-1", 1 << 20).await;
    ring.settled().await;

    let with_prefix = |watch: EntryWatch, prefix: &str| {
        let mut filter = WatchFilter::default();
        filter.prefix = Some(prefix.to_owned());
        watch.with_filter(filter)
    };
    let mut presence = with_prefix(watch_with_expiry(&ring).await, "online:");
    let mut unrelated = with_prefix(watch_with_expiry(&ring).await, "lock:");
    let mut ordinary = with_prefix(watch(&ring).await, "online:");

    let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits::default());
    let filling = async {
        ring.advance(SECOND * 2).await;
        cache.set("online:ada".into(), "1".into(), Some(SECOND * 5)).await.unwrap();

        let page = format!("\"{}\"", "x".repeat(1000));
        for number in 0..2000 {
            cache.set(format!("page:{number}").into(), page.clone().into(), None).await.unwrap();
            ring.advance(Duration::from_millis(1)).await;
        }

        assert!(!cache.exists("online:ada".into()).await.unwrap());
    };

    let limit = SECOND * 20;
    let ((), presence, unrelated, ordinary) = tokio::join!(
        filling,
        events_within(&mut presence, limit),
        events_within(&mut unrelated, limit),
        events_within(&mut ordinary, limit),
    );

    assert_eq!(presence, ["set online:ada", "Missed"]);
    assert_eq!(unrelated, [""; 0]);
    assert_eq!(ordinary, ["set online:ada"]);
}

#[tokio::test(start_paused = true)]
async fn the_expiry_of_an_entry_precedes_the_write_that_replaces_it() {
    let ring = TestRing::builder().partitions(1).build();
    let _node = add_node(&ring, "node-1").await;
    ring.settled().await;

    let mut watch = watch_with_expiry(&ring).await;
    let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits::default());

    // Faster than the sweeper, and with values that do and do not fit the previous one's place.
    for number in 0..30 {
        let value = "1".repeat(1 + number / 2 % 2);
        cache.set("lock".into(), value.into(), Some(Duration::from_millis(1))).await.unwrap();
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    assert_eq!(events_within(&mut watch, SECOND).await, ["set lock", "expire lock"].repeat(30));
}

#[tokio::test(start_paused = true)]
async fn nodes_report_expiries_only_while_a_watch_asks_for_them() {
    let ring = TestRing::builder().partitions(8).build();
    let _node = add_node(&ring, "node-1").await;
    ring.settled().await;

    let mut ordinary = watch(&ring).await;
    let subject = format!("{}.changes.*", ring.node("node-1").status().ring);
    let mut reports_expiries_after = async |duration| {
        events_within(&mut ordinary, duration).await;

        let bus = ring.bus();
        let message = bus.subscribe(&subject, None, 16).await.unwrap().next().await.unwrap();
        String::from_utf8_lossy(&message.payload).contains("expiry")
    };

    assert!(!reports_expiries_after(SECOND).await);

    drop(watch_with_expiry(&ring).await);
    assert!(reports_expiries_after(SECOND).await);
    assert!(!reports_expiries_after(SECOND * 16).await);
}

/// A watcher that rereads on `Missed` keeps a set of the live keys, while nodes join, drain and crash.
#[tokio::test(start_paused = true)]
async fn a_watcher_learns_of_every_expiry_while_partitions_move() {
    const KEYS: u32 = 3000;
    const KEY_INTERVAL: Duration = Duration::from_millis(10);

    for seed in 0..4 {
        let ring = TestRing::builder().seed(seed).partitions(8).build();
        let _first = add_node(&ring, "node-1").await;
        let second = add_node(&ring, "node-2").await;
        ring.settled().await;

        let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits::default());
        let mut watch = watch_with_expiry(&ring).await;
        let mut deadlines = BTreeMap::new();

        for number in 0..KEYS {
            let key = format!("key-{number}");
            let ttl = SECOND * 2 + KEY_INTERVAL * number;

            deadlines.insert(key.clone(), ring.elapsed() + ttl);
            cache.set(key.into(), "1".into(), Some(ttl)).await.unwrap();
        }

        let changing = async {
            ring.advance(SECOND * 2 + Duration::from_millis(37 * seed)).await;
            let third = add_node(&ring, "node-3").await;
            ring.settled().await;
            ring.leave("node-2").await.unwrap();
            drop(second);

            ring.advance(SECOND * 2).await;
            drop(third);
            ring.crash("node-3").await;
        };

        let watching = async {
            let mut expiries = 0;

            while let Ok(event) = timeout(SECOND * 20, watch.next()).await {
                match event.unwrap() {
                    EntryEvent::Changed(change) if change.event == "expire" => {
                        let deadline = deadlines.remove(&change.key.unwrap());
                        assert!(deadline.is_none_or(|deadline| deadline <= ring.elapsed()), "seed {seed}");
                        expiries += 1;
                    }
                    EntryEvent::Missed => deadlines.retain(|_, deadline| *deadline > ring.elapsed()),
                    _ => {}
                }
            }

            expiries
        };

        let ((), expiries) = tokio::join!(changing, watching);
        assert_eq!(deadlines, BTreeMap::new(), "seed {seed}");
        assert!(expiries > KEYS / 2, "seed {seed}: {expiries}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_is_a_gap_only_for_a_watch_with_expiry() {
    let ring = TestRing::builder().partitions(8).build();
    let _nodes = [add_node(&ring, "node-1").await, add_node(&ring, "node-2").await];
    ring.settled().await;

    let mut ordinary = watch(&ring).await;
    let mut with_expiry = watch_with_expiry(&ring).await;

    let (left, ordinary, with_expiry) = tokio::join!(
        ring.leave("node-2"),
        events_within(&mut ordinary, SECOND * 20),
        events_within(&mut with_expiry, SECOND * 20)
    );

    left.unwrap();
    assert_eq!(ordinary, [""; 0]);
    assert_eq!(with_expiry.last().map(String::as_str), Some("Missed"));
}
