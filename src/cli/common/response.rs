//! Reads the fields of a node's response as raw JSON text.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::DeserializeOwned;

use super::exit::CliError;
use crate::types::json_field;

pub(in crate::cli) fn field<'a>(response: &'a str, name: &str) -> Result<Option<&'a str>, CliError> {
    json_field(response.as_bytes(), name)
        .map_err(|error| CliError::internal("the response is not a JSON object", error))
}

/// Whether the field's raw JSON is exactly `json`, such as `true` or `"base64"` with its quotes.
pub(in crate::cli) fn field_is(response: &str, name: &str, json: &str) -> Result<bool, CliError> {
    Ok(field(response, name)? == Some(json))
}

/// Formats a JSON value for display, with strings unquoted.
pub(in crate::cli) fn display_text(value: &str) -> String {
    serde_json::from_str::<String>(value).unwrap_or_else(|_| value.to_owned())
}

/// Decodes a base64 value. Values that are neither JSON nor text are sent as base64.
pub(in crate::cli) fn decode_base64(value: &str) -> Result<Vec<u8>, CliError> {
    let bytes = BASE64_STANDARD.decode(display_text(value));
    bytes.map_err(|error| CliError::internal("the response contains invalid base64", error))
}

/// Deserialises a field that may be null or absent.
pub(in crate::cli) fn optional_field<T: DeserializeOwned>(response: &str, name: &str) -> Result<Option<T>, CliError> {
    let value = field(response, name)?.unwrap_or("null");
    serde_json::from_str(value).map_err(|error| CliError::internal("unexpected response format", error))
}
