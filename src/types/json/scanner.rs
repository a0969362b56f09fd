//! Splits JSON into the text of its values, in one pass and without copying.
//!
//! The scanner reads the punctuation of the outer objects and arrays, and strings without escapes. `serde_json`
//! validates every other value and describes syntax errors. A `serde` visitor does the same job at twice the cost,
//! which would be a third of a command in a batch.

use std::ops::Range;

use serde::de::{Error as _, IgnoredAny};
use serde_json::{Deserializer, Error, Result};

use super::text::JsonText;

/// Words of a string that are searched one by one. Vector instructions pay off only for longer strings.
const SHORT_STRING_WORDS: usize = 16;

/// A position in a JSON document. Every method skips leading whitespace, and fails on invalid JSON.
pub(crate) struct Scanner<'a> {
    body: &'a [u8],
    /// The body if all of it is UTF-8, so that its parts need no further check. Otherwise empty.
    text: &'a str,
    position: usize,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(body: &'a [u8]) -> Self {
        Self { body, text: std::str::from_utf8(body).unwrap_or_default(), position: 0 }
    }

    /// The next byte, which is not consumed.
    #[inline(always)]
    pub(crate) fn peek(&mut self) -> Option<u8> {
        loop {
            let byte = *self.body.get(self.position)?;
            if byte > b' ' || !matches!(byte, b' ' | b'\t' | b'\n' | b'\r') {
                return Some(byte);
            }

            self.position += 1;
        }
    }

    /// Reads an array. `element` must consume one value.
    pub(crate) fn array(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        self.expect(b'[')?;

        let mut has_more = self.peek() != Some(b']');
        while has_more {
            element(self)?;
            has_more = self.consume(b',');
        }

        self.expect(b']')
    }

    /// Reads an object. `field` gets each name, and must consume its value.
    #[inline(always)]
    pub(crate) fn object(&mut self, mut field: impl FnMut(&mut Self, &str) -> Result<()>) -> Result<()> {
        self.expect(b'{')?;

        let mut has_more = self.peek() != Some(b'}');
        while has_more {
            let unescaped: String;
            let name = if let Some(name) = self.common_name() {
                name
            } else if let Some(quoted) = self.plain_string() {
                self.text_at(quoted.start + 1..quoted.end - 1)?
            } else if self.peek() == Some(b'"') {
                // A name with an unpaired surrogate is no known one.
                let quoted = self.value()?;
                unescaped = serde_json::from_str(quoted).unwrap_or_else(|_| quoted.to_owned());
                unescaped.as_str()
            } else {
                return Err(self.syntax_error());
            };

            self.expect(b':')?;
            field(self, name)?;
            has_more = self.consume(b',');
        }

        self.expect(b'}')
    }

    /// Reads a value and returns its JSON text.
    #[inline(always)]
    pub(crate) fn value(&mut self) -> Result<&'a str> {
        let range = match self.plain_string() {
            Some(range) => range,
            None => self.skip_value()?,
        };

        self.text_at(range)
    }

    /// Reads a value whose strings need not be UTF-8, and returns its place.
    #[inline(never)]
    pub(crate) fn skip_value(&mut self) -> Result<Range<usize>> {
        self.peek();
        let start = self.position;
        let mut values = Deserializer::from_slice(&self.body[start..]).into_iter::<IgnoredAny>();
        let Some(Ok(_)) = values.next() else { return Err(self.syntax_error()) };

        self.position += values.byte_offset();
        Ok(start..self.position)
    }

    /// Reads a value with `read`, and returns its JSON text.
    #[cfg(feature = "cli")]
    pub(crate) fn value_with(&mut self, read: impl FnOnce(&mut Self) -> Result<()>) -> Result<&'a str> {
        self.peek();
        let start = self.position;
        read(self)?;

        self.text_at(start..self.position)
    }

    /// Checks that nothing follows.
    pub(crate) fn end(&mut self) -> Result<()> {
        self.peek().map_or(Ok(()), |_| Err(self.syntax_error()))
    }

    #[inline(always)]
    pub(super) fn consume(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.position += usize::from(is_next);
        is_next
    }

    #[inline(always)]
    pub(super) fn expect(&mut self, byte: u8) -> Result<()> {
        if self.consume(byte) { Ok(()) } else { Err(self.syntax_error()) }
    }

    /// Reads one of the names that most requests have, without searching for its end.
    #[inline(always)]
    fn common_name(&mut self) -> Option<&'static str> {
        self.peek()?;

        let name = match &self.body[self.position..] {
            rest if rest.starts_with(br#""key""#) => "key",
            rest if rest.starts_with(br#""command""#) => "command",
            rest if rest.starts_with(br#""value""#) => "value",
            _ => return None,
        };

        self.position += name.len() + 2;
        Some(name)
    }

    /// If the next value is a string without escapes, reads it and returns its place, including the quotes.
    #[inline(always)]
    pub(super) fn plain_string(&mut self) -> Option<Range<usize>> {
        self.peek().filter(|byte| *byte == b'"')?;
        let start = self.position;
        let last = start + 1 + plain_len(&self.body[start + 1..]);

        self.body.get(last).filter(|byte| **byte == b'"')?;
        self.position = last + 1;
        Some(start..self.position)
    }

    #[inline(always)]
    pub(super) fn text_at(&self, range: Range<usize>) -> Result<&'a str> {
        match self.text.get(range.clone()) {
            Some(text) => Ok(text),
            None => std::str::from_utf8(&self.body[range]).map_err(|_| self.syntax_error()),
        }
    }

    #[cold]
    pub(super) fn syntax_error(&self) -> Error {
        let error = JsonText::parse(self.body).err();
        error.unwrap_or_else(|| Error::custom(format_args!("unexpected value at byte {}", self.position + 1)))
    }

    /// Gives an error about the last value its place in the whole body. A syntax error anywhere takes precedence.
    #[cold]
    pub(super) fn locate(&self, error: &Error) -> Error {
        if let Err(syntax_error) = JsonText::parse(self.body) {
            return syntax_error;
        }

        let read = &self.body[..self.position];
        let line = 1 + memchr::memchr_iter(b'\n', read).count();
        let column = read.iter().rev().take_while(|byte| **byte != b'\n').count();

        let message = error.to_string();
        let place_in_value = format!(" at line {} column {}", error.line(), error.column());
        let reason = message.trim_suffix(place_in_value.as_str());

        // serde_json takes the place from the end of the message.
        Error::custom(format_args!("{reason} at line {line} column {column}"))
    }
}

