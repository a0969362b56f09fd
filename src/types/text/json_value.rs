//! Parses JSON from callers, workers and servers into a `Value`.
//!
//! `Value`'s own deserialiser treats the key `$serde_json::private::RawValue` as an instruction to parse that key's
//! string, with a new depth limit each time. Nested strings can thus overflow the stack, which aborts the process. Here
//! it is an ordinary key, so the parser's limit of 128 levels holds.

use std::fmt;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

pub(crate) fn parse_json_value(text: &[u8]) -> Result<Value, serde_json::Error> {
    serde_json::from_slice(text).map(|Literal(value)| value)
}

/// Like `parse_json_value`, but any other type than an object is an error.
#[cfg(feature = "http")]
pub(crate) fn parse_json_object(text: &[u8]) -> Result<Map<String, Value>, serde_json::Error> {
    let fields: std::collections::BTreeMap<String, Literal> = serde_json::from_slice(text)?;

    Ok(fields.into_iter().map(|(name, Literal(value))| (name, value)).collect())
}

/// Like `parse_json_value`, for a field with `#[serde(deserialize_with)]`.
pub(crate) fn deserialize_json_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
    deserializer.deserialize_any(LiteralVisitor)
}

struct Literal(Value);

impl<'de> Deserialize<'de> for Literal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_json_value(deserializer).map(Self)
    }
}

struct LiteralVisitor;

impl<'de> Visitor<'de> for LiteralVisitor {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Literal(item)) = access.next_element()? {
            items.push(item);
        }

        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((name, Literal(value))) = access.next_entry()? {
            fields.insert(name, value);
        }

        Ok(Value::Object(fields))
    }
}

/// JSON of less than 768 KiB that `Value`'s own deserialiser reads as 30,000 nested arrays.
#[cfg(test)]
pub(crate) fn json_nested_in_strings() -> String {
    let (open, close) = ("[".repeat(120), "]".repeat(120));

    (0..250).fold("1".to_owned(), |inner, _| {
        let escaped = inner.replace('\\', r"\u005c").replace('"', r"\u0022");

        format!(r#"{open}{{"$serde_json::private::RawValue":"{escaped}"}}{close}"#)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ordinary_json_has_the_value_that_serde_json_gives_it() {
        let text = br#"{"b": [null, true, -1, 18446744073709551615, 1.5e300, "\u00e9\n"], "a": 1, "a": {}}"#;

        assert_eq!(parse_json_value(text).unwrap(), serde_json::from_slice::<Value>(text).unwrap());
        assert!(parse_json_value(b"1 2").is_err());
    }

    #[test]
    fn the_key_that_serde_json_uses_internally_is_an_ordinary_key() {
        let expected = json!([{ "$serde_json::private::RawValue": "1" }]);

        assert_eq!(parse_json_value(br#"[{"$serde_json::private::RawValue":"1"}]"#).unwrap(), expected);
        assert_eq!(parse_json_value(br#"[{"\u0024serde_json::private::RawValue":"1"}]"#).unwrap(), expected);
    }

    #[test]
    fn no_nesting_overflows_the_stack() {
        assert!(parse_json_value(json_nested_in_strings().as_bytes()).is_ok());
        assert!(parse_json_value("[".repeat(100_000).as_bytes()).is_err());
    }
}
