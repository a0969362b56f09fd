//! Runs a turn as a request to the worker.
//!
//! Only a complete 2xx response changes state. Unlike with a worker that keeps its own state, no failure of the
//! exchange therefore has an unknown outcome.

mod batches;
mod message_lists;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::time::timeout;

use super::background_window::BackgroundWindow;
use super::contract::{MESSAGE_PATH, Nulls, OfferedOperations, TurnResult, encode_request, room_for_messages};
use super::jobs::JobClient;
use super::response::{TurnExchange, is_default_not_found};
use crate::consumer::{Batcher, StreamOptions};
use crate::rpc::Rejection;
use crate::service::ServiceError;
use crate::sidecar::contract::{WorkerUrl, not_executed};
use crate::sidecar::instance::WorkerInstance;
use crate::sidecar::json::declared_batch_size;
use crate::sidecar::link::{FailedProbe, WorkerLink};
use crate::sidecar::pool::{ExchangeError, ExchangeErrorKind};
use crate::sidecar::response::{check_uncompressed, failure_of};
use crate::sidecar::suspects::{Evidence, Trial, Work, isolation_error};
use crate::sidecar::worker::{ProbeError, intern};
use crate::sidecar::{CallLimits, Passthrough};
use crate::state::{
    JobAttempt, JobError, JobLimits, RawHandler, TurnEffects, TurnError, TurnEvent, TurnInput, TurnOutput,
};
use crate::types::{BootClock, Clock, ErrorCode, Throttle};

const JSON_TYPE: HeaderValue = HeaderValue::from_static("application/json");
/// Twice the limit for a change, because escaping and base64 make a response larger than what it commits.
const RESPONSE_MAX_BYTES: usize = 1536 * 1024;
/// A turn ends this long before the ring would cancel it, which the caller would see as an unknown outcome.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(100);
/// A health check that takes this long has waited in the worker's queue.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(500);
/// A turn waits this long for its isolation. The ring then repeats it, without delaying a handoff.
const ISOLATION_WAIT: Duration = Duration::from_millis(100);
const TIMEOUT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The operations of the last valid health response.
#[derive(Default)]
struct KnownOperations {
    offered: OfferedOperations,
    /// The same as its `operations`.
    names: Vec<&'static str>,
    /// `None` also if the node consumes no stream.
    messages_per_turn: Option<usize>,
}

/// The outcome of a health check.
pub(super) enum WorkerHealth {
    /// Or only busy: the check timed out or was shed, but the worker is responding to other requests.
    Healthy,
    /// The worker accepts connections, but has finished no request. Its running turns may be the cause.
    Silent(ProbeError),
    Failed(ProbeError),
}

pub(crate) struct StatefulWorker {
    /// Its instance lasts until the worker is restarted or counts as down.
    pub(crate) link: WorkerLink,
    pub(super) limits: CallLimits,
    passthrough: Passthrough,
    /// `None` unless the node consumes a stream.
    batcher: Option<Batcher>,
    has_dead_letter: bool,
    operations: RwLock<KnownOperations>,
    /// The pool's count of connections when the last successful health check began.
    checked_connections: AtomicU64,
    background_window: BackgroundWindow,
    pub(super) jobs: JobClient,
    /// Why the worker counts as down.
    failure: Mutex<Option<String>>,
    timeout_warnings: Throttle,
}

impl StatefulWorker {
    pub(crate) fn new(
        url: WorkerUrl,
        limits: CallLimits,
        passthrough: Passthrough,
        stream: Option<&mut StreamOptions>,
    ) -> Self {
        Self {
            jobs: JobClient::new(&url),
            link: WorkerLink::new(url, limits.max_calls),
            limits,
            passthrough,
            has_dead_letter: stream.as_ref().is_some_and(|stream| stream.dead_letter.is_some()),
            batcher: stream.map(Batcher::attach_to),
            checked_connections: AtomicU64::new(0),
            operations: RwLock::default(),
            background_window: BackgroundWindow::default(),
            failure: Mutex::default(),
            timeout_warnings: Throttle::new(TIMEOUT_WARNING_INTERVAL),
        }
    }

