//! Exchanges requests with a worker of either kind, checks its health, and finds out why an exchange has failed.
//!
//! A worker whose health check is late or shed may be *busy*: its check waits in a queue, or a request blocks its only
//! thread. It is *silent* if it also responds to nothing else. The supervisors decide how long that may last.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use parking_lot::RwLock;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

use super::contract::{WorkerUrl, instance_id};
use super::instance::WorkerInstance;
use super::pool::{ConnectionPool, ExchangeError, ExchangeErrorKind, Reuse};
use super::response::failure_of;
use super::suspects::{COINCIDENCE_TIME, CrashSuspects, Evidence, Trial};
use crate::node::{Ring, WeakRing};
use crate::rpc::{TRACE_HEADER, current_trace};
use crate::service::{Grant, ServiceError};
use crate::types::{BootClock, Clock, ErrorCode, lazy_timeout};

const HEALTH_RESPONSE_MAX_BYTES: usize = 64 * 1024;
/// After a failed request, a health check that takes longer may have waited for a new process.
const SURVIVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A health check without a 2xx response.
pub(super) struct FailedProbe {
    pub(super) reason: String,
    /// `None` without a response.
    pub(super) status: Option<StatusCode>,
    /// Whether the check has timed out, or was shed.
    pub(super) is_busy: bool,
}

impl FailedProbe {
    /// A 503 may shed load, but is also how a worker says that it is unhealthy.
    fn is_unhealthy(&self) -> bool {
        !self.is_busy || self.status == Some(StatusCode::SERVICE_UNAVAILABLE)
    }
}

/// The state of an instance just after one of its requests has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Survival {
    Healthy,
    Slow,
    /// It responds to its health check, with an error.
    Unhealthy,
    /// It has ended, or another instance responds.
    Gone,
}

pub(crate) struct WorkerLink {
    pub(super) url: WorkerUrl,
    pub(super) pool: ConnectionPool,
    max_calls: usize,
    permits: Semaphore,
    pub(super) suspects: Arc<CrashSuspects>,
    ring: OnceLock<WeakRing>,
    instance: RwLock<Arc<WorkerInstance>>,
    /// Whether a request has had a response since the last health check.
    has_responded: AtomicBool,
    /// According to the last health check.
    is_busy: AtomicBool,
    /// According to the last health check, or to a later `fails_health_check`.
    is_unhealthy: AtomicBool,
    /// Whether a request was sent since the last sign of life.
    owes_response: AtomicBool,
}

impl WorkerLink {
    pub(super) fn new(url: WorkerUrl, max_calls: usize) -> Self {
        Self {
            pool: ConnectionPool::new(url.parsed.clone()),
            url,
            max_calls,
            permits: Semaphore::new(max_calls),
            suspects: Arc::default(),
            ring: OnceLock::new(),
            instance: RwLock::default(),
            has_responded: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            is_unhealthy: AtomicBool::new(false),
            owes_response: AtomicBool::new(false),
        }
    }

    /// Lets the sidecar see what the other members announce, and exchange crash counts with them.
    pub(crate) fn set_ring(&self, ring: &Ring) {
        self.ring.get_or_init(|| ring.downgrade());
        Arc::clone(&self.suspects).share_with(ring);
    }

    pub(super) fn ring(&self) -> Option<Ring> {
        self.ring.get()?.upgrade()
    }

    /// Waits for up to `patience` until the worker may take another call.
    pub(super) async fn acquire_permit(&self, patience: Duration) -> Result<SemaphorePermit<'_>, ServiceError> {
        let permit = lazy_timeout(patience, pin!(self.permits.acquire())).await;

