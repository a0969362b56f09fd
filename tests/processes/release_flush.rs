//! The last node's wait for a failing database, when it releases one partition after another.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::cache::{BackingStore, Loader, NewEntry, Version, WriteError, WriteFence, Writer, Written};
use nats_ring::types::PartitionCount;
use nats_ring::{BoxError, Bytes, CacheNode, ConnectOptions, NodeBuilder, NodeName, RingName, Timing, async_trait};

use crate::common::nats_server::NatsServer;
use crate::eventually::eventually;

const LIMIT: Duration = Duration::from_secs(90);
/// Longer than a release waits for write-through writes, and far shorter than it waits for write-behind ones.
const OUTAGE: Duration = Duration::from_secs(8);

/// An empty table whose writes fail until it is online.
#[derive(Clone, Default)]
struct Table {
    is_online: Arc<AtomicBool>,
    written_keys: Arc<Mutex<Vec<Bytes>>>,
}

#[async_trait]
impl Loader for Table {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        Ok(keys.iter().map(|_| None).collect())
    }
}

#[async_trait]
impl Writer for Table {
    async fn begin(&self, _: WriteFence) -> Result<Version, WriteError> {
        Ok(Version::default())
    }

    async fn write(&self, _: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        if !self.is_online.load(Ordering::SeqCst) {
            return Err(WriteError::Failed("the table is offline".into()));
        }

        self.written_keys.lock().unwrap().extend(writes.iter().map(|write| write.key.clone()));
        Ok(())
    }
}

/// Starts a node with two partitions, which it releases one at a time and in order.
async fn start_node(server: &NatsServer, table: &Table) -> CacheNode {
    let stores = vec![
        BackingStore::new(table.clone()).for_keys("through:").write_through(table.clone()),
        BackingStore::new(table.clone()).for_keys("behind:").write_behind(table.clone(), Duration::from_secs(1)),
    ];
    let nats = ConnectOptions::new([server.url()]);
    let builder = NodeBuilder::new(nats, RingName::new("shop").unwrap(), NodeName::new("node-1").unwrap())
        .partitions(PartitionCount::new(2).unwrap())
        .timing(Timing { parallel_moves: 1, ..Timing::for_lease(Duration::from_secs(10)) });

    CacheNode::start_backed_by(builder, 16 << 20, stores).await.unwrap()
}

fn key_in(node: &CacheNode, partition: u16, prefix: &str) -> Bytes {
    let mut keys = (0..1000).map(|number| Bytes::from(format!("{prefix}{number}")));
    keys.find(|key| node.ring().partition_for(key).get() == partition).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_waits_for_acknowledged_writes_although_an_earlier_one_gave_up_quickly() {
    let server = NatsServer::start();
    let table = Table::default();
    let node = start_node(&server, &table).await;
    let cache = node.cache();

    let acknowledged = key_in(&node, 1, "behind:");
    eventually(LIMIT, "a write", || cache.set(acknowledged.clone(), Bytes::from("1"), None)).await;
    // This write times out and stays pending.
    cache.set(key_in(&node, 0, "through:"), Bytes::from("1"), None).await.unwrap_err();

    let shutdown = tokio::spawn(node.shutdown());
    tokio::time::sleep(OUTAGE).await;
    table.is_online.store(true, Ordering::SeqCst);

    let stopped = tokio::time::timeout(LIMIT, shutdown).await.unwrap();
    assert_eq!(stopped.unwrap(), Ok(()));
    assert!(table.written_keys.lock().unwrap().contains(&acknowledged));
}
