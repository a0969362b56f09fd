//! Implements the ring's `Service` with requests to the worker.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Builder;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::contract::{KEY_HEADER, WorkerHook, escape, grant_json, with_grant};
use super::settings::CallLimits;
use super::worker::{ProbeError, Worker, not_executed};
use crate::service::{BoxError, Chunks, Grant, Release, Request, Service, ServiceError};
use crate::types::{ErrorCode, PartitionId, lazy_timeout};

/// The ring moves four partitions at once, and a node buffers 256 MiB of incoming state.
const SNAPSHOT_MAX_BYTES: usize = 64 * 1024 * 1024;
const OPAQUE_TYPE: HeaderValue = HeaderValue::from_static("application/octet-stream");
const KEY_MAX_BYTES: usize = 1024;
const CONCURRENT_DISCARDS: usize = 16;

/// The worker's partitions, according to the hooks that it has received.
#[derive(Default)]
struct WorkerPartitions {
    /// The grants of partitions that it has not discarded.
    held: BTreeMap<PartitionId, Grant>,
    /// The partitions that it has not been told to release.
    owned: BTreeSet<PartitionId>,
    /// The partitions whose next `own` continues with restored or kept state.
    with_state: BTreeSet<PartitionId>,
}

/// `adopt` repeats a `release` or `discard` that has certainly not run.
fn may_have_run(result: &Result<(), ServiceError>) -> bool {
    !result.as_ref().is_err_and(ServiceError::is_retryable)
}

pub(crate) struct WorkerService {
    pub(super) worker: Worker,
    hook_timeout: Duration,
    pub(crate) limits: CallLimits,
    pub(super) response_max_bytes: usize,
    request_permits: Semaphore,
    discard_permits: Semaphore,
    partitions: Mutex<WorkerPartitions>,
}

impl WorkerService {
    pub(crate) fn new(worker: Worker, hook_timeout: Duration, limits: CallLimits, response_max_bytes: usize) -> Self {
        let request_permits = Semaphore::new(limits.max_calls);
        let discard_permits = Semaphore::new(CONCURRENT_DISCARDS);
        Self {
            worker,
            hook_timeout,
            limits,
            response_max_bytes,
            request_permits,
            discard_permits,
            partitions: Mutex::default(),
        }
    }

    fn partitions(&self) -> MutexGuard<'_, WorkerPartitions> {
        self.partitions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the worker may act for the partition with this fencing token.
    pub(crate) fn is_current(&self, partition: PartitionId, token: &str) -> bool {
        let matches = |grant: &Grant| grant.is_current() && grant.token.to_string() == token;
        self.worker.instance().check().is_ok() && self.partitions().held.get(&partition).is_some_and(matches)
    }

    pub(crate) fn check_operation(&self, operation: &str) -> Result<(), ServiceError> {
        let offered = &self.worker.instance().operations;
        if offered.contains(&operation) {
            return Ok(());
        }

        Err(ServiceError::bad_request(format!(
            "unknown operation '{operation:.64}'; expected one of: {}",
            offered.join(", ")
        )))
    }

    /// Adopts the running worker. One that has recovered without a restart gets the hooks that it missed. The node must
    /// own nothing.
    pub(super) async fn adopt(&self) -> Result<(), ProbeError> {
        if self.worker.adopt().await? {
            let held: Vec<Grant> = self.partitions().held.values().cloned().collect();
            let owned: Vec<Grant> =
                held.iter().filter(|grant| self.partitions().owned.contains(&grant.partition)).cloned().collect();
            if !owned.is_empty()
                && let Err(error) = self.on_release(&owned, Release::Lost).await
            {
                tracing::warn!(%error, "the worker could not release its lost partitions");
            }

            futures::future::join_all(held.iter().map(|grant| self.discard(grant.partition))).await;
            self.worker.instance().check().map_err(|error| ProbeError::Down(error.message))?;
        }

        *self.partitions() = WorkerPartitions::default();
        Ok(())
    }

    /// Succeeds with an empty body if the worker does not offer the hook.
    async fn call_hook(&self, hook: WorkerHook, request: Builder, body: Bytes) -> Result<Bytes, ServiceError> {
        let instance = self.worker.instance();
        instance.check()?;

        if !instance.hooks.contains(&hook) {
            return Ok(Bytes::new());
        }

        match tokio::time::timeout(self.hook_timeout, self.worker.send(request, body, SNAPSHOT_MAX_BYTES)).await {
            Ok(result) => result
                .map_err(|error| ServiceError::new(error.code, format!("POST {}: {}", hook.path(), error.message))),
            Err(_) => {
                let reason =
                    format!("the worker did not respond to POST {} within {:?}", hook.path(), self.hook_timeout);

                // Any other hook changes state, and would overlap with the next one.
                if hook != WorkerHook::Snapshot {
                    instance.fail(&reason);
                }

                Err(ServiceError::new(ErrorCode::Unknown, reason))
            }
        }
    }

