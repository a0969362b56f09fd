//! The caller's side of RPC: finds a key's owner, sends it the request and retries when that is safe.
//!
//! A request that was definitely not executed is retried until the caller's deadline. A request without a response has
//! an unknown outcome: it is retried, with the same request ID, only if the caller declared that safe, and otherwise
//! fails as unknown. Start at `Router::call_owner`.
//!
//! - `call_state`, `attempt`, `retry`: the state of a call, one attempt and its outcome, and the retry policy.
//! - `remote`: an attempt on another node.
//! - `queued`: the first attempt on a busy connection.
//! - `batch`: several calls in one message.
//! - `replica_read`: reads served by replicas.
//! - `write_limit`, `pauses`: shorten the time of writes whose request has waited in a front end.
//! - `routed_call`: the builder with which applications make a call.

mod attempt;
mod batch;
mod call_state;
#[cfg(feature = "http")]
mod pauses;
mod queued;
mod remote;
mod replica_read;
mod retry;
mod routed_call;
#[cfg(test)]
mod tests;
mod write_limit;

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::RwLock;

use crate::health::HealthBoard;
use crate::rpc::routes::{LinkIo, RouteTable};
use crate::rpc::server::{Job, Refusal, RequestObserver, ResponseTarget, Server, Unobserved};
use crate::rpc::trace::trace_context;
use crate::rpc::wire::{Bus, CallError, CallOptions, Caller, OneCall, ReplicaReadReason, Reply, Resend};
use crate::service::{Form, JournalBuffer, Request, ServiceError, UNKNOWN};
use crate::types::{
    Backoff, Clock, Epoch, KeyHash, PartitionCount, PartitionId, Process, RandomSource, ReadFrom, RequestId, Striped,
    Time, lazy_timeout, may_write,
};

use attempt::{AttemptOutcome, EarlierAttempts, RemoteRequest, StartedAttempt, outcome_of_rejection, unknown_error};
use call_state::{CallState, UnreachableCount};
#[cfg(feature = "http")]
pub(crate) use pauses::Pauses;
pub(crate) use queued::{QueuedCall, RouterRef};
use remote::RemoteCaller;
use replica_read::ReplicaSources;
pub(crate) use replica_read::{InSyncLookup, LocalReplicaReader};
pub(crate) use retry::AttemptPath;
use retry::RetryState;
pub use routed_call::RoutedCall;
pub(crate) use write_limit::WriteLimit;

