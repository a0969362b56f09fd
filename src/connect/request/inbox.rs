//! Request-reply over a dedicated inbox subscription.
//!
//! The NATS client's own `request` leaks an entry for every timeout, and buffers requests while disconnected to send
//! them after reconnecting. Here, a guard removes each pending request's entry, and requests fail while disconnected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_nats::{Client, HeaderMap, Message, StatusCode, Subject};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::bundle::{ACCEPTANCE, BundledRequest, Bundler, FRAMES_MAX, Outbound, ReplyTo, frames};
use super::parts::Reassembly;
use super::pending::{ExpectedResponder, InboxError, InboxResponse, LateRequestSweeper, PendingRequests};
use super::stream_ack::acknowledging_stream;
use crate::connect::link::{ConnectionEvents, PayloadLimit, is_connected};
use crate::types::{run_catching_panic, spawn_boxed};

/// Number of pending requests from which requests to one node are *bundled*: sent together in one NATS message. With
/// fewer, there is rarely another request to bundle with.
const BUNDLING_THRESHOLD: usize = 4;
/// Requests come in bursts, so bundling continues for this many requests after the threshold was last reached.
const BUSY_FOR_REQUESTS: u64 = 128;

/// Sends one connection's requests and matches their replies.
pub(crate) struct Inbox {
    client: Client,
    prefix: String,
    /// Number of requests sent.
    requests: AtomicU64,
    /// Number of JetStream responses counted by `record_response`.
    responses: AtomicU64,
    arrivals: Arc<AtomicU64>,
    /// Bundling stays on until `requests` reaches this value.
    busy_until: AtomicU64,
    pending: Arc<PendingRequests>,
    bundler: Bundler,
    _reader: AbortOnDropHandle<()>,
    _sweeper: AbortOnDropHandle<()>,
}

/// Routes an inbox message to the pending requests that it completes.
fn deliver(
    message: Message,
    pending: &PendingRequests,
    bundler: &Bundler,
    parts: &mut Reassembly,
    events: &ConnectionEvents,
) {
    let Some((_, reply_to)) = ReplyTo::parse(&message.subject) else { return };

    let no_responders = message.status == Some(StatusCode::NO_RESPONDERS);
    match reply_to {
        ReplyTo::Responses => {
            // Collected first, because the table is locked while it takes the responses.
            let mut responses = Vec::with_capacity(FRAMES_MAX as usize);
            for (token, payload) in frames(message.payload) {
                match token {
                    ACCEPTANCE => bundler.accepted(&payload),
                    token => responses.push((token, Ok(InboxResponse::Payload(payload)))),
                }
            }

            pending.complete(responses);
        }
        ReplyTo::Part(token) => {
            if let Some(payload) = parts.add(&message.subject, message.payload) {
                pending.complete([(token, Ok(InboxResponse::Payload(payload)))]);
            }
        }
        ReplyTo::Bundle(first) if no_responders => {
            pending.fail(first..first.saturating_add(FRAMES_MAX), &InboxError::NoResponders);
        }
        ReplyTo::Bundle(_) => {
            // Nodes never reply to a bundle as a whole, so look for the acknowledgement of a stream that captures the
            // subject.
            acknowledging_stream(&message.payload).iter().for_each(|name| events.log_stream_capture(name))
        }
        ReplyTo::Single(token) | ReplyTo::Offer(token) | ReplyTo::Relay(token) | ReplyTo::Bundled(token) => {
            let is_for_subscriber = pending.responder(token) == Some(ExpectedResponder::Subscriber);
            let capturing_stream = if is_for_subscriber { acknowledging_stream(&message.payload) } else { None };

            match capturing_stream {
                Some(stream) => events.log_stream_capture(&stream),
                None if no_responders => pending.complete([(token, Err(InboxError::NoResponders))]),
                None => pending.complete([(token, Ok(InboxResponse::Message(Box::new(message))))]),
            }
        }
    }
}

