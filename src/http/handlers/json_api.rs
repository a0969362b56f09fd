//! Handlers that use the same JSON as the NATS API: `/set`, `/get`, `/delete`, `/v1/batch`, and the multi-key
//! operations.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::Value;

use super::rest::{finish_read, is_modified, not_modified};
use super::state::{AdmittedRead, AppState};
use crate::cache::batch::{BatchRequest, parse_items};
use crate::cache::command::{CacheResponse, Command};
use crate::cache::fields::Field;
use crate::cache::json::{self, BodyOptions, RequestFields, ResponseOrigin, strip_bom};
use crate::cache::misnamed_fields::{has_field, reject_options_outside_body};
use crate::cache::plain;
use crate::cache::selection_params::SelectionParams;
use crate::cache::table::find;
use crate::cache::{self, CacheClient, decode_response};
use crate::http::protocol::headers::{self, CACHE_TAG, reject_encoded, reject_preconditions};
use crate::http::protocol::parameters::{
    KeyParam, bool_parameter, condition, consistency, find_misspelling, parameter, parameter_names, reject_unknown,
    reject_unsupported, seconds_parameter,
};
use crate::http::protocol::response::with_permit;
use crate::http::protocol::rights::{Principal, TokenRole};
use crate::http::protocol::{ApiError, reject_filter_in_body};
use crate::rpc::{Reply, with_stale};
use crate::service::ReplicationState;

/// Maximum size of a batch response.
const BATCH_RESPONSE_MAX_BYTES: usize = 32 * 1024 * 1024;
/// The headers and parameters that apply to a request as a whole, whatever commands it contains.
const REQUEST_OPTIONS: [&str; 5] =
    ["consistency", "nats-ring-consistency", "idempotency-key", "request_id", "read-from"];
/// The parameters of `/set` that stand in for the fields of the same name.
const VALUE_PARAMETERS: [&str; 2] = ["content_type", "encoding"];

pub(in crate::http) async fn set(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    explain_encoded(&headers, &body.bytes)?;

    let mut defaults = Vec::new();
    for name in VALUE_PARAMETERS {
        let text = parameter(uri.query().unwrap_or(""), name)?;
        defaults.extend(text.map(|text| (name, Value::from(text).to_string())));
    }

    let mut fields = RequestFields::read("set", &body.bytes)?;
    for (name, json) in &defaults {
        fields.set_default(name, json);
    }

    let key = fields.key("set")?;
    principal.require_key(&key)?;

    let request = fields.parse_command(find("set")?, &state.cache.limits())?;
    reject_misplaced("set", &uri, &headers, &body.bytes)?;

    let cache =
        state.writer(&uri, &headers, &BodyOptions { request_id: request.request_id, ..BodyOptions::default() })?;
    let cache = match request.consistency {
        Some(level) => cache.with_consistency(level),
        None => cache,
    };

    json_response(&request.command, &cache.run(key, &request.command).await?)
}

/// Blames the encoding headers for a body that is not even text. JSON is accepted whatever they say.
fn explain_encoded(headers: &HeaderMap, body: &[u8]) -> Result<(), ApiError> {
    match reject_encoded(headers) {
        Err(error) if str::from_utf8(body).is_err() => Err(error),
        _ => Ok(()),
    }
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
    let is_read =
        |name: &str| REQUEST_OPTIONS.contains(&name) || operation == "set" && VALUE_PARAMETERS.contains(&name);
    let options = options.filter(|(_, name)| !is_read(name));

    let spec = find("set")?;
    reject_options_outside_body(spec, json, options)?;

    let misspelling = find_misspelling(spec, uri, headers, |name| has_field(json, name));
    misspelling.map_or(Ok(()), |misspelling| Err(misspelling.suggest_field().into()))
}

pub(in crate::http) async fn get(
    State(state): State<Arc<AppState>>,
    KeyParam(key): KeyParam,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    reject_unsupported(find("get")?, &uri, &headers, &["key", "cacheable", "if_version"], &BodyOptions::default())?;
    let condition = condition(&uri, &headers)?;
    let cacheable_for = seconds_parameter(&uri, "cacheable")?;
    let AdmittedRead { reply, staleness, permit } =
        state.read(Some(&state.reader(&uri, &headers)?), key.as_bytes()).await?;

    let (status, body) = match &reply.found {
        Some(entry) => (StatusCode::OK, plain::found(entry, &reply.node)),
        None => (StatusCode::NOT_FOUND, plain::not_found(&reply.node)),
    };

    let body = staleness.map_or(body.clone(), |age| with_stale(body, age));
    let response = match &reply.found {
        Some(entry) if !is_modified(condition, entry.version)? => {
            let mut response = not_modified(&method, body.len() as u64);
            response.headers_mut().insert(ETAG, headers::etag(entry.version));
            response
        }
        _ => (status, [(CONTENT_TYPE, "application/json")], body).into_response(),
    };

    let max_age = match (cacheable_for, &reply.found) {
        (Some(wanted), Some(entry)) => Some(state.max_age(wanted, &key, entry.age, entry.remaining_ttl)),
        _ => None,
    };

    Ok(finish_read(with_permit(response, permit), max_age, staleness))
}

