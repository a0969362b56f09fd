//! The bus over a real NATS connection.
//!
//! It differs from the bare client in three ways: a [`Message`] published while disconnected is rejected instead of
//! queued, requests use the connection's own inbox, and each subscription has its own bound on unread messages.
//!
//! A node's bus has a second connection, the *listener*, for the requests of plain NATS clients. It tolerates malformed
//! messages, which would make the client library drop the main (*data*) connection.

mod listener_source;
mod parts;
mod renewing_source;
mod response_window;
mod round_trips;
mod subscription;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::{HeaderMap, StatusCode};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;

use crate::connect::{
    BundledRequest, Bundler, Connection, Connections, ExpectedResponder, InboxError, Listener, Outbound,
    RESPONSE_MARKS, SEND_TIMEOUT, add_response_marks, is_reply_to_node_request, split_into_parts,
    subject_of_response_parts,
};
use crate::rpc::wire::{
    Bus, BusError, Headers, Message, OwnerResponse, QueuedRequest, RequestError, Subscription, reply_relay, subject,
};
use crate::types::{AdmissionBudget, BudgetShare};
use listener_source::ListenerSource;
use parts::{JoiningSource, subject_of_parts};
use renewing_source::Interest;
use response_window::{ProbedBus, ResponseWindow};
use round_trips::RoundTrips;

/// How long to wait for the listener's round trip before treating the link as slow.
const LISTENER_FLUSH_WAIT: Duration = Duration::from_millis(500);
/// How long a round trip to the server may take.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Smaller payloads do not count against the admission budget: the length of the client's send queue bounds them.
const COUNTED_PAYLOAD_MIN_BYTES: usize = 1024;

/// [`Bus`] over a [`Connection`]. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NatsBus {
    connection: Connection,
    listener: Option<Listener>,
    dropped: Arc<AtomicU64>,
    round_trips: Arc<RoundTrips>,
    plain_responses: Arc<ResponseWindow>,
    routed_responses: Arc<ResponseWindow>,
}

impl NatsBus {
    /// Creates a bus over this connection.
    pub fn new(connection: Connection) -> Self {
        Self {
            connection,
            listener: None,
            dropped: Arc::default(),
            round_trips: Arc::default(),
            plain_responses: ResponseWindow::for_plain_clients(),
            routed_responses: ResponseWindow::for_routers(),
        }
    }

    /// Number of requests awaiting a response.
    pub fn pending(&self) -> usize {
        self.connection.inbox().pending()
    }

    /// The listener, if responses must be sent through it. Across a gateway, a client's new reply subscription may not
    /// have propagated yet. The server can still route the response, but only from the connection to which it delivered
    /// the request.
    fn response_listener(&self) -> Option<&Listener> {
        let listener = self.listener.as_ref()?;

        self.connection.is_clustered().then_some(listener)
    }

