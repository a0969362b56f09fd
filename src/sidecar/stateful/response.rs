//! Decides whether a stateful worker's complete response is a result, a rejection or a failure. Does no I/O.
//!
//! Results and rejections are recorded under the call's request ID. Only they can reach the caller with the worker's
//! own status, so that every retry gets the same. After a failure, a retry runs again.

use bytes::Bytes;
use hyper::{Response, StatusCode};
use serde_json::Value;

use super::batch_results::decode_batch;
use super::contract::{MESSAGE_PATH, TurnResult, decode_response};
use crate::consumer::BatchItem;
use crate::service::{ResponseHead, ServiceError};
use crate::sidecar::Passthrough;
use crate::sidecar::body_label::BodyLabel;
use crate::sidecar::contract::{is_close_delimited, not_executed};
use crate::sidecar::json::BATCH_PATH;
use crate::sidecar::response::{check_uncompressed, failure_of, missing_route};
use crate::state::{FullReply, TurnEffects, TurnOutput};
use crate::types::{ErrorCode, parse_json_value};

/// The text before the path in each framework's 404 for an unknown route.
const EXPRESS_NO_ROUTE: &str = "Cannot POST ";
const FASTIFY_NO_ROUTE: &str = "Route POST:";

/// The worker's response to the request for one turn.
pub(super) struct TurnExchange {
    path: String,
    request_bytes: usize,
    response: Response<Bytes>,
}

impl TurnExchange {
    pub(super) fn new(path: String, request_bytes: usize, mut response: Response<Bytes>) -> Self {
        if response.status().is_client_error()
            && let Some(body) = without_quoted_turn(response.body())
        {
            *response.body_mut() = body;
        }

        Self { path, request_bytes, response }
    }

    pub(super) fn is_success(&self) -> bool {
        self.response.status().is_success()
    }

    /// Decodes a successful response.
    pub(super) fn result(&self, key: &str) -> Result<TurnResult, ServiceError> {
        // Any other truncated body is invalid JSON.
        if self.response.body().is_empty() && is_close_delimited(&self.response) {
            return Err(not_executed("the worker closed the connection without a body or Content-Length"));
        }

        self.decode(|body| decode_response(body, key))
    }

    /// Splits a successful response to a batch.
    pub(super) fn batch_results(&self, items: &[BatchItem]) -> Result<Vec<Bytes>, ServiceError> {
        self.decode(|body| decode_batch(body, items))
    }

    /// The error for a null in a field that has a value in the turn.
    pub(super) fn null_error(&self, field: &str) -> ServiceError {
        let reason = format!(
            "\"{field}\" is null, which deletes nothing and may have been NaN; to delete it, respond with \
             \"clear\": [\"{field}\"]; if the worker sends unset fields as null, add \"nulls\": \"ignore\" to its \
             /health"
        );

        self.blame_setup(self.invalid(&reason))
    }

    fn decode<T>(&self, decode: impl FnOnce(&Bytes) -> Result<T, String>) -> Result<T, ServiceError> {
        check_uncompressed(&self.response).map_err(|reason| self.blame_setup(self.invalid(&reason)))?;
        decode(self.response.body()).map_err(|reason| self.invalid(&reason))
    }

    fn invalid(&self, reason: &str) -> ServiceError {
        let path = &self.path;

        ServiceError::nothing_changed(ErrorCode::Internal, format!("invalid response to POST {path}: {reason}"))
    }

    /// For a fault in the worker's setup. It must not turn a whole backlog of messages into dead letters.
    fn blame_setup(&self, error: ServiceError) -> ServiceError {
        match self.path.as_str() {
            MESSAGE_PATH | BATCH_PATH => error.with_code(ErrorCode::Unavailable),
            _ => error,
        }
    }

    /// Adds the status and headers of a successful response to its reply.
    pub(super) fn pass_success(
        &self,
        output: TurnOutput,
        passthrough: &Passthrough,
    ) -> Result<TurnOutput, ServiceError> {
        let head = self.head(vec![("Content-Type".to_owned(), "application/json".to_owned())], passthrough)?;
        let reply = FullReply { head, rejection: None, body: output.reply }.encode()?;

        Ok(TurnOutput { reply, ..output })
    }

    /// The error of an unsuccessful response, or with `--pass-status` a rejection as a reply that changes nothing.
    pub(super) fn pass_error(&self, passthrough: Option<&Passthrough>) -> Result<TurnOutput, ServiceError> {
        let rejection = self.rejection()?;
        let Some(passthrough) = passthrough.filter(|passthrough| passthrough.status) else { return Err(rejection) };

        let body = self.response.body().clone();
        let label = BodyLabel::of_http(self.response.headers());
        let headers = label.headers(&body).map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let reply = FullReply { head: self.head(headers, passthrough)?, rejection: Some(rejection), body }.encode()?;

        Ok(TurnOutput { reply, effects: TurnEffects::default() })
    }

