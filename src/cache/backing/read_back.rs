//! Finds the writes that the database has stored differently, for example rounded. The flush evicts their entries, so
//! that the next read loads what the database has. See `BackingStore::read_back_writes`.

use serde_json::Value;

use super::backing_store::MAX_LOADED_AT_ONCE;
use super::source::BackingSource;
use crate::cache::storage::outbox::DueWrite;
use crate::types::parse_json_value;

/// Checks committed writes. Best effort: after a failure, an entry stays as it was written until it expires.
pub(super) async fn find_converted<'w>(source: &BackingSource, writes: &[&'w DueWrite]) -> Vec<&'w DueWrite> {
    let mut converted = Vec::new();
    let values: Vec<_> = writes.iter().filter_map(|write| Some((*write, &*write.entry.as_ref()?.0))).collect();
    for values in values.chunks(MAX_LOADED_AT_ONCE) {
        let keys = values.iter().map(|(write, _)| write.key.clone().into()).collect();
        let Ok(rows) = source.call_loader(keys).await else { break };
        for ((write, value), row) in values.iter().zip(rows) {
            if row.is_none_or(|row| !is_same_value(value, &row.value)) {
                converted.push(*write);
            }
        }
    }

    converted
}

/// Whether two values differ at most in JSON formatting, or in that one is text and the other that text as a JSON
/// string. Evicting such an entry would only lose its version, tags and TTL.
fn is_same_value(written: &[u8], stored: &[u8]) -> bool {
    if written == stored {
        return true;
    }

    let is_text =
        |json: &Option<Value>, text: &[u8]| json.as_ref().and_then(Value::as_str).map(str::as_bytes) == Some(text);
    let [written_json, stored_json] = [written, stored].map(|bytes| parse_json_value(bytes).ok());
    is_text(&written_json, stored)
        || is_text(&stored_json, written)
        || written_json.is_some() && written_json == stored_json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_is_no_conversion_but_rounding_is() {
        assert!(is_same_value(br#"{"b":1,"a":[2]}"#, br#"{"a": [2], "b": 1}"#));
        assert!(is_same_value(br#""milk""#, b"milk") && is_same_value(b"milk", br#""milk""#));
        assert!(!is_same_value(b"1.005", b"1.01") && !is_same_value(b"Milk", b"milk"));
    }

    #[test]
    fn a_value_that_nests_json_in_strings_is_compared_as_it_is_written() {
        let written = crate::types::json_nested_in_strings();

        assert!(is_same_value(written.as_bytes(), format!(" {written}").as_bytes()));
        assert!(!is_same_value(br#"{"$serde_json::private::RawValue":"1"}"#, b"1"));
    }
}