/// Whether the text between the quotes of a valid JSON string has an escape.
#[inline(always)]
pub(crate) fn has_escape(text: &str) -> bool {
    let Some(last_word) = text.as_bytes().last_chunk() else { return text.bytes().any(|byte| byte == b'\\') };

    // The last word may overlap the others.
    let (words, _) = text.as_bytes().as_chunks();
    let is_special = |word: &[u8; 8]| special_bytes(u64::from_le_bytes(*word)) != 0;
    is_special(last_word) || words.iter().any(is_special)
}

/// The number of bytes before the first quote, backslash or control character.
#[inline(always)]
fn plain_len(bytes: &[u8]) -> usize {
    // Most names end within one word.
    let Some(word) = bytes.first_chunk().map(|word| u64::from_le_bytes(*word)) else { return long_plain_len(bytes) };
    match special_bytes(word) {
        0 => 8 + long_plain_len(&bytes[8..]),
        found => found.trailing_zeros() as usize / 8,
    }
}

/// Sets the high bit of the first byte that ends a plain string, and perhaps of later ones.
#[inline(always)]
fn special_bytes(word: u64) -> u64 {
    let repeated = |byte: u8| u64::from_le_bytes([byte; 8]);

    // A subtraction sets the high bit of each ASCII byte that is too small, and its borrow affects only later bytes.
    // Flipping one bit puts the quote next to the control characters.
    let is_quote_or_control = (word ^ repeated(2)).wrapping_sub(repeated((b'"' ^ 2) + 1));
    let is_backslash = (word ^ repeated(b'\\')).wrapping_sub(repeated(1));
    (is_quote_or_control | is_backslash) & !word & repeated(0x80)
}

