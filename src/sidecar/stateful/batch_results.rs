//! Splits a stateful worker's response to a batch, and matches each result with its message. Does no I/O.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use serde::Deserialize;

use super::contract::describe_syntax_error;
use crate::consumer::BatchItem;
use crate::types::{Scanner, strip_bom};

/// The JSON of one result, and of its field `key`.
struct ResultText<'a> {
    json: &'a str,
    key: Option<&'a str>,
}

/// Serde borrows a `Cow` only if it is not within an `Option`.
#[derive(Deserialize)]
struct ResultKey<'a>(#[serde(borrow)] Cow<'a, str>);

/// One result for each item, in the order of the items. Only the result of a single item needs no key.
///
/// # Errors
/// The reason that the batch has failed as a whole.
pub(super) fn decode_batch(body: &Bytes, items: &[BatchItem]) -> Result<Vec<Bytes>, String> {
    let json = strip_bom(body);
    let results = split_results(json).map_err(|error| {
        format!("expected a list with one result per message: {:.100}", describe_syntax_error(json, &error))
    })?;

    let keys = results.iter().map(key_of).collect::<Result<Vec<_>, _>>()?;
    let results = Vec::from_iter(results.iter().map(|result| body.slice_ref(result.json.as_bytes())));

    match (items, keys.as_slice()) {
        ([_], [None]) => Ok(results),
        _ => match_by_key(items, &keys, results),
    }
}

fn split_results(json: &[u8]) -> serde_json::Result<Vec<ResultText<'_>>> {
    let mut scanner = Scanner::new(json);
    let mut results = Vec::new();

    scanner.array(|scanner| {
        results.push(scan_result(scanner)?);
        Ok(())
    })?;

    scanner.end()?;
    Ok(results)
}

/// A result that is no object has no key.
fn scan_result<'a>(scanner: &mut Scanner<'a>) -> serde_json::Result<ResultText<'a>> {
    if scanner.peek() != Some(b'{') {
        return Ok(ResultText { json: scanner.value()?, key: None });
    }

    let mut key = None;
    let json = scanner.value_with(|scanner| {
        scanner.object(|scanner, name| {
            let value = scanner.value()?;
            if name == "key" {
                key = Some(value);
            }

            Ok(())
        })
    })?;

    Ok(ResultText { json, key })
}

fn key_of<'a>(result: &ResultText<'a>) -> Result<Option<Cow<'a, str>>, String> {
    let Some(json) = result.key else { return Ok(None) };
    let key: Option<ResultKey<'_>> = serde_json::from_str(json)
        .map_err(|error| format!(r#"in the "key" of a result: {:.300}"#, error.to_string()))?;

    Ok(key.map(|key| key.0))
}

fn match_by_key(items: &[BatchItem], keys: &[Option<Cow<'_, str>>], results: Vec<Bytes>) -> Result<Vec<Bytes>, String> {
    let item_keys = || items.iter().map(|item| item.key.as_deref().unwrap_or_default());
    let mut by_key: HashMap<&str, Option<Bytes>, foldhash::fast::RandomState> =
        item_keys().map(|key| (key, None)).collect();

    for (key, result) in keys.iter().zip(results) {
        let key = key.as_deref().ok_or(r#"a result has no "key"; add the key of its turn to each result"#)?;
        let place = by_key.get_mut(key).ok_or_else(|| format!("no message of the batch has the key '{key:.64}'"))?;

        if place.replace(result).is_some() {
            return Err(format!("the key '{key:.64}' has more than one result"));
        }
    }

    let take = |key| by_key.remove(key).flatten().ok_or_else(|| format!("the key '{key:.64}' has no result"));
    item_keys().map(take).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};
    use serde_json::{Value, json};

    use super::*;

    fn decode(body: &str, keys: &[impl AsRef<str>]) -> Result<Vec<Bytes>, String> {
        let item = |key: &str| BatchItem {
            sequence: 1,
            key: Some(key.into()),
            json: Bytes::new(),
            grant: None,
            needs_own_request: false,
        };

        decode_batch(&body.to_owned().into(), &Vec::from_iter(keys.iter().map(|key| item(key.as_ref()))))
    }

    #[test]
    fn the_result_of_a_single_message_needs_no_key() {
        for result in [r#"{"key":null}"#, r#"{"state":1}"#, "null"] {
            assert_eq!(decode(&format!("[{result}]"), &["a"]).unwrap(), [result]);
        }
    }

    #[test]
    fn a_batch_fails_unless_each_key_has_exactly_one_result() {
        for (body, cause) in [
            (r#"[{"key":"b"}]"#, "the key 'a' has no result"),
            (r#"[{"key":"a"},{"key":"a"}]"#, "the key 'a' has more than one result"),
            (r#"[{"key":"a"},{"key":"c"}]"#, "no message of the batch has the key 'c'"),
            (r#"[{"key":"b"},{}]"#, r#"has no "key""#),
            (r#"[{"key":"b"},null]"#, r#"has no "key""#),
            (r#"[{"key":2},{"key":1}]"#, "expected a string"),
            (r#"[{"state":1},{"state":2}]"#, r#"has no "key""#),
            ("[{}]", r#"has no "key""#),
            ("[]", "the key 'a' has no result"),
            (r#"[{},{"state":NaN}]"#, "NaN at line 1 column 14"),
        ] {
            let error = decode(body, &["a", "b"]).unwrap_err();
            assert!(error.contains(cause), "{body}: {error}");
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn keyed_results_reach_their_messages_in_any_order(
            keys in proptest::collection::btree_set(".{1,8}", 1..20).prop_map(Vec::from_iter).prop_shuffle(),
        ) {
            let mut sorted = keys.clone();
            sorted.sort();

            let body = Value::from_iter(sorted.iter().map(|key| json!({ "state": { "key": "other" }, "key": key })));
            let results = decode(&body.to_string(), &keys).unwrap();

            for (key, result) in keys.iter().zip(results) {
                prop_assert_eq!(&serde_json::from_slice::<Value>(&result).unwrap()["key"], key);
            }
        }
    }
}
