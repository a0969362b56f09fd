//! A job as a handler sees it: in the turn that starts it, while it runs, and in the turn of its result.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::service::{BoxError, ServiceError};
use crate::state::data::job::{
    DEFAULT_JOB_ATTEMPTS, DEFAULT_JOB_TIMEOUT, JobOutcome, JobSpec, KeyJob, PROGRESS_MAX_BYTES,
};
use crate::types::RequestId;

const CRASH_DELAY_MAX: Duration = Duration::from_secs(30 * 60);
/// Few crashes then suffice for a gap in which a long job can finish.
const CRASH_DELAY_FACTOR: u32 = 3;
/// From this crash in a row, each is a failed attempt. Guilty jobs would otherwise accumulate in a busy ring.
const CRASHES_TO_FAIL: u32 = 10;

/// A job for [`Turn::start_job`](crate::state::Turn::start_job).
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::state::{JobAttempt, JobError, JobResult, NewJob, StateHandler, Stateful, Turn};
/// use nats_ring::{Bytes, Request, ServiceError, async_trait, json};
///
/// # async fn charge(_: u64, _: &str) -> std::io::Result<bool> { Ok(true) }
/// struct Orders;
///
/// #[async_trait]
/// impl StateHandler for Orders {
///     type State = String;
///
///     async fn call(&self, turn: &mut Turn<String>, request: Request) -> Result<Bytes, ServiceError> {
///         turn.set("paying".to_owned());
///         turn.start_job("payment", NewJob::new("charge", request.payload).timeout(Duration::from_secs(30)));
///
///         json(&"accepted")
///     }
///
///     async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
///         job.set_progress(&"calling the bank")?;
///         let is_paid = charge(job.json()?, job.key()).await?;
///
///         Ok(json(&is_paid)?)
///     }
///
///     async fn job_result(&self, turn: &mut Turn<String>, result: JobResult) -> Result<(), ServiceError> {
///         let status = match result.outcome() {
///             Ok(is_paid) if is_paid == "true" => "paid",
///             Ok(_) => "declined",
///             Err(_) => "needs review",
///         };
///
///         turn.set(status.to_owned());
///         Ok(())
///     }
/// }
///
/// let service = Stateful::new(Orders).operations(["checkout"]).jobs([("charge", 20)]);
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct NewJob(pub(in crate::state) JobSpec);

impl NewJob {
    /// The operation must be among those of [`Stateful::jobs`](crate::state::Stateful::jobs).
    pub fn new(operation: &str, body: impl Into<Bytes>) -> Self {
        Self(JobSpec {
            operation: operation.into(),
            body: body.into(),
            timeout: DEFAULT_JOB_TIMEOUT,
            attempts: DEFAULT_JOB_ATTEMPTS,
        })
    }

    /// The time limit of one attempt; 5 minutes by default, and at most a day.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self(JobSpec { timeout, ..self.0 })
    }

    /// How many attempts may fail before the job ends with an error; 10 by default, and at most a million. An attempt
    /// that a move or a crash interrupts does not count, so even a job with one attempt can run more than once.
    pub fn attempts(self, attempts: u32) -> Self {
        Self(JobSpec { attempts, ..self.0 })
    }
}

/// A job of the turn's key whose result has not arrived yet. See [`Turn::jobs`](crate::state::Turn::jobs).
///
/// ```
/// # fn partial_answer(turn: &nats_ring::state::Turn<()>) -> Option<&str> {
/// turn.jobs().get("answer")?.progress()
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingJob {
    pub(in crate::state) operation: Arc<str>,
    pub(in crate::state) progress: Option<Arc<str>>,
}

impl PendingJob {
    /// The operation with which the job was started.
    pub fn operation(&self) -> &str {
        &self.operation
    }

    /// The latest [progress](JobAttempt::set_progress) as JSON text. Only [reads](crate::state::Stateful::reads) see
    /// it, so that no commit depends on it.
    pub fn progress(&self) -> Option<&str> {
        self.progress.as_deref()
    }
}

/// One run of a job. See [`NewJob`] for an example.
#[derive(Debug)]
pub struct JobAttempt {
    job: Arc<KeyJob>,
    attempt: u32,
    progress: watch::Sender<Option<Arc<str>>>,
    has_skipped_progress: AtomicBool,
}

impl JobAttempt {
    pub(super) fn new(job: Arc<KeyJob>, attempt: u32, progress: watch::Sender<Option<Arc<str>>>) -> Self {
        Self { job, attempt, progress, has_skipped_progress: AtomicBool::new(false) }
    }

    /// The key whose turn started the job.
    pub fn key(&self) -> &str {
        &self.job.key
    }

    /// The name under which the key has the job.
    pub fn name(&self) -> &str {
        &self.job.name
    }

    /// The operation with which the job was started.
    pub fn operation(&self) -> &str {
        &self.job.spec.operation
    }

    /// The same in every attempt, so it can serve as an idempotency key.
    pub fn id(&self) -> RequestId {
        self.job.id
    }

    /// One more than the number of failed attempts. An attempt that is interrupted runs again with the same number.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The body with which the job was started.
    pub fn body(&self) -> &Bytes {
        &self.job.spec.body
    }

