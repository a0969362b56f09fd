//! Runs an attempt at a job as a request to the worker. Start at `JobClient::run`.
//!
//! Jobs have connections of their own, and take no permit for calls. Their responses are no sign of life, so a worker
//! whose threads they occupy counts as down as soon as any other that does not respond.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE, RETRY_AFTER, SERVER};
use hyper::{HeaderMap, Request, Response, StatusCode};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::contract::{encode_job, parse_job_limits};
use super::job_occupation::JobOccupation;
use super::job_response::{JobDecoder, MissingResult, ProgressReport};
use crate::host::container::descriptor_limit;
use crate::sidecar::contract::{WorkerUrl, is_close_delimited};
use crate::sidecar::instance::WorkerInstance;
use crate::sidecar::link::WorkerLink;
use crate::sidecar::pool::{
    ConnectionPool, ExchangeError, ExchangeErrorKind, Reuse, WorkerConnection, incomplete_response,
};
use crate::sidecar::response::{check_uncompressed, failure_of};
use crate::sidecar::suspects::{COINCIDENCE_TIME, JobTrial, JobVerdict};
use crate::state::{JobAttempt, JobError, JobErrorKind, JobLimits};

/// If the worker's listen queue is full, only this many jobs compete with calls for a place in it.
const CONNECTING_MAX: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Jobs may take this fraction (1/n) of the open files. Callers, watches and the logs need the rest.
const DESCRIPTOR_DIVISOR: u64 = 5;
/// The rest of an unsuccessful response is not read.
const ERROR_BODY_MAX_BYTES: usize = 16 * 1024;

/// The jobs of the last valid health response.
#[derive(Default)]
struct OfferedJobs {
    limits: Arc<JobLimits>,
    /// The last one that was logged.
    warning: Option<String>,
}

pub(super) struct JobClient {
    pool: ConnectionPool,
    connecting: Semaphore,
    offered: Mutex<OfferedJobs>,
    /// From a successful health check until the worker fails one, or does not accept a job.
    is_accepting: AtomicBool,
    occupation: JobOccupation,
}

impl JobClient {
    pub(super) fn new(url: &WorkerUrl) -> Self {
        Self {
            pool: ConnectionPool::new(url.parsed.clone()),
            connecting: Semaphore::new(CONNECTING_MAX),
            offered: Mutex::default(),
            is_accepting: AtomicBool::new(false),
            occupation: JobOccupation::default(),
        }
    }

    fn offered(&self) -> MutexGuard<'_, OfferedJobs> {
        self.offered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn limits(&self) -> Arc<JobLimits> {
        Arc::clone(&self.offered().limits)
    }

    pub(super) fn is_accepting(&self) -> bool {
        self.is_accepting.load(Ordering::Relaxed)
    }

    pub(super) fn set_accepting(&self, is_accepting: bool) {
        self.is_accepting.store(is_accepting, Ordering::Relaxed);
        self.pool.close_expired();
    }

