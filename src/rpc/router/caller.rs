//! Implements `Caller` for `Router`.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::call::{CallError, Caller, How, OneCall, Reply, Resend};
use super::router::Router;
use crate::types::{PartitionCount, PartitionId, ReadFrom};

impl Router {
    /// [`Caller::call_with`] without the boxed future, for callers that are already boxed.
    pub(crate) async fn call_owner(&self, request: (Bytes, &str, Bytes), how: How) -> Result<Reply, CallError> {
        self.finish(&mut self.begin_with(request, how), None).await
    }
}

#[async_trait]
impl Caller for Router {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.call_with(key, operation, payload, How { timeout, resend: Resend::Never }).await
    }

    async fn call_with(&self, key: Bytes, operation: &str, payload: Bytes, how: How) -> Result<Reply, CallError> {
        self.call_owner((key, operation, payload), how).await
    }

    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        (from, timeout): (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        self.read((key, operation, payload), from, timeout).await
    }

    fn partitions(&self) -> Option<PartitionCount> {
        Some(self.partition_count())
    }

    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        Some(self.partition(key))
    }

    fn owns(&self, partition: PartitionId) -> bool {
        self.server().is_some_and(|server| server.is_here(partition))
    }

    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        self.call_batch(&calls, timeout).await
    }
}
