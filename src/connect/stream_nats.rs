//! Carries a stream consumer's messages over NATS.
//!
//! Deliveries arrive on a listener of their own. The NATS client library would drop its connection at every delivery of
//! a stored message with a malformed header, and a backlog would delay the requests between nodes. The
//! listener also publishes such a message again, which the library cannot do.

use async_nats::{HeaderMap, HeaderName, HeaderValue};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{self, StreamExt};

use super::connection::Connection;
use super::listener::Listener;
use super::raw::protocol::{RawMessage, encode_verbatim_head};
use super::raw::text::{decode_text, read_status, read_stored_headers};
use super::request::{ExpectedResponder, InboxError};
use super::stream_transport::{
    JetStreamError, PullInbox, Pulled, STREAM_REQUEST_TIMEOUT, Silence, StreamDelivery, StreamTransport,
};
use crate::types::{RandomSource, escape_bytes, has_escaped_bytes};

const NO_LISTENER: &str = "cannot open a connection for the stream's messages; check NATS and max_connections";

impl From<RawMessage> for Pulled {
    fn from(raw: RawMessage) -> Self {
        let subject = escape_bytes(&raw.subject).into_owned();
        let headers = read_stored_headers(&raw.headers);
        let Some(reply) = raw.reply else {
            return Self::Status { subject, status: read_status(&raw.headers).unwrap_or_default().to_owned(), headers };
        };

        Self::Delivery(StreamDelivery {
            subject,
            ack_subject: decode_text(&reply, "reply subject", &mut None),
            headers,
            // Copied, because a slice would keep the whole read buffer alive.
            payload: Bytes::copy_from_slice(&raw.payload),
            bytes: raw.subject.len() + reply.len() + raw.headers.len() + raw.payload.len(),
        })
    }
}

impl From<async_nats::Message> for Pulled {
    fn from(message: async_nats::Message) -> Self {
        let headers = message.headers.iter().flat_map(HeaderMap::iter);
        let escaped = |text: &str| escape_bytes(text.as_bytes()).into_owned();
        let headers = headers
            .flat_map(|(name, values)| values.iter().map(move |value| (name.to_string(), escaped(value.as_str()))));
        let subject = escaped(&message.subject);
        let headers = headers.collect();

        let Some(reply) = message.reply else {
            let code = message.status.map_or(0, |code| code.as_u16());
            return Self::Status {
                subject,
                status: format!("{code} {}", message.description.unwrap_or_default()),
                headers,
            };
        };

        let ack_subject = reply.to_string();
        let payload = Bytes::copy_from_slice(&message.payload);
        Self::Delivery(StreamDelivery { subject, ack_subject, headers, payload, bytes: message.length })
    }
}

pub(super) struct NatsTransport {
    connection: Connection,
    /// `None` for a supplied client.
    listener: Option<Listener>,
}

impl NatsTransport {
    pub(super) fn new(connection: &Connection) -> Self {
        Self { connection: connection.clone(), listener: Listener::for_pulls(connection) }
    }

    fn explain(&self, subject: &str, error: InboxError) -> JetStreamError {
        let denial = self.connection.wait_for_denial(subject).now_or_never();
        let silence = match error {
            InboxError::Timeout if denial.is_some() => Some(Silence::Denied),
            InboxError::NoResponders => Some(Silence::NoResponders),
            _ => None,
        };

        let description = match error {
            InboxError::Disconnected => "not connected to NATS".to_owned(),
            InboxError::NotSent(reason) => format!("cannot publish to {subject}: {reason}"),
            InboxError::NoResponders => format!("JetStream is not listening on {subject}"),
            InboxError::Timeout => format!("no response on {subject}; check JetStream and this user's permissions"),
        };

        JetStreamError { code: None, silence, description }
    }

