//! A watcher's position, which travels in the body and the reply of its read. Only the handler knows its meaning. Does
//! no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::service::ServiceError;
use crate::types::{ErrorCode, JsonText, describe_json_error, parse_json, strip_bom};

/// A cursor is repeated in the ID of every event.
const CURSOR_MAX_BYTES: usize = 256;
const FIELD: &str = "cursor";
const AMBIGUOUS_NULL: &str = "the reply's cursor is null, but the watcher's is not; omit the field to keep the \
                              watcher's cursor, or reply with another value, such as \"\", to start again";

/// JSON text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cursor(Arc<str>);

impl Cursor {
    pub(crate) fn parse(json: &[u8]) -> Result<Self, ServiceError> {
        let value = JsonText::parse(json).map_err(|error| {
            let cause = describe_json_error(json, &error);
            ServiceError::bad_request(format!("the cursor is not valid JSON, such as null or \"a1\": {cause}"))
        })?;

        Self::of_value(value, "the cursor")
    }

    fn of_value(value: JsonText<'_>, description: &str) -> Result<Self, ServiceError> {
        let size = value.as_str().len();
        if size > CURSOR_MAX_BYTES {
            let message = format!("{description} has {size} bytes, over the limit of {CURSOR_MAX_BYTES} bytes");
            return Err(ServiceError::new(ErrorCode::TooLarge, message));
        }

        Ok(Self(value.as_str().into()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    fn is_null(&self) -> bool {
        self.as_str() == "null"
    }

    /// The body of a read from this cursor. `body` has passed `check_body`.
    pub(super) fn add_to(&self, body: &[u8]) -> Bytes {
        let fields = object_text(body).strip_prefix(b"{").unwrap_or(b"}").trim_ascii_start();
        let separator = if fields.starts_with(b"}") { "" } else { "," };

        [format!(r#"{{"{FIELD}":{}{separator}"#, self.0).as_bytes(), fields].concat().into()
    }
}

fn object_text(json: &[u8]) -> &[u8] {
    strip_bom(json).trim_ascii()
}

/// `None` unless the text is a JSON object.
fn fields_of(json: &[u8]) -> Option<BTreeMap<String, JsonText<'_>>> {
    parse_json(object_text(json)).ok()
}

/// Fails unless a cursor can be added to the body.
pub(super) fn check_body(body: &[u8]) -> Result<(), ServiceError> {
    let problem = match fields_of(body) {
        None if body.is_empty() => return Ok(()),
        None => "must be a JSON object",
        Some(fields) if fields.contains_key(FIELD) => r#"must not have the field "cursor""#,
        Some(_) => return Ok(()),
    };

    Err(ServiceError::bad_request(format!("the body of a watch with a cursor {problem}")))
}

/// Where the next read continues after a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Continuation {
    pub(crate) cursor: Cursor,
    /// Whether the next read should run even if the key does not change.
    pub(super) has_more: bool,
}

impl Continuation {
    /// `cursor` is that of the read.
    pub(super) fn after(reply: &[u8], cursor: &Cursor) -> Result<Self, ServiceError> {
        let fields = fields_of(reply).unwrap_or_default();
        let next = fields.get(FIELD).map(|value| Cursor::of_value(*value, "the cursor in the reply")).transpose()?;
        let has_more = fields.get("more").is_some_and(|value| value.as_str() == "true");

        // A null can mean that nothing is new, or that the history has begun again. Taking it for the one would repeat
        // entries, and for the other skip some. A watcher that does not get the reply only stays where it is.
        if next.as_ref().is_some_and(Cursor::is_null) && !cursor.is_null() {
            return Err(ServiceError::internal(AMBIGUOUS_NULL));
        }

        Ok(Self { cursor: next.unwrap_or_else(|| cursor.clone()), has_more })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};
    use serde_json::Value;

    use super::*;

    #[test]
    fn only_the_top_level_fields_of_an_object_continue_a_read() {
        let old = Cursor::parse(b" 1 ").unwrap();

        for (reply, cursor, has_more) in [
            (r#"{"cursor": {"a": 1.50}, "more": true}"#, r#"{"a": 1.50}"#, true),
            (r#"{"cursor":"","more":"true"}"#, r#""""#, false),
            (r#"{"entries":[{"cursor":2,"more":true}]}"#, "1", false),
            ("[2,true]", "1", false),
            ("not JSON", "1", false),
        ] {
            let next = Continuation::after(reply.as_bytes(), &old).unwrap();
            assert_eq!((next.cursor.as_str(), next.has_more), (cursor, has_more), "{reply}");
        }
    }

    #[test]
    fn a_null_cursor_is_accepted_only_from_a_read_that_had_none() {
        let after = |cursor: &[u8]| Continuation::after(br#"{"cursor": null }"#, &Cursor::parse(cursor).unwrap());

        assert!(after(b" null ").unwrap().cursor.is_null());
        assert!(after(b"0").is_err());
    }

    proptest! {
        #![proptest_config(Config { cases: 4096, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn an_accepted_body_gains_only_the_cursor(
            body in r#"(\u{feff})?[ \n]?(\{ ?("a":1|"cursor":2|"\\u0063ursor":3|"b":\{"cursor":4\}|[, }]){0,3}\}|null|\[\])? ?"#,
        ) {
            if check_body(body.as_bytes()).is_ok() {
                let mut expected: Value = serde_json::from_slice(object_text(body.as_bytes())).unwrap_or_default();
                expected[FIELD] = "}".into();

                let merged = Cursor::parse(br#""}""#).unwrap().add_to(body.as_bytes());
                prop_assert_eq!(serde_json::from_slice::<Value>(&merged).unwrap(), expected);
            }
        }
    }
}
