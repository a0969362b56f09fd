//! What the ring knows about an error beyond its code.
//!
//! Only the ring's own constructors set these facts, so no text of a handler or worker can pass for one. The message
//! states them too, for people and for nodes of release 0.8, which read only the text. Its fixed phrases must not
//! change.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::types::{NOT_EXECUTED, OUTCOME_UNKNOWN};

pub(crate) const NOTHING_CHANGED: &str = "nothing was changed";
pub(crate) const FINAL_SUFFIX: &str = "; no other attempt was or will be executed";
pub(crate) const SAFE_TO_RETRY_SUFFIX: &str = "; safe to retry";
/// It must stay one clause, because `ServiceError::cause` removes only the last.
pub(crate) const HANDLER_RAN_SUFFIX: &str = "; nothing was committed, but the handler may have run, so a retry needs \
                                             the same Idempotency-Key to keep its id";
/// Starts the error for a worker's response. Its status follows, and then its `Retry-After` if it has one.
pub(crate) const WORKER_STATUS_PREFIX: &str = "the worker responded with ";
pub(crate) const RETRY_AFTER_INFIX: &str = " (Retry-After: ";

/// What became of a request. The message starts with its phrase. Part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    NotExecuted,
    /// A handler has run, but its turn was not committed.
    NothingChanged,
    OutcomeUnknown,
}

impl Verdict {
    pub(crate) fn phrase(self) -> &'static str {
        match self {
            Self::NotExecuted => NOT_EXECUTED,
            Self::NothingChanged => NOTHING_CHANGED,
            Self::OutcomeUnknown => OUTCOME_UNKNOWN,
        }
    }
}

/// Part of the wire format, but never stored. It allocates nothing, because some rejections are frequent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ErrorFacts {
    pub(crate) verdict: Option<Verdict>,
    /// The message advises a plain retry.
    pub(crate) is_safe_to_retry: bool,
    /// The message warns that a handler may have seen the request.
    pub(crate) handler_ran: bool,
    /// The rejection holds for every attempt of the request.
    pub(crate) is_final: bool,
    /// The position of a worker's `Retry-After` in the message.
    pub(crate) retry_after: Option<Range<u8>>,
    /// This node's server should repeat the request.
    #[serde(skip)]
    pub(crate) is_deferred: bool,
}

/// `None` if the range does not fit.
pub(crate) fn short_range(start: usize, length: usize) -> Option<Range<u8>> {
    Some(u8::try_from(start).ok()?..u8::try_from(start + length).ok()?)
}
