//! *Actions*: the entry commands that are sent as `POST /v1/keys/{key}/{command}`. `PATCH` runs the action `merge`.
//!
//! `run_action` builds the command from its row in the command table (a `Spec`) and the request's body, parameters and
//! headers. `to_response` maps the result to an HTTP response.
//!
//! A *permit* is the short-lived right to load a missing or stale entry. `get-or-load` grants it to one client at a
//! time, which prevents a cache stampede. It has the form of a version, so it travels as an entity tag.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::header::ETAG;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::json;

use super::state::AppState;
use crate::cache::batch::is_write_with_value;
use crate::cache::command::{CacheResponse, Command, EntryMetadata, FoundEntry};
use crate::cache::json::{BodyOptions, parse_number, strip_bom};
use crate::cache::merge::ensure_object;
use crate::cache::number::expected_number;
use crate::cache::table::{COMMANDS, CommandInput, Spec, Takes, TakesTtl};
use crate::cache::tags::{media_type_of, tags_of};
use crate::cache::{Condition, ContentType, decode_response};
use crate::http::protocol::ApiError;
use crate::http::protocol::headers::{
    MERGE_PATCH, etag, max_age, preconditions, reject_preconditions, set_entry_headers, stale_for, with_stale_window,
};
use crate::http::protocol::parameters::{self, parameter, reject_unsupported, seconds_parameter, ttl, value};
use crate::http::protocol::response::{empty_response, key_not_found, typed_response};
use crate::rpc::Reply;
use crate::types::{Decimal, ErrorCode, Version};

/// Commands that GET, HEAD, PUT and DELETE already cover, and that therefore are not actions.
const METHOD_COMMANDS: [&str; 4] = ["get", "set", "delete", "exists"];

/// Non-standard response header. It asks the client to load the entry and store it with this value in `If-Match`.
const PERMIT_HEADER: &str = "permit";

/// The commands available through POST.
pub(in crate::http) fn actions() -> impl Iterator<Item = &'static Spec> {
    COMMANDS.iter().filter(|spec| !METHOD_COMMANDS.contains(&spec.name))
}

/// Runs the command described by `spec` on `key`. Options that the command does not support are rejected.
pub(super) async fn run_action(
    state: &AppState,
    spec: &Spec,
    key: Bytes,
    uri: &Uri,
    headers: &HeaderMap,
    body: &Bytes,
) -> Result<Response, ApiError> {
    if !spec.condition {
        reject_preconditions(spec.name, headers)?;
    }

    let in_body = body_options(spec, body)?;
    reject_unsupported(spec, uri, headers, &[], &in_body)?;

    let takes_value = spec.takes == Takes::Value;
    let (value, request_type) =
        if takes_value { value(uri, headers, body)? } else { (Bytes::new(), ContentType::JSON) };
    // The *stale window* is how long an entry is still served after `max-age`.
    let stale_window = if spec.refresh { stale_for(headers)? } else { None };
    let condition = if spec.condition { in_body.add_conditions_to(preconditions(headers)?) } else { Condition::NONE };
    let ttl = action_ttl(spec, uri, headers)?.or(in_body.ttl);
    let ttl = if takes_value { with_stale_window(ttl, &condition, headers)? } else { ttl };
    if spec.ttl == TakesTtl::Required && ttl.is_none() {
        return Err(ApiError::bad_request(format!(
            "{}: the TTL is missing or 0; use ?ttl=<seconds> or cache-control: max-age=<seconds>, or POST to \
             …/persist to remove the TTL",
            spec.name
        )));
    }
    let cache = state.writer(uri, headers, &in_body)?;
    let stored_type = if takes_value { cache.content_type_with_tags(&request_type) } else { Bytes::new() };
    let command = spec.command(CommandInput {
        value: takes_value.then_some(&value[..]),
        content_type: &stored_type,
        by: if spec.takes == Takes::Number { increment(uri, &in_body)? } else { None },
        ttl,
        new_ttl: if spec.new_ttl {
            parameters::ttl(uri, &HeaderMap::new(), "new_ttl")?.or(in_body.new_ttl)
        } else {
            None
        },
        refresh: if spec.refresh {
            seconds_parameter(uri, "refresh")?.or(stale_window).or(in_body.refresh)
        } else {
            None
        },
        condition,
    })?;
    if command == Command::Inspect {
        let reply = cache.run(key, &Command::InspectWithTags).await?;
        return to_response(&Command::InspectWithTags, &reply);
    }
    if let Command::Merge { value, .. } = command
        && request_type.as_str() != MERGE_PATCH
    {
        ensure_object(value)?;
    }
    let reply = match command {
        Command::Add { .. } => cache.run_add_with_ttl(key, &command).await?,
        _ if is_write_with_value(&command) => state.write_and_read(&cache, key, &command).await?,
        _ => cache.run(key, &command).await?,
    };
    to_response(&command, &reply)
}