    /// Adopts the jobs in a valid health response.
    pub(super) fn adopt(&self, health: &[u8]) {
        let (limits, warning) = match parse_job_limits(health) {
            Ok(limits) => within_descriptors(limits, descriptor_limit()),
            Err(reason) => (JobLimits::new(), Some(format!(r#"ignoring "jobs" in the worker's /health: {reason}"#))),
        };

        let mut offered = self.offered();
        if warning != offered.warning
            && let Some(warning) = &warning
        {
            tracing::warn!("{warning}");
        }

        *offered = OfferedJobs { limits: Arc::new(limits), warning };
    }

    /// Continues the description of a worker that does not respond. `None` if no job can be the cause.
    pub(super) fn describe_occupation(&self) -> Option<String> {
        self.occupation.describe()
    }

    /// Dropping the future closes the job's connection.
    pub(super) async fn run(&self, link: &WorkerLink, job: &JobAttempt) -> Result<Bytes, JobError> {
        let instance = link.instance();
        let (path, body) = encode_job(job)?;
        let request = link.post(&path).header(CONTENT_TYPE, "application/json").header(CONTENT_LENGTH, body.len());
        let request = request.body(Full::new(body))?;

        let connection = self.connect().await?;
        if instance.failure().is_some() {
            return Err(self.not_started());
        }

        let trial = link.suspects.admit_job(job.key(), job.id(), Arc::clone(&instance));
        let trial = trial.map_err(|verdict| crash_error(&verdict, "it waits for its next attempt"))?;

        let running = self.occupation.start();
        let mut decoder = JobDecoder::default();

        let response = tokio::select! {
            biased;
            response = timeout(job.timeout(), self.exchange(connection, request, job, &mut decoder)) => response,
            reason = instance.wait_for_failure() => Ok(Err(JobError::new(reason))),
        };

        let response = response.map_err(|_| describe_timeout(job, &decoder))?;
        running.record_end();

        let ended = match response {
            Ok(response) if response.status().is_success() => decoded_result(decoder, &response),
            Ok(response) => {
                trial.record_survival();
                return Err(self.judge_status(link, &response, &path).await);
            }
            Err(error) => Err(error),
        };

        match ended {
            Err(error @ JobError { kind: JobErrorKind::Failed(_), .. }) => {
                Err(Box::pin(self.judge_break(link, &instance, trial, error)).await)
            }
            ended => {
                trial.record_survival();
                ended
            }
        }
    }

    /// Finds out whether an attempt has got no valid response because the worker has crashed.
    async fn judge_break(
        &self,
        link: &WorkerLink,
        instance: &WorkerInstance,
        trial: JobTrial<'_>,
        error: JobError,
    ) -> JobError {
        let verdict = trial.judge();
        sleep(COINCIDENCE_TIME).await;

        let fails_check = instance.failure().is_none() && link.fails_health_check().await;
        if !fails_check && instance.failure().is_none() {
            trial.record_survival();
            return error;
        }

        trial.record_crash();
        crash_error(&verdict, instance.failure().unwrap_or(&error.cause))
    }

    /// No job starts until the next successful health check.
    fn not_started(&self) -> JobError {
        self.set_accepting(false);

        JobError { cause: String::new(), kind: JobErrorKind::NotStarted }
    }

    async fn connect(&self) -> Result<WorkerConnection, JobError> {
        let connect = async {
            let _permit = self.connecting.acquire().await;
            if self.is_accepting() { self.pool.connection(Reuse::Allowed).await.ok() } else { None }
        };

        timeout(CONNECT_TIMEOUT, connect).await.ok().flatten().ok_or_else(|| self.not_started())
    }

    /// The body of a successful response goes to the decoder. That of any other is returned.
    async fn exchange(
        &self,
        mut connection: WorkerConnection,
        request: Request<Full<Bytes>>,
        job: &JobAttempt,
        decoder: &mut JobDecoder,
    ) -> Result<Response<Bytes>, JobError> {
        match connection.exchange_with(request, |response| read_response(response, job, decoder)).await {
            Ok(response) if leaves_connection_reusable(&response) => {
                self.pool.release(connection, response.status());
                Ok(response)
            }
            Ok(response) => Ok(response),
            Err(error) if error.kind == ExchangeErrorKind::NotSent => Err(self.not_started()),
            Err(error) => Err(JobError::new(error.reason)),
        }
    }

    async fn judge_status(&self, link: &WorkerLink, response: &Response<Bytes>, path: &str) -> JobError {
        // A server that is starting or stopping responds so, without running the handler.
        if response.status() == StatusCode::SERVICE_UNAVAILABLE && Box::pin(link.fails_health_check()).await {
            return self.not_started();
        }

        let mut cause = failure_of(response).message;
        if matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
            cause = format!("{cause:.180}; check that the worker has the route POST {path}");
        }

        JobError { cause, kind: JobErrorKind::Failed(retry_after(response.headers())) }
    }
}

/// uvicorn closes the connection when a background task of an earlier request fails, which would end another job.
fn leaves_connection_reusable(response: &Response<Bytes>) -> bool {
    let is_uvicorn = response.headers().get_all(SERVER).iter().any(|server| server == "uvicorn");

    response.status().is_success() && !is_uvicorn
}

async fn read_response(
    response: Response<Incoming>,
    job: &JobAttempt,
    decoder: &mut JobDecoder,
) -> Result<Response<Bytes>, ExchangeError> {
    let (head, mut body) = response.into_parts();
    let mut response = Response::from_parts(head, Bytes::new());
    let mut error_body = Vec::new();

    let invalid =
        |reason: String| ExchangeError { reason: describe_invalid(&reason), kind: ExchangeErrorKind::BadResponse };
    let mut report = |progress: ProgressReport<'_>| match progress {
        ProgressReport::Json(json) => job.set_progress_json(json),
        ProgressReport::TooLarge(bytes) => job.skip_progress(bytes),
    };

    while error_body.len() < ERROR_BODY_MAX_BYTES
        && let Some(frame) = body.frame().await
    {
        let Ok(chunk) = frame.map_err(|error| describe_cut(&error))?.into_data() else { continue };

        if response.status().is_success() {
            *response.body_mut() = chunk;
            check_uncompressed(&response).map_err(invalid)?;
            decoder.push(&std::mem::take(response.body_mut()), &mut report).map_err(invalid)?;
        } else {
            error_body.extend_from_slice(&chunk);
        }
    }

    Ok(response.map(|_| error_body.into()))
}

/// A handler that fails after its status has been sent can only close the connection.
fn describe_cut(error: &hyper::Error) -> ExchangeError {
    let error = incomplete_response(error);

    ExchangeError { reason: format!("{}; see the worker's log", error.reason), ..error }
}

fn decoded_result(decoder: JobDecoder, response: &Response<Bytes>) -> Result<Bytes, JobError> {
    decoder.finish(!is_close_delimited(response)).map_err(|missing| match missing {
        MissingResult::Invalid(reason) => JobError::new(describe_invalid(&reason)),
        MissingResult::TooLarge => JobError { cause: String::new(), kind: JobErrorKind::ResultTooLarge },
    })
}

fn crash_error(verdict: &JobVerdict, reason: &str) -> JobError {
    let cause = match verdict.crashes {
        1 => format!("the worker failed while this job was running: {reason}"),
        crashes => format!("the worker failed {crashes} times while this job was running: {reason}"),
    };

    JobError { cause, kind: JobErrorKind::WorkerCrashed(verdict.crash) }
}

fn describe_invalid(reason: &str) -> String {
    format!("invalid response: {reason}")
}

fn describe_timeout(job: &JobAttempt, decoder: &JobDecoder) -> JobError {
    let problem = if decoder.has_result() { "sent its result, but did not end its response" } else { "did not finish" };

    JobError::new(format!("the job {problem} within its timeout of {:?}", job.timeout()))
}

/// A date counts from the response's own `Date`, so that no clocks are compared.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text_of = |name| headers.get(name)?.to_str().ok();
    let date_of = |name| OffsetDateTime::parse(text_of(name)?, &Rfc2822).ok();

