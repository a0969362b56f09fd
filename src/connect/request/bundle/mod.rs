//! Batches small concurrent requests to one node into a single NATS message, called a bundle. Responses are batched in
//! the same way.
//!
//! Batching adds no timer and never waits for another response: a bundle is sent once the runnable tasks have run.
//!
//! A subject receives bundles only after its subscriber has accepted an *offer*: an ordinary request whose reply
//! subject says that the sender can bundle. The acceptance is published to the subject on which the sender receives
//! bundled responses. Nodes without permission to publish there therefore never receive bundles.
//! See "Bundles" in `docs/internals/decisions.md`.
//!
//! Each request has a *token*: a number, unique within the sending connection, that matches the response to it.

mod queue;
mod received;
mod wire;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::{Client, HeaderMap, Message, Statistics, Subject};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::pending::{ExpectedResponder, InboxError, PendingRequest, PendingRequests};
use super::response_marks::{RESPONSE_MARKS, RESPONSE_MARKS_MAX_BYTES, is_standard_inbox, shares_inbox_prefix};
use crate::connect::link::{PayloadLimit, is_connected};
use crate::connect::raw::protocol::fits_control_line;
use crate::types::{AdmissionBudget, lazy_timeout, run_catching_panic, spawn_boxed};
pub(crate) use queue::BUNDLED_PAYLOAD_MAX_BYTES;
pub(super) use queue::FRAMES_MAX;
use queue::{Bundle, BundleSupport, PeerSupport, Queued, SendQueue};
pub(crate) use received::{BundledReply, RequestBundle};
pub(super) use wire::{ACCEPTANCE, frames};
pub(crate) use wire::{ReplyTo, add_frame, is_reply_to_node_request, subject_of_response_parts};

/// Maximum wait for space in the NATS client's send queue, which stays full only if the server is stuck.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after which a bundled response is overdue, and bundling to that subject stops until the node accepts it again.
/// Short enough for an unbundled retry within the request's deadline.
const OVERDUE_AFTER: Duration = Duration::from_millis(500);

/// A message to publish.
pub(crate) struct Outbound {
    pub(crate) subject: Subject,
    pub(crate) reply: Option<String>,
    pub(crate) headers: Option<HeaderMap>,
    pub(crate) payload: Bytes,
}

/// An unbundled message, and the channel that reports whether it was sent.
type SingleMessage = (Outbound, oneshot::Sender<Result<(), InboxError>>);

/// A request that was queued in a bundle. Dropping it discards the response.
pub(crate) struct BundledRequest {
    request: PendingRequest,
    sender: Arc<BundleSender>,
}

impl BundledRequest {
    /// Waits for the response's payload without a timer. Returns `None` if the request has failed, or has no response
    /// after about 40 ms. [`Self::response`] then gives its result.
    pub(crate) fn poll_until_late(&mut self, context: &Context<'_>) -> Poll<Option<Bytes>> {
        self.request.poll_until_late(context)
    }

    /// Like `poll_until_late`, but leaves any result to [`Self::response`].
    pub(super) async fn wait_until_late(&mut self) {
        self.request.wait_until_late().await;
    }

    /// Waits for the response until `timeout` after the request was queued, which was `waited` ago.
    pub(crate) async fn response(
        mut self,
        subject: &str,
        waited: Duration,
        timeout: Duration,
    ) -> Result<Message, InboxError> {
        let now = Instant::now();
        match self.request.response(now + timeout.min(OVERDUE_AFTER).saturating_sub(waited)).await {
            // The node may have lost permission to send bundles, so it must accept a new offer.
            Err(InboxError::Timeout) => self.sender.peers.lock().forget(subject),
            response => return response,
        }

        self.request.response(now + timeout.saturating_sub(waited)).await
    }
}

/// Bundles the messages of one connection. Messages still queued when the last clone is dropped are sent.
#[derive(Clone)]
pub(crate) struct Bundler {
    sender: Arc<BundleSender>,
    wake: mpsc::Sender<()>,
}

struct BundleSender {
    client: Client,
    payload_limit: PayloadLimit,
    statistics: Arc<Statistics>,
    /// Prefix of this connection's reply subjects, with its trailing dot.
    inbox: String,
    pending: Arc<PendingRequests>,
    peers: Mutex<PeerSupport>,
    queue: Mutex<SendQueue<SingleMessage>>,
    /// Whether messages are queued or being passed to the NATS client. Modified only under the queue's lock.
    has_unsent: AtomicBool,
}

