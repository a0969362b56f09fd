//! Finds filters in the body of an invalidation, whose entries only the URL selects.
//!
//! Ignoring such a filter would remove more entries than were meant. A body must therefore be empty or JSON, whatever
//! its content type. JSON without a filter is ignored, because clients send notes such as `{"reason":"deploy"}`.
//!
//! A field is a filter if its name is one (`is_filter`) and its value has an effect (`restricts`).

use serde_json::Value;

use super::ApiError;
use super::parameters::parameter;
use crate::types::{describe_json_error, nearest_name, parse_json_value};

/// These also count if they are misspelt.
const OPTIONS: [&str; 10] =
    ["prefix", "prefixes", "key_prefix", "starts_with", "pattern", "tag", "tag_name", "cache_tag", "limit", "dry_run"];
/// One edit would turn these into unrelated words, such as `batch`.
const SYNONYMS: [&str; 15] = [
    "key", "keys", "match", "glob", "regex", "filter", "filters", "where", "query", "selector", "only", "include",
    "exclude", "except", "keep",
];

/// Rejects a body that is not JSON, or has a filter that is not empty and does not repeat the `query`.
pub(in crate::http) fn reject_filter_in_body(query: &str, body: &[u8]) -> Result<(), ApiError> {
    if body.trim_ascii().is_empty() {
        return Ok(());
    }

    let json = parse_json_value(body).map_err(|error| {
        let cause = describe_json_error(body, &error);
        rejection(&format!("the body is not JSON ({cause})"))
    })?;

    let filter = match json {
        // It may be a key, or JSON that was encoded twice.
        Value::String(text) if !text.is_empty() => return Err(rejection("a string as the body is not supported")),
        Value::Array(items) if items.iter().any(Value::is_string) => Some("keys".to_owned()),
        json => filter_in_json(query, &json),
    };

    filter.map_or(Ok(()), |name| Err(rejection(&format!("{name:?} in the body is not supported"))))
}

fn rejection(problem: &str) -> ApiError {
    ApiError::bad_request(format!(
        "invalidate: {problem}; select entries with \"prefix\" or \"tag\" in the URL. A request without a body \
         deletes all of them, and GET /v1/count only counts them"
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
