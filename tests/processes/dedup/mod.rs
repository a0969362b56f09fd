//! A write with an unknown outcome is retried and executed exactly once, while real nodes and a real server are killed
//! and frozen.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stderr)]

use crate::common;
mod clients;
mod router;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clients::{Bases, Front, Interface, Library, Plain};
use common::cluster::Cluster;
use common::eventually::eventually;
use common::http::Http;
use hyper::Method;
use nats_ring::RingClient;
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::types::{Consistency, RingName};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const READY: Duration = Duration::from_secs(60);
const LEASE: &str = "2s";
/// Longer than the lease, so that the frozen node is evicted.
const FROZEN: Duration = Duration::from_secs(4);
/// How long the clients run between faults.
const BETWEEN: Duration = Duration::from_millis(1500);
/// How long one increment may be retried. Must be shorter than the deduplication window.
const RETRY_LIMIT: Duration = Duration::from_secs(50);
const COUNTERS: usize = 32;

struct RestartableRing {
    cluster: Cluster,
    bases: Bases,
}

impl RestartableRing {
    async fn start() -> Self {
        let mut fixture = Self { cluster: Cluster::start().with_server_killed_first(), bases: Bases::default() };
        for name in ["node-1", "node-2", "node-3"] {
            fixture.spawn(name).await;
        }

        fixture.cluster.wait_ready(READY).await;
        fixture.wait_settled().await;
        fixture
    }

    async fn spawn(&mut self, name: &str) {
        let node = self.cluster.spawn(name, &["--lease", LEASE]);
        let base = node.url("").await;
        self.bases.lock().unwrap().insert(name.to_owned(), base);
    }

    /// Waits until all three nodes see every partition served and fully replicated. An earlier fault could destroy a
    /// partition's last replica, along with its entries and deduplication records.
    async fn wait_settled(&self) {
        let http = Http::with_limit(Duration::from_secs(2));
        for node in &self.cluster.nodes {
            let url = node.url("/ring").await;
            eventually(READY, &format!("{} sees a whole ring", node.name), || async {
                let ring = http.get(&url).await?.json();
                let copies = |partition: &serde_json::Value| partition["in_sync"].as_array().map_or(0, Vec::len);
                let partitions = ring["partitions"].as_array().ok_or("no partitions")?;
                let few = partitions.iter().filter(|one| one["state"] != "serving" || copies(one) < 3).count();

                if few == 0 { Ok(()) } else { Err(format!("{few} partitions are not whole")) }
            })
            .await;
        }

        sleep(BETWEEN).await;
    }

    async fn kill_and_start_again(&mut self, name: &str) {
        self.cluster.node(name).kill9();
        sleep(BETWEEN).await;
        self.spawn(name).await;
        self.cluster.node(name).wait_ready(READY).await;
        self.wait_settled().await;
    }

    async fn interfaces(&self) -> Vec<Arc<dyn Interface>> {
        let mut interfaces: Vec<Arc<dyn Interface>> = Vec::new();
        let options = self.cluster.server.connect_options();
        for _ in 0..3 {
            let ring = RingName::new("cache-platform").unwrap();
            let client = RingClient::connect(options.clone(), ring).await.unwrap();
            let cache = CacheClient::new(Arc::new(client), Limits::default());

            interfaces.push(Arc::new(Library(cache.with_consistency(Consistency::Quorum))));
            interfaces.push(Arc::new(Front::new(Arc::clone(&self.bases))));
        }

        for _ in 0..2 {
            interfaces.push(Arc::new(Plain(async_nats::connect(self.cluster.server.url()).await.unwrap())));
        }

        interfaces
    }
}

