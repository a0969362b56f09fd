//! Runs the nodes in child processes that end with the benchmark.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use nats_ring::cache::{CacheConfig, CacheService, Limits};
use nats_ring::connect::ConnectOptions;
use nats_ring::types::{BootClock, NodeName, PartitionCount, RingName};
use nats_ring::{NodeBuilder, Ring};

pub const RING: &str = "large";
const CROWD: &str = "NATS_RING_LARGE_CROWD";
/// Number of nodes per process.
const TOGETHER: usize = 25;
const MEMORY_BYTES: u64 = 1 << 20;

/// A child process's job: run embedded nodes, or keep a core busy.
pub enum Crowd {
    Nodes { url: String, first: usize, count: usize, partitions: u16 },
    Busy,
}

impl Crowd {
    /// This process's job, or `None` in the measuring process.
    pub fn from_environment() -> Option<Self> {
        let text = std::env::var(CROWD).ok()?;
        let words: Vec<&str> = text.split(' ').collect();
        let [url, first, count, partitions] = words[..] else { return Some(Self::Busy) };
        let (first, count) = (first.parse().unwrap(), count.parse().unwrap());
        Some(Self::Nodes { url: url.to_owned(), first, count, partitions: partitions.parse().unwrap() })
    }

    /// Runs until the parent process exits.
    pub async fn run(self) {
        if std::env::var_os("RUST_LOG").is_some() {
            let filter = tracing_subscriber::EnvFilter::from_default_env();
            tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
        }
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            std::process::exit(0);
        });
        let Self::Nodes { url, first, count, partitions } = self else {
            loop {
                std::hint::spin_loop()
            }
        };
        let starting = (first..first + count).map(|number| start(&url, number, partitions));
        let nodes: Vec<Ring> = futures::future::join_all(starting).await;
        for node in nodes {
            if let Err(error) = node.wait().await {
                eprintln!("{} ended: {error}", node.name());
            }
        }
    }
}

fn name(number: usize) -> String {
    format!("node-{number}")
}

async fn start(url: &str, number: usize, partitions: u16) -> Ring {
    let node = NodeName::new(name(number)).unwrap();
    let config = CacheConfig {
        memory_bytes: MEMORY_BYTES,
        max_value_bytes: Limits::default().max_value_bytes,
        node: node.clone(),
    };
    let cache = Arc::new(CacheService::new(config, Arc::new(BootClock)));
    let builder = NodeBuilder::new(ConnectOptions::new([url]), RingName::new(RING).unwrap(), node);
    let started = builder.partitions(PartitionCount::new(partitions).unwrap()).start(cache).await;
    started.unwrap_or_else(|error| panic!("{}: {error}", name(number)))
}

/// A process; dropping it kills it.
pub struct Worker {
    child: Child,
    last_node: String,
}

impl Worker {
    /// Starts all nodes at once. The last process runs only one node.
    pub fn start_all(url: &str, nodes: usize, partitions: u16, processes: bool) -> Vec<Self> {
        let together = if processes { 1 } else { TOGETHER };
        let last = nodes - 1;
        let crowds = (0..last).step_by(together).map(|first| (first, together.min(last - first)));
        let start = |(first, count)| match processes {
            true => Self::program(url, first, partitions),
            false => Self::spawn(&format!("{url} {first} {count} {partitions}"), name(first + count - 1)),
        };
        crowds.chain([(last, 1)]).map(start).collect()
    }

    pub fn busy() -> Self {
        Self::spawn("busy", String::new())
    }

    fn spawn(crowd: &str, last_node: String) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.env(CROWD, crowd).stdin(Stdio::piped());
        Self { child: command.spawn().unwrap(), last_node }
    }

    fn program(url: &str, number: usize, partitions: u16) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_nats-ring"));
        command.args(["--platform", RING, "--node", &name(number), "--nats", url, "--http", "127.0.0.1:0"]);
        command.args(["--memory", "16MiB", "--partitions", &partitions.to_string()]);
        let child = command
            .env("NATS_RING_WATCHED", "false")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, last_node: name(number) }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn last_node(&self) -> &str {
        &self.last_node
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
