//! Runs a turn as a request to the worker.
//!
//! Only a complete 2xx response changes state. Unlike with a worker that keeps its own state, no failure of the
//! exchange therefore has an unknown outcome.

mod batches;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

use super::background_window::BackgroundWindow;
use super::contract::{Nulls, OfferedOperations, TurnResult, encode_request};
use super::disconnects::{BrokenRequest, COINCIDENCE_TIME, RecentDisconnects};
use super::response::TurnExchange;
use crate::consumer::{Batcher, StreamOptions};
use crate::node::{Ring, WeakRing};
use crate::rpc::{TRACE_HEADER, current_trace};
use crate::service::ServiceError;
use crate::sidecar::contract::WorkerUrl;
use crate::sidecar::json::declared_batch_size;
use crate::sidecar::pool::{ConnectionPool, ExchangeErrorKind, Reuse};
use crate::sidecar::response::failure_of;
use crate::sidecar::suspects::{CrashSuspects, Evidence, Trial, Work, isolation_error};
use crate::sidecar::worker::{
    PROBE_RESPONSE_MAX_BYTES, ProbeError, WorkerInstance, intern, is_server_at_its_limit, not_executed,
};
use crate::sidecar::{CallLimits, Passthrough};
use crate::state::{FULL_REPLIES, RawHandler, TurnError, TurnEvent, TurnInput, TurnOutput};
use crate::types::{BootClock, Clock, ErrorCode, Time, lazy_timeout};

const JSON_TYPE: HeaderValue = HeaderValue::from_static("application/json");
/// Twice the limit for a change, because escaping and base64 make a response larger than what it commits.
const RESPONSE_MAX_BYTES: usize = 1536 * 1024;
/// A turn ends this long before the ring would cancel it, which the caller would see as an unknown outcome.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(100);
/// A health check that takes this long has waited in the worker's queue.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(500);
/// A turn waits this long for its isolation. The ring then repeats it, without delaying a handoff.
const ISOLATION_WAIT: Duration = Duration::from_millis(100);
/// After a failed request, a health check that takes longer may have waited for a new process.
const SURVIVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the worker has broken a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DisconnectCause {
    /// The worker and its other requests are unharmed.
    OwnRequest,
    WorkerDown,
    /// One of the worker's processes may have died.
    Unclear,
}

/// The operations of the last valid health response.
#[derive(Default)]
struct KnownOperations {
    all: Vec<&'static str>,
    reads: Vec<&'static str>,
    internal: Vec<String>,
    nulls: Nulls,
}

/// The outcome of a health check.
pub(super) enum WorkerHealth {
    Healthy,
    /// The check timed out or was shed, but the worker is responding to other requests.
    Busy,
    /// The worker accepts connections, but has responded to nothing.
    Silent,
    Failed(ProbeError),
}

pub(crate) struct StatefulWorker {
    url: WorkerUrl,
    pool: ConnectionPool,
    pub(super) limits: CallLimits,
    passthrough: Passthrough,
    /// `None` unless the node consumes a stream.
    batcher: Option<Batcher>,
    has_dead_letter: bool,
    permits: Semaphore,
    operations: RwLock<KnownOperations>,
    /// The pool's count of connections when the last successful health check began.
    checked_connections: AtomicU64,
    /// Whether a turn has had a response since the last health check.
    has_responded: AtomicBool,
    /// Whether the last health check timed out.
    is_behind: AtomicBool,
    background_window: BackgroundWindow,
    suspects: Arc<CrashSuspects>,
    disconnects: Mutex<RecentDisconnects>,
    /// Lasts until the worker is restarted or counts as down.
    instance: Mutex<Arc<WorkerInstance>>,
    ring: OnceLock<WeakRing>,
    /// Why the worker counts as down.
    failure: Mutex<Option<String>>,
}

impl StatefulWorker {
    pub(crate) fn new(
        url: WorkerUrl,
        limits: CallLimits,
        passthrough: Passthrough,
        stream: Option<&mut StreamOptions>,
    ) -> Self {
        Self {
            pool: ConnectionPool::new(url.parsed.clone()),
            url,
            limits,
            passthrough,
            has_dead_letter: stream.as_ref().is_some_and(|stream| stream.dead_letter.is_some()),
            batcher: stream.map(Batcher::attach_to),
            checked_connections: AtomicU64::new(0),
            permits: Semaphore::new(limits.max_calls),
            operations: RwLock::default(),
            has_responded: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            background_window: BackgroundWindow::default(),
            suspects: Arc::default(),
            disconnects: Mutex::default(),
            instance: Mutex::default(),
            ring: OnceLock::new(),
            failure: Mutex::default(),
        }
    }

