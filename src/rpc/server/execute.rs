//! Takes an admitted request through the service to its response. `execution` has the ownership rules.
//!
//! The service is first offered the request as a synchronous call. If its response must wait, it does so in `waiting`.
//! A request that the service declines is executed as a future, and gets a task if it must wait. Both end in
//! `Server::conclude`, unless the response can be queued at once.
//!
//! A request may wait for a dependency of the service, such as a backing database, before execution or before its
//! response. It does not count as running meanwhile, so it does not delay a handoff of its partition.

mod cutoff;

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};

use self::cutoff::Cutoff;
use super::confirm::{Confirmation, premature_confirmation, unconfirmed_error};
use super::deferral::{self, DEFERRAL_TIME_MIN};
use super::delay::CallDelay;
use super::execution::{BorrowedExecution, Execution, KeyPermit, LogWait, RoutedRequest, finished_within, panic_error};
use super::job::{Job, charge_waiting, waiting_bytes};
use super::operations::{check_own, retryable_if_offered};
use super::owner_span::OwnerSpan;
use super::resends::SharedAttempt;
use super::response::{LARGE_ROUTED_RESPONSE_BYTES, Refusal, ResponseTarget, respond_plain};
use super::waiting::drive_responses;
use super::wind_down::track_call;
use super::{PartitionMode, Server};
use crate::connect::BundledReply;
use crate::rpc::trace::with_trace_context;
use crate::rpc::wire::envelope::{BorrowedCallHead, begin_ok_reply};
use crate::rpc::wire::{DEADLINE_PASSED, Message};
use crate::service::{ExecutedNow, Form, Grant, Preparation, Request, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId, Time, lazy_timeout};

/// Maximum margin by which a request times out before its caller does.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);
/// A larger response buffer is not reused.
const SCRATCH_MAX_BYTES: usize = 16 * 1024;

/// Buffers that a task reuses from one call to the next.
#[derive(Default)]
pub(crate) struct CallScratch {
    operation: String,
    response: Vec<u8>,
    /// The end of the previous call, which is the start of the next.
    now: Option<Time>,
}

impl CallScratch {
    /// Call this before the task waits.
    pub(crate) fn pause(&mut self) {
        self.now = None;

        if self.response.capacity() > SCRATCH_MAX_BYTES {
            self.response = Vec::new();
        }
    }

    /// Takes the response from `start` on. A short one is copied, so that it does not hold a long buffer.
    fn take_response(&mut self, start: usize) -> Bytes {
        if self.response.len() < self.response.capacity() / 2 {
            return Bytes::copy_from_slice(&self.response[start..]);
        }

        Bytes::from(std::mem::take(&mut self.response)).slice(start..)
    }
}

/// The state of a request after the service's synchronous call.
enum FirstStep {
    Finished(Result<(), ServiceError>),
    Waiting(Preparation),
    Panicked,
}

impl FirstStep {
    fn is_waiting(&self) -> bool {
        matches!(self, Self::Waiting(_))
    }
}

/// The service's result and the dependency that the response must wait for, or the reason why there is no result.
type ServiceOutcome = Result<(Result<Bytes, ServiceError>, Option<Preparation>), Refusal>;

/// An executed request that has yet to get its response.
struct PendingResponse {
    execution: Execution,
    span: OwnerSpan,
    operation: String,
    target: ResponseTarget,
    /// `Some` if resends may be waiting for the same outcome.
    shared: Option<Box<SharedAttempt>>,
    started: Time,
    deadline: Time,
}

