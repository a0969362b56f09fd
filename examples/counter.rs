//! Per-key counters whose state moves with their partitions, so no increment is lost as nodes join and leave.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run:
//! ```sh
//! cargo run --example counter
//! ```
//! The first argument is the NATS URL (default: `NATS_URL`, or `nats://localhost:4222`). While the example runs, any
//! NATS client can increment a counter: `nats req counters.add '{"key":"shared"}'`.
#![allow(clippy::print_stdout)]

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use nats_ring::{
    BoxError, Bytes, CallError, Chunks, ConnectOptions, Connections, Grant, NodeBuilder, NodeName, PartitionId,
    Release, Request, Ring, RingName, Service, ServiceError, async_trait,
};

const KEYS: usize = 100;

type Counts = HashMap<String, u64>;

/// The counters, grouped by partition.
#[derive(Default)]
struct Counters {
    partitions: Mutex<HashMap<PartitionId, Counts>>,
}

impl Counters {
    fn with<T>(&self, partition: PartitionId, work: impl FnOnce(&mut Counts) -> T) -> T {
        let mut partitions = self.partitions.lock().unwrap_or_else(PoisonError::into_inner);
        work(partitions.entry(partition).or_default())
    }
}

#[async_trait]
impl Service for Counters {
    /// Called before the partitions are served. `restore` has already loaded any handed-off state.
    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        Ok(())
    }

    /// After `Release::Handoff`, `snapshot` is called next. After `Release::Lost`, another node may already be the
    /// owner, so a service must not write to an external store here.
    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let step = match request.operation.as_str() {
            "add" => 1,
            "get" => 0,
            other => return Err(ServiceError::new("bad_request", format!("unknown operation '{other}'"))),
        };
        let key = str::from_utf8(&request.key)?.to_owned();
        let count = self.with(grant.partition, |counts| {
            let count = counts.entry(key).or_default();
            *count += step;
            *count
        });
        Ok(Bytes::from(count.to_string()))
    }

    /// The operations that any NATS client can call: `<ring>.add`, `<ring>.get`.
    fn operations(&self) -> Vec<&'static str> {
        vec!["add", "get"]
    }

    async fn snapshot(&self, grant: &Grant, _: usize) -> Result<Chunks, BoxError> {
        let chunk = self.with(grant.partition, |counts| serde_json::to_vec(counts))?;
        Ok(futures::stream::iter([Ok(Bytes::from(chunk))]).boxed())
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, _: Duration) -> Result<(), BoxError> {
        let counts = chunks.first().map_or(Ok(Counts::new()), |chunk| serde_json::from_slice(chunk))?;
        self.with(grant.partition, |current| *current = counts);
        Ok(())
    }

    async fn discard(&self, partition: PartitionId) {
        self.with(partition, Counts::clear);
    }
}

async fn start(nats: &Connections, name: &str) -> Result<Ring, BoxError> {
    let builder = NodeBuilder::new(nats, RingName::new("counters")?, NodeName::new(name)?);
    let ring = builder.start(Arc::new(Counters::default())).await?;
    ring.ready().await?;
    println!("{name} joined the ring");
    Ok(ring)
}

/// Increments every key `times` times, with several requests in flight. Returns the number acknowledged.
async fn increment(ring: &Ring, times: usize) -> Result<usize, CallError> {
    let additions = (0..times * KEYS).map(|number| async move {
        let key = format!("key-{}", number % KEYS);
        ring.call(&key, "add", "").await
    });
    futures::stream::iter(additions).buffer_unordered(16).try_fold(0, async |count, _| Ok(count + 1)).await
}

async fn sum(ring: &Ring) -> Result<usize, BoxError> {
    let mut sum = 0;
    for number in 0..KEYS {
        let reply = ring.call(format!("key-{number}"), "get", "").read().await?;
        sum += std::str::from_utf8(&reply.payload)?.parse::<usize>()?;
    }
    Ok(sum)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let nats = std::env::args().nth(1).or_else(|| std::env::var("NATS_URL").ok());
    let nats = ConnectOptions::new([nats.unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let nats = Connections::open(&nats).await?;
    let (node_1, node_2) = tokio::try_join!(start(&nats, "node-1"), start(&nats, "node-2"))?;
    // Nodes of another run of this example may already hold counts.
    let before = sum(&node_2).await?;
    let mut acknowledged = increment(&node_1, 3).await?;
    println!("{acknowledged} increments from node-1");

    // Increment from two nodes concurrently, while one node joins and another leaves.
    let node_3 = tokio::spawn({
        let nats = nats.clone();
        async move { start(&nats, "node-3").await }
    });
    acknowledged += increment(&node_2, 10).await?;
    let node_3 = node_3.await??;
    let (shutdown_result, from_node_2, from_node_3) =
        tokio::join!(node_1.shutdown(), increment(&node_2, 10), increment(&node_3, 10));
    shutdown_result?;
    acknowledged += from_node_2? + from_node_3?;
    println!("node-3 joined, node-1 left; node-3 now owns {} partitions", node_3.owned_partitions().len());

    let counted = sum(&node_3).await? - before;
    println!("{acknowledged} increments acknowledged, {counted} counted");
    node_2.shutdown().await?;
    node_3.shutdown().await?;
    if counted == acknowledged { Ok(()) } else { Err("an increment was lost, or counted twice".into()) }
}