    /// Lets the worker see what the other members announce, and exchange crash counts with them.
    pub(crate) fn set_ring(&self, ring: &Ring) {
        self.ring.get_or_init(|| ring.downgrade());
        Arc::clone(&self.suspects).share_with(ring);
    }

    fn known_operations(&self) -> RwLockReadGuard<'_, KnownOperations> {
        self.operations.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn failure(&self) -> MutexGuard<'_, Option<String>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn instance(&self) -> MutexGuard<'_, Arc<WorkerInstance>> {
        self.instance.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn disconnects(&self) -> MutexGuard<'_, RecentDisconnects> {
        self.disconnects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the worker has failed. The turns that it has left unanswered may be the cause.
    pub(super) fn end_instance(&self, reason: &str) {
        std::mem::take(&mut *self.instance()).fail(reason);
        self.suspects.blame_unanswered();
    }

    /// Marks the worker as down, or with `None` as up. Returns whether it was down before.
    pub(super) fn set_failure(&self, reason: Option<String>) -> bool {
        if let Some(reason) = &reason {
            self.end_instance(reason);
        }

        std::mem::replace(&mut *self.failure(), reason).is_some()
    }

    pub(super) fn has_running_turns(&self) -> bool {
        self.permits.available_permits() < self.limits.max_calls
    }

    /// Sends `GET /health`, and adopts the operations in its response.
    pub(super) async fn check_health(&self, limit: Duration) -> WorkerHealth {
        let started_at = BootClock.now();
        let connections = self.pool.connections_opened();
        let response = timeout(limit, self.get_health()).await.ok();
        let has_responded = self.has_responded.swap(false, Ordering::Relaxed) | self.pool.take_late_responses();

        let is_shed = matches!(&response, Some(Ok(response)) if is_server_at_its_limit(response));
        let is_congested = is_shed || BootClock.now().since(started_at) >= QUEUE_DELAY_MAX;
        self.background_window.adjust(is_congested);
        self.is_behind.store(response.is_none(), Ordering::Relaxed);
        self.instance().set_silent(response.is_none() && !has_responded);

        // In a server with few threads, the check waits behind the other requests, or is shed like them.
        if has_responded && (is_shed || response.is_none()) {
            return WorkerHealth::Busy;
        }

        let Some(response) = response else { return WorkerHealth::Silent };
        match response.and_then(|response| self.read_health(&response)) {
            Ok(offered) => {
                self.adopt(offered, connections);
                self.pool.close_abandoned();
                WorkerHealth::Healthy
            }
            Err(error) => WorkerHealth::Failed(error),
        }
    }

    async fn get_health(&self) -> Result<Response<Bytes>, ProbeError> {
        let request = self.url.request(Method::GET, "/health").body(Full::default());
        let request = request.map_err(|error| ProbeError::Misconfigured(self.describe_check(&error.to_string())))?;

        let response = self.pool.exchange(request, PROBE_RESPONSE_MAX_BYTES).await;
        response.map_err(|error| ProbeError::Down(self.describe_check(&error.reason)))
    }

    fn read_health(&self, response: &Response<Bytes>) -> Result<OfferedOperations, ProbeError> {
        let misconfigured = |reason: &str| ProbeError::Misconfigured(self.describe_check(reason));

        match response.status() {
            status if status.is_success() => {
                let offered = OfferedOperations::parse(response.body()).map_err(|reason| misconfigured(&reason))?;
                if self.batcher.is_some() {
                    declared_batch_size(&offered.batch).map_err(|reason| misconfigured(&reason))?;
                }

                Ok(offered)
            }
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
                Err(misconfigured(r#"the worker lacks this route; it must return JSON such as {"operations":["add"]}"#))
            }
            _ => Err(ProbeError::Down(self.describe_check(&failure_of(response).message))),
        }
    }

    pub(super) fn describe_check(&self, reason: &str) -> String {
        format!("GET {}/health: {reason}", self.url)
    }

    fn adopt(&self, offered: OfferedOperations, connections: u64) {
        if let Some(batcher) = &self.batcher {
            batcher.declare(declared_batch_size(&offered.batch).unwrap_or_default());
        }

        let known = self.known_operations();
        let has_same_lists =
            known.all == offered.operations && known.reads == offered.reads && known.internal == offered.internal;
        let is_known = has_same_lists && known.nulls == offered.nulls;
        drop(known);

        if !is_known {
            self.replace_operations(offered);
        }

        self.checked_connections.store(connections, Ordering::Release);
    }

    fn replace_operations(&self, offered: OfferedOperations) {
        tracing::info!(operations = offered.operations.join(", "), "the worker has listed its operations");

        // This is no error, because a worker that only consumes runs without its stream during an import.
        if offered.operations.is_empty() && self.batcher.is_none() {
            tracing::warn!(
                r#"the worker gets no calls or messages: list "operations" in its /health, or add --consume"#
            );
        }

        let all = offered.operations.into_iter().map(intern).collect();
        let reads = offered.reads.into_iter().map(intern).collect();

        let known = KnownOperations { all, reads, internal: offered.internal, nulls: offered.nulls };

        *self.operations.write().unwrap_or_else(PoisonError::into_inner) = known;
    }

    async fn admit(&self, input: &TurnInput) -> Result<Trial<'_>, TurnError> {
        let trial = self.suspects.admit(self.work_of(input), ISOLATION_WAIT).await.map_err(TurnError::Withheld)?;
        let trial = trial.ok_or_else(|| TurnError::NotStarted(isolation_error()))?;
        self.check_ready(input)?;

        // A worker that has just failed, or its proxy, can still accept connections.
        let follows_failure = trial.is_suspect() || (input.attempt > 1 && is_repeatable_call(input));
        if follows_failure && Box::pin(self.is_healthy_now()).await == Some(false) {
            return Err(TurnError::NotStarted(not_executed("the worker is down: its health check fails")));
        }

        Ok(trial)
    }

    fn record_response(&self, status: StatusCode) {
        // A worker that only sheds load, or a proxy whose worker is down, is not making progress.
        if !matches!(status.as_u16(), 429 | 502..=504) {
            self.has_responded.store(true, Ordering::Relaxed);
        }
    }

    /// Waits for up to `patience` while the worker is busy.
    async fn run_turn(&self, input: &TurnInput, patience: Duration) -> Result<TurnOutput, TurnError> {
        let trial = self.admit(input).await?;

        let (path, body) = encode_request(input, &self.passthrough.caller_headers).map_err(ServiceError::internal)?;
        let permit = self.acquire_permit(patience).await?;
        let response = self.send(input, trial, &path, &body).await?;
        drop(permit);

        // A worker that is starting or stopping responds with 503, and its proxy with 502.
        if matches!(response.status().as_u16(), 502 | 503)
            && is_repeatable_call(input)
            && Box::pin(self.is_healthy_now()).await == Some(false)
        {
            return Err(TurnError::Interrupted(not_executed(&failure_of(&response).message)));
        }

        self.read_exchange(input, &TurnExchange::new(path, body.len(), response)).await
    }

    fn describe_timeout(&self) -> String {
        format!("the worker did not respond within {:?}", self.limits.timeout)
    }

    fn work_of(&self, input: &TurnInput) -> Work {
        match &input.event {
            TurnEvent::Call(request, _) => Work::call(input.key.as_bytes(), &request.operation, &request.payload),
            TurnEvent::Timer(_) => Work::timer(input.key.as_bytes(), input.id),
            TurnEvent::Send(..) => Work::send(input.key.as_bytes(), input.id),
            TurnEvent::Message(message) => Work::message(message, self.has_dead_letter),
        }
    }

    /// Fails while the worker is down, or behind with requests that have timed out.
    fn check_ready(&self, input: &TurnInput) -> Result<(), TurnError> {
        if let Some(error) = self.failure().as_deref().map(not_executed) {
            // The others are retried anyway, and must leave their key free for an operator.
            return Err(match input.event {
                TurnEvent::Call(..) => TurnError::NotStarted(error),
                TurnEvent::Timer(_) | TurnEvent::Send(..) | TurnEvent::Message(_) => TurnError::Withheld(error),
            });
        }

        if !self.is_behind.load(Ordering::Relaxed) {
            return Ok(());
        }

        // A worker that responds to nothing is about to be restarted.
        self.pool.check_backlog().map_err(|overload| match self.instance().is_silent() {
            true => TurnError::NotStarted(not_executed("the worker has stopped responding")),
            false => TurnError::Withheld(overload),
        })
    }

    async fn acquire_permit(&self, patience: Duration) -> Result<SemaphorePermit<'_>, ServiceError> {
        let permit = lazy_timeout(patience, pin!(self.permits.acquire())).await;

        permit.and_then(Result::ok).ok_or_else(|| {
            let message = format!("the worker is busy with {} calls; retry later", self.limits.max_calls);
            ServiceError::not_executed(ErrorCode::Overloaded, message)
        })
    }

