//! Maps errors to HTTP responses: `{"error":{"code","message"}}` with the matching status.

use axum::Json;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::types::{ErrorCode, http_status_of};

/// The `Retry-After` value, in seconds, unless a worker has given its own.
const RETRY_AFTER_SECONDS: HeaderValue = HeaderValue::from_static("1");

/// An HTTP error response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ApiError {
    status: StatusCode,
    code: String,
    message: String,
    /// A worker's own `Retry-After`. It is rare, and boxed so that every `Result` of a handler stays small.
    retry_after: Option<Box<HeaderValue>>,
    /// Extra top-level fields beside `error`.
    extra_fields: Vec<(&'static str, Value)>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl ApiError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        ServiceError::new(code, message).into()
    }

    pub(crate) fn not_executed(code: ErrorCode, detail: &str) -> Self {
        ServiceError::not_executed(code, detail).into()
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::BadRequest, message)
    }

    /// The rejection of a request whose sender is known, but not allowed to send it.
    pub(crate) fn forbidden(detail: &str) -> Self {
        Self { status: StatusCode::FORBIDDEN, ..Self::not_executed(ErrorCode::Unauthorized, detail) }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Unavailable, message)
    }

    pub(crate) fn overloaded(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Overloaded, message)
    }

    /// The rejection of a request whose response has no room in the admission budget.
    pub(crate) fn no_memory_for_response() -> Self {
        Self::not_executed(ErrorCode::Overloaded, "this node has no free memory for large responses; retry later")
    }

    /// Adds a top-level field beside `error`.
    pub(crate) fn with(mut self, field: &'static str, value: Value) -> Self {
        self.extra_fields.push((field, value));
        self
    }

    /// Adds a response header.
    pub(crate) fn with_header(mut self, name: HeaderName, value: &'static str) -> Self {
        self.headers.push((name, HeaderValue::from_static(value)));
        self
    }
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        let retry_after = error.retry_after().and_then(|value| value.parse().ok()).map(Box::new);
        let ServiceError { code, message, .. } = error;

        let status = StatusCode::from_u16(http_status_of(&code)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { status, code, message, retry_after, extra_fields: Vec::new(), headers: Vec::new() }
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        let is_unknown = matches!(error, CallError::Unknown { .. });
        let mut error = ServiceError::from(error);

        if is_unknown {
            error.message.push_str(", or retry with the same Idempotency-Key if it had one");
        }

        error.into()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut body = json!({ "error": { "code": self.code, "message": self.message } });
        for (field, value) in self.extra_fields {
            body[field] = value;
        }

        let mut response = (self.status, Json(body)).into_response();
        response.headers_mut().extend(self.headers);

        let is_temporary = matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);

        if let Some(value) = self.retry_after.map(|value| *value).or(is_temporary.then_some(RETRY_AFTER_SECONDS)) {
            response.headers_mut().insert(RETRY_AFTER, value);
        }

        response
    }
}
