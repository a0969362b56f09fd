//! The `Service` of a consumer node. It runs a task for each owned partition, and passes all else to the application's
//! own service.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::tasks::PartitionTasks;
use crate::health::Vitals;
use crate::service::{
    BoxError, BuiltinHooks, Chunks, Grant, JournalBuffer, Memory, Preparation, Release, Request, Service, ServiceError,
};
use crate::types::PartitionId;

/// The service of a node that only consumes.
pub(super) struct NoRequests;

#[async_trait]
impl Service for NoRequests {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Err(ServiceError::bad_request("this ring consumes a stream and serves no requests"))
    }
}

pub(super) struct ConsumerService {
    pub(super) tasks: Arc<PartitionTasks>,
    pub(super) inner: Arc<dyn Service>,
}

#[async_trait]
impl Service for ConsumerService {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        self.inner.on_own(grants).await?;
        self.tasks.start(grants);

        Ok(())
    }

    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        let stopped = self.tasks.stop(grants, reason).await;

        // The partition may have been lost during that wait.
        let reason = if grants.iter().any(Grant::is_revoked) { Release::Lost } else { reason };
        self.inner.on_release(grants, reason).await?;
        stopped
    }

    fn vitals(&self) -> Vitals {
        Vitals { consumer: Some(self.tasks.report()), ..self.inner.vitals() }
    }

    async fn discard(&self, partition: PartitionId) {
        self.inner.discard(partition).await;
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.inner.snapshot(grant, max_bytes).await
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        self.inner.restore(grant, chunks, waited).await
    }

    fn waits_for_successor(&self) -> bool {
        self.inner.waits_for_successor()
    }

    fn follow(&self, partition: PartitionId) {
        self.inner.follow(partition);
    }

    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        self.inner.prepare(grant, request)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        self.inner.handle(grant, request).await
    }

    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        self.inner.calls_per_key()
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        self.inner.perform(grant, request).await
    }

    fn operations(&self) -> Vec<&'static str> {
        self.inner.operations()
    }

    fn only_reads(&self, operation: &str) -> bool {
        self.inner.only_reads(operation)
    }

    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        self.inner.plain_key(operation, payload)
    }

    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        self.inner.check_headers(operation, payload, headers)
    }

    fn keyed_payload(
        &self,
        operation: &str,
        key: &str,
        payload: Bytes,
        headers: &[(String, String)],
    ) -> Result<Bytes, ServiceError> {
        self.inner.keyed_payload(operation, key, payload, headers)
    }

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        let BuiltinHooks { membership, plain_headers, .. } = self.inner.builtin_hooks();

        BuiltinHooks { membership, plain_headers, ..BuiltinHooks::default() }
    }

    fn memory(&self) -> Option<Memory> {
        self.inner.memory()
    }

    fn note_in(&self, journal: Arc<JournalBuffer>) {
        self.inner.note_in(journal);
    }
}