/// Increments counters sequentially, retrying each request under the same ID until it is acknowledged. Returns the
/// total added to each counter.
async fn add_until(
    stop: Arc<AtomicBool>,
    client: usize,
    interface: Arc<dyn Interface>,
    repeats: Arc<Mutex<u64>>,
) -> Vec<i64> {
    let mut added = vec![0; COUNTERS];
    for number in 0.. {
        if stop.load(Ordering::SeqCst) {
            break;
        }

        let counter = (number * 7 + client) % COUNTERS;
        let key = format!("counter:{counter}");
        let name = format!("{client}-{number}");
        let by = 1 + (number % 5) as i64;
        let end = Instant::now() + RETRY_LIMIT;

        while let Err(why) = interface.add(&key, by, &name).await {
            assert!(Instant::now() < end, "client {client}: {name} is not acknowledged: {why}");
            *repeats.lock().unwrap() += 1;
            sleep(Duration::from_millis(50)).await;
        }

        added[counter] += by;
    }

    added
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_increments_sum_exactly_despite_node_and_server_failures() {
    let mut fixture = RestartableRing::start().await;
    let stop = Arc::<AtomicBool>::default();
    let repeats = Arc::<Mutex<u64>>::default();
    let mut clients = JoinSet::new();

    for (client, interface) in fixture.interfaces().await.into_iter().enumerate() {
        clients.spawn(add_until(Arc::clone(&stop), client, interface, Arc::clone(&repeats)));
    }

    sleep(BETWEEN).await;
    fixture.kill_and_start_again("node-1").await;
    fixture.cluster.server.kill9();
    fixture.cluster.server.start_again();
    sleep(BETWEEN).await;
    fixture.wait_settled().await;
    fixture.cluster.node("node-2").sigstop();
    sleep(FROZEN).await;
    fixture.cluster.node("node-2").sigcont();
    fixture.cluster.node("node-2").wait_ready(READY).await;
    fixture.wait_settled().await;
    fixture.kill_and_start_again("node-3").await;
    stop.store(true, Ordering::SeqCst);

    let mut sums = vec![0; COUNTERS];
    while let Some(added) = clients.join_next().await {
        sums.iter_mut().zip(added.unwrap()).for_each(|(sum, added)| *sum += added);
    }

    let total: i64 = sums.iter().sum();
    eprintln!("{total} added in all, {} additions repeated by their clients", repeats.lock().unwrap());
    assert!(total > 500, "{total} is too little to show anything");

    let reader = Front::new(Arc::clone(&fixture.bases));
    for (counter, expected) in sums.iter().enumerate() {
        assert_eq!(reader.read(&format!("counter:{counter}")).await, *expected, "counter {counter}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_with_the_same_idempotency_key_gets_the_same_response_at_any_node() {
    let mut cluster = Cluster::start();
    cluster.spawn("node-1", &[]);
    cluster.spawn("node-2", &[]);
    cluster.wait_ready(READY).await;

    let Cluster { nodes, http, .. } = &cluster;
    let mut answers = Vec::new();
    for (turn, name) in [(0, "\"order-7\""), (1, "\"order-7\""), (0, "order-7"), (1, "order-8")] {
        let url = nodes[turn].url("/v1/keys/stock/incr?by=-1").await;
        let answer = http.request_with(Method::POST, &url, &[("idempotency-key", name)], None).await.unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text());

        answers.push(answer.text());
    }

    assert_eq!(answers, ["-1", "-1", "-1", "-2"]);
    let put = |name: &'static str, body: &'static str| {
        let http = http.clone();
        let url = nodes[0].url("/v1/keys/page");
        async move {
            http.request_with(Method::PUT, &url.await, &[("idempotency-key", name)], Some(body.into())).await.unwrap()
        }
    };

    assert_eq!(put("a", "one").await.status, 201);
    assert_eq!(put("a", "one").await.status, 201, "created, as the first time");
    assert_eq!(put("b", "two").await.status, 204);
    assert_eq!(put("a", "one").await.status, 201);

    let page = http.get(&nodes[1].url("/v1/keys/page").await).await.unwrap();
    assert_eq!(page.text(), "two", "the first write was not done again");

    let other = put("a", "three").await;
    assert_eq!((other.status, other.json()["error"]["code"].as_str()), (422, Some("request_id_reused")));
    assert_eq!(put(" ", "x").await.status, 400);

    let url = nodes[0].url("/set").await;
    let name = r#""key":"field","request_id":"a""#;
    for (value, status) in [(1, 200), (1, 200), (2, 422)] {
        let body = format!(r#"{{{name},"value":{value}}}"#);
        assert_eq!(http.request_with(Method::POST, &url, &[], Some(body.into())).await.unwrap().status, status);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_clients_pass_the_request_id_in_a_header_or_a_field() {
    let mut cluster = Cluster::start();
    cluster.spawn("node-1", &[]).wait_ready(READY).await;

    let plain = Plain(async_nats::connect(cluster.server.url()).await.unwrap());
    for (name, sum) in [("a", 1), ("a", 1), ("b", 2)] {
        let answer = plain.ask("cache-platform.key.incr.n", "", &[("Nats-Ring-Request-Id", name)]).await.unwrap();
        assert_eq!(answer["value"], sum, "{answer}");
    }

    for (name, sum) in [("c", 7), ("c", 7), ("d", 12)] {
        let body = format!(r#"{{"key":"n","by":5,"request_id":"{name}"}}"#);
        let answer = plain.ask("cache-platform.incr", &body, &[]).await.unwrap();
        assert_eq!(answer["value"], sum, "{answer}");
    }

    let long = "x".repeat(65);
    let refused = plain.ask("cache-platform.key.incr.n", "", &[("Nats-Ring-Request-Id", &long)]).await.unwrap_err();
    assert!(refused.contains("bad_request") && refused.contains("Nats-Ring-Request-Id"), "{refused}");
}
