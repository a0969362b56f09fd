//! Request-reply over one subscription of our own.
//!
//! The client's `request` leaves an entry behind for every request that times out, and sends while disconnected once
//! it is connected again. Here a waiting request is an entry that its own guard removes, and nothing is sent while
//! disconnected.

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

/// While fewer requests wait for answers, the next goes at once: there is hardly another to go with it.
const BUNDLED_FROM: usize = 4;
/// Requests come in waves: so many after a busy moment are bundled as well.
const BUSY_FOR_REQUESTS: u64 = 128;
/// Soon enough for the request to be sent again, by itself, within its time.
const OVERDUE_AFTER: Duration = Duration::from_millis(500);

/// The replies of one connection's requests.
pub(crate) struct Inbox {
    client: Client,
    prefix: String,
    asked: AtomicU64,
    answered: AtomicU64,
    /// As `asked` counts.
    busy_until: AtomicU64,
    waiting: Arc<WaitingRequests>,
    bundler: Bundler,
    _reader: AbortOnDropHandle<()>,
}

/// Gives what has come to those who wait for it.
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
    /// Subscribes; in force for every request that follows.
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

    /// Sends and waits for the first answer of that kind.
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

    /// The same to a node, in a bundle where that is worth it.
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
        // Boxed: it is several times as large as all that a bundled request needs.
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

    /// What was asked was answered, by JetStream and not by one server for itself.
    pub(crate) fn was_answered(&self) {
        self.answered.fetch_add(1, Ordering::Relaxed);
    }

    /// How many requests were made, and how many answers [`Self::was_answered`] was told of.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.asked.load(Ordering::Relaxed), self.answered.load(Ordering::Relaxed))
    }

    /// Whether what another connection sends arrives here in time.
    pub(super) async fn hears(&self, other: &Client, timeout: Duration) -> bool {
        let send = |own| async {
            InboxError::of_sending(within(timeout, pin!(other.publish::<String>(own, Bytes::new()))).await)
        };
        self.exchange(Answerer::Server, ReplyTo::Single, timeout, send).await.is_ok()
    }

    /// A message from this connection to itself: what was sent before it has reached the server when it is back.
    pub(crate) async fn round_trip(&self, timeout: Duration) -> Result<(), InboxError> {
        let message = |own: String| Outbound { subject: own.into(), reply: None, headers: None, payload: Bytes::new() };
        let send = |own| self.bundler.send_single(message(own), Some(timeout));
        self.exchange(Answerer::Server, ReplyTo::Single, timeout, send).await.map(|_| ())
    }

    /// Sends what `send` makes of a reply subject, and waits for the first message on that.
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

    /// Requests that wait for an answer.
    pub(crate) fn pending(&self) -> usize {
        self.waiting.len()
    }
}
