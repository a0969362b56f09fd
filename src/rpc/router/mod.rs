//! The caller's side of RPC: finds a key's owner, sends it the request and retries when that is safe.
//!
//! A request that was definitely not executed is retried until the caller's deadline. A request without a response has
//! an unknown outcome: it is retried, with the same request ID, only if the caller declared that safe, and otherwise
//! fails as unknown. Start at `Router::call_owner`.
//!
//! - `call_state`, `attempt`, `retry`: the state of a call, one attempt and its outcome, and the retry policy.
//! - `queued`: the first attempt on a busy connection.
//! - `batch`: several calls in one message.
//! - `replica_read`: reads served by replicas.
//! - `routed_call`: the builder with which applications make a call.

mod attempt;
mod batch;
mod call_state;
mod queued;
mod replica_read;
mod retry;
mod routed_call;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;

use crate::health::HealthBoard;
use crate::rpc::routes::RouteTable;
use crate::rpc::server::{Job, RequestObserver, ResponseTarget, Server, Unobserved};
use crate::rpc::trace::trace_context;
use crate::rpc::wire::envelope::EnvelopeError;
use crate::rpc::wire::subject::Intent;
use crate::rpc::wire::{Bus, BusError, CallError, CallOptions, Caller, Message, OneCall, Reply, RequestError, Resend};
use crate::service::{Form, JournalBuffer, Request, ServiceError, UNKNOWN};
use crate::types::{
    Clock, DedupInfo, Epoch, KeyHash, PartitionCount, PartitionId, RandomSource, ReadFrom, RequestId, Striped, Time,
    lazy_timeout,
};

use attempt::{
    AttemptOutcome, EarlierAttempts, RemoteAttempt, RemoteRequest, ResponseFuture, StartedAttempt, no_response,
    outcome_of_rejection, read_reply, unknown_error,
};
use call_state::{CallState, UnreachableCount};
pub(crate) use queued::{QueuedCall, RouterRef};
use replica_read::ReplicaSources;
pub(crate) use replica_read::{InSyncLookup, LocalReplicaReader};
pub(crate) use retry::error_cause;
use retry::{AttemptPath, RetryState};
pub use routed_call::RoutedCall;

/// Initial retry backoff; doubles, with jitter, up to [`MAX_BACKOFF`]. A route change ends it early.
const INITIAL_BACKOFF: Duration = Duration::from_millis(4);
const MAX_BACKOFF: Duration = Duration::from_millis(200);
/// Unanswered attempts after which replicas may serve a read. They take nearly two seconds, by which time a merely busy
/// owner has responded.
const UNANSWERED_BEFORE_FALLBACK: u32 = 3;
/// How long a read on a suspended local owner waits for its followers' confirmation before falling back to a replica
/// read.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a waiting attempt checks for a new owner or a reconnect.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The dependencies of a router.
pub struct RouterParts {
    /// Carries calls to remote owners.
    pub bus: Arc<dyn Bus>,
    /// The routing table.
    pub table: RouteTable,
    /// For deadlines.
    pub clock: Arc<dyn Clock>,
    /// Random number generator, for jitter, request IDs and the choice of a replica.
    pub chance: RandomSource,
    /// Hashes keys to partitions.
    pub key_hash: KeyHash,
    /// The number of partitions.
    pub partitions: PartitionCount,
}

/// Routes calls to owners.
pub struct Router {
    parts: RouterParts,
    /// This process's server, if it is a node. Calls to local partitions bypass the network.
    server: Striped<RwLock<Option<Arc<Server>>>>,
    resends: AtomicU64,
    replicas: ReplicaSources,
    health: HealthBoard,
    journal: OnceLock<Arc<JournalBuffer>>,
    /// Counts the calls that reach no owner, even while the node has no server.
    observer: Arc<dyn RequestObserver>,
}

/// The result of waiting for a response to any attempt of a call.
enum AttemptWait {
    /// The result of the current attempt.
    Current(Result<Message, RequestError>),
    /// An earlier attempt succeeded.
    Earlier(Reply),
    /// The current attempt has joined the earlier ones, and the call should be retried.
    NoResponse,
}