#[inline(never)]
fn long_plain_len(bytes: &[u8]) -> usize {
    let (words, _) = bytes.as_chunks::<8>();
    let words = &words[..words.len().min(SHORT_STRING_WORDS)];

    for (index, word) in words.iter().enumerate() {
        let found = special_bytes(u64::from_le_bytes(*word));
        if found != 0 {
            return 8 * index + found.trailing_zeros() as usize / 8;
        }
    }

    let searched = 8 * words.len();
    let rest = &bytes[searched..];
    searched + if rest.len() < 8 { bytewise_plain_len(rest) } else { vectorised_plain_len(rest) }
}

#[inline(never)]
fn vectorised_plain_len(bytes: &[u8]) -> usize {
    let end = memchr::memchr2(b'"', b'\\', bytes).unwrap_or(bytes.len());

    // The compiler vectorises this loop because it has no early exit.
    let smallest = bytes[..end].iter().copied().fold(u8::MAX, u8::min);
    if smallest < b' ' { bytewise_plain_len(bytes) } else { end }
}

fn bytewise_plain_len(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | ..b' ')).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::Value;

    use super::*;

    type Objects = Vec<BTreeMap<String, Value>>;

    fn scan(body: &[u8]) -> Result<Objects> {
        let mut scanner = Scanner::new(body);
        let mut objects = Vec::new();
        scanner.array(|scanner| {
            let mut fields = BTreeMap::new();
            scanner.object(|scanner, name| {
                let text = scanner.value()?;
                assert_eq!(text, text.trim());

                // A number may be valid JSON, and too large for a `Value`.
                JsonText::parse(text.as_bytes()).unwrap();
                fields.insert(name.to_owned(), serde_json::from_str(text)?);
                Ok(())
            })?;
            objects.push(fields);

            Ok(())
        })?;

        scanner.end().map(|()| objects)
    }

    #[test]
    fn the_scanner_agrees_with_serde_json_after_any_change_of_one_byte() {
        let body = r#" [{"k\n":"é, and more than two words", "n" : -1.5e3,"o":{"a":[null]}},{},{"":"\"","z":"y"}] "#;
        let body = body.replace(r#""z""#, r#""key":1, "command":2,"value""#);
        assert_eq!(scan(body.as_bytes()).unwrap().len(), 3);

        for position in 0..body.len() {
            let (before, after) = body.as_bytes().split_at(position);
            let replaced = (0..=u8::MAX).map(|byte| [before, &[byte], &after[1..]].concat());
            let inserted = b",:\"\\{}[] 0".iter().map(|byte| [before, &[*byte], after].concat());

            for changed in replaced.chain(inserted).chain([before.to_vec(), [before, &after[1..]].concat()]) {
                assert_eq!(scan(&changed).ok(), serde_json::from_slice(&changed).ok(), "{}", changed.escape_ascii());
            }
        }
    }

    #[test]
    fn a_special_byte_is_found_at_any_position_of_a_string_of_any_length() {
        for length in 0..200 {
            let plain = "a".repeat(length);
            assert_eq!(plain_len(plain.as_bytes()), length);
            assert!(!has_escape(&plain));

            for position in 0..=length {
                let with = |special: &str| [&plain[..position], special, &plain[position..]].concat();
                assert!(has_escape(&with("\\n")));

                for special in ["\"", "\\", "\x1f"] {
                    assert_eq!(plain_len(with(special).as_bytes()), position);
                }
            }
        }
    }

    #[test]
    fn an_error_gives_its_reason_and_its_place_in_the_whole_body() {
        for (body, expected) in [
            (r#"[{"a":1,}]"#, "key must be a string at line 1 column 9"),
            ("[{\"a\":1},\n{\"b\":[1 2]}]", "expected `,` or `]` at line 2 column 9"),
            ("[7]", "unexpected value at byte 2"),
        ] {
            assert_eq!(scan(body.as_bytes()).unwrap_err().to_string(), expected);
        }
    }
}