    fn interest(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Interest {
        Interest { bus: self.clone(), subject: subject.to_owned(), queue: queue.map(str::to_owned), capacity }
    }

    fn check_sendable(&self, headers: &Headers, payload: &Bytes) -> Result<(), BusError> {
        if !self.connection.is_connected() {
            return Err(BusError::Disconnected);
        }

        let size = message_size(headers, payload);
        let limit = self.connection.max_payload();
        if size > limit { Err(BusError::TooLarge { size, limit }) } else { Ok(()) }
    }

    /// The connection's bundler, which packs several requests or responses into one NATS message.
    fn bundler(&self) -> &Bundler {
        self.connection.inbox().bundler()
    }

    /// Adds `RESPONSE_MARKS`, unless the response goes to an inbox or to a node that relays it.
    fn mark_response(&self, response: &mut Message) {
        if self.bundler().is_inbox(&response.subject) || reply_relay::is_relay_subject(&response.subject) {
            return;
        }

        add_response_marks(&mut response.headers);
    }

    async fn publish_single(&self, message: Message) -> Result<(), BusError> {
        let Message { subject, reply, headers, payload } = message;
        let payload = charge_outgoing(payload);

        let message = Outbound { subject: subject.into(), reply, headers: header_map(&headers)?, payload };
        self.bundler().send_single(message, None).await.map_err(|error| self.to_bus_error(error))
    }

    /// Handles a message that `check_sendable` rejected with `error`. If it is only too large and its receiver takes
    /// parts, on `subject`, sends all parts but the last and returns that one.
    async fn send_leading_parts(
        &self,
        error: BusError,
        subject: Option<String>,
        headers: Headers,
        payload: Bytes,
    ) -> Result<Message, BusError> {
        let BusError::TooLarge { limit, .. } = error else { return Err(error) };
        let Some(subject) = subject else { return Err(error) };

        let limit = limit.saturating_sub(message_size(&headers, &Bytes::new()));
        let mut parts = split_into_parts(&payload, limit).unwrap_or_default();
        let last = parts.pop().ok_or(error)?;

        for payload in parts {
            self.publish_single(Message { subject: subject.clone(), reply: None, headers: headers.clone(), payload })
                .await?;
        }

        Ok(Message { subject, reply: None, headers, payload: last })
    }

    fn to_bus_error(&self, error: InboxError) -> BusError {
        match error {
            InboxError::Disconnected => BusError::Disconnected,
            InboxError::NotSent(reason) => BusError::Client(reason),
            InboxError::NoResponders => BusError::Client("no responders".to_owned()),
            InboxError::Timeout if !self.connection.is_connected() => BusError::Disconnected,
            InboxError::Timeout => BusError::Client("the server did not respond in time".to_owned()),
        }
    }
}

impl ProbedBus for NatsBus {
    async fn round_trip(&self) -> Result<(), BusError> {
        if let Some(listener) = self.response_listener().filter(|listener| listener.is_connected()) {
            // If the server is down, the round trip below reports it.
            listener.flush(LISTENER_FLUSH_WAIT).await;
        }

        self.connection.inbox().round_trip(FLUSH_TIMEOUT).await.map_err(|error| self.to_bus_error(error))
    }
}

impl From<&Connections> for NatsBus {
    /// Creates a node's bus, which receives plain clients' messages on a separate connection.
    fn from(connections: &Connections) -> Self {
        Self { listener: connections.listener(), ..Self::new(connections.data().clone()) }
    }
}

/// Counts a payload against the admission budget until it has been sent.
fn charge_outgoing(payload: Bytes) -> Bytes {
    match payload.len() {
        ..COUNTED_PAYLOAD_MIN_BYTES => payload,
        bytes => AdmissionBudget::process().charge(BudgetShare::Outgoing, bytes).attach(payload),
    }
}

/// The size that the server counts against `max_payload`: the header block and the payload.
fn message_size(headers: &Headers, payload: &Bytes) -> usize {
    if headers.is_empty() {
        return payload.len();
    }

    let lines: usize = headers.iter().map(|(name, value)| name.len() + value.len() + ": \r\n".len()).sum();
    "NATS/1.0\r\n\r\n".len() + lines + payload.len()
}

/// Returns `None` if there are no headers, so that a typical message allocates no map.
fn header_map(headers: &Headers) -> Result<Option<HeaderMap>, BusError> {
    if headers.is_empty() {
        return Ok(None);
    }

    let mut map = HeaderMap::new();
    for (name, value) in headers {
        let invalid = |part: &str| BusError::Client(format!("header '{name}' has {part} that cannot be sent"));
        let header = name.parse::<async_nats::HeaderName>().map_err(|_| invalid("a name"))?;
        let value = value.parse::<async_nats::HeaderValue>().map_err(|_| invalid("a value"))?;

        map.append(header, value);
    }

    Ok(Some(map))
}

/// Whether the headers say nothing to the caller, so that the response may be bundled or split.
fn has_only_marks(headers: &Headers) -> bool {
    headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).eq(RESPONSE_MARKS)
}

fn from_nats(message: async_nats::Message) -> Message {
    let no_responders = (message.status == Some(StatusCode::NO_RESPONDERS)).then(reply_relay::no_responders_header);
    let headers: Headers = message.headers.map_or_else(Vec::new, |map| {
        let pairs = map.iter().flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
        pairs.map(|(name, value)| (name.to_string(), value.to_string())).collect()
    });

    Message {
        subject: message.subject.as_str().to_owned(),
        reply: message.reply.map(|reply| reply.as_str().to_owned()),
        headers: headers.into_iter().chain(no_responders).collect(),
        payload: message.payload,
    }
}

