//! Response destinations and their encodings.

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::rpc::wire::envelope::{ReplyHead, seal};
use crate::rpc::wire::{Bus, BusError, Headers, Message, Reply, reply_relay};
use crate::service::{Request, Service, ServiceError};
use crate::types::{Epoch, ErrorCode, NOT_EXECUTED, NodeId, OUTCOME_UNKNOWN, PartitionId, http_status_of};

/// A smaller response to a plain client never waits for the link.
pub(crate) const LARGE_RESPONSE_BYTES: usize = 4 * 1024;
/// The same for a response to a router.
pub(super) const LARGE_ROUTED_RESPONSE_BYTES: usize = 16 * 1024;

/// Why a node rejected or failed a request. Passed to [`RequestObserver::refused`](super::RequestObserver::refused).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The service rejected the request or failed.
    Service(ServiceError),
    /// Not executed; may be retried elsewhere or later.
    NotExecuted(String),
    /// Not executed: a limit was reached.
    Overloaded(String),
    /// May have been executed.
    Unknown(String),
}

impl Refusal {
    /// The rejection of a request that does not fit in the admission budget.
    pub(crate) fn no_memory() -> Self {
        Self::Overloaded("the node has no free memory for further requests".to_owned())
    }

    /// Like `NotExecuted`, but ends the call. A router's retry would have no time for its response, and turn "not
    /// executed" into "unknown".
    pub(super) fn out_of_time(reason: &str) -> Self {
        Self::Service(ServiceError::safe_to_retry(reason))
    }

    /// A write that runs out of time in a queue may have been deferred after its handler ran, here or at an earlier
    /// owner.
    pub(super) fn allow_for_deferral(&mut self, service: &dyn Service, request: &Request) {
        if let Self::Service(error) = self
            && error.code == ErrorCode::Unavailable.as_str()
            && request.once.is_some()
            && service.builtin_hooks().key_queue.is_some()
            && !service.only_reads(&request.operation)
        {
            error.mark_handler_ran();
        }
    }

    pub(crate) fn link_saturated() -> Self {
        Self::Overloaded("the node's network link is saturated".to_owned())
    }

    /// A short, stable, machine-readable error code.
    pub fn code(&self) -> &str {
        match self {
            Self::Service(error) => &error.code,
            Self::NotExecuted(_) => ErrorCode::Unavailable.as_str(),
            Self::Overloaded(_) => ErrorCode::Overloaded.as_str(),
            Self::Unknown(_) => ErrorCode::Unknown.as_str(),
        }
    }

    /// The human-readable reason.
    pub fn message(&self) -> &str {
        match self {
            Self::Service(error) => &error.message,
            Self::NotExecuted(reason) | Self::Overloaded(reason) | Self::Unknown(reason) => reason,
        }
    }

    /// The message without a verdict or advice.
    #[cfg(feature = "http")]
    pub(crate) fn cause(&self) -> &str {
        match self {
            Self::Service(error) => error.cause(),
            other => other.message(),
        }
    }

    fn retry_after(&self) -> Option<&str> {
        match self {
            Self::Service(error) => error.retry_after(),
            Self::NotExecuted(_) | Self::Overloaded(_) | Self::Unknown(_) => None,
        }
    }

    /// The message for a plain client, which has no router to add whether the request was executed and may be retried.
    fn plain_text(&self) -> String {
        match self {
            Self::Service(error) => error.message.clone(),
            Self::NotExecuted(reason) => format!("{NOT_EXECUTED}: {reason}; safe to retry"),
            Self::Overloaded(reason) => format!("{NOT_EXECUTED}: {reason}; retry later"),
            Self::Unknown(reason) => format!(
                "{OUTCOME_UNKNOWN}: {reason}; the request may have been executed, so check its effect before retrying"
            ),
        }
    }
}

/// The destination of a response.
#[derive(Debug)]
pub enum ResponseTarget {
    /// To a task of this process.
    Here(oneshot::Sender<Result<Reply, Refusal>>),
    /// To a router in another process, in an envelope, on this reply subject.
    Native(String),
    /// To a plain NATS client, without an envelope, on this reply subject.
    Plain(String),
    /// No response was requested.
    Nobody,
}

impl ResponseTarget {
    /// Sends the response. A send failure is only logged; the caller sees a timeout. See [`respond_plain`] for
    /// `is_read`.
    pub(super) async fn send(
        self,
        bus: &dyn Bus,
        me: &NodeId,
        partition: PartitionId,
        epoch: Epoch,
        result: Result<Bytes, Refusal>,
        is_read: impl FnOnce() -> bool,
    ) {
        let sent = match self {
            Self::Here(sender) => {
                let reply = |payload| Reply { partition, node: me.node.clone(), epoch, payload };

                // The requesting task may have given up.
                let _ = sender.send(result.map(reply));
                return;
            }
            Self::Nobody => return,
            Self::Native(subject) => {
                let response = native_message(subject, me, epoch, result);
                if response.payload.len() >= LARGE_ROUTED_RESPONSE_BYTES && is_read() {
                    Box::pin(send_large_routed(bus, me, response)).await
                } else {
                    bus.reply(response).await
                }
            }
            Self::Plain(subject) => return respond_plain(bus, plain_message(subject, result), is_read).await,
        };

        if let Err(error) = sent {
            tracing::debug!(%partition, %error, "failed to send a response");
        }
    }
}

