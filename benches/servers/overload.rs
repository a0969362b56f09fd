//! Measures useful throughput on links of 100 Mbit/s while the offered load rises to ten times what fits, and the time
//! until latency is normal after the load ends.
//!
//! Run with `make bench-overload`. Three nodes have default settings, and each reaches NATS through a throttling proxy.
//! Writes arrive over HTTP at a fixed rate, whether or not earlier ones have ended. Useful throughput counts the writes
//! that are acknowledged during a step. `VALUE_BYTES` and `CONSISTENCY` change the writes, and `NATS_RING_PROGRAM`
//! names the program to measure.

#[allow(dead_code)] // The tests use the rest.
#[path = "../../tests/faults/slow_links/ring.rs"]
mod ring;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinHandle;

use ring::{NODES, ProxiedRing, Write};

use crate::common::proxy::MBIT;

const BITS_PER_SECOND: u64 = 100 * MBIT;
/// A value is sent to two replicas, and two of three values are routed to their owner first.
const TRANSFERS_PER_WRITE: f64 = 2.0 + 2.0 / 3.0;
/// Few enough to fit in memory, and not a multiple of the number of nodes.
const KEYS: usize = 200;
const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
const EXIT_LIMIT: Duration = Duration::from_secs(60);
/// Latency must stay normal for this long to count as recovered.
const STABLE_TIME: Duration = Duration::from_secs(2);
/// The program's default, which the test harness otherwise turns off.
const SUPERVISED: (&str, &str) = ("NATS_RING_SUPERVISE", "true");

struct Load {
    /// The offered load of each step, as a multiple of what fits.
    factors: &'static [f64],
    step: Duration,
    value: Bytes,
    consistency: String,
}

impl Load {
    fn from_environment() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|text| !text.is_empty());
        let is_short = variable("NATS_RING_BENCH_SHORT").is_some();
        let value_bytes = variable("VALUE_BYTES").map_or(250_000, |text| text.parse().expect("VALUE_BYTES"));

        Self {
            factors: if is_short { &[0.5] } else { &[0.5, 0.8, 1.0, 2.0, 5.0, 10.0, 10.0] },
            step: Duration::from_secs(if is_short { 1 } else { 10 }),
            value: vec![b'v'; value_bytes].into(),
            consistency: variable("CONSISTENCY").unwrap_or_else(|| "eventual".to_owned()),
        }
    }

    /// The writes per second that fill all links.
    fn capacity(&self) -> f64 {
        NODES as f64 * BITS_PER_SECOND as f64 / 8.0 / TRANSFERS_PER_WRITE / self.value.len() as f64
    }

    /// Returns when the last write has begun.
    async fn offer(&self, ring: &Arc<ProxiedRing>, start: Instant) -> Vec<JoinHandle<Write>> {
        let mut writes = Vec::new();
        for (index, factor) in (0..).zip(self.factors) {
            let count = (factor * self.capacity() * self.step.as_secs_f64()) as u32;
            for number in 0..count {
                tokio::time::sleep_until((start + self.step * index + self.step * number / count).into()).await;

                let node = writes.len() % NODES;
                let key = format!("load-{}", writes.len() % KEYS);
                let ring = Arc::clone(ring);
                let value = self.value.clone();
                let consistency = self.consistency.clone();
                writes.push(tokio::spawn(async move { ring.put(node, &key, value, &consistency).await }));
            }
        }

        writes
    }

    fn print_steps(&self, start: Instant, writes: &[Write]) {
        let rate = |index: usize, counts: fn(&Write) -> bool| {
            let is_in_step = |write: &&Write| (write.ended - start).div_duration_f64(self.step) as usize == index;
            writes.iter().filter(is_in_step).filter(|write| counts(write)).count() as f64 / self.step.as_secs_f64()
        };
        let peak = (0..self.factors.len()).map(|index| rate(index, Write::is_acknowledged)).fold(0.0, f64::max);

        println!(" load  offered/s  useful/s  of peak  overloaded/s  failed/s");
        for (index, factor) in self.factors.iter().enumerate() {
            let offered = factor * self.capacity();
            let useful = rate(index, Write::is_acknowledged);
            let percent = 100.0 * useful / peak;
            let overloaded = rate(index, |write| write.failed_with("overloaded"));
            let failed = rate(index, |write| !write.is_acknowledged() && !write.failed_with("overloaded"));

            println!("{factor:4.1}x {offered:10.1} {useful:9.1} {percent:7.0}% {overloaded:13.1} {failed:9.1}");
        }

        let mut failures = writes.iter().filter(|write| !write.failed_with("overloaded"));
        if let Some(error) = failures.find_map(|write| write.error.as_ref()) {
            println!("first failure: {error}");
        }
    }
}

/// The time that one small `strong` write to every partition takes, unless one fails.
async fn probe_latency(ring: &ProxiedRing, keys: &[String]) -> Option<Duration> {
    let began = Instant::now();
    let writes = keys.iter().enumerate().map(|(index, key)| ring.put(index % NODES, key, "probe".into(), "strong"));
    join_all(writes).await.iter().all(Write::is_acknowledged).then(|| began.elapsed())
}

/// The time from now until the probes take at most `normal`, and keep doing so.
async fn recovery_time(ring: &ProxiedRing, keys: &[String], normal: Duration) -> Option<Duration> {
    let start = Instant::now();
    let mut normal_since = start;
    while start.elapsed() < RECOVERY_LIMIT {
        if probe_latency(ring, keys).await.is_none_or(|latency| latency > normal) {
            normal_since = Instant::now();
        }

        if normal_since.elapsed() >= STABLE_TIME {
            return Some(normal_since - start);
        }

        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    None
}

#[tokio::main]
pub async fn main() {
    // Each waiting write holds a connection. Some systems refuse their own maximum, and then keep the current limit.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });

    let load = Load::from_environment();
    let ring = Arc::new(ProxiedRing::start_with_env("overload", &[SUPERVISED]).await);
    let keys = ring.key_in_each_partition().await;
    let dropped = ring.watch_dropped_replicas().await;
    ring.links.iter().for_each(|link| link.set_bandwidth(Some(BITS_PER_SECOND)));
    let idle = probe_latency(&ring, &keys).await.expect("writes succeed on an idle ring");
    let normal = (2 * idle).max(Duration::from_millis(50));

    let start = Instant::now();
    let pending = load.offer(&ring, start).await;
    let recovery = recovery_time(&ring, &keys, normal).await;

    println!("{} writes of {} bytes; {:.1} a second fit", load.consistency, load.value.len(), load.capacity());
    load.print_steps(start, &try_join_all(pending).await.unwrap());
    println!("partitions that dropped a replica: {}", dropped.lock().unwrap().len());
    match recovery {
        Some(time) => println!("latency was normal (under {normal:.0?}; idle {idle:.0?}) {time:.1?} after the load"),
        None => println!("latency was not normal (under {normal:.0?}) within {RECOVERY_LIMIT:?} after the load"),
    }

    // Dropping the ring would kill only the supervisors, and their nodes would outlive the benchmark.
    for node in &ring.cluster.nodes {
        node.sigterm();
        node.wait_exit(EXIT_LIMIT).await;
    }
}