impl Inbox {
    /// Subscribes to the inbox. The subscription precedes all later requests on this connection.
    pub(in crate::connect) async fn open(
        client: Client,
        payload_limit: PayloadLimit,
        events: Arc<ConnectionEvents>,
    ) -> Result<Self, async_nats::SubscribeError> {
        let prefix = format!("{}.", client.new_inbox());
        let mut replies = client.subscribe(format!("{prefix}*")).await?;
        let pending = Arc::new(PendingRequests::default());
        let bundler = Bundler::start(client.clone(), payload_limit, prefix.clone(), Arc::clone(&pending));

        let arrivals = Arc::new(AtomicU64::new(0));
        let reader = spawn_boxed({
            let arrivals = Arc::clone(&arrivals);
            let pending = Arc::clone(&pending);
            let bundler = bundler.clone();
            async move {
                let mut parts = Reassembly::default();
                let mut on_message = |message| {
                    arrivals.fetch_add(1, Ordering::Relaxed);
                    deliver(message, &pending, &bundler, &mut parts, &events);
                    std::future::ready(())
                };

                while run_catching_panic("response reader", replies.by_ref().for_each(&mut on_message)).await {}

                // Nothing unsubscribes the inbox, so its messages end only with the client's task.
                events.on_closed();
            }
        });

        let sweeper = spawn_boxed(LateRequestSweeper(Arc::clone(&pending)).run());
        let requests = AtomicU64::new(0);
        let responses = AtomicU64::new(0);
        let busy_until = AtomicU64::new(0);
        Ok(Self {
            client,
            prefix,
            requests,
            responses,
            arrivals,
            busy_until,
            pending,
            bundler,
            _reader: AbortOnDropHandle::new(reader),
            _sweeper: AbortOnDropHandle::new(sweeper),
        })
    }

    pub(crate) fn bundler(&self) -> &Bundler {
        &self.bundler
    }

    /// Sends a request and waits for the first response from the given kind of responder.
    pub(crate) async fn request(
        &self,
        responder: ExpectedResponder,
        subject: Subject,
        headers: Option<HeaderMap>,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, InboxError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let send =
            |reply| self.bundler.send_single(Outbound { subject, reply: Some(reply), headers, payload }, Some(timeout));
        self.exchange(responder, ReplyTo::Single, timeout, send).await
    }

    /// Queues a request to a node in a bundle. Returns `None`, and sends nothing, if it cannot be bundled now.
    pub(crate) fn queue_request(&self, subject: &str, payload: &[u8]) -> Option<BundledRequest> {
        self.queue_request_for(ExpectedResponder::Subscriber, subject, payload)
    }

    fn queue_request_for(&self, responder: ExpectedResponder, subject: &str, payload: &[u8]) -> Option<BundledRequest> {
        let request = self.bundler.queue_request(responder, subject, payload, || self.is_busy())?;
        self.requests.fetch_add(1, Ordering::Relaxed);
        Some(request)
    }

    /// Forwards a plain client's request to a node, in a bundle if the connection is busy and `may_bundle` holds.
    /// Returns as soon as the request has its place among the connection's messages, with the wait for its response.
    pub(crate) async fn forward(
        &self,
        subject: String,
        may_bundle: bool,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<BoxFuture<'static, Result<Message, InboxError>>, InboxError> {
        if let Some(mut request) = self.queue_request_for(ExpectedResponder::Service, &subject, &payload) {
            return Ok(Box::pin(async move {
                request.wait_until_late().await;
                request.response(&subject, Duration::ZERO, timeout).await
            }));
        }

        let offers = may_bundle && self.is_busy() && self.bundler.is_offer_due(&subject);
        let reply_to = if offers { ReplyTo::Offer } else { ReplyTo::Relay };
        self.requests.fetch_add(1, Ordering::Relaxed);

        let deadline = Instant::now() + timeout;
        let token = self.pending.reserve();
        let mut request = self.pending.add(token, ExpectedResponder::Service);

        let reply = Some(reply_to(token).at(&self.prefix));
        let message = Outbound { subject: subject.into(), reply, headers: None, payload };
        Box::pin(self.bundler.send_single(message, None)).await?;

        Ok(Box::pin(async move { request.response(deadline).await }))
    }

