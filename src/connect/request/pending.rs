//! The pending requests of one connection, indexed by reply token.
//!
//! A *reply token* is the number in the last token of a reply subject. It is unique within the connection.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_nats::{Message, PublishError};
use foldhash::fast::RandomState;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The expected sender of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpectedResponder {
    /// A node or other subscriber. Acknowledgements from a stream that also captures the subject are ignored.
    Subscriber,
    /// JetStream, or this connection itself.
    Server,
}

/// Why a request received no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InboxError {
    /// Not connected: nothing was sent.
    Disconnected,
    /// The client rejected the message, or its queue stayed full: nothing was sent.
    NotSent(String),
    /// Nobody subscribes to the subject.
    NoResponders,
    /// Sent, but no response arrived in time.
    Timeout,
}

impl InboxError {
    /// Converts the result of a publish. `None` means that the publish timed out.
    pub(super) fn from_publish(sent: Option<Result<(), PublishError>>) -> Result<(), Self> {
        let sent = sent.ok_or_else(|| Self::NotSent("the send queue stayed full".to_owned()))?;
        sent.map_err(|error| Self::NotSent(error.to_string()))
    }
}

type Waiters = HashMap<u64, (ExpectedResponder, oneshot::Sender<Result<Message, InboxError>>), RandomState>;

#[derive(Default)]
pub(super) struct PendingRequests {
    next_token: AtomicU64,
    waiters: Mutex<Waiters>,
}

impl PendingRequests {
    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves `tokens` consecutive tokens and returns the first.
    pub(super) fn reserve(&self, tokens: u64) -> u64 {
        self.next_token.fetch_add(tokens, Ordering::Relaxed)
    }

    pub(super) fn add(&self, token: u64, responder: ExpectedResponder) -> PendingRequest<'_> {
        let (sender, response) = oneshot::channel();
        self.waiters().insert(token, (responder, sender));
        PendingRequest { table: self, token, response }
    }

    pub(super) fn responder(&self, token: u64) -> Option<ExpectedResponder> {
        self.waiters().get(&token).map(|(responder, _)| *responder)
    }

    pub(super) fn complete(&self, token: u64, result: Result<Message, InboxError>) {
        let waiter = self.waiters().remove(&token);
        if let Some((_, sender)) = waiter {
            // The requester may have just given up.
            let _ = sender.send(result);
        }
    }

    pub(super) fn fail(&self, tokens: Range<u64>, error: &InboxError) {
        tokens.for_each(|token| self.complete(token, Err(error.clone())));
    }

    pub(super) fn len(&self) -> usize {
        self.waiters().len()
    }
}

/// A pending request. Dropping it removes its table entry.
pub(super) struct PendingRequest<'a> {
    table: &'a PendingRequests,
    token: u64,
    response: oneshot::Receiver<Result<Message, InboxError>>,
}

impl PendingRequest<'_> {
    pub(super) async fn response(&mut self, deadline: Instant) -> Result<Message, InboxError> {
        let response = tokio::time::timeout_at(deadline, &mut self.response).await;
        response.ok().and_then(Result::ok).unwrap_or(Err(InboxError::Timeout))
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if !self.response.is_terminated() {
            self.table.waiters().remove(&self.token);
        }
    }
}