/// The `ttl` argument of an action, from `?ttl=` or `Cache-Control: max-age`.
///
/// A loader sends one `Cache-Control` header with all its requests, and its `max-age` is the freshness of the entry. It
/// must not become the lifetime of the permit, or the time for which a failed load is cached as "not found".
fn action_ttl(spec: &Spec, uri: &Uri, headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    match spec.name {
        "get-or-load" => {
            // The header must still be valid.
            max_age(headers)?;
            seconds_parameter(uri, "ttl")
        }
        // Existing clients send `max-age` alone to cache "not found".
        "give-up" if stale_for(headers)?.is_some() => seconds_parameter(uri, "ttl"),
        _ if spec.ttl == TakesTtl::No => Ok(None),
        _ => ttl(uri, headers, "ttl"),
    }
}

/// The options in the body, unless the body is the command's value. An amount may also be a bare number.
fn body_options(spec: &Spec, body: &[u8]) -> Result<BodyOptions, ApiError> {
    let body = strip_bom(body);

    match (spec.takes, body.trim_ascii()) {
        (Takes::Value, _) | (_, []) => Ok(BodyOptions::default()),
        (Takes::Nothing, _) => Ok(BodyOptions::parse(spec, body)?),
        (Takes::Number, [b'{', ..]) => Ok(BodyOptions::parse_strictly(spec, body)?),
        (Takes::Number, number) => {
            let by = parse_amount("body", &String::from_utf8_lossy(number))?;
            Ok(BodyOptions { by: Some(by), ..BodyOptions::default() })
        }
    }
}

/// The increment, from the `by` parameter or the body.
fn increment(uri: &Uri, in_body: &BodyOptions) -> Result<Option<Decimal>, ApiError> {
    let Some(text) = parameter(uri.query().unwrap_or(""), "by")? else { return Ok(in_body.by) };
    if in_body.by.is_some() {
        return Err(ApiError::bad_request("incr: pass the amount as parameter \"by\" or as the body, not both"));
    }

    parse_amount("parameter \"by\"", text.trim()).map(Some)
}

fn parse_amount(source: &str, text: &str) -> Result<Decimal, ApiError> {
    parse_number(text).ok_or_else(|| {
        let excerpt: String = text.chars().take(40).collect();
        ApiError::bad_request(format!("{source}: expected {}, got '{}'", expected_number(text), excerpt.escape_debug()))
    })
}

