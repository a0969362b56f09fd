//! JSON merge patch (RFC 7396) and append. Both work on the JSON text, so numbers keep their digits and fields their
//! order.

use std::collections::HashMap;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::limits::bad_request;
use crate::service::ServiceError;
use crate::types::{JsonText, parse_json};

/// Maximum nesting of a patch. It bounds the recursion and the work, because the text of a nested object is parsed
/// again at each level above it.
const DEPTH_MAX: usize = 64;

/// Rejects a patch that is not an object. By the RFC it would replace the whole entry, which is usually a mistake.
pub(crate) fn ensure_object(patch: &[u8]) -> Result<(), ServiceError> {
    if patch.trim_ascii_start().starts_with(b"{") {
        return Ok(());
    }

    Err(bad_request("merge: the value must be a JSON object; use \"set\" to replace the entry"))
}

/// Applies `patch` to `target`. Both must be JSON.
pub(in crate::cache) fn merge_patch(target: Option<&[u8]>, patch: &[u8]) -> Result<Vec<u8>, ServiceError> {
    let parse = |text| JsonText::parse(text).map_err(|error| bad_request(format!("merge: {error}")));
    let mut out = String::new();
    merge(target.map(parse).transpose()?, parse(patch)?, DEPTH_MAX, &mut out)?;

    Ok(out.into_bytes())
}

/// Appends the result of patching `target` to `out`, descending at most `depth_left` levels.
fn merge(
    target: Option<JsonText<'_>>,
    patch: JsonText<'_>,
    depth_left: usize,
    out: &mut String,
) -> Result<(), ServiceError> {
    let Some(OrderedFields(changes)) = parse_object(patch)? else {
        out.push_str(patch.as_str());
        return Ok(());
    };

    let depth_left = depth_left
        .checked_sub(1)
        .ok_or_else(|| bad_request(format!("merge: the patch is nested more than {DEPTH_MAX} levels deep")))?;

    let OrderedFields(existing) = target.map(parse_object).transpose()?.flatten().unwrap_or_default();
    let patch_by_name: HashMap<&str, JsonText<'_>> =
        changes.iter().map(|(name, value)| (name.as_str(), *value)).collect();
    let target_by_name: HashMap<&str, JsonText<'_>> =
        existing.iter().map(|(name, value)| (name.as_str(), *value)).collect();
    let added = changes.iter().filter(|(name, _)| !target_by_name.contains_key(name.as_str()));

    out.push('{');
    let fields_start = out.len();
    for (name, value) in existing.iter().chain(added) {
        let change = patch_by_name.get(name.as_str());
        if change.is_some_and(|change| change.as_str() == "null") {
            continue;
        }

        if out.len() > fields_start {
            out.push(',');
        }

        // Serialising a string to memory cannot fail.
        out.push_str(&serde_json::to_string(name).unwrap_or_default());
        out.push(':');

        match change {
            Some(change) => merge(target_by_name.get(name.as_str()).copied(), *change, depth_left, out)?,
            None => out.push_str(value.as_str()),
        }
    }

    out.push('}');
    Ok(())
}

/// Concatenates two JSON strings or two JSON arrays. Returns `None` for any other pair.
pub(in crate::cache) fn concat_json(first: &[u8], second: &[u8]) -> Option<Vec<u8>> {
    let contents = |text: &'_ [u8], delimiters: [u8; 2]| {
        let text = text.trim_ascii();
        (text.len() >= 2 && text.first() == Some(&delimiters[0]) && text.last() == Some(&delimiters[1]))
            .then(|| text[1..text.len() - 1].to_vec())
    };

    for (delimiters, separator) in [(*b"\"\"", &b""[..]), (*b"[]", b",")] {
        if let (Some(first), Some(second)) = (contents(first, delimiters), contents(second, delimiters)) {
            let is_empty = |part: &[u8]| part.trim_ascii().is_empty();
            let separator = if is_empty(&first) || is_empty(&second) { b"" } else { separator };
            return Some([&delimiters[..1], &first, separator, &second, &delimiters[1..]].concat());
        }
    }

    None
}

/// An object's fields in order. For a duplicate name, the last value wins.
#[derive(Default)]
struct OrderedFields<'a>(Vec<(String, JsonText<'a>)>);

