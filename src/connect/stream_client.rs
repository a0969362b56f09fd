//! JetStream for stream consumers: API requests as JSON, pull requests, and publishes that a stream acknowledges.
//!
//! Messages arrive on a listener of their own. The NATS client library would drop its connection at every delivery of
//! a stored message with a malformed header, and a backlog would delay the requests between nodes.

use std::time::Duration;

use async_nats::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use serde_json::Value;

use super::connection::Connection;
use super::listener::Listener;
use super::options::{ServerVersion, parse_version};
use super::raw::protocol::RawMessage;
use super::raw::text::{decode_text, read_headers, read_status};
use super::request::{ExpectedResponder, InboxError};

/// Timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A failed request to JetStream.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{description}")]
pub(crate) struct JetStreamError {
    /// JetStream's `err_code`, if it rejected the request.
    pub(crate) code: Option<u64>,
    description: String,
}

impl From<String> for JetStreamError {
    fn from(description: String) -> Self {
        Self { code: None, description }
    }
}

/// A stored message, as a consumer delivers it. Invalid UTF-8 in its subject and headers has been replaced.
pub(crate) struct StreamDelivery {
    pub(crate) subject: String,
    pub(crate) ack_subject: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) payload: Bytes,
    /// The size that the server counts against a pull request's `max_bytes`.
    pub(crate) bytes: usize,
}

/// A response to a pull request.
pub(crate) enum Pulled {
    Delivery(StreamDelivery),
    /// The end of the request whose reply subject is `subject`. `status` is a code and its description.
    Status {
        subject: String,
        status: String,
        headers: Vec<(String, String)>,
    },
}

impl From<RawMessage> for Pulled {
    fn from(raw: RawMessage) -> Self {
        let subject = decode_text(&raw.subject, "subject", &mut None);
        let headers = read_headers(&raw.headers, &mut None);
        let Some(reply) = raw.reply else {
            return Self::Status { subject, status: read_status(&raw.headers).unwrap_or_default().to_owned(), headers };
        };

        Self::Delivery(StreamDelivery {
            subject,
            ack_subject: String::from_utf8_lossy(&reply).into_owned(),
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
        let headers =
            headers.flat_map(|(name, values)| values.iter().map(|value| (name.to_string(), value.to_string())));
        let subject = message.subject.to_string();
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

/// A subscription to the reply subjects `<prefix>.*`. It can lose messages, as during a reconnect.
pub(crate) struct PullInbox {
    pub(crate) prefix: String,
    pub(crate) responses: BoxStream<'static, Pulled>,
}

/// Access to the JetStream domain of a connection.
pub(crate) struct StreamClient {
    connection: Connection,
    /// `None` for a supplied client.
    listener: Option<Listener>,
    api_prefix: String,
}

impl StreamClient {
    pub(crate) fn new(connection: &Connection) -> Self {
        let api_prefix = connection.configured_domain().map_or("$JS.API".to_owned(), |name| format!("$JS.{name}.API"));
        Self { connection: connection.clone(), listener: Listener::for_pulls(connection), api_prefix }
    }

    pub(crate) fn max_payload(&self) -> usize {
        self.connection.max_payload()
    }

    pub(crate) fn server_is_at_least(&self, version: ServerVersion) -> bool {
        parse_version(&self.connection.server_version()) >= Some(version)
    }

    /// Calls an endpoint such as `STREAM.INFO.ORDERS`. A null `request` is sent as an empty payload.
    pub(crate) async fn call(&self, endpoint: &str, request: Value) -> Result<Value, JetStreamError> {
        let payload = if request.is_null() { Bytes::new() } else { request.to_string().into() };
        self.request(format!("{}.{endpoint}", self.api_prefix), None, payload).await
    }

    /// Publishes a message, and waits until a stream has stored it. Malformed headers are left out.
    pub(crate) async fn store(
        &self,
        subject: &str,
        headers: &[(String, String)],
        payload: Bytes,
    ) -> Result<(), JetStreamError> {
        let mut header_map = HeaderMap::new();
        for (name, value) in headers {
            if let Ok(name) = name.parse::<HeaderName>()
                && let Ok(value) = value.parse::<HeaderValue>()
            {
                header_map.append(name, value);
            }
        }

        let response = self.request(subject.to_owned(), Some(header_map), payload).await?;
        let is_stored = response["stream"].is_string() && response["seq"].is_u64();
        if is_stored { Ok(()) } else { Err(format!("the response on {subject} is not from a stream").into()) }
    }

    async fn request(
        &self,
        subject: String,
        headers: Option<HeaderMap>,
        payload: Bytes,
    ) -> Result<Value, JetStreamError> {
        let inbox = self.connection.inbox();
        let response =
            inbox.request(ExpectedResponder::Server, subject.as_str().into(), headers, payload, REQUEST_TIMEOUT);
        let response = response.await.map_err(|error| match error {
            InboxError::Disconnected => "not connected to NATS".to_owned(),
            InboxError::NotSent(reason) => format!("cannot publish to {subject}: {reason}"),
            InboxError::NoResponders => format!("JetStream is not listening on {subject}"),
            InboxError::Timeout => format!("no response on {subject}; check JetStream and this user's permissions"),
        })?;

        let body: Value = serde_json::from_slice(&response.payload)
            .map_err(|error| format!("cannot parse the response on {subject}: {error}"))?;
        let Some(error) = body.get("error") else { return Ok(body) };

        let description = format!("{subject}: {}", error["description"].as_str().unwrap_or_default());
        Err(JetStreamError { code: error["err_code"].as_u64(), description })
    }

    /// Opens an inbox that buffers at most `capacity` responses.
    pub(crate) async fn open_inbox(&self, capacity: usize) -> Result<PullInbox, JetStreamError> {
        let client = self.connection.client();
        let prefix = client.new_inbox();
        let subject = format!("{prefix}.*");

        if let Some(listener) = &self.listener {
            let mut subscription = listener.subscribe(&subject, None, capacity);

            if listener.flush(REQUEST_TIMEOUT).await {
                let messages = stream::poll_fn(move |context| subscription.poll_next(context));
                return Ok(PullInbox { prefix, responses: messages.map(Pulled::from).boxed() });
            }

            return Err("cannot open a connection for the stream's messages; check NATS and max_connections"
                .to_owned()
                .into());
        }

        match tokio::time::timeout(REQUEST_TIMEOUT, client.subscribe(subject)).await {
            Ok(Ok(messages)) => Ok(PullInbox { prefix, responses: messages.map(Pulled::from).boxed() }),
            _ => Err("cannot subscribe to an inbox".to_owned().into()),
        }
    }

    /// Sends a pull request, which may be lost. `consumer` is `<stream>.<consumer>`.
    pub(crate) async fn pull(&self, consumer: &str, reply: String, request: Value) {
        let subject = format!("{}.CONSUMER.MSG.NEXT.{consumer}", self.api_prefix);
        self.send(self.connection.client().publish_with_reply(subject, reply, request.to_string().into())).await;
    }

    /// Sends acknowledgements, which may be lost.
    pub(crate) async fn ack(&self, subjects: impl Iterator<Item = String>) {
        let publish_all = async {
            for subject in subjects {
                let _ = self.connection.client().publish(subject, Bytes::new()).await;
            }
        };

        self.send(publish_all).await;
    }

    /// While disconnected, the client would queue the messages and later send all of them at once.
    async fn send(&self, publish: impl Future) {
        if self.connection.is_connected() {
            let _ = tokio::time::timeout(REQUEST_TIMEOUT, publish).await;
        }
    }
}
