//! Handlers that use the same JSON as the NATS API: `/set`, `/get`, `/delete`, `/v1/batch`, and the multi-key
//! operations.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::Value;

use super::rest::is_modified;
use super::state::{AdmittedRead, AppState};
use crate::cache::command::{CacheResponse, Command};
use crate::cache::fields::Field;
use crate::cache::json::{self, RequestFields, ResponseOrigin, parse_version, wrong_encoding_hint};
use crate::cache::misnamed_fields::reject_options_outside_body;
use crate::cache::plain;
use crate::cache::selection_params::SelectionParams;
use crate::cache::table::find;
use crate::cache::{self, Condition, decode_response};
use crate::http::protocol::ApiError;
use crate::http::protocol::headers::{
    self, CACHE_TAG, IDEMPOTENCY_KEY, preconditions, reject_encoded, reject_preconditions,
};
use crate::http::protocol::parameters::{
    KeyParam, bool_parameter, consistency, parameter, parameter_names, reject_options_in_body, reject_unknown,
    reject_unsupported,
};
use crate::http::protocol::response::{empty_response, with_permit};
use crate::rpc::{Reply, with_stale};
use crate::service::ReplicationState;

/// Maximum size of a batch response.
const BATCH_RESPONSE_MAX_BYTES: usize = 32 * 1024 * 1024;

pub(in crate::http) async fn set(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    explain_encoded(&headers, &body.bytes)?;
    let fields = RequestFields::read("set", &body.bytes)?;
    let (key, request) = (fields.key("set")?, fields.parse_command(find("set")?, &state.cache.limits())?);
    reject_misplaced("set", &uri, &headers, &body.bytes)?;
    let cache = state.writer(&headers, request.consistency.or(consistency(&uri, &headers)?))?;
    // As over NATS, the `Idempotency-Key` header takes precedence over the request ID in the body.
    let cache = match request.request_id.filter(|_| !headers.contains_key(IDEMPOTENCY_KEY)) {
        Some(request_id) => cache.with_request_id(request_id),
        None => cache,
    };
    json_response(&request.command, &cache.run(key, &request.command).await?)
}

/// Blames the encoding headers for a body that is evidently not JSON. JSON is accepted whatever they say.
fn explain_encoded(headers: &HeaderMap, body: &[u8]) -> Result<(), ApiError> {
    wrong_encoding_hint(body).map_or(Ok(()), |_| reject_encoded(headers))
}

/// Rejects headers and parameters for options that these endpoints take in the body. `json` is the body of a `set`, and
/// is empty for a batch.
fn reject_misplaced(operation: &str, uri: &Uri, headers: &HeaderMap, json: &[u8]) -> Result<(), ApiError> {
    if headers.contains_key(CACHE_TAG) {
        return Err(ApiError::bad_request(format!(
            "{operation}: header cache-tag is not supported here; use the field \"tags\""
        )));
    }
    reject_preconditions(operation, headers)?;
    let parameters = parameter_names(uri.query().unwrap_or("")).map(|name| ("parameter", name));
    let max_age = headers::has_max_age(headers).then_some(("cache-control", "max-age"));
    let options = parameters.chain(headers.keys().map(|name| ("header", name.as_str()))).chain(max_age);
    let options = options.filter(|(_, name)| !["consistency", "idempotency-key"].contains(name));
    Ok(reject_options_outside_body(find("set")?, json, options)?)
}

pub(in crate::http) async fn get(
    State(state): State<Arc<AppState>>,
    KeyParam(key): KeyParam,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    reject_unsupported(find("get")?, &uri, &headers, &["key"])?;
    let (level, condition) = (consistency(&uri, &headers)?, preconditions(&headers)?);
    let AdmittedRead { reply, staleness, permit } =
        state.read(state.reader(&headers, level)?, Bytes::from(key)).await?;
    let (status, body) = match &reply.found {
        Some(entry) if !is_modified(condition, entry.version)? => {
            let mut response = empty_response(StatusCode::NOT_MODIFIED, entry.version);
            headers::mark_stale(&mut response, staleness);
            return Ok(response);
        }
        Some(entry) => (StatusCode::OK, plain::found(entry, &reply.node)),
        None => (StatusCode::NOT_FOUND, plain::not_found(&reply.node)),
    };
    let body = staleness.map_or(body.clone(), |age| with_stale(body, age));
    let mut response = (status, [(CONTENT_TYPE, "application/json")], body).into_response();
    headers::mark_stale(&mut response, staleness);
    Ok(with_permit(response, permit))
}

