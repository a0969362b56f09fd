//! Compares a routed get with a bare NATS request-reply.
//!
//! Part of `make bench`. Uses one nats-server, a node process that owns half of the keys, and a bare responder
//! process. This process runs a second node, which reads the first one's keys, and the bare client. The two kinds of
//! request alternate, so that machine noise affects both equally.
//!
//! Prints percentiles, the ratio of the medians with its limit, and requests per second with 64 in flight.
//! `NATS_RING_BENCH_SHORT=1` runs for a few seconds, only with the program's own thread configuration, and with limits
//! that tolerate noise.

use std::collections::HashMap;
use std::process::{Child, Command};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::connect::Connections;
use nats_ring::node::{NodeBuilder, Ring};
use nats_ring::types::{BootClock, NodeName, RingName};

use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

/// Maximum ratio of median latencies, routed get to bare request-reply.
const LIMIT: f64 = 1.5;
/// `LIMIT` for a short run of the test build. `RATE_LEAST` is the minimum throughput ratio in any run.
const SHORT_LIMIT: f64 = 2.0;
const RATE_LEAST: f64 = 0.5;
/// Target overhead of a near cache hit over a bare map lookup.
const NEAR_AIM: Duration = Duration::from_nanos(150);
const VALUE_BYTES: usize = 100;
const IN_FLIGHT: usize = 64;

/// The size of a measurement.
struct Plan {
    rounds: usize,
    throughput: Duration,
    slices: usize,
}

pub fn main() {
    if let Some(url) = std::env::args().skip_while(|arg| arg != "--responder").nth(1) {
        return runtime(2).block_on(respond(&url));
    }

    let short = std::env::var_os("NATS_RING_BENCH_SHORT").is_some();
    let plan = if short {
        Plan { rounds: 2000, throughput: Duration::from_millis(300), slices: 7 }
    } else {
        Plan { rounds: 20_000, throughput: Duration::from_secs(1), slices: 5 }
    };

    let (time, rate) = runtime(2).block_on(measure("2 threads each", "2", &plan));

    if !short {
        runtime(1).block_on(measure("1 thread each", "1", &plan));
        runtime(2).block_on(measure("node 1, client 2", "1", &plan));
    }

    let limit = if short { SHORT_LIMIT } else { LIMIT };
    println!(
        "routed get / bare request-reply, as the program runs: time {time:.2}, limit {limit}; rate {rate:.2}, at least {RATE_LEAST}"
    );

    assert!(time <= limit && rate >= RATE_LEAST, "a routed get has become too slow");
}

fn runtime(threads: usize) -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap()
}

/// The bare responder, which echoes each request.
async fn respond(url: &str) {
    let client = async_nats::connect(url).await.unwrap();
    let mut requests = client.subscribe("bare").await.unwrap();
    while let Some(request) = requests.next().await {
        client.publish(request.reply.unwrap(), request.payload).await.unwrap();
    }
}

struct Responder(Child);

impl Drop for Responder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn start_here(server: &NatsServer) -> (Ring, CacheClient) {
    let ring = RingName::new("cache-platform").unwrap();
    let node = NodeName::new("bench").unwrap();
    let nats = Connections::open(&server.connect_options()).await.unwrap();
    let limits = Limits::within_payload(nats.max_payload());
    let config = CacheConfig { memory_bytes: 1 << 28, max_value_bytes: limits.max_value_bytes, node: node.clone() };
    let cache = Arc::new(CacheService::new(config, Arc::new(BootClock)));
    let ring = NodeBuilder::new(nats, ring, node).start(cache).await.unwrap();
    let client = CacheClient::new(Arc::new(ring.clone()), limits);

    (ring, client)
}

async fn measure(shape: &str, node_threads: &str, plan: &Plan) -> (f64, f64) {
    let server = NatsServer::start();
    let mut command = Command::new(PROGRAM);
    command.args(["--node", "other", "--nats", &server.url(), "--http", ":0"]);
    command.env("TOKIO_WORKER_THREADS", node_threads);

    let other = NodeProcess::spawn_command("other", command);
    other.wait_ready(Duration::from_secs(20)).await;

    let mut responder = Command::new(std::env::current_exe().unwrap());
    responder.args(["routed_get", "--responder", &server.url()]).env("TOKIO_WORKER_THREADS", node_threads);

    let _responder = Responder(responder.spawn().unwrap());
    let (ring, cache) = start_here(&server).await;
    crate::common::eventually::eventually(Duration::from_secs(20), "both own half", || async {
        if ring.status().owned() == 32 { Ok(()) } else { Err(ring.status().owned()) }
    })
    .await;

    let bare = async_nats::connect(server.url()).await.unwrap();
    let keys: Vec<Bytes> =
        (0..).map(|n| Bytes::from(format!("key-{n}"))).filter(|k| !ring.owns_key(k)).take(256).collect();
    for key in &keys {
        let value = Bytes::from(format!("\"{}\"", "v".repeat(VALUE_BYTES)));
        cache.set(key.clone(), value, None).await.unwrap();
    }

    let ratio = latency(shape, &cache, &bare, &keys, plan.rounds).await;
    near_cache(shape, &cache, &keys, plan.rounds).await;

    let share = throughput(shape, &cache, &bare, &keys, plan).await;
    ring.shutdown().await.unwrap();
    (ratio, share)
}