pub(in crate::http) async fn delete(
    State(state): State<Arc<AppState>>,
    KeyParam(key): KeyParam,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let spec = find("delete")?;
    let in_body = BodyOptions::parse(spec, &state.body_reader.read(&headers, body).await?.bytes)?;
    reject_preconditions("delete", &headers)?;
    reject_unsupported(spec, &uri, &headers, &["key", "if_version"], &in_body)?;

    let command = Command::Delete { condition: in_body.add_conditions_to(condition(&uri, &headers)?) };
    json_response(&command, &state.writer(&uri, &headers, &in_body)?.run(Bytes::from(key), &command).await?)
}

/// Runs a JSON batch of commands.
pub(in crate::http) async fn batch(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let deadline = cache::batch::http_deadline();
    let body = state.body_reader.read(&headers, body).await?;
    explain_encoded(&headers, &body.bytes)?;
    reject_misplaced("batch", &uri, &headers, b"")?;

    let cache = state.writer(&uri, &headers, &BodyOptions::default())?;
    authorise_batch(&principal, &cache, &body.bytes)?;

    let (responses, permit) =
        cache::batch::run_until(state.budget(), &cache, &body.bytes, BATCH_RESPONSE_MAX_BYTES, deadline).await?;
    Ok(with_permit((StatusCode::OK, [(CONTENT_TYPE, "application/json")], responses).into_response(), Some(permit)))
}

/// Rejects the whole batch if any of its commands needs a right that the principal lacks.
fn authorise_batch(principal: &Principal, cache: &CacheClient, body: &[u8]) -> Result<(), ApiError> {
    if principal.has_role(TokenRole::Write) && principal.has_all_keys() {
        return Ok(());
    }

    let request = BatchRequest::parse(body)?;

    // A malformed command is never executed.
    for item in parse_items(cache, &request.commands).iter().flatten() {
        principal.require_role(TokenRole::for_operation(find(item.command.name())?.is_read_only))?;
        principal.require_key(&item.key)?;
    }

    Ok(())
}

pub(in crate::http) async fn keys(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    select(&state, &principal, "keys", &uri, &headers).await
}

pub(in crate::http) async fn count(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    select(&state, &principal, "count", &uri, &headers).await
}

pub(in crate::http) async fn hot(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let mut response = select(&state, &principal, "hot", &uri, &headers).await?;

    if let Some(keys) = response.0["keys"].as_array_mut() {
        keys.retain(|hot| hot["key"].as_str().is_some_and(|key| principal.has_key(key.as_bytes())));
    }

    Ok(response)
}

/// Invalidates the selected entries. A selection is mandatory.
pub(in crate::http) async fn invalidate(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    reject_filter_in_body(uri.query().unwrap_or(""), strip_bom(&body.bytes))?;

    select(&state, &principal, "invalidate", &uri, &headers).await
}

/// Runs a multi-key operation (`keys`, `count`, `hot` or `invalidate`) on the entries that the query selects.
async fn select(
    state: &AppState,
    principal: &Principal,
    operation: &str,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Json<Value>, ApiError> {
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
    let prefix = parameter(query, "prefix")?;
    let tag = parameter(query, "tag")?;
    let cursor = parameter(query, "cursor")?;
    let level = consistency(uri, headers)?;

    reject_preconditions(operation, headers)?;
    let mut options = headers.keys().map(|name| name.as_str()).filter(|name| Field::of_header(name).is_some());
    if let Some(name) = options.find(|name| !REQUEST_OPTIONS.contains(name)) {
        return Err(ApiError::bad_request(format!("{operation}: header {name} is not supported here")));
    }

    // Like `get`, these operations have one option in the headers: the consistency level.
    if let Some(misspelling) = find_misspelling(find("get")?, uri, headers, |_| false) {
        return Err(misspelling.suggest("parameter", misspelling.field.name).into());
    }

    let cache = if operation == "invalidate" {
        state.writer(uri, headers, &BodyOptions::default())?
    } else {
        state.cache.clone()
    };
    let selection = SelectionParams { prefix, tag, all, limit: limit.transpose()?, cursor, consistency: level };
    authorise_selection(principal, operation, &selection)?;

    Ok(Json(selection.execute(&cache, operation).await?))
}

fn authorise_selection(principal: &Principal, operation: &str, selection: &SelectionParams) -> Result<(), ApiError> {
    // Hot keys have no selection, so `hot` filters its response instead.
    if operation == "hot" {
        return Ok(());
    }

    if operation == "invalidate" && (selection.all || selection.prefix.as_deref() == Some("")) {
        principal.require_role(TokenRole::Admin)?;
    }

    match selection {
        SelectionParams { prefix: Some(prefix), tag: None, all: false, .. } => principal.require_prefix(prefix),
        // Any entry can have any tag.
        _ => principal.require_all_keys(),
    }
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
