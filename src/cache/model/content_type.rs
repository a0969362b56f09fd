//! The media type of a value, which is stored with the entry and returned with it.
//!
//! Records, messages and files hold the *stored form*: the media type, followed by the entry's tags if it has any (see
//! `tags`). JSON is stored as the empty string, so the common case takes no space.

use std::fmt;

use bytes::Bytes;

use super::encoding::check_json;
use super::limits::{bad_request, too_large};
use super::tags::{self, is_tagged, media_type_of};
use crate::service::ServiceError;

/// Longest accepted content type, in bytes.
pub(crate) const MAX_CONTENT_TYPE_BYTES: usize = 255;

const JSON: &str = "application/json";
const BINARY: &str = "application/octet-stream";
const FORM: &str = "application/x-www-form-urlencoded";

/// An HTTP media type with its parameters, such as `text/html; charset=utf-8`.
///
/// # Examples
/// ```
/// use nats_ring::cache::ContentType;
///
/// let html = ContentType::new("text/html; charset=utf-8").unwrap();
/// assert_eq!(html.as_str(), "text/html; charset=utf-8");
/// assert!(!html.is_json());
/// assert!(ContentType::new("application/problem+json").unwrap().is_json());
/// assert!(ContentType::new("html").is_err());
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContentType {
    /// The stored form; empty for JSON.
    stored: Bytes,
}

impl ContentType {
    /// `application/json`: a value of this type must be valid JSON.
    pub const JSON: Self = Self { stored: Bytes::new() };
    /// `application/octet-stream`: bytes of unspecified type.
    pub const BINARY: Self = Self { stored: Bytes::from_static(BINARY.as_bytes()) };
    /// `text/plain; charset=utf-8`.
    pub const TEXT: Self = Self { stored: Bytes::from_static(b"text/plain; charset=utf-8") };

    /// Validates a caller's content type.
    ///
    /// # Errors
    /// `bad_request` if it is not of the form `type/subtype`; `too_large` if it exceeds 255 bytes.
    pub fn new(text: &str) -> Result<Self, ServiceError> {
        if text == JSON {
            return Ok(Self::JSON);
        }

        Self::from_stored(Bytes::copy_from_slice(validate(text)?.as_bytes()))
    }

    /// Validates and wraps the stored form without copying.
    pub(crate) fn from_stored(stored: Bytes) -> Result<Self, ServiceError> {
        check_stored(&stored)?;
        Ok(Self { stored })
    }

    /// The form used in records and messages.
    pub(crate) fn stored(&self) -> &[u8] {
        &self.stored
    }

    /// Copies the bytes, so that they no longer keep a message's buffer alive.
    pub(in crate::cache) fn detached(&self) -> Self {
        Self { stored: Bytes::copy_from_slice(&self.stored) }
    }

    /// The stored form as shared bytes.
    pub(in crate::cache) fn stored_bytes(&self) -> Bytes {
        self.stored.clone()
    }

    /// The media type as written in HTTP.
    pub fn as_str(&self) -> &str {
        as_str(&self.stored)
    }

    /// The bytes of [`ContentType::as_str`], shared.
    pub fn into_bytes(self) -> Bytes {
        if self.stored.is_empty() { Bytes::from_static(JSON.as_bytes()) } else { self.stored }
    }

    /// Whether values are human-readable and may be UTF-8: `text/*`, forms and XML.
    #[cfg(any(feature = "sqlite", feature = "postgres"))]
    pub(crate) fn is_text(&self) -> bool {
        is_text(&self.stored)
    }

    /// Whether values of this type are JSON: `application/json` or any `+json` type.
    pub fn is_json(&self) -> bool {
        is_json(&self.stored)
    }
}

impl fmt::Display for ContentType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The text of a stored content type, without tags.
pub(in crate::cache) fn as_str(stored: &[u8]) -> &str {
    let stored = media_type_of(stored);
    // Only ASCII is ever stored.
    if stored.is_empty() { JSON } else { std::str::from_utf8(stored).unwrap_or(BINARY) }
}

/// Whether values of a stored content type are JSON text.
pub(in crate::cache) fn is_json(stored: &[u8]) -> bool {
    media_type_of(stored).is_empty() || {
        let essence = essence(as_str(stored));
        essence.eq_ignore_ascii_case(JSON) || has_suffix(essence, "+json")
    }
}

/// Whether the value is JSON, even if its content type says that it is a URL-encoded form. `curl -d` sends that type by
/// default, and no real form starts like a JSON object, array or string.
pub(crate) fn is_json_text(stored: &[u8], value: &[u8]) -> bool {
    let starts_like_json = matches!(value.trim_ascii_start().first(), Some(b'{' | b'[' | b'"'));
    is_json(stored) || starts_like_json && is_form(stored) && check_json(value).is_ok()
}

/// Whether the type is that of a URL-encoded form, which `curl -d` gives to any text.
pub(in crate::cache) fn is_form(stored: &[u8]) -> bool {
    essence(as_str(stored)).eq_ignore_ascii_case(FORM)
}

