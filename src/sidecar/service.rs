//! Implements the ring's `Service` with requests to the worker.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Builder;
use hyper::{Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::sync::{RwLock, Semaphore};

use super::body_label::{BodyLabel, attached_headers};
use super::contract::{
    KEY_HEADER, WorkerHook, escape, grant_json, instance_id, not_executed, outcome_unknown, with_grant,
};
use super::rejections::{REJECTION_ADVICE, Rejections};
use super::response::{CallResponse, require_success};
use super::settings::{CallLimits, Passthrough};
use super::suspects::{Evidence, Trial, Work, isolation_error};
use super::worker::{ExchangeRules, PROBE_INTERVAL, ProbeError, Worker};
use crate::node::{Phase, Ring};
use crate::rpc::Headers;
use crate::service::{
    BoxError, BuiltinHooks, CallerHeaders, Chunks, Form, Grant, MembershipHooks, PlainHeaders, Release, Request,
    Service, ServiceError,
};
use crate::types::{BootClock, Clock, ErrorCode, PartitionId, ServiceFacts};

/// A hook that waits in the queue of a busy worker may take this many times its timeout.
const BUSY_HOOK_TIMEOUTS: u32 = 3;
/// Keeps the body of `own` and `release` within the 100 kB that `express.json()` accepts.
const GRANTS_PER_HOOK: usize = 256;
/// The ring moves four partitions at once, and a node buffers 256 MiB of incoming state.
const SNAPSHOT_MAX_BYTES: usize = 64 * 1024 * 1024;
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

impl WorkerPartitions {
    fn owned_grant(&self, partition: PartitionId) -> Option<Grant> {
        self.held.get(&partition).filter(|grant| grant.is_current() && self.owned.contains(&grant.partition)).cloned()
    }
}

/// Whether a call may carry its label and headers. An owner that runs a Rust service takes only the bare operation.
pub(super) fn may_label(ring: &Ring, key: &[u8]) -> bool {
    ring.is_owned_by_sidecar(key).unwrap_or_else(|| ring.has_only_sidecars())
}

/// `adopt` repeats a `release` or `discard` that has certainly not run.
fn may_have_run(result: &Result<(), ServiceError>) -> bool {
    !result.as_ref().is_err_and(ServiceError::is_retryable)
}

pub(crate) struct WorkerService {
    pub(crate) worker: Worker,
    hook_timeout: Duration,
    pub(crate) limits: CallLimits,
    pub(crate) passthrough: Passthrough,
    response_max_bytes: usize,
    discard_permits: Semaphore,
    /// Hooks share this lock, and the check for lost state excludes them.
    hook_lock: RwLock<()>,
    partitions: Mutex<WorkerPartitions>,
    /// Why the worker failed, if the node was still handing off its partitions.
    pub(super) drain_failure: OnceLock<String>,
}

impl WorkerService {
    pub(crate) fn new(
        worker: Worker,
        hook_timeout: Duration,
        limits: CallLimits,
        passthrough: Passthrough,
        response_max_bytes: usize,
    ) -> Self {
        Self {
            worker,
            hook_timeout,
            limits,
            passthrough,
            response_max_bytes,
            discard_permits: Semaphore::new(CONCURRENT_DISCARDS),
            hook_lock: RwLock::default(),
            partitions: Mutex::default(),
            drain_failure: OnceLock::new(),
        }
    }

    /// Call this before the ring learns of the worker's failure, because it then gives up its partitions.
    pub(super) fn record_drain_failure(&self, reason: &str) {
        let Some(status) = self.worker.link.ring().map(|ring| ring.status()) else { return };

        if status.phase == Phase::Draining && status.owned() > 0 {
            self.drain_failure.get_or_init(|| reason.to_owned());
        }
    }

    fn partitions(&self) -> MutexGuard<'_, WorkerPartitions> {
        self.partitions.lock()
    }

    /// Whether the worker may act for the partition with this fencing token.
    pub(crate) fn is_current(&self, partition: PartitionId, token: &str) -> bool {
        let matches = |grant: &Grant| grant.is_current() && grant.token.to_string() == token;
        self.worker.link.instance().check().is_ok() && self.partitions().held.get(&partition).is_some_and(matches)
    }

    fn check_operation(&self, operation: &str) -> Result<(), ServiceError> {
        let offered = &self.worker.link.instance().operations;
        if offered.contains(&operation) {
            return Ok(());
        }

        Err(ServiceError::unknown_operation(operation, offered))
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

            join_all(held.iter().map(|grant| self.discard(grant.partition))).await;
            self.worker.link.instance().check().map_err(|error| ProbeError::Down(error.message))?;
        }

        *self.partitions() = WorkerPartitions::default();
        Ok(())
    }

    /// Why the node cannot serve although its worker is healthy, if that is so.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        let instance = self.worker.link.instance();
        let is_rejecting = instance.rejections().as_ref()?.are_persistent(BootClock.now());

        (is_rejecting && instance.hooks.contains(&WorkerHook::Own)).then(|| {
            format!(
                "the worker responds to every request with 503, as if it had lost its partitions; {REJECTION_ADVICE}"
            )
        })
    }

    /// Waits until the worker has evidently lost its state without a new instance ID, and returns the reason.
    pub(super) async fn wait_for_lost_state(&self) -> String {
        let instance = self.worker.link.instance();
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let due = instance.rejections().as_mut().and_then(|rejections| rejections.take_due_check(BootClock.now()));

            if let Some(partition) = due
                && self.rejects_snapshot(partition).await
                && self.worker.is_alive(&instance).await
            {
                return format!(
                    "the worker has lost partition {partition}: it responds with 503 to requests and to POST /snapshot; \
                     {REJECTION_ADVICE}"
                );
            }
        }
    }

    /// A worker that rejects calls for a reason of its own can still export the partition's state.
    async fn rejects_snapshot(&self, partition: PartitionId) -> bool {
        let Ok(_no_hooks) = tokio::time::timeout(self.hook_timeout, self.hook_lock.write()).await else { return false };
        let grant = self.partitions().owned_grant(partition);
        let Some(grant) = grant else { return false };

        let request = self.snapshot_request(&grant);
        let response = self.send_hook(WorkerHook::Snapshot, request, Bytes::new()).await;

        response.is_ok_and(|response| response.status() == StatusCode::SERVICE_UNAVAILABLE)
    }

    /// Succeeds with an empty body if the worker does not offer the hook.
    async fn call_hook(
        &self,
        hook: WorkerHook,
        request: Builder,
        body: Bytes,
    ) -> Result<Response<Bytes>, ServiceError> {
        let _shared = self.hook_lock.read().await;
        let body_bytes = body.len();

        let response = self.send_hook(hook, request, body).await;

        if let Some(reason) = self.worker.link.instance().failure() {
            self.record_drain_failure(reason);
        }

        response.and_then(require_success).map_err(|error| {
            let mut message = format!("POST {}: {}", hook.path(), error.message);

            if error.code == ErrorCode::TooLarge.as_str() {
                message += &format!("; raise the worker's limit for request bodies above {body_bytes} bytes");
            }

            ServiceError::new(error.code, message)
        })
    }

    async fn send_hook(
        &self,
        hook: WorkerHook,
        request: Builder,
        body: Bytes,
    ) -> Result<Response<Bytes>, ServiceError> {
        let instance = self.worker.link.instance();
        instance.check()?;

        if !instance.hooks.contains(&hook) {
            return Ok(Response::default());
        }

        let rules = ExchangeRules { max_bytes: SNAPSHOT_MAX_BYTES, time: self.hook_timeout, repeatable_under: &[] };
        let mut sent = pin!(self.worker.send(request, body, rules, None));

        for _ in 0..BUSY_HOOK_TIMEOUTS {
            match tokio::time::timeout(self.hook_timeout, &mut sent).await {
                Ok(result) => return result,
                Err(_) if self.worker.link.is_busy() => {}
                Err(_) => break,
            }
        }

        let reason = format!("the worker did not respond to POST {} within {:?}", hook.path(), self.hook_timeout);

        // Any other hook changes state, and would overlap with the next one.
        if hook != WorkerHook::Snapshot {
            instance.fail(&reason);
        }

        Err(ServiceError::new(ErrorCode::Unknown, reason))
    }

    async fn notify(&self, hook: WorkerHook, body: Value) -> Result<(), ServiceError> {
        let request = self.worker.link.post(hook.path()).header(CONTENT_TYPE, "application/json");
        self.call_hook(hook, request, body.to_string().into()).await.map(drop)
    }

    async fn notify_release(&self, grants: &[Grant], reason: Release) -> Result<(), ServiceError> {
        let reason = if reason == Release::Handoff { "handoff" } else { "lost" };
        let body = json!({ "grants": Vec::from_iter(grants.iter().map(grant_json)), "reason": reason });
        let result = self.notify(WorkerHook::Release, body).await;

        if may_have_run(&result) {
            grants.iter().for_each(|grant| _ = self.partitions().owned.remove(&grant.partition));
        }

        result
    }

    /// Begins a request for one partition, with the label of its body.
    pub(super) fn post_for(&self, grant: &Grant, path: &str, label: BodyLabel, body: &[u8]) -> Builder {
        self.passthrough.request_label(label).apply(with_grant(self.worker.link.post(path), grant), body)
    }

    fn snapshot_request(&self, grant: &Grant) -> Builder {
        self.post_for(grant, WorkerHook::Snapshot.path(), BodyLabel::opaque(), &[])
    }

    /// Sends a call or a message. The caller limits the wait to `time`.
    pub(super) async fn send_work(
        &self,
        grant: &Grant,
        request: Builder,
        body: Bytes,
        time: Duration,
        repeatable_under: &[Grant],
        trial: Option<&mut Trial<'_>>,
    ) -> Result<Response<Bytes>, ServiceError> {
        self.worker.link.check_backlog()?;

        let instance = self.worker.link.instance();
        let rules = ExchangeRules { max_bytes: self.response_max_bytes, time, repeatable_under };
        let response = self.worker.send(request, body, rules, trial).await?;

        if response.status().is_success() {
            *instance.rejections() = None;
        } else if response.status() == StatusCode::SERVICE_UNAVAILABLE && instance_id(response.headers()).is_some() {
            let now = BootClock.now();
            instance.rejections().get_or_insert(Rejections::new(grant.partition, now)).record(grant.partition, now);
        }

        Ok(response)
    }
}

