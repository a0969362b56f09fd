//! The error type of services, with conversions so that `?` works in [`Service::handle`](super::Service::handle).

use std::fmt::{self, Display};
use std::ops::Range;

use super::BoxError;
use super::error_facts::{ErrorFacts, FINAL_SUFFIX, HANDLER_RAN_SUFFIX, SAFE_TO_RETRY_SUFFIX, Verdict};
#[cfg(any(feature = "cli", test))]
use super::error_facts::{RETRY_AFTER_INFIX, WORKER_STATUS_PREFIX, short_range};
use crate::types::{ErrorCode, Executed};

/// Error code: too few replicas are in sync, and the request was not executed. Routers retry for a while, because more
/// may catch up soon.
pub const NOT_ENOUGH_REPLICAS: &str = ErrorCode::NotEnoughReplicas.as_str();
/// Error code: the service does not know whether the request took effect.
pub(crate) const UNKNOWN: &str = ErrorCode::Unknown.as_str();
/// Error code: the request ID was already used for a different request. This request was not executed.
pub(crate) const REQUEST_ID_REUSED: &str = ErrorCode::RequestIdReused.as_str();

/// A rejection or failure that a service returns to its caller.
///
/// # Examples
/// ```
/// use nats_ring::ServiceError;
///
/// fn withdraw(balance: u64, payload: &[u8]) -> Result<u64, ServiceError> {
///     let amount: u64 = std::str::from_utf8(payload)?.parse().map_err(ServiceError::bad_request)?;
///     balance.checked_sub(amount).ok_or_else(|| ServiceError::new("insufficient_funds", "the balance is too low"))
/// }
///
/// assert_eq!(withdraw(10, b"3"), Ok(7));
/// assert_eq!(withdraw(10, b"three").unwrap_err().code, "bad_request");
/// assert_eq!(withdraw(10, b"30").unwrap_err().code, "insufficient_funds");
/// ```
#[derive(Clone, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("{message}")]
pub struct ServiceError {
    /// A short, stable, machine-readable code, such as `bad_request` or `too_large`.
    pub code: String,
    /// A human-readable description, naming the field or limit concerned.
    pub message: String,
    /// Recorded replies store an error without its facts. A response to a router has them in a field of its own.
    #[serde(skip)]
    pub(crate) facts: ErrorFacts,
}

/// Errors are equal if their public fields are, so that a recorded error equals the original.
impl PartialEq for ServiceError {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code && self.message == other.message
    }
}

impl fmt::Debug for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceError").field("code", &self.code).field("message", &self.message).finish()
    }
}

impl ServiceError {
    /// Creates an error with this code and message.
    pub fn new(code: impl Into<String>, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into(), facts: ErrorFacts::default() }
    }

    /// An error for an invalid request: `.map_err(ServiceError::bad_request)?`.
    pub fn bad_request(reason: impl Display) -> Self {
        Self::new(ErrorCode::BadRequest, reason.to_string())
    }

    /// The error for an operation that this service lacks. Like any `bad_request` for an operation that only other
    /// members list in [`Service::operations`](super::Service::operations), it reaches the caller as `unavailable`.
    ///
    /// ```
    /// let error = nats_ring::ServiceError::unknown_operation("sub", &["add", "get"]);
    /// assert_eq!(error.message, "unknown operation 'sub'; expected one of: add, get");
    /// ```
    pub fn unknown_operation(operation: &str, offered: &[&str]) -> Self {
        Self::bad_request(format!("unknown operation '{operation:.64}'; expected one of: {}", offered.join(", ")))
    }

    /// An error for a failure of the service: `.map_err(ServiceError::internal)?`.
    pub fn internal(reason: impl Display) -> Self {
        Self::new(ErrorCode::Internal, reason.to_string())
    }

    /// Whether the request was definitely not executed, and a retry may succeed soon.
    pub fn is_retryable(&self) -> bool {
        ErrorCode::named(&self.code).is_some_and(|code| code.executed() == Executed::NotNow)
    }
}

/// The ring's own errors, which have `ErrorFacts`.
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

/// Whether the text could be a number of seconds or an HTTP date.
fn is_retry_after(text: &str) -> bool {
    (1..=40).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" ,.:-".contains(&byte))
}

impl From<BoxError> for ServiceError {
    fn from(error: BoxError) -> Self {
        match error.downcast::<Self>() {
            Ok(error) => *error,
            Err(other) => Self::internal(other),
        }
    }
}

impl From<std::io::Error> for ServiceError {
    fn from(error: std::io::Error) -> Self {
        Self::internal(error)
    }
}

/// Maps to `bad_request`, because JSON errors usually come from parsing the request. Use [`json`](super::json) to
/// serialise responses.
impl From<serde_json::Error> for ServiceError {
    fn from(error: serde_json::Error) -> Self {
        Self::bad_request(error)
    }
}

impl From<std::str::Utf8Error> for ServiceError {
    fn from(error: std::str::Utf8Error) -> Self {
        Self::bad_request(error)
    }
}

impl From<std::string::FromUtf8Error> for ServiceError {
    fn from(error: std::string::FromUtf8Error) -> Self {
        Self::bad_request(error)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn foreign_errors_convert_to_service_errors_and_report_retryability() {
        fn handle(payload: &[u8]) -> Result<u32, ServiceError> {
            let text = std::str::from_utf8(payload)?;
            let number: u32 = serde_json::from_str(text)?;
            if number == 0 {
                Err(BoxError::from("no zeros here"))?;
            }

            Ok(number)
        }

        let codes = [&b"\xff"[..], b"x", b"0"].map(|payload| handle(payload).unwrap_err().code);
        assert_eq!((codes, handle(b"7")), (["bad_request", "bad_request", "internal"].map(str::to_owned), Ok(7)));

        let custom = ServiceError::new("no_such_account", "7");
        assert_eq!(ServiceError::from(BoxError::from(custom.clone())), custom);
        assert!(ServiceError::new(ErrorCode::Overloaded, "").is_retryable() && !custom.is_retryable());
    }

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
