//! Single-flight loading: one loader runs per missing key across all callers and nodes, and a loaded value never
//! overwrites a newer change.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheEntry, CacheService, ContentType, Limits, LoadError, NewEntry};
use nats_ring::testing::TestRing;
use nats_ring::{Bytes, NodeName};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand_distr::{Distribution, Zipf};
use tokio::time::Instant;

const NODES: [&str; 5] = ["node-1", "node-2", "node-3", "node-4", "node-5"];
const LIMITS: Limits = Limits { max_value_bytes: 1 << 20 };
const SOON: Duration = Duration::from_millis(50);

struct Fixture {
    ring: TestRing,
    /// One client per node.
    caches: Vec<CacheClient>,
}

impl Fixture {
    async fn start() -> Self {
        let ring = TestRing::builder().partitions(8).build();
        for name in NODES {
            let config =
                CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1 << 20, node: NodeName::new(name).unwrap() };
            ring.add_node(name, Arc::new(CacheService::new(config, ring.clock()))).await;
        }

        ring.settled().await;
        let client = |name: &&str| CacheClient::new(Arc::new(ring.node(name)), LIMITS);
        let caches = NODES.iter().map(client).collect();

        Self { ring, caches }
    }

    async fn value(&self, key: &'static str) -> Option<Bytes> {
        self.caches[0].get(key.into()).await.unwrap().found.map(|entry| entry.value)
    }
}

fn new(value: &str) -> NewEntry {
    NewEntry { value: Bytes::copy_from_slice(value.as_bytes()), content_type: ContentType::JSON, ttl: None }
}

/// Calls `get_or_load` with a loader that succeeds after `takes`.
async fn loads(cache: &CacheClient, key: &'static str, value: &'static str, takes: Duration) -> CacheEntry {
    let load = || async move {
        tokio::time::sleep(takes).await;
        Ok::<_, String>(new(value))
    };

    cache.get_or_load(key.into(), load).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn thousand_callers_on_five_nodes_share_one_load() {
    let fixture = Fixture::start().await;
    let loaded = Arc::new(AtomicUsize::new(0));
    let ask = |number: usize| {
        let cache = fixture.caches[number % NODES.len()].clone();
        let loaded = Arc::clone(&loaded);
        async move {
            let load = || async move {
                loaded.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(700)).await;
                Ok::<_, String>(new(&number.to_string()))
            };

            cache.get_or_load("report".into(), load).await.unwrap().value
        }
    };

    let values = futures::future::join_all((0..1000).map(ask)).await;
    assert_eq!(loaded.load(Ordering::SeqCst), 1);
    assert!(values.iter().all(|value| *value == values[0]));
    assert_eq!(fixture.value("report").await.as_ref(), Some(&values[0]));
}

