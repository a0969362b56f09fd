//! The record of a cache entry. Its fields are those of the JSON API's `set`, with `key_base64` and `expires_at`.

use std::time::SystemTime;

use bytes::Bytes;
use serde::Deserialize;

use super::fields::{
    Encoding, decode_base64, parse_object, present, read_bytes, read_time, write_base64, write_bytes, write_json,
    write_json_text, write_time,
};
use super::framing::RingKind;
use super::reader::Record;
use crate::cache::tags::tags_of;
use crate::cache::{ContentType, ExportedEntry, ImportedValue, Limits, check_key};
use crate::cli::data::input::parse_ttl;
use crate::types::JsonText;

/// Appends the entry's line. Its TTL counts from `now`.
pub(in crate::cli::backup) fn write_entry(out: &mut Vec<u8>, entry: &ExportedEntry<'_>, now: SystemTime) {
    match str::from_utf8(entry.key) {
        Ok(key) => {
            out.extend_from_slice(br#"{"key":"#);
            write_json(out, key);
        }
        Err(_) => {
            out.extend_from_slice(br#"{"key_base64":"#);
            write_base64(out, entry.key);
        }
    }

    out.extend_from_slice(br#","value":"#);
    let is_inline_json = match entry.is_json() {
        true => write_json_text(out, entry.value),
        false => {
            write_bytes(out, entry.value);
            false
        }
    };

    if !is_inline_json || entry.media_type() != ContentType::JSON.as_str() {
        out.extend_from_slice(br#","content_type":"#);
        write_json(out, entry.media_type());
    }

    let tags = Vec::from_iter(tags_of(entry.content_type).map(String::from_utf8_lossy));
    if !tags.is_empty() {
        out.extend_from_slice(br#","tags":"#);
        write_json(out, &tags);
    }

    if let Some(ttl_ms) = entry.remaining_ttl_ms {
        out.extend_from_slice(br#","expires_at":"#);
        write_time(out, now + std::time::Duration::from_millis(ttl_ms));
    }

    out.extend_from_slice(b"}\n");
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EntryFields<'a> {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default, borrow, deserialize_with = "present")]
    value: Option<JsonText<'a>>,
    encoding: Option<Encoding>,
    content_type: Option<String>,
    tags: Option<Vec<String>>,
    expires_at: Option<String>,
    #[serde(borrow)]
    ttl: Option<JsonText<'a>>,
}

impl EntryFields<'_> {
    fn take_key(&mut self) -> Result<Bytes, String> {
        let key = match (self.key.take(), &self.key_base64) {
            (Some(key), None) => key.into_bytes(),
            (None, Some(encoded)) => decode_base64("key_base64", encoded)?,
            (Some(_), Some(_)) => return Err("give either \"key\" or \"key_base64\", not both".to_owned()),
            (None, None) => return Err("field \"key\" is missing".to_owned()),
        };

        check_key(&key).map_err(|error| error.message)?;
        Ok(key.into())
    }

    fn value(&self) -> Result<ImportedValue, String> {
        let raw = self.value.ok_or("field \"value\" is missing")?;
        let content_type = match (&self.content_type, self.encoding) {
            (Some(name), _) => ContentType::new(name).map_err(|error| error.message)?,
            (None, Some(Encoding::Base64)) => ContentType::BINARY,
            (None, None) => ContentType::JSON,
        };

        let is_inline_json = self.encoding.is_none() && content_type.is_json();
        let value = match is_inline_json {
            true => raw.as_str().as_bytes().to_vec(),
            false => read_bytes("value", raw, self.encoding)?,
        };

        Limits::default().check_value(&value).map_err(|error| error.message)?;

        let tags = self.tags.as_deref().unwrap_or_default();
        ImportedValue::new(value, &content_type, tags, is_inline_json).map_err(|error| error.message)
    }

    fn expires_at(&self, now: SystemTime) -> Result<Option<SystemTime>, String> {
        match (&self.expires_at, self.ttl.map(|raw| raw.as_str().trim_matches('"'))) {
            (Some(_), Some(_)) => Err("give either \"expires_at\" or \"ttl\", not both".to_owned()),
            (Some(time), None) => read_time("expires_at", time, now).map(Some),
            // As in `set`, zero means no TTL.
            (None, Some(ttl)) if ttl.parse::<f64>() != Ok(0.0) => {
                parse_ttl(ttl).map(|ttl| Some(now + ttl)).map_err(|problem| format!("field \"ttl\": {problem}"))
            }
            (None, _) => Ok(None),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::backup) struct EntryRecord {
    pub(in crate::cli::backup) key: Bytes,
    pub(in crate::cli::backup) value: ImportedValue,
    pub(in crate::cli::backup) expires_at: Option<SystemTime>,
}

impl Record for EntryRecord {
    const KIND: RingKind = RingKind::Cache;

    fn parse(line: &str, now: SystemTime) -> Result<Self, String> {
        let mut fields: EntryFields<'_> = parse_object(line)?;
        Ok(Self { key: fields.take_key()?, value: fields.value()?, expires_at: fields.expires_at(now)? })
    }

    fn key(&self) -> Option<&[u8]> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.value.value.len()
    }
}
