//! Runs three cache nodes in one process, over one pair of connections. One node leaves, and every key remains
//! readable.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run:
//! ```sh
//! cargo run --example three_nodes_embedded
//! ```
//! The first argument is the NATS URL (default: `NATS_URL`, or `nats://localhost:4222`).
#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::types::BootClock;
use nats_ring::{BoxError, Bytes, ConnectOptions, Connections, NodeBuilder, NodeName, Ring, RingName};

const KEYS: usize = 500;
const BALANCE_TIMEOUT: Duration = Duration::from_secs(30);

async fn start(nats: &Connections, name: &str) -> Result<Ring, BoxError> {
    let node = NodeName::new(name)?;
    let max_value_bytes = Limits::within_payload(nats.max_payload()).max_value_bytes;
    let config = CacheConfig { memory_bytes: 16 << 20, max_value_bytes, node: node.clone() };
    let cache = Arc::new(CacheService::new(config, Arc::new(BootClock)));
    Ok(NodeBuilder::new(nats, RingName::new("three-nodes")?, node).start(cache).await?)
}

/// How many partitions each node owns, as this node sees it.
fn shares(ring: &Ring) -> BTreeMap<NodeName, usize> {
    let mut shares = BTreeMap::new();
    for owner in ring.status().partitions.into_iter().filter_map(|partition| partition.owner) {
        *shares.entry(owner).or_default() += 1;
    }
    shares
}

/// Waits until the partitions are balanced across `nodes` nodes, and describes the distribution.
async fn wait_until_balanced(ring: &Ring, nodes: usize) -> Result<String, BoxError> {
    let balanced = async {
        loop {
            let shares = shares(ring);
            let partitions = usize::from(ring.shape().partitions.get());
            let sum: usize = shares.values().sum();
            if shares.len() == nodes && sum == partitions && shares.values().all(|share| *share >= partitions / nodes) {
                return shares.iter().map(|(node, share)| format!("{node} {share}")).collect::<Vec<_>>().join(", ");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    Ok(tokio::time::timeout(BALANCE_TIMEOUT, balanced)
        .await
        .map_err(|_| format!("partitions were not balanced across {nodes} nodes within {BALANCE_TIMEOUT:?}"))?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let nats = std::env::args().nth(1).or_else(|| std::env::var("NATS_URL").ok());
    let nats = ConnectOptions::new([nats.unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let nats = Connections::open(&nats).await?;
    let node_1 = start(&nats, "node-1").await?;
    let node_2 = start(&nats, "node-2").await?;
    let node_3 = start(&nats, "node-3").await?;
    println!("partitions: {}", wait_until_balanced(&node_3, 3).await?);

    let limits = Limits::within_payload(nats.max_payload());
    let cache = CacheClient::new(Arc::new(node_1.clone()), limits);
    for number in 0..KEYS {
        cache.set(format!("key-{number}").into(), Bytes::from(number.to_string()), None).await?;
    }
    println!("{KEYS} keys set through node-1");

    // Node-2 hands off its entries before it leaves.
    node_2.shutdown().await?;
    println!("node-2 has left; partitions: {}", wait_until_balanced(&node_3, 2).await?);

    let cache = CacheClient::new(Arc::new(node_3.clone()), limits);
    let mut found = 0;
    for number in 0..KEYS {
        let entry = cache.get(format!("key-{number}").into()).await?.found;
        found += usize::from(entry.is_some_and(|entry| entry.value == number.to_string()));
    }
    println!("{found} of {KEYS} keys found through node-3");
    node_1.shutdown().await?;
    node_3.shutdown().await?;
    if found == KEYS { Ok(()) } else { Err("a key was lost".into()) }
}
