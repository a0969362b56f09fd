//! The parts of a worker's response that reach the caller, and their encoding between sidecars.

use bytes::Bytes;
use hyper::header::{CONTENT_ENCODING, LOCATION};
use hyper::{Response, StatusCode};

use super::body_label::BodyLabel;
use super::contract::{instance_id, outcome_unknown, response_error};
use super::settings::Passthrough;
use crate::rpc::envelope;
use crate::service::{ResponseHead, ServiceError};
use crate::types::ErrorCode;

#[derive(Debug)]
pub(crate) struct CallResponse {
    pub(crate) head: ResponseHead,
    pub(crate) body: Bytes,
}

impl CallResponse {
    /// A success with no other headers than the label's.
    pub(super) fn new(label: &BodyLabel, body: Bytes) -> Self {
        let headers = label.headers(&body).map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

        Self { head: ResponseHead { status: StatusCode::OK.as_u16(), headers }, body }
    }

    pub(super) fn from_worker(response: Response<Bytes>, passthrough: &Passthrough) -> Result<Self, ServiceError> {
        let response = if passthrough.status { response } else { require_success(response)? };
        let (parts, body) = response.into_parts();
        let mut passed = Self::new(&passthrough.response_label(&parts.headers), body);

        passthrough
            .add_to(&mut passed.head, parts.status, &parts.headers)
            .map_err(|reason| outcome_unknown(&reason))?;
        Ok(passed)
    }

    pub(super) fn encode(&self) -> Result<Bytes, ServiceError> {
        envelope::seal(&self.head, &self.body)
            .map_err(|error| outcome_unknown(&format!("cannot pass the worker's headers on: {error}")))
    }

    pub(super) fn decode(message: &Bytes) -> Result<Self, ServiceError> {
        let (head, body) = envelope::open(message)
            .map_err(|error| outcome_unknown(&format!("cannot read the owner's response: {error}")))?;

        Ok(Self { head, body })
    }
}

/// Converts a response other than 2xx to an error that says who produced it, and why.
pub(super) fn require_success(response: Response<Bytes>) -> Result<Response<Bytes>, ServiceError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }

    let is_from_framework = instance_id(response.headers()).is_none();
    let mut error = failure_of(&response);

    if is_from_framework && !status.is_redirection() {
        error.message += "; the response has no Ring-Instance header, so it comes from the worker's framework";

        if matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
            error = missing_route(error);
        }
    }

    Err(error)
}

/// The error that a response other than 2xx stands for.
pub(super) fn failure_of(response: &Response<Bytes>) -> ServiceError {
    let is_readable = BodyLabel::of_http(response.headers()).encoding.is_none();
    let body: &[u8] = if is_readable { response.body() } else { b"(a compressed body)" };
    let mut error = response_error(response.status(), response.headers(), body);

    if response.status().is_redirection() {
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        let target = location.unwrap_or("another address");

        error.message += &format!("; the sidecar does not follow this redirect to {target:.200}: serve the exact path");
    }

    error
}

/// Fails if the sidecar cannot read the body, with the reason.
pub(super) fn check_uncompressed(response: &Response<Bytes>) -> Result<(), String> {
    if !response.headers().contains_key(CONTENT_ENCODING) || response.body().is_empty() {
        return Ok(());
    }

    let Some(encoding) = BodyLabel::of_http(response.headers()).encoding else { return Ok(()) };
    Err(format!("it is compressed with {encoding:.64}, despite Accept-Encoding: identity; turn off the compression"))
}

/// A worker that asks for batches and lacks their route must not turn its whole backlog into dead letters.
pub(super) fn check_batch_route(status: StatusCode) -> Result<(), ServiceError> {
    if !matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
        return Ok(());
    }

    let status = status.as_u16();
    let advice = r#"add that route, or remove "batch"; a handler must reject a message with another status"#;
    let message = format!("the worker responded with {status} to POST /messages: {advice}");

    Err(ServiceError::new(ErrorCode::Unavailable, message))
}

/// A caller would take `not_found` as a fact about its key, and `bad_request` as its own fault.
pub(super) fn missing_route(mut error: ServiceError) -> ServiceError {
    error.message += ", which has no POST route for this path";
    error.with_code(ErrorCode::Internal)
}
