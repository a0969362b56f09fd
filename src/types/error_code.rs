//! Error codes, with the HTTP status of each and whether the request was executed.

/// The verdict in the message of a request that had no effect. Other releases decode it, so it must not change.
pub(crate) const NOT_EXECUTED: &str = "not executed";
/// Like [`NOT_EXECUTED`], for a request that may have had an effect.
pub(crate) const OUTCOME_UNKNOWN: &str = "outcome unknown";

/// The machine-readable reason why a request failed. Its name appears in `{"error":{"code":…}}`.
///
/// # Examples
/// ```
/// use nats_ring::{ErrorCode, ServiceError};
///
/// let error = ServiceError::new(ErrorCode::Overloaded, "the queue is full");
/// assert_eq!(error.code, "overloaded");
/// assert_eq!(ErrorCode::named(&error.code), Some(ErrorCode::Overloaded));
/// assert_eq!(ErrorCode::Overloaded.http_status(), 429);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request is invalid.
    BadRequest,
    /// The caller is not authenticated, or lacks a right.
    Unauthorized,
    /// The resource does not exist.
    NotFound,
    /// The resource does not support this method.
    MethodNotAllowed,
    /// The request did not arrive in time.
    Timeout,
    /// The request was already executed, but its response is no longer retained.
    AnswerGone,
    /// The entry does not meet the request's condition.
    PreconditionFailed,
    /// A size limit was exceeded.
    TooLarge,
    /// The patch has an unsupported content type.
    UnsupportedMediaType,
    /// The request ID was already used for a different request.
    RequestIdReused,
    /// A capacity limit was reached.
    Overloaded,
    /// The service failed.
    Internal,
    /// The node is not serving yet.
    NotReady,
    /// There is no entry, and another caller is loading it.
    Loading,
    /// There is no entry, and loading it from the backing database failed.
    LoadFailed,
    /// The backing database rejected the write.
    WriteRefused,
    /// No owner could be reached.
    Unavailable,
    /// Too few replicas are in sync. More may catch up soon.
    NotEnoughReplicas,
    /// The request was sent to the owner, but no response arrived. It may have been executed.
    Unknown,
}

/// Whether a failed request was executed.
///
/// # Examples
/// ```
/// use nats_ring::types::{ErrorCode, Executed};
///
/// let advice = match ErrorCode::Unknown.executed() {
///     Executed::No => "fix the request",
///     Executed::NotNow => "retry later",
///     Executed::Perhaps => "retry only if idempotent",
///     Executed::Before => "do not retry",
/// };
/// assert_eq!(advice, "retry only if idempotent");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Executed {
    /// Not executed, and retrying it unchanged will not help.
    No,
    /// Not executed, but a retry may succeed.
    NotNow,
    /// The outcome is unknown.
    Perhaps,
    /// An earlier attempt was executed.
    Before,
}

struct CodeProperties {
    name: &'static str,
    http_status: u16,
    executed: Executed,
}

impl ErrorCode {
    /// All codes.
    pub const ALL: [Self; 19] = [
        Self::BadRequest,
        Self::Unauthorized,
        Self::NotFound,
        Self::MethodNotAllowed,
        Self::Timeout,
        Self::AnswerGone,
        Self::PreconditionFailed,
        Self::TooLarge,
        Self::UnsupportedMediaType,
        Self::RequestIdReused,
        Self::Overloaded,
        Self::Internal,
        Self::NotReady,
        Self::Loading,
        Self::LoadFailed,
        Self::WriteRefused,
        Self::Unavailable,
        Self::NotEnoughReplicas,
        Self::Unknown,
    ];

    /// Looks up a code by name. Returns `None` for a service's custom codes.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|code| code.as_str() == name)
    }

    /// The code's name.
    pub const fn as_str(self) -> &'static str {
        self.properties().name
    }

    /// The HTTP status, which is also used in NATS micro-service headers.
    pub const fn http_status(self) -> u16 {
        self.properties().http_status
    }

    /// Whether a request that failed with this code was executed.
    pub const fn executed(self) -> Executed {
        self.properties().executed
    }

    const fn properties(self) -> CodeProperties {
        let (name, http_status, executed) = match self {
            Self::BadRequest => ("bad_request", 400, Executed::No),
            Self::Unauthorized => ("unauthorized", 401, Executed::No),
            Self::NotFound => ("not_found", 404, Executed::No),
            Self::MethodNotAllowed => ("method_not_allowed", 405, Executed::No),
            Self::Timeout => ("timeout", 408, Executed::NotNow),
            Self::AnswerGone => ("answer_gone", 409, Executed::Before),
            Self::PreconditionFailed => ("precondition_failed", 412, Executed::No),
            Self::TooLarge => ("too_large", 413, Executed::No),
            Self::UnsupportedMediaType => ("unsupported_media_type", 415, Executed::No),
            Self::RequestIdReused => ("request_id_reused", 422, Executed::No),
            Self::Overloaded => ("overloaded", 429, Executed::NotNow),
            Self::Internal => ("internal", 500, Executed::Perhaps),
            Self::WriteRefused => ("write_refused", 409, Executed::No),
            Self::LoadFailed => ("load_failed", 502, Executed::NotNow),
            Self::NotReady => ("not_ready", 503, Executed::NotNow),
            Self::Loading => ("loading", 503, Executed::NotNow),
            Self::Unavailable => ("unavailable", 503, Executed::NotNow),
            Self::NotEnoughReplicas => ("not_enough_replicas", 503, Executed::NotNow),
            Self::Unknown => ("unknown", 504, Executed::Perhaps),
        };

        CodeProperties { name, http_status, executed }
    }
}

impl From<ErrorCode> for String {
    fn from(code: ErrorCode) -> Self {
        code.as_str().to_owned()
    }
}

/// The HTTP status for an error code. A service's custom codes map to 500.
pub(crate) fn http_status_of(name: &str) -> u16 {
    ErrorCode::named(name).unwrap_or(ErrorCode::Internal).http_status()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_found_by_name_and_custom_codes_map_to_500() {
        for code in ErrorCode::ALL {
            assert_eq!(ErrorCode::named(code.as_str()), Some(code));
        }

        assert_eq!((ErrorCode::named("no_such_account"), http_status_of("no_such_account")), (None, 500));
    }
}
