//! The stand-in's client. Like `nats-ring bench`, each caller draws a key, awaits its response and records the latency.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::connection::Connection;
use super::lock;
use super::wire::{self, Operation};
use crate::{Done, VALUE};

const KEYS: u32 = 2000;
/// How long the last responses may take.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps `in_flight` requests in flight, and prints results like `nats-ring bench --json`.
pub(crate) async fn run(nats: &str, nodes: usize, operation: Operation, in_flight: u64, during: Duration) -> Done {
    let mut tasks = JoinSet::new();
    let connection = Connection::open(nats, nodes, &mut tasks).await?;
    let latencies_us = Arc::new(Mutex::new(Histogram::new(3)?));
    let started = Instant::now();

    for seed in 0..in_flight {
        tasks.spawn(call_until(started + during, Arc::clone(&connection), operation, seed, Arc::clone(&latencies_us)));
    }

    // Only the callers' tasks can succeed.
    for _ in 0..in_flight {
        tokio::time::timeout(during + END_TIMEOUT, tasks.join_next()).await?.ok_or("a caller is missing")???;
    }

    let latencies_us = lock(&latencies_us);
    let per_second = latencies_us.len() as f64 / started.elapsed().as_secs_f64();
    let ms = |quantile| latencies_us.value_at_quantile(quantile) as f64 / 1000.0;

    println!("{}", serde_json::json!({ "per_second": per_second, "p50_ms": ms(0.5), "p99_ms": ms(0.99) }));
    Ok(())
}

async fn call_until(
    end: Instant,
    connection: Arc<Connection>,
    operation: Operation,
    seed: u64,
    latencies_us: Arc<Mutex<Histogram<u64>>>,
) -> Done {
    let mut rng = SmallRng::seed_from_u64(seed);
    let value = if operation == Operation::Get { &[] } else { VALUE };
    let mut sent = Instant::now();

    while sent < end {
        let key = ["bench:00000000:", itoa::Buffer::new().format(rng.random_range(0..KEYS))].concat().into_bytes();
        let response = connection.request(wire::owner(&key, connection.nodes.len()), operation, &key, value).await?;
        if response.len() != operation.response().len() {
            return Err("a response has the wrong size".into());
        }

        let received = Instant::now();
        lock(&latencies_us).record((received - sent).as_micros() as u64)?;
        sent = received;
    }

    Ok(())
}