pub(in crate::http) async fn delete(
    State(state): State<Arc<AppState>>,
    KeyParam(key): KeyParam,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let spec = find("delete")?;
    reject_options_in_body(spec, &state.body_reader.read(&headers, body).await?.bytes)?;
    reject_preconditions("delete", &headers)?;
    reject_unsupported(spec, &uri, &headers, &["key", "if_version"])?;
    let version = parameter(uri.query().unwrap_or(""), "if_version")?;
    let condition = match version {
        Some(text) => Condition::if_version(parse_version(&text)?),
        None => Condition::NONE,
    };
    let command = Command::Delete { condition };
    let level = consistency(&uri, &headers)?;
    json_response(&command, &state.writer(&headers, level)?.run(Bytes::from(key), &command).await?)
}

/// Runs a JSON batch of commands.
pub(in crate::http) async fn batch(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    explain_encoded(&headers, &body.bytes)?;
    reject_misplaced("batch", &uri, &headers, b"")?;
    let cache = state.writer(&headers, consistency(&uri, &headers)?)?;
    let (responses, permit) =
        cache::batch::run_within(state.budget(), &cache, &body.bytes, BATCH_RESPONSE_MAX_BYTES).await?;
    Ok(with_permit((StatusCode::OK, [(CONTENT_TYPE, "application/json")], responses).into_response(), Some(permit)))
}

pub(in crate::http) async fn keys(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    select(&state, "keys", &uri, &headers).await
}

pub(in crate::http) async fn count(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    select(&state, "count", &uri, &headers).await
}

pub(in crate::http) async fn hot(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    select(&state, "hot", &uri, &headers).await
}

/// Invalidates the selected entries. A selection is mandatory.
pub(in crate::http) async fn invalidate(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    select(&state, "invalidate", &uri, &headers).await
}

/// Runs a multi-key operation (`keys`, `count`, `hot` or `invalidate`) on the entries that the query selects.
async fn select(state: &AppState, operation: &str, uri: &Uri, headers: &HeaderMap) -> Result<Json<Value>, ApiError> {
    let query = uri.query().unwrap_or("");
    let allowed: &[&str] = match operation {
        "hot" => &["limit", "consistency"],
        "keys" => &["prefix", "tag", "all", "limit", "cursor", "consistency"],
        _ => &["prefix", "tag", "all", "consistency"],
    };
    reject_unknown(query, allowed)?;
    let limit = parameter(query, "limit")?.map(|text| {
        text.parse().map_err(|_| {
            ApiError::bad_request(format!("parameter \"limit\": expected a number, got '{}'", text.escape_debug()))
        })
    });
    let all = bool_parameter(query, "all")?;
    let (prefix, tag, cursor) = (parameter(query, "prefix")?, parameter(query, "tag")?, parameter(query, "cursor")?);
    let level = consistency(uri, headers)?;
    reject_preconditions(operation, headers)?;
    let mut options = headers.keys().map(|name| name.as_str()).filter(|name| Field::of_header(name).is_some());
    if let Some(name) = options.find(|name| !["consistency", "idempotency-key", "read-from"].contains(name)) {
        return Err(ApiError::bad_request(format!("{operation}: header {name} is not supported here")));
    }
    let cache = if operation == "invalidate" { state.writer(headers, None)? } else { state.cache.clone() };
    let selection = SelectionParams { prefix, tag, all, limit: limit.transpose()?, cursor, consistency: level };
    Ok(Json(selection.execute(&cache, operation).await?))
}

/// Responds with the same JSON that the owner sends over NATS.
fn json_response(command: &Command<'_>, reply: &Reply) -> Result<Response, ApiError> {
    let (status, body) = status_and_body(command, reply)?;
    Ok((status, [(CONTENT_TYPE, "application/json")], body).into_response())
}

fn status_and_body(command: &Command<'_>, reply: &Reply) -> Result<(StatusCode, Bytes), ApiError> {
    let response = decode_response(reply)?;
    let status = if response == CacheResponse::Got(None) { StatusCode::NOT_FOUND } else { StatusCode::OK };
    // `replicas` is a placeholder: only the response to `inspect` reports it.
    let origin = ResponseOrigin { node: &reply.node, partition: reply.partition, replicas: ReplicationState::ONE };
    Ok((status, json::render_response(command, &response, &origin)))
}