impl Server {
    /// Executes a first attempt that arrived in a bundle, from the buffer `message`. Returns false, having changed
    /// nothing, unless the partition is served here and the service executes the call synchronously. The caller must
    /// then pass it to [`Server::dispatch`]. `queued_at` is set if the call has waited in a lane.
    pub(crate) fn try_call(
        self: &Arc<Self>,
        message: &Bytes,
        head: &BorrowedCallHead<'_>,
        payload: &[u8],
        reply: BundledReply<'_>,
        queued_at: Option<Time>,
        scratch: &mut CallScratch,
    ) -> bool {
        let started = scratch.now.take().unwrap_or_else(|| self.parts.clock.now());
        let waited = head.sent_at.or(queued_at).map(|since| started.since(since));
        let remaining = Duration::from_millis(head.remaining_ms.into());

        if head.plain || self.calls_per_key.is_some() || remaining <= waited.unwrap_or_default() {
            return false;
        }

        let bytes = Some(waiting_bytes(payload));
        let routed = RoutedRequest { epoch: head.epoch, operation: head.operation, waiting_bytes: bytes };
        let Some(execution) = Execution::admit_in_order(self, head.partition, Some(routed)) else { return false };

        let grant = execution.grant();
        let mut request = Request {
            operation: std::mem::take(&mut scratch.operation),
            key: message.slice_ref(head.key),
            payload: message.slice_ref(payload),
            form: Form::Native,
            remaining,
            once: head.once.map(|dedup| dedup.arrived(started, false)),
        };

        if let Some(waited) = waited {
            let is_at_owner = head.epoch == grant.epoch();
            CallDelay { waited, hops: head.hops, is_batched: false, is_at_owner }.apply(&mut request);
        }

        request.operation.clear();
        request.operation.push_str(head.operation);
        begin_ok_reply(&mut scratch.response, &self.parts.me.node, grant.epoch());

        let head_bytes = scratch.response.len();
        let span = OwnerSpan::begin(head.trace, head.operation, grant);
        let step = self.execute_now(grant, &request, &span, &mut scratch.response);
        scratch.operation = request.operation;
        let Some(step) = step else { return false };

        let now = self.parts.clock.now();
        let is_small = scratch.response.len() < LARGE_ROUTED_RESPONSE_BYTES;
        let logged = if step.is_waiting() { None } else { execution.logged() };

        if matches!(step, FirstStep::Finished(Ok(()))) && is_small && logged.is_none() && execution.is_owner_at(now) {
            self.respond_in_bundle(execution, routed, reply, started, now, scratch);
            return true;
        }

        let pending = PendingResponse {
            execution: execution.into_owned(),
            span,
            operation: head.operation.to_owned(),
            target: ResponseTarget::Native(reply.subject()),
            shared: None,
            started,
            deadline: started + request.remaining,
        };
        self.respond_after_step(pending, step, logged, scratch.take_response(head_bytes), bytes);

        true
    }

    /// Backdates a job that was built as if it had just arrived, if it has been in transit since an earlier time.
    pub(crate) fn count_delay(&self, job: &mut Job, since: Option<Time>, is_batched: bool) {
        let Some(since) = since else { return };

        let waited = job.deadline.since(since + job.request.remaining);
        let is_at_owner = self
            .slot(job.partition)
            .is_some_and(|slot| matches!(&slot.mode, PartitionMode::Serving(grant) if grant.epoch() == job.epoch));

        CallDelay { waited, hops: job.hops, is_batched, is_at_owner }.apply(&mut job.request);
        job.deadline = job.deadline - waited;
    }

    /// Sends the confirmed response in `scratch`, and ends the execution.
    #[inline]
    fn respond_in_bundle(
        self: &Arc<Self>,
        execution: BorrowedExecution<'_>,
        request: RoutedRequest<'_>,
        reply: BundledReply<'_>,
        started: Time,
        now: Time,
        scratch: &mut CallScratch,
    ) {
        self.parts.observer.answered(request.operation, "ok", now.since(started));

        if self.parts.bus.queue_bundled_response(reply.inbox, reply.token, &scratch.response) {
            scratch.now = Some(now);
            return;
        }

        let partition = execution.grant().partition;
        let execution = execution.into_owned();
        let bus = Arc::clone(&self.parts.bus);
        let message = Message { subject: reply.subject(), payload: scratch.take_response(0), ..Message::default() };

        let send = async move {
            if let Err(error) = bus.reply(message).await {
                tracing::debug!(%partition, %error, "failed to send a response");
            }

            drop(execution);
        };

        self.poll_or_queue(partition, send.boxed(), request.waiting_bytes);
    }

    /// Offers the request to the service as a synchronous call. `None` if the service declines.
    #[inline]
    fn execute_now(
        &self,
        grant: &Grant,
        request: &Request,
        span: &OwnerSpan,
        response: &mut Vec<u8>,
    ) -> Option<FirstStep> {
        // A test that disables this rule needs `premature_confirmation`, which `execute` calls.
        if !guard::holds(Guard::ConfirmAfterExecution) {
            return None;
        }

        let execute = || {
            let hooks = self.parts.service.builtin_hooks().fast_path?;

            Some(match hooks.execute_now(grant, request, response)? {
                ExecutedNow::Finished(result) => FirstStep::Finished(result),
                // The replicas usually have the write that a read depends on.
                ExecutedNow::Waiting(mut wait) => match (&mut wait).now_or_never() {
                    Some(result) => FirstStep::Finished(result),
                    None => FirstStep::Waiting(span.attach(wait)),
                },
            })
        };

        catch_unwind(AssertUnwindSafe(|| span.enter(execute))).unwrap_or(Some(FirstStep::Panicked))
    }

