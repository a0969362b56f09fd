//! Builds a `Value` in which every key is an ordinary key, for code that compares or searches users' JSON.

use serde::de::Error as _;
use serde_json::{Error, Map, Result, Value};

use super::scanner::Scanner;

/// The limit of serde_json. It bounds the recursion here, and wherever the value is used or dropped.
const DEPTH_MAX: usize = 127;

pub(crate) fn parse_json_value(text: &[u8]) -> Result<Value> {
    let mut scanner = Scanner::new(text);
    let value = read_value(&mut scanner, 0)?;

    scanner.end()?;
    Ok(value)
}

/// Like `parse_json_value`, but any other type than an object is an error.
#[cfg(feature = "http")]
pub(crate) fn parse_json_object(text: &[u8]) -> Result<Map<String, Value>> {
    let fields: std::collections::BTreeMap<String, super::JsonText<'_>> = super::parse_json(text)?;

    fields.into_iter().map(|(name, json)| Ok((name, parse_json_value(json.as_str().as_bytes())?))).collect()
}

fn read_value(scanner: &mut Scanner<'_>, depth: usize) -> Result<Value> {
    match scanner.peek() {
        Some(b'{' | b'[') if depth == DEPTH_MAX => {
            Err(scanner.locate(&Error::custom(format_args!("nested more than {DEPTH_MAX} levels deep"))))
        }
        Some(b'{') => {
            let mut fields = Map::new();
            scanner.object(|scanner, name| {
                fields.insert(name.to_owned(), read_value(scanner, depth + 1)?);
                Ok(())
            })?;

            Ok(Value::Object(fields))
        }
        Some(b'[') => {
            let mut items = Vec::new();
            scanner.array(|scanner| {
                items.push(read_value(scanner, depth + 1)?);
                Ok(())
            })?;

            Ok(Value::Array(items))
        }
        _ => serde_json::from_str(scanner.value()?).map_err(|error| scanner.locate(&error)),
    }
}

/// JSON of less than 768 KiB that would be 30,000 nested arrays if the strings under serde_json's key were parsed.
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
    fn json_that_is_nested_in_strings_stays_a_string() {
        let text = json_nested_in_strings();
        let value = parse_json_value(text.as_bytes()).unwrap();
        let innermost = (0..120).fold(&value, |array, _| &array[0]);

        assert!(innermost["$serde_json::private::RawValue"].is_string());
        // Some responses of peers are parsed by serde_json itself.
        assert!(serde_json::from_str::<Value>(&text).ok().is_none_or(|parsed| parsed == value));
    }

    #[test]
    fn nesting_has_the_limit_of_serde_json() {
        for (depth, is_valid) in [(DEPTH_MAX, true), (DEPTH_MAX + 1, false), (100_000, false)] {
            let text = "[".repeat(depth) + &"]".repeat(depth);

            assert_eq!(parse_json_value(text.as_bytes()).is_ok(), is_valid, "{depth}");
            assert_eq!(serde_json::from_str::<Value>(&text).is_ok(), is_valid, "{depth}");
        }
    }
}
