//! Forwards a request to its owner, and relays the response where the owner cannot send it to the client.
//!
//! A relayed request is sent like a call of this node, so it shares bundles with others, and its response arrives in
//! this node's inbox. `wire::reply_relay` says when a relay is needed, and has the form that needs no state here.

mod relays;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::job::Job;
use super::parts::ServerParts;
use super::response::{Refusal, ResponseTarget};
use crate::rpc::routes::Route;
use crate::rpc::wire::envelope::{CallTiming, MAX_HOPS};
use crate::rpc::wire::subject::Intent;
use crate::rpc::wire::{BusError, Message, reply_relay};
use crate::service::{Form, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, PartitionId, Time};
use relays::AwaitedResponse;
pub(super) use relays::Relays;

/// How long a response is still awaited after the longest execution that began at the request's deadline.
const LATE_RESPONSE_MARGIN: Duration = Duration::from_secs(30);

/// Sends the request to its owner. Returns a task, if the caller must spawn one to relay the response.
///
/// # Errors
/// The request was not sent. That is so for every local request, which its router then resends.
pub(super) async fn send_to_owner(
    parts: &ServerParts,
    relays: &Arc<Relays>,
    job: &Job,
    route: &Route,
    timing: CallTiming,
) -> Result<Option<BoxFuture<'static, ()>>, Refusal> {
    if matches!(job.answer, ResponseTarget::Here(_)) {
        return Err(Refusal::NotExecuted("the partition is owned by another node".into()));
    }

    if guard::holds(Guard::HopLimit) && job.hops >= MAX_HOPS {
        let reason = format!("the request was forwarded {MAX_HOPS} times without reaching the owner");
        return Err(Refusal::NotExecuted(reason));
    }

    let now = parts.clock.now();
    let payload = job.encode_forwarded(route, now, timing).map_err(|error| Refusal::NotExecuted(error.to_string()))?;
    let intent = if job.request.once.is_some_and(|dedup| dedup.again) { Intent::Again } else { Intent::Call };
    let subject = intent.at(&route.subject);
    let not_sent = |error| send_failure(&error, job.request.form);

    let reply = match &job.answer {
        ResponseTarget::Plain(client) if job.hops == 0 && needs_reply_relay(parts, client, job.partition) => {
            if let Some(permit) = relays.reserve() {
                let timeout = job.deadline.since(now) + parts.limits.execution + LATE_RESPONSE_MARGIN;
                let response = parts.bus.forward(subject, payload, timeout).await.map_err(not_sent)?;

                let awaited = AwaitedResponse { response, client: client.clone(), partition: job.partition, permit };
                return Ok(relays.add(awaited));
            }

            Some(reply_relay::relay_subject(&parts.me, &route.subject, job.partition, client))
        }
        ResponseTarget::Native(reply) | ResponseTarget::Plain(reply) => Some(reply.clone()),
        ResponseTarget::Here(_) | ResponseTarget::Nobody => None,
    };

    parts.bus.publish(Message { subject, reply, headers: Vec::new(), payload }).await.map_err(not_sent)?;
    Ok(None)
}

/// Whether the response to a plain client must be relayed through this node: because the owner could not reach the
/// client, or because the partition is lost and this node must turn "no responders" into an error that says so.
fn needs_reply_relay(parts: &ServerParts, reply: &str, partition: PartitionId) -> bool {
    // With a deadline of zero, any loss is reported.
    let is_lost = || parts.table.loss_reason(partition, Time::ZERO, Time::ZERO).is_some();
    reply_relay::is_needed(&*parts.bus, reply) || is_lost()
}

fn send_failure(error: &BusError, form: Form) -> Refusal {
    match (error, form) {
        // A router's retry goes to the owner itself, but a plain client's would be forwarded again.
        (BusError::TooLarge { .. }, Form::Plain) => {
            let message = format!("the request cannot be forwarded to its owner: {error}");
            Refusal::Service(ServiceError::new(ErrorCode::TooLarge, message))
        }
        _ => Refusal::NotExecuted(error.to_string()),
    }
}
