//! Write-through and write-behind. Acknowledged writes reach the database exactly once and in order despite crashes,
//! and a former owner cannot write to it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use nats_ring::Ring;
use nats_ring::cache::{
    BackingStore, CacheClient, CacheConfig, CacheService, ContentType, Limits, Loader, NewEntry, Version, WriteError,
    WriteFence, Writer, Written,
};
use nats_ring::internals::rpc::Bus;
use nats_ring::service::BoxError;
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, NodeName, PartitionId};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

const LIMITS: Limits = Limits { max_value_bytes: 1024 };
const SECOND: Duration = Duration::from_secs(1);
/// Where plain NATS clients send `set` in a `TestRing`.
const SET_SUBJECT: &str = "test-ring.set";

/// A fake database with one table. It records each partition's current `WriteFence` for fencing.
#[derive(Default)]
struct Database {
    rows: BTreeMap<Bytes, Bytes>,
    turns: BTreeMap<PartitionId, (Uuid, u64, Version)>,
    /// Every applied write, in order.
    history: Vec<(Bytes, Version)>,
    refused: Vec<Bytes>,
    /// Rows that another program has locked.
    locked: Vec<Bytes>,
    /// Rows whose transactions fail.
    failing: Vec<Bytes>,
}

#[derive(Clone, Default)]
struct Table {
    database: Arc<Mutex<Database>>,
    is_away: Arc<AtomicBool>,
    /// Rejects every write and delete.
    is_closed: Arc<AtomicBool>,
    is_foreign: Arc<AtomicBool>,
    panics_once_written: Arc<AtomicBool>,
    takes_ms: Arc<AtomicU64>,
}

impl Table {
    async fn answers(&self) -> Result<(), BoxError> {
        tokio::time::sleep(Duration::from_millis(self.takes_ms.load(Ordering::SeqCst))).await;
        if self.is_away.load(Ordering::SeqCst) { Err("the table is away".into()) } else { Ok(()) }
    }

    fn row(&self, key: &str) -> Option<Bytes> {
        self.database.lock().unwrap().rows.get(key.as_bytes()).cloned()
    }
}

#[async_trait]
impl Loader for Table {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        self.answers().await?;
        let entry = |value| NewEntry { value, content_type: ContentType::JSON, ttl: None };
        Ok(keys.iter().map(|key| self.database.lock().unwrap().rows.get(key).cloned().map(entry)).collect())
    }
}

#[async_trait]
impl Writer for Table {
    async fn begin(&self, turn: WriteFence) -> Result<Version, WriteError> {
        self.answers().await.map_err(WriteError::Failed)?;

        if self.is_foreign.load(Ordering::SeqCst) {
            return Err(WriteError::Foreign("another ring writes this table".to_owned()));
        }

        let mut database = self.database.lock().unwrap();
        let (ring, epoch, upto) = database.turns.entry(turn.partition).or_insert((turn.ring, 0, Version::default()));
        if *ring != turn.ring || *epoch > turn.epoch.get() {
            return Err(WriteError::Over);
        }

        *epoch = turn.epoch.get();
        Ok(*upto)
    }

    async fn write(&self, turn: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        self.answers().await.map_err(WriteError::Failed)?;
        let mut database = self.database.lock().unwrap();
        if database
            .turns
            .get(&turn.partition)
            .is_none_or(|(ring, epoch, _)| (*ring, *epoch) != (turn.ring, turn.epoch.get()))
        {
            return Err(WriteError::Over);
        }

        for (number, Written { key, entry, .. }) in writes.iter().enumerate() {
            assert!(writes[..number].iter().all(|earlier| earlier.key != *key), "{key:?} is twice in a batch");
            let value = entry.as_ref().map_or(&b""[..], |(value, _)| value);
            if value == b"\"bad\"" || value.starts_with(b"-") || self.is_closed.load(Ordering::SeqCst) {
                return Err(WriteError::Refused { number, reason: "it is bad".to_owned() });
            }

            if database.locked.contains(key) {
                return Err(WriteError::Busy { number, reason: "it is locked".to_owned() });
            }

            if database.failing.contains(key) {
                return Err(WriteError::Failed("the connection was lost".into()));
            }

            // A value that is the key of a row refers to that row.
            if value.starts_with(b"\"row:") && !database.rows.contains_key(&value[1..value.len() - 1]) {
                return Err(WriteError::NotYet { number, reason: "it has no parent".to_owned() });
            }
        }

        for Written { key, entry, version } in writes {
            match entry {
                Some((unrounded, _)) if unrounded == "1.005" => database.rows.insert(key.clone(), value("1.01")),
                Some((value, _)) => database.rows.insert(key.clone(), value.clone()),
                None => database.rows.remove(key),
            };

            database.history.push((key.clone(), *version));
        }

        let upto = writes.last().unwrap().version;
        database.turns.insert(turn.partition, (turn.ring, turn.epoch.get(), upto));
        drop(database);
        assert!(!self.panics_once_written.swap(false, Ordering::SeqCst), "planted");

        Ok(())
    }

    async fn keep_refused(&self, _: WriteFence, refused: &Written, _: &str) -> Result<(), WriteError> {
        self.database.lock().unwrap().refused.push(refused.key.clone());
        Ok(())
    }
}