/// The step that follows an attempt.
enum RetryDecision {
    End(Result<Reply, CallError>),
    /// End with this rejection, unless an earlier attempt turns out to have succeeded.
    Rejected(ServiceError),
    /// Retry for the given reason, after this backoff. `None` means immediately: the attempt has already waited in vain
    /// for a response.
    Retry(String, Option<Duration>),
}

impl Router {
    /// Creates a router.
    pub fn new(parts: RouterParts) -> Self {
        Self {
            parts,
            server: Striped::default(),
            resends: AtomicU64::new(0),
            replicas: ReplicaSources::default(),
            health: HealthBoard::default(),
            journal: OnceLock::new(),
            observer: Arc::new(Unobserved),
        }
    }

    pub(crate) fn with_observer(self, observer: Arc<dyn RequestObserver>) -> Self {
        Self { observer, ..self }
    }

    /// The health of the nodes, if this process receives their reports.
    pub(crate) fn health(&self) -> &HealthBoard {
        &self.health
    }

    /// Sets the journal buffer in which calls that reach no owner are recorded.
    pub(crate) fn set_journal_buffer(&self, journal: Arc<JournalBuffer>) {
        let _ = self.journal.set(journal);
    }

    /// The buffer of the ring's journal, if this process records events.
    pub(crate) fn journal_buffer(&self) -> Option<&JournalBuffer> {
        self.journal.get().map(Arc::as_ref)
    }

    /// Sets the server that directly receives requests for locally owned partitions.
    pub fn set_server(&self, server: Option<Arc<Server>>) {
        self.server
            .iter()
            .for_each(|stripe| stripe.write().unwrap_or_else(PoisonError::into_inner).clone_from(&server));
    }

