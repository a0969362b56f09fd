//! JetStream for stream consumers: API requests as JSON, pull requests, and publishes that a stream acknowledges.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::connection::Connection;
use super::options::{ServerVersion, parse_version};
use super::stream_nats::NatsTransport;
use super::stream_transport::{JetStreamError, PullInbox, StreamTransport};
use crate::types::parse_json_value;

/// A stream's response to a message. It does not prove that the stream keeps the message.
#[derive(Deserialize)]
pub(crate) struct PublishAck {
    pub(crate) stream: String,
    #[serde(rename = "seq")]
    pub(crate) sequence: u64,
    /// Whether `sequence` is that of an earlier message with the same ID.
    #[serde(default, rename = "duplicate")]
    pub(crate) is_duplicate: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JetStreamErrorBody {
    err_code: Option<u64>,
    description: String,
}

/// Access to one JetStream domain.
pub(crate) struct StreamClient {
    transport: Box<dyn StreamTransport>,
    api_prefix: String,
}

impl StreamClient {
    pub(crate) fn new(connection: &Connection) -> Self {
        Self::over(NatsTransport::new(connection), connection.configured_domain())
    }

    pub(crate) fn over(transport: impl StreamTransport, domain: Option<&str>) -> Self {
        let api_prefix = domain.map_or("$JS.API".to_owned(), |name| format!("$JS.{name}.API"));
        Self { transport: Box::new(transport), api_prefix }
    }

    pub(crate) fn max_payload(&self) -> usize {
        self.transport.max_payload()
    }

    pub(crate) fn random_number(&self) -> u64 {
        self.transport.random_number()
    }

    /// Refers to the connected server, which need not host the stream.
    pub(crate) fn server_is_at_least(&self, version: ServerVersion) -> bool {
        parse_version(&self.transport.server_version()) >= Some(version)
    }

    /// Calls an endpoint such as `STREAM.INFO.ORDERS`. A null `request` is sent as an empty payload.
    pub(crate) async fn query<T: DeserializeOwned>(&self, endpoint: &str, request: Value) -> Result<T, JetStreamError> {
        let subject = format!("{}.{endpoint}", self.api_prefix);
        let payload = if request.is_null() { Bytes::new() } else { request.to_string().into() };

        let response = self.transport.request(&subject, &[], payload).await?;
        let response = parse_response(&subject, &response)?;

        T::deserialize(&response).map_err(|error| unparsable(&subject, &error))
    }

    /// Like `query`, where only success matters.
    pub(crate) async fn call(&self, endpoint: &str, request: Value) -> Result<(), JetStreamError> {
        self.query::<IgnoredAny>(endpoint, request).await.map(drop)
    }

    /// Publishes a message, and waits until a stream has acknowledged it. Malformed headers are left out.
    pub(crate) async fn store(
        &self,
        subject: &str,
        headers: &[(String, String)],
        payload: Bytes,
    ) -> Result<PublishAck, JetStreamError> {
        let response = self.transport.request(subject, headers, payload).await?;
        parse_ack(subject, &response)
    }

    /// Like `store`, for a subject and headers that come from a stream's message. They keep their original bytes.
    pub(crate) async fn store_verbatim(
        &self,
        subject: &str,
        headers: &[(String, String)],
        payload: Bytes,
    ) -> Result<PublishAck, JetStreamError> {
        let response = self.transport.request_verbatim(subject, headers, payload).await?;
        parse_ack(subject, &response)
    }

    /// Opens an inbox that buffers at most `capacity` responses.
    pub(crate) async fn open_inbox(&self, capacity: usize) -> Result<PullInbox, JetStreamError> {
        self.transport.open_inbox(capacity).await
    }

    /// Sends a pull request, which may be lost. `consumer` is `<stream>.<consumer>`.
    pub(crate) async fn pull(&self, consumer: &str, reply: String, request: Value) {
        let subject = format!("{}.CONSUMER.MSG.NEXT.{consumer}", self.api_prefix);
        self.transport.pull(subject, reply, request.to_string().into()).await;
    }

    /// Sends acknowledgements, which may be lost.
    pub(crate) async fn ack(&self, subjects: Vec<String>) {
        if !subjects.is_empty() {
            self.transport.ack(subjects).await;
        }
    }
}

/// Fails if JetStream has rejected the request.
fn parse_response(subject: &str, response: &[u8]) -> Result<Value, JetStreamError> {
    let body = parse_json_value(response).map_err(|error| unparsable(subject, &error))?;
    let Some(error) = body.get("error") else { return Ok(body) };

    let JetStreamErrorBody { err_code, description } = JetStreamErrorBody::deserialize(error).unwrap_or_default();
    Err(JetStreamError { code: err_code, silence: None, description: format!("{subject}: {description}") })
}

fn parse_ack(subject: &str, response: &[u8]) -> Result<PublishAck, JetStreamError> {
    let body = parse_response(subject, response)?;

    serde_json::from_value(body).map_err(|_| format!("the response on {subject} is not from a stream").into())
}

fn unparsable(subject: &str, error: &serde_json::Error) -> JetStreamError {
    format!("cannot parse the response on {subject}: {error}").into()
}