struct Node {
    ring: Ring,
    service: Arc<CacheService>,
    backing: Option<AbortOnDropHandle<()>>,
}

struct Fixture {
    ring: TestRing,
    nodes: BTreeMap<String, Node>,
    table: Table,
    delay: Option<Duration>,
    reads_back: bool,
}

impl Fixture {
    /// Uses write-behind with `delay`, or write-through if it is `None`.
    async fn new(seed: u64, names: &[&str], delay: Option<Duration>) -> Self {
        Self::start(seed, names, delay, false).await
    }

    /// Uses write-through, and reads each write back.
    async fn reading_back(names: &[&str]) -> Self {
        Self::start(1, names, None, true).await
    }

    async fn start(seed: u64, names: &[&str], delay: Option<Duration>, reads_back: bool) -> Self {
        let ring = TestRing::builder().partitions(8).seed(seed).build();
        let mut world = Self { ring, nodes: BTreeMap::new(), table: Table::default(), delay, reads_back };
        for name in names {
            world.add(name).await;
        }

        world.ring.settled().await;
        world
    }

    async fn add(&mut self, name: &str) {
        let ring = &self.ring;
        let node = NodeName::new(name).unwrap();
        let table = self.table.clone();
        let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
        let store = BackingStore::new(table.clone()).for_keys("row:");

        let store = match self.delay {
            None => store.write_through(table),
            Some(delay) => store.write_behind(table, delay),
        };

        let store = if self.reads_back { store.read_back_writes() } else { store };
        let service =
            CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()).backed_by(vec![store]);
        let service = Arc::new(service);
        let ring = ring.add_node(name, Arc::clone(&service) as _).await;
        let client = CacheClient::new(Arc::new(ring.clone()), LIMITS);
        let backing = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&service).run_backing_stores(client)));

        self.nodes.insert(name.to_owned(), Node { ring, service, backing: Some(backing) });
    }

    fn cache(&self) -> CacheClient {
        let node = self.nodes.values().next().unwrap();
        CacheClient::new(Arc::new(node.ring.clone()), LIMITS).with_consistency(Consistency::Quorum)
    }

    /// A key that this node owns.
    async fn key_on(&self, name: &str) -> String {
        let owners = self.ring.owners().await;
        let is_owned = |key: &String| owners[&self.ring.partition_for(key.as_bytes())].0.as_str() == name;
        (0..1000).map(|number| format!("row:{number}")).find(is_owned).unwrap()
    }

    /// Writes a row that refers to `parent`.
    async fn set_child(&self, key: &str, parent: &str) {
        self.cache().set(key.to_owned().into(), format!("\"{parent}\"").into(), None).await.unwrap();
    }

    /// The keys of the rejected writes, sorted.
    fn refused(&self) -> Vec<Bytes> {
        let mut refused = self.table.database.lock().unwrap().refused.clone();
        refused.sort();
        refused
    }

    /// Simulates `kill -9`.
    async fn crash(&mut self, name: &str) {
        self.nodes.remove(name);
        self.ring.crash(name).await;
    }

    /// Waits until no node has pending database writes.
    async fn written(&self) {
        self.written_within(60 * SECOND).await;
    }

    async fn written_within(&self, limit: Duration) {
        for _ in 0..limit.as_secs() * 10 {
            if self.nodes.values().all(|node| node.service.pending_write_bytes() == 0) {
                return;
            }

            self.ring.advance(SECOND / 10).await;
        }

        panic!(
            "{:?} bytes are on their way still",
            self.nodes.values().map(|node| node.service.pending_write_bytes()).collect::<Vec<_>>()
        );
    }
}

fn value(text: &'static str) -> Bytes {
    Bytes::from(text)
}

