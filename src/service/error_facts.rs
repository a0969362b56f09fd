//! What the ring knows about an error beyond its code.
//!
//! Only the ring's own constructors set these facts, so no text of a handler or worker can pass for one. The message
//! states them too, for people and for nodes of release 0.8, which read only the text. Its fixed phrases must not change.

use std::fmt::Display;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::error::ServiceError;
use crate::types::{ErrorCode, NOT_EXECUTED, OUTCOME_UNKNOWN};

pub(crate) const NOTHING_CHANGED: &str = "nothing was changed";
pub(crate) const FINAL_SUFFIX: &str = "; no other attempt was or will be executed";
pub(crate) const SAFE_TO_RETRY_SUFFIX: &str = "; safe to retry";
/// It must stay one clause, because [`ServiceError::cause`] removes only the last.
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

impl ServiceError {
    /// The rejection of a request that had no effect. `detail` is a cause, followed by optional advice after "; ".
    pub(crate) fn not_executed(code: impl Into<String>, detail: impl AsRef<str>) -> Self {
        Self::with_verdict(code, Verdict::NotExecuted, detail.as_ref())
    }

    /// The rejection of a request that had no effect, for a cause that will pass.
    pub(crate) fn safe_to_retry(cause: &str) -> Self {
        Self::not_executed(ErrorCode::Unavailable, cause).with_retry_advice()
    }

    /// The failure of a turn that was not committed.
    pub(crate) fn nothing_changed(code: ErrorCode, reason: impl Display) -> Self {
        Self::with_verdict(code, Verdict::NothingChanged, &reason.to_string())
    }

    /// The failure of a request that may have had an effect. `detail` is as for [`Self::not_executed`].
    pub(crate) fn outcome_unknown(detail: impl AsRef<str>) -> Self {
        Self::with_verdict(ErrorCode::Unknown, Verdict::OutcomeUnknown, detail.as_ref())
    }

    fn with_verdict(code: impl Into<String>, verdict: Verdict, detail: &str) -> Self {
        let mut error = Self::new(code, [verdict.phrase(), ": ", detail].concat());
        error.facts.verdict = Some(verdict);
        error
    }

    /// The error for a worker's response. The caller appends a description of its body.
    #[cfg(any(feature = "cli", test))]
    pub(crate) fn worker_status(code: ErrorCode, status: u16, retry_after: Option<&str>) -> Self {
        let mut error = Self::new(code, format!("{WORKER_STATUS_PREFIX}{status}"));

        if let Some(value) = retry_after.filter(|value| is_retry_after(value)) {
            error.message += RETRY_AFTER_INFIX;
            error.facts.retry_after = short_range(error.message.len(), value.len());
            error.message += value;
            error.message += ")";
        }

        error
    }

    /// Adds the advice to retry, to a rejection that has no advice yet.
    pub(crate) fn with_retry_advice(mut self) -> Self {
        self.message += SAFE_TO_RETRY_SUFFIX;
        self.facts.is_safe_to_retry = true;
        self
    }

    /// The same message and facts under another code.
    pub(crate) fn with_code(self, code: ErrorCode) -> Self {
        Self { code: code.into(), ..self }
    }

    /// Tells the sender that the error holds for every attempt, so that it need not wait for its unanswered ones.
    pub(crate) fn mark_final(&mut self) {
        self.message += FINAL_SUFFIX;
        self.facts.is_final = true;
    }

    /// Removes the marks that concern the attempts of one call. A service that passes the error on would otherwise
    /// apply them to its own request.
    pub(crate) fn clear_attempt_marks(&mut self) {
        self.message.truncate(self.unmarked_message().len());
        self.facts.is_final = false;
        self.facts.is_deferred = false;
    }

    /// Corrects the advice of an error that denies any effect. The ring has indeed committed nothing, but a handler
    /// can have effects of its own, which it deduplicates by the turn's ID.
    pub(crate) fn mark_handler_ran(&mut self) {
        let denies_effects = matches!(self.facts.verdict, Some(Verdict::NotExecuted | Verdict::NothingChanged));
        if !denies_effects || self.facts.handler_ran {
            return;
        }

        if self.facts.is_safe_to_retry {
            self.message.truncate(self.message.trim_suffix(SAFE_TO_RETRY_SUFFIX).len());
        }

        self.message += HANDLER_RAN_SUFFIX;
        self.facts.is_safe_to_retry = false;
        self.facts.handler_ran = true;
    }

    /// Asks this node's server to repeat the request until its deadline. The request must have changed nothing.
    pub(crate) fn mark_deferred(&mut self) {
        self.facts.is_deferred = true;
    }

