//! Read-through caching. A miss is loaded from the backing store once for all concurrent readers, and a loaded value
//! never overwrites a newer write.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use nats_ring::Ring;
use nats_ring::cache::{
    BackingStore, CacheClient, CacheConfig, CacheService, Condition, ContentType, Limits, Loader, NewEntry,
};
use nats_ring::http::{AppState, RequestLimits, app};
use nats_ring::rpc::CallError;
use nats_ring::service::BoxError;
use nats_ring::testing::TestRing;
use nats_ring::types::{NodeName, ReadFrom};
use tower::ServiceExt;

use crate::one_node::Fake;

const LIMITS: Limits = Limits { max_value_bytes: 1024 };
const SECOND: Duration = Duration::from_secs(1);

/// A fake database table with configurable latency and failures.
#[derive(Clone, Default)]
struct Table {
    rows: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
    asked: Arc<AtomicU64>,
    calls: Arc<AtomicU64>,
    is_away: Arc<AtomicBool>,
    panics: Arc<AtomicBool>,
    takes_ms: Arc<AtomicU64>,
}

#[async_trait]
impl Loader for Table {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        self.asked.fetch_add(keys.len() as u64, Ordering::SeqCst);
        assert!(!self.panics.load(Ordering::SeqCst), "planted");

        // Read the rows before the delay, so that the response can be stale on arrival.
        let found: Vec<_> = keys.iter().map(|key| self.rows.lock().unwrap().get(key).cloned()).collect();
        tokio::time::sleep(Duration::from_millis(self.takes_ms.load(Ordering::SeqCst))).await;

        if self.is_away.load(Ordering::SeqCst) {
            return Err("the table is away".into());
        }

        let entry = |value| NewEntry { value, content_type: ContentType::JSON, ttl: None };
        Ok(found.into_iter().map(|value| value.map(entry)).collect())
    }
}

impl Table {
    fn put(&self, key: &str, value: &str) {
        self.rows
            .lock()
            .unwrap()
            .insert(Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()));
    }

    fn asked(&self) -> u64 {
        self.asked.load(Ordering::SeqCst)
    }
}

struct Fixture {
    ring: TestRing,
    nodes: Vec<Ring>,
    table: Table,
}

impl Fixture {
    async fn new(names: &[&str], store: impl Fn(BackingStore) -> BackingStore) -> Self {
        let ring = TestRing::builder().partitions(8).build();
        let table = Table::default();
        let mut world = Self { ring, nodes: Vec::new(), table };

        for name in names {
            world.add(name, &store).await;
        }

        world.ring.settled().await;
        world
    }

    async fn add(&mut self, name: &str, store: &impl Fn(BackingStore) -> BackingStore) {
        let ring = &self.ring;
        let node = NodeName::new(name).unwrap();
        let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
        let store = store(BackingStore::new(self.table.clone()).for_keys("row:"));
        let service =
            CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()).backed_by(vec![store]);
        let service = Arc::new(service);
        let node = ring.add_node(name, Arc::clone(&service) as _).await;

        tokio::spawn(service.run_backing_stores(CacheClient::new(Arc::new(node.clone()), LIMITS)));
        self.nodes.push(node);
    }

    fn cache(&self, number: usize) -> CacheClient {
        CacheClient::new(Arc::new(self.nodes[number % self.nodes.len()].clone()), LIMITS)
    }

    async fn read(&self, key: &'static str) -> Result<Option<Bytes>, CallError> {
        Ok(self.cache(0).get(Bytes::from(key)).await?.found.map(|entry| entry.value))
    }
}

fn some(text: &'static str) -> Option<Bytes> {
    Some(Bytes::from(text))
}