    /// Sends a request on the listener, and returns the response's body.
    async fn request_on_listener(
        &self,
        subject: &str,
        headers: &[(String, String)],
        body: &[u8],
    ) -> Result<Bytes, InboxError> {
        let not_sent = |reason: &str| InboxError::NotSent(reason.to_owned());
        let listener =
            self.listener.as_ref().ok_or_else(|| not_sent("a supplied client cannot send its subject or headers"))?;

        let reply = self.connection.client().new_inbox() + ".1";
        let head = encode_verbatim_head(subject, &reply, headers, body.len(), self.max_payload());
        let head = head.ok_or_else(|| not_sent("the subject is invalid, or the message exceeds max_payload"))?;

        let mut responses = listener.subscribe(&reply, None, 1);
        if !listener.flush(STREAM_REQUEST_TIMEOUT).await || !listener.publish_encoded(&head, body) {
            return Err(not_sent(NO_LISTENER));
        }

        let response = std::future::poll_fn(|context| responses.poll_next(context));
        let response = tokio::time::timeout(STREAM_REQUEST_TIMEOUT, response).await;
        let response = response.ok().flatten().ok_or(InboxError::Timeout)?;

        match read_status(&response.headers) {
            Some(status) if status.starts_with("503") => Err(InboxError::NoResponders),
            _ => Ok(response.payload),
        }
    }

    /// While disconnected, the client would queue the messages and later send all of them at once.
    async fn send(&self, publish: impl Future) {
        if self.connection.is_connected() {
            let _ = tokio::time::timeout(STREAM_REQUEST_TIMEOUT, publish).await;
        }
    }
}

#[async_trait]
impl StreamTransport for NatsTransport {
    fn max_payload(&self) -> usize {
        self.connection.max_payload()
    }

    fn server_version(&self) -> String {
        self.connection.server_version()
    }

    fn random_number(&self) -> u64 {
        RandomSource::real().number()
    }

    async fn request(&self, subject: &str, headers: &[(String, String)], body: Bytes) -> Result<Bytes, JetStreamError> {
        let headers = (!headers.is_empty()).then(|| header_map(headers));

        let inbox = self.connection.inbox();
        let response = inbox.request(ExpectedResponder::Server, subject.into(), headers, body, STREAM_REQUEST_TIMEOUT);

        response.await.map(|response| response.payload).map_err(|error| self.explain(subject, error))
    }

    async fn request_verbatim(
        &self,
        subject: &str,
        headers: &[(String, String)],
        body: Bytes,
    ) -> Result<Bytes, JetStreamError> {
        if !has_escaped_bytes(subject) && headers.iter().all(is_well_formed) {
            return self.request(subject, headers, body).await;
        }

        self.request_on_listener(subject, headers, &body).await.map_err(|error| self.explain(subject, error))
    }

    async fn open_inbox(&self, capacity: usize) -> Result<PullInbox, JetStreamError> {
        let client = self.connection.client();
        let prefix = client.new_inbox();
        let subject = format!("{prefix}.*");

        if let Some(listener) = &self.listener {
            let mut subscription = listener.subscribe(&subject, None, capacity);

            if listener.flush(STREAM_REQUEST_TIMEOUT).await {
                let messages = stream::poll_fn(move |context| subscription.poll_next(context));
                return Ok(PullInbox { prefix, responses: messages.map(Pulled::from).boxed() });
            }

            return Err(NO_LISTENER.to_owned().into());
        }

        match tokio::time::timeout(STREAM_REQUEST_TIMEOUT, client.subscribe(subject)).await {
            Ok(Ok(messages)) => Ok(PullInbox { prefix, responses: messages.map(Pulled::from).boxed() }),
            _ => Err("cannot subscribe to an inbox".to_owned().into()),
        }
    }

    async fn pull(&self, subject: String, reply: String, body: Bytes) {
        self.send(self.connection.client().publish_with_reply(subject, reply, body)).await;
    }

    async fn ack(&self, subjects: Vec<String>) {
        let publish_all = async {
            for subject in subjects {
                let _ = self.connection.client().publish(subject, Bytes::new()).await;
            }
        };

        self.send(publish_all).await;
    }
}

/// Whether the client library can send the header unchanged.
fn is_well_formed((name, value): &(String, String)) -> bool {
    let is_text = !has_escaped_bytes(name) && !has_escaped_bytes(value);

    is_text && name.parse::<HeaderName>().is_ok() && value.parse::<HeaderValue>().is_ok()
}

fn header_map(headers: &[(String, String)]) -> HeaderMap {
    let mut map = HeaderMap::new();

    for (name, value) in headers {
        if let Ok(name) = name.parse::<HeaderName>()
            && let Ok(value) = value.parse::<HeaderValue>()
        {
            map.append(name, value);
        }
    }

    map
}
