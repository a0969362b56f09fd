//! The JSON that both kinds of worker get for bodies, messages and batches. Does no I/O.
//!
//! Each `push_` function appends fields to an object, with a comma after each.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::consumer::{BatchItem, StreamMessage};
use crate::service::Grant;
use crate::types::{JsonText, parse_json_value, strip_bom};

pub(super) const BATCH_PATH: &str = "/messages";
/// Room for everything but the body.
const ITEM_OVERHEAD_BYTES: usize = 384;

/// `name` must need no escaping.
fn push_name(json: &mut Vec<u8>, name: &str) {
    json.push(b'"');
    json.extend_from_slice(name.as_bytes());
    json.extend_from_slice(b"\":");
}

/// For a string that never needs escaping, which saves a pass over it.
pub(super) fn push_plain_text(json: &mut Vec<u8>, name: &str, text: impl Display) -> Result<(), serde_json::Error> {
    push_name(json, name);
    write!(json, "\"{text}\",").map_err(serde_json::Error::io)
}

pub(super) fn push_field(
    json: &mut Vec<u8>,
    name: &'static str,
    value: &(impl Serialize + ?Sized),
) -> Result<(), serde_json::Error> {
    push_name(json, name);
    serde_json::to_writer(&mut *json, value)?;
    json.push(b',');

    Ok(())
}

pub(super) fn push_message(json: &mut Vec<u8>, message: &StreamMessage) -> Result<(), serde_json::Error> {
    let mut headers = BTreeMap::<&str, String>::new();
    for (name, value) in &message.headers {
        headers.entry(name).and_modify(|values| values.extend([", ", value])).or_insert_with(|| value.clone());
    }

    push_field(json, "subject", &message.subject)?;
    push_field(json, "sequence", &message.sequence)?;
    push_plain_text(json, "timestamp", message.timestamp_rfc3339())?;
    push_field(json, "headers", &headers)?;
    push_body(json, &message.payload)
}

pub(super) fn push_body(json: &mut Vec<u8>, payload: &[u8]) -> Result<(), serde_json::Error> {
    push_payload(json, "body", payload)
}

/// A payload that is not JSON goes into the field `<name>_base64`.
pub(super) fn push_payload(json: &mut Vec<u8>, name: &'static str, payload: &[u8]) -> Result<(), serde_json::Error> {
    if payload.is_empty() {
        return push_field(json, name, &());
    }

    let Ok(body) = JsonText::parse(strip_bom(payload)) else {
        return push_plain_text(json, &[name, "_base64"].concat(), BASE64.encode(payload));
    };

    push_name(json, name);
    json.extend_from_slice(body.as_str().as_bytes());
    json.push(b',');

    Ok(())
}

/// Deserialises a field of a health response that is checked later, and may have any value until then.
pub(super) fn any_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
    let json = JsonText::deserialize(deserializer)?;

    parse_json_value(json.as_str().as_bytes()).map_err(D::Error::custom)
}

/// Reads the field `batch` of a health response. 0 stands for no batches.
pub(super) fn declared_batch_size(field: &Value) -> Result<usize, String> {
    if field.is_null() {
        return Ok(0);
    }

    let size = field.as_u64().and_then(|size| usize::try_from(size).ok());
    size.ok_or_else(|| {
        format!(r#""batch" is {:.60}, but must be a number of messages, such as 500"#, field.to_string())
    })
}

/// An item of a batch for a worker without `--state`.
pub(super) fn encode_item(grant: &Grant, message: &StreamMessage) -> Result<Bytes, serde_json::Error> {
    // Base64 takes four bytes for three.
    let mut json = Vec::with_capacity(ITEM_OVERHEAD_BYTES + message.payload.len() / 3 * 4);
    json.push(b'{');

    push_field(&mut json, "key", &message.key)?;
    push_field(&mut json, "attempt", &message.attempt)?;
    push_field(&mut json, "partition", &grant.partition)?;
    push_field(&mut json, "epoch", &grant.epoch())?;
    push_plain_text(&mut json, "token", &grant.token)?;
    push_message(&mut json, message)?;

    json.pop();
    json.push(b'}');

    Ok(json.into())
}

pub(super) fn encode_batch(items: &[BatchItem]) -> Bytes {
    let items_bytes: usize = items.iter().map(|item| item.json.len() + ",".len()).sum();
    let mut json = Vec::with_capacity(items_bytes + "[]".len());
    json.push(b'[');

    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            json.push(b',');
        }

        json.extend_from_slice(&item.json);
    }

    json.push(b']');
    json.into()
}
