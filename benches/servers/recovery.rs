//! Measures how long a three-node ring takes to recover from a crash, move a partition, and give a new node its share.
//!
//! Part of `make bench`. Uses node processes on a real nats-server, with the default lease.
//!
//! - Crashes: the time from `kill -9` of one node (every third time the coordinator) until a survivor has responded for
//!   a key of each of the 64 partitions.
//! - Joins and drains, under light load: the time from starting a third process until it has its share, and the time
//!   for which each moved partition was parked, from the nodes' logs.
//!
//! `NATS_RING_BENCH_SHORT=1` runs two crashes, one join and one drain.

#[allow(dead_code)] // The fault tests use the rest.
#[path = "../../tests/faults/world.rs"]
mod world;

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::task::JoinHandle;
use world::{DEFAULT_LEASE, DRAIN_LIMIT, Read, SETTLE_LIMIT, all, keys, read, set, settled};

use crate::common::cli::PROGRAM;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::figures::{pauses_in, row};

/// Timeout for recovery from a crash.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// One request every 5 ms.
const LOAD_PACE: Duration = Duration::from_millis(5);

struct Plan {
    kills: usize,
    changes: usize,
}

pub fn main() {
    let short = std::env::var_os("NATS_RING_BENCH_SHORT").is_some();
    let plan = if short { Plan { kills: 2, changes: 1 } } else { Plan { kills: 20, changes: 10 } };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();

    runtime.block_on(async {
        let crashes = crashes(plan.kills).await;
        let (shares, ready, pauses, load) = planned(plan.changes).await;
        println!("three nodes, 64 partitions, lease {DEFAULT_LEASE:?}");
        row("kill -9 to all 64 answering", crashes);
        row("pause of a planned switch", pauses);
        row("third node, process start to its share", shares);
        row("third node, process start to ready", ready);
        println!("requests during joins and drains: {} answered, {} failed", load.0, load.1);
    });
}

/// Starts a node that logs each finished move.
fn spawn(number: usize, server: &NatsServer) -> NodeProcess {
    let name = format!("node-{number}");
    let mut command = Command::new(PROGRAM);
    command.args(["--node", &name, "--nats", &server.url(), "--http", ":0"]);
    command.env("RUST_LOG", "info,nats_ring::node::events=debug");

    NodeProcess::spawn_command(&name, command)
}

async fn share(nodes: &[NodeProcess]) {
    settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;
}

async fn crashes(kills: usize) -> Vec<Duration> {
    let server = NatsServer::start();
    let mut nodes: Vec<NodeProcess> = (0..3).map(|n| spawn(n, &server)).collect();
    let mut took = Vec::new();

    for kill in 0..kills {
        share(&nodes).await;
        set(&nodes[0], &all(), "value").await.unwrap();

        // Nodes are ordered by age, so the first is the coordinator.
        let victim = nodes.remove(kill % 3);
        let base = nodes[kill % 2].url("").await;
        victim.kill9();
        took.push(all_answered(&base).await);
        nodes.push(spawn(3 + kill, &server));
    }

    took
}

/// Time until this node has responded for a key of every partition.
async fn all_answered(base: &str) -> Duration {
    let killed = Instant::now();
    let http = Http::new();
    join_all(all().into_iter().map(|p| {
        let http = http.clone();
        async move {
            while !matches!(read(&http, base, p).await, Read::Value(_) | Read::Missing) {
                assert!(killed.elapsed() < RECOVERY_LIMIT, "partition {p} was never answered again");
            }
        }
    }))
    .await;

    killed.elapsed()
}

/// Sequential requests from a plain client.
struct Load {
    stop: Arc<AtomicBool>,
    failed: Arc<AtomicUsize>,
    task: JoinHandle<usize>,
}

impl Load {
    async fn start(server: &NatsServer) -> Self {
        let client = async_nats::connect(server.url()).await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let failed = Arc::new(AtomicUsize::new(0));
        let stopped = Arc::clone(&stop);
        let failures = Arc::clone(&failed);

        let task = tokio::spawn(async move {
            let mut pace = tokio::time::interval(LOAD_PACE);
            let mut answered = 0;
            for key in keys().iter().cycle() {
                if stopped.load(Ordering::SeqCst) {
                    break;
                }

                pace.tick().await;
                let body = serde_json::json!({ "key": key }).to_string();
                match client.request("cache-platform.get", body.into()).await {
                    Ok(message) if !message.payload.starts_with(b"{\"error\"") => answered += 1,
                    _ => _ = failures.fetch_add(1, Ordering::SeqCst),
                }
            }

            answered
        });

        Self { stop, failed, task }
    }

    async fn end(self) -> (usize, usize) {
        self.stop.store(true, Ordering::SeqCst);
        (self.task.await.unwrap(), self.failed.load(Ordering::SeqCst))
    }
}

type Planned = (Vec<Duration>, Vec<Duration>, Vec<Duration>, (usize, usize));

/// Repeats `changes` times: a third node joins, then the oldest drains.
async fn planned(changes: usize) -> Planned {
    let server = NatsServer::start();
    let mut nodes: Vec<NodeProcess> = (0..2).map(|n| spawn(n, &server)).collect();
    share(&nodes).await;
    set(&nodes[0], &all(), &"v".repeat(1000)).await.unwrap();

    let load = Load::start(&server).await;
    let mut shares = Vec::new();
    let mut ready = Vec::new();
    let mut pauses = Vec::new();

    for change in 0..changes {
        let began = Instant::now();
        nodes.push(spawn(2 + change, &server));
        nodes[2].wait_ready(SETTLE_LIMIT).await;
        ready.push(began.elapsed());
        share(&nodes).await;
        shares.push(began.elapsed());

        let leaving = nodes.remove(0);
        leaving.sigterm();
        assert_eq!(leaving.wait_exit(DRAIN_LIMIT).await, Some(0), "{}", leaving.log());

        pauses.extend(pauses_in(&leaving.log()));
        share(&nodes).await;
    }

    pauses.extend(nodes.iter().flat_map(|node| pauses_in(&node.log())));
    (shares, ready, pauses, load.end().await)
}
