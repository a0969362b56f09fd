//! The REST interface at `/v1/keys/{key}`: raw values with their content type, and standard HTTP preconditions and
//! cache headers.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, ETAG, LOCATION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use super::actions::{actions, run_action};
use super::state::{AdmittedRead, AppState};
use crate::cache::json::BodyOptions;
use crate::cache::table::{Spec, find};
use crate::cache::{Condition, NewEntry, Version, after_local_attempt, decode_inspect_reply, put_local};
use crate::http::protocol::headers::{
    MERGE_PATCH, allow_downstream_caching, etag, mark_stale, preconditions, sandbox, set_entry_headers, set_value_type,
    with_stale_window,
};
pub(in crate::http) use crate::http::protocol::parameters::KEYS_PREFIX;
use crate::http::protocol::parameters::{
    condition, key_in_path, key_in_query, parameter, reject_unsupported, seconds_parameter, ttl, value,
};
use crate::http::protocol::response::{key_not_found, response_to, typed_response, with_permit};
use crate::http::protocol::rights::{Principal, TokenRole};
use crate::http::protocol::{ApiError, HeaderKinds, RequestBody};
use crate::types::ErrorCode;

/// Content types accepted for a patch. The last is the default of `curl -d`.
const PATCH_CONTENT_TYPES: [&str; 3] = [MERGE_PATCH, "application/json", "application/x-www-form-urlencoded"];

/// Takes the whole request, because extractor arguments would clone the URI and headers.
pub(in crate::http) async fn get(State(state): State<Arc<AppState>>, request: Request) -> Result<Response, ApiError> {
    get_entry(&state, &mut request.into_parts().0).await
}

/// Returns the value, or 304 if the client already has this version.
pub(in crate::http) async fn get_entry(state: &AppState, head: &mut Parts) -> Result<Response, ApiError> {
    let Parts { method, uri, headers, .. } = head;
    let key = key_of(uri)?;
    let given = HeaderKinds::of_request(uri, headers);

    let wanted = if given.has(HeaderKinds::CONDITION) { condition(uri, headers)? } else { Condition::NONE };
    let cacheable_for = if given.has(HeaderKinds::OTHER) { check_read(uri, headers)? } else { None };

    let mut reader = None;
    if given.has(HeaderKinds::CONSISTENCY | HeaderKinds::FRESHNESS) {
        reader = Some(state.reader(uri, headers)?);
    }

    let AdmittedRead { reply, staleness, permit } = state.read(reader.as_ref(), key.as_bytes()).await?;
    let Some(entry) = reply.found else { return Ok(not_found(staleness)) };

    let mut response;

    if is_modified(wanted, entry.version)? {
        response = response_to(headers, StatusCode::OK, Body::from(entry.value));
        set_value_type(response.headers_mut(), entry.content_type);
    } else {
        response = not_modified(method, entry.value.len() as u64);
        // The client may have its copy from a version that sent no policy.
        sandbox(response.headers_mut(), &entry.content_type);
    }

    set_entry_headers(response.headers_mut(), entry.version, entry.age, entry.remaining_ttl);

    let max_age = cacheable_for.map(|wanted| state.max_age(wanted, &key, entry.age, entry.remaining_ttl));
    Ok(finish_read(with_permit(response, permit), max_age, staleness))
}

/// Like [`get`], but a cached value is not fetched from the owner.
pub(in crate::http) async fn head(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let key = key_of(&uri)?;
    let condition = condition(&uri, &headers)?;
    let cacheable_for = check_read(&uri, &headers)?;
    let (reply, staleness) = state.reader(&uri, &headers)?.head(owned(key.clone())).await?;

    let Some(entry) = decode_inspect_reply(reply)?.found else {
        // Only a read loads the key from a backing database. The router removes the response's body.
        let mut request = Request::new(Body::empty());
        *request.method_mut() = Method::HEAD;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;

        return get(State(state), request).await;
    };

    let mut response = match is_modified(condition, entry.version)? {
        true => ([(CONTENT_LENGTH, entry.bytes)], typed_response(Body::empty(), entry.content_type)).into_response(),
        false => not_modified(&Method::HEAD, entry.bytes),
    };

    set_entry_headers(response.headers_mut(), entry.version, entry.age, entry.remaining_ttl);

    let max_age = cacheable_for.map(|wanted| state.max_age(wanted, &key, entry.age, entry.remaining_ttl));
    Ok(finish_read(response, max_age, staleness))
}