#[tokio::test(start_paused = true)]
async fn concurrent_misses_share_one_load_and_distinct_keys_are_batched() {
    let world = Fixture::new(&["a", "b", "c"], |store| store).await;
    world.table.takes_ms.store(300, Ordering::SeqCst);
    world.table.put("row:1", "17");

    let reads = (0..1000).map(|number| {
        let cache = world.cache(number);
        async move { cache.get(Bytes::from("row:1")).await.unwrap().found.unwrap().value }
    });

    let read = futures::future::join_all(reads).await;
    assert!(read.iter().all(|value| value == "17") && world.table.asked() == 1, "{} loads", world.table.asked());

    let reads = (0..600).map(|number| {
        let cache = world.cache(number);
        async move { cache.get(Bytes::from(format!("row:x{number}"))).await.unwrap().found }
    });

    assert!(futures::future::join_all(reads).await.iter().all(Option::is_none));
    let asked = world.table.asked();
    let calls = world.table.calls.load(Ordering::SeqCst);
    assert!(asked == 601 && calls < 100, "{asked} keys in {calls} calls");
    assert_eq!(world.read("other:1").await.unwrap(), None);
    assert_eq!(world.table.asked(), asked, "nothing is behind other keys");
}

#[tokio::test(start_paused = true)]
async fn commands_that_depend_on_the_entry_load_it_but_set_and_inspect_do_not() {
    let world = Fixture::new(&["a"], |store| store).await;
    for key in ["row:1", "row:2", "row:3", "row:4", "row:5"] {
        world.table.put(key, "40");
    }

    let cache = world.cache(0);
    assert_eq!(cache.increment(Bytes::from("row:1"), 2, None).await.unwrap().value, 42);

    let one = || NewEntry { value: Bytes::from("1"), content_type: ContentType::JSON, ttl: None };
    let refused = cache.put(Bytes::from("row:2"), one(), Condition::if_absent()).await.unwrap_err();
    assert_eq!(refused.code(), "precondition_failed");
    assert_eq!(cache.get_or_set(Bytes::from("row:3"), one()).await.unwrap().entry.value, "40");

    let asked = world.table.asked();
    cache.set(Bytes::from("row:4"), Bytes::from("1"), None).await.unwrap();
    assert!(cache.inspect(Bytes::from("row:5")).await.unwrap().found.is_none());
    assert_eq!(world.table.asked(), asked);
}

