//! Forwards a request to its owner, and relays the response where the owner cannot send it to the client.
//!
//! A relayed request is sent like a call of this node, so it shares bundles with others, and its response arrives in
//! this node's inbox. `wire::reply_relay` says when a relay is needed, and has the form that needs no state here.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::Server;
use super::job::Job;
use super::response::{Refusal, ResponseTarget, plain_message, respond_plain, unreachable_owner};
use super::waiting::{WaitingResponse, drive_responses};
use super::work_queue::WorkQueue;
use crate::rpc::routes::Route;
use crate::rpc::wire::envelope::{CallTiming, MAX_HOPS};
use crate::rpc::wire::subject::Intent;
use crate::rpc::wire::{BusError, Message, OwnerResponse, RequestError, reply_relay};
use crate::service::{Form, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, PartitionId, Time};

/// Maximum number of responses that are awaited in the inbox. Each takes about 1 KiB. Further requests use a relay
/// subject, so that an owner that does not respond cannot make this node reject the requests for others.
const RELAYS_MAX: u32 = 2048;
/// How long a response is still awaited after the longest execution that began at the request's deadline.
const LATE_RESPONSE_MARGIN: Duration = Duration::from_secs(30);
/// How long a leaving node waits for the responses. Some may have been lost.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// The responses that this node awaits for plain clients.
pub(super) struct Relays {
    permits: Arc<Semaphore>,
    waiting: Arc<WorkQueue<WaitingResponse>>,
    closed: CancellationToken,
}

impl Relays {
    pub(super) fn new() -> Self {
        let permits = Arc::new(Semaphore::new(RELAYS_MAX as usize));
        Self { permits, waiting: WorkQueue::new(), closed: CancellationToken::new() }
    }

    /// Abandons the responses that have not arrived.
    pub(super) fn close(&self) {
        self.closed.cancel();
    }
}

impl Server {
    /// Forwards a request to the owner. A local request is rejected as not executed instead, so that its router resends
    /// it.
    pub(super) async fn forward(self: &Arc<Self>, job: Job, route: &Route, timing: CallTiming) {
        if matches!(job.answer, ResponseTarget::Here(_)) {
            return self.reject(job, Refusal::NotExecuted("the partition is owned by another node".into())).await;
        }

        if guard::holds(Guard::HopLimit) && job.hops >= MAX_HOPS {
            let reason = format!("the request was forwarded {MAX_HOPS} times without reaching the owner");
            return self.reject(job, Refusal::NotExecuted(reason)).await;
        }

        let payload = match job.encode_forwarded(route, self.now(), timing) {
            Ok(payload) => payload,
            Err(error) => return self.reject(job, Refusal::NotExecuted(error.to_string())).await,
        };

        let rejection = match self.send_to_owner(&job, route, payload).await {
            Ok(()) => return,
            // A router's retry goes to the owner itself, but a plain client's would be forwarded again.
            Err(error @ BusError::TooLarge { .. }) if job.request.form == Form::Plain => {
                let message = format!("the request cannot be forwarded to its owner: {error}");
                Refusal::Service(ServiceError::new(ErrorCode::TooLarge, message))
            }
            Err(error) => Refusal::NotExecuted(error.to_string()),
        };

        self.reject(job, rejection).await;
    }

    async fn send_to_owner(self: &Arc<Self>, job: &Job, route: &Route, payload: Bytes) -> Result<(), BusError> {
        let intent = if job.request.once.is_some_and(|dedup| dedup.again) { Intent::Again } else { Intent::Call };
        let subject = intent.at(&route.subject);

        let reply = match &job.answer {
            ResponseTarget::Plain(client) if job.hops == 0 && self.needs_reply_relay(client, job.partition) => {
                if let Some(permit) = self.reserve_relay() {
                    let timeout = job.deadline.since(self.now()) + self.parts.limits.execution + LATE_RESPONSE_MARGIN;
                    let response = self.parts.bus.forward(subject, payload, timeout).await?;

                    self.relay_later(response, client.clone(), job.partition, permit);
                    return Ok(());
                }

                Some(reply_relay::relay_subject(&self.parts.me, &route.subject, job.partition, client))
            }
            ResponseTarget::Native(reply) | ResponseTarget::Plain(reply) => Some(reply.clone()),
            ResponseTarget::Here(_) | ResponseTarget::Nobody => None,
        };

        self.parts.bus.publish(Message { subject, reply, headers: Vec::new(), payload }).await
    }

    /// Whether the response to a plain client must be relayed through this node: because the owner could not reach the
    /// client, or because the partition is lost and this node must turn "no responders" into an error that says so.
    fn needs_reply_relay(&self, reply: &str, partition: PartitionId) -> bool {
        // With a deadline of zero, any loss is reported.
        let is_lost = || self.parts.table.loss_reason(partition, Time::ZERO, Time::ZERO).is_some();
        reply_relay::is_needed(&*self.parts.bus, reply) || is_lost()
    }

    /// `None` if the response must come through a relay subject.
    fn reserve_relay(&self) -> Option<OwnedSemaphorePermit> {
        if !self.parts.table.has_inbox_relay() {
            return None;
        }

        Arc::clone(&self.relays.permits).try_acquire_owned().ok()
    }

    fn relay_later(
        self: &Arc<Self>,
        response: OwnerResponse,
        client: String,
        partition: PartitionId,
        permit: OwnedSemaphorePermit,
    ) {
        let server = Arc::clone(self);
        let relay = async move {
            server.relay(response, client, partition).await;
            drop(permit);
        };

        if let Some(queue) = self.relays.waiting.push((Box::pin(relay), None)) {
            let closed = self.relays.closed.clone();
            self.spawn(async move {
                closed.run_until_cancelled(drive_responses(queue)).await;
            });
        }
    }

    async fn relay(&self, response: OwnerResponse, client: String, partition: PartitionId) {
        let message = match response.await {
            Ok(response) => Message { subject: client, reply: None, ..response },
            Err(RequestError::NoResponders(_)) => {
                let loss_reason = self.parts.table.loss_reason(partition, self.now(), Time::ZERO);
                unreachable_owner(client, loss_reason)
            }
            Err(RequestError::NotSent(error)) => plain_message(client, Err(Refusal::NotExecuted(error.to_string()))),
            // The client's deadline has long passed.
            Err(RequestError::Timeout(..)) => return,
        };

        respond_plain(&*self.parts.bus, message, || false).await;
    }

    /// Waits, for a limited time, until the responses to the requests forwarded so far have been relayed.
    pub(crate) async fn finish_relays(&self) {
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.relays.permits.acquire_many(RELAYS_MAX)).await;
    }
}
