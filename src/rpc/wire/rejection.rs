//! Reads the wording of an error that arrives without its facts.
//!
//! Such an error comes from a node of release 0.8, from a recorded reply, or in a response to a plain client. No other
//! file may search a message for a fact, which `tests/architecture/wording.rs` checks.

use std::ops::Range;

use crate::service::error_facts::{
    ErrorFacts, FINAL_SUFFIX, HANDLER_RAN_SUFFIX, RETRY_AFTER_INFIX, SAFE_TO_RETRY_SUFFIX, Verdict,
    WORKER_STATUS_PREFIX, short_range,
};
#[cfg(feature = "cli")]
use crate::types::OUTCOME_UNKNOWN;

/// The verdict and advice for an invalidation that failed on only some partitions.
pub(crate) const PARTLY_APPLIED: &str =
    "the invalidation may have been applied to some partitions and should be repeated";

/// The text of a node's error.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rejection<'a> {
    message: &'a str,
}

impl<'a> Rejection<'a> {
    pub(crate) fn from_message(message: &'a str) -> Self {
        Self { message }
    }

    /// The facts that the text states.
    pub(crate) fn facts(self) -> ErrorFacts {
        let verdicts = [Verdict::NotExecuted, Verdict::NothingChanged, Verdict::OutcomeUnknown];

        ErrorFacts {
            verdict: verdicts.into_iter().find(|verdict| after_leading(self.message, verdict.phrase()).is_some()),
            is_safe_to_retry: self.message.ends_with(SAFE_TO_RETRY_SUFFIX),
            handler_ran: self.message.contains(HANDLER_RAN_SUFFIX),
            is_final: self.message.ends_with(FINAL_SUFFIX),
            retry_after: self.retry_after(),
            is_deferred: false,
        }
    }

    /// The position of a worker's `Retry-After`. It precedes any text that the worker chose.
    pub(crate) fn retry_after(self) -> Option<Range<u8>> {
        let from_status = self.message.strip_prefix(WORKER_STATUS_PREFIX)?;
        let after_status = from_status.trim_start_matches(|character: char| character.is_ascii_digit());
        let from_value = after_status.strip_prefix(RETRY_AFTER_INFIX)?;

        short_range(self.message.len() - from_value.len(), from_value.find(')')?)
    }

    /// Whether the message says if the request was executed. Only fit to select the hints to print: the code, not the
    /// wording, decides whether a retry is safe.
    #[cfg(feature = "cli")]
    pub(crate) fn has_verdict(self) -> bool {
        has_verdict(self.message)
    }

    /// Whether the message says what to do next.
    #[cfg(feature = "cli")]
    pub(crate) fn has_advice(self) -> bool {
        // Any clause after the first "; " that is not a verdict counts as advice.
        ["retry", "should be repeated"].iter().any(|word| self.message.contains(word))
            || self.message.split("; ").skip(1).any(|clause| !has_verdict(clause))
    }
}

/// The rest of a message that starts with `verdict`.
fn after_leading<'a>(message: &'a str, verdict: &str) -> Option<&'a str> {
    message.strip_prefix(verdict)?.strip_prefix(": ")
}

#[cfg(feature = "cli")]
fn has_verdict(text: &str) -> bool {
    ["executed", OUTCOME_UNKNOWN, "been applied"].iter().any(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use super::Rejection;
    use crate::service::ServiceError;
    use crate::types::ErrorCode;

    #[test]
    fn the_wording_of_an_error_states_all_its_facts() {
        let mut handled = ServiceError::safe_to_retry("no response");
        handled.mark_handler_ran();

        let mut recorded = ServiceError::not_executed(ErrorCode::PreconditionFailed, "the key exists");
        recorded.mark_final();

        for error in [
            handled,
            recorded,
            ServiceError::safe_to_retry("no owner"),
            ServiceError::nothing_changed(ErrorCode::Internal, "the handler panicked"),
            ServiceError::outcome_unknown("no response; read the key"),
            ServiceError::worker_status(ErrorCode::Overloaded, 429, Some("Wed, 21 Oct 2026 07:28:00 GMT")),
            ServiceError::bad_request("no key"),
        ] {
            assert_eq!(Rejection::from_message(&error.message).facts(), error.facts, "{error}");
        }
    }

    #[test]
    fn the_body_of_a_worker_never_sets_retry_after() {
        let message = "the worker responded with 429: the worker responded with 429 (Retry-After: 5)";

        assert_eq!(Rejection::from_message(message).retry_after(), None);
    }
}