#[tokio::test(start_paused = true)]
async fn load_does_not_undo_a_concurrent_write_or_delete() {
    let world = Fixture::new(&["a", "b"], |store| store).await;
    world.table.takes_ms.store(500, Ordering::SeqCst);

    for (key, is_written) in [("row:1", true), ("row:2", false)] {
        world.table.put(key, "1");
        let cache = world.cache(0);
        let other = world.cache(1);
        let reading = tokio::spawn(async move { cache.get(Bytes::from(key)).await.unwrap().found.unwrap().value });

        tokio::time::sleep(Duration::from_millis(200)).await;
        world.table.put(key, "2");

        if is_written {
            other.set(Bytes::from(key), Bytes::from("2"), None).await.unwrap();
        } else {
            // Invalidate the key, as an application does after changing the table.
            other.delete(Bytes::from(key)).await.unwrap();
        }

        assert_eq!(reading.await.unwrap(), "2", "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn store_error_timeout_or_panic_is_reported_and_the_next_read_loads_again() {
    let world = Fixture::new(&["a"], |store| store.timeout(SECOND)).await;
    world.table.put("row:1", "1");

    let refused = |says: &'static str| {
        let reading = world.read("row:1");
        async move {
            let error = reading.await.unwrap_err();
            assert!(error.code() == "load_failed" && error.to_string().contains(says), "{error}");
        }
    };

    world.table.is_away.store(true, Ordering::SeqCst);
    refused("the table is away").await;
    world.table.is_away.store(false, Ordering::SeqCst);
    world.table.takes_ms.store(100_000, Ordering::SeqCst);
    refused("no response within 1s").await;
    world.table.takes_ms.store(0, Ordering::SeqCst);
    world.table.panics.store(true, Ordering::SeqCst);
    refused("panicked").await;
    world.table.panics.store(false, Ordering::SeqCst);
    assert_eq!(world.read("row:1").await.unwrap(), some("1"));
}

#[tokio::test(start_paused = true)]
async fn cached_miss_is_reloaded_after_it_expires_or_the_key_is_deleted() {
    let world = Fixture::new(&["a"], |store| store.missing_for(10 * SECOND)).await;
    for _ in 0..3 {
        assert_eq!(world.read("row:1").await.unwrap(), None);
    }

    assert_eq!(world.table.asked(), 1);
    world.table.put("row:1", "1");
    assert_eq!(world.read("row:1").await.unwrap(), None);

    world.cache(0).delete(Bytes::from("row:1")).await.unwrap();
    assert_eq!(world.read("row:1").await.unwrap(), some("1"));
    assert_eq!(world.read("row:2").await.unwrap(), None);

    world.table.put("row:2", "2");
    tokio::time::sleep(10 * SECOND).await;
    assert_eq!(world.read("row:2").await.unwrap(), some("2"));
}

#[tokio::test(start_paused = true)]
async fn a_replica_serves_a_stale_row_only_if_the_owner_does_not_respond() {
    let names = ["a", "b", "c"];
    let world = Fixture::new(&names, |store| store.ttl(10 * SECOND).stale_if_error(600 * SECOND)).await;
    world.table.put("row:1", "0");
    let owner = world.cache(0).get(Bytes::from("row:1")).await.unwrap().node;

    let replica = world.cache(names.iter().position(|name| *name != owner.as_str()).unwrap());
    let read = async |from: ReadFrom| {
        let (reply, staleness) = replica.clone().with_reads_from(from).read(Bytes::from("row:1")).await.unwrap();
        (reply.found.unwrap().value, staleness.is_some())
    };

    tokio::time::sleep(SECOND).await;
    assert_eq!(read(ReadFrom::Nearest).await, (Bytes::from("0"), true), "a fresh row");

    // `Any` also chooses the replica on the other node.
    for value in 1..=20 {
        world.table.put("row:1", &value.to_string());
        tokio::time::sleep(12 * SECOND).await;

        let from = if value == 1 { ReadFrom::Nearest } else { ReadFrom::Any };
        assert_eq!(read(from).await, (Bytes::from(value.to_string()), false), "{from:?}");
    }

    tokio::time::sleep(12 * SECOND).await;
    world.ring.crash(owner.as_str()).await;
    assert_eq!(read(ReadFrom::Nearest).await, (Bytes::from("20"), true), "without an owner");
}

#[tokio::test(start_paused = true)]
async fn a_proxy_may_reuse_a_row_only_until_it_is_stale() {
    let world = Fixture::new(&["a"], |store| store.ttl(10 * SECOND).stale_if_error(600 * SECOND)).await;
    let routes = app(AppState::new(world.cache(0), Fake::new().await, RequestLimits::default()));
    world.table.put("row:1", "1");

    for (method, path) in [("GET", "/v1/keys/row:1?"), ("HEAD", "/v1/keys/row:1?"), ("GET", "/get?key=row:1&")] {
        let request = Request::builder().method(method).uri(format!("{path}cacheable=300"));
        let response = routes.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();

        // The store shortens each TTL by a random amount.
        let control = response.headers()["cache-control"].to_str().unwrap();
        let seconds: u64 = control.strip_prefix("max-age=").unwrap().parse().unwrap();
        assert!((8..=10).contains(&seconds), "{method} {path}: {control}");
    }
}

#[tokio::test(start_paused = true)]
async fn stale_entry_is_served_while_revalidating_and_for_longer_on_error() {
    let store =
        |store: BackingStore| store.ttl(10 * SECOND).stale_while_revalidate(5 * SECOND).stale_if_error(60 * SECOND);
    let world = Fixture::new(&["a"], store).await;
    world.table.put("row:1", "1");
    assert_eq!(world.read("row:1").await.unwrap(), some("1"));

    world.table.put("row:1", "2");
    tokio::time::sleep(8 * SECOND).await;
    assert_eq!((world.read("row:1").await.unwrap(), world.table.asked()), (some("1"), 1), "it is fresh");

    tokio::time::sleep(3 * SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap(), some("1"), "nobody waits for it");

    tokio::time::sleep(SECOND / 10).await;
    assert_eq!((world.read("row:1").await.unwrap(), world.table.asked()), (some("2"), 2));

    world.table.put("row:1", "3");
    tokio::time::sleep(20 * SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap(), some("3"), "it is too old to be answered once more");

    world.table.is_away.store(true, Ordering::SeqCst);
    world.table.put("row:1", "4");
    tokio::time::sleep(50 * SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap(), some("3"), "better than nothing");

    tokio::time::sleep(25 * SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap_err().code(), "load_failed");
}

#[tokio::test(start_paused = true)]
async fn all_readers_get_stale_entries_once_the_store_has_timed_out() {
    let store = |store: BackingStore| store.ttl(SECOND).stale_if_error(60 * SECOND).timeout(2 * SECOND);
    let world = Fixture::new(&["a"], store).await;
    let all = || {
        let cache = world.cache(0);
        let read = move |number| {
            let cache = cache.clone();
            async move { cache.get(Bytes::from(format!("row:{number}"))).await.unwrap().found.unwrap().value }
        };

        futures::future::join_all((0..40).map(read))
    };

    for number in 0..40 {
        world.table.put(&format!("row:{number}"), "1");
    }

    all().await;
    world.table.takes_ms.store(100_000, Ordering::SeqCst);
    tokio::time::sleep(2 * SECOND).await;

    let began = tokio::time::Instant::now();
    assert!(all().await.iter().all(|value| value == "1") && began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_entry_set_with_a_ttl_within_the_grace_period_is_not_stale() {
    let world = Fixture::new(&["a"], |store| store.stale_if_error(3600 * SECOND)).await;
    world.cache(0).set(Bytes::from("row:1"), Bytes::from("1"), Some(600 * SECOND)).await.unwrap();
    assert_eq!((world.read("row:1").await.unwrap(), world.table.asked()), (some("1"), 0));
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_is_set_only_in_the_cache_lasts_for_its_whole_ttl() {
    let world = Fixture::new(&["a"], |store| store.stale_if_error(60 * SECOND)).await;
    world.cache(0).set(Bytes::from("row:1"), Bytes::from("1"), Some(70 * SECOND)).await.unwrap();
    tokio::time::sleep(69 * SECOND).await;
    assert_eq!((world.read("row:1").await.unwrap(), world.table.asked()), (some("1"), 0));

    tokio::time::sleep(2 * SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn deleted_row_disappears_when_its_entry_is_reloaded() {
    let world = Fixture::new(&["a"], |store| store.ttl(SECOND).stale_while_revalidate(60 * SECOND)).await;
    world.table.put("row:1", "1");
    assert_eq!(world.read("row:1").await.unwrap(), some("1"));

    world.table.rows.lock().unwrap().clear();
    tokio::time::sleep(2 * SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap(), some("1"));

    tokio::time::sleep(SECOND).await;
    assert_eq!(world.read("row:1").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn partitions_move_during_loads_and_the_new_owner_serves_waiting_readers() {
    let store = |store: BackingStore| store.timeout(4 * SECOND);
    let mut world = Fixture::new(&["a"], store).await;
    world.table.takes_ms.store(700, Ordering::SeqCst);

    for number in 0..40 {
        world.table.put(&format!("row:{number}"), &number.to_string());
    }

    let cache = world.cache(0);
    let reads = (0..40).map(move |number| {
        let cache = cache.clone();
        async move { cache.get(Bytes::from(format!("row:{number}"))).await.unwrap().found.unwrap().value }
    });

    let reading = tokio::spawn(futures::future::join_all(reads));
    tokio::time::sleep(SECOND / 10).await;

    let began = tokio::time::Instant::now();
    world.add("b", &store).await;
    world.ring.settled().await;
    assert!(began.elapsed() < SECOND, "no move waited for the table: {:?}", began.elapsed());

    for (number, value) in reading.await.unwrap().iter().enumerate() {
        assert_eq!(value, &number.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_load_a_key_for_which_another_member_has_a_store_with_a_longer_prefix() {
    let mut world = Fixture::new(&["a"], |store| store).await;
    world.add("b", &|store: BackingStore| store.for_keys("row:nested:")).await;
    world.ring.settled().await;
    world.ring.advance(2 * SECOND).await;

    let mut keys = (0..1000).map(|number| format!("row:nested:{number}"));
    let key = keys.find(|key| world.nodes[0].owns_key(key)).unwrap();
    world.table.put(&key, "1");

    let error = world.cache(0).get(Bytes::from(key)).await.unwrap_err();
    assert_eq!(error.code(), "unavailable");
    assert_eq!(world.table.asked(), 0);
}
