//! One attempt at a job: waits until its turn is durable, runs the handler, shows its progress, and commits its end.
//!
//! An attempt holds no key, and is no request of the ring, so only the `grace` makes a handoff wait for it. Start at
//! `AttemptTask::run`.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;

use super::api::{JobAttempt, JobError, JobErrorKind};
use super::retry::next_status;
use crate::rpc::trace::{Span, SpanRole, with_trace_context};
use crate::service::Grant;
use crate::state::data::job::{CrashNote, JobRow, JobStatus};
use crate::state::data::job_table::StartedJob;
use crate::state::data::rows::Row;
use crate::state::partition::durability::{self, CommitRule};
use crate::state::turns::executor::TurnExecutor;
use crate::types::guard::{self, Guard};
use crate::types::{Throttle, Version};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// An attempt that could not start keeps its slot for this long, so that the queue does not spin.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// An outcome waits for lagging replicas like a call that has this much time.
const OUTCOME_PATIENCE: Duration = Duration::from_secs(20);

pub(super) struct AttemptTask<'a> {
    pub(super) executor: &'a TurnExecutor,
    pub(super) warnings: &'a Throttle,
    pub(super) grant: Grant,
    pub(super) started: StartedJob,
    /// Includes the turn that started the job, and its crash note.
    pub(super) version: Version,
}

impl AttemptTask<'_> {
    /// Ends early if the job is cancelled or replaced, or its partition moves. That drops the handler's future.
    pub(super) async fn run(&self) {
        if guard::holds(Guard::OutcomeOfCurrentAttempt) {
            self.started.interrupted.run_until_cancelled(self.run_to_end()).await;
        } else {
            Box::pin(self.run_to_end()).await;
        }
    }

    async fn run_to_end(&self) {
        let TurnExecutor { store, rng, .. } = self.executor;

        // The work cannot be taken back, so its turn must survive even a power failure.
        if guard::holds(Guard::JobAfterSync) && durability::wait_until_durable(&self.grant, self.version).await.is_err()
        {
            return sleep(RESTART_DELAY).await;
        }

        let ended = self.run_handler().await;
        if let Err(error) = &ended
            && error.is_failed_attempt()
        {
            self.record_failure(&error.cause);
        }

        // The work is done, so its outcome is stored even if the replicas stay behind.
        let bytes = ended.as_ref().map_or(0, Bytes::len);
        let _ = durability::admit_write(&self.grant, CommitRule::Replicated, bytes, OUTCOME_PATIENCE).await;

        // A container that is out of memory can kill the worker a moment before it kills this node.
        let has_crashed = matches!(ended, Err(JobError { kind: JobErrorKind::Crashed(_), .. }));
        let kept_note =
            self.started.crash_note.filter(|_| has_crashed).map(|note| CrashNote { is_running: true, ..note });

        match next_status(&self.started, ended, store.change_max_bytes, rng) {
            Some(status) => self.commit(status, kept_note),
            None => sleep(RESTART_DELAY).await,
        }
    }

    async fn run_handler(&self) -> Result<Bytes, JobError> {
        let job = &self.started.job;
        let (sender, progress) = watch::channel(None);
        let attempt = JobAttempt::new(Arc::clone(job), self.started.failures.saturating_add(1), sender);

        let span = Span::child_of(job.trace.as_deref(), SpanRole::Internal, || format!("job {}", job.spec.operation));
        let trace = span.context().or_else(|| job.trace.clone());

        let ended = tokio::select! {
            biased;
            ended = with_trace_context(trace, self.executor.handler.run_job(attempt)) => ended,
            never = self.show_progress(progress) => match never {},
        };

        ended.inspect_err(|_| span.fail("job_failed"))
    }

    async fn show_progress(&self, mut progress: watch::Receiver<Option<Arc<str>>>) -> Infallible {
        while progress.changed().await.is_ok() {
            let latest = progress.borrow_and_update().clone();

            if let Ok(mut held) = self.executor.store.owned(&self.grant)
                && held.data.jobs.set_progress(&self.started, latest)
            {
                held.wake_watchers_of(&self.started.job.key);
            }

            sleep(PROGRESS_INTERVAL).await;
        }

        pending().await
    }

    fn record_failure(&self, cause: &str) {
        let job = &self.started.job;
        self.executor.counters.job_failures.fetch_add(1, Ordering::Relaxed);

        if let Some(suppressed) = self.warnings.pass(self.executor.store.clock.now()) {
            let attempt = self.started.failures.saturating_add(1);
            let error = format!("{cause:.1000}");

            tracing::warn!(key = ?job.key, job = ?job.name, attempt, error, suppressed, "an attempt at a job failed");
        }
    }

    fn commit(&self, status: JobStatus, kept_note: Option<CrashNote>) {
        let store = &self.executor.store;
        let job = &self.started.job;

        // Another thread may have cancelled the job since the handler returned.
        let Ok(mut held) = store.owned(&self.grant) else { return };
        if self.started.interrupted.is_cancelled() && guard::holds(Guard::OutcomeOfCurrentAttempt) {
            return;
        }

        // The replicas drop the same replies when they apply the outcome.
        let used_bytes = held.data.usage().total_bytes() + job.bytes(status.outcome.as_ref()) - job.bytes(None);
        held.data.free_replies(used_bytes.saturating_sub(store.quota_bytes()), store.clock.now());

        let note_row = kept_note.filter(|_| status.outcome.is_none()).map(|note| JobRow::crash_note(job, note));
        let rows = [JobRow::status(job, status)].into_iter().chain(note_row).map(Row::Job).collect();

        if let Err(error) = store.commit_rows_to(held, &self.grant, rows) {
            tracing::error!(key = ?job.key, job = ?job.name, %error, "cannot store the outcome of a job");
        }
    }
}

/// However the attempt ends, its job must not stay marked as running.
impl Drop for AttemptTask<'_> {
    fn drop(&mut self) {
        if !self.started.interrupted.is_cancelled()
            && let Ok(mut held) = self.executor.store.owned(&self.grant)
        {
            held.data.jobs.put_back(&self.started);
        }
    }
}
