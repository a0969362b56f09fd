//! Measures a large ring's time to full replication, its crash recovery time, and its idle load on the NATS server.
//!
//! Run with `make large`, or `make large NODES=100 PARTITIONS=1024 BUSY=2`. All nodes start at once on a real
//! nats-server, each as one `nats-ring` command.
//!
//! The ring is whole when the plan has all nodes, and the bucket shows every partition held by its planned owner with
//! all replicas in sync. It then idles for `IDLE` seconds, and one node is killed. Finally the server is paused
//! until every node has lost its connections, and another node is killed. `BUSY` threads each occupy a core throughout.
//! `LOGS` names an existing folder for the nodes' logs, and `NATS_RING_PROGRAM` another binary to measure.

mod observed;
mod worker;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use observed::Observed;
use worker::Worker;

use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::ports::free_ports;

/// Timeout for the ring to become whole.
const SETTLE_LIMIT: Duration = Duration::from_secs(300);
/// Time for background work to finish once the ring is whole.
const CALM: Duration = Duration::from_secs(45);

struct Size {
    nodes: usize,
    partitions: u16,
    busy: usize,
    idle: Duration,
    /// How long the server is paused.
    outage: Duration,
}

fn number(name: &str, otherwise: usize) -> usize {
    std::env::var(name).ok().filter(|text| !text.is_empty()).map_or(otherwise, |text| text.parse().expect(name))
}

impl Size {
    fn asked() -> Self {
        let short = std::env::var_os("NATS_RING_BENCH_SHORT").is_some();
        let (nodes, partitions, idle, outage) = if short { (12, 256, 2, 1) } else { (30, 1024, 30, 15) };
        Self {
            nodes: number("NODES", nodes),
            partitions: number("PARTITIONS", partitions).try_into().expect("PARTITIONS"),
            busy: number("BUSY", 0),
            idle: Duration::from_secs(number("IDLE", idle) as u64),
            outage: Duration::from_secs(outage),
        }
    }
}

pub fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(measure(Size::asked()));
}

fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or("?").to_owned()
}

/// CPU time used by a process so far, or zero if the system does not report it.
fn cpu(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after_the_name = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');

    // User and system time, in hundredths of a second.
    Duration::from_millis(after_the_name.skip(11).take(2).map(|time| time.parse::<u64>().unwrap_or(0) * 10).sum())
}

/// The messages that the server has received and sent so far.
async fn messages(monitoring_port: u16) -> [u64; 2] {
    let varz = Http::new().get(&format!("http://127.0.0.1:{monitoring_port}/varz")).await.unwrap().json();
    ["in_msgs", "out_msgs"].map(|field| varz[field].as_u64().unwrap())
}

async fn measure(size: Size) {
    let Size { nodes, partitions, busy, idle, outage } = size;
    println!("{nodes} nodes, {partitions} partitions, {busy} busy threads; load of the machine before: {}", load());

    let monitoring_port = free_ports(1)[0];
    let extra = format!("http: \"127.0.0.1:{monitoring_port}\"");
    let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });

    for _ in 0..busy {
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop()
            }
        });
    }

    let logs = std::env::var_os("LOGS").map(PathBuf::from);
    let began = Instant::now();
    let mut workers: Vec<Worker> =
        (0..nodes).map(|number| Worker::start(&server.url(), number, partitions, logs.as_deref())).collect();
    let mut ring = Observed::begin(&server).await;
    let owned = ring.until(SETTLE_LIMIT, |ring| ring.members() == nodes && ring.is_owned()).await;

    println!("every partition has its owner after {:.1?}", owned - began);
    let settled_at = ring.until(SETTLE_LIMIT, |ring| ring.members() == nodes && ring.is_settled()).await;
    let pids: Vec<u32> = workers.iter().flat_map(Worker::pids).collect();
    let all = || pids.iter().copied().map(cpu).sum::<Duration>();
    let server_used = cpu(server.process_id());
    let nodes_used = all();

    println!(
        "whole with all copies after {:.1?}; {}; processor time: server {server_used:.1?}, nodes {nodes_used:.1?}",
        settled_at - began,
        ring.summary()
    );

    if !idle.is_zero() {
        ring.pass(CALM).await;
        let from = Instant::now();
        let server_before = cpu(server.process_id());
        let nodes_before = all();
        let [received_before, sent_before] = messages(monitoring_port).await;

        ring.pass(idle).await;
        let share = |used: Duration| 100.0 * used.as_secs_f64() / from.elapsed().as_secs_f64();
        let server = share(cpu(server.process_id()) - server_before);
        let nodes = share(all() - nodes_before);

        println!("at rest: server {server:.0} % of a core, all nodes together {nodes:.0} %");

        let [received, sent] = messages(monitoring_port).await;
        let rate = |count: u64| count as f64 / from.elapsed().as_secs_f64();
        let received = rate(received - received_before);
        let sent = rate(sent - sent_before);

        println!("at rest: the server receives {received:.0} messages a second, and sends {sent:.0}");
    }

    kill_and_recover(workers.pop().unwrap(), &mut ring).await;

    server.pause();
    tokio::time::sleep(outage).await;
    server.resume();
    println!("the server was paused for {outage:?}");

    kill_and_recover(workers.pop().unwrap(), &mut ring).await;
}

async fn kill_and_recover(worker: Worker, ring: &mut Observed) {
    let gone = worker.name.clone();
    drop(worker);

    let killed = Instant::now();
    let owned = ring.until(SETTLE_LIMIT, |ring| !ring.is_owner(&gone) && ring.is_owned()).await;
    println!("killed {gone}: its partitions have owners after {:.1?}", owned - killed);

    let settled_at = ring.until(SETTLE_LIMIT, |ring| !ring.is_planned(&gone) && ring.is_settled()).await;
    println!("all copies are there again after {:.1?}; load of the machine: {}", settled_at - killed, load());
}
