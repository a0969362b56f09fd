//! Sends requests to a worker that keeps its own state, and decides when it has failed.
//!
//! Its instance names itself in every response. The node's partitions belong to the instance that the sidecar has
//! *adopted*. Once that has failed, nothing more is sent until the next is adopted.
//!
//! A busy worker has failed only if it is silent for longer than its pending requests may take.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Builder;
use parking_lot::Mutex;

use super::contract::{WorkerDescription, WorkerUrl, instance_id, is_close_delimited, not_executed, outcome_unknown};
use super::instance::{RequestInFlight, WorkerInstance};
use super::json::declared_batch_size;
use super::link::{Survival, WorkerLink};
use super::pool::{ExchangeError, ExchangeErrorKind, Reuse};
use super::response::{check_uncompressed, failure_of};
use super::suspects::Trial;
use crate::service::{Grant, ServiceError};
use crate::types::{BootClock, Clock};

pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const NO_INSTANCE_HEADER: &str = "the response has no Ring-Instance header";
const RESTARTED: &str = "the worker restarted: its Ring-Instance changed";

/// Why a worker cannot be adopted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("{0}")]
    Down(String),
    /// Waiting would not help.
    #[error("{0}")]
    Misconfigured(String),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ExchangeRules<'a> {
    pub(super) max_bytes: usize,
    /// How long the caller will wait. The worker may be silent for that long.
    pub(super) time: Duration,
    /// Empty unless the request may reach the worker twice, as a message may while these grants are current.
    pub(super) repeatable_under: &'a [Grant],
}

/// The time since the last successful health check.
#[derive(Default)]
struct Outage {
    /// Since the last response of any kind.
    silent_for: Duration,
    /// The time of the checks that failed for another reason than load.
    unhealthy_for: Duration,
    /// The longest time limit of the requests that may be keeping the worker busy.
    grace: Duration,
}

/// `Service::operations` needs static names. Each distinct name is leaked once, however often the worker restarts.
pub(super) fn intern(name: String) -> &'static str {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

    let mut names = NAMES.lock();
    let name = names.get(name.as_str()).copied().unwrap_or_else(|| name.leak());
    names.insert(name);

    name
}

pub(crate) struct Worker {
    pub(crate) link: WorkerLink,
    /// How long the worker may fail its health checks.
    timeout: Duration,
    consumes: bool,
}

impl Worker {
    pub(crate) fn new(url: WorkerUrl, max_calls: usize, timeout: Duration, consumes: bool) -> Self {
        Self { link: WorkerLink::new(url, max_calls), timeout, consumes }
    }

    /// Adopts the running instance, if it is healthy. Returns whether it is the one that was adopted before.
    pub(super) async fn adopt(&self) -> Result<bool, ProbeError> {
        let (response, _) = self.link.check_health(self.timeout / 2).await;
        let response = response.map_err(|failed| ProbeError::Down(self.link.describe_check(&failed.reason)))?;

        let misconfigured = |reason: &str| ProbeError::Misconfigured(self.link.describe_check(reason));
        check_uncompressed(&response).map_err(|reason| misconfigured(&reason))?;

        let anonymous =
            || misconfigured(&format!("{NO_INSTANCE_HEADER}; add it, or use --state for a stateful worker"));
        let id = instance_id(response.headers()).ok_or_else(anonymous)?.to_vec();
        let WorkerDescription { operations, hooks, batch, .. } =
            WorkerDescription::parse(response.body(), self.consumes).map_err(|reason| misconfigured(&reason))?;
        let batch_size = if self.consumes { declared_batch_size(&batch) } else { Ok(0) };
        let batch_size = batch_size.map_err(|reason| misconfigured(&reason))?;

        let is_same = id == self.link.instance().id;
        let operations = operations.into_iter().map(intern).collect();
        let instance = WorkerInstance::new(id, operations, hooks, batch_size);
        self.link.replace_instance(instance);

        Ok(is_same)
    }

    /// Checks the adopted instance until it fails, and returns the reason.
    pub(super) async fn watch(&self) -> String {
        let instance = self.link.instance();
        tokio::select! {
            reason = instance.wait_for_failure() => reason.to_owned(),
            reason = self.probe_until_failed(&instance) => reason,
        }
    }