async fn ask_ring(cache: &CacheClient, key: &Bytes) {
    assert!(cache.get(key.clone()).await.unwrap().found.is_some());
}

async fn ask_bare(bare: &async_nats::Client, payload: &Bytes) {
    assert_eq!(bare.request("bare", payload.clone()).await.unwrap().payload.len(), payload.len());
}

async fn latency(shape: &str, cache: &CacheClient, bare: &async_nats::Client, keys: &[Bytes], rounds: usize) -> f64 {
    let payload = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let headers: async_nats::HeaderMap =
        [("Ring-Epoch", "17"), ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")]
            .into_iter()
            .map(|(name, value)| (async_nats::HeaderName::from_static(name), value.parse().unwrap()))
            .collect();

    let mut routed = Vec::new();
    let mut plain = Vec::new();
    let mut headed = Vec::new();

    for round in 0..rounds {
        let key = &keys[round % keys.len()];
        let began = Instant::now();
        ask_ring(cache, key).await;
        routed.push(began.elapsed());

        let began = Instant::now();
        ask_bare(bare, &payload).await;
        plain.push(began.elapsed());

        let began = Instant::now();
        bare.request_with_headers("bare", headers.clone(), payload.clone()).await.unwrap();
        headed.push(began.elapsed());
    }

    let ratio = percentile(&mut routed, 0.5).as_secs_f64() / percentile(&mut plain, 0.5).as_secs_f64();

    for (what, all) in [("routed get", &mut routed), ("bare", &mut plain), ("bare, 2 headers", &mut headed)] {
        let p50 = percentile(all, 0.5);
        let p99 = percentile(all, 0.99);
        println!("{shape:18} {what:16} p50 {p50:>9.1?}  p99 {p99:>9.1?}");
    }

    println!("{shape:18} routed / bare    p50 {ratio:.2}");
    ratio
}

/// Compares near cache hits with lookups in a locked map, in alternating batches of a thousand.
async fn near_cache(shape: &str, cache: &CacheClient, keys: &[Bytes], rounds: usize) {
    let near = cache.clone().with_near_cache(64 << 20, Duration::from_secs(60));
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let map: RwLock<HashMap<Bytes, Bytes>> = RwLock::new(keys.iter().map(|key| (key.clone(), value.clone())).collect());

    for _ in 0..2 {
        for key in keys {
            ask_ring(&near, key).await;
        }

        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let mut hits = Vec::new();
    let mut bare = Vec::new();
    for _ in 0..rounds.div_ceil(100) {
        let began = Instant::now();

        for key in keys.iter().cycle().take(1000) {
            assert!(near.get(key.clone()).await.unwrap().found.is_some());
        }

        hits.push(began.elapsed() / 1000);
        let began = Instant::now();

        for key in keys.iter().cycle().take(1000) {
            assert!(map.read().unwrap().get(&key.clone()).cloned().is_some());
        }

        bare.push(began.elapsed() / 1000);
    }

    let hit = percentile(&mut hits, 0.5);
    let bare = percentile(&mut bare, 0.5);
    println!("{shape:18} near cache hit   p50 {hit:>9.1?}  a map's {bare:.1?}, aim {NEAR_AIM:?} more");
}

fn percentile(all: &mut [Duration], share: f64) -> Duration {
    all.sort();
    all[((all.len() - 1) as f64 * share) as usize]
}

async fn throughput(shape: &str, cache: &CacheClient, bare: &async_nats::Client, keys: &[Bytes], plan: &Plan) -> f64 {
    let payload = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let mut routed = Vec::new();
    let mut plain = Vec::new();

    for _ in 0..plan.slices {
        let each = futures::stream::iter(keys.iter().cycle());
        routed.push(rate(plan.throughput, each.map(|key| ask_ring(cache, key))).await);

        let each = futures::stream::repeat(());
        plain.push(rate(plan.throughput, each.map(|()| ask_bare(bare, &payload))).await);
    }

    let spread = |all: &[f64]| {
        let (low, high) = all.iter().fold((f64::INFINITY, 0.0_f64), |(l, h), x| (l.min(*x), h.max(*x)));
        format!("{low:.0}..{high:.0}/s")
    };

    println!("{shape:18} {IN_FLIGHT} in flight: routed {}, bare {}", spread(&routed), spread(&plain));
    let mut shares: Vec<f64> = routed.iter().zip(&plain).map(|(routed, plain)| routed / plain).collect();
    shares.sort_by(f64::total_cmp);

    shares[shares.len() / 2]
}

async fn rate<F: Future<Output = ()>>(during: Duration, requests: impl futures::Stream<Item = F>) -> f64 {
    let began = Instant::now();
    let answered = requests.buffer_unordered(IN_FLIGHT);
    let counted = answered.take_while(|()| std::future::ready(began.elapsed() < during)).count().await;

    counted as f64 / began.elapsed().as_secs_f64()
}