/// Whether two stored types are equal apart from their parameters.
pub(in crate::cache) fn same_media_type(first: &[u8], second: &[u8]) -> bool {
    essence(as_str(first)).eq_ignore_ascii_case(essence(as_str(second)))
}

/// Whether values of a stored content type are human-readable and may be UTF-8: `text/*`, forms and XML.
pub(in crate::cache) fn is_text(stored: &[u8]) -> bool {
    let mut parameters = as_str(stored).split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let charset = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"));
    let has_prefix =
        |text: &str, prefix: &str| text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
    let is_incompatible_with_utf8 =
        |name: &str| ["utf-16", "utf-32", "utf-7", "ucs-"].iter().any(|prefix| has_prefix(name, prefix));

    if charset.is_some_and(|(_, name)| is_incompatible_with_utf8(name.trim().trim_matches('"'))) {
        return false;
    }

    let essence = essence(as_str(stored));
    let text_types = [FORM, "application/xml"];
    has_prefix(essence, "text/")
        || text_types.iter().any(|name| essence.eq_ignore_ascii_case(name))
        || has_suffix(essence, "+xml")
}

/// Type and subtype, without parameters.
fn essence(text: &str) -> &str {
    text.split(';').next().unwrap_or_default().trim_end()
}

fn has_suffix(essence: &str, suffix: &str) -> bool {
    let start = essence.len().saturating_sub(suffix.len());
    essence.get(start..).is_some_and(|end| end.eq_ignore_ascii_case(suffix))
}

/// Validates a stored content type and its tags, if any. Empty means JSON.
pub(in crate::cache) fn check_stored(stored: &[u8]) -> Result<(), ServiceError> {
    if is_tagged(stored) {
        tags::check_stored(stored)?;
    }

    let stored = media_type_of(stored);
    if stored.is_empty() {
        return Ok(());
    }

    let text = std::str::from_utf8(stored).map_err(|_| bad_request("field \"content_type\": not valid ASCII"))?;
    validate(text).map(|_| ())
}

/// Validates a content type and returns its stored form.
fn validate(text: &str) -> Result<&str, ServiceError> {
    let size = text.len();
    if size > MAX_CONTENT_TYPE_BYTES {
        let limit = MAX_CONTENT_TYPE_BYTES;
        return Err(too_large(format!("field \"content_type\": {size} bytes is over the limit of {limit} bytes")));
    }

    let is_token = |part: &str| {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"!#$&-^_.+".contains(&b);
        !part.is_empty() && part.bytes().all(is_allowed)
    };

    let printable = text.bytes().all(|b| matches!(b, b' '..=b'~'));
    let well_formed = essence(text).split_once('/').is_some_and(|(kind, subtype)| is_token(kind) && is_token(subtype));
    if !printable || !well_formed {
        let escaped = text.escape_debug();
        return Err(bad_request(format!("field \"content_type\": '{escaped}' is not of the form type/subtype")));
    }

    Ok(if text == JSON { "" } else { text })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn content_types_are_kept_as_given_and_json_takes_no_room() {
        for text in ["text/html; charset=utf-8", "application/JSON", "image/svg+xml", "application/vnd.x.v1+json"] {
            assert_eq!(ContentType::new(text).unwrap().as_str(), text);
        }

        let json = ContentType::new("application/json").unwrap();
        assert_eq!((json.stored().len(), json.as_str()), (0, "application/json"));
        assert_eq!((json.clone(), json.into_bytes()), (ContentType::JSON, Bytes::from_static(b"application/json")));
    }

    #[test]
    fn json_and_text_are_detected_by_type_and_suffix_ignoring_case() {
        let classify = |text: &str| {
            let content_type = ContentType::new(text).unwrap();
            (content_type.is_json(), is_text(content_type.stored()))
        };

        for json in ["application/json", "Application/Json;charset=utf-8", "application/problem+json"] {
            assert_eq!(classify(json), (true, false), "{json}");
        }

        for text in ["text/plain", "TEXT/html ; charset=x", "application/xml", "image/svg+xml"] {
            assert_eq!(classify(text), (false, true), "{text}");
        }

        for other in ["application/octet-stream", "image/png", "application/jsonl", "x/json"] {
            assert_eq!(classify(other), (false, false), "{other}");
        }
    }

    #[test]
    fn invalid_content_types_are_rejected() {
        for bad in ["", "text", "text/", "/html", "text/ht ml", "a/b/c", "text/html\r\nx: y", "text/h\u{e9}", "text/\0"]
        {
            assert_eq!(ContentType::new(bad).unwrap_err().code, "bad_request", "{bad:?}");
        }

        let long = format!("text/{}", "x".repeat(MAX_CONTENT_TYPE_BYTES - 5));
        assert!(ContentType::new(&long).is_ok());
        assert_eq!(ContentType::new(&format!("{long}x")).unwrap_err().code, "too_large");
    }
}