    /// Sends a request to a node, in a bundle if the connection is busy.
    pub(crate) async fn request_node(
        &self,
        subject: &str,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, InboxError> {
        if let Some(request) = self.queue_request(subject, &payload) {
            return request.response(subject, Duration::ZERO, timeout).await;
        }

        let offers = self.is_busy() && self.bundler.is_offer_due(subject);
        let reply_to = if offers { ReplyTo::Offer } else { ReplyTo::Single };
        self.requests.fetch_add(1, Ordering::Relaxed);

        let message = |reply| Outbound { subject: subject.into(), reply: Some(reply), headers: None, payload };
        let send = |reply| self.bundler.send_single(message(reply), Some(timeout));

        // Boxed, because this future is several times larger than the bundled path's.
        Box::pin(self.exchange(ExpectedResponder::Subscriber, reply_to, timeout, send)).await
    }

    /// Like `is_busy`, but takes no lock unless the connection has stopped being busy.
    pub(crate) fn is_bundling(&self) -> bool {
        self.requests.load(Ordering::Relaxed) < self.busy_until.load(Ordering::Relaxed) || self.is_busy()
    }

    /// Whether the next request should be bundled.
    fn is_busy(&self) -> bool {
        let request_number = self.requests.load(Ordering::Relaxed);

        if self.pending() >= BUNDLING_THRESHOLD {
            self.busy_until.store(request_number + BUSY_FOR_REQUESTS, Ordering::Relaxed);
        }

        request_number < self.busy_until.load(Ordering::Relaxed)
    }

    /// Records a response from JetStream itself, as opposed to one that a single server produced locally.
    /// `connection::heartbeat_watch` changes server when requests are sent but this count stands still.
    pub(crate) fn record_response(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of requests sent, and of responses recorded by [`Self::record_response`].
    pub(in crate::connect) fn counts(&self) -> (u64, u64) {
        (self.requests.load(Ordering::Relaxed), self.responses.load(Ordering::Relaxed))
    }

    /// Number of messages that have arrived, including late responses and "no responders".
    pub(in crate::connect) fn arrivals(&self) -> u64 {
        self.arrivals.load(Ordering::Relaxed)
    }

    /// Sends a message to this inbox and waits for it. Success proves that all earlier messages have reached the
    /// server.
    pub(crate) async fn round_trip(&self, timeout: Duration) -> Result<(), InboxError> {
        self.echo(Bytes::new(), timeout).await
    }

    /// Like `round_trip`, with a payload.
    pub(in crate::connect) async fn echo(&self, payload: Bytes, timeout: Duration) -> Result<(), InboxError> {
        let message = |reply: String| Outbound { subject: reply.into(), reply: None, headers: None, payload };
        let send = |reply| self.bundler.send_single(message(reply), Some(timeout));
        self.exchange(ExpectedResponder::Server, ReplyTo::Single, timeout, send).await.map(|_| ())
    }

    /// Calls `send` with a new reply subject, and waits for the first response on it.
    async fn exchange<F>(
        &self,
        responder: ExpectedResponder,
        reply_to: fn(u64) -> ReplyTo,
        timeout: Duration,
        send: impl FnOnce(String) -> F,
    ) -> Result<Message, InboxError>
    where
        F: Future<Output = Result<(), InboxError>>,
    {
        if !is_connected(&self.client) {
            return Err(InboxError::Disconnected);
        }

        let deadline = Instant::now() + timeout;
        let token = self.pending.reserve();
        let mut request = self.pending.add(token, responder);

        send(reply_to(token).at(&self.prefix)).await?;
        request.response(deadline).await
    }

    /// Number of requests awaiting a response.
    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }
}
