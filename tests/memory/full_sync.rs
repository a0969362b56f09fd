//! Full syncs: fault tolerance, progress reporting, and learners that are short of memory.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::node::{Event, FullSyncLimits, LearnerStatus, LossWaitKind, Ring};
use nats_ring::testing::TestRing;
use nats_ring::{
    BoxError, Bytes, Chunks, Grant, NodeName, PartitionId, Release, Request, Service, ServiceError, async_trait,
};
use tokio::sync::broadcast::Receiver;

const VALUE_BYTES: usize = 20_000;
const ENTRIES: usize = 300;
/// A chunk is filled with entries up to this size. At most `WINDOW` chunks are in flight.
const CHUNK_BYTES: u64 = 160 * 1024;
const WINDOW: u64 = 8;
const MEGABYTE: u64 = 1_000_000;

/// Counts the bytes of replication traffic between nodes.
#[derive(Default)]
struct Sent(AtomicU64);

impl Observer for Sent {
    fn saw(&self, _: Duration, what: &Observed<'_>) {
        if let Observed::Published { by: Some(_), message, .. } = what
            && message.subject.ends_with(".copy")
        {
            self.0.fetch_add(message.payload.len() as u64, Ordering::Relaxed);
        }
    }
}

fn limits() -> Limits {
    Limits { max_value_bytes: 1 << 20 }
}

async fn add(ring: &TestRing, node: &str, memory_bytes: u64) -> Ring {
    let config = CacheConfig { memory_bytes, max_value_bytes: 1 << 20, node: NodeName::new(node).unwrap() };
    ring.add_node(node, Arc::new(CacheService::new(config, ring.clock()))).await
}

fn value(number: usize) -> Bytes {
    format!("\"{}\"", char::from(b'a' + (number % 26) as u8).to_string().repeat(VALUE_BYTES)).into()
}

async fn fill(ring: &TestRing) {
    let cache = CacheClient::new(ring.caller(), limits());
    for number in 0..ENTRIES {
        cache.set(format!("key-{number}").into(), value(number), None).await.unwrap();
    }
}

fn learner(owner: &Ring) -> Option<LearnerStatus> {
    owner.status().partitions[0].learners.first().cloned()
}

/// Advances time until the learner has received at least `bytes`.
async fn copied(ring: &TestRing, owner: &Ring, bytes: u64) -> LearnerStatus {
    for _ in 0..5_000 {
        if let Some(learner) = learner(owner).filter(|learner| learner.copied_bytes >= bytes) {
            return learner;
        }

        ring.advance(Duration::from_millis(10)).await;
    }

    panic!("not {bytes} bytes of a copy within 50 s: {:?}", learner(owner));
}

/// Advances time until two replicas are in sync.
async fn two_copies(ring: &TestRing, owner: &Ring) {
    for _ in 0..12_000 {
        if owner.status().partitions[0].replicas.len() == 2 {
            return;
        }

        ring.advance(Duration::from_millis(10)).await;
    }

    panic!("no second copy within two minutes: {:?}", learner(owner));
}

