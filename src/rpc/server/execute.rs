//! Executes a request that has passed the *gate*, which is open while the node's lease is valid, and checks the gate
//! again before responding.
//!
//! A request may wait for a dependency of the service, such as a backing database, before execution or before its
//! response. It does not count as running meanwhile, so it does not delay a handoff of its partition.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;

use super::confirm::{await_confirmation, premature_confirmation, unconfirmed_error};
use super::job::{Job, charge_waiting};
use super::notice::Notice;
use super::response::Refusal;
use super::{PartitionMode, Server};
use crate::rpc::trace::{Span, SpanRole, trace_context, with_trace_context};
use crate::service::{Grant, Preparation, Request};
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Time, http_status_of, lazy_timeout};

/// Maximum margin by which a request times out before its caller does.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

impl Server {
    /// Polls the execution once inline, and spawns a task only if it has to wait.
    pub(super) fn run(self: &Arc<Self>, grant: Grant, job: Job) {
        let waiting_bytes = job.waiting_bytes();
        let mut execution = match &job.trace {
            None => Arc::clone(self).execute(grant, job, Span::NONE).boxed(),
            Some(trace) => {
                let span = Span::child_of(Some(trace), SpanRole::Internal, || {
                    format!("{:.64} at owner", job.request.operation)
                });
                span.set_number("nats_ring.partition", job.partition.get().into());
                span.set_text("nats_ring.epoch", &grant.epoch());
                let context = span.context().unwrap_or_else(|| trace.clone());
                with_trace_context(Some(context), Arc::clone(self).execute(grant, job, span)).boxed()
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

    // Rare paths are boxed: this future is created and moved for every request, and is as large as the largest future
    // it awaits.
    async fn execute(self: Arc<Self>, grant: Grant, job: Job, span: Span) {
        let partition = job.partition;
        let started = self.parts.clock.now();
        let remaining = job.deadline.since(started);
        let running = RunningGuard { server: &self, partition };
        if remaining.is_zero() {
            drop(running);
            return Box::pin(self.reject(job, Refusal::NotExecuted("the request deadline had passed".into()))).await;
        }
        if let Some(preparation) = self.parts.service.prepare(&grant, &job.request) {
            drop(running);
            return self.await_preparation(preparation, job, remaining, span);
        }
        let Job { request, answer: target, deadline, .. } = job;
        let operation = request.operation.clone();
        let (running, result) = match self.perform(&grant, &operation, request, deadline).await {
            (result, None) => (Some(running), result),
            (result, Some(dependency)) => {
                drop(running);
                let remaining = deadline.since(self.parts.clock.now());
                (None, Box::pin(respond_after(dependency, result, remaining)).await)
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

    /// Runs the service. Returns its result and anything that the response must still wait for.
    async fn perform(
        &self,
        grant: &Grant,
        operation: &str,
        request: Request,
        deadline: Time,
    ) -> (Result<Bytes, Refusal>, Option<Preparation>) {
        // `None`, unless a test deliberately breaks the rule that a suspended owner asks its followers for confirmation
        // only after the execution.
        let (test_only_confirmation, limit) = (premature_confirmation(grant), self.parts.limits.execution);
        let work = AssertUnwindSafe(self.parts.service.perform(grant, request)).catch_unwind();
        let outcome = lazy_timeout(limit, work).await;
        // The write-ahead log bounds this wait itself.
        if let Some(logged) = grant.log().and_then(|log| log.logged()) {
            logged.await;
        }
        match outcome {
            // Respond directly only while the gate is open; otherwise this node may no longer be the owner.
            Some(Ok((result, dependency))) if grant.is_current() || !guard::holds(Guard::GateAfter) => {
                (result.map_err(Refusal::Service), dependency)
            }
            Some(Ok((result, dependency))) => {
                match Box::pin(await_confirmation(&self.parts, grant, test_only_confirmation, deadline)).await {
                    Ok(()) => (result.map_err(Refusal::Service), dependency),
                    Err(reason) => (Err(unconfirmed_error(&self.parts, operation, reason)), None),
                }
            }
            Some(Err(_)) => (Err(Refusal::Unknown("the service panicked while executing the request".into())), None),
            None => (Err(Refusal::Unknown(format!("the service did not respond within {limit:?}"))), None),
        }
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