    async fn probe_until_failed(&self, instance: &WorkerInstance) -> String {
        let mut outage = Outage::default();
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let started = BootClock.now();
            let (result, has_responded) = self.link.check_health(self.timeout / 2).await;

            let failed = match result.as_ref().map(|response| instance_id(response.headers())) {
                Ok(None) => return format!("GET /health: {NO_INSTANCE_HEADER}"),
                Ok(Some(id)) if id != instance.id => return RESTARTED.to_owned(),
                Ok(Some(_)) => {
                    outage = Outage::default();
                    continue;
                }
                Err(failed) => failed,
            };

            // A request that was sent after the silence began cannot be its cause.
            if outage.silent_for.is_zero() {
                outage.grace = outage.grace.max(instance.longest_pending_limit());
            }

            // Counts each probe as at most its timeout, so that a pause of this process is not blamed on the worker.
            let elapsed = PROBE_INTERVAL + BootClock.now().since(started).min(self.timeout / 2);
            outage.silent_for = if has_responded { Duration::ZERO } else { outage.silent_for + elapsed };

            if !failed.is_busy {
                outage.unhealthy_for += elapsed;
            } else if has_responded {
                outage.unhealthy_for = Duration::ZERO;
            }

            let limit = if outage.unhealthy_for >= self.timeout { self.timeout } else { self.timeout + outage.grace };
            if outage.silent_for.max(outage.unhealthy_for) >= limit {
                return format!("the worker failed its health checks for {limit:?}: {}", failed.reason);
            }
        }
    }

    /// Sends a request to the adopted instance, and returns its response of any status. The caller limits the wait.
    pub(super) async fn send(
        &self,
        request: Builder,
        body: Bytes,
        rules: ExchangeRules<'_>,
        trial: Option<&mut Trial<'_>>,
    ) -> Result<Response<Bytes>, ServiceError> {
        let instance = self.link.instance();
        instance.check()?;

        // Without this header, some servers cannot tell that a body is empty.
        let request = request.header(CONTENT_LENGTH, body.len());
        let request = request.body(Full::new(body)).map_err(|error| not_executed(&error.to_string()))?;

        let _pending = RequestInFlight::new(&instance, rules.time);
        let response = match rules.repeatable_under {
            [] => self.link.exchange(&instance, request, rules.max_bytes, Reuse::Allowed, trial).await,
            grants => Box::pin(self.link.exchange_repeatable(&instance, request, rules.max_bytes, grants, trial)).await,
        };

        let response = response.map_err(|ExchangeError { reason, kind }| match kind {
            ExchangeErrorKind::NotSent => not_executed(&reason),
            _ => outcome_unknown(&reason),
        })?;

        match instance_id(response.headers()) {
            Some(id) if id != instance.id => Err(outcome_unknown(instance.fail(RESTARTED))),
            Some(_) if is_close_delimited(&response) && Box::pin(self.has_died(&instance)).await => {
                Err(outcome_unknown("the worker failed, and its response may be incomplete"))
            }
            Some(_) => Ok(response),
            None if response.status().is_success() => Err(outcome_unknown(NO_INSTANCE_HEADER)),
            None if Box::pin(self.has_died(&instance)).await => {
                let reason = failure_of(&response).message;
                Err(outcome_unknown(&format!("{reason}, and has restarted or is unhealthy")))
            }
            // A framework's own error pages lack the header.
            None => Ok(response),
        }
    }

    /// Whether the instance responds to a health check now.
    pub(super) async fn is_alive(&self, instance: &WorkerInstance) -> bool {
        instance.check().is_ok() && self.link.check_survival(instance, self.timeout / 2).await == Survival::Healthy
    }

    /// Unlike `is_alive`, accepts a worker that is unhealthy, or too busy to respond.
    async fn has_died(&self, instance: &WorkerInstance) -> bool {
        self.link.check_survival(instance, self.timeout / 2).await == Survival::Gone
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_response_without_a_length_counts_only_if_the_worker_survives_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async move {
            for (status, body) in [(200, r#"{"hooks":[]}"#), (200, "1234"), (503, "busy"), (200, "12")] {
                let mut stream = listener.accept().await.unwrap().0;
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);

                stream
                    .write_all(format!("HTTP/1.0 {status} \r\nRing-Instance: 1\r\n\r\n{body}").as_bytes())
                    .await
                    .unwrap();
            }
        });

        let worker = Worker::new(url, 1, Duration::from_secs(60), false);
        worker.adopt().await.unwrap();

        let rules = ExchangeRules { max_bytes: 100, time: Duration::from_secs(60), repeatable_under: &[] };
        let snapshot = || worker.send(worker.link.post("/snapshot"), Bytes::new(), rules, None);
        assert_eq!(snapshot().await.unwrap().body(), "1234");
        assert_eq!(snapshot().await.unwrap_err().code, "unknown");
    }
}
