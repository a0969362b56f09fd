//! Finds filters in the body of an invalidation, whose entries only the URL selects.
//!
//! Ignoring such a filter would remove more entries than were meant. Other bodies stay ignored, because clients send
//! notes such as `{"reason":"deploy"}`.
//!
//! The content type is not consulted. The first row that fits decides how a body is read:
//!
//! | Body | Fields |
//! |---|---|
//! | JSON array with a string | one list of keys |
//! | JSON string | those of its text, by the last two rows |
//! | other JSON | the members of its objects, at any depth |
//! | text that starts with `--` | the parts of a multipart form |
//! | other text, split at `&` and line ends | `name=value`; or else each `name:`, or a name alone |
//!
//! A field is a filter if its name is one (`is_filter`) and its value, where known, has an effect (`restricts`).

use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::ApiError;
use super::parameters::parameter;
use crate::types::{nearest_name, parse_json_value};

/// These also count if they are misspelt.
const OPTIONS: [&str; 10] =
    ["prefix", "prefixes", "key_prefix", "starts_with", "pattern", "tag", "tag_name", "cache_tag", "limit", "dry_run"];
/// One edit would turn these into unrelated words, such as `batch`.
const SYNONYMS: [&str; 15] = [
    "key", "keys", "match", "glob", "regex", "filter", "filters", "where", "query", "selector", "only", "include",
    "exclude", "except", "keep",
];

/// Rejects a body with a filter, unless the filter is empty or repeats the `query`.
pub(in crate::http) fn reject_filter_in_body(query: &str, body: &[u8]) -> Result<(), ApiError> {
    // JavaScript sends this for an object that was not converted to JSON, whatever its fields.
    if body == b"[object Object]" {
        return Err(unsupported("[object Object]"));
    }

    let filter = match parse_json_value(body) {
        Ok(Value::Array(items)) if items.iter().any(Value::is_string) => Some("keys".to_owned()),
        Ok(Value::String(text)) => filter_in_text(query, &text),
        Ok(json) => filter_in_json(query, &json),
        // Without its zero bytes, UTF-16 has the same names.
        Err(_) => filter_in_text(query, &String::from_utf8_lossy(body).replace('\0', "")),
    };
    filter.map_or(Ok(()), |name| Err(unsupported(&name)))
}

fn unsupported(name: &str) -> ApiError {
    ApiError::bad_request(format!(
        "invalidate: {name:?} in the body is not supported; select entries with \"prefix\" or \"tag\" in the URL"
    ))
}

/// The JSON parser bounds the depth of the recursion.
fn filter_in_json(query: &str, json: &Value) -> Option<String> {
    match json {
        Value::Array(items) => items.iter().find_map(|item| filter_in_json(query, item)),
        Value::Object(fields) => fields.iter().find_map(|(name, value)| {
            if is_filter(name) && restricts(query, name, value) {
                return Some(name.clone());
            }

            filter_in_json(query, value)
        }),
        _ => None,
    }
}

fn filter_in_text(query: &str, text: &str) -> Option<String> {
    if text.starts_with("--") {
        let mut parts = text.split("; name=").skip(1);
        return parts.find_map(|part| filter_in_part(query, part));
    }

    let mut fields = text.lines().flat_map(|line| line.split('&'));
    fields.find_map(|field| match field.split_once('=') {
        Some((encoded_name, _value)) => filter_in_pair(query, encoded_name, field),
        None => filter_in_free_text(field),
    })
}

/// `part` is `name [";" parameters] *(CRLF header) CRLF CRLF value`. Only the value's first line counts.
fn filter_in_part(query: &str, part: &str) -> Option<String> {
    let (headers, content) = part.split_once("\r\n\r\n")?;
    let name = headers.split([';', '\r']).next()?;
    let value = content.lines().next()?;

    filter_in_field(query, name, value)
}

/// `pair` is a URL-encoded `name=value`. If it cannot be decoded, all of it counts as the value.
fn filter_in_pair(query: &str, encoded_name: &str, pair: &str) -> Option<String> {
    let name = percent_decode_str(encoded_name).decode_utf8_lossy();
    let value = parameter(pair, &name).ok().flatten();

    filter_in_field(query, &name, value.as_deref().unwrap_or(pair))
}

/// In text such as malformed JSON, a name is the last word before a colon, or the whole text.
fn filter_in_free_text(text: &str) -> Option<String> {
    if text.is_empty() {
        return None;
    }

    let before_colons = text.rsplit(':').skip(1);
    let labels = before_colons.filter_map(|before| words(before).last());

    labels.chain([text]).find(|name| is_filter(name)).map(str::to_owned)
}

/// The name may be quoted or nested, as in `params[tags][]`.
fn filter_in_field(query: &str, name: &str, value: &str) -> Option<String> {
    let filter = words(name).find(|word| is_filter(word))?;

    restricts(query, filter, &value.into()).then(|| filter.to_owned())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |character: char| !character.is_ascii_alphabetic() && !"_-".contains(character);

    text.split(is_separator).filter(|word| !word.is_empty())
}

fn is_filter(name: &str) -> bool {
    SYNONYMS.iter().any(|synonym| synonym.eq_ignore_ascii_case(name)) || nearest_name(name, OPTIONS).is_some()
}

fn restricts(query: &str, name: &str, value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_set) => *is_set,
        Value::Number(_) => true,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::String(text) => {
            let is_off = nearest_name(name, ["dry_run"]).is_some() && text.eq_ignore_ascii_case("false");
            let repeats_url = parameter(query, name).is_ok_and(|in_url| in_url.as_ref() == Some(text));

            !(text.is_empty() || is_off || repeats_url)
        }
    }
}
