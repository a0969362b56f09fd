//! A service of counters whose hooks can be made to stall, fail or panic. It has the operations `add` and `get`, and
//! responds with the key's count in decimal.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)] // shared by tests: none uses all of it

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::service::ReplicatedChange;
use nats_ring::types::{BootClock, Clock, Version};
use nats_ring::{BoxError, Bytes, Chunks, Grant, PartitionId, Release, Request, Service, ServiceError, async_trait};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Hook {
    OnRelease,
    Snapshot,
    Restore,
    OnOwn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The hook takes this long, and then succeeds.
    Slow(Duration),
    Error,
    Panic,
    Hang,
}

type Counts = HashMap<String, u64>;

#[derive(Default)]
struct Partition {
    counts: Counts,
    /// The version of the last write that this node appended to a replication log.
    last_version: Version,
}

#[derive(Default)]
pub struct FaultyCounters {
    replicates: bool,
    partitions: Mutex<HashMap<PartitionId, Partition>>,
    faults: Mutex<HashMap<Hook, Fault>>,
    calls: Mutex<HashMap<Hook, usize>>,
}

impl FaultyCounters {
    /// Counters that move by `snapshot` and `restore`.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Counters that are replicated. An `add` responds once it is committed.
    pub fn replicated() -> Arc<Self> {
        Arc::new(Self { replicates: true, ..Self::default() })
    }

    /// Applies `fault` to later calls of `hook`.
    pub fn inject(&self, hook: Hook, fault: Fault) {
        self.faults.lock().unwrap().insert(hook, fault);
    }

    /// Removes all faults. Calls that are running are not affected.
    pub fn heal(&self) {
        self.faults.lock().unwrap().clear();
    }

    /// How often `hook` has been called.
    pub fn calls(&self, hook: Hook) -> usize {
        self.calls.lock().unwrap().get(&hook).copied().unwrap_or(0)
    }

    /// The number of partitions whose state this node holds.
    pub fn partitions_held(&self) -> usize {
        self.partitions.lock().unwrap().len()
    }

    async fn enter(&self, hook: Hook) -> Result<(), BoxError> {
        *self.calls.lock().unwrap().entry(hook).or_default() += 1;
        let fault = self.faults.lock().unwrap().get(&hook).copied();
        match fault {
            Some(Fault::Slow(delay)) => tokio::time::sleep(delay).await,
            Some(Fault::Error) => return Err("injected error".into()),
            Some(Fault::Panic) => panic!("injected panic"),
            Some(Fault::Hang) => std::future::pending().await,
            None => {}
        }

        Ok(())
    }

    fn with<T>(&self, partition: PartitionId, work: impl FnOnce(&mut Partition) -> T) -> T {
        work(self.partitions.lock().unwrap().entry(partition).or_default())
    }

    /// Counts only grow, so the higher of two is the newer.
    fn merge(&self, partition: PartitionId, encoded: &[u8]) -> Result<(), BoxError> {
        let received: Counts = serde_json::from_slice(encoded)?;
        self.with(partition, |partition| {
            for (key, count) in received {
                let held = partition.counts.entry(key).or_default();
                *held = count.max(*held);
            }
        });

        Ok(())
    }
}

#[async_trait]
impl Service for FaultyCounters {
    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let key = String::from_utf8_lossy(&request.key).into_owned();
        let (count, committed) = self.with(grant.partition, |partition| {
            let count = partition.counts.entry(key.clone()).or_default();

            if request.operation != "add" {
                return (*count, None);
            }

            *count += 1;
            let committed = grant.log().map(|log| {
                let last = partition.last_version;
                let version = if last.epoch == grant.epoch() { last.next() } else { Version::first_of(grant.epoch()) };
                partition.last_version = version;

                let body = serde_json::to_vec(&Counts::from([(key, *count)])).unwrap().into();
                log.append(ReplicatedChange { version, made: BootClock.now(), body });
                log.committed(version)
            });

            (*count, committed)
        });

        if let Some(committed) = committed {
            committed.await.map_err(ServiceError::internal)?;
        }

        Ok(count.to_string().into())
    }

    fn operations(&self) -> Vec<&'static str> {
        vec!["add", "get"]
    }

    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        self.enter(Hook::OnOwn).await
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        self.enter(Hook::OnRelease).await
    }

    async fn snapshot(&self, grant: &Grant, _: usize) -> Result<Chunks, BoxError> {
        self.enter(Hook::Snapshot).await?;
        let chunk = self.with(grant.partition, |partition| serde_json::to_vec(&partition.counts))?;
        Ok(Box::pin(futures::stream::iter([Ok(Bytes::from(chunk))])))
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, _: Duration) -> Result<(), BoxError> {
        self.enter(Hook::Restore).await?;
        self.clear(grant.partition);
        chunks.iter().try_for_each(|chunk| self.merge(grant.partition, chunk))
    }

    async fn discard(&self, partition: PartitionId) {
        self.clear(partition);
    }

    fn replicates(&self) -> bool {
        self.replicates
    }

    fn clear(&self, partition: PartitionId) {
        self.partitions.lock().unwrap().remove(&partition);
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        changes.iter().try_for_each(|change| self.merge(partition, &change.body))
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, _: Duration) -> Result<(), BoxError> {
        self.merge(partition, &chunk)
    }
}
