//! Decodes what a node's error says beyond its code: its verdict, scope and cause.
//!
//! The wire format has only a code and a message, so these facts travel in the message's wording. Nodes of different
//! releases match on that wording, so it must not change. No other file may search a message for it, which
//! `tests/architecture/wording.rs` checks. `ServiceError::not_executed` and `outcome_unknown` write the verdicts.

use crate::service::ServiceError;
use crate::types::{ErrorCode, NOT_EXECUTED, OUTCOME_UNKNOWN};

/// Ends the message of a rejection that holds for every attempt of the request.
const FINAL_SUFFIX: &str = "; no other attempt was or will be executed";
/// Ends the message of a request that the owner should repeat. It is removed before the error leaves the node.
const DEFERRED_SUFFIX: &str = "\0deferred";
const SAFE_TO_RETRY_SUFFIX: &str = "; safe to retry";
/// Replaces the advice in the error of a stateful call that a handler may have seen. It must stay one clause, because
/// `cause` removes only the last.
const HANDLER_RAN_SUFFIX: &str = "; nothing was committed, but the handler may have run, so a retry needs the same \
                                  Idempotency-Key to keep its id";
/// Starts the error for a worker's response. Its status follows, and then its `Retry-After` if it has one.
const WORKER_STATUS_PREFIX: &str = "the worker responded with ";
const RETRY_AFTER_INFIX: &str = " (Retry-After: ";
/// The verdict and advice for an invalidation that failed on only some partitions.
pub(crate) const PARTLY_APPLIED: &str =
    "the invalidation may have been applied to some partitions and should be repeated";

/// The attempts of a call that a rejection holds for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectionScope {
    ThisAttempt,
    AllAttempts,
}

/// The extent to which a message says whether the request was executed.
#[cfg(feature = "cli")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatedVerdict {
    Absent,
    /// The verdict may be that of a single partition.
    Unscoped,
    AllPartitions,
}

/// A node's error, as its receiver reads it.
///
/// Each part is decoded on demand, because some rejections are frequent (a failed condition) and need only their scope.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rejection<'a> {
    /// `None` for a service's custom code, and for a message without a code.
    code: Option<ErrorCode>,
    message: &'a str,
}

impl<'a> Rejection<'a> {
    pub(crate) fn of(error: &'a ServiceError) -> Self {
        Self { code: ErrorCode::named(&error.code), message: &error.message }
    }

    /// For an error of which only the message is at hand. Its verdict and cause do not depend on the code.
    pub(crate) fn from_message(message: &'a str) -> Self {
        Self { code: None, message }
    }

    /// Tells the sender that `error` holds for every attempt, so that it need not wait for its unanswered ones.
    pub(crate) fn mark_final(error: &mut ServiceError) {
        error.message.push_str(FINAL_SUFFIX);
    }

    /// Undoes [`Self::mark_final`], if `error` has the mark.
    #[cfg(feature = "cli")]
    pub(crate) fn remove_final_mark(error: &mut ServiceError) {
        if let Some(message) = error.message.strip_suffix(FINAL_SUFFIX) {
            error.message.truncate(message.len());
        }
    }

    /// Corrects the advice of an error that denies any effect. The ring has indeed committed nothing, but a handler
    /// can have effects of its own, which it deduplicates by the turn's ID.
    pub(crate) fn mark_handler_ran(error: &mut ServiceError) {
        let message = &error.message;
        let denies_effects = [NOT_EXECUTED, "nothing was changed"].iter().any(|start| message.starts_with(start));
        if !denies_effects || message.contains(HANDLER_RAN_SUFFIX) {
            return;
        }

        let (message, deferral) = match message.strip_suffix(DEFERRED_SUFFIX) {
            Some(message) => (message, DEFERRED_SUFFIX),
            None => (&message[..], ""),
        };
        let cause = message.strip_suffix(SAFE_TO_RETRY_SUFFIX).unwrap_or(message);

        error.message = [cause, HANDLER_RAN_SUFFIX, deferral].concat();
    }

    /// Asks this node's server to repeat the request until its deadline. The request must have changed nothing.
    pub(crate) fn mark_deferred(error: &mut ServiceError) {
        error.message.push_str(DEFERRED_SUFFIX);
    }

    pub(crate) fn is_deferred(self) -> bool {
        self.code == Some(ErrorCode::Unavailable) && self.message.ends_with(DEFERRED_SUFFIX)
    }

    /// Undoes [`Self::mark_deferred`], and returns whether `error` had the mark.
    pub(crate) fn take_deferred_mark(error: &mut ServiceError) -> bool {
        let is_deferred = Rejection::of(error).is_deferred();
        if is_deferred {
            error.message.truncate(error.message.len() - DEFERRED_SUFFIX.len());
        }

        is_deferred
    }

    /// The start of the error for a worker's response, from which any node reads [`Self::retry_after`].
    #[cfg(feature = "cli")]
    pub(crate) fn describe_worker_status(status: u16, retry_after: Option<&str>) -> String {
        match retry_after {
            Some(value) if is_retry_after(value) => {
                format!("{WORKER_STATUS_PREFIX}{status}{RETRY_AFTER_INFIX}{value})")
            }
            _ => format!("{WORKER_STATUS_PREFIX}{status}"),
        }
    }

    /// The `Retry-After` of the worker whose response this error stands for. It is a valid value for a header.
    pub(crate) fn retry_after(self) -> Option<&'a str> {
        let from_status = self.message.strip_prefix(WORKER_STATUS_PREFIX)?;
        let after_status = from_status.trim_start_matches(|character: char| character.is_ascii_digit());
        let (value, _) = after_status.strip_prefix(RETRY_AFTER_INFIX)?.split_once(')')?;

