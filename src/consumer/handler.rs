//! The interface between a consumer and the application.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use crate::service::{BoxError, Grant};

/// A message of the stream. In its subject and headers, a byte that is not UTF-8 becomes the character U+10FE00 plus
/// its value. A message whose key is not UTF-8 reaches no handler.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct StreamMessage {
    /// The part of the message that [`MessageKey`](super::MessageKey) selects.
    pub key: String,
    /// The stored subject. A ring that reads a prepared stream by partition removes the partition's token.
    pub subject: String,
    /// The message's position in the stream. A redelivered message has the same sequence.
    pub sequence: u64,
    /// When the stream stored it, since the Unix epoch.
    pub timestamp_nanos: u64,
    /// Counts this owner's attempts to handle the message, from 1.
    pub attempt: u32,
    /// The names and values of its headers.
    pub headers: Vec<(String, String)>,
    /// The message's body.
    pub payload: Bytes,
    /// Keeps it out of batches, after a failure that it may have caused.
    pub(crate) needs_own_request: bool,
    /// Keeps it from sharing a turn, for the same reason.
    pub(crate) needs_own_turn: bool,
}

impl StreamMessage {
    /// The first value of a header. The name is case-insensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    #[cfg(feature = "cli")]
    pub(crate) fn timestamp_rfc3339(&self) -> humantime::Rfc3339Timestamp {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_nanos(self.timestamp_nanos);
        humantime::format_rfc3339_nanos(time)
    }

    pub(super) fn bytes(&self) -> usize {
        let header_bytes: usize = self.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.subject.len() + header_bytes + self.payload.len()
    }

    /// Whether this tells the server to publish a message later.
    pub(super) fn is_schedule(&self) -> bool {
        self.header("Nats-Schedule").is_some() && self.header("Nats-Schedule-Target").is_some()
    }

    /// Whether the server stored this in place of a message that it removed.
    pub(super) fn is_delete_marker(&self) -> bool {
        self.payload.is_empty() && self.header("Nats-Marker-Reason").is_some()
    }
}

/// Handles the messages of the partitions that this node owns. See the [module's example](crate::consumer).
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles one message. Calls for one key are made one at a time, in stream order. Calls for different keys run
    /// concurrently, and those of one partition share a task, so they must not block the thread.
    ///
    /// The grant was current when the call began. The call is cancelled if it times out or the partition is lost.
    /// After a crash or freeze, the next owner repeats the latest messages. For exactly-once effects, store the last
    /// sequence of each key together with the effect, and reject writes with an older [`Grant::token`].
    ///
    /// # Errors
    /// After an error, a panic or a timeout, the message is retried before any later message of its key. A
    /// [retryable](crate::ServiceError::is_retryable) `ServiceError`, such as `unavailable`, means that the message is
    /// not at fault, and never sends it to the dead-letter subject.
    async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError>;
}

#[async_trait]
impl<H: Handler + ?Sized> Handler for Arc<H> {
    async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        H::handle(self, grant, message).await
    }
}
