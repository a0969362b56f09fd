//! A real node's resident memory never exceeds `--memory` by more than 20% or 64 MiB, whichever is larger. Covers a
//! single node, and three nodes while one restarts. Nodes are filled over HTTP as fast as they accept writes, and the
//! peak is the kernel's `VmHWM`.
//!
//! `NATS_RING_PROGRAM` selects another binary to measure, `MEMORY_MIB` sets each node's `--memory`, and `FILL_SECONDS`
//! sets the duration of each fill phase.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::print_stdout)] // The test prints its measurements.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::common::cli::selected_program;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;
/// In-flight requests per connection.
const PIPELINED: usize = 16;
const CONNECTIONS_PER_NODE: u64 = 8;
/// Value sizes in bytes, used in rotation.
const LENGTHS: [usize; 5] = [300, 64 * 1024, 5000, 64 * 1024, 100];

fn memory_mib() -> u64 {
    std::env::var("MEMORY_MIB").map_or(32, |text| text.parse().unwrap())
}

/// Returns the time and byte limits of one fill phase. By default it writes twice `--memory`, for at most 4 s.
fn phase() -> (Duration, u64) {
    match std::env::var("FILL_SECONDS") {
        Ok(text) => (Duration::from_secs(text.parse().unwrap()), u64::MAX),
        Err(_) => (Duration::from_secs(4), 2 * memory_mib() * MIB),
    }
}

fn spawn(name: &str, server: &NatsServer, more: &[&str]) -> NodeProcess {
    let program = selected_program();
    let mut command = Command::new(program);
    let memory = format!("{}MiB", memory_mib());

    command.args(["--node", name, "--nats", &server.url(), "--http", ":0", "--memory", &memory]).args(more);
    NodeProcess::spawn_command(name, command)
}

/// Reads a memory field of `/proc/<pid>/status`, in bytes.
fn memory_of(node: &NodeProcess, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024
}

/// Connections that write continuously until stopped.
struct Writers {
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(addresses: &[SocketAddr], round: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let written = Arc::new(AtomicU64::new(0));
        let connections =
            addresses.iter().flat_map(|address| (0..CONNECTIONS_PER_NODE).map(|number| (*address, number)));

        let threads = connections.map(|(address, number)| {
            let stop = Arc::clone(&stop);
            let written = Arc::clone(&written);
            std::thread::spawn(move || {
                let from = (u64::from(address.port()) << 40) + (round << 32) + (number << 24);
                // Errors are expected, because a node that exits closes its connections.
                let _ = write_on(address, from, &stop, &written);
            })
        });

        let threads = threads.collect();
        Self { stop, written, threads }
    }

    fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        self.written.load(Ordering::Relaxed)
    }
}

fn write_on(address: SocketAddr, from: u64, stop: &AtomicBool, written: &AtomicU64) -> std::io::Result<()> {
    let mut out = TcpStream::connect(address)?;
    out.set_read_timeout(Some(LIMIT))?;

    let mut answers = BufReader::new(out.try_clone()?);
    let mut number = from;
    while !stop.load(Ordering::Relaxed) {
        let mut requests = Vec::new();
        for _ in 0..PIPELINED {
            let length = LENGTHS[(number % LENGTHS.len() as u64) as usize];
            write!(
                requests,
                "PUT /v1/keys/{number} HTTP/1.1\r\nhost: [::1]\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\r\n"
            )?;

            requests.resize(requests.len() + length, b'v');
            number += 1;
        }

        out.write_all(&requests)?;

        for _ in 0..PIPELINED {
            read_answer(&mut answers)?;
        }

        written.fetch_add(requests.len() as u64, Ordering::Relaxed);
    }

    Ok(())
}

fn read_answer(answers: &mut impl BufRead) -> std::io::Result<()> {
    let mut length = 0;
    loop {
        let mut line = String::new();
        if answers.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }

        let line = line.trim_end().to_ascii_lowercase();
        if let Some(text) = line.strip_prefix("content-length: ") {
            length = text.parse().unwrap();
        }

        if line.is_empty() {
            return std::io::copy(&mut answers.take(length), &mut std::io::sink()).map(|_| ());
        }
    }
}