/// Removes the marks of a response that was addressed to this node. They would mean nothing to a client's inbox.
fn without_marks(mut response: Message) -> Message {
    response.headers.retain(|(name, _)| RESPONSE_MARKS.iter().all(|(mark, _)| name != mark));
    response
}

fn request_error(error: InboxError, subject: &str, timeout: Duration) -> RequestError {
    match error {
        InboxError::Disconnected => BusError::Disconnected.into(),
        InboxError::NotSent(reason) => BusError::Client(reason).into(),
        InboxError::NoResponders => RequestError::NoResponders(subject.to_owned()),
        InboxError::Timeout => RequestError::Timeout(subject.to_owned(), timeout),
    }
}

struct NatsQueuedRequest(BundledRequest);

impl QueuedRequest for NatsQueuedRequest {
    fn poll_until_late(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.0.poll_until_late(context)
    }

    fn into_response(
        self: Box<Self>,
        subject: String,
        waited: Duration,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Message, RequestError>> {
        Box::pin(async move {
            let response = self.0.response(&subject, waited, timeout).await;
            response.map(from_nats).map_err(|error| request_error(error, &subject, timeout))
        })
    }
}

#[async_trait]
impl Bus for NatsBus {
    async fn publish(&self, message: Message) -> Result<(), BusError> {
        let is_bare = message.reply.is_none() && (message.headers.is_empty() || has_only_marks(&message.headers));

        if let Err(error) = self.check_sendable(&message.headers, &message.payload) {
            let subject = if is_bare { subject_of_response_parts(&message.subject) } else { None };
            let last = Box::pin(self.send_leading_parts(error, subject, message.headers, message.payload)).await?;
            return Box::pin(self.publish_single(last)).await;
        }

        if is_bare && self.bundler().queue_response(&message.subject, &message.payload) {
            // Yield occasionally, so that a long run of responses is sent as it is produced.
            tokio::task::coop::consume_budget().await;
            return Ok(());
        }

        Box::pin(self.publish_single(message)).await
    }

