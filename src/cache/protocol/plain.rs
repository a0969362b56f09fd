//! The first release's per-operation parsers and response encoders, retained for programs that use them. They wrap
//! `json`, which covers every operation.
//!
//! The parsers check request bodies against the limits. The encoders return response bodies.

use std::time::Duration;

use bytes::Bytes;

use super::command::{CacheResponse, Command, EntryMetadata, FoundEntry};
use super::json::{self, RequestFields, ResponseOrigin};
use super::table::find;
use crate::cache::model::condition::Condition;
use crate::cache::model::content_type::is_json;
use crate::cache::model::limits::{Limits, bad_request};
use crate::cache::model::replies::{CacheEntry, EntryInfo};
use crate::service::{ReplicationState, ServiceError};
use crate::types::{Consistency, Decimal, NodeName, PartitionId, RequestId, Version};

pub use super::json::parse_version;
pub use crate::cache::model::encoding::check_json;

/// The body of a `set`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetRequest {
    /// Raw key.
    pub key: Bytes,
    /// The value's JSON text, as given.
    pub value: Bytes,
    /// Time to live; `None` if the body sets none.
    pub ttl: Option<Duration>,
    /// Precondition on the existing entry.
    pub condition: Condition,
}

/// The body of a `touch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TouchRequest {
    /// New time to live, counted from now.
    pub ttl: Duration,
    /// Precondition on the existing entry.
    pub condition: Condition,
}

/// The body of an `incr`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IncrementRequest {
    /// The amount to add; 1 by default.
    pub by: i64,
    /// New time to live, counted from now; `None` leaves the expiry unchanged.
    pub ttl: Option<Duration>,
}

/// The key in the body of any operation.
///
/// # Errors
/// `bad_request` or `too_large`, naming the field.
pub fn parse_key(operation: &str, body: &[u8]) -> Result<Bytes, ServiceError> {
    RequestFields::read(operation, body)?.key(operation)
}

/// The body of a `set`.
///
/// # Errors
/// `bad_request` or `too_large`, naming field, value and limit.
pub fn parse_set(body: &[u8], limits: &Limits) -> Result<SetRequest, ServiceError> {
    parse_value("set", body, limits)
}

/// Parses the body of a `get-or-set`, which is that of a `set` without a precondition.
///
/// # Errors
/// `bad_request` or `too_large`, naming field, value and limit.
pub fn parse_get_or_set(body: &[u8], limits: &Limits) -> Result<SetRequest, ServiceError> {
    parse_value("get-or-set", body, limits)
}

fn parse_value(operation: &str, body: &[u8], limits: &Limits) -> Result<SetRequest, ServiceError> {
    let fields = RequestFields::read(operation, body)?;
    let key = fields.key(operation)?;
    match fields.parse_command(find(operation)?, limits)?.command {
        command if command.value().is_some_and(|(_, content_type)| !is_json(content_type)) => {
            Err(bad_request(format!("{operation}: only JSON values are supported here")))
        }
        Command::Set { value, ttl_ms, condition, .. } => {
            let ttl = ttl_ms.map(Duration::from_millis);
            Ok(SetRequest { key, value: Bytes::copy_from_slice(value), ttl, condition })
        }
        Command::GetOrSet { value, ttl_ms, .. } => {
            let ttl = ttl_ms.map(Duration::from_millis);
            let condition = Condition::NONE;
            Ok(SetRequest { key, value: Bytes::copy_from_slice(value), ttl, condition })
        }
        _ => Err(bad_request(format!("{operation} does not store a value"))),
    }
}

/// Parses the precondition of a `delete` or `persist`. An empty body has none.
///
/// # Errors
/// `bad_request`, naming the field.
pub fn parse_condition(operation: &str, body: &[u8]) -> Result<Condition, ServiceError> {
    RequestFields::read_without_key(operation, body)?.condition()
}

/// The body of a `touch`.
///
/// # Errors
/// `bad_request`, naming the field.
pub fn parse_touch(body: &[u8]) -> Result<TouchRequest, ServiceError> {
    match RequestFields::read("touch", body)?.parse_command(find("touch")?, &Limits::default())?.command {
        Command::Touch { ttl_ms, condition } => Ok(TouchRequest { ttl: Duration::from_millis(ttl_ms), condition }),
        _ => Err(bad_request("touch: the TTL is missing")),
    }
}