        permit.and_then(Result::ok).ok_or_else(|| {
            let message = format!("the worker is busy with {} calls; retry later", self.max_calls);
            ServiceError::not_executed(ErrorCode::Overloaded, message)
        })
    }

    pub(super) fn has_running_calls(&self) -> bool {
        self.permits.available_permits() < self.max_calls
    }

    pub(super) fn instance(&self) -> Arc<WorkerInstance> {
        Arc::clone(&self.instance.read())
    }

    /// Returns the previous instance.
    pub(super) fn replace_instance(&self, instance: WorkerInstance) -> Arc<WorkerInstance> {
        std::mem::replace(&mut *self.instance.write(), Arc::new(instance))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Fails with `overloaded` while the worker is still behind with requests that have timed out.
    pub(super) fn check_backlog(&self) -> Result<(), ServiceError> {
        if self.is_busy() { self.pool.check_backlog() } else { Ok(()) }
    }

    pub(super) fn describe_check(&self, reason: &str) -> String {
        format!("GET {}/health: {reason}", self.url)
    }

    /// Begins a request within the current trace.
    pub(super) fn post(&self, path: &str) -> Builder {
        let request = self.url.request(Method::POST, path);
        current_trace().into_iter().fold(request, |request, trace| request.header(TRACE_HEADER, trace))
    }

    /// The supervisor's periodic `probe`. Also returns whether any other request has had a response since the last.
    pub(super) async fn check_health(&self, limit: Duration) -> (Result<Response<Bytes>, FailedProbe>, bool) {
        let result = self.probe(limit).await;
        let has_responded = self.has_responded.swap(false, Ordering::Relaxed) | self.pool.take_late_responses();
        let is_busy = result.as_ref().is_err_and(|failed| failed.is_busy);

        // A rate limiter can reject the checks themselves, which must not cost an idle worker its state.
        let is_limited = result.as_ref().is_err_and(|failed| failed.status == Some(StatusCode::TOO_MANY_REQUESTS));
        let is_idle = !self.owes_response.load(Ordering::Relaxed);
        let has_responded = has_responded || is_limited && is_idle && !self.instance().id.is_empty();

        self.is_busy.store(is_busy, Ordering::Relaxed);
        self.is_unhealthy.store(result.as_ref().is_err_and(FailedProbe::is_unhealthy), Ordering::Relaxed);
        self.instance().set_silent(is_busy && !has_responded);

        if result.is_ok() {
            self.owes_response.store(false, Ordering::Relaxed);
            self.pool.close_abandoned();
        }

        (result, has_responded)
    }

    /// Sends `GET /health`, and fails unless the status is 2xx.
    pub(super) async fn probe(&self, limit: Duration) -> Result<Response<Bytes>, FailedProbe> {
        let response = self.get_health(limit).await?;
        if response.status().is_success() {
            return Ok(response);
        }

        let reason = failure_of(&response).message;
        Err(FailedProbe { reason, status: Some(response.status()), is_busy: is_shed(&response) })
    }

    async fn get_health(&self, limit: Duration) -> Result<Response<Bytes>, FailedProbe> {
        let failed = |reason, is_busy| FailedProbe { reason, status: None, is_busy };

        let request = self.url.request(Method::GET, "/health").body(Full::default());
        let request = request.map_err(|error| failed(error.to_string(), false))?;

        let response = timeout(limit, self.pool.exchange(request, HEALTH_RESPONSE_MAX_BYTES)).await;
        response.map_err(|_| failed("no response".to_owned(), true))?.map_err(|error| failed(error.reason, false))
    }

    /// Whether the worker's framework knows no route with this path. `OPTIONS` runs no handler for `POST`.
    pub(super) async fn lacks_path(&self, path: &str) -> Result<bool, String> {
        let request = self.url.request(Method::OPTIONS, path).body(Full::default());
        let request = request.map_err(|error| error.to_string())?;

        let response = timeout(SURVIVAL_CHECK_TIMEOUT, self.pool.exchange(request, HEALTH_RESPONSE_MAX_BYTES)).await;
        let response = response.map_err(|_| "no response".to_owned())?.map_err(|error| error.reason)?;

        Ok(response.status() == StatusCode::NOT_FOUND)
    }

    /// False if the worker is only slow to respond.
    pub(super) async fn fails_health_check(&self) -> bool {
        let survival = self.check_survival(&self.instance(), SURVIVAL_CHECK_TIMEOUT).await;
        let is_unhealthy = matches!(survival, Survival::Unhealthy | Survival::Gone);

        self.is_unhealthy.fetch_or(is_unhealthy, Ordering::Relaxed);
        is_unhealthy
    }

    /// The evidence against a message that is sent now, should the worker respond with an error and then fail its
    /// health check. The message can be the cause only if the worker is healthy at present.
    pub(super) fn evidence_of_ill_health(&self) -> Evidence {
        if self.is_unhealthy.load(Ordering::Relaxed) { Evidence::None } else { Evidence::Crashed }
    }

    pub(super) async fn check_survival(&self, instance: &WorkerInstance, limit: Duration) -> Survival {
        let response = match self.get_health(limit).await {
            Ok(response) => response,
            Err(failed) if failed.is_busy => return Survival::Slow,
            Err(_) => return Survival::Gone,
        };

        // A stateful worker does not name its instance.
        let is_same = instance.id.is_empty() || instance_id(response.headers()) == Some(&instance.id);

        match (is_same, response.status()) {
            (true, StatusCode::TOO_MANY_REQUESTS) if instance.id.is_empty() => Survival::Healthy,
            (true, StatusCode::TOO_MANY_REQUESTS) => Survival::Slow,
            (true, status) if status.is_success() => Survival::Healthy,
            (true, _) => Survival::Unhealthy,
            (false, _) if instance_id(response.headers()).is_none() && is_shed(&response) => Survival::Slow,
            (false, _) => Survival::Gone,
        }
    }

    /// Sends a request once, and returns its response of any status. The caller limits the wait, which also ends when
    /// the instance fails.
    pub(super) async fn exchange(
        &self,
        instance: &WorkerInstance,
        request: Request<Full<Bytes>>,
        max_bytes: usize,
        reuse: Reuse,
        trial: Option<&mut Trial<'_>>,
    ) -> Result<Response<Bytes>, ExchangeError> {
        let sent_at = BootClock.now();
        self.owes_response.store(true, Ordering::Relaxed);

        let response = tokio::select! {
            biased;
            response = self.pool.exchange_work(request, max_bytes, reuse) => response,
            reason = instance.wait_for_failure() => {
                return Err(ExchangeError { reason: reason.to_owned(), kind: ExchangeErrorKind::Abandoned });
            }
        };

        let response = response.inspect_err(|error| match trial {
            _ if !error.is_disconnect() => {}
            Some(trial) => trial.record_disconnect(sent_at),
            None => self.suspects.record_anonymous_disconnect(instance, sent_at),
        })?;

        // A proxy sends 5xx for a worker that is down. A worker that would lose its state may also just shed load.
        let is_sign_of_life = match instance.id.is_empty() {
            true => !matches!(response.status().as_u16(), 429 | 502..=504),
            false => instance_id(response.headers()).is_some() || !response.status().is_server_error(),
        };

        if is_sign_of_life {
            self.has_responded.store(true, Ordering::Relaxed);
            self.owes_response.store(false, Ordering::Relaxed);
        }

        Ok(response)
    }

    /// Like `exchange`, for a turn, message or batch, which may run twice. It is sent again if an earlier request may
    /// have broken its connection, and the `grants` are still current. `BadResponse` means that the worker is healthy.
    pub(super) async fn exchange_repeatable(
        &self,
        instance: &WorkerInstance,
        request: Request<Full<Bytes>>,
        max_bytes: usize,
        grants: &[Grant],
        mut trial: Option<&mut Trial<'_>>,
    ) -> Result<Response<Bytes>, ExchangeError> {
        use ExchangeErrorKind::{BadResponse, BrokenAfterReuse, NotSent, WorkerFailed};

        let is_suspect = trial.as_ref().is_some_and(|trial| trial.is_suspect());
        let mut reuse = if is_suspect { Reuse::Never } else { Reuse::Allowed };
        let mut was_sent = false;

        loop {
            let error = match self.exchange(instance, request.clone(), max_bytes, reuse, trial.as_deref_mut()).await {
                Err(error) if error.is_disconnect() => error,
                Err(error) if error.kind == NotSent && was_sent => {
                    return Err(ExchangeError { kind: WorkerFailed, ..error });
                }
                ended => return ended,
            };

            sleep(COINCIDENCE_TIME).await;
            let survival = Box::pin(self.check_survival(instance, SURVIVAL_CHECK_TIMEOUT)).await;

            let is_healthy = survival == Survival::Healthy && instance.failure().is_none();

            // A slow check may have waited for a new process, which only a stateful worker can do without hooks.
            let is_usable =
                is_healthy || survival == Survival::Slow && instance.id.is_empty() && instance.failure().is_none();

            if error.kind != BrokenAfterReuse || !is_usable || !grants.iter().all(Grant::is_current) {
                return Err(ExchangeError { kind: if is_healthy { BadResponse } else { WorkerFailed }, ..error });
            }

            reuse = Reuse::Never;
            was_sent = true;
        }
    }
}

