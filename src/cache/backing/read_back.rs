//! Evicts entries whose rows the database has stored differently, for example rounded, so that the next read loads
//! what the database has. See `BackingStore::read_back_writes`.

use futures::future::join_all;
use serde_json::Value;

use super::backing_store::MAX_LOADED_AT_ONCE;
use super::source::BackingSource;
use crate::cache::client::cache_client::CacheClient;
use crate::cache::model::condition::Condition;
use crate::cache::storage::outbox::DueWrite;

/// Checks committed writes. Best effort: after a failure, an entry stays as it was written until it expires.
pub(super) async fn evict_converted(client: &CacheClient, source: &BackingSource, writes: &[&DueWrite]) {
    let values: Vec<_> = writes.iter().filter_map(|write| Some((*write, &*write.entry.as_ref()?.0))).collect();
    for values in values.chunks(MAX_LOADED_AT_ONCE) {
        let keys = values.iter().map(|(write, _)| write.key.clone().into()).collect();
        let Ok(rows) = source.call_loader(keys).await else { return };
        let mut evictions = Vec::new();
        for ((write, value), row) in values.iter().zip(rows) {
            if row.is_none_or(|row| !is_same_value(value, &row.value)) {
                evictions.push(client.evict_if(write.key.clone().into(), Condition::if_version(write.version)));
            }
        }
        join_all(evictions).await;
    }
}

/// Whether two values differ at most in JSON formatting, or in that one is text and the other that text as a JSON
/// string. Evicting such an entry would only lose its version, tags and TTL.
fn is_same_value(written: &[u8], stored: &[u8]) -> bool {
    if written == stored {
        return true;
    }
    let is_text =
        |json: &Option<Value>, text: &[u8]| json.as_ref().and_then(Value::as_str).map(str::as_bytes) == Some(text);
    let [written_json, stored_json] = [written, stored].map(|bytes| serde_json::from_slice::<Value>(bytes).ok());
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
}
