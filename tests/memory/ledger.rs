//! A replicated test service that stores a list of changes per partition. Tests append to it directly, as its owner.
#![allow(unreachable_pub)] // test-only module

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::service::BuiltinHooks;
use nats_ring::service::{CopyChunks, ReplicatedChange};
use nats_ring::types::{PartitionId, Time, Version};
use nats_ring::{BoxError, Bytes, Chunks, Grant, Request, Service, ServiceError, async_trait};

#[derive(Default)]
pub struct Ledger {
    kind: Option<&'static str>,
    /// The latest grant of each partition, which may have ended.
    grants: Mutex<BTreeMap<PartitionId, Grant>>,
    versions: Mutex<BTreeMap<PartitionId, Vec<Version>>>,
    pub fails_checkpoints: AtomicBool,
}

impl Ledger {
    pub fn of_kind(kind: Option<&'static str>) -> Arc<Self> {
        Arc::new(Self { kind, ..Self::default() })
    }

    pub fn current_grants(&self) -> Vec<Grant> {
        self.grants.lock().unwrap().values().filter(|grant| grant.is_current()).cloned().collect()
    }

    pub fn append(&self, grant: &Grant, body: Bytes) {
        let mut versions = self.versions.lock().unwrap();
        let versions = versions.entry(grant.partition).or_default();
        let previous = versions.last().filter(|last| last.epoch == grant.epoch());
        let version = Version { epoch: grant.epoch(), sequence: previous.map_or(0, |last| last.sequence) + 1 };

        versions.push(version);
        grant.log().unwrap().append(ReplicatedChange { version, made: Time::ZERO, body });
    }

    /// The number of changes in all replicas on this node.
    pub fn changes(&self) -> usize {
        self.versions.lock().unwrap().values().map(Vec::len).sum()
    }

    fn encode(&self, partition: PartitionId) -> Bytes {
        serde_json::to_vec(self.versions.lock().unwrap().entry(partition).or_default()).unwrap().into()
    }
}

#[async_trait]
impl Service for Ledger {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        self.grants.lock().unwrap().extend(grants.iter().map(|grant| (grant.partition, grant.clone())));
        Ok(())
    }

    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks::default().with_exclusive_kind(self.kind)
    }

    fn replicates(&self) -> bool {
        true
    }

    fn clear(&self, partition: PartitionId) {
        self.versions.lock().unwrap().remove(&partition);
    }

    async fn snapshot(&self, grant: &Grant, _: usize) -> Result<Chunks, BoxError> {
        Ok(Box::pin(futures::stream::iter([Ok(self.encode(grant.partition))])))
    }

    fn copy_chunks(&self, partition: PartitionId, _: usize) -> Option<CopyChunks> {
        let fails = self.fails_checkpoints.load(Ordering::SeqCst);
        let chunk = if fails { Err("fails as told".into()) } else { Ok(self.encode(partition)) };

        Some(Box::new(std::iter::once(chunk)))
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, _: Duration) -> Result<(), BoxError> {
        self.versions.lock().unwrap().insert(partition, serde_json::from_slice(&chunk)?);
        Ok(())
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        let mut versions = self.versions.lock().unwrap();
        let versions = versions.entry(partition).or_default();
        let last = versions.last().copied();

        versions.extend(changes.iter().map(|change| change.version).filter(|version| Some(*version) > last));
        Ok(())
    }
}