/// Initial retry backoff; doubles, with jitter, up to [`MAX_BACKOFF`]. A route change ends it early.
const INITIAL_BACKOFF: Duration = Duration::from_millis(4);
const MAX_BACKOFF: Duration = Duration::from_millis(200);
/// Unanswered attempts after which replicas may serve a read. They take nearly two seconds, by which time a merely busy
/// owner has responded.
const UNANSWERED_BEFORE_FALLBACK: u32 = 3;
/// How long a read on a suspended local owner waits for its followers' confirmation before falling back to a replica
/// read.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// Spawns the link probes.
    process: Process,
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
            process: Process::real(),
        }
    }

    pub(crate) fn with_observer(self, observer: Arc<dyn RequestObserver>) -> Self {
        Self { observer, ..self }
    }

    pub(crate) fn with_process(self, process: Process) -> Self {
        Self { process, ..self }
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
        self.server.iter().for_each(|stripe| stripe.write().clone_from(&server));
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
        self.server.local().read().clone()
    }

    /// `None` while the partition has no owner, or this process no connection.
    pub(crate) fn owner_path(&self, partition: PartitionId) -> Option<AttemptPath> {
        let route = self.parts.table.prepared_route(partition)?;
        let path = AttemptPath { epoch: route.route.epoch, connects: self.parts.bus.connects() };

        self.parts.bus.is_connected().then_some(path)
    }

    pub(crate) fn now(&self) -> Time {
        self.parts.clock.now()
    }

    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.parts.clock)
    }

    pub(crate) fn fork_random(&self) -> RandomSource {
        self.parts.chance.fork()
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

    /// Like [`Caller::call`], for a request whose response is late on purpose. In a bundle, that would suspend the
    /// bundling of all calls to its owner.
    pub(crate) async fn long_poll(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Reply, CallError> {
        let call = &mut self.begin(key, operation, payload, CallOptions { timeout, resend: Resend::Never });
        let mut attempt = self.start_attempt(call, call.started_at);

        if let StartedAttempt::Remote(remote) = &mut attempt
            && let RemoteRequest::Unsent(_, message) = &mut remote.request
        {
            remote.request = RemoteRequest::LongPoll(std::mem::take(message));
        }

        self.finish(call, attempt).await
    }

    pub(crate) fn generate_id(&self, now: Time) -> RequestId {
        RequestId::generate_at(&self.parts.chance, now)
    }

    /// Continues a call whose caller has made the first attempt itself, on this node at `started_at`.
    pub(crate) async fn resume_local(
        &self,
        started_at: Time,
        key: &[u8],
        operation: &str,
        payload: Bytes,
        options: CallOptions,
        failure: Refusal,
    ) -> Result<Reply, CallError> {
        let mut call = self.begin_at(started_at, Bytes::copy_from_slice(key), operation, payload, options);
        call.record_attempt(started_at, &self.resends);

        self.retry_loop(&mut call, Some(outcome_of_rejection(failure))).await
    }

    /// Creates the state of a call that starts now.
    fn begin<'a>(&self, key: Bytes, operation: &'a str, payload: Bytes, mut options: CallOptions) -> CallState<'a> {
        let now = self.now();
        if may_write(options.resend == Resend::Read, operation) {
            options.timeout = WriteLimit::remaining(now, options.timeout);
        }

        self.begin_at(now, key, operation, payload, options)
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
        let partition = self.partition(&key);
        let deadline = now + timeout;
        let retry = RetryState::new(resend, operation, || self.generate_id(now));
        let earlier_attempts = EarlierAttempts::default();
        let replica_fallback = false;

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
            StartedAttempt::Remote(attempt) => Box::pin(self.remote().call_remote(attempt, call)).await,
            StartedAttempt::Held(route) => Box::pin(self.remote().call_when_admitted(route, call)).await,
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
        let partition = call.partition;
        let timeout = call.timeout;
        let deadline = call.deadline;
        let mut changes = None;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut unanswered_attempts = 0;

        loop {
            let outcome = match first_outcome.take() {
                Some(outcome) => outcome,
                None => self.retry(call).await,
            };

            let (reason, delay) = match self.next_step(call, outcome, backoff.delay()) {
                RetryDecision::End(result) => return result,
                RetryDecision::Rejected(error) => return self.finish_rejected(call, error).await,
                RetryDecision::Retry(reason, delay) => (reason, delay),
            };

            unanswered_attempts += u32::from(delay.is_none());

            if call.replica_fallback
                && (unanswered_attempts >= UNANSWERED_BEFORE_FALLBACK || call.unreachable.is_owner_down())
            {
                let query = call.replica_query(ReplicaReadReason::Fallback);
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
                backoff.double();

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
            StartedAttempt::Remote(attempt) => self.remote().call_remote(attempt, call).await,
            StartedAttempt::Held(route) => self.remote().call_when_admitted(route, call).await,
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

        match route.link.try_admit(self.link_io(), now, call.demand(&route)) {
            Some(timing) => self
                .remote()
                .encode_attempt(call, route, now, timing)
                .map_or_else(|error| StartedAttempt::Ended(AttemptOutcome::Done(Err(error))), StartedAttempt::Remote),
            None => StartedAttempt::Held(route),
        }
    }

    fn remote(&self) -> RemoteCaller<'_> {
        RemoteCaller {
            io: self.link_io(),
            table: &self.parts.table,
            chance: &self.parts.chance,
            latencies: &self.replicas.latencies,
            resends: &self.resends,
        }
    }

    fn link_io(&self) -> LinkIo<'_> {
        LinkIo { bus: &self.parts.bus, clock: &self.parts.clock, process: &self.process }
    }

    fn time_left(&self, call: &CallState<'_>) -> Duration {
        call.deadline.since(self.parts.clock.now())
    }

    async fn call_local(&self, server: Arc<Server>, call: &mut CallState<'_>) -> AttemptOutcome {
        let now = self.parts.clock.now();
        let may_be_isolated = call.replica_fallback && server.is_suspended(call.partition);
        let max_wait = if may_be_isolated { CONFIRM_TIMEOUT } else { Duration::MAX };
        let remaining = call.deadline.since(now).min(max_wait);
        let dedup = call.record_attempt(now, &self.resends);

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
            Some(Ok(Err(Refusal::NotExecuted(reason))))
                if server.service().calls_per_key().is_some() && !server.is_here(call.partition) =>
            {
                AttemptOutcome::Moved(reason)
            }
            Some(Ok(Err(rejection))) => outcome_of_rejection(rejection),
            Some(Err(_)) => AttemptOutcome::Unknown("execution was interrupted".to_owned()),
            None => AttemptOutcome::Unknown("the service did not respond in time".to_owned()),
        }
    }

    /// Ends the call with a rejection, after waiting for any earlier attempt that may have been executed. A success
    /// from one of those wins.
    async fn finish_rejected(&self, call: &mut CallState<'_>, error: ServiceError) -> Result<Reply, CallError> {
        if let Some(timeout) = RetryState::earlier_response_timeout(&error) {
            call.deadline = call.deadline.min(self.now() + timeout);
        }

        let scope = retry::RejectionScope::of(&error);
        while call.retry.is_inconclusive(scope) {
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
        let partition = call.partition;
        let may_have_executed = call.retry.may_have_executed();
        let may_resend = call.retry.may_resend();

        match outcome {
            // A retry can be slightly larger than the first attempt: its head carries the time since that attempt
            // (`DedupHead::age_ms`) as a variable-length integer. `TooLarge` would claim "not executed", but the
            // earlier attempt did fit and may have been executed.
            AttemptOutcome::Done(Err(error @ CallError::TooLarge { .. })) if may_have_executed => {
                let cause = ServiceError::from(error).cause().to_owned();
                RetryDecision::End(Err(call.retry.timeout_error(partition, call.timeout, cause)))
            }
            AttemptOutcome::Done(result) => RetryDecision::End(result),
            AttemptOutcome::Retry(reason) => RetryDecision::Retry(reason, Some(backoff)),
            AttemptOutcome::Moved(reason) => RetryDecision::Retry(reason, None),
            // `Overloaded` would claim "not executed", which may be false for an earlier attempt, so keep trying.
            AttemptOutcome::Overloaded(reason) if may_have_executed => {
                RetryDecision::Retry(reason, Some(call.retry.unknown_backoff()))
            }
            AttemptOutcome::Overloaded(reason) => RetryDecision::End(Err(CallError::Overloaded { partition, reason })),
            AttemptOutcome::TooFewReplicas(error)
                if call.retry.waits_for_replicas(self.parts.clock.now(), call.timeout) =>
            {
                RetryDecision::Retry(error.cause().to_owned(), Some(backoff))
            }
            AttemptOutcome::Rejected(error) if error.code == UNKNOWN && may_resend => {
                call.retry.record_unanswered(error.cause().to_owned());
                RetryDecision::Retry(error.cause().to_owned(), Some(call.retry.unknown_backoff()))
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
