//! The outcome of a watched read, as its watchers get it.

#[cfg(feature = "cli")]
use std::sync::OnceLock;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::cursor::{Continuation, Cursor};
use crate::service::ServiceError;
use crate::state::protocol::full_reply::FullReply;

/// An item of a [`ReplyStream`](crate::state::ReplyStream). Each replaces the one before it, unless the watch has a
/// [cursor](crate::state::StateClient::watch_from).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplyEvent {
    /// The read's reply.
    Reply(Bytes),
    /// The handler has rejected the read. It runs again when the key changes.
    Rejected(ServiceError),
    /// The handler has failed, or cannot be reached, so the last reply may be out of date. The read is retried.
    Failed(ServiceError),
}

/// An event for all watchers of one read.
pub(crate) struct SharedEvent {
    pub(crate) event: ReplyEvent,
    /// The worker's own body for a rejection, with `--pass-status`.
    pub(crate) rejection_body: Option<Bytes>,
    /// Set for each reply of a read with a cursor.
    pub(crate) continuation: Option<Continuation>,
    /// Lets the watchers share the encoded event too. `None` if there was no memory for it.
    #[cfg(feature = "cli")]
    pub(crate) encoded: OnceLock<Option<Bytes>>,
}

impl From<ReplyEvent> for SharedEvent {
    fn from(event: ReplyEvent) -> Self {
        Self {
            event,
            rejection_body: None,
            continuation: None,
            #[cfg(feature = "cli")]
            encoded: OnceLock::new(),
        }
    }
}

impl SharedEvent {
    pub(super) fn of_outcome(outcome: Result<Bytes, ServiceError>) -> Self {
        let reply = match outcome {
            Ok(reply) => reply,
            Err(rejection) => return ReplyEvent::Rejected(rejection).into(),
        };

        match FullReply::decode(&reply) {
            Some(FullReply { rejection: Some(rejection), body, .. }) => {
                Self { rejection_body: Some(body), ..ReplyEvent::Rejected(rejection).into() }
            }
            Some(FullReply { body, .. }) => ReplyEvent::Reply(body).into(),
            None => ReplyEvent::Reply(reply).into(),
        }
    }

    /// Adds the continuation to the reply of a read from `cursor`.
    pub(super) fn continued_from(self, cursor: Option<&Cursor>) -> Self {
        let (ReplyEvent::Reply(reply), Some(cursor)) = (&self.event, cursor) else { return self };

        match Continuation::after(reply, cursor) {
            Ok(continuation) => Self { continuation: Some(continuation), ..self },
            Err(error) => ReplyEvent::Failed(error).into(),
        }
    }

    /// Equal for events that repeat each other. The message of a failure differs from one attempt to the next.
    pub(super) fn fingerprint(&self) -> u64 {
        let (kind, content) = match &self.event {
            ReplyEvent::Reply(reply) => ("reply".to_owned(), &reply[..]),
            ReplyEvent::Rejected(error) => {
                let content = self.rejection_body.as_deref().unwrap_or(error.message.as_bytes());
                (format!("rejected {}", error.code), content)
            }
            ReplyEvent::Failed(error) => ("failed".to_owned(), error.code.as_bytes()),
        };

        xxh3_64_with_seed(content, xxh3_64(kind.as_bytes()))
    }
}
