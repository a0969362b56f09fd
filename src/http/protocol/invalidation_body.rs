//! Finds filters in the body of an invalidation, whose entries only the URL selects.
//!
//! Ignoring such a filter would remove more entries than were meant. Other bodies stay ignored, because clients send
//! notes such as `{"reason":"deploy"}`.

use serde_json::Value;

use super::ApiError;
use super::parameters::{parameter, parameter_names};
use crate::types::nearest_name;

/// These also count if they are misspelt.
const OPTIONS: [&str; 6] = ["prefix", "prefixes", "pattern", "tag", "limit", "dry_run"];
/// One edit would turn these into unrelated words, such as `batch`.
const SYNONYMS: [&str; 16] = [
    "key",
    "keys",
    "key_prefix",
    "match",
    "glob",
    "regex",
    "filter",
    "filters",
    "where",
    "query",
    "selector",
    "only",
    "include",
    "exclude",
    "except",
    "keep",
];

/// Rejects a body with a filter, unless the filter is empty or repeats the `query`.
pub(in crate::http) fn reject_filter_in_body(query: &str, body: &[u8]) -> Result<(), ApiError> {
    let filter = match serde_json::from_slice(body) {
        Ok(Value::Array(items)) if items.iter().any(Value::is_string) => Some("keys".to_owned()),
        Ok(Value::String(text)) => filter_in_text(query, &text),
        Ok(json) => filter_in_json(query, &json),
        // Without its zero bytes, UTF-16 has the same names.
        Err(_) => filter_in_text(query, &String::from_utf8_lossy(body).replace('\0', "")),
    };
    let Some(name) = filter else { return Ok(()) };

    Err(ApiError::bad_request(format!(
        "invalidate: {name:?} in the body is not supported; select entries with \"prefix\" or \"tag\" in the URL"
    )))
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

/// Reads a form by its fields. In any other format, such as multipart or malformed JSON, each word may be a name.
fn filter_in_text(query: &str, text: &str) -> Option<String> {
    let is_in_word = |character: char| character.is_ascii_alphabetic() || "_-".contains(character);

    text.lines().flat_map(|line| line.split('&')).find_map(|field| {
        let name = parameter_names(field).next()?;
        let is_form_field = name.len() < field.len() && name.chars().all(is_in_word);

        if is_form_field && let Ok(Some(value)) = parameter(field, name) {
            return (is_filter(name) && restricts(query, name, &value.into())).then(|| name.to_owned());
        }

        field.split(|character| !is_in_word(character)).find(|word| is_filter(word)).map(str::to_owned)
    })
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
