//! Passes stream messages to the worker, and decides whether a failure is the message's fault.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper::http::request::Builder;
use tokio::time::timeout;

use super::body_label::BodyLabel;
use super::contract::{KEY_HEADER, WorkerHook, escape};
use super::response::require_success;
use super::service::WorkerService;
use super::suspects::{Evidence, Work, isolation_error};
use super::worker::not_executed;
use crate::consumer::{Handler, StreamMessage, StreamOptions};
use crate::service::{BoxError, Grant, ServiceError};
use crate::types::ErrorCode;

pub(crate) struct WorkerHandler {
    service: Arc<WorkerService>,
    message_timeout: Duration,
    has_dead_letter: bool,
}

impl WorkerHandler {
    /// A call takes up to twice the message timeout, plus one health check.
    pub(crate) fn new(service: Arc<WorkerService>, options: &StreamOptions) -> Self {
        Self { service, message_timeout: options.message_timeout, has_dead_letter: options.dead_letter.is_some() }
    }

    fn request(&self, grant: &Grant, message: &StreamMessage) -> Builder {
        let headers = message.headers.iter().map(|(name, value)| format!("{}={}", escape(name), escape(value)));
        self.service
            .post_for(grant, WorkerHook::Message.path(), BodyLabel::of_nats(&message.headers), &message.payload)
            .header(KEY_HEADER, escape(&message.key))
            .header("ring-subject", escape(&message.subject))
            .header("ring-sequence", message.sequence)
            .header("ring-timestamp", message.timestamp_text())
            .header("ring-attempt", message.attempt)
            .header("ring-headers", Vec::from_iter(headers).join("&"))
    }
}

#[async_trait]
impl Handler for WorkerHandler {
    async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        let worker = &self.service.worker;
        let work = Work::message(message, self.has_dead_letter);
        let mut trial = self.service.suspects.admit(work, self.message_timeout).await?.ok_or_else(isolation_error)?;

        let instance = worker.instance();
        instance.check()?;

        if !grant.is_current() {
            return Err(not_executed("this node no longer owns the partition").into());
        }

        trial.send_to(Arc::clone(&instance));

        let sent =
            self.service.send_work(grant, self.request(grant, message), message.payload.clone(), self.message_timeout);
        let timed_out =
            |_| Err(ServiceError::new(ErrorCode::Unknown, format!("no result within {:?}", self.message_timeout)));
        let result = timeout(self.message_timeout, sent).await.unwrap_or_else(timed_out).and_then(require_success);

        match &result {
            Err(error) if error.code != ErrorCode::Unknown.as_str() => trial.end(Evidence::of(Some(error))),
            Err(error) if !worker.is_alive(&instance).await => {
                trial.end(Evidence::Unanswered);
                return Err(ServiceError::new(ErrorCode::Unavailable, &error.message).into());
            }
            // The worker has survived the message, even if it did not respond.
            _ => trial.end(Evidence::Survived),
        }

        Ok(result.map(drop)?)
    }
}
