//! A node that returns soon catches up from the writes it missed. A full sync is used only for replicas that cannot
//! resume.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::coord::{Key, Record};
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::node::{Event, RejoinSettings, Ring};
use nats_ring::testing::{StoreFaults, TestRing, TestRingBuilder};
use nats_ring::types::{Consistency, Generation};
use nats_ring::{BoxError, Bytes, Grant, NodeName, PartitionId, Release, Request, Service, ServiceError, async_trait};
use tokio::sync::broadcast::Receiver;

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const VALUE_BYTES: usize = 5_000;
const ENTRIES: usize = 1_200;
const ALL_BYTES: u64 = (ENTRIES * VALUE_BYTES) as u64;
const MEGABYTE: u64 = 1_000_000;
const SECOND: Duration = Duration::from_secs(1);

fn cache_of(ring: &TestRing, node: &str) -> Arc<CacheService> {
    let node = NodeName::new(node).unwrap();
    let config = CacheConfig { memory_bytes: 64 * MEGABYTE, max_value_bytes: 1 << 20, node };
    Arc::new(CacheService::new(config, ring.clock()))
}

struct Fixture {
    ring: TestRing,
    cache: CacheClient,
}

fn value(number: usize, round: usize) -> Bytes {
    format!("\"{round}-{}\"", char::from(b'a' + (number % 26) as u8).to_string().repeat(VALUE_BYTES)).into()
}

fn key(number: usize) -> Bytes {
    format!("key-{number}").into()
}

impl Fixture {
    /// Starts three nodes that each replicate all 6 MB of entries.
    async fn start(builder: TestRingBuilder) -> Self {
        let ring = builder.partitions(4).build();
        for node in NODES {
            ring.add_node(node, cache_of(&ring, node)).await;
        }

        ring.settled().await;
        let cache = CacheClient::new(ring.caller(), Limits { max_value_bytes: 1 << 20 });
        let fixture = Self { ring, cache };

        fixture.all_in_sync().await;
        fixture.write(0..ENTRIES, 0).await;
        fixture
    }

    async fn write(&self, numbers: std::ops::Range<usize>, round: usize) {
        for number in numbers {
            let quorum = self.cache.clone().with_consistency(Consistency::Quorum);
            quorum.set(key(number), value(number, round), None).await.unwrap();
        }
    }

    async fn assert_holds(&self, numbers: std::ops::Range<usize>, round: usize) {
        for number in numbers {
            let found = self.cache.get(key(number)).await.unwrap().found;
            assert_eq!(found.map(|found| found.value), Some(value(number, round)), "key-{number}");
        }
    }

    fn status_of(&self, node: &str) -> nats_ring::node::Status {
        self.ring.node(node).status()
    }

    /// Advances time until every partition has an in-sync replica on each node.
    async fn all_in_sync(&self) {
        for _ in 0..12_000 {
            let all = |status: nats_ring::node::Status| status.partitions.iter().all(|p| p.replicas.len() == 3);
            if NODES.iter().all(|node| all(self.status_of(node))) {
                return;
            }

            self.ring.advance(Duration::from_millis(10)).await;
        }

        panic!("not in sync within two minutes: {:?}", self.status_of("node-1").partitions);
    }

    /// Returns the full-sync bytes and the catch-up bytes that these nodes have sent.
    fn sent(&self, nodes: &[&str]) -> (u64, u64) {
        let sum = |(copied, missed): (u64, u64), node: &&str| {
            let status = self.status_of(node);
            (copied + status.copied_bytes, missed + status.difference_bytes)
        };

        nodes.iter().fold((0, 0), sum)
    }

    /// Makes `node-3` own every partition, so that reads verify its data.
    async fn leave_all_to_the_third(&self) {
        for node in &NODES[..2] {
            self.ring.leave(node).await.unwrap();
        }

        self.ring.settled().await;
    }
}

fn started(events: &mut Receiver<Arc<Event>>) -> Vec<Event> {
    let all = std::iter::from_fn(|| events.try_recv().ok());
    all.filter(|event| matches!(**event, Event::CopyStarted { .. })).map(|event| (*event).clone()).collect()
}