/// The body of an `incr` by an integer.
///
/// # Errors
/// `bad_request`, naming the field.
pub fn parse_increment(body: &[u8]) -> Result<IncrementRequest, ServiceError> {
    match RequestFields::read("incr", body)?.parse_command(find("incr")?, &Limits::default())?.command {
        Command::Add { by, ttl_ms, .. } => {
            let by = by.to_i64().ok_or_else(|| bad_request(format!("field \"by\": expected an integer, got {by}")))?;
            Ok(IncrementRequest { by, ttl: ttl_ms.map(Duration::from_millis) })
        }
        _ => Err(bad_request("incr: the amount is missing")),
    }
}

/// Parses the optional consistency level in the body of any operation.
///
/// # Errors
/// `bad_request` if the level is invalid.
pub fn parse_consistency(operation: &str, body: &[u8]) -> Result<Option<Consistency>, ServiceError> {
    RequestFields::read_without_key(operation, body)?.consistency()
}

/// Parses the optional request ID in the body of any operation. Retries with the same ID are executed once.
///
/// # Errors
/// `bad_request` if the ID is invalid.
pub fn parse_request_id(operation: &str, key: &[u8], body: &[u8]) -> Result<Option<RequestId>, ServiceError> {
    let Some(name) = parse_request_name(operation, body)? else { return Ok(None) };
    let id = RequestId::named(&name, operation, key);
    id.map(Some).map_err(|error| bad_request(format!("field \"request_id\": {error}")))
}

/// Returns the `request_id` field as the client sent it.
///
/// # Errors
/// `bad_request` if the field is not a string.
pub fn parse_request_name(operation: &str, body: &[u8]) -> Result<Option<Bytes>, ServiceError> {
    RequestFields::read_without_key(operation, body)?.request_id()
}

/// Renders a response as JSON. `command` only chooses between wordings of the same response, such as `touched` and
/// `persisted`, so callers that need the default wording pass `Command::Get`.
fn encode_response(command: &Command<'_>, response: &CacheResponse<'_>, node: &NodeName) -> Bytes {
    json::render_response(
        command,
        response,
        &ResponseOrigin { node, partition: PartitionId::new(0), replicas: ReplicationState::ONE },
    )
}

/// `{"found":true,"value":…,"node":…,"version":…}`. A value that is not JSON is a string, with its `content_type`
/// beside it, and `"encoding":"base64"` where it is not text.
pub fn found(entry: &CacheEntry, node: &NodeName) -> Bytes {
    let value = &entry.value[..];
    let content_type = entry.content_type.stored();
    let version = entry.version;
    let found = FoundEntry { value, content_type, version, age_ms: 0, remaining_ttl_ms: None };

    encode_response(&Command::Get, &CacheResponse::Got(Some(found)), node)
}

/// `{"found":false,"node":…}`.
pub fn not_found(node: &NodeName) -> Bytes {
    encode_response(&Command::Get, &CacheResponse::Got(None), node)
}

/// `{"success":true,"node":…,"version":…}`.
pub fn stored(node: &NodeName, version: Version) -> Bytes {
    encode_response(&Command::Get, &CacheResponse::Stored { version, created: true }, node)
}

/// `{"deleted":…,"node":…}`.
pub fn deleted(existed: bool, node: &NodeName) -> Bytes {
    encode_response(&Command::Get, &CacheResponse::Deleted { existed, version: Version::default() }, node)
}

/// `{"touched":true,"node":…,"version":…}`; without a version where there was no entry.
pub fn touched(version: Option<Version>, node: &NodeName) -> Bytes {
    encode_response(&Command::Get, &CacheResponse::Changed(version), node)
}

/// `{"persisted":true,"node":…,"version":…}`; without a version where there was no entry.
pub fn persisted(version: Option<Version>, node: &NodeName) -> Bytes {
    encode_response(&Command::Persist { condition: Condition::NONE }, &CacheResponse::Changed(version), node)
}

/// `{"value":…,"node":…,"version":…}`.
pub fn incremented(value: i64, node: &NodeName, version: Version) -> Bytes {
    encode_response(&Command::Get, &CacheResponse::Sum { value: Decimal::from(value), version }, node)
}

/// The response to `inspect`: an entry's metadata without its value.
pub fn inspected(
    entry: Option<&EntryInfo>,
    partition: PartitionId,
    node: &NodeName,
    replicas: &ReplicationState,
) -> Bytes {
    let milliseconds = |duration: Duration| duration.as_millis() as u64;
    let metadata = entry.map(|entry| EntryMetadata {
        bytes: entry.bytes,
        content_type: entry.content_type.stored(),
        version: entry.version,
        age_ms: milliseconds(entry.age),
        remaining_ttl_ms: entry.remaining_ttl.map(milliseconds),
    });

    json::render_response(
        &Command::Inspect,
        &CacheResponse::Inspected(metadata),
        &ResponseOrigin { node, partition, replicas: *replicas },
    )
}
