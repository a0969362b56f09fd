//! Request-reply over one subscription of our own.
//!
//! The client's `request` leaves an entry behind for every request that times out, and sends while disconnected once
//! it is connected again. Here a waiting request is an entry that its own guard removes, and nothing is sent while
//! disconnected.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_nats::{Client, HeaderMap, Message, PublishError, StatusCode, Subject};
use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::acknowledgement::acknowledging_stream;
use super::link::is_connected;
use super::told::Told;
use crate::types::within;

/// Whose answer is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answerer {
    /// A node, or whoever else listens: what a stream says that stores the subject as well is passed over.
    Listener,
    /// JetStream, or this connection itself.
    Server,
}

struct Waiter {
    answerer: Answerer,
    answer: oneshot::Sender<Message>,
}

type Waiting = Mutex<HashMap<u64, Waiter>>;

/// Why a request has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InboxError {
    /// Not connected: nothing was sent.
    Disconnected,
    /// The client refused it, or its queue stayed full: nothing was sent.
    NotSent(String),
    /// Nobody subscribes to the subject.
    NoResponders,
    /// Sent, and no answer in time.
    Timeout,
}

/// The replies of one connection's requests.
pub(crate) struct Inbox {
    client: Client,
    prefix: String,
    next: AtomicU64,
    asked: AtomicU64,
    answered: AtomicU64,
    waiting: Arc<Waiting>,
    _reader: AbortOnDropHandle<()>,
}

/// Takes the entry away when the request ends, however it ends.
struct WaitingRequest<'a> {
    waiting: &'a Waiting,
    token: u64,
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        lock(self.waiting).remove(&self.token);
    }
}

fn lock(waiting: &Waiting) -> std::sync::MutexGuard<'_, HashMap<u64, Waiter>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Who waits for this message, if it is the answer.
fn take(waiting: &Waiting, token: u64, message: &Message, told: &Told) -> Option<Waiter> {
    let mut waiting = lock(waiting);
    let Entry::Occupied(waiter) = waiting.entry(token) else { return None };
    if waiter.get().answerer == Answerer::Listener
        && let Some(stream) = acknowledging_stream(&message.payload)
    {
        told.stream_answered(&stream);
        return None;
    }
    Some(waiter.remove())
}

impl Inbox {
    /// Subscribes; in force for every request that follows.
    pub(super) async fn open(client: Client, told: Arc<Told>) -> Result<Self, async_nats::SubscribeError> {
        let prefix = format!("{}.", client.new_inbox());
        let mut replies = client.subscribe(format!("{prefix}*")).await?;
        let waiting = Arc::new(Waiting::default());
        let (entries, prefix_bytes) = (Arc::clone(&waiting), prefix.len());
        let reader = tokio::spawn(async move {
            while let Some(message) = replies.next().await {
                let token = message.subject.get(prefix_bytes..).and_then(|token| token.parse().ok());
                let waiter = token.and_then(|token| take(&entries, token, &message, &told));
                if let Some(waiter) = waiter {
                    // The requester may have given up in this very moment.
                    let _ = waiter.answer.send(message);
                }
            }
        });
        let [next, asked, answered] = [const { AtomicU64::new(0) }; 3];
        Ok(Self { client, prefix, next, asked, answered, waiting, _reader: AbortOnDropHandle::new(reader) })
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
        let message = self.exchange(answerer, timeout, |reply| self.publish(subject, reply, headers, payload)).await?;
        if message.status == Some(StatusCode::NO_RESPONDERS) {
            return Err(InboxError::NoResponders);
        }
        Ok(message)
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
        self.exchange(Answerer::Server, timeout, |own| other.publish(own, Bytes::new())).await.is_ok()
    }

    /// A message from this connection to itself: what was sent before it has reached the server when it is back.
    pub(crate) async fn round_trip(&self, timeout: Duration) -> Result<(), InboxError> {
        self.exchange(Answerer::Server, timeout, |own| self.client.publish(own, Bytes::new())).await.map(|_| ())
    }

    async fn publish(
        &self,
        subject: Subject,
        reply: String,
        headers: Option<HeaderMap>,
        payload: Bytes,
    ) -> Result<(), PublishError> {
        match headers {
            Some(headers) => self.client.publish_with_reply_and_headers(subject, reply, headers, payload).await,
            None => self.client.publish_with_reply(subject, reply, payload).await,
        }
    }

    /// Sends what `send` makes of a reply subject, and waits for the first message on that.
    async fn exchange<F>(
        &self,
        answerer: Answerer,
        timeout: Duration,
        send: impl FnOnce(String) -> F,
    ) -> Result<Message, InboxError>
    where
        F: Future<Output = Result<(), PublishError>>,
    {
        if !is_connected(&self.client) {
            return Err(InboxError::Disconnected);
        }
        let deadline = Instant::now() + timeout;
        let token = self.next.fetch_add(1, Ordering::Relaxed);
        let (answer, rx) = oneshot::channel();
        lock(&self.waiting).insert(token, Waiter { answerer, answer });
        let _pending = WaitingRequest { waiting: &self.waiting, token };

        let reply = [&self.prefix, itoa::Buffer::new().format(token)].concat();
        match within(timeout, pin!(send(reply))).await {
            Some(Ok(())) => {}
            Some(Err(error)) => return Err(InboxError::NotSent(error.to_string())),
            None => return Err(InboxError::NotSent("the send queue stayed full".to_owned())),
        }
        // A reader that is gone means a connection closed after sending: as silent as a time-out.
        tokio::time::timeout_at(deadline, rx).await.ok().and_then(Result::ok).ok_or(InboxError::Timeout)
    }

    /// Requests that wait for an answer.
    pub(crate) fn pending(&self) -> usize {
        lock(&self.waiting).len()
    }
}