#[tokio::test(start_paused = true)]
async fn next_loader_starts_at_once_after_failure_or_cancellation_and_ten_seconds_after_a_hang() {
    let fixture = Fixture::start().await;
    let fails = fixture.caches[0].get_or_load("k".into(), || async {
        tokio::time::sleep(SOON).await;
        Err::<NewEntry, _>("no database")
    });
    let began = fixture.ring.elapsed();
    let next = async {
        fixture.ring.advance(SOON / 5).await;
        loads(&fixture.caches[1], "k", "1", Duration::ZERO).await
    };
    let (failed, next) = tokio::join!(fails, next);
    assert_eq!((failed, next.value), (Err(LoadError::Load("no database")), "1".into()));
    assert!(fixture.ring.elapsed() - began < 3 * SOON, "{:?}", fixture.ring.elapsed() - began);

    for (key, hangs) in [("gone", false), ("hangs", true)] {
        let cache = fixture.caches[2].clone();
        let first = tokio::spawn(async move {
            cache.get_or_load(key.into(), std::future::pending::<Result<NewEntry, String>>).await
        });

        fixture.ring.advance(SOON).await;
        let began = fixture.ring.elapsed();

        if !hangs {
            first.abort();
        }

        let cache = fixture.caches[3].clone().with_timeouts(Duration::from_secs(20), Duration::from_secs(20));
        assert_eq!(loads(&cache, key, "2", Duration::ZERO).await.value, "2");

        let took = fixture.ring.elapsed() - began;
        assert!(if hangs { took > 190 * SOON && took < 210 * SOON } else { took < 2 * SOON }, "{key}: {took:?}");

        first.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn loaded_value_is_not_stored_after_a_concurrent_write_delete_or_invalidation() {
    let fixture = Fixture::start().await;
    let change = async |what: &str, key: &'static str| {
        fixture.ring.advance(SOON).await;

        match what {
            "write" => _ = fixture.caches[1].set(key.into(), "\"newer\"".into(), None).await.unwrap(),
            "deletion" => _ = fixture.caches[1].delete(key.into()).await.unwrap(),
            _ => fixture.caches[1].invalidate(&nats_ring::cache::Selection::Prefix(key.into())).await.unwrap(),
        }
    };

    for (what, key, left) in [("write", "a", Some("\"newer\"")), ("deletion", "b", None), ("invalidation", "c", None)] {
        let (loaded, ()) = tokio::join!(loads(&fixture.caches[0], key, "1", 4 * SOON), change(what, key));
        assert_eq!(loaded.value, left.unwrap_or("1"), "{what}");
        assert_eq!(fixture.value(key).await, left.map(Bytes::from), "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn entry_near_expiry_is_refreshed_once_without_blocking_readers() {
    let fixture = Fixture::start().await;
    let short = NewEntry { ttl: Some(Duration::from_secs(10)), ..new("1") };
    fixture.caches[0].put("k".into(), short, nats_ring::cache::Condition::NONE).await.unwrap();

    let loaded = Arc::new(AtomicUsize::new(0));
    let ask = async |number: usize| {
        let loaded = Arc::clone(&loaded);
        let load = move || async move {
            loaded.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(SOON).await;
            Ok::<_, String>(new("2"))
        };

        let began = fixture.ring.elapsed();
        let entry = fixture.caches[number % 5].get_or_refresh("k".into(), Duration::from_secs(3), load).await.unwrap();
        assert!(fixture.ring.elapsed() - began < SOON);

        entry.value
    };

    assert_eq!((ask(0).await, loaded.load(Ordering::SeqCst)), ("1".into(), 0), "it has long to live");
    fixture.ring.advance(Duration::from_secs(8)).await;

    for number in 0..20 {
        assert_eq!(ask(number).await, "1");
    }

    fixture.ring.advance(3 * SOON).await;
    assert_eq!((ask(1).await, loaded.load(Ordering::SeqCst)), ("2".into(), 1));
}

#[tokio::test(start_paused = true)]
async fn not_found_result_is_cached_for_its_ttl() {
    let fixture = Fixture::start().await;
    let load = async |node: usize, found: Option<&'static str>| {
        let load = || async move { Ok::<_, String>(found.map(new)) };
        let entry = fixture.caches[node].get_or_load_optional("report".into(), Duration::from_secs(5), load).await;
        entry.unwrap().map(|entry| entry.value)
    };

    assert_eq!((load(0, None).await, load(1, Some("1")).await), (None, None));
    fixture.ring.advance(Duration::from_secs(6)).await;
    assert_eq!((load(2, Some("2")).await, load(3, None).await), (Some("2".into()), Some("2".into())));
}

/// Workload: 1,000 Zipf-distributed keys, 10,000 reads per second and a 50 ms loader. Entries are fresh for 10 s and
/// may be served stale for another 10 s.
#[tokio::test(start_paused = true)]
async fn skewed_reads_rarely_wait_and_each_expiry_costs_one_load() {
    const FRESH: Duration = Duration::from_secs(10);
    const READS: usize = 250_000;

    let fixture = Fixture::start().await;

    // Load times per key. A key's value is the number of times it has been loaded.
    let loads: Arc<Vec<Mutex<Vec<Instant>>>> = Arc::new((0..1000).map(|_| Mutex::default()).collect());
    let read = async |node: usize, key: usize| {
        let loads = Arc::clone(&loads);
        let began = Instant::now();
        let load = move || async move {
            loads[key].lock().unwrap().push(Instant::now());
            let value = loads[key].lock().unwrap().len().to_string();
            tokio::time::sleep(SOON).await;

            Ok::<_, String>(NewEntry { ttl: Some(2 * FRESH), ..new(&value) })
        };

        let entry =
            fixture.caches[node % NODES.len()].get_or_refresh(key.to_string().into(), FRESH, load).await.unwrap();
        (key, serde_json::from_slice::<usize>(&entry.value).unwrap(), !began.elapsed().is_zero())
    };

    futures::future::join_all((0..1000).map(|key| read(key, key))).await;
    let mut chance = SmallRng::seed_from_u64(1);
    let zipf = Zipf::new(1000.0, 1.0).unwrap();
    let mut newest = [0; 1000];
    let mut waited = 0;

    for _ in 0..READS / 100 {
        let reads = (0..100).map(|node| read(node, zipf.sample(&mut chance) as usize - 1));
        let answers = futures::future::join_all(reads).await;
        let before = newest;

        for (key, value, has_waited) in answers {
            assert!(value >= before[key], "key {key}: load {value} after load {}", before[key]);
            (newest[key], waited) = (newest[key].max(value), waited + usize::from(has_waited));
        }

        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let gaps = |key: usize| loads[key].lock().unwrap().windows(2).map(|two| two[1] - two[0]).collect::<Vec<_>>();
    println!(
        "{waited} of {READS} reads waited; {} loads after the first of each key",
        (0..1000).flat_map(gaps).count()
    );

    assert!(waited * 1000 <= READS, "{waited}");
    assert!((0..1000).flat_map(gaps).all(|gap| gap >= FRESH * 9 / 10), "a key was loaded twice for one end");

    let hottest = || (0..20).map(|key| gaps(key)[0]);
    assert!(hottest().max().unwrap() - hottest().min().unwrap() > FRESH / 20, "all are loaded anew at once");
}
