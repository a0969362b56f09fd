//! Request-reply over a dedicated inbox subscription.
//!
//! The NATS client's own `request` leaks an entry for every timeout, and buffers requests while disconnected to send
//! them after reconnecting. Here, a guard removes each pending request's entry, and requests fail while disconnected.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_nats::{Client, HeaderMap, Message, StatusCode, Subject};
use bytes::Bytes;
use futures::StreamExt;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::acknowledgement::acknowledging_stream;
use super::bundle::{ACCEPTANCE, Bundler, Carriage, FRAMES_MAX, Outbound, ReplyTo, frames};
use super::link::is_connected;
use super::told::Told;
use super::waiting::{Answerer, InboxError, WaitingRequest, WaitingRequests};
use crate::types::{panics, within};

/// Number of pending requests from which bundling starts. With fewer, there is rarely another request to bundle with.
const BUNDLED_FROM: usize = 4;
/// Requests come in bursts, so bundling continues for this many requests after the threshold was last reached.
const BUSY_FOR_REQUESTS: u64 = 128;
/// Delay after which a bundled response is overdue. Short enough for an unbundled retry within the request's deadline.
const OVERDUE_AFTER: Duration = Duration::from_millis(500);

/// Sends one connection's requests and matches their replies.
pub(crate) struct Inbox {
    client: Client,
    prefix: String,
    asked: AtomicU64,
    answered: AtomicU64,
    /// Bundling stays on until `asked` reaches this value.
    busy_until: AtomicU64,
    waiting: Arc<WaitingRequests>,
    bundler: Bundler,
    _reader: AbortOnDropHandle<()>,
}

/// Routes an inbox message to the pending requests that it completes.
fn deliver(message: Message, waiting: &WaitingRequests, bundler: &Bundler, told: &Told) {
    let Some((_, reply_to)) = ReplyTo::of(&message.subject) else { return };
    let is_unheard = message.status == Some(StatusCode::NO_RESPONDERS);
    match reply_to {
        ReplyTo::Answers => {
            for (token, payload) in frames(message.payload) {
                match token {
                    ACCEPTANCE => bundler.accepted(&payload),
                    token => waiting.end(token, Ok(bare(payload))),
                }
            }
        }
        ReplyTo::Bundle(first) if is_unheard => {
            waiting.fail(first..first.saturating_add(FRAMES_MAX), &InboxError::NoResponders);
        }
        ReplyTo::Bundle(_) => acknowledging_stream(&message.payload).iter().for_each(|name| told.stream_answered(name)),
        ReplyTo::Single(token) | ReplyTo::Offer(token) | ReplyTo::Bundled(token) => {
            let is_for_listener = waiting.answerer(token) == Some(Answerer::Listener);
            match is_for_listener.then(|| acknowledging_stream(&message.payload)).flatten() {
                Some(stream) => told.stream_answered(&stream),
                None if is_unheard => waiting.end(token, Err(InboxError::NoResponders)),
                None => waiting.end(token, Ok(message)),
            }
        }
    }
}

fn bare(payload: Bytes) -> Message {
    let (subject, length) = (Subject::from_static(""), payload.len());
    Message { subject, reply: None, payload, headers: None, status: None, description: None, length }
}

impl Inbox {
    /// Subscribes to the inbox. The subscription precedes all later requests on this connection.
    pub(super) async fn open(client: Client, told: Arc<Told>) -> Result<Self, async_nats::SubscribeError> {
        let prefix = format!("{}.", client.new_inbox());
        let mut replies = client.subscribe(format!("{prefix}*")).await?;
        let waiting = Arc::new(WaitingRequests::default());
        let bundler = Bundler::start(client.clone(), prefix.clone(), Arc::clone(&waiting));
        let reader = tokio::spawn({
            let (waiting, bundler) = (Arc::clone(&waiting), bundler.clone());
            async move {
                let each = |message| {
                    deliver(message, &waiting, &bundler, &told);
                    std::future::ready(())
                };
                while panics("response reader", replies.by_ref().for_each(each)).await {}
            }
        });
        let (asked, answered, busy_until) = Default::default();
        Ok(Self {
            client,
            prefix,
            asked,
            answered,
            busy_until,
            waiting,
            bundler,
            _reader: AbortOnDropHandle::new(reader),
        })
    }

