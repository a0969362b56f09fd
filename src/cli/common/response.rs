//! Reads the fields of a node's response as raw JSON text.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::exit::Failure;

pub(in crate::cli) fn field<'a>(answer: &'a RawValue, name: &str) -> Result<Option<&'a RawValue>, Failure> {
    let fields: std::collections::HashMap<std::borrow::Cow<'a, str>, &'a RawValue> = serde_json::from_str(answer.get())
        .map_err(|error| Failure::internal("the response is not a JSON object", error))?;
    Ok(fields.get(name).copied())
}

pub(in crate::cli) fn is(answer: &RawValue, name: &str, text: &str) -> Result<bool, Failure> {
    Ok(field(answer, name)?.is_some_and(|value| value.get() == text))
}

/// Formats a JSON value for display, with strings unquoted.
pub(in crate::cli) fn shown(value: &RawValue) -> String {
    serde_json::from_str::<String>(value.get()).unwrap_or_else(|_| value.get().to_owned())
}

/// Decodes a base64 value. Values that are neither JSON nor text are sent as base64.
pub(in crate::cli) fn decoded(value: &RawValue) -> Result<Vec<u8>, Failure> {
    let bytes = BASE64_STANDARD.decode(shown(value));
    bytes.map_err(|error| Failure::internal("the response contains invalid base64", error))
}

/// Deserialises a field that may be null, or absent from an older node's response.
pub(in crate::cli) fn optional_field<T: DeserializeOwned>(answer: &RawValue, name: &str) -> Result<Option<T>, Failure> {
    let value = field(answer, name)?.map_or("null", RawValue::get);
    serde_json::from_str(value).map_err(|error| Failure::internal("unexpected response format", error))
}
