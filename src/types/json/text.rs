//! JSON values that stay text, so that no number is rounded and no field is reordered.

use std::{fmt, io};

use serde::de::{IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Error, Result};

use super::scanner::Scanner;

/// The name by which a [`JsonText`] asks the deserialiser for the text of a value.
pub(super) const JSON_TEXT: &str = "JsonText";

/// One valid JSON value, without the whitespace around it. Only `parse_json` can deserialise a field of this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JsonText<'a>(&'a str);

impl<'a> JsonText<'a> {
    /// Checks that the bytes are exactly one JSON value.
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self> {
        // `IgnoredAny` does not check the bytes of strings.
        let text = str::from_utf8(bytes).map_err(not_utf8)?;
        serde_json::from_str::<IgnoredAny>(text)?;

        Ok(Self(text.trim_ascii()))
    }

    pub(crate) fn as_str(self) -> &'a str {
        self.0
    }
}

/// `Error::custom` would be an error about a field, whose message is often hidden because it may quote the input.
#[cold]
fn not_utf8(error: std::str::Utf8Error) -> Error {
    let message = format!("the text is not UTF-8 at byte {}", error.valid_up_to() + 1);
    Error::io(io::Error::new(io::ErrorKind::InvalidData, message))
}

impl<'de: 'a, 'a> Deserialize<'de> for JsonText<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        deserializer.deserialize_newtype_struct(JSON_TEXT, TextVisitor)
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = JsonText<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value from `parse_json`")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> std::result::Result<Self::Value, E> {
        Ok(JsonText(text))
    }
}

/// The JSON text of an object's field. Of several fields with that name, the last one counts.
///
/// # Errors
/// If the text is not a JSON object.
pub(crate) fn json_field<'a>(object: &'a [u8], name: &str) -> Result<Option<&'a str>> {
    let mut scanner = Scanner::new(object);
    let mut found = None;

    scanner.object(|scanner, field| {
        let value = scanner.value()?;
        if field == name {
            found = Some(value);
        }

        Ok(())
    })?;

    scanner.end()?;
    Ok(found)
}

/// Adds a field to the end of an object that serde_json has written, which cannot embed JSON text. The object must have
/// a field already, and `name` must need no escaping.
#[cfg(feature = "cli")]
pub(crate) fn append_json_field(object: &mut String, name: &str, json: &str) {
    object.pop();
    object.extend([",\"", name, "\":", json, "}"]);
}

/// Strips a leading UTF-8 byte order mark, which is no part of a JSON value.
pub(crate) fn strip_bom(text: &[u8]) -> &[u8] {
    text.trim_prefix("\u{feff}".as_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_value_loses_only_the_whitespace_around_it() {
        for text in ["1.10", r#"{"$serde_json::private::RawValue": "1"}"#, r#"[{"$serde_json::private::Number":1}]"#] {
            assert_eq!(JsonText::parse(format!(" {text}\r\n").as_bytes()).unwrap().as_str(), text);
        }

        for bytes in [&b""[..], b"1 2", b"\x0c1", b"\"\xff\""] {
            assert!(JsonText::parse(bytes).is_err_and(|error| !error.is_data()), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn a_field_is_found_only_at_the_top_level_of_a_valid_object() {
        assert_eq!(json_field(br#"{"a":1,"\u0061": [2] ,"b":{"a":3}}"#, "a").unwrap(), Some("[2]"));
        assert_eq!(json_field(br#"{"b":{"a":3}}"#, "a").unwrap(), None);

        for invalid in [&br#"{"a":1,}"#[..], br#"{"a":1} 2"#, b"[1]", b"{\"a\":1,\"b\":\"\xff\"}"] {
            assert!(json_field(invalid, "a").is_err(), "{}", invalid.escape_ascii());
        }
    }
}