fn about_copies(events: &mut Receiver<Arc<Event>>) -> Vec<Event> {
    std::iter::from_fn(|| events.try_recv().ok())
        .filter(|event| {
            matches!(
                **event,
                Event::CopyStarted { .. }
                    | Event::CopyProgress { .. }
                    | Event::CopyDone { .. }
                    | Event::CopyFailed { .. }
                    | Event::CopyShort { .. }
            )
        })
        .map(|event| (*event).clone())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn full_sync_resumes_after_a_two_second_link_cut() {
    let sent = Arc::new(Sent::default());
    let copying = FullSyncLimits { parallel: 1, bytes_per_second: MEGABYTE };
    let builder = TestRing::builder().partitions(1).lease(Duration::from_secs(10)).full_sync_limits(copying);
    let ring = builder.observer(sent.clone()).build();
    let owner = add(&ring, "node-1", 64 * MEGABYTE).await;
    ring.settled().await;
    fill(&ring).await;
    let mut events = owner.events();
    add(&ring, "node-2", 64 * MEGABYTE).await;

    let on_the_way = copied(&ring, &owner, 2 * MEGABYTE).await;
    let total = on_the_way.total_bytes.unwrap();
    assert!((6 * MEGABYTE..8 * MEGABYTE).contains(&total), "{total}");
    let rate = on_the_way.bytes_per_second.unwrap();
    assert!((MEGABYTE / 2..2 * MEGABYTE).contains(&rate), "{rate}");
    assert!((2.0..12.0).contains(&on_the_way.remaining_seconds.unwrap()), "{on_the_way:?}");
    let all = owner.status().answer().copies_under_way;
    let listed: Vec<_> = all.listed.iter().map(|copy| (copy.partition.get(), copy.from.as_str())).collect();
    assert_eq!((all.learners, listed), (1, vec![(0, "node-1")]), "what an operator is told who asks the node");
    assert_eq!((all.copied_bytes, all.total_bytes), (on_the_way.copied_bytes, total));

    ring.cut("node-2");
    ring.advance(Duration::from_secs(2)).await;
    ring.heal("node-2");
    two_copies(&ring, &owner).await;
    let told = about_copies(&mut events);
    let [Event::CopyStarted { .. }, under_way @ .., Event::CopyDone { bytes, took, .. }] = &told[..] else {
        panic!("{told:?}")
    };
    let far =
        |event: &Event| matches!(event, Event::CopyProgress { bytes_per_second: Some(_), remaining: Some(_), .. });
    assert!(!under_way.is_empty() && under_way.iter().all(far), "{told:?}");
    assert!((6 * MEGABYTE..7 * MEGABYTE).contains(bytes) && *took > Duration::from_secs(7), "{bytes} {took:?}");
    let again = sent.0.load(Ordering::Relaxed) - bytes;
    assert!(again < WINDOW * CHUNK_BYTES, "{again} bytes were sent beside the {bytes} that there are");
}

#[tokio::test(start_paused = true)]
async fn full_sync_to_a_dead_node_does_not_delay_the_next_one() {
    let limits = FullSyncLimits { parallel: 1, bytes_per_second: MEGABYTE };
    let ring = TestRing::builder().partitions(1).lease(Duration::from_secs(20)).full_sync_limits(limits).build();
    let owner = add(&ring, "node-1", 64 * MEGABYTE).await;
    ring.settled().await;
    fill(&ring).await;
    add(&ring, "node-2", 64 * MEGABYTE).await;
    copied(&ring, &owner, 2 * MEGABYTE).await;

    let mut events = owner.events();
    ring.pause("node-2");
    ring.advance(Duration::from_secs(2)).await;
    ring.crash_supervised("node-2").await;
    add(&ring, "node-3", 64 * MEGABYTE).await;
    // The unanswered chunks time out after half a lease.
    ring.advance(Duration::from_secs(5)).await;
    let events = about_copies(&mut events);
    let is_next_sync = |event: &Event| matches!(event, Event::CopyStarted { to, .. } if to.as_str() == "node-3");
    assert!(events.iter().any(is_next_sync), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn full_sync_stalled_for_half_a_minute_is_aborted_and_restarted() {
    let copying = FullSyncLimits { parallel: 1, bytes_per_second: MEGABYTE };
    let ring = TestRing::builder().partitions(1).lease(Duration::from_secs(60)).full_sync_limits(copying).build();
    let owner = add(&ring, "node-1", 64 * MEGABYTE).await;

    ring.settled().await;
    fill(&ring).await;

    let mut events = owner.events();
    add(&ring, "node-2", 64 * MEGABYTE).await;
    copied(&ring, &owner, 2 * MEGABYTE).await;
    ring.cut("node-2");
    ring.advance(Duration::from_secs(20)).await;
    assert_eq!(about_copies(&mut events).len(), 1, "it is not given up yet");

    ring.advance(Duration::from_secs(35)).await;
    let told = about_copies(&mut events);
    assert!(matches!(told.first(), Some(Event::CopyFailed { bytes, .. }) if *bytes >= 2 * MEGABYTE), "{told:?}");

    ring.heal("node-2");
    two_copies(&ring, &owner).await;
    assert!(matches!(about_copies(&mut events).last(), Some(Event::CopyDone { .. })));
}

#[tokio::test(start_paused = true)]
async fn concurrent_full_syncs_respect_the_configured_limit() {
    let copying = FullSyncLimits { parallel: 2, bytes_per_second: MEGABYTE };
    let ring = TestRing::builder().partitions(8).full_sync_limits(copying).build();
    let owner = add(&ring, "node-1", 64 * MEGABYTE).await;

    ring.settled().await;
    fill(&ring).await;

    let mut events = owner.events();
    add(&ring, "node-2", 64 * MEGABYTE).await;

    let mut under_way = 0;
    let mut most = 0;
    let mut done = 0;

    for _ in 0..6_000 {
        for event in about_copies(&mut events) {
            match event {
                Event::CopyStarted { .. } => under_way += 1,
                Event::CopyDone { .. } => {
                    under_way -= 1;
                    done += 1;
                }
                _ => {}
            }

            most = most.max(under_way);
        }

        if done == 8 {
            break;
        }

        ring.advance(Duration::from_millis(10)).await;
    }

    assert_eq!((done, most), (8, 2));
}

/// The learner still joins the in-sync set: the owner has every entry, and each node enforces its own memory limit.
#[tokio::test(start_paused = true)]
async fn owner_reports_a_learner_short_of_memory_and_loses_nothing() {
    let ring = TestRing::builder().partitions(1).build();
    let owner = add(&ring, "node-1", 64 * MEGABYTE).await;
    ring.settled().await;
    fill(&ring).await;
    let mut events = owner.events();
    let bound = 2 * MEGABYTE;
    add(&ring, "node-2", bound).await;
    two_copies(&ring, &owner).await;
    let told = about_copies(&mut events);
    let short = told.iter().find_map(|event| match event {
        Event::CopyShort { evicted, wanted_bytes, bound_bytes, .. } => Some((*evicted, *wanted_bytes, *bound_bytes)),
        _ => None,
    });
    let (evicted, wanted_bytes, bound_bytes) = short.unwrap_or_else(|| panic!("{told:?}"));
    assert!(evicted > 150 && wanted_bytes > 6 * MEGABYTE && bound_bytes == bound, "{told:?}");
    let shown = owner.status().partitions[0].short_of_memory.clone();
    let shown: Vec<_> = shown.iter().map(|s| (s.node.as_str(), s.evicted, s.wanted_bytes, s.bound_bytes)).collect();
    assert_eq!(shown, [("node-2", evicted, wanted_bytes, bound_bytes)]);

    let cache = CacheClient::new(ring.caller(), limits());
    for number in 0..ENTRIES {
        let found = cache.get(format!("key-{number}").into()).await.unwrap().found;
        assert_eq!(found.map(|found| found.value), Some(value(number)), "key-{number}");
    }
}

/// The reported eviction count covers only the period since the full sync began.
#[tokio::test(start_paused = true)]
async fn full_sync_with_enough_memory_reports_no_shortage() {
    let ring = TestRing::builder().partitions(1).build();
    let owner = add(&ring, "node-1", 64 * MEGABYTE).await;
    ring.settled().await;
    fill(&ring).await;

    let mut events = owner.events();
    add(&ring, "node-2", 64 * MEGABYTE).await;
    two_copies(&ring, &owner).await;

    let told = about_copies(&mut events);
    assert!(matches!(told[..], [Event::CopyStarted { .. }, Event::CopyDone { .. }]), "{told:?}");
    assert_eq!(owner.status().partitions[0].short_of_memory, []);
}

/// A stateless replicating service that panics once, in the named method.
struct Fragile(Mutex<Option<&'static str>>);

impl Fragile {
    fn called(&self, call: &'static str) {
        let panics = self.0.lock().unwrap().take_if(|over| *over == call).is_some();
        assert!(!panics, "on purpose, over {call}");
    }
}

#[async_trait]
impl Service for Fragile {
    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    async fn snapshot(&self, _: &Grant, _: usize) -> Result<Chunks, BoxError> {
        self.called("snapshot");
        Ok(Box::pin(futures::stream::empty()))
    }

    fn replicates(&self) -> bool {
        true
    }

    fn clear(&self, _: PartitionId) {
        self.called("clear");
    }

    fn held_bytes(&self, _: PartitionId) -> Option<u64> {
        self.called("held_bytes");
        None
    }
}

#[tokio::test(start_paused = true)]
async fn full_sync_completes_after_the_service_panics() {
    let healthy = || Arc::new(Fragile(Mutex::default()));
    for (over, at_owner) in [("snapshot", true), ("held_bytes", true), ("clear", false)] {
        let ring = TestRing::builder().partitions(1).build();
        let first = healthy();
        let second = healthy();
        let owner = ring.add_node("node-1", first.clone()).await;

        ring.settled().await;
        let mut events = owner.events();
        *if at_owner { &first } else { &second }.0.lock().unwrap() = Some(over);
        ring.add_node("node-2", second.clone()).await;
        two_copies(&ring, &owner).await;
        assert!(first.0.lock().unwrap().is_none() && second.0.lock().unwrap().is_none(), "{over} was called");

        let told = about_copies(&mut events);
        assert!(matches!(told.last(), Some(Event::CopyDone { .. })), "{over}: {told:?}");

        let failed = told.iter().filter(|event| matches!(event, Event::CopyFailed { .. })).count();
        assert_eq!(failed, usize::from(over != "held_bytes"), "{over}: {told:?}");
    }
}

/// One of the four nodes has no replica, and is the only survivor.
#[tokio::test(start_paused = true)]
async fn partition_with_all_replicas_lost_reports_the_lost_nodes_and_remaining_wait() {
    let lease = Duration::from_secs(1);
    let ring = TestRing::builder().partitions(1).lease(lease).build();
    let mut nodes = Vec::new();

    for name in ["node-1", "node-2", "node-3", "node-4"] {
        nodes.push(add(&ring, name, 64 * MEGABYTE).await);
    }

    ring.settled().await;
    let in_sync = || nodes[0].status().partitions[0].replicas.clone();
    for _ in 0..1_000 {
        if in_sync().len() == 3 {
            break;
        }

        ring.advance(Duration::from_millis(100)).await;
    }

    let mut had = in_sync();
    had.sort();
    assert_eq!(had.len(), 3, "{had:?}");

    let left = nodes.iter().find(|node| !had.contains(node.name())).unwrap().clone();
    drop(nodes);

    for node in &had {
        ring.crash(node.as_str()).await;
    }

    let waits = || left.status().partitions[0].waits.clone();
    for _ in 0..200 {
        if waits().is_some() {
            break;
        }

        ring.advance(Duration::from_millis(50)).await;
    }

    let first = waits().unwrap();
    let mut lost = first.lost.clone();
    lost.sort();
    assert_eq!((first.what, lost), (LossWaitKind::EmptyStart, had));

    let remaining = first.remaining_seconds.unwrap();
    assert!((10.0..=11.0).contains(&remaining), "{first:?}");
    assert_eq!(left.status().answer().waiting_partitions, 1);

    ring.advance(Duration::from_secs(4)).await;
    let later = waits().unwrap().remaining_seconds.unwrap();
    assert!((remaining - later - 4.0).abs() <= 0.5, "{remaining} s, and four seconds later {later} s");

    ring.advance(Duration::from_secs(8)).await;
    assert_eq!((waits(), left.status().owned()), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn stats_separate_owned_from_replicated_entries() {
    let ring = TestRing::builder().partitions(2).build();
    let mut caches = Vec::new();
    for name in ["node-1", "node-2"] {
        let config =
            CacheConfig { memory_bytes: 64 * MEGABYTE, max_value_bytes: 1 << 20, node: NodeName::new(name).unwrap() };
        let cache = Arc::new(CacheService::new(config, ring.clock()));
        ring.add_node(name, cache.clone()).await;
        caches.push(cache);
    }

    ring.settled().await;
    fill(&ring).await;

    let entries = ENTRIES as u64;
    let held = || [caches[0].stats(), caches[1].stats()];
    for _ in 0..1_000 {
        if held().iter().all(|stats| stats.entries == entries) {
            break;
        }

        ring.advance(Duration::from_millis(100)).await;
    }

    let [one, two] = held();
    assert_eq!((one.owned, one.copied), (two.copied, two.owned), "each has the other's as copies");
    assert!(one.owned.entries > 0 && one.copied.entries > 0, "{one:?}");

    for stats in [one, two] {
        assert_eq!(stats.entries, stats.owned.entries + stats.copied.entries);
        assert_eq!(stats.bytes, stats.owned.bytes + stats.copied.bytes);
    }
}
