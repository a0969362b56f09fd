//! Deserialises types that have [`JsonText`](super::JsonText) fields.
//!
//! The scanner walks through the structs, maps and lists of the type. serde_json decodes every other value.

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::de::StrRead;
use serde_json::{Error, Result};

use super::scanner::Scanner;
use super::text::JSON_TEXT;

/// Like `serde_json::from_slice`. `T` must not be recursive, because the depth has no limit, and the keys of its maps
/// must be strings.
pub(crate) fn parse_json<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T> {
    let mut scanner = Scanner::new(text);
    let value = T::deserialize(&mut scanner).map_err(|error| scanner.locate(&error))?;

    scanner.end()?;
    Ok(value)
}

/// Consumes the next value, and returns serde_json's deserialiser for it.
fn delegate<'de>(scanner: &mut Scanner<'de>) -> Result<serde_json::Deserializer<StrRead<'de>>> {
    scanner.value().map(serde_json::Deserializer::from_str)
}

macro_rules! delegate_methods {
    ($($method:ident($($parameter:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($parameter: $type,)* visitor: V) -> Result<V::Value> {
            delegate(self)?.$method($($parameter,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Scanner<'de> {
    type Error = Error;

    delegate_methods! {
        deserialize_any() deserialize_bool() deserialize_char() deserialize_bytes() deserialize_byte_buf()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_unit()
        deserialize_unit_struct(name: &'static str)
        deserialize_tuple(length: usize)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.plain_string() {
            Some(quoted) => visitor.visit_borrowed_str(self.text_at(quoted.start + 1..quoted.end - 1)?),
            None => delegate(self)?.deserialize_str(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.peek() != Some(b'n') {
            return visitor.visit_some(self);
        }

        self.skip_value()?;
        visitor.visit_none()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        if name == JSON_TEXT { visitor.visit_borrowed_str(self.value()?) } else { visitor.visit_newtype_struct(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if !self.consume(b'[') {
            return delegate(self)?.deserialize_seq(visitor);
        }

        let list = visitor.visit_seq(Items { scanner: self, is_first: true })?;
        self.expect(b']')?;
        Ok(list)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if !self.consume(b'{') {
            return delegate(self)?.deserialize_map(visitor);
        }

        let map = visitor.visit_map(Items { scanner: self, is_first: true })?;
        self.expect(b'}')?;
        Ok(map)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        if self.peek() == Some(b'[') { self.deserialize_seq(visitor) } else { self.deserialize_map(visitor) }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.skip_value()?;
        visitor.visit_unit()
    }
}

/// The elements of an array or the fields of an object, after its opening bracket.
struct Items<'s, 'de> {
    scanner: &'s mut Scanner<'de>,
    is_first: bool,
}

impl Items<'_, '_> {
    /// Moves to the next item, if there is one.
    fn advance(&mut self, closing_bracket: u8) -> bool {
        if std::mem::take(&mut self.is_first) {
            self.scanner.peek() != Some(closing_bracket)
        } else {
            self.scanner.consume(b',')
        }
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if !self.advance(b']') {
            return Ok(None);
        }

        seed.deserialize(&mut *self.scanner).map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        if !self.advance(b'}') {
            return Ok(None);
        }

        if self.scanner.peek() != Some(b'"') {
            return Err(self.scanner.syntax_error());
        }

        seed.deserialize(&mut *self.scanner).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        self.scanner.expect(b':')?;
        seed.deserialize(&mut *self.scanner)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::JsonText;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Record {
        name: String,
        size: Option<f64>,
        pairs: Vec<(u8, bool)>,
        parts: BTreeMap<String, Option<Part>>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Part {
        id: u32,
    }

    #[test]
    fn the_result_is_that_of_serde_json_after_any_change_of_one_byte() {
        let body =
            r#" {"name":"é\n", "size" : -1.5,"pairs":[[1,true]],"parts":{"a":null,"\"":{"id":7,"x":[{}]},"b":[8]}} "#;
        assert_eq!(parse_json::<Record>(body.as_bytes()).unwrap().parts.len(), 3);

        for position in 0..body.len() {
            let (before, after) = body.as_bytes().split_at(position);
            let replaced = (0..=u8::MAX).map(|byte| [before, &[byte], &after[1..]].concat());
            let inserted = b",:\"\\{}[] 0".iter().map(|byte| [before, &[*byte], after].concat());

            for changed in replaced.chain(inserted).chain([before.to_vec(), [before, &after[1..]].concat()]) {
                let expected = serde_json::from_slice::<Record>(&changed).ok();
                assert_eq!(parse_json(&changed).ok(), expected, "{}", changed.escape_ascii());
            }
        }
    }

    #[test]
    fn an_error_has_the_message_and_the_place_that_serde_json_gives_it() {
        for body in ["{\"name\":\"a\",\n \"size\":true}", r#"{"nam":1}"#, r#"{"name":7}"#, r#"{"pairs":[[1,true],]}"#] {
            let error = parse_json::<Record>(body.as_bytes()).unwrap_err();
            let expected = serde_json::from_str::<Record>(body).unwrap_err();

            assert_eq!((error.classify(), error.line()), (expected.classify(), expected.line()), "{body}");
            assert_eq!(error.column(), expected.column(), "{body}");
            assert!(!error.is_data() || error.to_string() == expected.to_string(), "{error}");
        }
    }

    #[test]
    fn a_field_keeps_its_text_whatever_its_keys() {
        let text = r#"{"$serde_json::private::RawValue": "1", "n": 1.10}"#;
        let body = format!(r#"{{"a": [ {text} , null]}}"#);
        let fields: BTreeMap<String, Vec<Option<JsonText<'_>>>> = parse_json(body.as_bytes()).unwrap();

        assert_eq!(Vec::from_iter(fields["a"].iter().map(|json| json.map(JsonText::as_str))), [Some(text), None]);
    }
}
