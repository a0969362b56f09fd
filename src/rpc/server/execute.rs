//! Executes a request that has passed the *gate*, which is open while the node's lease is valid, and checks the gate
//! again before responding.
//!
//! The service is first offered the request as a synchronous call. If its response must wait, it does so in `waiting`.
//! A request that the service declines is executed as a future, and gets a task if it must wait. Both end in
//! `Server::conclude`, unless the response can be queued at once.
//!
//! A request may wait for a dependency of the service, such as a backing database, before execution or before its
//! response. It does not count as running meanwhile, so it does not delay a handoff of its partition.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::confirm::{Confirmation, await_confirmation, premature_confirmation, unconfirmed_error};
use super::delay::CallDelay;
use super::job::{Job, charge_waiting, waiting_bytes};
use super::notice::Notice;
use super::response::{LARGE_ROUTED_RESPONSE_BYTES, Refusal, ResponseTarget};
use super::waiting::{drive_responses, until_swept};
use super::{PartitionMode, Server};
use crate::connect::BundledReply;
use crate::rpc::trace::{Span, SpanRole, trace_context, with_trace_context};
use crate::rpc::wire::envelope::{BorrowedCallHead, begin_ok_reply};
use crate::rpc::wire::{DEADLINE_PASSED, Message};
use crate::service::{ExecutedNow, Form, Grant, Preparation, Request, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Time, http_status_of, lazy_timeout};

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

/// The service's result and the dependency that the response must wait for, or the reason why there is no result.
type ServiceOutcome = Result<(Result<Bytes, ServiceError>, Option<Preparation>), Refusal>;

/// An executed request that has yet to get its response.
struct PendingResponse {
    grant: Grant,
    operation: String,
    target: ResponseTarget,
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

        if head.plain || head.trace.is_some() || remaining <= waited.unwrap_or_default() {
            return false;
        }

        let partition = head.partition;
        let bytes = Some(waiting_bytes(payload));

        // Parked requests go first.
        let slot = self.slot(partition).filter(|slot| slot.resuming.is_none());
        let admitted = slot.and_then(|mut slot| self.start_running(&mut slot, head.epoch, head.operation, bytes));
        let Some(Ok(grant)) = admitted else { return false };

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
        let step = self.execute_now(&grant, &request, &mut scratch.response);
        scratch.operation = request.operation;

        let now = self.parts.clock.now();
        let is_small = scratch.response.len() < LARGE_ROUTED_RESPONSE_BYTES;
        match step {
            None => {
                self.execution_ended(partition);
                return false;
            }
            Some(FirstStep::Finished(Ok(()))) if is_small && log_wait(&grant).is_none() && grant.is_current_at(now) => {
                self.respond_in_bundle(head, bytes, reply, started, now, scratch);
            }
            Some(step) => {
                let operation = head.operation.to_owned();
                let target = ResponseTarget::Native(reply.subject());
                let pending =
                    PendingResponse { grant, operation, target, started, deadline: started + request.remaining };

                self.respond_after_step(pending, step, scratch.take_response(head_bytes), bytes);
            }
        }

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

    /// Sends the successful response in `scratch`, and ends the execution.
    #[inline]
    fn respond_in_bundle(
        self: &Arc<Self>,
        head: &BorrowedCallHead<'_>,
        waiting_bytes: Option<usize>,
        reply: BundledReply<'_>,
        started: Time,
        now: Time,
        scratch: &mut CallScratch,
    ) {
        let partition = head.partition;
        let running = RunningGuard { server: self, partition };
        self.parts.observer.answered(head.operation, "ok", now.since(started));

        if self.parts.bus.queue_bundled_response(reply.inbox, reply.token, &scratch.response) {
            scratch.now = Some(now);
            return;
        }

        // The future below ends the execution.
        std::mem::forget(running);
        let message = Message { subject: reply.subject(), payload: scratch.take_response(0), ..Message::default() };
        let server = Arc::clone(self);

        let send = async move {
            let _running = RunningGuard { server: &server, partition };

            if let Err(error) = server.parts.bus.reply(message).await {
                tracing::debug!(%partition, %error, "failed to send a response");
            }
        };

        self.poll_or_queue(partition, send.boxed(), waiting_bytes);
    }

    /// Offers the request to the service as a synchronous call. `None` if the service declines.
    #[inline]
    fn execute_now(&self, grant: &Grant, request: &Request, response: &mut Vec<u8>) -> Option<FirstStep> {
        // A test that disables this rule needs `premature_confirmation`, which `execute` calls.
        if !guard::holds(Guard::ConfirmAfterExecution) {
            return None;
        }

        let execute = || {
            Some(match self.parts.service.execute_now(grant, request, response)? {
                ExecutedNow::Finished(result) => FirstStep::Finished(result),
                // The replicas usually have the write that a read depends on.
                ExecutedNow::Waiting(mut wait) => match (&mut wait).now_or_never() {
                    Some(result) => FirstStep::Finished(result),
                    None => FirstStep::Waiting(wait),
                },
            })
        };

        catch_unwind(AssertUnwindSafe(execute)).unwrap_or(Some(FirstStep::Panicked))
    }