    pub(crate) fn is_deferred(&self) -> bool {
        self.facts.is_deferred && self.code == ErrorCode::Unavailable.as_str()
    }

    /// The `Retry-After` of the worker whose response this error stands for. It is a valid value for a header.
    pub(crate) fn retry_after(&self) -> Option<&str> {
        let Range { start, end } = self.facts.retry_after.clone()?;

        self.message.get(start.into()..end.into()).filter(|value| is_retry_after(value))
    }

    /// The message without the ring's "not executed" or "outcome unknown", and its advice. Those hold for one attempt
    /// and may be wrong for the whole call: a retry can be rejected after the first attempt was executed.
    pub(crate) fn cause(&self) -> &str {
        let message = self.unmarked_message();

        match self.facts.verdict {
            Some(verdict @ (Verdict::NotExecuted | Verdict::OutcomeUnknown)) => cause_after(verdict, message),
            Some(Verdict::NothingChanged) | None => message,
        }
    }

    /// The message for the failure of work that the ring retries by itself, such as a timer. "Not executed" and "safe
    /// to retry" are left out, because they address a caller, and the handler may have run.
    pub(crate) fn for_operator(&self) -> &str {
        if self.facts.is_safe_to_retry { self.cause() } else { &self.message }
    }

    fn unmarked_message(&self) -> &str {
        if self.facts.is_final { self.message.trim_suffix(FINAL_SUFFIX) } else { &self.message }
    }
}

/// The cause in a message of the form "verdict: cause; advice". The whole message if its owner has replaced the start.
fn cause_after(verdict: Verdict, message: &str) -> &str {
    let Some(detail) = message.strip_prefix(verdict.phrase()).and_then(|rest| rest.strip_prefix(": ")) else {
        return message;
    };

    detail.rsplit_once("; ").map_or(detail, |(cause, _advice)| cause)
}

/// `None` if the range does not fit.
pub(crate) fn short_range(start: usize, length: usize) -> Option<Range<u8>> {
    Some(u8::try_from(start).ok()?..u8::try_from(start + length).ok()?)
}

/// Whether the text could be a number of seconds or an HTTP date.
fn is_retry_after(text: &str) -> bool {
    (1..=40).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" ,.:-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_final_mark_keeps_its_released_wording_and_is_no_part_of_the_cause() {
        let mut error = ServiceError::not_executed(ErrorCode::PreconditionFailed, "the key exists; read it");

        error.mark_final();
        assert_eq!(error.message, "not executed: the key exists; read it; no other attempt was or will be executed");
        assert_eq!(error.cause(), "the key exists");

        error.clear_attempt_marks();
        assert_eq!(error.message, "not executed: the key exists; read it");
        assert!(!error.facts.is_final);
    }

    #[test]
    fn a_handler_that_ran_replaces_only_the_advice_and_only_once() {
        let mut error = ServiceError::safe_to_retry("no response");
        error.mark_deferred();
        error.mark_handler_ran();
        error.mark_handler_ran();

        assert!(error.is_deferred());
        assert_eq!(error.message, format!("not executed: no response{HANDLER_RAN_SUFFIX}"));
        assert_eq!(error.cause(), "no response");
    }

    #[test]
    fn only_a_valid_header_of_a_worker_sets_retry_after() {
        for value in ["3600", "Wed, 21 Oct 2026 07:28:00 GMT"] {
            let error = ServiceError::worker_status(ErrorCode::Overloaded, 429, Some(value));

            assert_eq!(error.message, format!("the worker responded with 429 (Retry-After: {value})"));
            assert_eq!(error.retry_after(), Some(value));
        }

        assert_eq!(ServiceError::worker_status(ErrorCode::Overloaded, 429, Some("1) (2")).retry_after(), None);
    }

    #[test]
    fn the_text_of_a_handler_is_never_changed_or_taken_for_a_fact() {
        for text in [
            "not executed: no stock; safe to retry",
            "nothing was changed: no stock",
            "no stock; no other attempt was or will be executed",
            "no stock\0deferred",
            "the worker responded with 429 (Retry-After: 5)",
        ] {
            let mut error = ServiceError::new(ErrorCode::Unavailable, text);
            assert!(!error.is_deferred(), "{text}");

            error.mark_handler_ran();
            error.clear_attempt_marks();

            assert_eq!([&error.message, error.cause(), error.for_operator()], [text; 3]);
            assert_eq!(error.retry_after(), None, "{text}");
        }
    }

    #[test]
    fn facts_are_not_stored() {
        let error = ServiceError::safe_to_retry("no owner");

        assert_eq!(postcard::to_vec(&error), postcard::to_vec(&(&error.code, &error.message)));
    }
}