    /// Responds to a request that `execute_now` has executed, once nothing is left to wait for.
    fn respond_after_step(
        self: &Arc<Self>,
        pending: PendingResponse,
        step: FirstStep,
        mut logged: Option<LogWait>,
        response: Bytes,
        waiting_bytes: Option<usize>,
    ) {
        let server = Arc::clone(self);
        let partition = pending.execution.grant().partition;

        // Polling the log's wait requests a flush, which the requests that arrived with this one should share.
        let is_waiting = step.is_waiting() || logged.is_some();

        let response_bytes = response.len();

        let rest = async move {
            let result = match step {
                FirstStep::Finished(result) => Ok(result),
                FirstStep::Panicked => Err(panic_error()),
                FirstStep::Waiting(wait) => {
                    let result = pending.execution.wait(wait, pending.started, server.parts.limits.execution).await;
                    logged = pending.execution.logged();

                    result
                }
            };

            let outcome = result.map(|result| (result.map(|()| response), None));
            server.conclude(pending, outcome, logged, None).await;
        };

        match is_waiting {
            true => self.queue_waiting(partition, rest.boxed(), waiting_bytes.map(|bytes| bytes + response_bytes)),
            false => self.poll_or_queue(partition, rest.boxed(), waiting_bytes),
        }
    }

    fn poll_or_queue(&self, partition: PartitionId, mut rest: BoxFuture<'static, ()>, waiting_bytes: Option<usize>) {
        if (&mut rest).now_or_never().is_none() {
            self.queue_waiting(partition, rest, waiting_bytes);
        }
    }

    pub(super) fn queue_waiting(
        &self,
        partition: PartitionId,
        rest: BoxFuture<'static, ()>,
        waiting_bytes: Option<usize>,
    ) {
        let lane = &self.waiting[partition.index() % self.waiting.len()];
        if let Some(queue) = lane.push((rest, charge_waiting(waiting_bytes))) {
            self.spawn(drive_responses(queue));
        }
    }

    /// Executes a job that counts as running. If the service declines the synchronous call, polls the execution once
    /// inline, and spawns a task only if it has to wait.
    pub(super) fn run(self: &Arc<Self>, execution: Execution, permit: Option<Box<KeyPermit>>, mut job: Job) {
        let waiting_bytes = job.waiting_bytes();
        let started = self.parts.clock.now();
        let mut response = Vec::new();
        // The service limits its own waits by this time, and the job may have been parked.
        let timeout = job.request.remaining;
        job.request.remaining = timeout.min(job.deadline.since(started));

        let span = OwnerSpan::begin(job.trace.as_deref(), &job.request.operation, execution.grant());
        if started < job.deadline
            && let Some(step) = self.execute_now(execution.grant(), &job.request, &span, &mut response)
        {
            drop(permit);
            let logged = if step.is_waiting() { None } else { execution.logged() };

            let Job { request: Request { operation, .. }, answer: target, deadline, .. } = job;
            let pending = PendingResponse { execution, span, operation, target, shared: None, started, deadline };
            return self.respond_after_step(pending, step, logged, response.into(), waiting_bytes);
        }

        let has_waited = permit.is_some() && timeout - job.request.remaining > timeout / 10;
        let trace = span.context();
        let rest = Arc::clone(self).execute(execution, permit, job, started, has_waited, span);

        let mut rest = with_trace_context(trace, rest).boxed();
        if (&mut rest).now_or_never().is_none() {
            let memory = charge_waiting(waiting_bytes);
            self.spawn(async move {
                rest.await;
                drop(memory);
            });
        }
    }

