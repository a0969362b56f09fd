//! Runs a turn as a request to the worker.
//!
//! Only a complete 2xx response changes state. Unlike with a worker that keeps its own state, no failure of the
//! exchange therefore has an unknown outcome.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::contract::{OfferedOperations, decode_response, encode_request};
use super::suspects::CrashSuspects;
use super::timer_window::TimerWindow;
use crate::rpc::{TRACE_HEADER, current_trace};
use crate::service::ServiceError;
use crate::sidecar::CallLimits;
use crate::sidecar::contract::{WorkerUrl, is_close_delimited};
use crate::sidecar::pool::{ConnectionPool, ExchangeError, ExchangeErrorKind};
use crate::sidecar::response::{failure_of, missing_route};
use crate::sidecar::worker::{PROBE_RESPONSE_MAX_BYTES, ProbeError, intern, is_server_at_its_limit, not_executed};
use crate::state::{HANDLER_CRASHED, RawHandler, TurnEvent, TurnInput, TurnOutput};
use crate::types::{BootClock, Clock, ErrorCode, Time, lazy_timeout};

const JSON_TYPE: HeaderValue = HeaderValue::from_static("application/json");
/// Twice the limit for a change, because escaping and base64 make a response larger than what it commits.
const RESPONSE_MAX_BYTES: usize = 1536 * 1024;
/// A turn ends this long before the ring would cancel it, which the caller would see as an unknown outcome.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(100);
/// A health check that takes this long has waited in the worker's queue.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(500);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(25);

/// The operations of the last valid health response.
#[derive(Default)]
struct KnownOperations {
    all: Vec<&'static str>,
    reads: Vec<&'static str>,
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
    permits: Semaphore,
    operations: RwLock<KnownOperations>,
    /// Whether a turn has had a response since the last health check.
    has_responded: AtomicBool,
    /// Whether the last health check timed out.
    is_behind: AtomicBool,
    timer_window: TimerWindow,
    /// `None` unless the worker consumes a stream.
    suspects: Option<CrashSuspects>,
    /// Why the worker counts as down.
    failure: Mutex<Option<String>>,
}

impl StatefulWorker {
    pub(crate) fn new(url: WorkerUrl, limits: CallLimits, consumes: bool) -> Self {
        Self {
            pool: ConnectionPool::new(url.parsed.clone()),
            url,
            limits,
            permits: Semaphore::new(limits.max_calls),
            operations: RwLock::default(),
            has_responded: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            timer_window: TimerWindow::default(),
            suspects: consumes.then(CrashSuspects::new),
            failure: Mutex::default(),
        }
    }

    fn known_operations(&self) -> RwLockReadGuard<'_, KnownOperations> {
        self.operations.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn failure(&self) -> MutexGuard<'_, Option<String>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the worker as down, or with `None` as up. Returns whether it was down before.
    pub(super) fn set_failure(&self, reason: Option<String>) -> bool {
        std::mem::replace(&mut *self.failure(), reason).is_some()
    }

    pub(super) fn has_running_turns(&self) -> bool {
        self.permits.available_permits() < self.limits.max_calls
    }