    async fn read_exchange(&self, input: &TurnInput, exchange: &TurnExchange) -> Result<TurnOutput, TurnError> {
        let passthrough = self.passthrough_for(&input.event);
        if !exchange.is_success() {
            return Ok(exchange.pass_error(passthrough)?);
        }

        // The worker may just have been replaced by one whose nulls must be ignored, or that has a new operation.
        let is_checked = self.checked_connections.load(Ordering::Acquire) == self.pool.connections_opened();
        let nulls = self.known_operations().nulls;
        let mut result = exchange.result(nulls);

        let depends_on_health = |result: &TurnResult| deletes_by_null(result, input) || self.sends_unlisted(result);
        if !is_checked && result.as_ref().map_or(true, depends_on_health) {
            result = exchange.result(Box::pin(self.refresh_operations(input)).await?);
        }

        match passthrough {
            Some(passthrough) => Ok(exchange.pass_success(result?.output, passthrough)?),
            None => Ok(result?.output),
        }
    }

    fn sends_unlisted(&self, result: &TurnResult) -> bool {
        let is_listed = |operation: &str| self.is_internal(operation) || self.check_operation(operation).is_ok();

        result.output.effects.sends.iter().any(|send| !is_listed(&send.operation))
    }

    /// Adopts the worker's current operations, and returns the meaning of its nulls.
    async fn refresh_operations(&self, input: &TurnInput) -> Result<Nulls, TurnError> {
        let connections = self.pool.connections_opened();
        let offered = self.get_health().await.and_then(|response| self.read_health(&response));

        let offered = offered.map_err(|error| {
            let error = not_executed(&error.to_string());
            if is_repeatable_call(input) { TurnError::Interrupted(error) } else { TurnError::Failed(error) }
        })?;

        let nulls = offered.nulls;
        self.adopt(offered, connections);

        Ok(nulls)
    }

