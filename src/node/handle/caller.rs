//! Implements `Caller` for a node, and looks up the in-sync replicas of partitions.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;

use super::ring::Ring;
use super::shown::IncarnationView;
use crate::rpc::{CallError, Caller, How, InSyncLookup, OneCall, Reply};
use crate::types::{PartitionCount, PartitionId, ReadFrom};

/// Returns a lookup of each partition's in-sync replicas, according to this node's state machine.
pub(super) fn holders(shown: watch::Receiver<IncarnationView>) -> InSyncLookup {
    Arc::new(move |partition| {
        let driven = shown.borrow().machine.clone();
        driven.map(|driven| driven.machine().holders(partition)).unwrap_or_default()
    })
}

impl Ring {
    /// The partitions that other nodes own and of which this node has an in-sync replica, as far as it knows.
    pub fn copies_held(&self) -> Vec<PartitionId> {
        let driven = self.shared_machine();
        let Some(driven) = driven else { return Vec::new() };
        let is_follower = |partition: &PartitionId| {
            // The owner comes first.
            driven.machine().copies_report(*partition).in_sync.iter().skip(1).any(|node| node == self.name())
        };
        self.inner.shape.partitions.ids().filter(is_follower).collect()
    }

    /// The ring's default read preference at *eventual* consistency.
    pub fn reads_from(&self) -> ReadFrom {
        self.inner.router.table().reads_from()
    }
}

#[async_trait]
impl Caller for Ring {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.inner.router.call(key, operation, payload, timeout).await
    }

    async fn call_with(&self, key: Bytes, operation: &str, payload: Bytes, how: How) -> Result<Reply, CallError> {
        self.inner.router.call_owner((key, operation, payload), how).await
    }

    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        how: (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        self.inner.router.read((key, operation, payload), how.0, how.1).await
    }

    fn partitions(&self) -> Option<PartitionCount> {
        self.inner.router.partitions()
    }

    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        self.inner.router.partition_of(key)
    }

    fn owns(&self, partition: PartitionId) -> bool {
        self.inner.router.owns(partition)
    }

    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        self.inner.router.call_many(calls, timeout).await
    }
}