    async fn notify(&self, hook: WorkerHook, body: Value) -> Result<(), ServiceError> {
        let request = self.worker.post(hook.path()).header(CONTENT_TYPE, "application/json");
        self.call_hook(hook, request, body.to_string().into()).await.map(drop)
    }

    /// Begins a request whose body is opaque to the sidecar.
    pub(super) fn post_for(&self, grant: &Grant, path: &str) -> Builder {
        with_grant(self.worker.post(path), grant).header(CONTENT_TYPE, OPAQUE_TYPE)
    }
}

#[async_trait]
impl Service for WorkerService {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        let record = |grant: &Grant| {
            let mut partitions = self.partitions();
            let mut entry = grant_json(grant);
            partitions.held.insert(grant.partition, grant.clone());
            partitions.owned.insert(grant.partition);

            // Before it retries a failed call, the ring calls `restore` or `follow` again.
            entry["fresh"] = (!partitions.with_state.remove(&grant.partition)).into();
            entry
        };

        Ok(self.notify(WorkerHook::Own, json!({ "grants": Vec::from_iter(grants.iter().map(record)) })).await?)
    }

    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        // `adopt` makes the call if the worker recovers.
        if self.worker.instance().check().is_err() {
            return Ok(());
        }

        let reason = if reason == Release::Handoff { "handoff" } else { "lost" };
        let body = json!({ "grants": Vec::from_iter(grants.iter().map(grant_json)), "reason": reason });
        let result = self.notify(WorkerHook::Release, body).await;

        if may_have_run(&result) {
            grants.iter().for_each(|grant| _ = self.partitions().owned.remove(&grant.partition));
        }

        Ok(result?)
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        let hook = WorkerHook::Snapshot;
        let mut state = self.call_hook(hook, self.post_for(grant, hook.path()), Bytes::new()).await?;
        let chunks =
            std::iter::from_fn(move || (!state.is_empty()).then(|| Ok(state.split_to(max_bytes.min(state.len())))));

        Ok(Box::pin(futures::stream::iter(chunks)))
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, _: Duration) -> Result<(), BoxError> {
        let hook = WorkerHook::Restore;
        if !self.worker.instance().hooks.contains(&hook) {
            return Err(r#"the partition has state, but this worker does not list "restore" in its hooks"#.into());
        }

        self.partitions().held.insert(grant.partition, grant.clone());
        self.call_hook(hook, self.post_for(grant, hook.path()), chunks.concat().into()).await?;
        self.partitions().with_state.insert(grant.partition);

        Ok(())
    }

    fn waits_for_successor(&self) -> bool {
        self.worker.instance().hooks.contains(&WorkerHook::Snapshot)
    }

    fn follow(&self, partition: PartitionId) {
        self.partitions().with_state.insert(partition);
    }

    async fn discard(&self, partition: PartitionId) {
        let _permit = self.discard_permits.acquire().await;
        self.partitions().with_state.remove(&partition);

        if self.worker.instance().check().is_err() || !self.partitions().held.contains_key(&partition) {
            return;
        }

        let result = self.notify(WorkerHook::Discard, json!({ "partition": partition })).await;
        if may_have_run(&result) {
            self.partitions().held.remove(&partition);
        }

        if let Err(error) = result {
            tracing::warn!(%partition, %error, "the worker could not discard a partition");
        }
    }

    fn operations(&self) -> Vec<&'static str> {
        self.worker.instance().operations.clone()
    }

    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        Some(self.limits.calls_per_key)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let operation = &request.operation;
        self.check_operation(operation)?;

        if !(1..=KEY_MAX_BYTES).contains(&request.key.len()) {
            return Err(ServiceError::bad_request(format!("a key must have 1 to {KEY_MAX_BYTES} bytes")));
        }

        // Half of the caller's time is left for the worker.
        let _permit =
            lazy_timeout(request.remaining / 2, pin!(self.request_permits.acquire())).await.ok_or_else(|| {
                let message =
                    format!("not executed: the worker is busy with {} requests; retry later", self.limits.max_calls);
                ServiceError::new(ErrorCode::Overloaded, message)
            })?;

        if !grant.is_current() {
            return Err(not_executed("this node no longer owns the partition"));
        }

        let call = self.post_for(grant, &["/call/", operation].concat()).header(KEY_HEADER, escape(&request.key));
        let call = request.once.iter().fold(call, |call, once| call.header("ring-request-id", once.id.to_string()));
        self.worker.send(call, request.payload, self.response_max_bytes).await
    }
}