    fn head(&self, headers: Vec<(String, String)>, passthrough: &Passthrough) -> Result<ResponseHead, ServiceError> {
        let mut head = ResponseHead { status: StatusCode::OK.as_u16(), headers };

        passthrough
            .add_to(&mut head, self.response.status(), self.response.headers())
            .map_err(|reason| ServiceError::nothing_changed(ErrorCode::Internal, reason))?;

        Ok(head)
    }

    /// The handler's decision to reject the turn. `Err` if the response is a failure instead.
    pub(super) fn rejection(&self) -> Result<ServiceError, ServiceError> {
        let Self { path, request_bytes, response } = self;
        let status = response.status();
        let mut error = failure_of(response);

        if lacks_route(status, response.body(), path) {
            error.message += "; the response comes from the worker's framework";
            return Err(self.blame_setup(missing_route(error)));
        }

        if status.is_redirection() {
            return Err(self.blame_setup(error));
        }

        if status.is_client_error()
            && let Some(reason) = describe_invalid_state(response.body())
        {
            let message = format!("the worker cannot read the key's state: {reason:.300}");
            return Err(ServiceError::nothing_changed(ErrorCode::Internal, message));
        }

        // Only a call can have a handler that responds with 404 on purpose.
        if status == StatusCode::NOT_FOUND && !path.starts_with("/call/") {
            error.message += &format!("; check that the worker has the route POST {path}");
        }

        // The caller's own body may be tiny.
        if status == StatusCode::PAYLOAD_TOO_LARGE {
            error.message +=
                &format!("; with the key's state, the request had {request_bytes} bytes: raise the worker's limit");

            if path.starts_with("/call/") {
                error.message += ". This error is recorded for a call's Idempotency-Key; before you use another, check \
                                  that no earlier attempt had an effect outside the ring";
            }
        }

        if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS { Ok(error) } else { Err(error) }
    }
}

/// Whether the response can only mean an unknown route. The 404 that Flask and FastAPI send for one is also that of
/// `abort(404)` in a handler.
fn lacks_route(status: StatusCode, body: &[u8], path: &str) -> bool {
    let names_path = |start: &str| {
        // The whole path includes any prefix in `--worker`.
        String::from_utf8_lossy(body).split_once(start).is_some_and(|(_, rest)| rest.contains(path))
    };

    match status {
        StatusCode::METHOD_NOT_ALLOWED => true,
        StatusCode::NOT_FOUND => names_path(EXPRESS_NO_ROUTE) || names_path(FASTIFY_NO_ROUTE),
        _ => false,
    }
}

/// Whether FastAPI, Flask or Spring would send this response for an unknown route. A handler can send the same.
pub(super) fn is_default_not_found(response: &Response<Bytes>) -> bool {
    const PHRASES: [&str; 3] =
        [r#"{"detail":"Not Found"}"#, "The requested URL was not found", r#""status":404,"error":"Not Found""#];

    if response.status() != StatusCode::NOT_FOUND {
        return false;
    }

    let body = String::from_utf8_lossy(response.body());
    PHRASES.iter().any(|phrase| body.contains(phrase))
}

/// FastAPI's reason, if it has rejected the state. That is not the caller's fault, and a deploy can cure it.
fn describe_invalid_state(body: &[u8]) -> Option<String> {
    let body = parse_json_value(body).ok()?;
    let is_about_state = |error: &&Value| error["loc"][0] == "body" && error["loc"][1] == "state";
    let error = body["detail"].as_array()?.iter().find(is_about_state)?;

    Some(format!("{} at {}", error["msg"].as_str()?, error["loc"]))
}

/// FastAPI quotes the whole request, with the key's state, if a field is missing from it. `None` for any other body.
fn without_quoted_turn(body: &[u8]) -> Option<Bytes> {
    let mut body = parse_json_value(body).ok()?;
    let is_turn = |input: &Value| ["key", "id", "state"].iter().all(|field| input.get(field).is_some());

    let errors = body.get_mut("detail")?.as_array_mut()?.iter_mut();
    let quotes = errors.filter_map(|error| error.get_mut("input")).filter(|input| is_turn(input));
    let removed = quotes.map(Value::take).count();

    (removed > 0).then(|| body.to_string().into())
}
