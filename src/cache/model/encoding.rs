//! Small encoding helpers that several formats share: byte slices, durations and JSON text.

use std::time::Duration;

use serde::Serializer;

use super::limits::bad_request;
use crate::service::ServiceError;
pub(crate) use crate::types::strip_bom;
use crate::types::{JsonText, describe_json_error};

/// Serialises a byte slice as one block instead of as a sequence of `u8`.
pub(in crate::cache) fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Copies `bytes` to the start of `out`, and returns the rest of `out`.
#[inline(always)] // Compiles to a single store when the length is constant.
pub(in crate::cache) fn put<'o>(out: &'o mut [u8], bytes: &[u8]) -> &'o mut [u8] {
    let (target, rest) = out.split_at_mut(bytes.len());
    target.copy_from_slice(bytes);
    rest
}

/// A duration in nanoseconds, saturating at `u64::MAX`.
pub(in crate::cache) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Quotes text as a JSON string. Serialising to memory cannot fail.
pub(in crate::cache) fn json_string(text: &str) -> String {
    serde_json::to_string(text).unwrap_or_default()
}

/// Why a request's JSON was rejected. The client may see its own data, so an error about a field is passed on as it is.
pub(in crate::cache) fn json_error_cause(text: &[u8], error: &serde_json::Error) -> String {
    if error.is_data() { error.to_string() } else { describe_json_error(text, error) }
}

/// Why a body that does not start with `{` was rejected.
#[cold]
pub(in crate::cache) fn non_object_cause(body: &[u8]) -> String {
    match JsonText::parse(body) {
        Ok(_) => "the body is not an object".to_owned(),
        Err(error) => json_error_cause(body, &error),
    }
}

/// Checks that the bytes are exactly one JSON value.
///
/// # Errors
/// `bad_request`, with the position of the syntax error.
pub(crate) fn check_json(value: &[u8]) -> Result<(), ServiceError> {
    if is_plain_string(value) {
        return Ok(());
    }

    JsonText::parse(value).map(|_| ()).map_err(|error| {
        let reason = json_error_cause(value, &error);
        bad_request(format!("field \"value\" is not JSON: {reason}"))
    })
}

/// Whether the value is a JSON string of printable ASCII without escapes, such as a token or base64.
fn is_plain_string(value: &[u8]) -> bool {
    let [b'"', text @ .., b'"'] = value else { return false };

    // Without an early exit, the loop checks many bytes at once.
    text.iter().fold(true, |so_far, byte| so_far & matches!(byte, b' '..=b'~') & (*byte != b'"') & (*byte != b'\\'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_json_exactly_if_the_parser_accepts_it() {
        for byte in 0..=u8::MAX {
            for value in [&[byte][..], &[b'"', byte], &[b'"', byte, b'"']] {
                assert_eq!(check_json(value).is_ok(), JsonText::parse(value).is_ok(), "{value:?}");
            }
        }
    }

    #[test]
    fn a_value_may_have_the_key_that_serde_json_uses_internally() {
        assert!(check_json(br#"{"a":{"$serde_json::private::RawValue":1}}"#).is_ok());
    }
}