    /// Responds to a request that `execute_now` has executed, once nothing is left to wait for.
    fn respond_after_step(
        self: &Arc<Self>,
        pending: PendingResponse,
        step: FirstStep,
        response: Bytes,
        waiting_bytes: Option<usize>,
    ) {
        let server = Arc::clone(self);
        let partition = pending.grant.partition;
        let is_waiting = matches!(step, FirstStep::Waiting(_));

        let rest = async move {
            let running = RunningGuard { server: &server, partition };
            let result = match step {
                FirstStep::Finished(result) => Ok(result),
                FirstStep::Panicked => Err(panic_error()),
                FirstStep::Waiting(wait) => {
                    let clock = &*server.parts.clock;
                    let limit = server.parts.limits.execution;
                    let wait = AssertUnwindSafe(wait).catch_unwind();

                    finished_within(limit, until_swept(clock, pending.started + limit, wait).await)
                }
            };

            let outcome = result.map(|result| (result.map(|()| response), None));
            server.conclude(pending, running, outcome, None, Span::NONE).await;
        };

        match is_waiting {
            true => self.queue_waiting(partition, rest.boxed(), waiting_bytes),
            false => self.poll_or_queue(partition, rest.boxed(), waiting_bytes),
        }
    }

    fn poll_or_queue(&self, partition: PartitionId, mut rest: BoxFuture<'static, ()>, waiting_bytes: Option<usize>) {
        if (&mut rest).now_or_never().is_none() {
            self.queue_waiting(partition, rest, waiting_bytes);
        }
    }

    fn queue_waiting(&self, partition: PartitionId, rest: BoxFuture<'static, ()>, waiting_bytes: Option<usize>) {
        let lane = &self.waiting[partition.index() % self.waiting.len()];
        if let Some(queue) = lane.push((rest, charge_waiting(waiting_bytes))) {
            self.spawn(drive_responses(queue));
        }
    }

    /// Executes a job that counts as running. If the service declines the synchronous call, polls the execution once
    /// inline, and spawns a task only if it has to wait.
    pub(super) fn run(self: &Arc<Self>, grant: Grant, mut job: Job) {
        let waiting_bytes = job.waiting_bytes();
        let started = self.parts.clock.now();
        let mut response = Vec::new();
        // The service limits its own waits by this time, and the job may have been parked.
        job.request.remaining = job.request.remaining.min(job.deadline.since(started));

        if job.trace.is_none()
            && started < job.deadline
            && let Some(step) = self.execute_now(&grant, &job.request, &mut response)
        {
            let Job { request: Request { operation, .. }, answer: target, deadline, .. } = job;
            let pending = PendingResponse { grant, operation, target, started, deadline };
            return self.respond_after_step(pending, step, response.into(), waiting_bytes);
        }
        let mut execution = match &job.trace {
            None => Arc::clone(self).execute(grant, job, started, Span::NONE).boxed(),
            Some(trace) => {
                let span = Span::child_of(Some(trace), SpanRole::Internal, || {
                    format!("{:.64} at owner", job.request.operation)
                });

                span.set_number("nats_ring.partition", job.partition.get().into());
                span.set_text("nats_ring.epoch", &grant.epoch());

                let context = span.context().unwrap_or_else(|| trace.clone());
                with_trace_context(Some(context), Arc::clone(self).execute(grant, job, started, span)).boxed()
            }
        };
        if (&mut execution).now_or_never().is_none() {
            let memory = charge_waiting(waiting_bytes);
            self.spawn(async move {
                execution.await;
                drop(memory);
            });
        }
    }

    // Rare paths are boxed: this future is created and moved for each request, and is as large as the largest future
    // it awaits.
    async fn execute(self: Arc<Self>, grant: Grant, job: Job, started: Time, span: Span) {
        let partition = job.partition;
        let remaining = job.deadline.since(started);
        let running = RunningGuard { server: &self, partition };

        if remaining.is_zero() {
            drop(running);
            return Box::pin(self.reject(job, Refusal::NotExecuted(DEADLINE_PASSED.into()))).await;
        }

        if let Some(preparation) = self.parts.service.prepare(&grant, &job.request) {
            drop(running);
            return self.await_preparation(preparation, job, remaining, span);
        }

        let Job { request, answer: target, deadline, .. } = job;
        let operation = request.operation.clone();

        // `None`, unless a test deliberately breaks the rule that a suspended owner asks its followers for confirmation
        // only after the execution.
        let test_only_confirmation = premature_confirmation(&grant);
        let limit = self.parts.limits.execution;
        let work = AssertUnwindSafe(self.parts.service.perform(&grant, request)).catch_unwind();
        let outcome = finished_within(limit, lazy_timeout(limit, work).await);
        let pending = PendingResponse { grant, operation, target, started, deadline };

        self.conclude(pending, running, outcome, test_only_confirmation, span).await;
    }

