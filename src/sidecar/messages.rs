//! Passes stream messages to the worker, and decides whether a failure is the message's fault.
//!
//! A worker that dies fails all its messages, and most are innocent. But one that kills every worker would stop the
//! whole ring. A message that has seen two failures therefore runs alone, and after a third it is no longer sent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use hyper::http::request::Builder;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::body_label::BodyLabel;
use super::contract::{KEY_HEADER, WorkerHook, escape};
use super::response::require_success;
use super::service::WorkerService;
use super::worker::{WorkerInstance, not_executed};
use crate::consumer::{Handler, StreamMessage};
use crate::service::{BoxError, Grant, ServiceError};
use crate::types::ErrorCode;

pub(super) const FAILURES_TO_RUN_ALONE: usize = 2;
pub(super) const FAILURES_TO_REJECT: usize = 3;
/// Other nodes finish most suspects, so the oldest are forgotten.
pub(super) const SUSPECTS_MAX: usize = 100_000;
/// More than the highest concurrency.
pub(super) const ALL_TURNS: u32 = 1 << 20;

/// For each message by time and sequence, the instances that received it and have not responded.
type Suspects = BTreeMap<(u64, u64), Vec<Arc<WorkerInstance>>>;

pub(crate) struct WorkerHandler {
    service: Arc<WorkerService>,
    message_timeout: Duration,
    /// A message takes one turn, or all of them to run alone.
    turns: Semaphore,
    suspects: Mutex<Suspects>,
}

impl WorkerHandler {
    /// A call takes up to twice `message_timeout`, plus one health check.
    pub(crate) fn new(service: Arc<WorkerService>, message_timeout: Duration) -> Self {
        Self { service, message_timeout, turns: Semaphore::new(ALL_TURNS as usize), suspects: Mutex::default() }
    }

    fn suspects(&self) -> MutexGuard<'_, Suspects> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Recorded beforehand, because the call is cancelled when the worker fails. Returns false if it was recorded already.
    fn record_sending(&self, id: (u64, u64), instance: &Arc<WorkerInstance>) -> bool {
        let mut suspects = self.suspects();
        if suspects.len() >= SUSPECTS_MAX {
            suspects.pop_first();
        }

        let instances = suspects.entry(id).or_default();
        let is_new = instances.last().is_none_or(|last| !Arc::ptr_eq(last, instance));
        instances.extend(is_new.then(|| Arc::clone(instance)));

        is_new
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
        let id = (message.timestamp_nanos, message.sequence);
        let failures =
            self.suspects().get(&id).into_iter().flatten().filter(|instance| instance.check().is_err()).count();

        if failures >= FAILURES_TO_REJECT {
            return Err(
                format!("the worker failed {failures} times during this message, so it is no longer sent").into()
            );
        }

        let turn = self.turns.acquire_many(if failures >= FAILURES_TO_RUN_ALONE { ALL_TURNS } else { 1 });
        let _turn =
            timeout(self.message_timeout, turn).await.map_err(|_| not_executed("another message is running alone"))?;
        let instance = worker.instance();

        instance.check()?;

        if !grant.is_current() {
            return Err(not_executed("this node no longer owns the partition").into());
        }

        let is_first_attempt = self.record_sending(id, &instance);
        let sent =
            self.service.send_work(grant, self.request(grant, message), message.payload.clone(), self.message_timeout);
        let timed_out =
            |_| Err(ServiceError::new(ErrorCode::Unknown, format!("no result within {:?}", self.message_timeout)));
        let result = timeout(self.message_timeout, sent).await.unwrap_or_else(timed_out).and_then(require_success);

        match &result {
            Err(error) if error.code == ErrorCode::Unknown.as_str() && !worker.is_alive(&instance).await => {
                return Err(ServiceError::new(ErrorCode::Unavailable, &error.message).into());
            }
            // This attempt was not executed, which clears no earlier one.
            Err(error) if error.is_retryable() => {
                if is_first_attempt && let Some(attempts) = self.suspects().get_mut(&id) {
                    attempts.pop();
                }
            }
            _ => _ = self.suspects().remove(&id),
        }

        Ok(result.map(drop)?)
    }
}