    fn known_operations(&self) -> RwLockReadGuard<'_, KnownOperations> {
        self.operations.read()
    }

    fn failure(&self) -> MutexGuard<'_, Option<String>> {
        self.failure.lock()
    }

    /// Records that the worker has failed. That ends its running turns and jobs. Turns that have timed out may be the
    /// cause.
    pub(super) fn end_instance(&self, reason: &str) {
        self.jobs.set_accepting(false);
        self.link.replace_instance(WorkerInstance::default()).fail(reason);
        self.link.suspects.blame_unanswered();
    }

    /// Marks the worker as down, or with `None` as up. Returns whether it was down before.
    pub(super) fn set_failure(&self, reason: Option<String>) -> bool {
        // Stored first, because the turns that end with the instance look at it.
        let was_down = std::mem::replace(&mut *self.failure(), reason.clone()).is_some();

        if let Some(reason) = &reason {
            self.end_instance(reason);
        }

        was_down
    }

    /// Sends `GET /health`, and adopts the operations in its response.
    pub(super) async fn check_health(&self, limit: Duration) -> WorkerHealth {
        let started_at = BootClock.now();
        let connections = self.link.pool.connections_opened();
        let (response, has_responded) = self.link.check_health(limit).await;

        let is_congested = self.link.is_busy() || BootClock.now().since(started_at) >= QUEUE_DELAY_MAX;
        self.background_window.adjust(is_congested);

        // A server at its limit sheds the check with the same 503 by which an idle worker says that it is unhealthy.
        let has_timed_out = matches!(response, Err(FailedProbe { is_busy: true, status: None, .. }));
        let may_be_blocked = has_timed_out || self.link.is_busy() && self.link.has_running_calls();

        let health = match self.adopt(response, connections) {
            Ok(()) => WorkerHealth::Healthy,
            Err(_) if self.link.is_busy() && has_responded => WorkerHealth::Healthy,
            Err(error) if may_be_blocked => WorkerHealth::Silent(error),
            Err(error) => WorkerHealth::Failed(error),
        };

        self.jobs.set_accepting(matches!(health, WorkerHealth::Healthy));
        health
    }

    /// Adopts the operations of a health check that began at this count of connections.
    fn adopt(&self, response: Result<Response<Bytes>, FailedProbe>, connections: u64) -> Result<(), ProbeError> {
        let misconfigured = |reason: &str| ProbeError::Misconfigured(self.link.describe_check(reason));

        let response = response.map_err(|failed| match failed.status {
            Some(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) => {
                misconfigured(r#"the worker lacks this route; it must return JSON such as {"operations":["add"]}"#)
            }
            _ => ProbeError::Down(self.link.describe_check(&failed.reason)),
        })?;

        check_uncompressed(&response).map_err(|reason| misconfigured(&reason))?;

        let offered = OfferedOperations::parse(response.body()).map_err(|reason| misconfigured(&reason))?;
        if let Some(batcher) = &self.batcher {
            offered.messages_per_turn().map_err(|reason| misconfigured(&reason))?;
            batcher.declare(declared_batch_size(&offered.batch).map_err(|reason| misconfigured(&reason))?);
        }

        self.jobs.adopt(response.body());

        if self.known_operations().offered != offered {
            self.replace_operations(offered);
        }

        self.checked_connections.store(connections, Ordering::Release);
        Ok(())
    }

    fn replace_operations(&self, offered: OfferedOperations) {
        tracing::info!(operations = offered.operations.join(", "), "the worker has listed its operations");

        // This is no error, because a worker that only consumes runs without its stream during an import.
        if offered.operations.is_empty() && self.batcher.is_none() {
            tracing::warn!(
                r#"the worker gets no calls or messages: list "operations" in its /health, or add --consume"#
            );
        }

        let names = offered.operations.iter().cloned().map(intern).collect();
        let messages_per_turn = self.batcher.as_ref().and(offered.messages_per_turn().ok().flatten());

        let known = KnownOperations { offered, names, messages_per_turn };
        *self.operations.write() = known;
    }

    async fn admit(&self, input: &TurnInput) -> Result<Trial<'_>, TurnError> {
        let trial = self.link.suspects.admit(self.work_of(input), ISOLATION_WAIT).await.map_err(TurnError::Withheld)?;
        let trial = trial.ok_or_else(|| TurnError::NotStarted(isolation_error()))?;
        self.check_ready(input)?;
        message_lists::check_not_suspect(input, &trial)?;

        // A worker that has just failed, or its proxy, can still accept connections.
        let follows_failure = trial.is_suspect() || (input.attempt > 1 && is_repeatable_call(input));
        if follows_failure && Box::pin(self.link.fails_health_check()).await {
            return Err(TurnError::NotStarted(not_executed("the worker is down: its health check fails")));
        }

        Ok(trial)
    }

    /// Waits for up to `patience` while the worker is busy.
    async fn run_turn(&self, input: &TurnInput, patience: Duration) -> Result<TurnOutput, TurnError> {
        let trial = self.admit(input).await?;

        let (path, body) = encode_request(input, &self.passthrough.caller_headers).map_err(ServiceError::internal)?;
        let response = self.send_turn(input, trial, &path, &body, patience).await?;

        if path == MESSAGE_PATH && is_default_not_found(&response) {
            Box::pin(self.check_message_route()).await?;
        }

        self.read_exchange(input, &TurnExchange::new(path, body.len(), response)).await
    }

    /// A worker without the route must not turn its whole backlog into dead letters.
    async fn check_message_route(&self) -> Result<(), ServiceError> {
        let cause = match self.link.lacks_path(MESSAGE_PATH).await {
            Ok(false) => return Ok(()),
            Ok(true) => format!(
                "the worker has no route POST {MESSAGE_PATH}: add it, or remove --consume; if a handler has sent this \
                 404, give it a body of its own"
            ),
            Err(reason) => format!("the worker responded with 404, and then OPTIONS {MESSAGE_PATH} failed: {reason}"),
        };

        Err(ServiceError::new(ErrorCode::Unavailable, cause))
    }

    /// A worker that is starting or stopping responds with 503, and its proxy with 502. That is no reason to fail a
    /// call that the ring can repeat. Nor is any error of an unhealthy worker a reason for a dead letter.
    async fn check_not_stopping(&self, input: &TurnInput, response: &Response<Bytes>) -> Result<(), TurnError> {
        let is_message = matches!(input.event, TurnEvent::Message(_));
        let is_suspicious = match response.status().as_u16() {
            ..300 | 429 => false,
            503 => is_repeatable_call(input),
            502 => is_repeatable_call(input) || is_message,
            _ => is_message,
        };

        if !is_suspicious || !Box::pin(self.link.fails_health_check()).await {
            return Ok(());
        }

        let error = not_executed(&failure_of(response).message);
        Err(if is_message { TurnError::Failed(error) } else { TurnError::Interrupted(error) })
    }

    fn describe_timeout(&self) -> String {
        let occupation = self.jobs.describe_occupation().unwrap_or_default();

        format!("the worker did not respond within {:?}{occupation}", self.limits.timeout)
    }

    /// The error of a turn that has run out of time.
    fn judge_timeout(&self, input: &TurnInput) -> TurnError {
        let reason = self.describe_timeout();

        // Other turns are logged when they are retried. A worker's own log usually has only finished requests.
        if let TurnEvent::Call(request, _) = &input.event
            && let Some(suppressed) = self.timeout_warnings.pass(BootClock.now())
        {
            tracing::warn!(key = ?input.key, operation = ?request.operation, reason, suppressed, "a call timed out");
        }

        // Other work may be blocking the worker. Only isolation can show which message should become a dead letter.
        if matches!(input.event, TurnEvent::Message(_)) && self.has_dead_letter && self.link.is_busy() {
            self.link.suspects.blame_timeout(self.work_of(input));
            return TurnError::Failed(not_executed(&reason));
        }

        own_failure(input, &reason)
    }

    fn work_of(&self, input: &TurnInput) -> Work {
        match &input.event {
            TurnEvent::Call(request, _) => Work::call(input.key.as_bytes(), &request.operation, &request.payload),
            TurnEvent::Timer(_) => Work::timer(input.key.as_bytes(), input.id),
            TurnEvent::Send(..) => Work::send(input.key.as_bytes(), input.id),
            TurnEvent::JobResult(_) => Work::job_result(input.key.as_bytes(), input.id),
            TurnEvent::Message(messages) => Work::message(messages.first(), self.has_dead_letter),
        }
    }

    /// Fails while the worker is down, or behind with requests that have timed out.
    fn check_ready(&self, input: &TurnInput) -> Result<(), TurnError> {
        if let Some(error) = self.failure().as_deref().map(not_executed) {
            // The others are retried anyway, and must leave their key free for an operator.
            return Err(match input.event {
                TurnEvent::Call(..) => TurnError::NotStarted(error),
                TurnEvent::Timer(_) | TurnEvent::Send(..) | TurnEvent::JobResult(_) | TurnEvent::Message(_) => {
                    TurnError::Withheld(error)
                }
            });
        }

        // A worker that responds to nothing is about to be restarted.
        self.link.check_backlog().map_err(|overload| match self.link.instance().is_silent() {
            true => TurnError::NotStarted(not_executed("the worker has stopped responding")),
            false => TurnError::Withheld(overload),
        })
    }

    async fn read_exchange(&self, input: &TurnInput, exchange: &TurnExchange) -> Result<TurnOutput, TurnError> {
        let passthrough = self.passthrough_for(&input.event);
        if !exchange.is_success() {
            return Ok(exchange.pass_error(passthrough)?);
        }

        let result = exchange.result(&input.key);

        // The worker may just have crashed, or been replaced by one that has a new operation or other nulls.
        let depends_on_health =
            |result: &TurnResult| self.rejected_null(result, input).is_some() || self.uses_unlisted(result);
        if !self.is_checked() && result.as_ref().map_or(true, depends_on_health) {
            Box::pin(self.refresh_operations(input)).await?;
        }

        let result = result?;
        if let Some(field) = self.rejected_null(&result, input) {
            return Err(exchange.null_error(field).into());
        }

        match passthrough {
            Some(passthrough) => Ok(exchange.pass_success(result.output, passthrough)?),
            None => Ok(result.output),
        }
    }

    /// The name of a null field that fails the turn.
    fn rejected_null(&self, result: &TurnResult, input: &TurnInput) -> Option<&'static str> {
        result.ambiguous_null(input).filter(|_| self.known_operations().offered.nulls == Nulls::Fail)
    }

    /// Whether every connection is older than the last health check, and so leads to the worker that it has described.
    fn is_checked(&self) -> bool {
        self.checked_connections.load(Ordering::Acquire) == self.link.pool.connections_opened()
    }

    fn uses_unlisted(&self, result: &TurnResult) -> bool {
        let is_listed = |operation: &str| self.is_internal(operation) || self.check_operation(operation).is_ok();

        let TurnEffects { sends, jobs, .. } = &result.output.effects;

        sends.iter().any(|send| !is_listed(&send.operation))
            || jobs.iter().any(|(_, job)| self.jobs.limits().get(&job.operation).is_none())
    }

    /// Adopts the worker's current operations.
    async fn refresh_health(&self, limit: Duration) -> Result<(), ServiceError> {
        let connections = self.link.pool.connections_opened();
        let response = self.link.probe(limit).await;

        self.adopt(response, connections).map_err(|error| not_executed(&error.to_string()))
    }

    async fn refresh_operations(&self, input: &TurnInput) -> Result<(), TurnError> {
        self.refresh_health(self.limits.timeout).await.map_err(|error| {
            if is_repeatable_call(input) { TurnError::Interrupted(error) } else { TurnError::Failed(error) }
        })
    }

    /// `None` if the reply is only a body.
    fn passthrough_for(&self, event: &TurnEvent) -> Option<&Passthrough> {
        let has_head = self.passthrough.has_response_head() && matches!(event, TurnEvent::Call(..));

        has_head.then_some(&self.passthrough)
    }

    /// Exchanges the turn for a response of any status, and records whether the worker has survived it.
    async fn send_turn(
        &self,
        input: &TurnInput,
        mut trial: Trial<'_>,
        path: &str,
        body: &Bytes,
        patience: Duration,
    ) -> Result<Response<Bytes>, TurnError> {
        let request = self.request(path, body)?;
        let _permit = self.link.acquire_permit(patience).await?;
        self.check_ready(input)?;

        let instance = self.link.instance();
        let is_message = matches!(input.event, TurnEvent::Message(_));
        let if_unhealthy = if is_message { self.link.evidence_of_ill_health() } else { Evidence::Survived };
        trial.send_to(Arc::clone(&instance));

        match self.link.exchange_repeatable(&instance, request, RESPONSE_MAX_BYTES, &[], Some(&mut trial)).await {
            Ok(response) => {
                let checked = self.check_not_stopping(input, &response).await;
                trial.end(if checked.is_ok() { Evidence::Survived } else { if_unhealthy });

                checked?;

                if is_message {
                    self.refresh_message_form(&response).await.map_err(TurnError::Failed)?;
                }

                Ok(response)
            }
            Err(error) => {
                let (evidence, error) = self.judge_failure(input, &trial, &error);
                trial.end(evidence);
                Err(error)
            }
        }
    }

    fn judge_failure(&self, input: &TurnInput, trial: &Trial<'_>, error: &ExchangeError) -> (Evidence, TurnError) {
        let ExchangeError { reason, kind } = error;

        match kind {
            ExchangeErrorKind::NotSent => (Evidence::None, TurnError::NotStarted(not_executed(reason))),
            ExchangeErrorKind::TooLarge => {
                let error = ServiceError::nothing_changed(ErrorCode::TooLarge, reason);
                (Evidence::Survived, TurnError::Invalid(error))
            }
            // As after a timeout, the ring does not repeat a call beside a handler that may still be running. The turn
            // is no suspect, because one that blocks the worker times out before that counts as down.
            ExchangeErrorKind::Abandoned if self.failure().is_some() => {
                (Evidence::None, TurnError::Failed(not_executed(reason)))
            }
            _ => {
                tracing::warn!(key = ?input.key, reason, "the worker failed during a turn");
                judge_broken_turn(input, trial, *kind == ExchangeErrorKind::BadResponse, reason)
            }
        }
    }

    fn request(&self, path: &str, body: &Bytes) -> Result<Request<Full<Bytes>>, ServiceError> {
        let request = self.link.post(path).header(CONTENT_TYPE, JSON_TYPE).header(CONTENT_LENGTH, body.len());

        request.body(Full::new(body.clone())).map_err(ServiceError::internal)
    }
}