/// Whether the response sheds load, as `uvicorn --limit-concurrency` does before the request reaches the application.
fn is_shed(response: &Response<Bytes>) -> bool {
    let is_from_server = instance_id(response.headers()).is_none();

    response.status() == StatusCode::TOO_MANY_REQUESTS
        || (response.status() == StatusCode::SERVICE_UNAVAILABLE && is_from_server)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Closes the connection at the first other request.
    async fn pass_health_checks(mut stream: TcpStream) {
        let mut request = [0; 1024];

        while stream.read(&mut request).await.is_ok_and(|length| request[..length].starts_with(b"GET")) {
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_request_that_cannot_be_sent_a_second_time_still_counts_as_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = WorkerLink::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap(), 1);
        let limit = Duration::from_secs(30);

        let accept_two = async move {
            let streams = [listener.accept().await.unwrap().0, listener.accept().await.unwrap().0];
            streams.map(|stream| tokio::spawn(pass_health_checks(stream)))
        };

        let (first, second, _tasks) = tokio::join!(link.probe(limit), link.probe(limit), accept_two);
        assert!(first.is_ok() && second.is_ok());

        let request = link.post("/call/charge").body(Full::default()).unwrap();
        let result = link.exchange_repeatable(&link.instance(), request, 100, &[], None).await;

        assert_eq!(result.unwrap_err().kind, ExchangeErrorKind::WorkerFailed);
    }
}
