//! Passes stream messages to the worker, and decides whether a failure is the message's fault.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Builder;
use tokio::time::timeout;

use super::body_label::BodyLabel;
use super::contract::{KEY_HEADER, WorkerHook, escape, not_executed};
use super::instance::WorkerInstance;
use super::json::{BATCH_PATH, encode_batch, encode_item};
use super::response::{check_batch_route, failure_of, require_success};
use super::service::WorkerService;
use super::suspects::{Evidence, Trial, Work, isolation_error};
use crate::consumer::{BatchItem, BatchOutcome, Batcher, Handler, StreamMessage, StreamOptions};
use crate::service::{BoxError, Grant, ServiceError};
use crate::types::{BootClock, Clock, ErrorCode};

const JSON_TYPE: &str = "application/json";

pub(crate) struct WorkerHandler {
    service: Arc<WorkerService>,
    message_timeout: Duration,
    has_dead_letter: bool,
    batcher: Batcher,
}

impl WorkerHandler {
    /// A call takes up to twice the message timeout, plus one health check.
    pub(crate) fn new(service: Arc<WorkerService>, options: &mut StreamOptions) -> Self {
        Self {
            service,
            message_timeout: options.message_timeout,
            has_dead_letter: options.dead_letter.is_some(),
            batcher: Batcher::attach_to(options),
        }
    }

    fn request(&self, grant: &Grant, message: &StreamMessage) -> Builder {
        let headers = message.headers.iter().map(|(name, value)| format!("{}={}", escape(name), escape(value)));
        self.service
            .post_for(grant, WorkerHook::Message.path(), BodyLabel::of_nats(&message.headers), &message.payload)
            .header(KEY_HEADER, escape(&message.key))
            .header("ring-subject", escape(&message.subject))
            .header("ring-sequence", message.sequence)
            .header("ring-timestamp", message.timestamp_rfc3339().to_string())
            .header("ring-attempt", message.attempt)
            .header("ring-headers", Vec::from_iter(headers).join("&"))
    }

    /// `grants` has those of all messages in the request.
    async fn exchange(
        &self,
        grant: &Grant,
        grants: &[Grant],
        request: Builder,
        body: Bytes,
        trial: Option<&mut Trial<'_>>,
    ) -> Result<(), ServiceError> {
        let sent = self.service.send_work(grant, request, body, self.message_timeout, grants, trial);
        let timed_out =
            |_| ServiceError::new(ErrorCode::Unknown, format!("no result within {:?}", self.message_timeout));
        let response = timeout(self.message_timeout, sent).await.map_err(timed_out)??;

        if self.batcher.is_enabled() {
            check_batch_route(response.status())?;
        }

        // A redirect is a fault in the worker's setup, and must not turn its whole backlog into dead letters.
        if response.status().is_redirection() {
            return Err(failure_of(&response).with_code(ErrorCode::Unavailable));
        }

        require_success(response).map(drop)
    }

    /// Sends a request with one message, and records whether the worker has survived it.
    async fn send_alone(&self, attempt: MessageAttempt<'_>, request: Builder, body: Bytes) -> Result<(), ServiceError> {
        let MessageAttempt { grant, instance, mut trial } = attempt;
        instance.check()?;

        if !grant.is_current() {
            return Err(not_executed("this node no longer owns the partition"));
        }

        let link = &self.service.worker.link;
        let if_unhealthy = link.evidence_of_ill_health();

        trial.send_to(Arc::clone(&instance));
        let result = self.exchange(grant, std::slice::from_ref(grant), request, body, Some(&mut trial)).await;

        match &result {
            Err(error) if error.code != ErrorCode::Unknown.as_str() => {
                // An unhealthy worker fails every message, as when its database is down.
                if !error.is_retryable() && link.fails_health_check().await {
                    trial.end(if_unhealthy);
                    return Err(error.clone().with_code(ErrorCode::Unavailable));
                }

                trial.end(Evidence::of(Some(error)));
            }
            // Other work may be blocking the worker. Only isolation can show which message should become a dead letter.
            Err(error) if self.has_dead_letter && link.is_busy() && !trial.has_broken() => {
                trial.end(Evidence::Crashed);
                return Err(error.clone().with_code(ErrorCode::Unavailable));
            }
            Err(error) if !self.service.worker.is_alive(&instance).await => {
                trial.end(Evidence::Unanswered);
                return Err(error.clone().with_code(ErrorCode::Unavailable));
            }
            // One of the worker's processes may have died. Only isolation can show which message was the cause.
            Err(error) if trial.has_broken() && !trial.broke_alone() && !trial.is_isolated() => {
                trial.end(Evidence::Crashed);
                return Err(error.clone().with_code(ErrorCode::Unavailable));
            }
            Err(_) if trial.has_broken() => trial.end(Evidence::FailedAlone),
            // The worker has survived the message, even if it did not respond.
            _ => trial.end(Evidence::Survived),
        }

        result
    }

    async fn send_in_batch(
        &self,
        attempt: MessageAttempt<'_>,
        message: &StreamMessage,
        patience: Duration,
    ) -> Result<(), ServiceError> {
        let grant = attempt.grant;
        let json = encode_item(grant, message).map_err(ServiceError::internal)?;
        let needs_own_request = message.needs_own_request || attempt.trial.is_suspect();
        let item =
            BatchItem { sequence: message.sequence, key: None, json, grant: Some(grant.clone()), needs_own_request };

        match self.batcher.submit(item.clone(), patience, |items| self.send_batch(grant, items)).await? {
            BatchOutcome::Finished(_) => Ok(()),
            BatchOutcome::Alone(_request) => {
                let request = self.service.worker.link.post(BATCH_PATH).header(CONTENT_TYPE, JSON_TYPE);
                Box::pin(self.send_alone(attempt, request, encode_batch(&[item]))).await
            }
        }
    }

    /// The messages have their traces in their own headers.
    async fn send_batch(&self, grant: &Grant, items: Vec<BatchItem>) -> Result<Vec<Bytes>, ServiceError> {
        let request = self.service.worker.link.url.request(Method::POST, BATCH_PATH).header(CONTENT_TYPE, JSON_TYPE);
        let body = encode_batch(&items);
        let results = vec![Bytes::new(); items.len()];
        let grants = Vec::from_iter(items.into_iter().filter_map(|item| item.grant));

        self.exchange(grant, &grants, request, body, None).await?;
        Ok(results)
    }
}

/// An attempt that may be sent to this instance.
struct MessageAttempt<'a> {
    grant: &'a Grant,
    instance: Arc<WorkerInstance>,
    trial: Trial<'a>,
}

#[async_trait]
impl Handler for WorkerHandler {
    async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        let send_by = BootClock.now() + self.message_timeout;
        let work = Work::message(message, self.has_dead_letter);
        let trial =
            self.service.worker.link.suspects.admit(work, self.message_timeout).await?.ok_or_else(isolation_error)?;

        let attempt = MessageAttempt { grant, instance: self.service.worker.link.instance(), trial };
        self.batcher.declare(attempt.instance.batch_size);

        if attempt.instance.batch_size > 0 {
            return Ok(self.send_in_batch(attempt, message, send_by.since(BootClock.now())).await?);
        }

        Ok(Box::pin(self.send_alone(attempt, self.request(grant, message), message.payload.clone())).await?)
    }
}