    /// `None` if the reply is only a body. An owner of release 0.4 would replay a full reply as if it were one.
    fn passthrough_for(&self, event: &TurnEvent) -> Option<&Passthrough> {
        if !self.passthrough.has_response_head() || !matches!(event, TurnEvent::Call(..)) {
            return None;
        }

        let ring = self.ring.get().and_then(WeakRing::upgrade);
        let has_older_member = ring.is_some_and(|ring| ring.any_member_lacks(FULL_REPLIES));

        (!has_older_member).then_some(&self.passthrough)
    }

    /// Exchanges the turn for a response of any status, and records whether the worker has survived it.
    async fn send(
        &self,
        input: &TurnInput,
        mut trial: Trial<'_>,
        path: &str,
        body: &Bytes,
    ) -> Result<Response<Bytes>, TurnError> {
        let mut reuse = if trial.is_suspect() { Reuse::Never } else { Reuse::Allowed };

        loop {
            self.check_ready(input)?;

            let request = self.request(path, body)?;
            let instance = Arc::clone(&self.instance());
            let sent_at = trial.send_to(Arc::clone(&instance));

            let error = match self.pool.exchange_work(request, RESPONSE_MAX_BYTES, reuse).await {
                Ok(response) => {
                    trial.end(Evidence::Survived);
                    self.record_response(response.status());
                    return Ok(response);
                }
                Err(error) if error.kind == ExchangeErrorKind::NotSent => {
                    trial.end(Evidence::None);
                    return Err(TurnError::NotStarted(not_executed(&error.reason)));
                }
                Err(error) if error.kind == ExchangeErrorKind::TooLarge => {
                    trial.end(Evidence::Survived);
                    let message = format!("nothing was changed: {}", error.reason);
                    return Err(ServiceError::new(ErrorCode::TooLarge, message).into());
                }
                Err(error) => error,
            };

            let cause = Box::pin(self.find_disconnect_cause(&instance, sent_at)).await;

            // An earlier request on the connection may have broken it.
            if error.kind == ExchangeErrorKind::BrokenAfterReuse && cause != DisconnectCause::WorkerDown {
                reuse = Reuse::Never;
                continue;
            }

            tracing::warn!(key = ?input.key, path, reason = error.reason, "the worker failed during a turn");
            return Err(end_broken_turn(input, trial, cause, &error.reason));
        }
    }

    async fn find_disconnect_cause(&self, instance: &WorkerInstance, sent_at: Time) -> DisconnectCause {
        let request = BrokenRequest { sent_at, broken_at: BootClock.now() };
        self.disconnects().record(request);
        sleep(COINCIDENCE_TIME).await;

        let is_healthy = self.is_healthy_now().await;

        if is_healthy == Some(false) || instance.failure().is_some() {
            DisconnectCause::WorkerDown
        } else if is_healthy == Some(true) && self.disconnects().is_only_victim(request) {
            DisconnectCause::OwnRequest
        } else {
            DisconnectCause::Unclear
        }
    }