/// The response for a caller that gets no headers.
fn bare_body(response: Response<Bytes>) -> Result<Bytes, ServiceError> {
    let response = require_success(response)?;

    match BodyLabel::of_http(response.headers()).encoding {
        None => Ok(response.into_body()),
        Some(encoding) => Err(outcome_unknown(&format!(
            "the worker's response is encoded as {encoding}, despite Accept-Encoding: identity"
        ))),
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

        let notify = |grants: &[Grant]| {
            self.notify(WorkerHook::Own, json!({ "grants": Vec::from_iter(grants.iter().map(record)) }))
        };

        let results = join_all(grants.chunks(GRANTS_PER_HOOK).map(notify)).await;
        Ok(results.into_iter().collect::<Result<(), _>>()?)
    }

    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        // `adopt` makes the call if the worker recovers.
        if self.worker.link.instance().check().is_err() {
            return Ok(());
        }

        let results = join_all(grants.chunks(GRANTS_PER_HOOK).map(|grants| self.notify_release(grants, reason))).await;
        Ok(results.into_iter().collect::<Result<(), _>>()?)
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        let response = self.call_hook(WorkerHook::Snapshot, self.snapshot_request(grant), Bytes::new()).await?;
        let label = self.passthrough.response_label(response.headers());
        let mut state = response.into_body();

        // A Rust service would take the label for a part of the state.
        let can_label = self.worker.link.ring().is_some_and(|ring| ring.has_only_sidecars());
        let label_chunk = (can_label && !state.is_empty() && !label.is_implied_by(&state)).then(|| label.to_chunk());
        let chunks =
            std::iter::from_fn(move || (!state.is_empty()).then(|| state.split_to(max_bytes.min(state.len()))));

        Ok(Box::pin(futures::stream::iter(label_chunk.into_iter().chain(chunks).map(Ok))))
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, _: Duration) -> Result<(), BoxError> {
        let hook = WorkerHook::Restore;
        if !self.worker.link.instance().hooks.contains(&hook) {
            return Err(r#"the partition has state, but this worker does not list "restore" in its hooks"#.into());
        }

        let label = chunks.first().and_then(|chunk| BodyLabel::from_chunk(chunk));
        let state = Bytes::from(chunks[usize::from(label.is_some())..].concat());
        let request = self.post_for(grant, hook.path(), label.unwrap_or_default(), &state);

        self.partitions().held.insert(grant.partition, grant.clone());
        self.call_hook(hook, request, state).await?;
        self.partitions().with_state.insert(grant.partition);

        Ok(())
    }

    fn waits_for_successor(&self) -> bool {
        self.worker.link.instance().hooks.contains(&WorkerHook::Snapshot)
    }

    fn follow(&self, partition: PartitionId) {
        self.partitions().with_state.insert(partition);
    }

    async fn discard(&self, partition: PartitionId) {
        let _permit = self.discard_permits.acquire().await;
        self.partitions().with_state.remove(&partition);

        if self.worker.link.instance().check().is_err() || !self.partitions().held.contains_key(&partition) {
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
        self.worker.link.instance().operations.clone()
    }

    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        Some(self.limits.calls_per_key)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let (operation, label) = BodyLabel::detach_from(&request.operation);
        self.check_operation(operation)?;

        if !(1..=KEY_MAX_BYTES).contains(&request.key.len()) {
            return Err(ServiceError::bad_request(format!("a key must have 1 to {KEY_MAX_BYTES} bytes")));
        }

        let work = Work::call(&request.key, operation, &request.payload);
        let mut trial =
            self.worker.link.suspects.admit(work, request.remaining / 4).await?.ok_or_else(isolation_error)?;

        // Half of the caller's time is left for the worker.
        let _permit = self.worker.link.acquire_permit(request.remaining / 2).await?;

        if !grant.is_current() {
            return Err(not_executed("this node no longer owns the partition"));
        }

        let takes_headers = label.is_some() || request.form == Form::Plain;
        let call = self.post_for(grant, &["/call/", operation].concat(), label.unwrap_or_default(), &request.payload);
        let call = call.header(KEY_HEADER, escape(&request.key));
        let call = request.once.iter().fold(call, |call, once| call.header("ring-request-id", once.id.to_string()));

        // The `http` crate accepts a value that is not ASCII only as bytes.
        let headers = attached_headers(&request.operation)?.only(&self.passthrough.caller_headers);
        let call = headers.0.into_iter().fold(call, |call, (name, value)| call.header(name, value.into_bytes()));

        trial.send_to(self.worker.link.instance());
        let response = self.send_work(grant, call, request.payload, self.limits.timeout, &[], None).await;
        trial.end(Evidence::of(response.as_ref().err()));

        let response = response?;
        if takes_headers {
            CallResponse::from_worker(response, &self.passthrough)?.encode()
        } else {
            bare_body(response)
        }
    }

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks { membership: Some(self), plain_headers: Some(self), ..BuiltinHooks::default() }
    }
}

impl MembershipHooks for WorkerService {
    fn facts(&self) -> ServiceFacts {
        ServiceFacts { settings_hash: Some(self.passthrough.settings_hash()), ..ServiceFacts::default() }
    }
}

impl PlainHeaders for WorkerService {
    fn plain_operation(&self, request: &Request, headers: &[(String, String)]) -> Option<String> {
        let label = BodyLabel::of_nats(headers);
        let headers = CallerHeaders::of_nats(&self.passthrough.caller_headers, headers);
        if label.is_implied_by(&request.payload) && headers.is_empty() {
            return None;
        }

        let is_understood = self.worker.link.ring().is_none_or(|ring| may_label(&ring, &request.key));

        is_understood.then(|| label.attach_to(&request.operation, &headers))
    }

    fn take_plain_headers(&self, response: &mut Bytes) -> Headers {
        let Ok(CallResponse { head, body }) = CallResponse::decode(response) else { return Headers::new() };

        *response = body;
        head.into_nats_headers()
    }
}