#[tokio::test(start_paused = true)]
async fn write_through_is_neither_acknowledged_nor_readable_until_the_table_has_it() {
    let world = Fixture::new(1, &["a", "b", "c"], None).await;
    let cache = world.cache();
    cache.set(value("row:1"), value("1"), None).await.unwrap();
    assert_eq!(world.table.row("row:1"), Some(value("1")));

    world.table.takes_ms.store(1000, Ordering::SeqCst);
    let writer = cache.clone();
    let began = tokio::time::Instant::now();
    let writing = tokio::spawn(async move { writer.set(value("row:1"), value("2"), None).await });

    world.ring.advance(SECOND / 5).await;
    let read = cache.get(value("row:1")).await.unwrap().found.unwrap().value;
    assert!(read == "2" && began.elapsed() >= SECOND, "{read:?} after {:?}", began.elapsed());

    writing.await.unwrap().unwrap();
    assert_eq!(cache.increment(value("row:1"), 5, None).await.unwrap().value, 7);
    assert_eq!(world.table.row("row:1"), Some(value("7")));
    assert!(cache.delete(value("row:1")).await.unwrap().existed);
    assert_eq!((world.table.row("row:1"), cache.get(value("row:1")).await.unwrap().found), (None, None));

    // A loaded row is neither written back nor removed from the table.
    world.table.database.lock().unwrap().rows.insert(value("row:2"), value("9"));
    assert_eq!(cache.get(value("row:2")).await.unwrap().found.unwrap().value, "9");
    assert_eq!(world.table.database.lock().unwrap().history.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn write_through_reports_rejected_writes_and_stops_while_the_table_is_offline() {
    let world = Fixture::new(1, &["a", "b", "c"], None).await;
    let cache = world.cache();
    cache.set(value("row:1"), value("1"), None).await.unwrap();

    let refused = cache.set(value("row:1"), value("\"bad\""), None).await.unwrap_err();
    assert!(refused.code() == "write_refused" && refused.to_string().contains("it is bad"), "{refused}");
    assert_eq!(cache.get(value("row:1")).await.unwrap().found.unwrap().value, "1", "as the table has it");
    assert_eq!(world.table.database.lock().unwrap().refused, [value("row:1")]);

    world.table.is_away.store(true, Ordering::SeqCst);
    let unknown = cache.set(value("row:1"), value("2"), None).await.unwrap_err();
    assert_eq!(unknown.code(), "unknown");

    let refused = cache.set(value("row:2"), value("2"), None).await.unwrap_err();
    assert!(refused.code() == "unavailable" && refused.to_string().contains("database"), "{refused}");

    world.table.is_away.store(false, Ordering::SeqCst);
    world.written().await;
    assert_eq!((world.table.row("row:1"), world.table.row("row:2")), (Some(value("2")), None));
}

#[tokio::test(start_paused = true)]
async fn write_behind_coalesces_writes_per_key_and_reads_see_the_latest() {
    let world = Fixture::new(1, &["a", "b", "c"], Some(SECOND)).await;
    let cache = world.cache();
    for number in 0..500 {
        cache.increment(Bytes::from(format!("row:{}", number % 5)), 1, None).await.unwrap();
    }

    assert_eq!(world.table.row("row:0"), None);
    cache.delete(value("row:4")).await.unwrap();
    assert_eq!(cache.get(value("row:4")).await.unwrap().found, None, "the table does not decide yet");

    world.written().await;
    let written: Vec<_> = (0..5).map(|number| world.table.row(&format!("row:{number}"))).collect();
    assert_eq!(written, [Some(value("100")), Some(value("100")), Some(value("100")), Some(value("100")), None]);
    assert!(world.table.database.lock().unwrap().history.len() < 15);
}

/// An entry can be evicted between its load and the increment. Restarting from 0 would then write a wrong sum to the
/// table.
#[tokio::test(start_paused = true)]
async fn increments_are_exact_under_constant_eviction() {
    let world = Fixture::new(1, &["a", "b", "c"], None).await;
    let cache = world.cache();
    let evicting = world.cache();

    let evicting = AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let _ = evicting.evict(value("row:1")).await;
            tokio::time::sleep(Duration::from_micros(300)).await;
        }
    }));

    let mut sum = 0;
    while sum < 300 {
        sum += i64::from(cache.increment(value("row:1"), 1, None).await.is_ok());
    }

    drop(evicting);
    assert_eq!(world.table.row("row:1"), Some(value("300")));
    assert_eq!(cache.get(value("row:1")).await.unwrap().found.unwrap().value, "300");
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_cannot_write_to_the_table() {
    let mut world = Fixture::new(1, &["a", "b", "c"], Some(5 * SECOND)).await;
    let cache = world.cache();
    for number in 0..40 {
        cache.set(Bytes::from(format!("row:{number}")), value("1"), None).await.unwrap();
    }

    // Crash the node but keep its database writer running, like a process that resumes after a hang.
    let ghost = world.nodes.remove("c").unwrap();
    world.ring.crash("c").await;
    world.ring.settled().await;

    let cache = world.cache();
    for number in 0..40 {
        cache.set(Bytes::from(format!("row:{number}")), value("2"), None).await.unwrap();
    }

    world.written().await;
    world.ring.advance(20 * SECOND).await;

    for number in 0..40 {
        assert_eq!(world.table.row(&format!("row:{number}")), Some(value("2")), "row:{number}");
    }

    drop(ghost.backing);
}