    async fn request(
        &self,
        subject: &str,
        headers: Headers,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, RequestError> {
        if let Err(error) = self.check_sendable(&headers, &payload) {
            let subject = if headers.is_empty() { subject_of_parts(subject) } else { None };
            let last = Box::pin(self.send_leading_parts(error, subject, Headers::new(), payload)).await?;
            return self.request(&last.subject, headers, last.payload, timeout).await;
        }

        let is_replication = subject::last_token(subject) == subject::Intent::Copy.token();
        let _memory = is_replication.then(|| AdmissionBudget::process().charge_replication(payload.len()));
        let inbox = self.connection.inbox();

        let response = match header_map(&headers)? {
            None if subject::takes_bundles(subject) => inbox.request_node(subject, payload, timeout).await,
            map => Box::pin(inbox.request(ExpectedResponder::Subscriber, subject.into(), map, payload, timeout)).await,
        };

        response.map(from_nats).map_err(|error| request_error(error, subject, timeout))
    }

    fn is_bundling(&self) -> bool {
        self.connection.inbox().is_bundling()
    }

    fn queue_request(&self, subject: &str, payload: &[u8]) -> Option<Box<dyn QueuedRequest>> {
        // The inbox bundles only for subjects that accepted an offer, which `request` makes only where it may.
        Some(Box::new(NatsQueuedRequest(self.connection.inbox().queue_request(subject, payload)?)))
    }

    async fn forward(&self, subject: String, payload: Bytes, timeout: Duration) -> Result<OwnerResponse, BusError> {
        self.check_sendable(&Headers::new(), &payload)?;

        let may_bundle = subject::takes_bundles(&subject);
        let sent =
            self.connection.inbox().forward(subject.clone(), may_bundle, charge_outgoing(payload), timeout).await;
        let response = sent.map_err(|error| self.to_bus_error(error))?;

        Ok(Box::pin(async move {
            let response = response.await.map_err(|error| request_error(error, &subject, timeout))?;
            Ok(without_marks(from_nats(response)))
        }))
    }

    async fn subscribe(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Result<Subscription, BusError> {
        let messages = self.interest(subject, queue, capacity).subscribe().await?;
        Ok(if subject::is_single_node_pattern(subject) { Box::new(JoiningSource::new(messages)) } else { messages })
    }

    async fn listen(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Result<Subscription, BusError> {
        let Some(listener) = &self.listener else { return self.subscribe(subject, queue, capacity).await };

        let subscription = listener.subscribe(subject, queue, capacity);

        // Do not wait out the round trip on a slow link: a message sent later on another connection is unlikely to
        // overtake the subscription. Wait longer for a listener that is still connecting.
        if !listener.flush(LISTENER_FLUSH_WAIT).await && !listener.is_connected() {
            listener.flush(SEND_TIMEOUT).await;
        }

        let interest = self.interest(subject, queue, capacity);
        Ok(Box::new(ListenerSource::open(subscription, listener.rejected(), interest).await?))
    }

    fn reply(&self, mut message: Message) -> BoxFuture<'_, Result<(), BusError>> {
        self.mark_response(&mut message);
        self.publish(message)
    }

    async fn answer(&self, mut message: Message) -> Result<(), BusError> {
        self.mark_response(&mut message);

        let Message { subject, headers, payload, .. } = &message;
        // Checked here, because `publish` might split the response, and a plain client cannot join the parts.
        self.check_sendable(headers, payload)?;

        // A response that another node relays leaves on the data connection, where its request arrived.
        if let Some(listener) = self.response_listener()
            && !reply_relay::is_relay_subject(subject)
            && !is_reply_to_node_request(subject)
            && listener.publish(subject, headers, payload)
        {
            return Ok(());
        }

        self.publish(message).await
    }

    async fn answer_large(&self, message: Message, is_read: bool) -> Option<Result<(), BusError>> {
        self.plain_responses.send_plain(self, message, is_read).await
    }

    async fn reply_to_large_read(&self, message: Message) -> Option<Result<(), BusError>> {
        self.routed_responses.send_routed(self, message).await
    }

    fn has_overdue_responses(&self) -> bool {
        self.plain_responses.has_overdue()
    }

    fn queue_bundled_response(&self, inbox: &str, token: u64, payload: &[u8]) -> bool {
        // While disconnected, the bundle is dropped when its turn comes.
        self.bundler().queue_response_to(inbox, token, payload)
    }

    async fn flush(&self) -> Result<(), BusError> {
        self.plain_responses.flush(FLUSH_TIMEOUT).await;
        self.round_trip().await
    }

    fn is_connected(&self) -> bool {
        self.connection.is_connected()
    }

    fn connects(&self) -> u64 {
        self.bundler().connects()
    }

    fn domain(&self) -> Option<String> {
        self.connection.domain()
    }

    fn is_clustered(&self) -> bool {
        self.connection.is_clustered()
    }

    fn max_payload(&self) -> usize {
        self.connection.max_payload()
    }

    fn dropped(&self) -> u64 {
        let listener_dropped = self.listener.as_ref().map_or(0, Listener::dropped);
        self.dropped.load(Ordering::Relaxed) + self.connection.slow_consumers() + listener_dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_count_against_the_limit_and_their_absence_costs_nothing() {
        let payload = Bytes::from_static(b"12345");
        assert_eq!(message_size(&Vec::new(), &payload), 5);

        let headers = vec![("A".to_owned(), "b".to_owned())];
        assert_eq!(message_size(&headers, &payload), "NATS/1.0\r\nA: b\r\n\r\n12345".len());
        assert_eq!(header_map(&Vec::new()), Ok(None));
    }

    #[test]
    fn a_header_that_would_break_the_protocol_is_rejected() {
        let headers = vec![("A".to_owned(), "b\r\nC: d".to_owned())];
        assert!(matches!(header_map(&headers), Err(BusError::Client(_))));
    }
}