    // Rare paths are boxed: this future is created and moved for each request, and is as large as the largest future
    // it awaits.
    async fn execute(
        self: Arc<Self>,
        execution: Execution,
        permit: Option<Box<KeyPermit>>,
        job: Job,
        started: Time,
        has_waited: bool,
        span: OwnerSpan,
    ) {
        let remaining = job.deadline.since(started);
        if remaining.is_zero() {
            drop(permit);
            drop(execution);
            return Box::pin(self.reject(job, Refusal::NotExecuted(DEADLINE_PASSED.into()))).await;
        }

        let preparation = match self.prepare(execution.grant(), &job.request) {
            Ok(preparation) => preparation,
            Err(rejection) => {
                drop(permit);
                drop(execution);
                return Box::pin(self.reject(job, rejection)).await;
            }
        };

        if let Some(preparation) = preparation {
            drop(permit);
            drop(execution);
            return self.await_preparation(preparation, job, remaining, span);
        }

        let may_defer = permit.is_some() && self.parts.service.builtin_hooks().key_queue.is_some();
        let retained_job = may_defer.then(|| Box::new(deferral::copy_of(&job, ResponseTarget::Nobody)));

        let Job { request, answer: target, deadline, .. } = job;
        let operation = request.operation.clone();
        let test_only_confirmation = premature_confirmation(execution.grant());

        let partition = execution.grant().partition;
        let shared = if permit.is_some() { SharedAttempt::begin(&self, execution.grant(), &request) } else { None };

        let deadline =
            shared.as_ref().and_then(|shared| shared.resend_deadline).map_or(deadline, |late| late.max(deadline));
        let cutoff = if has_waited { Cutoff::of(&self, partition, &request, deadline.since(started)) } else { None };

        let limit = cutoff.as_ref().map_or(self.parts.limits.execution, |cutoff| cutoff.limit);
        let mut work = self.parts.service.perform(execution.grant(), request);
        if let Some(permit) = permit {
            work = permit.hold_during(work);
        }

        // The closure owns the call and its record, so that both end at a timeout.
        let mut pending_call = None;
        let server = &*self;
        let operation_name = operation.as_str();
        let caller = &target;
        let work = poll_fn(move |context| {
            let polled = work.poll_unpin(context);
            if polled.is_pending() && pending_call.is_none() && !server.is_builtin {
                pending_call = track_call(server, partition, operation_name, caller, started);
            }

            polled
        });

        let work = AssertUnwindSafe(work).catch_unwind();
        let may_start = cutoff.is_none() || !limit.is_zero();
        let finished = OptionFuture::from(may_start.then_some(lazy_timeout(limit, work))).await.flatten();

        if let Some(cutoff) = &cutoff {
            cutoff.record(&self, self.now().since(started), finished.is_some());
        }

        let outcome = match finished {
            None if cutoff.is_some() => Err(cutoff::refusal(may_start && !self.parts.service.only_reads(&operation))),
            finished => finished_within(limit, finished),
        };

        if let Some(job) = retained_job
            && let Ok((Err(error), _)) = &outcome
            && error.is_deferred()
            && deadline.since(self.now()) > DEFERRAL_TIME_MIN
            && self.check_open().is_ok()
        {
            let resends = shared.map(|mut shared| shared.finish()).unwrap_or_default();
            return deferral::requeue(&self, &job, deadline, target, resends);
        }

        let logged = execution.logged_for(&operation);

        let pending = PendingResponse { execution, span, operation, target, shared, started, deadline };
        self.conclude(pending, outcome, logged, test_only_confirmation).await;
    }

    /// Checks the request's operation, and returns the dependency that must complete before its execution.
    #[inline]
    fn prepare(&self, grant: &Grant, request: &Request) -> Result<Option<Preparation>, Refusal> {
        let service = &*self.parts.service;
        let prepare = || {
            if request.form == Form::Plain && !self.is_builtin {
                check_own(service, &self.parts.table, &request.operation).map_err(Refusal::Service)?;
            }

            Ok(service.prepare(grant, request))
        };

        catch_unwind(AssertUnwindSafe(prepare)).unwrap_or_else(|_| Err(panic_error()))
    }