impl Bundler {
    pub(super) fn start(
        client: Client,
        payload_limit: PayloadLimit,
        inbox: String,
        pending: Arc<PendingRequests>,
    ) -> Self {
        let statistics = client.statistics();
        let queue = Mutex::new(SendQueue(Vec::new()));
        let peers = Mutex::default();
        let has_unsent = AtomicBool::new(false);
        let sender =
            Arc::new(BundleSender { client, payload_limit, statistics, inbox, pending, peers, queue, has_unsent });
        let (wake, wakeups) = mpsc::channel(1);

        spawn_boxed(Arc::clone(&sender).run(wakeups));
        Self { sender, wake }
    }

    /// Queues a request in a bundle. A new bundle is started only if `is_busy` and the subject accepts bundles.
    pub(super) fn queue_request(
        &self,
        responder: ExpectedResponder,
        subject: &str,
        payload: &[u8],
        is_busy: impl FnOnce() -> bool,
    ) -> Option<BundledRequest> {
        let BundleSender { client, payload_limit, pending, peers, .. } = &*self.sender;

        // A request that joins a bundle needs no such checks: the bundle fails as a whole if the connection is down.
        let may_start = || is_busy() && is_connected(client) && peers.lock().is_accepted(subject, self.connects());
        let mut queue = self.sender.queue.lock();
        let bundle = queue.bundle_for(subject, payload.len(), payload_limit.bytes(), may_start)?;
        let token = bundle.next_token(|| pending.reserve());

        bundle.add(token, payload);
        let request = pending.add_swept(token, responder);
        self.wake_sender();

        Some(BundledRequest { request, sender: Arc::clone(&self.sender) })
    }

    /// Counts an unbundled request on a busy connection, and returns whether it should offer to bundle later ones.
    pub(super) fn is_offer_due(&self, subject: &str) -> bool {
        // Offer on the 1st, 2nd, 4th, 8th... request only. If the node lacks permission to publish its acceptance, the
        // server logs every attempt.
        let support = self.sender.peers.lock().support(subject, self.connects());
        matches!(support, BundleSupport::Unknown(requests) if requests.is_power_of_two())
    }

    /// Number of times the connection has been established.
    pub(crate) fn connects(&self) -> u64 {
        self.sender.statistics.connects.load(Ordering::Relaxed)
    }

    /// Whether `subject` is certainly an inbox, so that a response to it needs no `RESPONSE_MARKS`.
    pub(crate) fn is_inbox(&self, subject: &str) -> bool {
        self.sender.is_inbox(subject)
    }

    /// Records that the subscriber of `subject` has accepted an offer.
    pub(super) fn accepted(&self, subject: &[u8]) {
        self.sender.peers.lock().accepted(&String::from_utf8_lossy(subject));
    }

    /// Splits a bundle into requests with their reply subjects. Returns `None` if the message is not a bundle. Accepts
    /// the message's offer, if it has one.
    pub(crate) fn unbundle(&self, message: &Message) -> Option<impl Iterator<Item = (String, Bytes)>> {
        let (inbox, reply_to) = ReplyTo::parse(message.reply.as_ref()?)?;
        if let ReplyTo::Offer(_) = reply_to {
            let subject = message.subject.as_bytes();
            self.add_to_bundle(inbox, subject.len(), |bundle| bundle.add(ACCEPTANCE, subject));
        }

        let addressed = move |(token, payload)| (ReplyTo::Bundled(token).at(inbox), payload);
        matches!(reply_to, ReplyTo::Bundle(_)).then(|| frames(message.payload.clone()).map(addressed))
    }

    /// Queues the response in a bundle if its request arrived in one. Returns false if the caller must send it singly.
    pub(crate) fn queue_response(&self, subject: &str, payload: &[u8]) -> bool {
        let Some((inbox, ReplyTo::Bundled(token))) = ReplyTo::parse(subject) else { return false };
        self.add_to_bundle(inbox, payload.len(), |bundle| bundle.add(token, payload)).is_some()
    }

    /// Calls `add` on a bundle that has room for the payload. `None` if the message cannot be bundled.
    fn add_to_bundle<T>(
        &self,
        destination: &str,
        payload_bytes: usize,
        add: impl FnOnce(&mut Bundle) -> T,
    ) -> Option<T> {
        let max_bytes = self.sender.payload_limit.bytes().saturating_sub(RESPONSE_MARKS_MAX_BYTES);
        let mut queue = self.sender.queue.lock();
        let added = add(queue.bundle_for(destination, payload_bytes, max_bytes, || true)?);

        self.wake_sender();
        Some(added)
    }

