//! Reads and writes the fields that several kinds of record have: bytes and times.

use std::io::Write as _;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Deserializer, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::cache::MAX_TTL_SECONDS;
use crate::cli::common::output::truncated_line;
use crate::types::{JsonText, describe_json_error, parse_json};

/// Allows for the clock of the machine that has written a file.
const CLOCK_MARGIN: Duration = Duration::from_secs(3 * 24 * 3600);

/// A file outlives processes and machines, so its times are those of the wall clock.
#[allow(clippy::disallowed_methods)]
pub(in crate::cli::backup) fn wall_time() -> SystemTime {
    SystemTime::now()
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Encoding {
    Base64,
}

/// Deserialises a field in which `null` is a value.
pub(super) fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<JsonText<'de>>, D::Error> {
    JsonText::deserialize(deserializer).map(Some)
}

/// Appends JSON. Strings and plain structs cannot fail to be written to memory.
pub(super) fn write_json(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    let _ = serde_json::to_writer(out, value);
}

pub(super) fn write_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    out.extend_from_slice(BASE64.encode(bytes).as_bytes());
    out.push(b'"');
}

/// Appends JSON text as it is, if a reader gets the same bytes back. Otherwise appends it as `write_encoded` does, and
/// returns false.
pub(super) fn write_json_text(out: &mut Vec<u8>, text: &[u8]) -> bool {
    let is_one_line = memchr::memchr2(b'\n', b'\r', text).is_none();
    let is_exact = is_one_line && JsonText::parse(text).is_ok_and(|raw| raw.as_str().len() == text.len());

    match is_exact {
        true => out.extend_from_slice(text),
        false => write_encoded(out, text),
    }

    is_exact
}

/// Appends readable text as a string, and other bytes as `write_encoded` does.
pub(super) fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let is_binary = bytes.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());

    match str::from_utf8(bytes) {
        Ok(text) if !is_binary => write_json(out, text),
        _ => write_encoded(out, bytes),
    }
}

/// Appends a string of Base64, and the field that says so.
fn write_encoded(out: &mut Vec<u8>, bytes: &[u8]) {
    write_base64(out, bytes);
    out.extend_from_slice(br#","encoding":"base64""#);
}

pub(super) fn write_time(out: &mut Vec<u8>, time: SystemTime) {
    let _ = write!(out, "\"{}\"", humantime::format_rfc3339_millis(time));
}

pub(super) fn decode_base64(field: &str, text: &str) -> Result<Vec<u8>, String> {
    BASE64.decode(text).map_err(|error| format!("field \"{field}\" is not Base64: {error}"))
}

/// The bytes of a field that must be a string, of text or in `encoding`.
pub(super) fn read_bytes(field: &str, raw: JsonText<'_>, encoding: Option<Encoding>) -> Result<Vec<u8>, String> {
    let text: String = serde_json::from_str(raw.as_str()).map_err(|_| {
        format!("field \"{field}\" must be a string of Unicode text, unless it is JSON without an encoding")
    })?;

    match encoding {
        Some(Encoding::Base64) => decode_base64(field, &text),
        None => Ok(text.into_bytes()),
    }
}

/// Parses a time that is at most ten years after `now`.
pub(super) fn read_time(field: &str, text: &str, now: SystemTime) -> Result<SystemTime, String> {
    let Ok(time) = OffsetDateTime::parse(text, &Rfc3339).map(SystemTime::from) else {
        let given = truncated_line(text);
        return Err(format!("field \"{field}\": '{given}' is not a time with a zone, such as 2030-01-31T12:00:00Z"));
    };

    if time > now + Duration::from_secs(MAX_TTL_SECONDS) + CLOCK_MARGIN {
        return Err(format!("field \"{field}\": {text} is more than ten years from now"));
    }

    Ok(time)
}

/// Parses a line that is a JSON object.
pub(super) fn parse_object<'a, T: Deserialize<'a>>(line: &'a str) -> Result<T, String> {
    if !line.starts_with('{') {
        let hint = if line.starts_with('[') { "; convert an array with jq -c '.[]'" } else { "" };
        return Err(format!("expected a JSON object{hint}"));
    }

    parse_json(line.as_bytes()).map_err(|error| {
        if is_incomplete(line) {
            return "the record does not end on this line: the file is truncated, or must be converted with jq -c ."
                .to_owned();
        }

        if line.contains("}\r{") {
            return "the lines end in CR alone; convert them to LF or CRLF".to_owned();
        }

        let cause = if error.is_data() { error.to_string() } else { describe_json_error(line.as_bytes(), &error) };
        cause.replace("at line 1 column", "at column")
    })
}

/// Whether the line is the start of a JSON value, whatever its fields.
fn is_incomplete(line: &str) -> bool {
    // The parser takes the start of a number, such as `1.`, for an invalid one.
    let line = line.trim_end_matches(['.', 'e', 'E', '+', '-']);
    JsonText::parse(line.as_bytes()).is_err_and(|error| error.is_eof())
}
