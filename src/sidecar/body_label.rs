//! The content type and encoding of a body, and how they travel between sidecars.
//!
//! The ring's messages have no headers. A call therefore carries its label as a parameter of the operation. The
//! caller's headers follow the label there. A snapshot carries its label in a first chunk.

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::http::request::Builder;
use serde::de::IgnoredAny;

use crate::service::{CallerHeaders, ServiceError};
use crate::types::{OPERATION_PARAMETER_SEPARATOR, split_operation};

const JSON_TYPE: &str = "application/json";
const OPAQUE_TYPE: &str = "application/octet-stream";
/// `curl -d` gives this type to any body.
const FORM_TYPE: &str = "application/x-www-form-urlencoded";
/// Flask and Express give this type to any string.
const HTML_TYPE: &str = "text/html";
const VALUE_MAX_BYTES: usize = 1024;
/// Starts the chunk with a snapshot's label. The random part tells it from a worker's state.
const CHUNK_PREFIX: &[u8] = b"\0nats-ring body label 9c1f6e52d7a84b03\n";

/// The default is the label of a body whose sender declared nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BodyLabel {
    content_type: Option<String>,
    pub(super) encoding: Option<String>,
}

impl BodyLabel {
    fn new(content_type: Option<&str>, encoding: Option<&str>) -> Self {
        Self {
            content_type: content_type.and_then(header_value),
            encoding: encoding.and_then(header_value).filter(|name| !name.eq_ignore_ascii_case("identity")),
        }
    }

    pub(super) fn opaque() -> Self {
        Self::new(Some(OPAQUE_TYPE), None)
    }

    pub(crate) fn of_http(headers: &HeaderMap) -> Self {
        let value = |name| headers.get(name).and_then(|value| value.to_str().ok());

        Self::new(value("content-type"), value("content-encoding"))
    }

    pub(super) fn of_nats(headers: &[(String, String)]) -> Self {
        let value = |wanted| {
            let header = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            header.map(|(_, value)| value.as_str())
        };

        Self::new(value("content-type"), value("content-encoding"))
    }

    /// The declared type, unless it is a tool's default that cannot be true. Otherwise the type that the body shows.
    fn content_type(&self, body: &[u8]) -> &str {
        match self.content_type.as_deref() {
            Some(declared) if self.encoding.is_some() || is_plausible(declared, body) => declared,
            _ if is_json(body) => JSON_TYPE,
            _ => OPAQUE_TYPE,
        }
    }

    /// Whether a receiver would arrive at the same headers without this label.
    pub(super) fn is_implied_by(&self, body: &[u8]) -> bool {
        let unlabelled = Self::default();

        *self == unlabelled || self.headers(body).eq(unlabelled.headers(body))
    }

    pub(super) fn headers(&self, body: &[u8]) -> impl Iterator<Item = (&'static str, &str)> + use<'_> {
        let encoding = self.encoding.as_deref().map(|encoding| ("Content-Encoding", encoding));

        std::iter::once(("Content-Type", self.content_type(body))).chain(encoding)
    }

    pub(super) fn apply(&self, request: Builder, body: &[u8]) -> Builder {
        self.headers(body).fold(request, |request, (name, value)| request.header(name, value))
    }

    fn encode(&self) -> String {
        [self.content_type.as_deref().unwrap_or_default(), self.encoding.as_deref().unwrap_or_default()].join("\t")
    }

    fn decode(text: &str) -> Self {
        let mut values = text.split('\t');

        Self::new(values.next(), values.next())
    }

    pub(super) fn attach_to(&self, operation: &str, headers: &CallerHeaders) -> String {
        let labelled = format!("{operation}{OPERATION_PARAMETER_SEPARATOR}{}", self.encode());

        if headers.is_empty() { labelled } else { format!("{labelled}\t{}", headers.encode()) }
    }

    /// Reverses `attach_to`. There is no label if the caller is a Rust client.
    pub(super) fn detach_from(operation: &str) -> (&str, Option<Self>) {
        let (name, parameter) = split_operation(operation);

        (name, parameter.map(Self::decode))
    }

    pub(super) fn to_chunk(&self) -> Bytes {
        [CHUNK_PREFIX, self.encode().as_bytes()].concat().into()
    }

    pub(super) fn from_chunk(chunk: &[u8]) -> Option<Self> {
        let encoded = chunk.strip_prefix(CHUNK_PREFIX)?;

        std::str::from_utf8(encoded).ok().map(Self::decode)
    }
}

/// The headers that `BodyLabel::attach_to` has attached to the operation.
pub(super) fn attached_headers(operation: &str) -> Result<CallerHeaders, ServiceError> {
    let encoded = operation.splitn(3, '\t').nth(2);

    encoded.map_or_else(|| Ok(CallerHeaders::default()), CallerHeaders::decode)
}

/// Returns the text if it is safe in an HTTP or NATS header.
fn header_value(text: &str) -> Option<String> {
    let text = text.trim().replace('\t', " ");
    let is_printable = text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());

    (is_printable && (1..=VALUE_MAX_BYTES).contains(&text.len())).then_some(text)
}

fn is_json(body: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(body).is_ok()
}

fn is_plausible(content_type: &str, body: &[u8]) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();

    if media_type.eq_ignore_ascii_case(FORM_TYPE) {
        body.contains(&b'=') && std::str::from_utf8(body).is_ok() && !is_json(body)
    } else if media_type.eq_ignore_ascii_case(HTML_TYPE) {
        !is_json(body)
    } else {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_declared_type_is_kept_unless_it_is_a_default_that_the_body_contradicts() {
        for (declared, body, expected) in [
            (None, r#"{"a":1}"#, JSON_TYPE),
            (None, "", OPAQUE_TYPE),
            (Some(FORM_TYPE), r#"{"a":"="}"#, JSON_TYPE),
            (Some(FORM_TYPE), "a=1&b=2", FORM_TYPE),
            (Some(FORM_TYPE), "some text", OPAQUE_TYPE),
            (Some("text/html; charset=utf-8"), "[1]", JSON_TYPE),
            (Some(HTML_TYPE), "<p>", HTML_TYPE),
            (Some("text/plain"), "{}", "text/plain"),
            (Some(OPAQUE_TYPE), "{}", OPAQUE_TYPE),
            (Some("a\r\nb: c"), "text", OPAQUE_TYPE),
        ] {
            assert_eq!(BodyLabel::new(declared, None).content_type(body.as_bytes()), expected, "{declared:?} {body}");
        }
    }

    #[test]
    fn a_label_survives_an_operation_and_a_chunk() {
        for label in [BodyLabel::default(), BodyLabel::new(Some("text/csv;\tcharset=utf-8"), Some("gzip"))] {
            let headers = CallerHeaders([("x-user".to_owned(), "a\tb".to_owned())].into());
            let operation = label.attach_to("add", &headers);

            assert_eq!(BodyLabel::detach_from(&operation), ("add", Some(label.clone())));
            assert_eq!(attached_headers(&operation), Ok(headers));
            assert_eq!(BodyLabel::from_chunk(&label.to_chunk()), Some(label));
        }

        assert_eq!(BodyLabel::detach_from("add"), ("add", None));
        assert_eq!(BodyLabel::from_chunk(b"{}"), None);
    }
}
