//! Reads users' JSON without changing it.
//!
//! serde_json reserves the key `$serde_json::private::RawValue` once any crate enables its feature `raw_value`, as axum
//! does. `RawValue` then rejects an object that starts with this key, and `Value` replaces the object. Neither may parse
//! users' data. Here it is an ordinary key.

mod deserializer;
mod scanner;
mod text;
mod tree;

pub(crate) use deserializer::parse_json;
pub(crate) use scanner::{Scanner, has_escape};
#[cfg(feature = "cli")]
pub(crate) use text::append_json_field;
pub(crate) use text::{JsonText, json_field, strip_bom};
#[cfg(test)]
pub(crate) use tree::json_nested_in_strings;
#[cfg(feature = "http")]
pub(crate) use tree::parse_json_object;
pub(crate) use tree::parse_json_value;
