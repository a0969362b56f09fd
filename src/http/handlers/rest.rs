//! The REST interface at `/v1/keys/{key}`: raw values with their content type, and standard HTTP preconditions and
//! cache headers.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use super::actions::{actions, run_action};
use super::state::{AdmittedRead, AppState};
use crate::cache::table::find;
use crate::cache::{Condition, NewEntry, Version, decode_inspect_reply};
use crate::http::protocol::ApiError;
use crate::http::protocol::headers::{
    MERGE_PATCH, allow_downstream_caching, consistency, mark_stale, preconditions, set_entry_headers, stale_for, value,
};
use crate::http::protocol::parameters::{key_in_path, reject_misnamed, seconds_parameter, ttl};
use crate::http::protocol::response::{empty_response, key_not_found, typed_response, with_permit};
use crate::types::ErrorCode;

/// Path prefix of an entry.
pub(in crate::http) const KEYS_PREFIX: &str = "/v1/keys/";

/// Content types accepted for a patch. The last is the default of `curl -d`.
const PATCH_CONTENT_TYPES: [&str; 3] = [MERGE_PATCH, "application/json", "application/x-www-form-urlencoded"];

/// Returns the value, or 304 if the client already has this version.
pub(in crate::http) async fn get(State(state): State<Arc<AppState>>, request: Request) -> Result<Response, ApiError> {
    // Destructure the request here, because extractor arguments would clone the URI and headers.
    let (Parts { uri, headers, .. }, _) = request.into_parts();
    let (key, condition) = (key_of(&uri)?, preconditions(&headers)?);
    let cache = state.reader(&headers, consistency(&headers)?)?;
    let AdmittedRead { reply, staleness, permit } = state.read(cache, key).await?;
    let Some(entry) = reply.found else { return Ok(not_found(staleness)) };
    let modified = is_modified(condition, entry.version)?;
    let mut response =
        if modified { typed_response(Body::from(entry.value), entry.content_type) } else { not_modified() };
    set_entry_headers(response.headers_mut(), entry.version, entry.age, entry.remaining_ttl);
    finish_read(with_permit(response, permit), &uri, entry.age, entry.remaining_ttl, staleness)
}

/// Like [`get`], but the value is neither fetched from the owner nor returned.
pub(in crate::http) async fn head(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (key, condition) = (key_of(&uri)?, preconditions(&headers)?);
    let (reply, staleness) = state.reader(&headers, consistency(&headers)?)?.head(key).await?;
    let Some(entry) = decode_inspect_reply(reply)?.found else { return Ok(not_found(staleness)) };
    let mut response = if is_modified(condition, entry.version)? {
        let mut response = typed_response(Body::empty(), entry.content_type);
        response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(entry.bytes));
        response
    } else {
        not_modified()
    };
    set_entry_headers(response.headers_mut(), entry.version, entry.age, entry.remaining_ttl);
    finish_read(response, &uri, entry.age, entry.remaining_ttl, staleness)
}

/// Adds the `Stale` header and, if `?cacheable=` is given, permits downstream caching.
///
/// `age` is the time since the entry was written. `staleness` is how far behind the owner the response may be, and is
/// `None` if the owner served it.
fn finish_read(
    mut response: Response,
    uri: &Uri,
    age: Duration,
    remaining_ttl: Option<Duration>,
    staleness: Option<Duration>,
) -> Result<Response, ApiError> {
    mark_stale(&mut response, staleness);
    if let Some(cacheable_for) = uri.query().map_or(Ok(None), |_| seconds_parameter(uri, "cacheable"))? {
        allow_downstream_caching(
            response.headers_mut(),
            age,
            remaining_ttl.map_or(cacheable_for, |remaining| remaining.min(cacheable_for)),
        );
    }
    Ok(response)
}