/// Checks the options of a `GET` or `HEAD`, and returns its `?cacheable=`.
fn check_read(uri: &Uri, headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    reject_unsupported(find("get")?, uri, headers, &["cacheable", "if_version"], &BodyOptions::default())?;
    if uri.query().is_some() { seconds_parameter(uri, "cacheable") } else { Ok(None) }
}

/// Adds the `Stale` header and, with `max_age`, permits downstream caching.
///
/// `staleness` is how far behind the owner the response may be, and is `None` if the owner served it.
pub(super) fn finish_read(mut response: Response, max_age: Option<Duration>, staleness: Option<Duration>) -> Response {
    mark_stale(&mut response, staleness);

    if let Some(max_age) = max_age {
        allow_downstream_caching(response.headers_mut(), max_age);
    }

    response
}

pub(in crate::http) async fn put(State(state): State<Arc<AppState>>, request: Request) -> Result<Response, ApiError> {
    let (mut head, body) = request.into_parts();
    put_entry(&state, &mut head, body).await
}

/// Stores the body as the value.
pub(in crate::http) async fn put_entry(
    state: &AppState,
    head: &mut Parts,
    body: impl RequestBody,
) -> Result<Response, ApiError> {
    let Parts { uri, headers, .. } = head;

    // Read the body first, because a response to a client that is still sending may be lost with the connection.
    let body = state.body_reader.read(headers, body).await?;
    let key = key_of(uri)?;
    let given = HeaderKinds::of_request(uri, headers);
    let condition = if given.has(HeaderKinds::CONDITION) { preconditions(headers)? } else { Condition::NONE };

    if given.has(HeaderKinds::OTHER) {
        reject_unsupported(find("set")?, uri, headers, &[], &BodyOptions::default())?;
    }

    let (value, content_type) = value(uri, headers, &body.bytes)?;

    let mut entry_ttl = None;
    if given.has(HeaderKinds::FRESHNESS) {
        entry_ttl = with_stale_window(ttl(uri, headers, "ttl")?, &condition, headers)?;
    }

    let mut writer = None;
    if given.has(HeaderKinds::CONSISTENCY | HeaderKinds::REQUEST_ID | HeaderKinds::OTHER) {
        writer = Some(state.writer(uri, headers, &BodyOptions::default())?);
    }

    let is_stored_as_sent = value.len() == body.bytes.len();
    let cache = writer.as_ref().unwrap_or(&state.cache);
    let entry = NewEntry { value, content_type, ttl: entry_ttl };

    let reply = match put_local(cache, key.as_bytes(), &entry, &condition).await {
        Some(reply) => reply?,
        None => after_local_attempt(cache).put(owned(key), entry, condition).await?,
    };

    let status = if reply.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
    let mut response = response_to(headers, status, Body::empty());

    // JSON is stored without a byte order mark, and base64 is decoded. An ETag would claim that the client has the
    // stored bytes (RFC 9110, 9.3.4).
    if is_stored_as_sent {
        response.headers_mut().insert(ETAG, etag(reply.version));
    }

    Ok(response)
}

pub(in crate::http) async fn delete(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let spec = find("delete")?;
    let in_body = BodyOptions::parse(spec, &state.body_reader.read(&headers, body).await?.bytes)?;
    reject_unsupported(spec, &uri, &headers, &[], &in_body)?;

    let cache = state.writer(&uri, &headers, &in_body)?;
    let reply = cache.delete_if(owned(key_of(&uri)?), in_body.add_conditions_to(preconditions(&headers)?)).await?;
    if reply.existed { Ok(StatusCode::NO_CONTENT) } else { Err(key_not_found()) }
}

