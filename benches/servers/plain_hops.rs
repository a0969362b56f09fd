//! Compares a plain client's `get` through any node (two hops) with one on a subject that the server maps to the owner
//! (one hop).
//!
//! Part of `make bench`. Uses one nats-server with `nats/mapping.conf`, two node processes and one client. Each round
//! reads the same key both ways, so that machine noise affects both equally.
//!
//! Prints percentiles and the ratio of the medians. `NATS_RING_BENCH_SHORT=1` shortens the run to a second or two.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;

const VALUE_BYTES: usize = 100;
const KEYS: usize = 256;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn main() {
    let rounds = if std::env::var_os("NATS_RING_BENCH_SHORT").is_some() { 300 } else { 20_000 };
    let extra = include_str!("../../nats/mapping.conf").to_owned();
    let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &["--key-hash", "nats"]));

    wait_for_halves(&nodes[0]).await;
    let client = async_nats::connect(server.url()).await.unwrap();
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key-{number}")).collect();

    for key in &keys {
        ask(&client, format!("cache-platform.key.set.{key}"), "v".repeat(VALUE_BYTES)).await;
    }

    let mut any_node = Vec::with_capacity(rounds);
    let mut mapped = Vec::with_capacity(rounds);
    for key in keys.iter().cycle().take(rounds) {
        any_node.push(ask(&client, "cache-platform.get".to_owned(), format!(r#"{{"key":"{key}"}}"#)).await);
        mapped.push(ask(&client, format!("cache-platform.key.get.{key}"), String::new()).await);
    }

    let two = show("any node, then the owner", &mut any_node);
    let one = show("mapped to the owner", &mut mapped);
    println!("mapped / any node, medians: {:.2}", one.as_secs_f64() / two.as_secs_f64());
}

async fn wait_for_halves(node: &NodeProcess) {
    node.wait_ready(Duration::from_secs(20)).await;
    let http = Http::new();
    let url = node.url("/ring").await;

    eventually(Duration::from_secs(20), "each node serves half", || async {
        let ring = http.get(&url).await?.json();
        let rows = ring["partitions"].as_array().cloned().unwrap_or_default();
        let of = |name: &str| rows.iter().filter(|row| row["owner"] == name && row["state"] == "serving").count();

        if (of("node-1"), of("node-2")) == (32, 32) { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
}

async fn ask(client: &async_nats::Client, subject: String, payload: String) -> Duration {
    let began = Instant::now();
    let answer = client.request(subject, payload.into()).await.unwrap();
    let elapsed = began.elapsed();
    let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
    assert!(answer["found"] == true || answer["success"] == true, "{answer}");

    elapsed
}

/// Prints percentiles and returns the median.
fn show(way: &str, taken: &mut [Duration]) -> Duration {
    taken.sort();
    let at = |share: f64| taken[((taken.len() - 1) as f64 * share) as usize];
    println!("{way:25} {} rounds: p50 {:?}, p90 {:?}, p99 {:?}", taken.len(), at(0.5), at(0.9), at(0.99));

    at(0.5)
}
