//! The `Bus` trait: the parts of core NATS that the ring uses (publish, request-reply and queue groups).

use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;

/// Header names and values, in order.
pub type Headers = Vec<(String, String)>;

/// Header that marks a message from [`Bus::listen`] as malformed and says why. Such a message must be rejected.
pub(crate) const UNREADABLE_HEADER: &str = "Nats-Ring-Unreadable";

/// A message, received or to be sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The destination subject.
    pub subject: String,
    /// The subject for the response, if one is expected.
    pub reply: Option<String>,
    /// Headers; empty costs nothing on the wire.
    pub headers: Headers,
    /// The message body.
    pub payload: Bytes,
}

/// The messages of one subscription. Dropping it unsubscribes and loses messages in flight. The stream ends when the
/// connection is permanently closed, or after [`Source::let_go`].
pub type Subscription = Box<dyn Source>;

/// A message stream that can be ended without loss. See [`Subscription`].
pub trait Source: Stream<Item = Message> + Send + Unpin {
    /// Ends the subscription without losing a message: the stream yields everything still sent to it, then ends. The
    /// server unsubscribes after `extra_messages` beyond those read so far. That number must exceed the number that can
    /// be in flight, and the stream may yield that many before it ends.
    fn let_go(&mut self, extra_messages: u64);

    /// Lets the stream yield a bundle of calls as one message, which the reader must split.
    fn keep_bundles(&mut self) {}

    /// For a stream from [`Bus::listen`]: an upper bound on the time since the server received its last message.
    fn max_age(&self) -> Duration {
        Duration::ZERO
    }
}

/// Why a bus operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BusError {
    /// Not connected: nothing was sent. (Publishing while disconnected would queue the message for an unknown time.)
    #[error("not connected to NATS")]
    Disconnected,
    /// Over the server's `max_payload`: nothing was sent.
    #[error("message of {size} bytes exceeds the server's max_payload of {limit} bytes")]
    TooLarge {
        /// Size of the message, headers included.
        size: usize,
        /// The server's limit.
        limit: usize,
    },
    /// The client rejected the operation (invalid subject, or connection permanently closed).
    #[error("NATS client: {0}")]
    Client(String),
}

/// Why a request got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Nothing was sent.
    #[error(transparent)]
    NotSent(#[from] BusError),
    /// The subject has no subscriber, so the request was not executed.
    #[error("no responders on '{0}'")]
    NoResponders(String),
    /// Sent, but no response arrived in time. The request may have been executed.
    #[error("no response on '{0}' within {1:?}")]
    Timeout(String, Duration),
}

/// A request that [`Bus::queue_request`] has accepted. Dropping it discards the response.
pub trait QueuedRequest: Send + Sync {
    /// Waits for the response's payload without a timer. Returns `None` if the request has failed or is *late*: it has
    /// no response after at most about 50 ms. Continue with `into_response` in both cases.
    fn poll_until_late(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// Waits like [`Bus::request`], until `timeout` after the request to `subject` was queued, which was `waited` ago.
    fn into_response(
        self: Box<Self>,
        subject: String,
        waited: Duration,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Message, RequestError>>;
}

/// The wait for the response to a request that [`Bus::forward`] has sent.
pub(in crate::rpc) type OwnerResponse = BoxFuture<'static, Result<Message, RequestError>>;

/// Core NATS, as the ring uses it. Embedders only pass on the one from [`Ring::bus`](crate::Ring::bus).
#[async_trait]
pub trait Bus: Send + Sync + 'static {
    /// Publishes a message. Fails while disconnected.
    async fn publish(&self, message: Message) -> Result<(), BusError>;

    /// Sends a request and waits for the first response. A timeout leaks no state.
    async fn request(
        &self,
        subject: &str,
        headers: Headers,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, RequestError>;

    /// Whether enough requests are in flight for `queue_request` to be worth trying.
    fn is_bundling(&self) -> bool {
        false
    }

    /// Queues a request to be sent together with others, in order with those of `request`. Returns `None`, and sends
    /// nothing, if the caller must use `request`.
    fn queue_request(&self, subject: &str, payload: &[u8]) -> Option<Box<dyn QueuedRequest>> {
        let _ = (subject, payload);
        None
    }

    /// Sends a plain client's request to its owner, in order with published messages, and in a bundle if there are
    /// enough others. Returns the wait for the response, which lasts at most `timeout`.
    async fn forward(&self, subject: String, payload: Bytes, timeout: Duration) -> Result<OwnerResponse, BusError> {
        let _ = (subject, payload, timeout);
        Err(BusError::Client("this bus cannot relay responses".to_owned()))
    }

    /// Subscribes, optionally in a queue group. At most `capacity` unread messages are buffered; the excess is dropped
    /// and counted. Only a later round trip on the same connection proves that the server has registered the
    /// subscription.
    async fn subscribe(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Result<Subscription, BusError>;

    /// Like `subscribe`, for subjects that any client may publish to: a malformed message causes no loss of other
    /// messages, and is delivered with [`UNREADABLE_HEADER`]. The subscription is active on return, or shortly
    /// afterwards on a high-latency link.
    async fn listen(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Result<Subscription, BusError> {
        self.subscribe(subject, queue, capacity).await
    }

    /// Publishes the response to a request received through [`subscribe`](Bus::subscribe), in order with published
    /// messages. Unlike those, it cannot act as a request or be stored in a stream.
    fn reply(&self, message: Message) -> BoxFuture<'_, Result<(), BusError>> {
        self.publish(message)
    }

    /// Publishes the response to a request received through [`listen`](Bus::listen). Not ordered with other published
    /// messages.
    async fn answer(&self, message: Message) -> Result<(), BusError> {
        self.publish(message).await
    }

    /// Like `answer`, but first waits for room on a saturated link. Returns `None`, and sends nothing, if the response
    /// to a read finds none in time.
    async fn answer_large(&self, message: Message, _is_read: bool) -> Option<Result<(), BusError>> {
        Some(self.answer(message).await)
    }

    /// Like `reply`, with the wait and the result of `answer_large`.
    async fn reply_to_large_read(&self, message: Message) -> Option<Result<(), BusError>> {
        Some(self.reply(message).await)
    }

    /// Whether responses that cannot be dropped are piling up in `answer_large`, so that plain requests must be rejected.
    fn has_overdue_responses(&self) -> bool {
        false
    }

    /// Queues the response to the bundled request with this token, in order with published messages. Returns false if
    /// the caller must publish it instead.
    fn queue_bundled_response(&self, _inbox: &str, _token: u64, _payload: &[u8]) -> bool {
        false
    }

    /// Makes a round trip to the server, after which all earlier subscriptions are active.
    async fn flush(&self) -> Result<(), BusError>;

    /// Whether messages can be sent right now.
    fn is_connected(&self) -> bool;

    /// Number of times the connection has been established. Messages in flight on an earlier connection are lost.
    fn connects(&self) -> u64 {
        0
    }

    /// Whether there are several servers, in which case messages from two nodes may reach a third in either order.
    fn is_clustered(&self) -> bool {
        false
    }

    /// The server's JetStream domain, if any. Domains have separate buckets but share subjects.
    fn domain(&self) -> Option<String> {
        None
    }

    /// The `max_payload` of the server or, if that is lower, of the account, in bytes. It can change at any time.
    fn max_payload(&self) -> usize;

    /// Messages dropped so far because a subscription's reader was too slow.
    fn dropped(&self) -> u64;
}