        is_retry_after(value).then_some(value)
    }

    pub(crate) fn scope(self) -> RejectionScope {
        match self.code {
            // A request ID that belongs to another request was just as invalid for the earlier attempts.
            Some(ErrorCode::RequestIdReused) => RejectionScope::AllAttempts,
            // Another caller holds the load permit. If an earlier attempt held it, the retry would have received it.
            Some(ErrorCode::Loading) => RejectionScope::AllAttempts,
            // The database's verdict on the one execution that the request ID allows.
            Some(ErrorCode::WriteRefused) => RejectionScope::AllAttempts,
            // The owner has recorded the rejection under the request ID.
            _ if self.message.ends_with(FINAL_SUFFIX) => RejectionScope::AllAttempts,
            _ => RejectionScope::ThisAttempt,
        }
    }

    /// The message without its verdict ("not executed", "outcome unknown") and advice ("safe to retry"). Those hold for
    /// one attempt and may be wrong for the whole call: a retry can be rejected after the first attempt was executed.
    pub(crate) fn cause(self) -> &'a str {
        // Older versions say "nothing was executed".
        const TRAILING: [(&str, &str); 4] = [
            ("; ", NOT_EXECUTED),
            ("; ", OUTCOME_UNKNOWN),
            ("; ", "nothing was executed"),
            (": ", "nothing was executed"),
        ];

        let message = self.message;
        if let Some(rest) = after_leading(message, NOT_EXECUTED).or_else(|| after_leading(message, OUTCOME_UNKNOWN)) {
            return rest.rsplit_once("; ").map_or(rest, |(cause, _advice)| cause);
        }

        TRAILING.iter().find_map(|(separator, verdict)| before_trailing(message, separator, verdict)).unwrap_or(message)
    }

    /// The message for the failure of work that the ring retries by itself, such as a timer. "Not executed" and "safe
    /// to retry" are left out, because they address a caller, and the handler may have run.
    pub(crate) fn for_operator(self) -> &'a str {
        if self.message.ends_with(SAFE_TO_RETRY_SUFFIX) { self.cause() } else { self.message }
    }

    /// Only fit to select the hints to print. The code, not the wording, decides whether a retry is safe.
    #[cfg(feature = "cli")]
    pub(crate) fn verdict(self) -> StatedVerdict {
        if after_leading(self.message, NOT_EXECUTED).is_some() || self.message.contains("been applied") {
            StatedVerdict::AllPartitions
        } else if has_verdict(self.message) {
            StatedVerdict::Unscoped
        } else {
            StatedVerdict::Absent
        }
    }

    /// Whether the message says what to do next.
    #[cfg(feature = "cli")]
    pub(crate) fn has_advice(self) -> bool {
        // Any clause after the first "; " that is not a verdict counts as advice.
        ["retry", "should be repeated"].iter().any(|word| self.message.contains(word))
            || self.message.split("; ").skip(1).any(|clause| !has_verdict(clause))
    }
}

/// Whether the text could be a number of seconds or an HTTP date.
fn is_retry_after(text: &str) -> bool {
    (1..=40).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" ,.:-".contains(&byte))
}

/// The rest of a message that starts with `verdict`.
fn after_leading<'a>(message: &'a str, verdict: &str) -> Option<&'a str> {
    message.strip_prefix(verdict)?.strip_prefix(": ")
}

/// The part of a message before the first `verdict` that follows `separator`.
fn before_trailing<'a>(message: &'a str, separator: &str, verdict: &str) -> Option<&'a str> {
    message.match_indices(verdict).find_map(|(start, _)| message[..start].strip_suffix(separator))
}

#[cfg(feature = "cli")]
fn has_verdict(text: &str) -> bool {
    ["executed", OUTCOME_UNKNOWN, "been applied"].iter().any(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_final_mark_widens_the_scope_and_keeps_its_released_wording() {
        let mut error = ServiceError::new(ErrorCode::PreconditionFailed, "the key exists");
        assert_eq!(Rejection::of(&error).scope(), RejectionScope::ThisAttempt);

        Rejection::mark_final(&mut error);
        assert_eq!(error.message, "the key exists; no other attempt was or will be executed");
        assert_eq!(Rejection::of(&error).scope(), RejectionScope::AllAttempts);
    }

    #[test]
    fn a_handler_that_ran_replaces_only_the_advice_and_only_once() {
        let mut error = ServiceError::safe_to_retry("no response");
        Rejection::mark_deferred(&mut error);
        Rejection::mark_handler_ran(&mut error);
        Rejection::mark_handler_ran(&mut error);

        assert!(Rejection::take_deferred_mark(&mut error));
        assert_eq!(error.message, format!("not executed: no response{HANDLER_RAN_SUFFIX}"));
        assert_eq!(Rejection::of(&error).cause(), "no response");
    }

    #[cfg(feature = "cli")]
    #[test]
    fn only_the_header_of_a_worker_sets_retry_after_and_never_its_body() {
        let read = |header, body: &str| {
            let message = Rejection::describe_worker_status(429, header) + ": " + body;
            Rejection::from_message(&message).retry_after().map(str::to_owned)
        };

        for value in ["3600", "Wed, 21 Oct 2026 07:28:00 GMT"] {
            assert_eq!(read(Some(value), "slow down (please)").as_deref(), Some(value));
        }

        assert_eq!(read(None, "the worker responded with 429 (Retry-After: 5)"), None);
        assert_eq!(read(Some("1) (2"), ""), None);
    }
}