    /// Sends `GET /health`, and adopts the operations in its response.
    pub(super) async fn check_health(&self, limit: Duration) -> WorkerHealth {
        let started_at = BootClock.now();
        let response = timeout(limit, self.get_health()).await.ok();
        let has_responded = self.has_responded.swap(false, Ordering::Relaxed) | self.pool.take_late_responses();

        let is_shed = matches!(&response, Some(Ok(response)) if is_server_at_its_limit(response));
        let is_congested = is_shed || BootClock.now().since(started_at) >= QUEUE_DELAY_MAX;
        self.timer_window.adjust(is_congested);
        self.is_behind.store(response.is_none(), Ordering::Relaxed);

        // In a server with few threads, the check waits behind the other requests, or is shed like them.
        if has_responded && (is_shed || response.is_none()) {
            return WorkerHealth::Busy;
        }

        let Some(response) = response else { return WorkerHealth::Silent };
        match response.and_then(|response| self.read_health(&response)) {
            Ok(offered) => {
                self.adopt(offered);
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
            status if status.is_success() => OfferedOperations::parse(response.body(), self.suspects.is_some())
                .map_err(|reason| misconfigured(&reason)),
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
                Err(misconfigured(r#"the worker lacks this route; it must return JSON such as {"operations":["add"]}"#))
            }
            _ => Err(ProbeError::Down(self.describe_check(&failure_of(response).message))),
        }
    }

    pub(super) fn describe_check(&self, reason: &str) -> String {
        format!("GET {}/health: {reason}", self.url)
    }

    fn adopt(&self, offered: OfferedOperations) {
        let known = self.known_operations();
        if known.all == offered.operations && known.reads == offered.reads {
            return;
        }
        drop(known);

        tracing::info!(operations = offered.operations.join(", "), "the worker has listed its operations");
        let all = offered.operations.into_iter().map(intern).collect();
        let reads = offered.reads.into_iter().map(intern).collect();

        *self.operations.write().unwrap_or_else(PoisonError::into_inner) = KnownOperations { all, reads };
    }

    async fn run_turn(&self, input: &TurnInput, start_by: Time) -> Result<TurnOutput, ServiceError> {
        let (path, body) = encode_request(input).map_err(ServiceError::internal)?;
        let response = self.send(input, &path, &body, start_by).await?;

        // A worker that only sheds load, or a proxy whose worker is down, is not making progress.
        if !matches!(response.status().as_u16(), 429 | 502..=504) {
            self.has_responded.store(true, Ordering::Relaxed);
        }

        read_response(&path, body.len(), &response)
    }

    /// Sends the request once the worker can take it. Waits for that until `start_by`, which covers a quick restart.
    async fn send(
        &self,
        input: &TurnInput,
        path: &str,
        body: &Bytes,
        start_by: Time,
    ) -> Result<Response<Bytes>, ServiceError> {
        let patience = start_by.since(BootClock.now());
        let _permit = lazy_timeout(patience, pin!(self.permits.acquire())).await.ok_or_else(|| {
            let limit = self.limits.max_calls;
            ServiceError::new(
                ErrorCode::Overloaded,
                format!("not executed: the worker is busy with {limit} calls; retry later"),
            )
        })?;

        loop {
            if let Some(reason) = self.failure().as_deref() {
                return Err(not_executed(reason));
            }

            if self.is_behind.load(Ordering::Relaxed) {
                self.pool.check_backlog()?;
            }

            match self.pool.exchange_work(self.request(path, body)?, RESPONSE_MAX_BYTES).await {
                Ok(response) => return Ok(response),
                Err(error) if error.kind == ExchangeErrorKind::NotSent && BootClock.now() < start_by => {
                    sleep(RECONNECT_INTERVAL).await;
                }
                Err(error) => return Err(exchange_error(input, path, &error)),
            }
        }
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

fn exchange_error(input: &TurnInput, path: &str, error: &ExchangeError) -> ServiceError {
    match error.kind {
        ExchangeErrorKind::BadResponse => {
            tracing::warn!(key = ?input.key, path, reason = error.reason, "the worker failed during a turn");

            match input.event {
                TurnEvent::Timer | TurnEvent::Message(_) => ServiceError::new(HANDLER_CRASHED, &error.reason),
                TurnEvent::Call(_) => not_executed(&error.reason),
            }
        }
        ExchangeErrorKind::TooLarge => {
            ServiceError::new(ErrorCode::TooLarge, format!("nothing was changed: {}", error.reason))
        }
        _ => not_executed(&error.reason),
    }
}

/// Whether the response can only mean an unknown route. The 404 that Flask and FastAPI send for one is also that of
/// `abort(404)` in a handler.
fn lacks_route(status: StatusCode, body: &[u8], path: &str) -> bool {
    let is_from_express = || String::from_utf8_lossy(body).contains(&format!("Cannot POST {path}"));

    status == StatusCode::METHOD_NOT_ALLOWED || (status == StatusCode::NOT_FOUND && is_from_express())
}

/// The result that a complete response stands for.
fn read_response(path: &str, request_bytes: usize, response: &Response<Bytes>) -> Result<TurnOutput, ServiceError> {
    let status = response.status();

    if !status.is_success() {
        let mut error = failure_of(response);

        if lacks_route(status, response.body(), path) {
            error.message += "; the response comes from the worker's framework";
            return Err(missing_route(error));
        }

        // Only a call can have a handler that responds with 404 on purpose.
        if status == StatusCode::NOT_FOUND && !path.starts_with("/call/") {
            error.message += &format!("; check that the worker has the route POST {path}");
        }

        // The caller's own body may be tiny.
        if status == StatusCode::PAYLOAD_TOO_LARGE {
            error.message +=
                &format!("; with the key's state, the request had {request_bytes} bytes: raise the worker's limit");
        }

        return Err(error);
    }

    // Any other truncated body is invalid JSON.
    if response.body().is_empty() && is_close_delimited(response) {
        return Err(not_executed("the worker closed the connection without a body or Content-Length"));
    }

    decode_response(response.body()).map_err(|reason| {
        ServiceError::internal(format!("nothing was changed: invalid response of the worker to POST {path}: {reason}"))
    })
}

#[async_trait]
impl RawHandler for StatefulWorker {
    async fn run(&self, input: TurnInput) -> Result<TurnOutput, ServiceError> {
        let limit = self.limits.timeout.saturating_sub(TIMEOUT_MARGIN);
        let remaining = match &input.event {
            TurnEvent::Call(request) => request.remaining.min(limit),
            TurnEvent::Timer | TurnEvent::Message(_) => limit,
        };

        let _running_timer = matches!(input.event, TurnEvent::Timer).then(|| self.timer_window.enter());

        // Half of the caller's time is left for the worker.
        let start_by = BootClock.now() + remaining / 2;
        let turn = self.run_turn(&input, start_by);
        let silence = || format!("the worker did not respond within {:?}", self.limits.timeout);

        if let TurnEvent::Message(message) = &input.event
            && let Some(suspects) = &self.suspects
        {
            let is_up = async { self.get_health().await.is_ok() };
            let turn = Box::pin(suspects.run(message, remaining / 4, is_up, turn));

            // A retryable error would keep a message that always hangs from being dead-lettered.
            return timeout(limit, turn).await.map_err(|_| ServiceError::internal(silence()))?;
        }

        timeout(limit, turn).await.map_err(|_| not_executed(&silence()))?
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

    fn is_read(&self, operation: &str) -> bool {
        self.known_operations().reads.contains(&operation)
    }

    fn unable_to_serve(&self) -> Option<String> {
        self.failure().clone()
    }

    fn timer_concurrency(&self) -> usize {
        self.timer_window.size()
    }
}
