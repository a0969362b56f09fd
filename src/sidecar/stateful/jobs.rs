//! Runs an attempt at a job as a request to the worker. Start at `JobClient::run`.
//!
//! Jobs have connections of their own, and take no permit for calls. Their responses are no sign of life, so a worker
//! whose threads they occupy counts as down as soon as any other that does not respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE, RETRY_AFTER, SERVER};
use hyper::{HeaderMap, Request, Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::contract::encode_job;
use super::job_occupation::JobOccupation;
use super::job_offer::JobOffer;
use super::job_reader::ResponseReader;
use super::result_memory::ResultMemory;
use crate::host::container::descriptor_limit;
use crate::sidecar::contract::WorkerUrl;
use crate::sidecar::instance::WorkerInstance;
use crate::sidecar::link::WorkerLink;
use crate::sidecar::pool::{ConnectionPool, ExchangeErrorKind, Reuse, WorkerConnection};
use crate::sidecar::response::failure_of;
use crate::sidecar::suspects::{COINCIDENCE_TIME, JobTrial, JobVerdict};
use crate::state::{JobAttempt, JobError, JobErrorKind, JobLimits};
use crate::types::{BootClock, Clock};

/// If the worker's listen queue is full, only this many jobs compete with calls for a place in it.
const CONNECTING_MAX: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A reused connection that breaks within this time may have been closed before the job ran.
const STALE_CONNECTION_TIME: Duration = Duration::from_secs(5);
/// Thousands of jobs can each have a connection.
const BUFFER_MAX_BYTES: usize = 32 * 1024;

/// The jobs of the last valid health response.
#[derive(Default)]
struct OfferedJobs {
    limits: Arc<JobLimits>,
    /// These have been logged.
    warnings: Vec<String>,
}

pub(super) struct JobClient {
    pool: ConnectionPool,
    connecting: Semaphore,
    offered: Mutex<OfferedJobs>,
    /// From a successful health check until the worker fails one, or does not accept a job.
    is_accepting: AtomicBool,
    occupation: JobOccupation,
    result_memory: ResultMemory,
}

impl JobClient {
    pub(super) fn new(url: &WorkerUrl) -> Self {
        Self {
            pool: ConnectionPool::new(url.parsed.clone()).with_buffer_limit(BUFFER_MAX_BYTES),
            connecting: Semaphore::new(CONNECTING_MAX),
            offered: Mutex::default(),
            is_accepting: AtomicBool::new(false),
            occupation: JobOccupation::default(),
            result_memory: ResultMemory::new(),
        }
    }

    fn offered(&self) -> MutexGuard<'_, OfferedJobs> {
        self.offered.lock()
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
        let JobOffer { limits, warnings } = JobOffer::parse(health, descriptor_limit());
        let mut offered = self.offered();

        for warning in warnings.iter().filter(|warning| !offered.warnings.contains(warning)) {
            tracing::warn!("{warning}");
        }

        *offered = OfferedJobs { limits: Arc::new(limits), warnings };
    }

    /// Continues the description of a worker that does not respond. `None` if no job can be the cause.
    pub(super) fn describe_occupation(&self) -> Option<String> {
        self.occupation.describe()
    }

    /// Dropping the future closes the job's connection.
    pub(super) async fn run(&self, link: &WorkerLink, job: &JobAttempt) -> Result<Bytes, JobError> {
        let mut reader = ResponseReader::new(job, &self.result_memory);
        let ended = self.send(link, job, Reuse::Allowed, &mut reader).await;

        match ended {
            Err(JobError { kind: JobErrorKind::Failed(_), .. }) if reader.was_connection_stale => {
                Box::pin(self.send(link, job, Reuse::Never, &mut reader)).await
            }
            ended => ended,
        }
    }

    async fn send(
        &self,
        link: &WorkerLink,
        job: &JobAttempt,
        reuse: Reuse,
        reader: &mut ResponseReader<'_>,
    ) -> Result<Bytes, JobError> {
        let instance = link.instance();
        let (path, body) = encode_job(job)?;
        let request = link.post(&path).header(CONTENT_TYPE, "application/json").header(CONTENT_LENGTH, body.len());
        let request = request.body(Full::new(body))?;

        let connection = self.connect(reuse).await?;
        if instance.failure().is_some() {
            return Err(self.not_started());
        }

        let trial = link.suspects.admit_job(job.key(), job.id(), Arc::clone(&instance));
        let trial = trial.map_err(|verdict| crash_error(&verdict, "it waits for its next attempt"))?;

        let running = self.occupation.start();

        let response = tokio::select! {
            biased;
            response = timeout(job.timeout(), self.exchange(connection, request, reader)) => response,
            reason = instance.wait_for_failure() => Ok(Err(JobError::new(reason))),
        };

        let response = response.map_err(|_| reader.describe_timeout())?;
        running.record_end();

        let ended = match response {
            Ok(response) if response.status().is_success() => reader.finish(&response),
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
        let mut verdict = trial.judge();
        sleep(COINCIDENCE_TIME).await;

        let fails_check = instance.failure().is_none() && link.fails_health_check().await;
        if !fails_check && instance.failure().is_none() {
            trial.record_survival();
            return error;
        }

        // The signal that stops this node may have reached its worker too.
        if link.ring().is_some_and(|ring| ring.is_shutting_down()) {
            verdict.crash.is_failed_attempt = false;
        }

        trial.record_crash();
        crash_error(&verdict, instance.failure().unwrap_or(&error.cause))
    }

    /// No job starts until the next successful health check.
    fn not_started(&self) -> JobError {
        self.set_accepting(false);

        JobError { cause: String::new(), kind: JobErrorKind::NotStarted }
    }

    async fn connect(&self, reuse: Reuse) -> Result<WorkerConnection, JobError> {
        let connect = async {
            let _permit = self.connecting.acquire().await;
            if self.is_accepting() { self.pool.connection(reuse).await.ok() } else { None }
        };

        timeout(CONNECT_TIMEOUT, connect).await.ok().flatten().ok_or_else(|| self.not_started())
    }

    /// The body of a successful response goes to the reader. That of any other is returned.
    async fn exchange(
        &self,
        mut connection: WorkerConnection,
        request: Request<Full<Bytes>>,
        reader: &mut ResponseReader<'_>,
    ) -> Result<Response<Bytes>, JobError> {
        let sent_at = BootClock.now();

        match connection.exchange_with(request, |response| reader.read(response)).await {
            Ok(response) if leaves_connection_reusable(&response) => {
                self.pool.release(connection, response.status());
                Ok(response)
            }
            Ok(response) => Ok(response),
            Err(error) if error.kind == ExchangeErrorKind::NotSent => Err(self.not_started()),
            Err(error) => {
                let is_prompt = BootClock.now().since(sent_at) < STALE_CONNECTION_TIME;
                reader.was_connection_stale = error.kind == ExchangeErrorKind::BrokenAfterReuse && is_prompt;

                Err(reader.abandon(error))
            }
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

fn crash_error(verdict: &JobVerdict, reason: &str) -> JobError {
    let cause = match verdict.crashes {
        1 => format!("the worker failed while this job was running: {reason}"),
        crashes => format!("the worker failed {crashes} times while this job was running: {reason}"),
    };

    JobError { cause, kind: JobErrorKind::Crashed(verdict.crash) }
}

/// A date counts from the response's own `Date`, so that no clocks are compared.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text_of = |name| headers.get(name)?.to_str().ok();
    let date_of = |name| httpdate::parse_http_date(text_of(name)?).ok();

    match text_of(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => date_of(RETRY_AFTER)?.duration_since(date_of(DATE)?).ok(),
    }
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

        for date in ["Sunday, 03-Jan-27 10:02:00 GMT", "Sun Jan  3 10:02:00 2027"] {
            assert_eq!(delay_of(date), Some(Duration::from_secs(120)), "{date}");
        }

        assert_eq!(delay_of("Sun, 03 Jan 2027 11:02:00 +0100"), None, "the date of an email is no HTTP date");
    }
}