/// Increments counters while nodes crash and restart and the table fails intermittently.
async fn campaign(seed: u64, delay: Option<Duration>) {
    let mut world = Fixture::new(seed, &["a", "b", "c"], delay).await;
    let chance = nats_ring::types::RandomSource::seeded(seed);
    let counted: Arc<Mutex<BTreeMap<String, (i64, i64)>>> = Arc::default();

    for round in 0..12 {
        let cache = world.cache();
        let adding = (0..60).map(|number| {
            let cache = cache.clone();
            let counted = Arc::clone(&counted);
            let key = format!("row:{}", number % 12);

            async move {
                let added = cache.increment(Bytes::from(key.clone()), 1, None).await;
                let mut counted = counted.lock().unwrap();
                let (sure, perhaps) = counted.entry(key).or_default();

                *sure += i64::from(added.is_ok());
                *perhaps += i64::from(added.is_err_and(|error| error.code() == "unknown"));
            }
        });

        let adding = tokio::spawn(futures::future::join_all(adding));
        world.table.takes_ms.store(chance.number() % 300, Ordering::SeqCst);
        world.table.is_away.store(chance.number().is_multiple_of(4), Ordering::SeqCst);
        world.ring.advance(Duration::from_millis(chance.number() % 400)).await;

        if round % 3 == 1 {
            let victim = ["b", "c"][(chance.number() % 2) as usize];
            world.crash(victim).await;
            world.ring.advance(Duration::from_millis(chance.number() % 8000)).await;
            world.add(victim).await;
        }

        adding.await.unwrap();
    }

    world.table.is_away.store(false, Ordering::SeqCst);
    world.ring.settled().await;
    world.written().await;

    let cache = world.cache();
    let counted = counted.lock().unwrap().clone();
    for (key, (sure, perhaps)) in counted {
        let there: i64 = world.table.row(&key).map_or(0, |row| std::str::from_utf8(&row).unwrap().parse().unwrap());
        assert!(
            (sure..=sure + perhaps).contains(&there),
            "seed {seed}, {key}: {there}, acknowledged {sure}, unknown {perhaps}"
        );

        let read = cache.get(Bytes::from(key.clone())).await.unwrap().found.unwrap().value;
        assert_eq!(read, there.to_string(), "seed {seed}, {key}");
    }

    let mut last = BTreeMap::new();
    for (key, version) in &world.table.database.lock().unwrap().history {
        let before = last.insert(key.clone(), *version);
        assert!(before.is_none_or(|before| before < *version), "seed {seed}: {key:?} {version} after {before:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_reach_the_table_once_and_in_order_despite_crashes() {
    for seed in 1..=4 {
        campaign(seed, None).await;
        campaign(seed, Some(SECOND)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn database_outage_queues_writes_up_to_the_limit_and_raises_an_alert() {
    let world = Fixture::new(1, &["node-1"], Some(SECOND / 5)).await;
    let node = &world.nodes["node-1"];
    let cache = world.cache().with_consistency(Consistency::Eventual);
    node.ring.monitor_by(|_| Default::default());
    world.table.is_away.store(true, Ordering::SeqCst);
    let mut taken = 0;
    let refused = loop {
        assert!(taken < 2200, "an eighth of the memory is taken, and nothing pushes back");

        match cache.set(format!("row:{taken}").into(), "1".repeat(1000).into(), None).await {
            Ok(_) => taken += 1,
            Err(refused) => break refused,
        }
    };
    assert!(refused.is_retryable() && taken > 1500, "{taken}: {refused}");
    cache.set("other".into(), value("1"), None).await.unwrap();
    world.ring.advance(SECOND * 15).await;
    let alert = node.ring.health().alerts.remove(0);
    assert!(
        alert.name == "database-behind" && alert.is_active() && alert.detail.contains("the table is away"),
        "{alert:?}"
    );

    world.table.is_away.store(false, Ordering::SeqCst);
    world.written().await;
    assert_eq!(world.table.database.lock().unwrap().rows.len(), taken);
    world.ring.advance(SECOND * 10).await;
    assert!(!node.ring.health().alerts[0].is_active());
}

#[tokio::test(start_paused = true)]
async fn node_recovers_from_a_writer_panic_without_duplicate_writes() {
    let world = Fixture::new(1, &["a"], Some(SECOND)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    world.table.panics_once_written.store(true, Ordering::SeqCst);

    for text in ["1", "2"] {
        cache.set(value("row:1"), value(text), None).await.unwrap();
        world.written().await;
        assert_eq!(world.table.row("row:1"), Some(value(text)));
    }

    assert_eq!(world.table.database.lock().unwrap().history.len(), 2);
    world.table.database.lock().unwrap().rows.insert(value("row:2"), value("9"));
    assert_eq!(cache.get(value("row:2")).await.unwrap().found.unwrap().value, "9");
}

/// The table rejects writes and deletes, and would accept them by the time their partitions have other owners.
#[tokio::test(start_paused = true)]
async fn a_rejected_write_is_neither_written_nor_served_by_a_later_owner() {
    for (delay, crashes) in [(None, true), (None, false), (Some(SECOND), true), (Some(SECOND), false)] {
        let mut world = Fixture::new(1, &["a", "b", "c"], delay).await;
        let cache = world.cache();
        let keys = (0..24).map(|number| Bytes::from(format!("row:{number}")));

        world.table.database.lock().unwrap().rows.extend(keys.clone().map(|key| (key, value("10"))));
        world.table.is_closed.store(true, Ordering::SeqCst);

        for (number, key) in keys.clone().enumerate() {
            let result = match number % 3 {
                0 => cache.delete(key.clone()).await.map(drop),
                _ => cache.increment(key.clone(), -1, None).await.map(drop),
            };

            assert_eq!(result.is_err_and(|error| error.code() == "write_refused"), delay.is_none());

            if number % 3 == 1 {
                // With write-behind, this reloads the pending value under another version.
                cache.evict(key.clone()).await.unwrap();
                cache.get(key).await.unwrap();
            }
        }

        if delay.is_some() {
            world.ring.advance(30 * SECOND).await;
        }

        world.table.is_closed.store(false, Ordering::SeqCst);

        if crashes {
            world.crash("c").await;
        } else {
            world.add("d").await;
            world.ring.leave("c").await.unwrap();
        }

        world.ring.settled().await;
        world.ring.advance(10 * SECOND).await;
        assert_eq!(world.table.database.lock().unwrap().history, [], "{delay:?}, {crashes}");

        for key in keys {
            assert_eq!(cache.get(key).await.unwrap().found.unwrap().value, "10", "{delay:?}, {crashes}");
        }

        world.written().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_writes_around_a_rejected_one_reach_the_table_also_while_the_last_node_leaves() {
    let world = Fixture::new(1, &["a"], Some(60 * SECOND)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    for number in 0..60 {
        let text = if number % 3 == 1 { "\"bad\"" } else { "1" };
        cache.set(format!("row:{number}").into(), value(text), None).await.unwrap();
    }

    world.ring.leave("a").await.unwrap();
    let database = world.table.database.lock().unwrap();
    assert_eq!((database.history.len(), database.refused.len()), (40, 20));
}

/// The first new owner followed the rejection as a replica; the second one got the partition by a full sync.
#[tokio::test(start_paused = true)]
async fn a_retry_of_a_rejected_write_is_not_acknowledged_by_a_later_owner() {
    let mut world = Fixture::new(1, &["a", "b", "c"], None).await;
    for round in 0..3 {
        for number in 0..24 {
            let cache = world.cache().with_request_id(format!("request-{number}"));
            let result = cache.set(format!("row:{number}").into(), value("\"bad\""), None).await;
            assert_eq!(result.unwrap_err().code(), "write_refused", "round {round}, row {number}");
        }

        match round {
            0 => world.crash("c").await,
            1 => world.add("d").await,
            _ => {}
        }

        world.ring.settled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn reads_and_increments_of_a_busy_write_through_key_are_not_overtaken() {
    let world = Fixture::new(1, &["a", "b", "c"], None).await;
    let cache = &world.cache();
    let is_done = &AtomicBool::new(false);

    cache.set(value("row:1"), value("1"), None).await.unwrap();
    world.table.takes_ms.store(10, Ordering::SeqCst);

    let writers = (0..8).map(|writer| async move {
        while !is_done.load(Ordering::SeqCst) {
            let result = cache.set(value("row:1"), value(if writer == 0 { "-9" } else { "1" }), None).await;
            assert_eq!(result.is_ok(), writer != 0, "{result:?}");
        }
    });

    let reader = async {
        for _ in 0..5 {
            tokio::time::sleep(SECOND / 20).await;
            let began = tokio::time::Instant::now();
            let read = cache.get(value("row:1")).await.unwrap().found.unwrap().value;
            assert!(read == "1" || read == "2", "{read:?}");
            assert!(cache.increment(value("row:1"), 1, None).await.unwrap().value >= 2);
            assert!(began.elapsed() < 2 * SECOND, "{:?}", began.elapsed());
        }

        is_done.store(true, Ordering::SeqCst);
    };

    futures::future::join(futures::future::join_all(writers), reader).await;
}

#[tokio::test(start_paused = true)]
async fn a_rejected_write_is_not_executed_again_by_an_owner_that_joined_later() {
    let mut world = Fixture::new(1, &["a"], None).await;
    for name in ["b", "c", "d"] {
        // The first attempts are rejected. The table would accept any that were executed again.
        world.table.is_closed.store(name == "b", Ordering::SeqCst);

        for number in 0..24 {
            let cache = world.cache().with_consistency(Consistency::Eventual);
            let cache = cache.with_request_id(format!("request-{number}"));
            let result = cache.increment(format!("row:{number}").into(), 1, None).await;
            assert_eq!(result.unwrap_err().code(), "write_refused", "before {name} joins, row {number}");
        }

        world.add(name).await;
        world.ring.settled().await;
    }

    assert!(world.table.database.lock().unwrap().history.is_empty());
}

#[tokio::test(start_paused = true)]
async fn concurrent_write_through_callers_each_get_the_verdict_on_their_own_value() {
    let world = Fixture::new(1, &["a", "b", "c"], None).await;
    world.table.takes_ms.store(10, Ordering::SeqCst);

    let cache = &world.cache();
    let callers = (0..8).map(|caller| async move {
        for round in 0..6 {
            let is_allowed = (caller + round) % 2 == 0;
            let result = cache.set(value("row:1"), value(if is_allowed { "1" } else { "-1" }), None).await;
            assert_eq!(
                result.map(drop).map_err(|error| error.code() == "write_refused"),
                if is_allowed { Ok(()) } else { Err(true) }
            );
        }
    });

    futures::future::join_all(callers).await;
    let database = world.table.database.lock().unwrap();
    assert_eq!((database.history.len(), database.refused.len()), (24, 24));
}

#[tokio::test(start_paused = true)]
async fn write_behind_rejects_only_the_decrement_below_zero_also_after_a_crash() {
    let mut world = Fixture::new(1, &["a", "b", "c"], Some(5 * SECOND)).await;
    let cache = world.cache();
    let keys = (0..12).map(|number| format!("row:{number}"));

    for key in keys.clone() {
        world.table.database.lock().unwrap().rows.insert(key.clone().into(), value("10"));

        for _ in 0..11 {
            cache.increment(key.clone().into(), -1, None).await.unwrap();
        }
    }

    world.crash("c").await;
    world.ring.settled().await;
    world.written().await;

    for key in keys {
        assert_eq!(world.table.row(&key), Some(value("0")), "{key}");
        assert_eq!(cache.get(key.into()).await.unwrap().found.unwrap().value, "0");
    }

    assert_eq!(world.table.database.lock().unwrap().refused.len(), 12);
}

#[tokio::test(start_paused = true)]
async fn children_that_are_queued_before_their_parents_arrive_also_while_the_last_node_leaves() {
    for names in [&["a"][..], &["a", "b", "c"]] {
        let world = Fixture::new(1, names, Some(SECOND)).await;
        let cache = world.cache().with_consistency(Consistency::Eventual);
        for number in 0..40 {
            cache.set(format!("row:child{number}").into(), format!("\"row:{number}\"").into(), None).await.unwrap();
            cache.set(format!("row:{number}").into(), value("1"), None).await.unwrap();
        }

        if names.len() == 1 {
            world.ring.leave("a").await.unwrap();
        } else {
            world.written().await;
        }

        let database = world.table.database.lock().unwrap();
        assert_eq!((database.history.len(), database.refused.len()), (80, 0), "{names:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_without_its_parent_is_rejected_after_30_seconds_in_which_the_table_was_available() {
    let world = Fixture::new(1, &["a"], Some(SECOND / 5)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    world.table.is_away.store(true, Ordering::SeqCst);
    cache.set(value("row:1"), value("\"row:none\""), None).await.unwrap();
    world.ring.advance(40 * SECOND).await;
    world.table.is_away.store(false, Ordering::SeqCst);
    world.ring.advance(29 * SECOND).await;
    assert!(world.table.database.lock().unwrap().refused.is_empty());

    world.written().await;
    assert_eq!(world.table.database.lock().unwrap().refused, [value("row:1")]);
}

#[tokio::test(start_paused = true)]
async fn a_child_waits_for_as_long_as_its_parent_is_blocked() {
    let world = Fixture::new(1, &["a"], Some(SECOND / 5)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    world.table.database.lock().unwrap().locked.push(value("row:1"));
    cache.set(value("row:1"), value("1"), None).await.unwrap();
    cache.set(value("row:child"), value("\"row:1\""), None).await.unwrap();
    world.ring.advance(60 * SECOND).await;
    world.table.database.lock().unwrap().locked.clear();
    world.written().await;
    assert_eq!(world.table.row("row:child"), Some(value("\"row:1\"")));
}

/// With the slow table, the chain takes longer than a write waits for a row that is not pending.
#[tokio::test(start_paused = true)]
async fn a_long_chain_of_rows_arrives_in_whichever_order_it_was_written() {
    for (is_reversed, takes_ms, limit) in [(false, 0, 30 * SECOND), (true, 0, 30 * SECOND), (true, 300, 300 * SECOND)] {
        let world = Fixture::new(1, &["a", "b", "c"], Some(SECOND / 5)).await;
        world.table.database.lock().unwrap().rows.insert(value("row:0"), value("1"));
        world.table.takes_ms.store(takes_ms, Ordering::SeqCst);

        for index in 1..=60 {
            let number = if is_reversed { 61 - index } else { index };
            world.set_child(&format!("row:{number}"), &format!("row:{}", number - 1)).await;
        }

        world.written_within(limit).await;
        let database = world.table.database.lock().unwrap();
        assert_eq!((database.history.len(), database.refused.len()), (60, 0), "{is_reversed}, {takes_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_child_waits_for_a_parent_that_is_locked_or_failing_on_another_node() {
    for is_locked in [true, false] {
        let world = Fixture::new(1, &["a", "b", "c"], Some(SECOND / 5)).await;
        let parent = world.key_on("b").await;
        let child = world.key_on("c").await;

        let block = |keys: Vec<Bytes>| {
            let database = &mut *world.table.database.lock().unwrap();
            *(if is_locked { &mut database.locked } else { &mut database.failing }) = keys;
        };

        block(vec![parent.clone().into()]);
        world.cache().set(parent.clone().into(), value("1"), None).await.unwrap();
        world.set_child(&child, &parent).await;
        world.set_child("row:orphan", "row:none").await;
        world.ring.advance(120 * SECOND).await;
        block(Vec::new());
        world.written().await;
        assert!(world.table.row(&child).is_some(), "locked: {is_locked}");
        assert_eq!(world.refused(), ["row:orphan"], "locked: {is_locked}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_child_waits_for_a_parent_that_is_queued_behind_an_orphan_of_the_same_key() {
    let world = Fixture::new(1, &["a", "b", "c"], Some(SECOND / 5)).await;
    world.set_child("row:child", "row:parent").await;
    world.ring.advance(15 * SECOND).await;
    world.set_child("row:parent", "row:none").await;
    world.ring.advance(SECOND).await;
    world.cache().set(value("row:parent"), value("1"), None).await.unwrap();
    world.written().await;
    assert_eq!(world.refused(), ["row:parent"]);
    assert!(world.table.row("row:child").is_some());
}

#[tokio::test(start_paused = true)]
async fn an_orphan_and_a_cycle_are_rejected_on_time_in_a_ring_that_is_busy_with_other_children() {
    let world = Fixture::new(1, &["a", "b", "c"], Some(SECOND / 5)).await;
    for (key, parent) in [("row:orphan", "row:none"), ("row:x", "row:y"), ("row:y", "row:x")] {
        world.set_child(key, parent).await;
    }

    let began = world.ring.elapsed();
    let mut number = 0;
    while world.ring.elapsed() - began < 45 * SECOND {
        assert!(world.ring.elapsed() - began > 30 * SECOND || world.refused().is_empty());
        world.set_child(&format!("row:child{number}"), &format!("row:{}", number + 2)).await;
        world.cache().set(format!("row:{number}").into(), value("1"), None).await.unwrap();
        world.ring.advance(SECOND / 4).await;
        number += 1;
    }

    assert_eq!(world.refused(), ["row:orphan", "row:x", "row:y"]);
}

#[tokio::test(start_paused = true)]
async fn without_write_behind_an_orphan_is_rejected_within_its_request() {
    let world = Fixture::new(1, &["a"], None).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    let refused = cache.set(value("row:1"), value("\"row:none\""), None).await.unwrap_err();
    assert_eq!(refused.code(), "write_refused");
}

#[tokio::test(start_paused = true)]
async fn write_behind_sends_a_delete_and_the_values_around_it() {
    let world = Fixture::new(1, &["a"], Some(SECOND)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    cache.set(value("row:1"), value("1"), None).await.unwrap();
    cache.delete(value("row:1")).await.unwrap();
    cache.set(value("row:1"), value("2"), None).await.unwrap();
    cache.set(value("row:1"), value("3"), None).await.unwrap();
    world.written().await;
    assert_eq!(world.table.row("row:1"), Some(value("3")));
    assert_eq!(world.table.database.lock().unwrap().history.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn locked_rows_delay_no_other_row_and_are_written_after_a_crash_and_a_join() {
    let mut world = Fixture::new(1, &["a", "b", "c"], Some(SECOND / 5)).await;
    let cache = world.cache();
    let locked = (0..12).map(|number| Bytes::from(format!("row:locked{number}")));

    world.table.database.lock().unwrap().locked.extend(locked.clone());

    for key in locked.clone().chain(locked.clone()) {
        cache.increment(key, 1, None).await.unwrap();
    }

    for number in 0..50 {
        cache.set(format!("row:{number}").into(), value("1"), None).await.unwrap();
    }

    world.ring.advance(SECOND).await;
    assert_eq!(world.table.database.lock().unwrap().rows.len(), 50);

    world.crash("c").await;
    world.add("d").await;
    world.ring.settled().await;
    world.ring.advance(60 * SECOND).await;
    world.table.database.lock().unwrap().locked.clear();
    world.written().await;

    let database = world.table.database.lock().unwrap();
    assert!(database.refused.is_empty());

    locked.for_each(|key| assert_eq!(database.rows.get(&key), Some(&value("2")), "{key:?}"));
}

#[tokio::test(start_paused = true)]
async fn a_delete_reports_a_row_that_is_not_cached_and_works_while_the_table_is_offline() {
    let world = Fixture::new(1, &["a"], Some(SECOND)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    world.table.database.lock().unwrap().rows.extend(["row:1", "row:2"].map(|key| (value(key), value("1"))));
    assert!(cache.delete(value("row:1")).await.unwrap().existed);
    assert!(!cache.delete(value("row:3")).await.unwrap().existed);

    world.table.is_away.store(true, Ordering::SeqCst);
    let taken = cache.take(value("row:2"), nats_ring::cache::Condition::NONE).await;
    assert_eq!(taken.unwrap_err().code(), "load_failed");

    // A caller may accept a one-time token because it existed, so an unverified row must not be reported.
    assert!(!cache.delete(value("row:2")).await.unwrap().existed);
    world.table.is_away.store(false, Ordering::SeqCst);
    world.written().await;
    assert!(world.table.database.lock().unwrap().rows.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_written_entry_follows_the_table_after_a_conversion_and_after_the_ttl_of_the_store() {
    let world = Fixture::reading_back(&["a"]).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    let read = || async { cache.get(value("row:1")).await.unwrap().found.unwrap().value };

    cache.set(value("row:1"), value("1.005"), None).await.unwrap();
    assert_eq!(read().await, "1.01");

    cache.set(value("row:1"), value("2"), None).await.unwrap();
    world.table.database.lock().unwrap().rows.insert(value("row:1"), value("3"));
    assert_eq!(read().await, "2");

    world.ring.advance(601 * SECOND).await;
    assert_eq!(read().await, "3");
}

#[tokio::test(start_paused = true)]
async fn write_behind_stops_acknowledging_while_the_table_belongs_to_another_ring() {
    let world = Fixture::new(1, &["a"], Some(SECOND / 5)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    world.table.is_foreign.store(true, Ordering::SeqCst);
    cache.set(value("row:1"), value("1"), None).await.unwrap();
    world.ring.advance(SECOND).await;

    let refused = cache.set(value("row:2"), value("1"), None).await.unwrap_err();
    assert!(refused.code() == "unavailable" && refused.to_string().contains("another ring"), "{refused}");

    world.table.is_foreign.store(false, Ordering::SeqCst);
    world.written().await;
    cache.set(value("row:2"), value("1"), None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_last_node_does_not_wait_out_its_back_off_before_it_leaves() {
    let world = Fixture::new(1, &["a"], Some(SECOND / 5)).await;
    world.table.is_away.store(true, Ordering::SeqCst);
    world.cache().with_consistency(Consistency::Eventual).set(value("row:1"), value("1"), None).await.unwrap();

    // The back-off reaches 5 s after about 6.5 s.
    world.ring.advance(7 * SECOND).await;
    world.table.is_away.store(false, Ordering::SeqCst);
    world.table.takes_ms.store(1000, Ordering::SeqCst);
    world.ring.leave("a").await.unwrap();
    assert_eq!(world.table.row("row:1"), Some(value("1")));
}

#[tokio::test(start_paused = true)]
async fn a_reader_never_sees_a_write_through_value_that_the_table_converts() {
    let world = Fixture::reading_back(&["a", "b", "c"]).await;
    world.table.takes_ms.store(100, Ordering::SeqCst);

    let cache = &world.cache();

    // The readers arrive before the commit, during the read-back and after it.
    let readers = (1..=8).map(|number| async move {
        tokio::time::sleep(SECOND / 20 * number).await;
        assert_eq!(cache.get(value("row:1")).await.unwrap().found.unwrap().value, "1.01", "reader {number}");
    });

    let (written, _) =
        tokio::join!(cache.set(value("row:1"), value("1.005"), None), futures::future::join_all(readers));
    written.unwrap();
}

#[tokio::test(start_paused = true)]
async fn inspect_shows_a_write_through_value_only_if_the_table_accepts_it() {
    let world = Fixture::new(1, &["a", "b", "c"], None).await;
    world.table.takes_ms.store(200, Ordering::SeqCst);

    let cache = world.cache();
    for (text, is_accepted) in [("-1", false), ("1", true)] {
        let inspecting = async {
            tokio::time::sleep(SECOND / 10).await;
            cache.inspect(value("row:1")).await.unwrap().found
        };

        let (written, found) = tokio::join!(cache.set(value("row:1"), value(text), None), inspecting);
        assert_eq!((written.is_ok(), found.is_some()), (is_accepted, is_accepted));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_flush_loop_resumes_the_pending_writes() {
    let mut world = Fixture::new(1, &["a"], Some(SECOND)).await;
    let cache = world.cache().with_consistency(Consistency::Eventual);
    cache.set(value("row:1"), value("1"), None).await.unwrap();

    // The loop has taken the partition off the schedule, and waits for the write delay.
    world.ring.advance(SECOND / 2).await;
    let node = world.nodes.get_mut("a").unwrap();
    node.backing = None;
    node.backing = Some(AbortOnDropHandle::new(tokio::spawn(Arc::clone(&node.service).run_backing_stores(cache))));
    world.written().await;
    assert_eq!(world.table.row("row:1"), Some(value("1")));
}

/// One caller per partition sends a write as soon as it has a response, so each handoff finds a write pending.
#[tokio::test(start_paused = true)]
async fn a_plain_client_gets_the_verdict_on_a_write_whose_partition_moves() {
    for (text, error_code, stored) in [("1.005", None, Some("1.01")), ("-1", Some("write_refused"), None)] {
        let mut world = Fixture::reading_back(&["a", "b", "c"]).await;
        world.table.takes_ms.store(200, Ordering::SeqCst);

        let owners = world.ring.owners().await;
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for key in (0..2000).map(|number| format!("row:{number}")) {
            keys.entry(world.ring.partition_for(key.as_bytes())).or_default().push(key);
        }

        let bus = &world.ring.bus();
        let has_moved = &AtomicBool::new(false);
        let callers = keys.values().map(|keys| async move {
            let mut sent = Vec::new();
            for key in keys.iter().take_while(|_| !has_moved.load(Ordering::SeqCst)) {
                let body = format!(r#"{{"key":"{key}","value":{text}}}"#);
                let response = bus.request(SET_SUBJECT, Vec::new(), body.into(), 6 * SECOND).await.unwrap();
                let response: serde_json::Value = serde_json::from_slice(&response.payload).unwrap();
                assert_eq!(response["error"]["code"].as_str(), error_code, "{key}: {response}");

                sent.push(key.clone());
            }

            sent
        });

        let joining = async {
            world.ring.advance(SECOND / 2).await;
            world.add("d").await;
            world.ring.settled().await;
            has_moved.store(true, Ordering::SeqCst);
        };

        let (sent, ()) = tokio::join!(futures::future::join_all(callers), joining);
        assert_ne!(world.ring.owners().await, owners);

        world.table.takes_ms.store(0, Ordering::SeqCst);

        for key in sent.into_iter().flatten() {
            let found = world.cache().get(key.clone().into()).await.unwrap().found;
            assert_eq!(found.map(|entry| entry.value), stored.map(value), "{key}");
        }
    }
}