fn to_response(command: &Command<'_>, reply: &Reply) -> Result<Response, ApiError> {
    match (decode_response(reply)?, command) {
        (CacheResponse::Got(found), _) => entry_response(reply, &found.ok_or_else(key_not_found)?),
        // The body is the old value, but the ETag is the version of the new entry.
        (CacheResponse::Replaced { old: Some(old), version }, _) => {
            let mut response =
                typed_response(Body::from(reply.payload.slice_ref(old.value)), content_type_of(reply, &old)?);

            if matches!(command, Command::GetAndSet { .. }) {
                response.headers_mut().insert(ETAG, etag(version));
            }

            Ok(response)
        }
        (CacheResponse::Permitted { permit, old: Some(old), .. }, _) => {
            let mut response = entry_response(reply, &old)?;
            response.headers_mut().insert(PERMIT_HEADER, etag(permit));
            Ok(response)
        }
        (CacheResponse::Permitted { permit, lasts_ms, .. }, _) => Ok(permit_response(permit, lasts_ms)),
        (CacheResponse::Stored { version, .. }, Command::GetOrSet { value, content_type, ttl_ms }) => {
            let request_type = ContentType::from_stored(Bytes::copy_from_slice(media_type_of(content_type)))?;
            let mut response = typed_response(Body::from(Bytes::copy_from_slice(value)), request_type);
            set_entry_headers(response.headers_mut(), version, Duration::ZERO, ttl_ms.map(Duration::from_millis));
            *response.status_mut() = StatusCode::CREATED;

            Ok(response)
        }
        (CacheResponse::Stored { version, created }, _) => {
            Ok(empty_response(if created { StatusCode::CREATED } else { StatusCode::NO_CONTENT }, version))
        }
        (CacheResponse::Replaced { version, .. }, Command::GetAndSet { .. }) => {
            Ok(empty_response(StatusCode::CREATED, version))
        }
        (CacheResponse::Inspected(Some(metadata)), _) => inspect_response(command, reply, &metadata),
        (CacheResponse::Changed(Some(version)), _) => Ok(empty_response(StatusCode::NO_CONTENT, version)),
        (CacheResponse::Deleted { existed: false, .. }, Command::GiveUp { .. } | Command::Missing { .. }) => {
            Err(ApiError::new(ErrorCode::NotFound, "the permit is no longer valid, or belongs to another key"))
        }
        // Eviction succeeds whether or not the entry was cached.
        (CacheResponse::Deleted { version, .. }, Command::Evict { .. }) => {
            Ok(empty_response(StatusCode::NO_CONTENT, version))
        }
        (CacheResponse::Deleted { existed: true, version }, _) => Ok(empty_response(StatusCode::NO_CONTENT, version)),
        (CacheResponse::Incremented { value, version }, _) => Ok(sum_response(value.to_string(), version)),
        (CacheResponse::Sum { value, version }, _) => Ok(sum_response(value.to_string(), version)),
        (CacheResponse::ExpiringSum { value, version, remaining_ttl_ms }, _) => {
            let mut response = sum_response(value.to_string(), version);

            // Rounded up, so that a client that waits this long finds the counter expired.
            let remaining_ttl = Duration::from_secs(remaining_ttl_ms.div_ceil(1000));
            set_entry_headers(response.headers_mut(), version, Duration::ZERO, Some(remaining_ttl));
            Ok(response)
        }
        _ => Err(key_not_found()),
    }
}

/// An entry's metadata, under the field names of the JSON form. `tags` is null if the owner does not report them.
fn inspect_response(command: &Command<'_>, reply: &Reply, metadata: &EntryMetadata<'_>) -> Result<Response, ApiError> {
    let seconds = |milliseconds: u64| milliseconds as f64 / 1000.0;
    let content_type = ContentType::from_stored(reply.payload.slice_ref(media_type_of(metadata.content_type)))?;
    let tags: Vec<_> = tags_of(metadata.content_type).map(String::from_utf8_lossy).collect();
    let tags = matches!(command, Command::InspectWithTags).then_some(tags);

    let body = json!({
        "found": true, "partition": reply.partition.get(), "node": reply.node.as_str(),
        "version": metadata.version.to_string(), "age": seconds(metadata.age_ms),
        "ttl": metadata.remaining_ttl_ms.map(seconds), "bytes": metadata.bytes,
        "content_type": content_type.as_str(), "tags": tags,
    });

    Ok(Json(body).into_response())
}

/// A 404 that grants a permit: the client should load the entry and store it with this ETag in `If-Match`.
fn permit_response(permit: Version, lifetime_ms: u64) -> Response {
    let message = "key not found; load the value and PUT it with this response's ETag in If-Match";
    let seconds = lifetime_ms as f64 / 1000.0;
    let error = ApiError::new(ErrorCode::NotFound, message);
    let error = error.with("permit", json!(permit.to_string())).with("permit_seconds", json!(seconds));
    let mut response = error.into_response();

    response.headers_mut().insert(ETAG, etag(permit));
    response.headers_mut().insert(PERMIT_HEADER, etag(permit));
    response
}

/// Builds the response for an entry without copying its value.
fn entry_response(reply: &Reply, found: &FoundEntry<'_>) -> Result<Response, ApiError> {
    let mut response = typed_response(Body::from(reply.payload.slice_ref(found.value)), content_type_of(reply, found)?);
    let age = Duration::from_millis(found.age_ms);
    let remaining_ttl = found.remaining_ttl_ms.map(Duration::from_millis);

    set_entry_headers(response.headers_mut(), found.version, age, remaining_ttl);
    Ok(response)
}

fn content_type_of(reply: &Reply, found: &FoundEntry<'_>) -> Result<ContentType, ApiError> {
    Ok(ContentType::from_stored(reply.payload.slice_ref(found.content_type))?)
}

/// Responds with the new value as a JSON number.
fn sum_response(value: String, version: Version) -> Response {
    let mut response = typed_response(Body::from(value), ContentType::JSON);
    response.headers_mut().insert(ETAG, etag(version));
    response
}