/// Asserts that each node's peak resident memory is within the bound.
fn judge(what: &str, nodes: &[&NodeProcess], written: u64) {
    let given = memory_mib() * MIB;
    let bound = given + (given / 5).max(64 * MIB);
    for node in nodes {
        let most = memory_of(node, "VmHWM:");
        let now = memory_of(node, "VmRSS:");
        let figures = [most, now, given, bound, written].map(|bytes| bytes / MIB);
        let [most_mib, now_mib, given_mib, bound_mib, written_mib] = figures;

        println!(
            "{what}: {} at most {most_mib} MiB resident, now {now_mib}, given {given_mib}, bound {bound_mib}; written to all: {written_mib}",
            node.name
        );

        assert!(most <= bound, "{what}: {} had {most_mib} MiB resident, over {bound_mib}", node.name);
    }
}

async fn fill(what: &str, nodes: &[&NodeProcess], round: u64) {
    let mut addresses = Vec::new();
    for node in nodes {
        addresses.push(node.address().await);
    }

    let (longest, most_bytes) = phase();
    let writers = Writers::start(&addresses, round);
    let all = async {
        while writers.written.load(Ordering::Relaxed) < most_bytes {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    let _ = tokio::time::timeout(longest, all).await;
    judge(what, nodes, writers.stop());
}

async fn alone() {
    let server = NatsServer::start();
    let node = spawn("node-1", &server, &[]);
    node.wait_ready(LIMIT).await;
    judge("at rest", &[&node], 0);
    fill("alone", &[&node], 0).await;
    fill("alone, full", &[&node], 1).await;

    let batch = (0..10_000).map(|key| serde_json::json!({"command": "exists", "key": key.to_string()})).collect();
    let http = crate::common::http::Http::with_limit(LIMIT);
    let url = node.url("/v1/batch").await;
    let answers = futures::future::join_all((0..4).map(|_| http.post(&url, &batch))).await;
    assert!(answers.into_iter().all(|answer| answer.unwrap().status == 200));

    judge("the largest batches, at once", &[&node], 0);
}

/// Mimics a client's connection pool: each connection sends one large value and then stays open.
async fn idle_connections() {
    let server = NatsServer::start();
    let node = spawn("node-1", &server, &[]);
    node.wait_ready(LIMIT).await;

    let address = node.address().await;
    let request = format!("PUT /v1/keys/k HTTP/1.1\r\ncontent-length: 700000\r\n\r\n{}", "v".repeat(700_000));
    let put = |_| {
        let mut stream = TcpStream::connect(address).unwrap();
        let mut status = [0; 11];
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_exact(&mut status)).unwrap();
        assert_eq!(&status, b"HTTP/1.1 20");

        stream
    };

    let _open: Vec<_> = (0..500).map(put).collect();
    judge("500 idle connections", &[&node], 0);
}

async fn three() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let keep = ["--data-dir", folder.path().to_str().unwrap()];
    let spawn_third = || spawn("node-3", &server, &keep);
    let first = spawn("node-1", &server, &[]);
    let second = spawn("node-2", &server, &[]);
    let third = spawn_third();

    for node in [&first, &second, &third] {
        node.wait_ready(LIMIT).await;
    }

    fill("three", &[&first, &second, &third], 0).await;
    third.sigterm();
    fill("one is stopped", &[&first, &second], 1).await;
    third.wait_exit(LIMIT).await;
    fill("one is away", &[&first, &second], 2).await;

    let third = spawn_third();

    // The writes must overlap the node's sync, which `/ready` would wait for.
    let http = crate::common::http::Http::new();
    let url = third.url("/health").await;
    crate::common::eventually::eventually(LIMIT, "node-3 has joined", || async {
        let health = http.get(&url).await?.text();
        if health.contains(r#""phase":"active""#) { Ok(()) } else { Err(health) }
    })
    .await;

    fill("it is back", &[&first, &second, &third], 3).await;
}

/// The scenarios run sequentially so that they do not compete for the machine.
#[tokio::test(flavor = "multi_thread")]
async fn resident_memory_stays_within_its_bound_alone_and_with_a_replica_offline() {
    alone().await;
    idle_connections().await;
    three().await;
}