    /// Decodes the body.
    ///
    /// # Errors
    /// The body is not JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.body())
    }

    /// Replaces the job's progress. The key's reads see it, and its watchers are woken, at most 20 times a second. JSON
    /// of over 64 KiB is skipped with a warning. Progress is not stored, and starts again with each attempt.
    ///
    /// # Errors
    /// The value cannot be written as JSON.
    pub fn set_progress(&self, progress: &(impl Serialize + ?Sized)) -> Result<(), serde_json::Error> {
        self.set_progress_json(&serde_json::to_string(progress)?);
        Ok(())
    }

    /// `json` must be valid.
    pub(crate) fn set_progress_json(&self, json: &str) {
        match json.len() {
            ..=PROGRESS_MAX_BYTES => _ = self.progress.send_replace(Some(json.into())),
            bytes => self.skip_progress(bytes),
        }
    }

    /// Warns once per attempt, because a progress that accumulates text stays too large.
    pub(crate) fn skip_progress(&self, bytes: usize) {
        if !self.has_skipped_progress.swap(true, Ordering::Relaxed) {
            let limit_bytes = PROGRESS_MAX_BYTES;
            tracing::warn!(key = ?self.key(), job = ?self.name(), bytes, limit_bytes, "skipping a progress that is too large");
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.job.spec.timeout
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "cli"), expect(dead_code))]
pub(crate) enum JobErrorKind {
    /// With the delay that the handler has asked for.
    Failed(Option<Duration>),
    /// The work is done, but its result cannot be stored. Another attempt would only repeat the work. With the bytes that
    /// had arrived when that was known.
    ResultTooLarge(usize),
    /// Ends the job with this error, because another attempt would only repeat the work.
    Final,
    /// The job did not reach the handler, and this does not count as an attempt.
    NotStarted,
    Crashed(JobCrash),
}

/// The consequences for a job of a crash of its worker or node, which other work may have caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JobCrash {
    /// The job waits for at least this long.
    pub(crate) delay: Duration,
    /// Whether it has seen so many crashes that an alert should name it.
    pub(crate) is_held_back: bool,
    pub(crate) is_failed_attempt: bool,
}

impl JobCrash {
    /// The crash with this number. The first delays the job by `first_delay`.
    pub(crate) fn in_a_row(crashes: u32, first_delay: Duration) -> Self {
        let factor = CRASH_DELAY_FACTOR.saturating_pow(crashes.saturating_sub(1));
        let delay = first_delay.saturating_mul(factor).min(CRASH_DELAY_MAX);

        Self { delay, is_held_back: false, is_failed_attempt: crashes >= CRASHES_TO_FAIL }
    }
}

/// Why an attempt at a job has failed. `?` converts any error to it. See [`NewJob`] for an example.
#[derive(Debug, Clone)]
pub struct JobError {
    pub(crate) cause: String,
    pub(crate) kind: JobErrorKind,
}

impl JobError {
    /// Whether this counts towards the job's attempts.
    pub(super) fn is_failed_attempt(&self) -> bool {
        match self.kind {
            JobErrorKind::Failed(_) => true,
            JobErrorKind::Crashed(crash) => crash.is_failed_attempt,
            JobErrorKind::ResultTooLarge(_) | JobErrorKind::Final | JobErrorKind::NotStarted => false,
        }
    }

    /// Operators see the first 300 characters of the cause, and so does the result's turn after the last attempt.
    pub fn new(cause: impl fmt::Display) -> Self {
        Self { cause: cause.to_string(), kind: JobErrorKind::Failed(None) }
    }

    /// Replaces the backoff before the next attempt with this delay, from 100 ms to a day.
    #[must_use]
    pub fn retry_after(self, delay: Duration) -> Self {
        Self { kind: JobErrorKind::Failed(Some(delay)), ..self }
    }
}

impl<E: Into<BoxError>> From<E> for JobError {
    fn from(error: E) -> Self {
        Self::new(error.into())
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)
    }
}

/// The end of a job, as its key's turn gets it. See [`NewJob`] for an example.
#[derive(Debug, Clone)]
pub struct JobResult {
    pub(in crate::state) job: Arc<KeyJob>,
    pub(in crate::state) outcome: JobOutcome,
}

impl JobResult {
    /// The name under which the key had the job.
    pub fn name(&self) -> &str {
        &self.job.name
    }

    /// The operation with which the job was started.
    pub fn operation(&self) -> &str {
        &self.job.spec.operation
    }

    /// The body with which the job was started.
    pub fn body(&self) -> &Bytes {
        &self.job.spec.body
    }

    /// The job's result.
    ///
    /// # Errors
    /// The cause, if the attempts are used up, the result was too large, or an operator has cancelled the job. The
    /// work may still have had an effect.
    pub fn outcome(&self) -> Result<&Bytes, &str> {
        self.outcome.as_ref().map_err(String::as_str)
    }

    /// Decodes the result. A job that has ended with an error gives `Ok(Err(cause))`.
    ///
    /// # Errors
    /// `internal` if the result is not JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<Result<T, &str>, ServiceError> {
        let invalid =
            |error| ServiceError::internal(format!("cannot decode the result of {}: {error}", self.job.describe()));

        match self.outcome() {
            // A worker in another language may have returned nothing.
            Ok(result) if result.is_empty() => serde_json::from_str("null").map(Ok).map_err(invalid),
            Ok(result) => serde_json::from_slice(result).map(Ok).map_err(invalid),
            Err(cause) => Ok(Err(cause)),
        }
    }
}
