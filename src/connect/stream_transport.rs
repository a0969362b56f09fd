//! The messages that a stream consumer exchanges with JetStream, and the interface that carries them.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

/// Timeout of each request.
pub(crate) const STREAM_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// JetStream's `err_code` for "duplicate message id is in process".
const MESSAGE_ID_IN_PROCESS: u64 = 10158;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Silence {
    /// This user may not send the request.
    Denied,
    /// JetStream is down, or a leaf node or an account does not export the subject.
    NoResponders,
}

/// A failed request to JetStream.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{description}")]
pub(crate) struct JetStreamError {
    /// JetStream's `err_code`, if it rejected the request.
    pub(crate) code: Option<u64>,
    /// Why the request has not reached JetStream, if that is known.
    pub(crate) silence: Option<Silence>,
    pub(super) description: String,
}

impl JetStreamError {
    pub(crate) fn is_id_in_process(&self) -> bool {
        self.code == Some(MESSAGE_ID_IN_PROCESS)
    }

    /// The number that ends the description. JetStream names some limits nowhere else.
    pub(crate) fn limit(&self) -> Option<u64> {
        self.description.rsplit(' ').next()?.parse().ok()
    }
}

impl From<String> for JetStreamError {
    fn from(description: String) -> Self {
        Self { code: None, silence: None, description }
    }
}

/// A stored message, as a consumer delivers it. Bytes of its subject and headers that are not UTF-8 are escaped.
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

/// A subscription to the reply subjects `<prefix>.*`. It can lose messages, as during a reconnect.
pub(crate) struct PullInbox {
    pub(crate) prefix: String,
    pub(crate) responses: BoxStream<'static, Pulled>,
}

/// A NATS connection, or the bus of a simulation.
#[async_trait]
pub(crate) trait StreamTransport: Send + Sync + 'static {
    fn max_payload(&self) -> usize;

    /// The version of the connected server, which need not host the stream.
    fn server_version(&self) -> String;

    /// A number for names that must not collide.
    fn random_number(&self) -> u64;

    /// Returns the response's body. Malformed headers are left out.
    async fn request(&self, subject: &str, headers: &[(String, String)], body: Bytes) -> Result<Bytes, JetStreamError>;

    /// Like `request`, for a subject and headers that come from a `StreamDelivery`. Sends their original bytes.
    async fn request_verbatim(
        &self,
        subject: &str,
        headers: &[(String, String)],
        body: Bytes,
    ) -> Result<Bytes, JetStreamError> {
        self.request(subject, headers, body).await
    }

    /// Opens an inbox that buffers at most `capacity` responses.
    async fn open_inbox(&self, capacity: usize) -> Result<PullInbox, JetStreamError>;

    /// Sends a request whose responses go to an inbox. It may be lost.
    async fn pull(&self, subject: String, reply: String, body: Bytes);

    /// Sends an empty message to each subject. They may be lost.
    async fn ack(&self, subjects: Vec<String>);
}