    /// Confirms the execution, waits for the response's dependency, and responds.
    async fn conclude(
        &self,
        pending: PendingResponse,
        mut outcome: ServiceOutcome,
        logged: Option<LogWait>,
        test_only_confirmation: Option<Confirmation>,
    ) {
        let PendingResponse { execution, span, operation, target, shared, started, deadline } = pending;
        let partition = execution.grant().partition;
        let epoch = execution.grant().epoch();

        if outcome.is_ok()
            && let Err(reason) = execution.confirm(logged, test_only_confirmation, deadline).await
        {
            outcome = Err(unconfirmed_error(&self.parts, &operation, reason));
        }

        let to_refusal =
            |error| Refusal::Service(retryable_if_offered(&*self.parts.service, &self.parts.table, &operation, error));

        let mut is_long_poll = false;

        // Without a dependency, the request counts as running until its response is sent.
        let result = match outcome {
            Err(rejection) => Err(rejection),
            Ok((result, None)) => result.map_err(to_refusal),
            Ok((result, Some(dependency))) => {
                drop(execution);

                let hooks = self.parts.service.builtin_hooks().key_queue;
                is_long_poll = hooks.is_some_and(|hooks| hooks.is_long_poll(&operation));

                let remaining = deadline.since(self.parts.clock.now());
                Box::pin(respond_after(dependency, result.map_err(to_refusal), remaining)).await
            }
        };

        let elapsed = self.parts.clock.now().since(started);
        if let Err(rejection) = &result {
            self.observe_error(&target, &operation, partition, rejection, elapsed);
            span.record_error(rejection.code());
        } else if !is_long_poll {
            self.parts.observer.answered(&operation, "ok", elapsed);
        }

        if let Some(mut shared) = shared {
            for resend in shared.finish() {
                Box::pin(self.respond(resend, &operation, partition, epoch, result.clone())).await;
            }
        }

        self.respond(target, &operation, partition, epoch, result).await;
    }

    async fn respond(
        &self,
        target: ResponseTarget,
        operation: &str,
        partition: PartitionId,
        epoch: Epoch,
        result: Result<Bytes, Refusal>,
    ) {
        let is_read = || self.parts.service.only_reads(operation);
        match (target, result) {
            (ResponseTarget::Plain(subject), Ok(mut payload)) => {
                let hooks = self.parts.service.builtin_hooks().plain_headers;
                let headers = hooks.map(|hooks| hooks.take_plain_headers(&mut payload)).unwrap_or_default();

                respond_plain(&*self.parts.bus, Message { subject, reply: None, headers, payload }, is_read).await;
            }
            (target, result) => target.send(&*self.parts.bus, &self.parts.me, partition, epoch, result, is_read).await,
        }
    }

    /// Continues apart from the execution, so that the request's memory counts as parked and not as executing.
    #[cold]
    fn await_preparation(self: &Arc<Self>, preparation: Preparation, job: Job, remaining: Duration, span: OwnerSpan) {
        let trace = span.context();
        let server = Arc::clone(self);
        let wait = async move {
            let _span = span;

            match job.reserve_parked() {
                Ok(_memory) => server.dispatch_after(preparation, job, remaining).await,
                Err(rejection) => server.reject(job, rejection).await,
            }
        };

        let mut wait = with_trace_context(trace, wait).boxed();
        if (&mut wait).now_or_never().is_none() {
            self.spawn(wait);
        }
    }

    /// Dispatches the request again once `preparation` completes, or rejects it on failure or timeout.
    async fn dispatch_after(self: &Arc<Self>, preparation: Preparation, job: Job, remaining: Duration) {
        // Time out early, so that the error reaches the caller before its deadline.
        let remaining = remaining.saturating_sub((remaining / 10).min(TIMEOUT_MARGIN));
        let rejection = match tokio::time::timeout(remaining, preparation).await {
            Ok(Ok(())) => {
                // A new task, so that the caller releases the parked request's memory.
                let server = Arc::clone(self);
                return self.spawn(async move { server.dispatch(job).await });
            }
            Ok(Err(error)) => Refusal::Service(error),
            Err(_) => {
                Refusal::NotExecuted("a dependency, such as a database, was not ready before the deadline".to_owned())
            }
        };

        self.reject(job, rejection).await;
    }
}

/// Returns `result` once `dependency` completes. On timeout, the outcome is reported as unknown.
async fn respond_after(
    dependency: Preparation,
    result: Result<Bytes, Refusal>,
    remaining: Duration,
) -> Result<Bytes, Refusal> {
    match tokio::time::timeout(remaining, dependency).await {
        Ok(Ok(())) => result,
        Ok(Err(error)) => Err(Refusal::Service(error)),
        Err(_) if remaining.is_zero() => Err(Refusal::Unknown(
            "the owner applied the request, but its execution took until after the deadline".to_owned(),
        )),
        Err(_) => Err(Refusal::Unknown(
            "the owner applied the request, but a dependency, such as a replica or a database, did not \
             finish before the deadline"
                .to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests;