fn listeners(fixture: &Fixture) -> Vec<Receiver<Arc<Event>>> {
    NODES[..2].iter().map(|node| fixture.ring.node(node)).map(|ring: Ring| ring.events()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_node_evicted_while_frozen_receives_only_the_writes_it_missed() {
    let fixture = Fixture::start(TestRing::builder()).await;
    let mut events = listeners(&fixture);
    let before = fixture.sent(&NODES[..2]);

    fixture.ring.pause("node-3");
    fixture.ring.advance(6 * SECOND).await;

    // 1.2 MB in total, more per partition than the log retains when no node is absent.
    fixture.write(0..ENTRIES / 5, 1).await;
    fixture.ring.resume("node-3");
    fixture.all_in_sync().await;
    assert!(fixture.status_of("node-3").start >= 2, "it was evicted");

    let after = fixture.sent(&NODES[..2]);
    let copied = after.0 - before.0;
    let missed = after.1 - before.1;
    let copies: Vec<Event> = events.iter_mut().flat_map(started).collect();
    assert_eq!((copied, copies), (0, Vec::new()));
    assert!((ALL_BYTES / 5..ALL_BYTES / 5 * 2).contains(&missed), "{missed}");

    fixture.leave_all_to_the_third().await;
    fixture.assert_holds(0..ENTRIES / 5, 1).await;
    fixture.assert_holds(ENTRIES / 5..ENTRIES, 0).await;
}

#[tokio::test(start_paused = true)]
async fn an_isolated_node_catches_up_without_a_full_sync() {
    let fixture = Fixture::start(TestRing::builder()).await;
    let before = fixture.sent(&NODES[..2]);
    fixture.ring.cut("node-3");
    fixture.ring.advance(10 * SECOND).await;
    fixture.write(0..100, 1).await;
    fixture.ring.heal("node-3");
    fixture.all_in_sync().await;

    let after = fixture.sent(&NODES[..2]);
    assert_eq!(after.0, before.0, "copied");

    fixture.leave_all_to_the_third().await;
    fixture.assert_holds(0..100, 1).await;
    fixture.assert_holds(100..ENTRIES, 0).await;
}

/// By the time the node returns, the owners have discarded the writes it missed.
#[tokio::test(start_paused = true)]
async fn a_node_that_returns_late_gets_a_full_sync_with_the_same_entries() {
    let returning = RejoinSettings { delay: 20 * SECOND, ..RejoinSettings::default() };
    let fixture = Fixture::start(TestRing::builder().rejoin_settings(returning)).await;
    let before = fixture.sent(&NODES[..2]);

    fixture.ring.pause("node-3");
    fixture.ring.advance(6 * SECOND).await;
    fixture.write(0..ENTRIES / 2, 1).await;
    fixture.ring.advance(30 * SECOND).await;
    fixture.write(0..ENTRIES / 2, 2).await;
    fixture.ring.resume("node-3");
    fixture.all_in_sync().await;

    let copied = fixture.sent(&NODES[..2]).0 - before.0;
    assert!(copied > ALL_BYTES / 10 * 9, "{copied}");

    fixture.leave_all_to_the_third().await;
    fixture.assert_holds(0..ENTRIES / 2, 2).await;
    fixture.assert_holds(ENTRIES / 2..ENTRIES, 0).await;
}

#[tokio::test(start_paused = true)]
async fn retention_for_absent_nodes_is_bounded_across_all_partitions() {
    let returning = RejoinSettings { delay: 20 * SECOND, max_bytes: 500_000, ..RejoinSettings::default() };
    let fixture = Fixture::start(TestRing::builder().rejoin_settings(returning)).await;
    let before = fixture.sent(&NODES[..2]);

    fixture.ring.pause("node-3");
    fixture.ring.advance(6 * SECOND).await;

    // 750 KB for each of four partitions, on two owners, exceeds the retention limit.
    fixture.write(0..ENTRIES / 2, 1).await;
    fixture.ring.resume("node-3");
    fixture.all_in_sync().await;

    let copied = fixture.sent(&NODES[..2]).0 - before.0;
    assert!(copied > ALL_BYTES / 2, "{copied}");

    fixture.leave_all_to_the_third().await;
    fixture.assert_holds(0..ENTRIES / 2, 1).await;
}

#[tokio::test(start_paused = true)]
async fn zero_return_delay_retains_nothing_and_forces_a_full_sync() {
    let returning = RejoinSettings { delay: Duration::ZERO, ..RejoinSettings::default() };
    let fixture = Fixture::start(TestRing::builder().rejoin_settings(returning)).await;
    let before = fixture.sent(&NODES[..2]);

    fixture.ring.pause("node-3");
    fixture.ring.advance(6 * SECOND).await;
    fixture.ring.resume("node-3");
    fixture.all_in_sync().await;

    let copied = fixture.sent(&NODES[..2]).0 - before.0;
    assert!(copied > ALL_BYTES / 10 * 9, "{copied}");
}

/// The store is deleted and recreated empty, so it has no record of the existing replicas.
#[tokio::test(start_paused = true)]
async fn recreating_the_store_loses_no_entries_of_running_nodes() {
    let fixture = Fixture::start(TestRing::builder()).await;
    fixture.ring.pause("node-3");
    fixture.ring.advance(6 * SECOND).await;
    fixture.ring.recreate_store();
    fixture.ring.advance(10 * SECOND).await;
    fixture.ring.resume("node-3");
    fixture.ring.settled().await;
    fixture.all_in_sync().await;

    for number in 0..50 {
        assert!(fixture.cache.get(key(number)).await.unwrap().found.is_some(), "key-{number}");
    }
}

/// A service that takes two seconds to discard a partition.
struct SlowToLetGo;

#[async_trait]
impl Service for SlowToLetGo {
    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn replicates(&self) -> bool {
        true
    }

    async fn discard(&self, _: PartitionId) {
        tokio::time::sleep(2 * SECOND).await;
    }
}

/// Records whether the ring's second generation was written to the store.
#[derive(Default)]
struct SecondGeneration(AtomicBool);

impl Observer for SecondGeneration {
    fn saw(&self, _: Duration, what: &Observed<'_>) {
        let Observed::Decided { write, outcome: Ok(_) } = what else { return };
        if let Ok(Record::Meta(meta)) = Record::decode(&Key::Meta, &write.value)
            && write.key == Key::Meta.text()
            && meta.generation == Generation::new(2)
        {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}

/// Until the other nodes learn of the rollback, they act on metadata that the store has lost and may issue an epoch
/// twice.
#[tokio::test(start_paused = true)]
async fn a_rollback_is_announced_before_the_service_discards_its_partitions() {
    let second = Arc::new(SecondGeneration::default());
    let ring = TestRing::builder().partitions(8).observer(second.clone()).build();
    for node in &NODES[..2] {
        ring.add_node(*node, Arc::new(SlowToLetGo)).await;
    }

    ring.settled().await;
    ring.roll_back(1);
    ring.advance(SECOND).await;
    assert!(second.0.load(Ordering::Relaxed));

    ring.settled().await;
    assert_eq!(ring.owners().await.len(), 8);
}

/// Nodes that missed the rollback would evict this one after a lease, and start its partitions empty.
#[tokio::test(start_paused = true)]
async fn a_lost_announcement_of_a_rollback_is_repeated_within_a_lease() {
    let second = Arc::new(SecondGeneration::default());
    let ring = TestRing::builder().partitions(8).observer(second.clone()).build();
    ring.add_node(NODES[0], Arc::new(SlowToLetGo)).await;
    ring.settled().await;
    ring.set_store_faults(StoreFaults { write_lost: 1.0, ..StoreFaults::default() });
    ring.roll_back(1);
    ring.advance(SECOND / 10).await;
    assert!(!second.0.load(Ordering::Relaxed));

    ring.set_store_faults(StoreFaults::default());
    ring.advance(SECOND).await;
    assert!(second.0.load(Ordering::Relaxed));
}

/// Regression test for seed 41529: sequential discards took 14 s, during which no node served requests.
#[tokio::test(start_paused = true)]
async fn a_node_discards_partitions_concurrently_before_rejoining() {
    let ring = TestRing::builder().partitions(8).build();
    for node in &NODES[..2] {
        ring.add_node(*node, Arc::new(SlowToLetGo)).await;
    }

    ring.settled().await;
    ring.roll_back(1);

    // Allows for detection, two seconds of discarding and a hold-off of one lease. Sequential discards alone would take
    // 16 s.
    ring.advance(12 * SECOND).await;

    for node in &NODES[..2] {
        assert!(ring.node(node).status().start > 1, "{node} holds no lease again");
    }
}

/// An unreplicated service that tracks which partitions it has state for. Discarding one takes half a second.
#[derive(Default)]
struct Holds(Mutex<BTreeSet<PartitionId>>);

#[async_trait]
impl Service for Holds {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        self.0.lock().unwrap().extend(grants.iter().map(|grant| grant.partition));
        Ok(())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    async fn discard(&self, partition: PartitionId) {
        tokio::time::sleep(SECOND / 2).await;
        self.0.lock().unwrap().remove(&partition);
    }
}

/// The incarnation ends during a discard, and the next incarnation does not know that the discard was pending.
#[tokio::test(start_paused = true)]
async fn a_discard_interrupted_by_a_rollback_still_completes() {
    let ring = TestRing::builder().partitions(8).build();
    let services = [Arc::new(Holds::default()), Arc::new(Holds::default())];
    for (node, service) in NODES.iter().zip(&services) {
        ring.add_node(*node, service.clone()).await;
        ring.settled().await;
    }

    ring.roll_back(1);
    ring.advance(SECOND).await;
    ring.settled().await;
    ring.advance(SECOND).await;

    for (node, service) in NODES.iter().zip(&services) {
        let owned: BTreeSet<PartitionId> = ring.node(node).owned_partitions().into_iter().collect();
        assert_eq!(*service.0.lock().unwrap(), owned, "{node}");
    }
}

/// Regression test for seed 10362: the rollback comes after the node agrees on `meta` and before it starts any watch.
#[tokio::test(start_paused = true)]
async fn a_node_starting_during_a_rollback_begins_the_next_generation() {
    let second = Arc::new(SecondGeneration::default());
    let ring = TestRing::builder().partitions(2).observer(second.clone()).build();
    ring.add_node("node-1", Arc::new(SlowToLetGo)).await;
    ring.roll_back(1);
    ring.advance(SECOND).await;
    assert!(second.0.load(Ordering::Relaxed));
}

/// The number of files, without the manifest, in each directory of files that were moved aside.
fn moved_aside(folder: &std::path::Path) -> Vec<usize> {
    let paths = |folder: &std::path::Path| std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let unused = paths(folder).filter(|path| path.to_str().unwrap().contains(".unused-"));
    unused.map(|unused| paths(&unused).filter(|path| !path.ends_with("manifest.json")).count()).collect()
}

/// One of the four files is corrupt. That partition gets a full sync, and the others resume from their files.
#[tokio::test(start_paused = true)]
async fn a_drained_node_resumes_from_its_files_and_rejects_a_corrupt_one() {
    let folder = tempfile::tempdir().unwrap();
    let returning = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
    let fixture = Fixture::start(TestRing::builder().rejoin_settings(returning)).await;
    let owned_by = |node: &str| fixture.status_of(node).owned();
    assert!(owned_by("node-3") > 0, "what it owned itself is kept too");

    let before = fixture.sent(&NODES[..2]);
    fixture.ring.leave("node-3").await.unwrap();

    let files = std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
    let files: Vec<_> = files.filter(|file| file.extension().unwrap() == "copy").collect();
    assert_eq!(files.len(), 4, "{files:?}");

    let mut bytes = std::fs::read(&files[0]).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&files[0], bytes).unwrap();
    fixture.write(0..ENTRIES / 5, 1).await;
    fixture.ring.add_node("node-3", cache_of(&fixture.ring, "node-3")).await;
    fixture.all_in_sync().await;
    assert!(!files[0].exists());
    assert_eq!(moved_aside(folder.path()), [5], "four replicas and the ring file");

    let after = fixture.sent(&NODES[..2]);
    let copied = after.0 - before.0;
    assert!((ALL_BYTES / 8..ALL_BYTES / 2).contains(&copied), "one of four: {copied}");

    fixture.leave_all_to_the_third().await;
    fixture.assert_holds(0..ENTRIES / 5, 1).await;
    fixture.assert_holds(ENTRIES / 5..ENTRIES, 0).await;
}

/// Data persisted by another ring must not be loaded into this one.
#[tokio::test(start_paused = true)]
async fn files_of_another_ring_are_rejected_and_moved_aside() {
    let folder = tempfile::tempdir().unwrap();
    let returning = || RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
    let first = TestRing::builder().partitions(2).rejoin_settings(returning()).build();

    for node in &NODES[..2] {
        first.add_node(*node, cache_of(&first, node)).await;
    }

    first.settled().await;
    first.advance(SECOND).await;
    first.leave("node-2").await.unwrap();
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 5, "two replicas, the ring file and two locks");

    let second = TestRing::builder().partitions(2).seed(2).rejoin_settings(returning()).build();
    second.add_node("node-9", cache_of(&second, "node-9")).await;

    // A newly created ring would yield to the ring recorded in the files, so let this one age.
    second.advance(SECOND * 40).await;
    let meta = second.store().value("meta");
    second.add_node("node-2", cache_of(&second, "node-2")).await;
    second.settled().await;
    assert_eq!(moved_aside(folder.path()), [3]);
    assert_eq!((second.owners().await.len(), second.store().value("meta")), (2, meta));
}
