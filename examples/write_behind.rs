//! A custom backing store. Counters are loaded from it once, and written back later in batches.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run:
//! ```sh
//! cargo run --example write_behind
//! ```
//! The first argument is the NATS URL. A map stands in for the database, and its lock for a transaction.
#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::cache::{BackingStore, Version, WriteError, WriteFence, Writer, Written};
use nats_ring::{BoxError, CacheNode, ConnectOptions, NodeBuilder, NodeName, PartitionId, RingName, async_trait};
use tokio::sync::Mutex;

#[derive(Default)]
struct Tables {
    /// The number of page views, by cache key.
    views: BTreeMap<String, i64>,
    /// For each partition, the owner that may write and the last version written.
    fences: BTreeMap<PartitionId, (WriteFence, Version)>,
    queries: usize,
    transactions: usize,
}

#[derive(Clone, Default)]
struct Database(Arc<Mutex<Tables>>);

impl Database {
    async fn views_of(self, key: String) -> Result<Option<i64>, BoxError> {
        let mut tables = self.0.lock().await;
        tables.queries += 1;
        Ok(tables.views.get(&key).copied())
    }
}

#[async_trait]
impl Writer for Database {
    async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError> {
        let mut tables = self.0.lock().await;
        let (current, written) = tables.fences.entry(fence.partition).or_insert((fence, Version::default()));
        if current.ring != fence.ring {
            return Err(WriteError::Foreign("another ring writes to this table".to_owned()));
        }
        if current.epoch > fence.epoch {
            // A later owner has already begun to write.
            return Err(WriteError::Over);
        }
        *current = fence;
        Ok(*written)
    }

    async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        let parse = |(number, write): (usize, &Written)| {
            let refused = |reason| WriteError::Refused { number, reason };
            let key = String::from_utf8(write.key.to_vec()).map_err(|error| refused(error.to_string()))?;
            write.json::<i64>().map(|value| (key, value)).map_err(|error| refused(error.to_string()))
        };
        let values = writes.iter().enumerate().map(parse).collect::<Result<Vec<_>, _>>()?;
        let mut tables = self.0.lock().await;
        // Reject an owner that stalled and was replaced meanwhile.
        if tables.fences.get(&fence.partition).is_none_or(|(current, _)| *current != fence) {
            return Err(WriteError::Over);
        }
        for (write, (key, value)) in writes.iter().zip(values) {
            match value {
                Some(views) => tables.views.insert(key, views),
                None => tables.views.remove(&key),
            };
            tables.fences.insert(fence.partition, (fence, write.version));
        }
        tables.transactions += 1;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let nats = ConnectOptions::new([std::env::args().nth(1).unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let database = Database::default();
    database.0.lock().await.views.insert("views:home".to_owned(), 100);

    let reader = database.clone();
    let store = BackingStore::of(move |key| reader.clone().views_of(key))
        .for_keys("views:")
        .write_behind(database.clone(), Duration::from_millis(200));
    let node = NodeBuilder::new(nats, RingName::new("page-views")?, NodeName::new("node-1")?);
    let node = CacheNode::start_backed_by(node, 16 << 20, vec![store]).await?;
    for _ in 0..500 {
        node.cache().increment("views:home".into(), 1, None).await?;
    }
    // The last node flushes pending writes on shutdown.
    node.shutdown().await?;

    let Tables { views, queries, transactions, .. } = &*database.0.lock().await;
    println!("the database has {} after {queries} query; transactions: {transactions}", views["views:home"]);
    Ok(())
}