/// Returns the fields of `value`, or `None` if it is not an object.
fn parse_object(value: JsonText<'_>) -> Result<Option<OrderedFields<'_>>, ServiceError> {
    if !value.as_str().starts_with('{') {
        return Ok(None);
    }

    parse_json(value.as_str().as_bytes()).map(Some).map_err(|error| bad_request(format!("merge: {error}")))
}

impl<'de> Deserialize<'de> for OrderedFields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OrderedFieldsVisitor;
        impl<'de> Visitor<'de> for OrderedFieldsVisitor {
            type Value = OrderedFields<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OrderedFields<'de>, A::Error> {
                let mut fields = Vec::<(String, JsonText<'_>)>::new();
                let mut indexes = HashMap::new();
                while let Some((name, value)) = map.next_entry::<String, JsonText<'_>>()? {
                    match indexes.get(&name) {
                        Some(index) => fields[*index] = (name, value),
                        None => {
                            indexes.insert(name.clone(), fields.len());
                            fields.push((name, value));
                        }
                    }
                }

                Ok(OrderedFields(fields))
            }
        }

        deserializer.deserialize_map(OrderedFieldsVisitor)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn patched(target: &str, patch: &str) -> String {
        String::from_utf8(merge_patch(Some(target.as_bytes()), patch.as_bytes()).unwrap()).unwrap()
    }

    /// The cases of RFC 7396, appendix A, plus an absent target.
    #[test]
    fn merge_patch_follows_rfc_7396() {
        for (target, patch, result) in [
            (r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
            (r#"{"a":"b"}"#, r#"{"b":"c"}"#, r#"{"a":"b","b":"c"}"#),
            (r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"),
            (r#"{"a":"b","b":"c"}"#, r#"{"a":null}"#, r#"{"b":"c"}"#),
            (r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
            (r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#),
            (r#"{"a":{"b":"c"}}"#, r#"{"a":{"b":"d","c":null}}"#, r#"{"a":{"b":"d"}}"#),
            (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#),
            (r#"["a","b"]"#, r#"["c","d"]"#, r#"["c","d"]"#),
            (r#"{"a":"b"}"#, r#"["c"]"#, r#"["c"]"#),
            (r#"{"a":"foo"}"#, "null", "null"),
            (r#"{"a":"foo"}"#, r#""bar""#, r#""bar""#),
            (r#"{"e":null}"#, r#"{"a":1}"#, r#"{"e":null,"a":1}"#),
            ("[1,2]", r#"{"a":"b","c":null}"#, r#"{"a":"b"}"#),
            ("{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#),
        ] {
            assert_eq!(patched(target, patch), result, "{target} {patch}");
        }

        assert_eq!(merge_patch(None, br#"{"a":{"b":null}}"#).unwrap(), br#"{"a":{}}"#);
    }

    #[test]
    fn numbers_order_and_names_stay_as_they_were_written() {
        let target = r#"{"z":12345678901234567890.10,"a":{"x":1e2},"\"":1}"#;
        assert_eq!(
            patched(target, r#"{"a":{"y":2},"\u0022":3}"#),
            r#"{"z":12345678901234567890.10,"a":{"x":1e2,"y":2},"\"":3}"#
        );
        assert_eq!(patched(r#"{"a":1,"a":2}"#, "{}"), r#"{"a":2}"#, "the last duplicate wins");

        let deep = "{\"a\":".repeat(65) + "1" + &"}".repeat(65);
        assert!(merge_patch(None, deep.as_bytes()).unwrap_err().message.contains("64 levels deep"));
    }

    #[test]
    fn texts_and_lists_are_joined_and_nothing_else() {
        let join = |first: &str, second: &str| {
            concat_json(first.as_bytes(), second.as_bytes()).map(|bytes| String::from_utf8(bytes).unwrap())
        };

        for (first, second, joined) in [
            (r#""a\"""#, r#" "b" "#, r#""a\"b""#),
            ("[1]", "[2,3]", "[1,2,3]"),
            ("[ ]", "[2]", "[ 2]"),
            ("[1]", "[]", "[1]"),
        ] {
            assert_eq!(join(first, second).as_deref(), Some(joined));
        }

        assert_eq!((join("1", "2"), join("[1]", "\"a\""), join("{}", "{}")), (None, None, None));
    }
}