    /// `None` if the worker is slow to respond.
    async fn is_healthy_now(&self) -> Option<bool> {
        let response = timeout(SURVIVAL_CHECK_TIMEOUT, self.get_health()).await.ok()?;

        Some(response.is_ok_and(|response| !response.status().is_server_error()))
    }

    fn request(&self, path: &str, body: &Bytes) -> Result<Request<Full<Bytes>>, ServiceError> {
        let mut request = self.url.request(Method::POST, path);
        request = request.header(CONTENT_TYPE, JSON_TYPE).header(CONTENT_LENGTH, body.len());

        if let Some(trace) = current_trace() {
            request = request.header(TRACE_HEADER, trace);
        }

        request.body(Full::new(body.clone())).map_err(ServiceError::internal)
    }
}

fn end_broken_turn(input: &TurnInput, trial: Trial<'_>, cause: DisconnectCause, reason: &str) -> TurnError {
    // An isolated suspect has harmed no other request only because there was none.
    if cause == DisconnectCause::OwnRequest && !trial.is_isolated() {
        // The consumer limits the attempts of a message, as after a 500.
        let is_message = matches!(input.event, TurnEvent::Message(_));
        trial.end(if is_message { Evidence::None } else { Evidence::FailedAlone });

        return own_failure(input, reason);
    }

    // The usual cause is a deploy. After a crash, all calls are repeated together, which says nothing new.
    if is_repeatable_call(input) && input.attempt == 1 && !trial.is_suspect() {
        trial.end(Evidence::None);
        return TurnError::Interrupted(not_executed(reason));
    }

    trial.end(Evidence::Crashed);
    TurnError::Failed(not_executed(reason))
}

/// Without a request ID, a call that ran again would have another turn ID.
fn is_repeatable_call(input: &TurnInput) -> bool {
    matches!(&input.event, TurnEvent::Call(request, _) if request.once.is_some())
}

/// The error of a turn that got no response through its own fault.
fn own_failure(input: &TurnInput, reason: &str) -> TurnError {
    TurnError::Failed(match input.event {
        // A retryable error would keep the message from being dead-lettered.
        TurnEvent::Message(_) => ServiceError::internal(reason),
        TurnEvent::Call(..) | TurnEvent::Timer(_) | TurnEvent::Send(..) => not_executed(reason),
    })
}

fn deletes_by_null(result: &TurnResult, input: &TurnInput) -> bool {
    (result.nulls_state && input.state.is_some()) || (result.nulls_timer && input.timer.is_some())
}

#[async_trait]
impl RawHandler for StatefulWorker {
    async fn run(&self, input: TurnInput) -> Result<TurnOutput, TurnError> {
        let limit = self.limits.timeout.saturating_sub(TIMEOUT_MARGIN);

        if let TurnEvent::Message(message) = &input.event
            && let Some(batcher) = self.batcher.as_ref().filter(|batcher| batcher.is_enabled())
        {
            return self.run_in_batch(batcher, &input, message, limit).await;
        }

        let remaining = match &input.event {
            TurnEvent::Call(request, _) => request.remaining.min(limit),
            TurnEvent::Timer(_) | TurnEvent::Send(..) | TurnEvent::Message(_) => limit,
        };

        let is_background = matches!(input.event, TurnEvent::Timer(_) | TurnEvent::Send(..));
        let background = is_background.then(|| (self.background_window.enter(), BootClock.now()));

        // Half of the caller's time is left for the worker.
        let output = timeout(limit, self.run_turn(&input, remaining / 2)).await;
        let output = output.map_err(|_| own_failure(&input, &self.describe_timeout()))??;

        if let Some((entry, started_at)) = background {
            entry.succeed(BootClock.now().since(started_at));
        }

        Ok(output)
    }

    fn operations(&self) -> Vec<&'static str> {
        self.known_operations().all.clone()
    }

    fn check_operation(&self, operation: &str) -> Result<(), ServiceError> {
        let offered = &self.known_operations().all;
        if offered.contains(&operation) {
            return Ok(());
        }

        Err(ServiceError::unknown_operation(operation, offered))
    }

    fn is_internal(&self, operation: &str) -> bool {
        self.known_operations().internal.iter().any(|name| name == operation)
    }

    fn is_read(&self, operation: &str) -> bool {
        self.known_operations().reads.contains(&operation)
    }

    fn unable_to_serve(&self) -> Option<String> {
        self.failure().clone()
    }

    fn on_repair(&self, key: &str) {
        self.suspects.end_holds(key);
    }

    fn background_concurrency(&self) -> usize {
        self.background_window.size()
    }
}