    pub(crate) fn bundler(&self) -> &Bundler {
        &self.bundler
    }

    /// Sends a request and waits for the first response from the given kind of responder.
    pub(crate) async fn request(
        &self,
        answerer: Answerer,
        subject: Subject,
        headers: Option<HeaderMap>,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, InboxError> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        let send =
            |reply| self.bundler.send_single(Outbound { subject, reply: Some(reply), headers, payload }, Some(timeout));
        self.exchange(answerer, ReplyTo::Single, timeout, send).await
    }

    /// Sends a request to a node, in a bundle if the connection is busy.
    pub(crate) async fn request_node(
        &self,
        subject: &str,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, InboxError> {
        let is_busy = self.is_busy_at(self.asked.fetch_add(1, Ordering::Relaxed));
        let reply_to = match if is_busy { self.bundler.request(subject, &payload) } else { Carriage::Single } {
            Carriage::Bundled(request) => return self.bundled_answer(request, subject, timeout).await,
            Carriage::WithOffer => ReplyTo::Offer,
            Carriage::Single => ReplyTo::Single,
        };
        let message = |reply| Outbound { subject: subject.into(), reply: Some(reply), headers: None, payload };
        let send = |reply| self.bundler.send_single(message(reply), Some(timeout));
        // Boxed, because this future is several times larger than the bundled path's.
        Box::pin(self.exchange(Answerer::Listener, reply_to, timeout, send)).await
    }

    async fn bundled_answer(
        &self,
        mut request: WaitingRequest<'_>,
        subject: &str,
        timeout: Duration,
    ) -> Result<Message, InboxError> {
        let sent = Instant::now();
        match request.answer(sent + timeout.min(OVERDUE_AFTER)).await {
            Err(InboxError::Timeout) => self.bundler.doubt(subject),
            answer => return answer,
        }
        request.answer(sent + timeout).await
    }

    fn is_busy_at(&self, request: u64) -> bool {
        if self.pending() >= BUNDLED_FROM {
            self.busy_until.store(request + BUSY_FOR_REQUESTS, Ordering::Relaxed);
        }
        request < self.busy_until.load(Ordering::Relaxed)
    }

    /// Records a response from JetStream itself, as opposed to one that a single server produced locally.
    pub(crate) fn was_answered(&self) {
        self.answered.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of requests sent, and of responses recorded by [`Self::was_answered`].
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.asked.load(Ordering::Relaxed), self.answered.load(Ordering::Relaxed))
    }

    /// Whether a message published on `other` reaches this inbox within the timeout.
    pub(super) async fn hears(&self, other: &Client, timeout: Duration) -> bool {
        let send = |own| async {
            InboxError::of_sending(within(timeout, pin!(other.publish::<String>(own, Bytes::new()))).await)
        };
        self.exchange(Answerer::Server, ReplyTo::Single, timeout, send).await.is_ok()
    }

    /// Sends a message to this inbox and waits for it. Success proves that all earlier messages have reached the
    /// server.
    pub(crate) async fn round_trip(&self, timeout: Duration) -> Result<(), InboxError> {
        let message = |own: String| Outbound { subject: own.into(), reply: None, headers: None, payload: Bytes::new() };
        let send = |own| self.bundler.send_single(message(own), Some(timeout));
        self.exchange(Answerer::Server, ReplyTo::Single, timeout, send).await.map(|_| ())
    }

    /// Calls `send` with a new reply subject, and waits for the first response on it.
    async fn exchange<F>(
        &self,
        answerer: Answerer,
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
        let token = self.waiting.reserve(1);
        let mut request = self.waiting.add(token, answerer);
        send(reply_to(token).at(&self.prefix)).await?;
        request.answer(deadline).await
    }

    /// Number of requests awaiting a response.
    pub(crate) fn pending(&self) -> usize {
        self.waiting.len()
    }
}