    /// The partition of a key.
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.parts.key_hash.partition(key, self.parts.partitions)
    }

    /// The routing table.
    pub fn table(&self) -> &RouteTable {
        &self.parts.table
    }

    /// Whether this process currently serves the partition, according to local state only.
    pub fn serves(&self, partition: PartitionId) -> bool {
        self.server().is_some_and(|server| server.is_serving(partition))
    }

    /// Number of retries sent after an attempt with an unknown outcome.
    pub fn resends(&self) -> u64 {
        self.resends.load(Ordering::Relaxed)
    }

    /// This process's server, if it is a node.
    pub(crate) fn server(&self) -> Option<Arc<Server>> {
        self.server.local().read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn now(&self) -> Time {
        self.parts.clock.now()
    }

    /// [`Caller::call_with`] without the boxed future, for callers that are already boxed.
    pub(crate) async fn call_owner(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: CallOptions,
    ) -> Result<Reply, CallError> {
        if let Some(mut call) = RouterRef::Borrowed(self).queue_encoded(&key, operation, options, &payload) {
            return match poll_fn(|context| call.poll_success(context)).await {
                Some(reply) => Ok(reply),
                None => Ok(Box::pin(call.resume(key, operation, payload, ReadFrom::Owner)).await?.0),
            };
        }
        let call = &mut self.begin(key, operation, payload, options);
        let attempt = self.start_attempt(call, call.started_at);
        self.finish(call, attempt).await
    }

    /// Creates the state of a call that starts now.
    fn begin<'a>(&self, key: Bytes, operation: &'a str, payload: Bytes, options: CallOptions) -> CallState<'a> {
        self.begin_at(self.now(), key, operation, payload, options)
    }

    fn begin_at<'a>(
        &self,
        now: Time,
        key: Bytes,
        operation: &'a str,
        payload: Bytes,
        options: CallOptions,
    ) -> CallState<'a> {
        let CallOptions { timeout, resend } = options;
        let (partition, deadline) = (self.partition(&key), now + timeout);
        let retry = RetryState::new(resend, || RequestId::generate_at(&self.parts.chance, now));
        let (earlier_attempts, replica_fallback) = (EarlierAttempts::default(), false);
        CallState {
            partition,
            key,
            operation,
            payload,
            started_at: now,
            timeout,
            deadline,
            retry,
            earlier_attempts,
            replica_fallback,
            staleness: None,
            unreachable: UnreachableCount::NONE,
        }
    }

    /// Completes the call's first attempt, and retries until the call has a result.
    ///
    /// The steps are boxed, so that they do not enlarge every call's future.
    async fn finish(&self, call: &mut CallState<'_>, attempt: StartedAttempt) -> Result<Reply, CallError> {
        let outcome = match attempt {
            StartedAttempt::Ended(outcome) => outcome,
            StartedAttempt::Local(server) => Box::pin(self.call_local(server, call)).await,
            StartedAttempt::Remote(attempt) => Box::pin(self.call_remote(attempt, call)).await,
        };
        match outcome {
            AttemptOutcome::Done(Ok(reply)) => Ok(reply),
            outcome => Box::pin(self.retry_loop(call, Some(outcome))).await,
        }
    }

    async fn retry_loop(
        &self,
        call: &mut CallState<'_>,
        mut first_outcome: Option<AttemptOutcome>,
    ) -> Result<Reply, CallError> {
        let (partition, timeout, deadline) = (call.partition, call.timeout, call.deadline);
        let mut changes = None;
        let (mut backoff, mut unanswered_attempts) = (INITIAL_BACKOFF, 0);
        loop {
            let outcome = match first_outcome.take() {
                Some(outcome) => outcome,
                None => self.retry(call).await,
            };
            let (reason, delay) = match self.next_step(call, outcome, backoff) {
                RetryDecision::End(result) => return result,
                RetryDecision::Rejected(error) => return self.finish_rejected(call, error).await,
                RetryDecision::Retry(reason, delay) => (reason, delay),
            };
            unanswered_attempts += u32::from(delay.is_none());
            if call.replica_fallback
                && (unanswered_attempts >= UNANSWERED_BEFORE_FALLBACK || call.unreachable.is_owner_down())
            {
                let query = call.replica_query();
                if let Some((reply, staleness)) = self.query_replicas(&query).await {
                    // Prefer the owner's response if it has arrived meanwhile.
                    let owner_reply = call
                        .earlier_attempts
                        .next()
                        .now_or_never()
                        .flatten()
                        .and_then(|response| call.resolve_earlier(response));
                    call.staleness = owner_reply.is_none().then_some(staleness);
                    return Ok(owner_reply.unwrap_or(reply));
                }
            }
            let now = self.parts.clock.now();
            if let Some(loss_reason) = self.parts.table.loss_reason(partition, now, deadline) {
                let waited = timeout.saturating_sub(deadline.since(now));
                return Err(self.give_up(call, waited, loss_reason));
            }
            let remaining = self.time_left(call);
            if remaining <= INITIAL_BACKOFF {
                return Err(self.give_up(call, timeout, reason));
            }
            let changes = changes.get_or_insert_with(|| self.parts.table.subscribe());
            if let Some(delay) = delay {
                let jittered = self.parts.chance.jittered(delay);
                // A route change triggers an immediate retry; this sleep bounds their rate.
                tokio::time::sleep(INITIAL_BACKOFF / 4).await;
                let _ = tokio::time::timeout(jittered.min(remaining), changes.changed()).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
                // An attempt without time for its response would turn "not executed" into "unknown".
                if self.time_left(call) <= INITIAL_BACKOFF {
                    return Err(self.give_up(call, timeout, reason));
                }
            }
            changes.mark_unchanged();
        }
    }

    /// Builds the error for a call that cannot complete by its deadline, and records it in the journal and the metrics.
    fn give_up(&self, call: &mut CallState<'_>, waited: Duration, reason: String) -> CallError {
        let error = call.retry.timeout_error(call.partition, waited, reason);
        if let Some(journal) = self.journal_buffer() {
            journal.record_rejection(call.operation, call.partition, error.code(), &error);
        }
        self.observer.answered(call.operation, error.code(), waited);
        error
    }

    /// Makes another attempt, unless an earlier one has succeeded meanwhile.
    async fn retry(&self, call: &mut CallState<'_>) -> AttemptOutcome {
        while let Some(Some(response)) = call.earlier_attempts.next().now_or_never() {
            if let Some(reply) = call.resolve_earlier(response) {
                return AttemptOutcome::Done(Ok(reply));
            }
        }
        match self.start_attempt(call, self.now()) {
            StartedAttempt::Ended(outcome) => outcome,
            StartedAttempt::Local(server) => self.call_local(server, call).await,
            StartedAttempt::Remote(attempt) => self.call_remote(attempt, call).await,
        }
    }

    /// Finds the owner. For a remote one, encodes the request.
    fn start_attempt(&self, call: &mut CallState<'_>, now: Time) -> StartedAttempt {
        if let Some(server) = self.server().filter(|server| server.is_here(call.partition)) {
            return StartedAttempt::Local(server);
        }
        let Some(route) = self.parts.table.prepared_route(call.partition) else {
            call.record_unreachable(Epoch::ZERO);
            return StartedAttempt::Ended(AttemptOutcome::Retry("the partition has no owner".to_owned()));
        };
        let (epoch, dedup) = (route.route.epoch, self.record_attempt(call, now));
        let message = match call.seal(epoch, now, dedup, trace_context().as_deref()) {
            Ok(message) => message,
            Err(error) => {
                return StartedAttempt::Ended(AttemptOutcome::Done(Err(match error {
                    EnvelopeError::HeadTooLarge(size) => CallError::TooLarge { size, limit: usize::from(u16::MAX) },
                    error => unknown_error(call.partition, error.to_string()),
                })));
            }
        };
        let path = AttemptPath { epoch, connects: self.parts.bus.connects() };
        let intent = if dedup.is_some_and(|dedup| dedup.again) { Intent::Again } else { Intent::Call };
        let request = RemoteRequest::Unsent(intent, message);
        let response_timeout = call.retry.response_timeout(path);
        StartedAttempt::Remote(RemoteAttempt { route, path, sent_at: now, response_timeout, request })
    }

    fn time_left(&self, call: &CallState<'_>) -> Duration {
        call.deadline.since(self.parts.clock.now())
    }

    async fn call_local(&self, server: Arc<Server>, call: &mut CallState<'_>) -> AttemptOutcome {
        let now = self.parts.clock.now();
        let may_be_isolated = call.replica_fallback && server.is_suspended(call.partition);
        let max_wait = if may_be_isolated { CONFIRM_TIMEOUT } else { Duration::MAX };
        let (remaining, dedup) = (call.deadline.since(now).min(max_wait), self.record_attempt(call, now));
        let job = Job {
            partition: call.partition,
            epoch: Epoch::ZERO,
            hops: 0,
            request: Request {
                operation: call.operation.to_owned(),
                key: call.key.clone(),
                payload: call.payload.clone(),
                form: Form::Native,
                remaining,
                once: dedup,
            },
            trace: trace_context(),
            deadline: now + remaining,
            // `submit` replaces this with its own channel.
            answer: ResponseTarget::Nobody,
        };
        let response = server.submit(job).await;
        // The margin lets the server's own, more specific, timeout error arrive first.
        let response = lazy_timeout(remaining + MAX_BACKOFF, response).await;
        if may_be_isolated && !matches!(response, Some(Ok(Ok(_)))) {
            call.unreachable = UnreachableCount::OWNER_DOWN;
        }
        match response {
            Some(Ok(Ok(reply))) => AttemptOutcome::Done(Ok(reply)),
            Some(Ok(Err(rejection))) => outcome_of_rejection(rejection),
            Some(Err(_)) => AttemptOutcome::Unknown("execution was interrupted".to_owned()),
            None => AttemptOutcome::Unknown("the service did not respond in time".to_owned()),
        }
    }

    /// Records an attempt and counts it if it is a retry. Returns its deduplication data.
    fn record_attempt(&self, call: &mut CallState<'_>, now: Time) -> Option<DedupInfo> {
        if call.retry.may_have_executed() {
            self.resends.fetch_add(1, Ordering::Relaxed);
        }
        call.retry.record_attempt(now)
    }

    async fn call_remote(&self, attempt: RemoteAttempt, call: &mut CallState<'_>) -> AttemptOutcome {
        let RemoteAttempt { route: prepared, path, sent_at, response_timeout, request } = attempt;
        let (route, remaining) = (&prepared.route, call.deadline.since(sent_at));
        // Jitter yields half to all of its argument, so 4/3 centres the result on the nominal timeout.
        let response_timeout = response_timeout
            .map_or(remaining, |response_timeout| self.parts.chance.jittered(response_timeout * 4 / 3).min(remaining));
        let in_flight = match request {
            RemoteRequest::Queued(request) => {
                request.into_response(prepared.call_subject.clone(), self.now().since(sent_at), remaining)
            }
            RemoteRequest::Unsent(intent, message) => {
                let (bus, subject) = (Arc::clone(&self.parts.bus), intent.at(&route.subject));
                async move { bus.request(&subject, Vec::new(), message.into(), remaining).await }.boxed()
            }
        };
        let response = match self.await_response(in_flight, path, sent_at, response_timeout, call).await {
            AttemptWait::Current(response) => response,
            AttemptWait::Earlier(reply) => return AttemptOutcome::Done(Ok(reply)),
            AttemptWait::NoResponse => return no_response(format!("owner {} did not respond", route.owner)),
        };
        match response {
            Ok(message) => {
                self.replicas.latencies.record(&route.owner, sent_at, self.now());
                read_reply(call.partition, &message.payload)
            }
            Err(RequestError::NoResponders(_)) => {
                call.record_unreachable(route.epoch);
                AttemptOutcome::Retry(format!("owner {} is not reachable", route.owner))
            }
            Err(RequestError::NotSent(BusError::TooLarge { size, limit })) => {
                AttemptOutcome::Done(Err(CallError::TooLarge { size, limit }))
            }
            Err(RequestError::NotSent(error)) => {
                // Without a connection the owner counts as unreachable.
                call.record_unreachable(route.epoch);
                AttemptOutcome::Retry(error.to_string())
            }
            Err(RequestError::Timeout(..)) => no_response(format!("owner {} did not respond in time", route.owner)),
        }
    }

    /// Waits for a response to this or an earlier attempt. Returns `AttemptWait::NoResponse` once a retry is better:
    /// `response_timeout` has passed since `sent_at`, the owner has changed, or a reconnect has lost the request.
    async fn await_response(
        &self,
        mut in_flight: ResponseFuture,
        path: AttemptPath,
        sent_at: Time,
        response_timeout: Duration,
        call: &mut CallState<'_>,
    ) -> AttemptWait {
        if !call.retry.may_resend() {
            return AttemptWait::Current(in_flight.await);
        }
        let (retry_at, mut waiting_since) = (sent_at + response_timeout, Some(sent_at));
        loop {
            let now = self.parts.clock.now();
            let check_at = waiting_since.take().unwrap_or(now) + POLL_INTERVAL;
            let earlier_attempts = &mut call.earlier_attempts;
            let response = async {
                tokio::select! {
                    biased;
                    response = &mut in_flight => Ok(response),
                    Some(response) = earlier_attempts.next() => Err(response),
                }
            };
            match tokio::time::timeout(retry_at.min(check_at).since(now), response).await {
                Ok(Ok(response)) => return AttemptWait::Current(response),
                Ok(Err(earlier_response)) => match call.resolve_earlier(earlier_response) {
                    Some(reply) => return AttemptWait::Earlier(reply),
                    // The current attempt is still in flight.
                    None => continue,
                },
                Err(_) => {}
            }
            let epoch = self.parts.table.route(call.partition).map(|route| route.epoch);
            let owner_changed = epoch.is_some_and(|epoch| epoch != path.epoch);
            if retry_at <= check_at || owner_changed || self.parts.bus.connects() != path.connects {
                call.earlier_attempts.push(in_flight);
                return AttemptWait::NoResponse;
            }
        }
    }

    /// Ends the call with a rejection, after waiting for any earlier attempt that may have been executed. A success
    /// from one of those wins.
    async fn finish_rejected(&self, call: &mut CallState<'_>, error: ServiceError) -> Result<Reply, CallError> {
        if let Some(timeout) = RetryState::earlier_response_timeout(&error) {
            call.deadline = call.deadline.min(self.now() + timeout);
        }
        while call.retry.is_inconclusive(&error) {
            match tokio::time::timeout(self.time_left(call), call.earlier_attempts.next()).await {
                Ok(Some(response)) => match call.resolve_earlier(response) {
                    Some(reply) => return Ok(reply),
                    None => continue,
                },
                Ok(None) | Err(_) => break,
            }
        }
        Err(call.retry.rejection_error(call.partition, error))
    }

    /// Decides what follows an attempt.
    fn next_step(&self, call: &mut CallState<'_>, outcome: AttemptOutcome, backoff: Duration) -> RetryDecision {
        let (partition, may_have_executed, may_resend) =
            (call.partition, call.retry.may_have_executed(), call.retry.may_resend());
        // The caller cannot repeat this call in an older form itself: a new call would not be a retry of this one.
        if may_have_executed
            && let AttemptOutcome::Rejected(error) = &outcome
            && let Some(payload) =
                self.server().and_then(|server| server.service().payload_for_older_owner(&call.payload, error))
        {
            call.payload = payload;
            return RetryDecision::Retry(error.message.clone(), Some(backoff));
        }
        match outcome {
            // A retry can be slightly larger than the first attempt: its head carries the time since that attempt
            // (`DedupHead::age_ms`) as a variable-length integer. `TooLarge` would claim "not executed", but the
            // earlier attempt did fit and may have been executed.
            AttemptOutcome::Done(Err(error @ CallError::TooLarge { .. })) if may_have_executed => {
                RetryDecision::End(Err(call.retry.timeout_error(partition, call.timeout, error.to_string())))
            }
            AttemptOutcome::Done(result) => RetryDecision::End(result),
            AttemptOutcome::Retry(reason) => RetryDecision::Retry(reason, Some(backoff)),
            // `Overloaded` would claim "not executed", which may be false for an earlier attempt, so keep trying.
            AttemptOutcome::Overloaded(reason) if may_have_executed => {
                RetryDecision::Retry(reason, Some(call.retry.unknown_backoff()))
            }
            AttemptOutcome::Overloaded(reason) => RetryDecision::End(Err(CallError::Overloaded { partition, reason })),
            AttemptOutcome::TooFewReplicas(error)
                if call.retry.waits_for_replicas(self.parts.clock.now(), call.timeout) =>
            {
                RetryDecision::Retry(error.message, Some(backoff))
            }
            AttemptOutcome::Rejected(ServiceError { code, message }) if code == UNKNOWN && may_resend => {
                call.retry.record_unanswered(message.clone());
                RetryDecision::Retry(message, Some(call.retry.unknown_backoff()))
            }
            AttemptOutcome::TooFewReplicas(error) | AttemptOutcome::Rejected(error) => RetryDecision::Rejected(error),
            AttemptOutcome::NoResponse(reason) if !may_resend => {
                self.observer.answered(call.operation, UNKNOWN, call.timeout.saturating_sub(self.time_left(call)));
                RetryDecision::End(Err(unknown_error(partition, reason)))
            }
            AttemptOutcome::Unknown(reason) if !may_resend => RetryDecision::End(Err(unknown_error(partition, reason))),
            AttemptOutcome::Unknown(reason) => {
                call.retry.record_unanswered(reason.clone());
                RetryDecision::Retry(reason, Some(call.retry.unknown_backoff()))
            }
            AttemptOutcome::NoResponse(reason) => {
                call.retry.record_unanswered(reason.clone());
                RetryDecision::Retry(reason, None)
            }
        }
    }
}

#[async_trait]
impl Caller for Router {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.call_with(key, operation, payload, CallOptions { timeout, resend: Resend::Never }).await
    }

    async fn call_with(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: CallOptions,
    ) -> Result<Reply, CallError> {
        self.call_owner(key, operation, payload, options).await
    }

    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        (from, timeout): (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        self.read(key, operation, payload, from, timeout).await
    }

    fn partitions(&self) -> Option<PartitionCount> {
        Some(self.parts.partitions)
    }

    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        Some(self.partition(key))
    }

    fn owns(&self, partition: PartitionId) -> bool {
        self.server().is_some_and(|server| server.is_here(partition))
    }

    fn local_router(&self) -> Option<&dyn std::any::Any> {
        Some(self)
    }

    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        self.call_all(&calls, timeout).await
    }

    async fn call_many_within(
        &self,
        calls: &[OneCall],
        timeout: Duration,
        max_bytes: usize,
    ) -> Vec<Option<Result<Reply, CallError>>> {
        self.call_batch(calls, timeout, max_bytes).await
    }
}
