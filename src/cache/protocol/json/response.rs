//! Renders responses as JSON.

use core::fmt::NumBuffer;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::cache::model::content_type::{self, is_json, is_text};
use crate::cache::model::encoding::json_string;
use crate::cache::model::tags;
use crate::cache::protocol::command::{CacheResponse, Command, EntryMetadata, FoundEntry};
use crate::service::ReplicationState;
use crate::types::{NodeName, PartitionId, Version};

/// Buffer space allocated for the fields that surround the value in a response.
const RESPONSE_FIELDS_BYTES: usize = 160;

/// The responding node, partition and replica counts, as reported by `inspect`.
pub(crate) struct ResponseOrigin<'a> {
    pub(crate) node: &'a NodeName,
    pub(crate) partition: PartitionId,
    pub(crate) replicas: ReplicationState,
}

/// Renders a response as specified in docs/reference/commands.md.
pub(crate) fn render_response(
    command: &Command<'_>,
    response: &CacheResponse<'_>,
    origin: &ResponseOrigin<'_>,
) -> Bytes {
    let mut body = Vec::with_capacity(response.value_len() + RESPONSE_FIELDS_BYTES);
    write_response(&mut body, command, response, origin);
    body.into()
}

/// Like `render_response`, but appends the response to `body`.
pub(in crate::cache) fn write_response(
    body: &mut Vec<u8>,
    command: &Command<'_>,
    response: &CacheResponse<'_>,
    origin: &ResponseOrigin<'_>,
) {
    let node = origin.node;
    let text = match (command, response) {
        (Command::GetOrSet { .. }, CacheResponse::Got(Some(found))) => {
            return write_with_value(body, br#"{"stored":false,"value":"#, found, node, found.version);
        }
        (Command::GetOrSet { value, content_type, .. }, CacheResponse::Stored { version, .. }) => {
            let found = FoundEntry { value, content_type, version: *version, age_ms: 0, remaining_ttl_ms: None };
            return write_with_value(body, br#"{"stored":true,"value":"#, &found, node, *version);
        }
        (_, CacheResponse::Got(Some(found))) => {
            return write_with_value(body, FOUND_PREFIX, found, node, found.version);
        }
        (_, CacheResponse::Replaced { old: Some(found), version }) => {
            return write_with_value(body, FOUND_PREFIX, found, node, *version);
        }
        (_, CacheResponse::Permitted { old: Some(found), permit, lasts_ms }) => {
            let prefix =
                format!(r#"{{"found":true,"permit":"{permit}","permit_seconds":{},"value":"#, seconds(*lasts_ms));
            return write_with_value(body, prefix.as_bytes(), found, node, found.version);
        }
        (_, CacheResponse::Permitted { permit, lasts_ms, .. }) => {
            let permit_seconds = seconds(*lasts_ms);
            format!(r#"{{"found":false,"permit":"{permit}","permit_seconds":{permit_seconds},"node":"{node}"}}"#)
        }
        (Command::GiveUp { .. } | Command::Missing { .. }, CacheResponse::Deleted { existed, .. }) => {
            format!(r#"{{"given_up":{existed},"node":"{node}"}}"#)
        }
        (Command::Evict { .. }, CacheResponse::Deleted { existed, .. }) => {
            format!(r#"{{"evicted":{existed},"node":"{node}"}}"#)
        }
        (_, CacheResponse::Got(None)) => format!(r#"{{"found":false,"node":"{node}"}}"#),
        (_, CacheResponse::Replaced { old: None, version }) => {
            format!(r#"{{"found":false,"node":"{node}","version":"{version}"}}"#)
        }
        (_, CacheResponse::Stored { version, .. }) => {
            body.extend_from_slice(br#"{"success":true"#);
            return write_last_fields(body, node, *version);
        }
        (_, CacheResponse::Deleted { existed, .. }) => format!(r#"{{"deleted":{existed},"node":"{node}"}}"#),
        (Command::Persist { .. }, CacheResponse::Changed(version)) => render_changed("persisted", *version, node),
        (_, CacheResponse::Changed(version)) => render_changed("touched", *version, node),
        (_, CacheResponse::Inspected(metadata)) => render_inspected(metadata.as_ref(), origin),
        (_, CacheResponse::Exists(exists)) => format!(r#"{{"exists":{exists},"node":"{node}"}}"#),
        (_, CacheResponse::Incremented { value, version }) => render_sum(value, node, *version),
        (_, CacheResponse::Sum { value, version }) => render_sum(value, node, *version),
        (_, CacheResponse::ExpiringSum { value, version, remaining_ttl_ms }) => {
            let ttl = *remaining_ttl_ms as f64 / 1000.0;
            format!(r#"{{"value":{value},"node":"{node}","version":"{version}","ttl":{ttl}}}"#)
        }
        // Partition-level commands exist only in the native protocol.
        (
            _,
            CacheResponse::Listed { .. }
            | CacheResponse::Counted(_)
            | CacheResponse::Changes { .. }
            | CacheResponse::Hot(_)
            | CacheResponse::Backlog(_)
            | CacheResponse::Census(_)
            | CacheResponse::Exported { .. }
            | CacheResponse::Digests(_)
            | CacheResponse::Summaries { .. }
            | CacheResponse::Reads { .. }
            | CacheResponse::Entries { .. },
        ) => String::new(),
    };

    body.extend_from_slice(text.as_bytes());
}

const FOUND_PREFIX: &[u8] = br#"{"found":true,"value":"#;

/// Renders a response that starts with `prefix` and contains a value. A non-JSON value becomes a string with a
/// `content_type` field, plus `"encoding":"base64"` if it is not text.
fn write_with_value(body: &mut Vec<u8>, prefix: &[u8], found: &FoundEntry<'_>, node: &NodeName, version: Version) {
    let FoundEntry { value, content_type, .. } = *found;
    body.extend_from_slice(prefix);

    if is_json(content_type) {
        // Already validated when it was stored.
        body.extend_from_slice(value);
    } else {
        let text = if is_text(content_type) { std::str::from_utf8(value).ok() } else { None };
        match text {
            // Serialising to memory cannot fail.
            Some(text) => _ = serde_json::to_writer(&mut *body, text),
            None => write_base64(body, value),
        }

        let encoding = if text.is_some() { "" } else { r#","encoding":"base64""# };
        let content_type = json_string(content_type::as_str(content_type));
        body.extend_from_slice(format!(r#","content_type":{content_type}{encoding}"#).as_bytes());
    }

    write_last_fields(body, node, version);
}

/// Appends `value` as a JSON string in base64, which needs no escaping.
fn write_base64(body: &mut Vec<u8>, value: &[u8]) {
    let encoded = STANDARD.encode(value);
    body.reserve(encoded.len() + RESPONSE_FIELDS_BYTES);

    body.push(b'"');
    body.extend_from_slice(encoded.as_bytes());
    body.push(b'"');
}

/// Ends a response with the fields `node` and `version`.
#[inline(always)]
fn write_last_fields(body: &mut Vec<u8>, node: &NodeName, version: Version) {
    body.extend_from_slice(br#","node":""#);

    // Node names contain only letters, digits, `-` and `_`, so they need no escaping.
    body.extend_from_slice(node.as_str().as_bytes());
    body.extend_from_slice(br#"","version":""#);
    body.extend_from_slice(version.epoch.get().format_into(&mut NumBuffer::new()).as_bytes());
    body.push(b'.');
    body.extend_from_slice(version.sequence.format_into(&mut NumBuffer::new()).as_bytes());
    body.extend_from_slice(br#""}"#);
}

fn render_sum(value: &impl fmt::Display, node: &NodeName, version: Version) -> String {
    format!(r#"{{"value":{value},"node":"{node}","version":"{version}"}}"#)
}

/// Renders a `touch` or `persist` response, in which `field` says whether there was an entry. If not, the version is
/// omitted.
fn render_changed(field: &str, version: Option<Version>, node: &NodeName) -> String {
    let version_field = version.map_or(String::new(), |version| format!(r#","version":"{version}""#));
    format!(r#"{{"{field}":{},"node":"{node}"{version_field}}}"#, version.is_some())
}

/// Renders an `inspect` response. Times are in seconds, and `ttl` is null if there is none. `"replicas"` is the
/// configured count, `"in_sync"` the actual count, and `"consistency"` the level in effect.
fn render_inspected(
    entry: Option<&EntryMetadata<'_>>,
    ResponseOrigin { node, partition, replicas: copies }: &ResponseOrigin<'_>,
) -> String {
    let ReplicationState { in_sync, factor, consistency } = copies;
    let replica_fields = format!(r#""replicas":{factor},"in_sync":{in_sync},"consistency":"{consistency}""#);
    let Some(entry) = entry else {
        return format!(r#"{{"found":false,"partition":{partition},"node":"{node}",{replica_fields}}}"#);
    };

    let ttl = entry.remaining_ttl_ms.map_or("null".to_owned(), seconds);
    let content_type = json_string(content_type::as_str(entry.content_type));
    let tags: Vec<String> =
        tags::tags_of(entry.content_type).map(|tag| json_string(&String::from_utf8_lossy(tag))).collect();
    let tags = if tags.is_empty() { String::new() } else { format!(r#""tags":[{}],"#, tags.join(",")) };
    let version = entry.version;
    let age = seconds(entry.age_ms);
    let bytes = entry.bytes;

    format!(
        r#"{{"found":true,"partition":{partition},"node":"{node}","version":"{version}","age":{age},"ttl":{ttl},"bytes":{bytes},"content_type":{content_type},{tags}{replica_fields}}}"#
    )
}

/// Formats milliseconds as seconds with three decimal places.
fn seconds(duration_ms: u64) -> String {
    format!("{}.{:03}", duration_ms / 1000, duration_ms % 1000)
}