/// While the worker stays healthy, a broken connection counts as a crash only for work that has had a new victim.
fn judge_broken_turn(input: &TurnInput, trial: &Trial<'_>, is_healthy: bool, reason: &str) -> (Evidence, TurnError) {
    let is_message = matches!(input.event, TurnEvent::Message(_));
    let broke_alone = is_healthy && trial.broke_alone();
    let is_harmless = is_healthy && !trial.take_victim();

    if is_harmless && (broke_alone || trial.is_isolated()) {
        return (Evidence::FailedAlone, own_failure(input, reason));
    }

    // The usual cause is a deploy. After a crash, all calls are repeated together, which says nothing new.
    if !broke_alone && is_repeatable_call(input) && input.attempt == 1 && !trial.is_suspect() {
        return (Evidence::None, TurnError::Interrupted(not_executed(reason)));
    }

    // Only isolation can show whether the failure of a message should count towards its dead letter.
    let evidence = if is_harmless && !is_message { Evidence::None } else { Evidence::Crashed };
    (evidence, TurnError::Failed(not_executed(reason)))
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
        TurnEvent::Call(..) | TurnEvent::Timer(_) | TurnEvent::Send(..) | TurnEvent::JobResult(_) => {
            not_executed(reason)
        }
    })
}

#[async_trait]
impl RawHandler for StatefulWorker {
    async fn run(&self, input: TurnInput) -> Result<TurnOutput, TurnError> {
        let limit = self.limits.timeout.saturating_sub(TIMEOUT_MARGIN);

        if let TurnEvent::Message(messages) = &input.event {
            let output = match self.batcher.as_ref().filter(|batcher| batcher.is_enabled()) {
                Some(batcher) => self.run_in_batch(batcher, &input, messages.first(), limit).await,
                None => {
                    timeout(limit, self.run_turn(&input, limit / 2)).await.map_err(|_| self.judge_timeout(&input))?
                }
            };

            return self.check_message_form(messages).and(output);
        }

        let remaining = match &input.event {
            TurnEvent::Call(request, _) => request.remaining.min(limit),
            TurnEvent::Timer(_) | TurnEvent::Send(..) | TurnEvent::JobResult(_) | TurnEvent::Message(_) => limit,
        };

        let is_background = matches!(input.event, TurnEvent::Timer(_) | TurnEvent::Send(..) | TurnEvent::JobResult(_));
        let background = is_background.then(|| (self.background_window.enter(), BootClock.now()));

        // Half of the caller's time is left for the worker.
        let output = timeout(limit, self.run_turn(&input, remaining / 2)).await;
        let output = output.map_err(|_| self.judge_timeout(&input))??;

        if let Some((entry, started_at)) = background {
            entry.on_success(BootClock.now().since(started_at));
        }

        Ok(output)
    }

    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        self.jobs.run(&self.link, &job).await
    }

    fn job_limits(&self) -> Arc<JobLimits> {
        self.jobs.limits()
    }

    fn takes_jobs(&self) -> bool {
        self.jobs.is_accepting()
    }

    fn operations(&self) -> Vec<&'static str> {
        self.known_operations().names.clone()
    }

    fn check_operation(&self, operation: &str) -> Result<(), ServiceError> {
        let offered = &self.known_operations().names;
        if offered.contains(&operation) {
            return Ok(());
        }

        Err(ServiceError::unknown_operation(operation, offered))
    }

    fn is_internal(&self, operation: &str) -> bool {
        self.known_operations().offered.internal.iter().any(|name| name == operation)
    }

    fn is_read(&self, operation: &str) -> bool {
        self.known_operations().offered.reads.iter().any(|name| name == operation)
    }

    /// The sidecar wrote the start of the message, so the worker's body cannot imitate it.
    fn restore_facts(&self, rejection: &mut ServiceError) {
        rejection.facts.retry_after = Rejection::from_message(&rejection.message).retry_after();
    }

    fn messages_per_turn(&self) -> Option<usize> {
        self.known_operations().messages_per_turn
    }

    fn room_for_messages(&self, input: &TurnInput) -> Option<usize> {
        self.messages_per_turn().map(|_| room_for_messages(input))
    }

    fn unable_to_serve(&self) -> Option<String> {
        self.failure().clone()
    }

    fn on_repair(&self, key: &str) {
        self.link.suspects.end_holds(key);
    }

    fn background_concurrency(&self) -> usize {
        self.background_window.size()
    }
}
