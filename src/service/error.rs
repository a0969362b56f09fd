//! The error type of services, with conversions so that `?` works in [`Service::handle`](super::Service::handle).

use std::fmt::{self, Display};

use super::BoxError;
use super::error_facts::ErrorFacts;
use crate::types::{ErrorCode, Executed};

/// Error code: too few replicas are in sync, and the request was not executed. Routers retry for a while, because more
/// may catch up soon.
#[doc(hidden)]
pub const NOT_ENOUGH_REPLICAS: &str = ErrorCode::NotEnoughReplicas.as_str();
/// Error code: the service does not know whether the request took effect.
#[doc(hidden)]
pub const UNKNOWN: &str = ErrorCode::Unknown.as_str();
/// Error code: the request ID was already used for a different request. This request was not executed.
#[doc(hidden)]
pub const REQUEST_ID_REUSED: &str = ErrorCode::RequestIdReused.as_str();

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
}