pub(in crate::http) async fn put(State(state): State<Arc<AppState>>, request: Request) -> Result<Response, ApiError> {
    let (Parts { uri, headers, .. }, body) = request.into_parts();
    // Read the body first, because a response to a client that is still sending may be lost with the connection.
    let body = state.body_reader.read(&headers, body).await?;
    let (key, condition) = (key_of(&uri)?, preconditions(&headers)?);
    reject_misnamed(find("set")?, &uri, &headers)?;
    let ((value, content_type), ttl) = (value(&headers, &body.bytes)?, ttl(&uri, &headers, "ttl")?);
    // A client with a permit from `get-or-load` may keep the entry past its TTL, to be served while it is reloaded.
    // Other clients may not, since only `get-or-load` distinguishes stale entries from fresh ones.
    let stale_window = if condition.has_permit() { stale_for(&headers)?.unwrap_or_default() } else { Duration::ZERO };
    let ttl = ttl.map(|ttl| ttl + stale_window);
    let reply = state
        .writer(&headers, consistency(&headers)?)?
        .put(key, NewEntry { value, content_type, ttl }, condition)
        .await?;
    let status = if reply.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
    Ok(empty_response(status, reply.version))
}

pub(in crate::http) async fn delete(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, ApiError> {
    reject_misnamed(find("delete")?, &uri, &headers)?;
    let cache = state.writer(&headers, consistency(&headers)?)?;
    let reply = cache.delete_if(key_of(&uri)?, preconditions(&headers)?).await?;
    if reply.existed { Ok(StatusCode::NO_CONTENT) } else { Err(key_not_found()) }
}

/// Runs a command such as `…/touch`. The command is the last path segment, since keys may contain slashes.
pub(in crate::http) async fn post(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let path = uri.path();
    let Some((resource, action)) = path.rsplit_once('/') else { return Ok(post_not_allowed(path)) };
    // The length check excludes `/v1/keys/touch`, which names the key `touch` and no command.
    let Some(spec) = actions().find(|spec| spec.name == action && resource.len() >= KEYS_PREFIX.len()) else {
        return Ok(post_not_allowed(path));
    };
    let key = Bytes::from(key_in_path(&resource[KEYS_PREFIX.len()..])?);
    run_action(&state, spec, key, &uri, &headers, body).await
}

/// Applies a JSON merge patch.
pub(in crate::http) async fn patch(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let key = key_of(&uri)?;
    if let Some(content_type) = headers.get(CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok()) {
        let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        if !PATCH_CONTENT_TYPES.contains(&&*media_type) {
            return Ok(unsupported_patch_type(&media_type));
        }
    }
    run_action(&state, find("merge")?, key, &uri, &headers, body).await
}

fn key_of(uri: &Uri) -> Result<Bytes, ApiError> {
    Ok(key_in_path(uri.path().strip_prefix(KEYS_PREFIX).unwrap_or_default())?.into())
}

/// Checks a read's preconditions. A failed `If-Match` is an error, whereas a matching `If-None-Match` returns `false`.
fn is_modified(Condition { if_match, if_none_match }: Condition, version: Version) -> Result<bool, ApiError> {
    Condition { if_match, if_none_match: None }.check(Some(version))?;
    Ok(Condition { if_match: None, if_none_match }.check(Some(version)).is_ok())
}

fn not_modified() -> Response {
    StatusCode::NOT_MODIFIED.into_response()
}

/// A 404 response, marked stale if it came from a replica.
fn not_found(staleness: Option<Duration>) -> Response {
    let mut response = key_not_found().into_response();
    mark_stale(&mut response, staleness);
    response
}

/// Rejects other patch formats, since applying one as a merge patch would corrupt the value.
fn unsupported_patch_type(media_type: &str) -> Response {
    let message = format!(
        "not executed: PATCH requires content type {MERGE_PATCH} (RFC 7396), got '{}'",
        media_type.escape_debug()
    );
    let mut response = ApiError::new(ErrorCode::UnsupportedMediaType, message).into_response();
    response.headers_mut().insert("accept-patch", HeaderValue::from_static(MERGE_PATCH));
    response
}

fn post_not_allowed(path: &str) -> Response {
    let actions: Vec<&str> = actions().map(|spec| spec.name).collect();
    let message = format!(
        "POST is not allowed on {path}; use GET, HEAD, PUT, PATCH or DELETE, or POST to …/{}",
        actions.join(", …/")
    );
    let mut response = ApiError::new(ErrorCode::MethodNotAllowed, message).into_response();
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET,HEAD,PUT,PATCH,DELETE"));
    response
}
