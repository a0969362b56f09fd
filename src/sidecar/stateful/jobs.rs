//! Runs an attempt at a job as a request to the worker. Start at `JobClient::run`.
//!
//! Jobs have connections of their own, and take no permit for calls. Their responses are no sign of life, so a worker
//! whose threads they occupy counts as down as soon as any other that does not respond.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE, RETRY_AFTER};
use hyper::{HeaderMap, Request, Response, StatusCode};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::contract::{encode_job, parse_job_limits};
use super::job_response::{JobDecoder, MissingResult, Progress};
use crate::host::container::descriptor_limit;
use crate::sidecar::contract::{WorkerUrl, is_close_delimited};
use crate::sidecar::link::WorkerLink;
use crate::sidecar::pool::{
    ConnectionPool, ExchangeError, ExchangeErrorKind, Reuse, WorkerConnection, incomplete_response,
};
use crate::sidecar::response::{check_uncompressed, failure_of};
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

/// Counts an attempt as running until it is dropped.
struct RunningJob<'a>(&'a AtomicUsize);

impl<'a> RunningJob<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for RunningJob<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) struct JobClient {
    pool: ConnectionPool,
    connecting: Semaphore,
    offered: Mutex<OfferedJobs>,
    /// From a successful health check until the worker fails one, or does not accept a job.
    is_accepting: AtomicBool,
    running: AtomicUsize,
}

impl JobClient {
    pub(super) fn new(url: &WorkerUrl) -> Self {
        Self {
            pool: ConnectionPool::new(url.parsed.clone()),
            connecting: Semaphore::new(CONNECTING_MAX),
            offered: Mutex::default(),
            is_accepting: AtomicBool::new(false),
            running: AtomicUsize::new(0),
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
        if let Some(warning) = warning.as_ref().filter(|_| warning != offered.warning) {
            tracing::warn!("{warning}");
        }

        *offered = OfferedJobs { limits: Arc::new(limits), warning };
    }

    /// Continues the description of a worker that does not respond. `None` if no job is running.
    pub(super) fn describe_occupation(&self) -> Option<String> {
        let jobs = match self.running.load(Ordering::Relaxed) {
            0 => return None,
            1 => "1 running job".to_owned(),
            count => format!("{count} running jobs"),
        };

        Some(format!(
            r#"; {jobs} may have taken all its threads: give it more threads than the limits under "jobs" add up to"#
        ))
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

        let _running = RunningJob::new(&self.running);
        let mut decoder = JobDecoder::default();

        let response = tokio::select! {
            biased;
            response = timeout(job.timeout(), self.exchange(connection, request, job, &mut decoder)) => response,
            reason = instance.wait_for_failure() => return Err(JobError::new(reason)),
        };

        let response = response.map_err(|_| describe_timeout(job, &decoder))??;
        if !response.status().is_success() {
            return Err(self.judge_status(link, &response, &path).await);
        }

        decoder.finish(!is_close_delimited(&response)).map_err(|missing| match missing {
            MissingResult::Invalid(reason) => JobError::new(describe_invalid(&reason)),
            MissingResult::TooLarge => JobError { cause: String::new(), kind: JobErrorKind::ResultTooLarge },
        })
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
            Ok(response) if response.status().is_success() => {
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
    let mut report = |progress: Progress<'_>| match progress {
        Progress::Json(json) => job.set_progress_json(json),
        Progress::TooLarge(bytes) => job.skip_progress(bytes),
    };

    while error_body.len() < ERROR_BODY_MAX_BYTES
        && let Some(frame) = body.frame().await
    {
        let Ok(chunk) = frame.map_err(|error| incomplete_response(&error))?.into_data() else { continue };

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
