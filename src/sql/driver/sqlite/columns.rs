//! Converts the columns of a row to values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rusqlite::Row;
use rusqlite::types::ValueRef;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::service::BoxError;
use crate::sql::model::ColumnValue;

pub(super) fn is_json_type(declared: Option<&str>) -> bool {
    declared.is_some_and(|declared| declared.to_ascii_uppercase().contains("JSON"))
}

/// Whether a column is declared as JSON. Takes a row, because a cached statement sees the current schema only once it
/// has run.
pub(super) fn is_json_column(row: &Row<'_>, column: usize) -> bool {
    row.as_ref().columns().nth(column).is_some_and(|column| is_json_type(column.decl_type()))
}

/// Converts a single column to a value.
pub(super) fn column_value(value: ValueRef<'_>, is_json: bool) -> Result<ColumnValue, BoxError> {
    Ok(match value {
        ValueRef::Blob(bytes) if !(is_json && is_long_number(bytes)) => ColumnValue::Bytes(bytes.to_vec()),
        ValueRef::Text(text) if !is_json => ColumnValue::Text(std::str::from_utf8(text)?.to_owned()),
        value => ColumnValue::Json(to_json(value, is_json)?),
    })
}

/// Builds a JSON object of the columns in order, except the first, which the query adds to return the stored key.
pub(super) fn row_as_object(row: &Row<'_>) -> Result<ColumnValue, BoxError> {
    let names: Vec<String> = row.as_ref().column_names().map(str::to_owned).collect();
    let field = |(column, name): (usize, &String)| {
        Ok::<_, BoxError>(format!(
            "{}:{}",
            serde_json::to_string(name)?,
            to_json(row.get_ref(column)?, is_json_column(row, column))?
        ))
    };

    let fields: Result<Vec<String>, _> = names.iter().enumerate().skip(1).map(field).collect();
    Ok(ColumnValue::Json(format!("{{{}}}", fields?.join(","))))
}

/// Converts a value to JSON text. Valid JSON is kept verbatim, because parsing could lose numeric precision.
fn to_json(value: ValueRef<'_>, is_json: bool) -> Result<String, BoxError> {
    let text = match value {
        ValueRef::Text(text) if is_json && serde_json::from_slice::<IgnoredAny>(text).is_ok() => {
            return Ok(std::str::from_utf8(text)?.to_owned());
        }
        ValueRef::Blob(bytes) if is_json && is_long_number(bytes) => return Ok(std::str::from_utf8(bytes)?.to_owned()),
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) => number.into(),
        // Text that is not JSON becomes a JSON string.
        ValueRef::Text(text) => std::str::from_utf8(text)?.into(),
        ValueRef::Blob(bytes) => STANDARD.encode(bytes).into(),
    };

    Ok(text.to_string())
}

/// Whether the text is a JSON number that neither an integer nor a floating-point number holds.
pub(super) fn is_long_number(text: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(text.trim_ascii()) else { return false };

    let is_number =
        text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) && serde_json::from_str::<IgnoredAny>(text).is_ok();
    let significant_digits = |number: &str| {
        let mantissa = number.chars().take_while(|c| !matches!(c, 'e' | 'E'));
        mantissa.filter(char::is_ascii_digit).collect::<String>().trim_matches('0').to_owned()
    };

    let is_exact = |real: f64| significant_digits(&format!("{real:e}")) == significant_digits(text);
    is_number && text.parse::<i64>().is_err() && !text.parse().is_ok_and(is_exact)
}