/// Runs a command such as `…/touch`. The command is the last path segment, since keys may contain slashes.
pub(in crate::http) async fn post(
    State(state): State<Arc<AppState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    let path = uri.path();
    if path == KEYS_PREFIX
        && let Some(name) = parameter(uri.query().unwrap_or_default(), "command")?
        && let Some(spec) = actions().find(|spec| spec.name.eq_ignore_ascii_case(&name))
    {
        let key = key_in_query(&uri)?;
        authorise_action(&principal, spec, &key)?;

        return run_action(&state, spec, key.into(), &uri, &headers, &body.bytes).await;
    }

    let Some((resource, action)) = path.rsplit_once('/') else { return Ok(post_not_allowed(path)) };

    // The length check excludes `/v1/keys/touch`, which names the key `touch` and no command.
    let Some(spec) =
        actions().find(|spec| spec.name.eq_ignore_ascii_case(action) && resource.len() >= KEYS_PREFIX.len())
    else {
        return Ok(post_not_allowed(path));
    };

    let key = key_in_path(&resource[KEYS_PREFIX.len()..])?;
    authorise_action(&principal, spec, &key)?;

    let mut response = run_action(&state, spec, owned(key), &uri, &headers, &body.bytes).await?;

    // `Location` must name the entry, not the command URL.
    let last_segment = resource.rsplit('/').next().unwrap_or_default();

    if response.status() == StatusCode::CREATED
        && let Ok(location) = HeaderValue::try_from(format!("../{last_segment}").into_bytes())
    {
        response.headers_mut().insert(LOCATION, location);
    }

    Ok(response)
}

fn authorise_action(principal: &Principal, spec: &Spec, key: &str) -> Result<(), ApiError> {
    principal.require_role(TokenRole::for_operation(spec.is_read_only))?;
    principal.require_key(key.as_bytes())
}

/// Applies a JSON merge patch.
pub(in crate::http) async fn patch(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    let key = key_of(&uri)?;

    if let Some(content_type) = headers.get(CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok()) {
        let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        if !PATCH_CONTENT_TYPES.contains(&&*media_type) {
            return Err(unsupported_patch_type(&media_type));
        }
    }

    run_action(&state, find("merge")?, owned(key), &uri, &headers, &body.bytes).await
}

fn owned(key: Cow<'_, str>) -> Bytes {
    key.into_owned().into()
}

pub(in crate::http) fn key_of(uri: &Uri) -> Result<Cow<'_, str>, ApiError> {
    match uri.path().strip_prefix(KEYS_PREFIX).unwrap_or_default() {
        "" => key_in_query(uri).map(Cow::Owned),
        rest => key_in_path(rest),
    }
}

/// Checks a read's preconditions. A failed `If-Match` is an error, whereas a matching `If-None-Match` returns `false`.
pub(super) fn is_modified(
    Condition { if_match, if_none_match }: Condition,
    version: Version,
) -> Result<bool, ApiError> {
    if if_match.is_none() && if_none_match.is_none() {
        return Ok(true);
    }

    Condition { if_match, if_none_match: None }.check(Some(version))?;
    Ok(Condition { if_match: None, if_none_match }.check(Some(version)).is_ok())
}

/// A 304 in place of a body of `content_bytes`. A response to `HEAD` gives that length, because the router would
/// otherwise give the length of the empty body (RFC 9110, 8.6). The server omits the length from a response to `GET`.
pub(super) fn not_modified(method: &Method, content_bytes: u64) -> Response {
    let length = (method == Method::HEAD).then_some([(CONTENT_LENGTH, content_bytes)]);
    (StatusCode::NOT_MODIFIED, length, ()).into_response()
}

/// A 404 response, marked stale if it came from a replica.
fn not_found(staleness: Option<Duration>) -> Response {
    let mut response = key_not_found().into_response();
    mark_stale(&mut response, staleness);
    response
}

/// Rejects other patch formats, since applying one as a merge patch would corrupt the value.
fn unsupported_patch_type(media_type: &str) -> ApiError {
    let message = format!("PATCH requires content type {MERGE_PATCH} (RFC 7396), got '{}'", media_type.escape_debug());

    ApiError::not_executed(ErrorCode::UnsupportedMediaType, &message)
        .with_header(HeaderName::from_static("accept-patch"), MERGE_PATCH)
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