    /// Sends an unbundled message after everything queued earlier. Callers rely on this order: a round trip to the
    /// server, or a peer's response to the notice that this node is leaving, proves that all earlier messages have
    /// arrived.
    ///
    /// Without `timeout`, waits until it is known whether the message was sent, which takes at most twice
    /// [`SEND_TIMEOUT`].
    pub(crate) async fn send_single(&self, message: Outbound, timeout: Option<Duration>) -> Result<(), InboxError> {
        if !self.sender.has_unsent.load(Ordering::Acquire) {
            return self.sender.send(message, timeout.unwrap_or(SEND_TIMEOUT)).await;
        }

        let (result_sender, sent) = oneshot::channel();
        {
            let mut queue = self.sender.queue.lock();
            queue.0.push(Queued::Single((message, result_sender)));
            self.wake_sender();
        }

        let sent = lazy_timeout(timeout.unwrap_or(Duration::MAX), sent).await;
        sent.and_then(Result::ok).unwrap_or(Err(InboxError::Timeout))
    }

    /// Wakes the send task unless it is already running. Must be called with the queue locked.
    fn wake_sender(&self) {
        if !self.sender.has_unsent.load(Ordering::Relaxed) {
            self.sender.has_unsent.store(true, Ordering::Release);
            let _ = self.wake.try_send(());
        }
    }
}

fn response_marks() -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in RESPONSE_MARKS {
        headers.insert(name, value);
    }

    headers
}

impl BundleSender {
    fn is_inbox(&self, subject: &str) -> bool {
        is_standard_inbox(subject) || shares_inbox_prefix(subject, &self.inbox)
    }

    async fn run(self: Arc<Self>, mut wakeups: mpsc::Receiver<()>) {
        while wakeups.recv().await.is_some() {
            // Tokio runs a newly woken task next. Yield, so that other runnable tasks can add to the bundle first.
            tokio::task::yield_now().await;
            while run_catching_panic("bundle sender", self.send_queued()).await {}
        }
    }

    async fn send_queued(&self) {
        while let Some(queued_items) = self.take_queued() {
            let started = Instant::now();
            for queued in queued_items {
                let remaining = SEND_TIMEOUT.saturating_sub(started.elapsed());
                match queued {
                    Queued::Bundle(bundle) => self.send_bundle(bundle, remaining).await,
                    Queued::Single((message, result_sender)) => {
                        _ = result_sender.send(self.send(message, remaining).await)
                    }
                }
            }
        }
    }

    fn take_queued(&self) -> Option<Vec<Queued<SingleMessage>>> {
        let mut queue = self.queue.lock();
        self.has_unsent.store(!queue.0.is_empty(), Ordering::Release);

        if queue.0.is_empty() { None } else { Some(std::mem::take(&mut queue.0)) }
    }

    async fn send_bundle(&self, bundle: Bundle, timeout: Duration) {
        let tokens = bundle.tokens();
        let (destination, payload) = bundle.into_message(AdmissionBudget::process());
        let (subject, reply) = match &tokens {
            Some(tokens) => (destination, Some(ReplyTo::Bundle(tokens.start).at(&self.inbox))),
            None => (ReplyTo::Responses.at(&destination), None),
        };

        let headers = (tokens.is_none() && !self.is_inbox(&subject)).then(response_marks);
        let message = Outbound { subject: subject.into(), reply, headers, payload };
        if let Err(error) = self.send(message, timeout).await {
            tracing::debug!(?error, "failed to send a batch of messages");
            self.pending.fail(tokens.unwrap_or_default(), &error);
        }
    }

    async fn send(&self, message: Outbound, timeout: Duration) -> Result<(), InboxError> {
        let client = &self.client;
        let Outbound { subject, reply, headers, payload } = message;

        if !is_connected(client) {
            return Err(InboxError::Disconnected);
        }

        if !fits_control_line(&subject, reply.as_deref()) {
            return Err(InboxError::NotSent("the subject or reply subject is too long".to_owned()));
        }

        let publish = async {
            match (reply, headers) {
                (None, None) => client.publish(subject, payload).await,
                (None, Some(headers)) => client.publish_with_headers(subject, headers, payload).await,
                (Some(reply), None) => client.publish_with_reply(subject, reply, payload).await,
                (Some(reply), Some(map)) => client.publish_with_reply_and_headers(subject, reply, map, payload).await,
            }
        };

        InboxError::from_publish(lazy_timeout(timeout, pin!(publish)).await)
    }
}