/// Sends the response to a router's read. If the link has no room, the router retries within its own send window.
async fn send_large_routed(bus: &dyn Bus, me: &NodeId, response: Message) -> Result<(), BusError> {
    let subject = response.subject.clone();
    if let Some(sent) = bus.reply_to_large_read(response).await {
        return sent;
    }

    let rejection = Refusal::NotExecuted("the owner's network link is saturated".to_owned());
    bus.reply(native_message(subject, me, Epoch::ZERO, Err(rejection))).await
}

/// Sends a response to a plain client, or an error if the response exceeds `max_payload`. Failures are only logged.
///
/// `is_read` tells whether the request certainly changed nothing. Only then may the response be replaced by `too_large`
/// or `overloaded`, which clients take to mean "not executed". A large response can wait for the link.
pub(crate) async fn respond_plain(bus: &dyn Bus, response: Message, is_read: impl FnOnce() -> bool) {
    // The margin leaves room for headers.
    let sent = if response.payload.len() < LARGE_RESPONSE_BYTES.min(bus.max_payload() / 4) {
        bus.answer(response).await
    } else {
        Box::pin(send_large(bus, response, is_read())).await
    };

    if let Err(error) = sent {
        tracing::debug!(%error, "failed to send a response");
    }
}

async fn send_large(bus: &dyn Bus, response: Message, is_read: bool) -> Result<(), BusError> {
    let subject = response.subject.clone();

    let rejection = match bus.answer_large(response, is_read).await {
        None => Refusal::link_saturated(),
        Some(Err(BusError::TooLarge { size, limit })) => {
            let reason = format!("the response of {size} bytes exceeds the NATS max_payload of {limit} bytes");

            if is_read {
                Refusal::Service(ServiceError::new(ErrorCode::TooLarge, format!("{reason}; raise that limit")))
            } else {
                Refusal::Unknown(reason)
            }
        }
        Some(sent) => return sent,
    };

    bus.answer(plain_message(subject, Err(rejection))).await
}

/// Builds the response to a router, in an envelope.
pub(super) fn native_message(subject: String, me: &NodeId, epoch: Epoch, result: Result<Bytes, Refusal>) -> Message {
    let (head, payload) = match result {
        Ok(payload) => (ReplyHead::Ok { node: me.node.clone(), epoch }, payload),
        Err(Refusal::Service(error)) => (ReplyHead::Service(error), Bytes::new()),
        Err(Refusal::NotExecuted(reason)) => (ReplyHead::NotExecuted(reason), Bytes::new()),
        Err(Refusal::Overloaded(reason)) => (ReplyHead::Overloaded(reason), Bytes::new()),
        Err(Refusal::Unknown(reason)) => (ReplyHead::Unknown(reason), Bytes::new()),
    };

    // This head always fits. If it did not, the reader would reject the empty response.
    let payload = seal(&head, &payload).unwrap_or_default();
    Message { subject, payload, ..Message::default() }
}

/// Builds the response to a plain client: the unmodified payload, or `{"error":{…}}` with the micro-service error
/// headers.
pub(crate) fn plain_message(subject: String, result: Result<Bytes, Refusal>) -> Message {
    match result {
        Ok(payload) => Message { subject, payload, ..Message::default() },
        Err(rejection) => Message {
            subject,
            reply: None,
            headers: error_headers(&rejection),
            payload: error_body(rejection.code(), &rejection.plain_text()),
        },
    }
}

/// Converts an owner's response, which is being relayed through this node, to the message for the plain client's reply
/// subject `client`. "No responders" becomes an error, with the text from `loss_reason` if the partition is lost.
pub(crate) fn relayed_response(
    client: String,
    message: Message,
    loss_reason: impl FnOnce() -> Option<String>,
) -> Message {
    if reply_relay::is_no_responders(&message) {
        return unreachable_owner(client, loss_reason());
    }

    Message { subject: client, reply: None, ..message }
}

/// The error for a plain client whose forwarded request got "no responders".
pub(super) fn unreachable_owner(client: String, loss_reason: Option<String>) -> Message {
    let reason = loss_reason.unwrap_or_else(|| "the partition's owner is not reachable".to_owned());
    plain_message(client, Err(Refusal::NotExecuted(reason)))
}

fn error_headers(rejection: &Refusal) -> Headers {
    let message = rejection.plain_text().replace(['\r', '\n'], " ");
    let mut headers = vec![
        ("Nats-Service-Error".to_owned(), message),
        ("Nats-Service-Error-Code".to_owned(), http_status_of(rejection.code()).to_string()),
    ];

    let own_value = (rejection.code() == ErrorCode::Overloaded.as_str()).then_some("1");
    let retry_after = rejection.retry_after().or(own_value);
    headers.extend(retry_after.map(|value| ("Retry-After".to_owned(), value.to_owned())));

    headers
}

/// `{"error":{"code":…,"message":…}}`.
pub(crate) fn error_body(code: &str, message: &str) -> Bytes {
    Bytes::from(serde_json::json!({ "error": { "code": code, "message": message } }).to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn no_responders_is_relayed_as_an_error_not_an_empty_response() {
        let response = Message { payload: "1".into(), ..Message::default() };
        assert_eq!(relayed_response("c".to_owned(), response, || None).payload, "1");

        for (loss_reason, expected) in
            [(None, "not reachable"), (Some("all replicas are lost".to_owned()), "all replicas are lost")]
        {
            let message = Message { headers: vec![reply_relay::no_responders_header()], ..Message::default() };
            let error =
                String::from_utf8(relayed_response("c".to_owned(), message, || loss_reason).payload.to_vec()).unwrap();
            assert!(error.contains("unavailable") && error.contains(expected), "{error}");
        }
    }
}