    match text_of(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => (date_of(RETRY_AFTER)? - date_of(DATE)?).try_into().ok(),
    }
}

/// Lowers all limits in proportion if their connections would not fit, and then also returns a warning.
fn within_descriptors(mut limits: JobLimits, descriptors: Option<u64>) -> (JobLimits, Option<String>) {
    let available = descriptors.unwrap_or(u64::MAX) / DESCRIPTOR_DIVISOR;
    let wanted: u64 = limits.values().map(|limit| *limit as u64).sum();
    if wanted <= available {
        return (limits, None);
    }

    for limit in limits.values_mut().filter(|limit| **limit > 0) {
        *limit = ((*limit as u128 * u128::from(available) / u128::from(wanted)) as usize).max(1);
    }

    let warning = format!("this node runs only {available} jobs at once; for more, raise its limit of open files");
    (limits, Some(warning))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let delay_of = |value: &str| {
            let headers = [(RETRY_AFTER, value), (DATE, "Sun, 03 Jan 2027 10:00:00 GMT")];
            retry_after(&headers.into_iter().map(|(name, value)| (name, value.parse().unwrap())).collect())
        };

        let values = ["7", "1.5", "Sun, 03 Jan 2027 10:02:00 GMT", "Sun, 03 Jan 2027 09:00:00 GMT", "-1", "soon"];
        let seconds = values.map(|value| delay_of(value).map(|delay| delay.as_secs_f64()));
        assert_eq!(seconds, [Some(7.0), Some(1.5), Some(120.0), None, None, None]);
    }

    #[test]
    fn limits_that_exceed_the_open_files_shrink_in_proportion_and_none_to_zero() {
        let limits = JobLimits::from(
            [("a", 3000), ("b", 999), ("c", 1), ("d", 0)].map(|(name, limit)| (name.to_owned(), limit)),
        );
        assert_eq!(within_descriptors(limits.clone(), Some(20_000)), (limits.clone(), None));

        let (lowered, warning) = within_descriptors(limits, Some(1000));
        assert_eq!(Vec::from_iter(lowered.into_values()), [150, 49, 1, 0]);
        assert!(warning.unwrap().contains("only 200 jobs"));
    }
}