    /// Waits for the write-ahead log, checks the gate again, waits for the response's dependency, and responds.
    async fn conclude(
        &self,
        pending: PendingResponse,
        running: RunningGuard<'_>,
        mut outcome: ServiceOutcome,
        test_only_confirmation: Option<Confirmation>,
        span: Span,
    ) {
        let PendingResponse { grant, operation, target, started, deadline } = pending;
        let partition = grant.partition;

        if let Some(logged) = log_wait(&grant) {
            logged.await;
        }

        if outcome.is_ok()
            && !is_still_owner(&grant)
            && let Err(reason) =
                Box::pin(await_confirmation(&self.parts, &grant, test_only_confirmation, deadline)).await
        {
            outcome = Err(unconfirmed_error(&self.parts, &operation, reason));
        }

        let (running, result) = match outcome {
            Err(rejection) => (Some(running), Err(rejection)),
            Ok((result, None)) => (Some(running), result.map_err(Refusal::Service)),
            Ok((result, Some(dependency))) => {
                drop(running);
                let remaining = deadline.since(self.parts.clock.now());
                (None, Box::pin(respond_after(dependency, result.map_err(Refusal::Service), remaining)).await)
            }
        };

        let elapsed = self.parts.clock.now().since(started);

        if let Err(rejection) = &result {
            self.observe_error(&target, &operation, partition, rejection, elapsed);
            let code = rejection.code();
            span.set_text("nats_ring.outcome", &code);

            if http_status_of(code) >= 500 {
                span.fail(code);
            }
        } else {
            self.parts.observer.answered(&operation, "ok", elapsed);
        }

        let is_read = || self.parts.service.only_reads(&operation);
        target.send(&*self.parts.bus, &self.parts.me, partition, grant.epoch(), result, is_read).await;
        drop(running);
    }

    /// Continues apart from the execution, so that the request's memory counts as parked and not as executing.
    #[cold]
    fn await_preparation(self: &Arc<Self>, preparation: Preparation, job: Job, remaining: Duration, span: Span) {
        let server = Arc::clone(self);
        let wait = async move {
            let _span = span;

            match job.reserve_parked() {
                Ok(_memory) => server.dispatch_after(preparation, job, remaining).await,
                Err(rejection) => server.reject(job, rejection).await,
            }
        };

        let mut wait = with_trace_context(trace_context(), wait).boxed();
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
            Err(_) => Refusal::NotExecuted(
                "a dependency, such as the backing database, was not ready before the deadline".to_owned(),
            ),
        };

        self.reject(job, rejection).await;
    }

    pub(super) fn execution_ended(&self, partition: PartitionId) {
        self.running.fetch_sub(1, Ordering::Relaxed);
        let Some(mut slot) = self.slot(partition) else { return };

        slot.running -= 1;

        if let PartitionMode::Parked(epoch) = slot.mode
            && slot.running == 0
        {
            self.notify(Notice::Idle(partition, epoch));
        }
    }
}

/// The wait for the write-ahead log, if a response needs one. The log bounds this wait itself.
fn log_wait(grant: &Grant) -> Option<BoxFuture<'static, ()>> {
    grant.log()?.logged()
}

/// The check of the gate after an execution. If it fails, this node may no longer be the owner.
fn is_still_owner(grant: &Grant) -> bool {
    grant.is_current() || !guard::holds(Guard::GateAfter)
}

/// Converts a panic of the service, or its timeout (`None`), to an unknown outcome.
fn finished_within<T>(limit: Duration, outcome: Option<std::thread::Result<T>>) -> Result<T, Refusal> {
    let timed_out = || Refusal::Unknown(format!("the service did not respond within {limit:?}"));
    outcome.ok_or_else(timed_out)?.map_err(|_| panic_error())
}

fn panic_error() -> Refusal {
    Refusal::Unknown("the service panicked while executing the request".into())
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
        Err(_) => Err(Refusal::Unknown(
            "the owner applied the request, but a dependency, such as the backing database, did not \
             finish before the deadline"
                .to_owned(),
        )),
    }
}

/// Decrements the running counts even if the execution's task is dropped.
struct RunningGuard<'a> {
    server: &'a Server,
    partition: PartitionId,
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.server.execution_ended(self.partition);
    }
}

#[cfg(test)]
mod tests;
