//! The record of a rejected write in `nats_ring_refused`.
//!
//! The columns `key` and `value` are text, for people to read. If they do not determine the write, the `version` column
//! continues with a space and a JSON object that does. Unlike an added column, it needs no migration, and a 0.2 node
//! that replaces the record replaces all of it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::values::RefusedRow;
use crate::cache::{ContentType, Written};

/// A row of `nats_ring_refused`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RejectedWrite {
    pub(crate) row: RefusedRow,
    /// The `version` column, which identifies this write among those of its key.
    pub(in crate::sql) version: String,
}

/// Data that the text columns cannot hold. Bytes are in Base64, and are present only if their column may differ.
#[derive(Default, Serialize, Deserialize)]
struct ExactWrite {
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
}

/// Which columns of a record are limited to ASCII, for a database whose encoding cannot hold their text.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "postgres"), allow(dead_code, reason = "SQLite holds any text"))]
pub(in crate::sql) enum Escape {
    Nothing,
    /// A later write finds the record by its key, so the key is kept if possible.
    AllButKey,
    All,
}

/// Replaces each character outside ASCII with an escape such as `\u{20ac}`.
fn to_ascii(text: &str) -> String {
    let mut ascii = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_ascii() {
            ascii.push(character);
        } else {
            ascii.extend(character.escape_unicode());
        }
    }

    ascii
}

impl RejectedWrite {
    pub(in crate::sql) fn new(write: &Written, reason: &str, at: String, escape: Escape) -> Self {
        let escaped = |text: String| if escape == Escape::Nothing { text } else { to_ascii(&text) };

        // Database text cannot contain NUL bytes.
        let key = String::from_utf8_lossy(&write.key).replace('\0', "\u{fffd}");
        let key = if escape == Escape::All { to_ascii(&key) } else { key };
        let value = write.entry.as_ref().map(|(value, _)| escaped(String::from_utf8_lossy(value).replace('\0', "")));
        let encode_if_lossy = |bytes: &[u8], text: &str| {
            (text.as_bytes() != bytes || text.contains(char::REPLACEMENT_CHARACTER)).then(|| STANDARD.encode(bytes))
        };

        let mut exact = ExactWrite { key: encode_if_lossy(&write.key, &key), ..ExactWrite::default() };

        if let (Some((bytes, content_type)), Some(text)) = (&write.entry, &value) {
            exact.value = encode_if_lossy(bytes, text);
            exact.content_type = (*content_type != implied_type(text)).then(|| content_type.to_string());
        }

        let version = match serde_json::to_string(&exact) {
            Ok(exact) if exact != "{}" => format!("{} {exact}", write.version),
            _ => write.version.to_string(),
        };

        Self { row: RefusedRow { key, value, reason: escaped(reason.replace('\0', "")), at }, version }
    }

    /// Restores the write.
    ///
    /// # Errors
    /// The reason, if the record is malformed or release 0.2 lost some of its bytes.
    #[cfg_attr(not(any(test, feature = "cli")), expect(dead_code, reason = "only the `store` command retries"))]
    pub(crate) fn written(&self) -> Result<Written, String> {
        let malformed = |error: &dyn std::fmt::Display| format!("the record is malformed: {error}");
        let (version, exact) = self.version.split_once(' ').unwrap_or((&self.version, "{}"));
        let exact: ExactWrite = serde_json::from_str(exact).map_err(|error| malformed(&error))?;

        let decode = |encoded: &Option<String>, text: &str| match encoded {
            Some(encoded) => STANDARD.decode(encoded).map(Bytes::from).map_err(|error| malformed(&error)),
            None if text.contains(char::REPLACEMENT_CHARACTER) => {
                Err("an earlier release recorded this write without its exact bytes; write the key again".to_owned())
            }
            None => Ok(Bytes::copy_from_slice(text.as_bytes())),
        };

        let entry = self.row.value.as_deref().map(|text| {
            let content_type = match &exact.content_type {
                Some(content_type) => ContentType::new(content_type).map_err(|error| malformed(&error))?,
                None => implied_type(text),
            };

            Ok::<_, String>((decode(&exact.value, text)?, content_type))
        });

        Ok(Written {
            key: decode(&exact.key, &self.row.key)?,
            entry: entry.transpose()?,
            version: version.parse().map_err(|error| malformed(&error))?,
        })
    }
}

/// The content type of a record that names none.
fn implied_type(text: &str) -> ContentType {
    if serde_json::from_str::<IgnoredAny>(text).is_ok() { ContentType::JSON } else { ContentType::TEXT }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn write(key: &'static [u8], entry: Option<(&'static [u8], &str)>) -> Written {
        let entry = entry.map(|(value, content_type)| (value.into(), ContentType::new(content_type).unwrap()));
        Written { key: key.into(), entry, version: "4.17".parse().unwrap() }
    }

    #[test]
    fn a_record_restores_the_exact_write() {
        for (write, version) in [
            (write(b"k", None), "4.17"),
            (write(b"k", Some((b"\"quoted\"", "application/json"))), "4.17"),
            (write(b"k", Some((b"\"quoted\"", "text/plain"))), r#"4.17 {"content_type":"text/plain"}"#),
            (write(b"k", Some((b"\x89P\0", "image/png"))), r#"4.17 {"content_type":"image/png","value":"iVAA"}"#),
            (write(b"k", Some(("\"\u{fffd}\"".as_bytes(), "application/json"))), r#"4.17 {"value":"Iu+/vSI="}"#),
            (write(b"\xff", None), r#"4.17 {"key":"/w=="}"#),
        ] {
            let record = RejectedWrite::new(&write, "no", String::new(), Escape::Nothing);
            assert_eq!(record.version, version);
            assert_eq!(record.written(), Ok(write));
        }
    }

    #[test]
    fn an_escaped_record_is_ascii_and_restores_the_exact_write() {
        let write = write("é".as_bytes(), Some(("\"5 €\"".as_bytes(), "application/json")));
        for (escape, key) in [(Escape::AllButKey, "é"), (Escape::All, r"\u{e9}")] {
            let record = RejectedWrite::new(&write, "no €", String::new(), escape);
            assert_eq!((&*record.row.key, record.row.value.as_deref()), (key, Some(r#""5 \u{20ac}""#)));
            assert!(record.row.reason.is_ascii() && record.version.is_ascii());
            assert_eq!(record.written(), Ok(write.clone()));
        }
    }

    #[test]
    fn a_record_of_release_0_2_is_restored_unless_it_lost_bytes() {
        let restore = |value: &str| {
            let row = RefusedRow { key: "k".into(), value: Some(value.into()), reason: "no".into(), at: String::new() };
            RejectedWrite { row, version: "4.17".into() }.written()
        };

        assert_eq!(restore("[1]"), Ok(write(b"k", Some((b"[1]", "application/json")))));
        assert_eq!(restore("a b"), Ok(write(b"k", Some((b"a b", "text/plain; charset=utf-8")))));
        assert!(restore("\u{fffd}PNG").is_err());
    }
}
