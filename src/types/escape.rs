//! Represents any bytes as text, so that different names stay different, and their bytes can be restored.
//!
//! An *escape* is the private-use character U+10FE00 plus the value of one byte, from 0x80 to 0xFF.

use std::borrow::Cow;

const ESCAPE_BASE: u32 = 0x10_FE00;
/// The first byte of every escape in UTF-8. Ordinary text never has it.
const ESCAPE_LEAD: u8 = 0xF4;

fn escape_of(byte: u8) -> char {
    char::from_u32(ESCAPE_BASE + u32::from(byte)).unwrap_or(char::REPLACEMENT_CHARACTER)
}

/// The byte that the character stands for, if it is an escape.
fn byte_of(character: char) -> Option<u8> {
    let offset = u32::from(character).checked_sub(ESCAPE_BASE)?;

    u8::try_from(offset).ok().filter(|byte| !byte.is_ascii())
}

pub(crate) fn has_escaped_bytes(text: &str) -> bool {
    text.as_bytes().contains(&ESCAPE_LEAD) && text.chars().any(|character| byte_of(character).is_some())
}

/// Escapes the bytes that are not UTF-8, and those of any character that would be taken for an escape.
pub(crate) fn escape_bytes(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes)
        && !has_escaped_bytes(text)
    {
        return text.into();
    }

    let mut text = String::new();

    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match byte_of(character) {
                Some(_) => text.extend(character.encode_utf8(&mut [0; 4]).bytes().map(escape_of)),
                None => text.push(character),
            }
        }

        text.extend(chunk.invalid().iter().copied().map(escape_of));
    }

    text.into()
}

/// The inverse of [`escape_bytes`].
pub(crate) fn unescape_bytes(text: &str) -> Cow<'_, [u8]> {
    if !has_escaped_bytes(text) {
        return text.as_bytes().into();
    }

    let mut bytes = Vec::with_capacity(text.len());

    for character in text.chars() {
        match byte_of(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }

    bytes.into()
}

/// A cache's key or prefix, for JSON. One that is UTF-8 stays as it is, because callers use it in their requests.
pub(crate) fn key_text(key: &[u8]) -> Cow<'_, str> {
    str::from_utf8(key).map_or_else(|_| escape_bytes(key), Cow::from)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_invalid_bytes_are_escaped() {
        assert_eq!(escape_bytes(b"M\xfcller"), "M\u{10fefc}ller");
        assert_eq!(escape_bytes("Müller \u{fffd}\u{10ffff}".as_bytes()), "Müller \u{fffd}\u{10ffff}");
    }

    proptest! {
        #[test]
        fn any_bytes_are_restored(
            pieces in prop::collection::vec(
                prop_oneof![
                    any::<u8>().prop_map(|byte| vec![byte]),
                    any::<u8>().prop_map(|byte| escape_of(byte).to_string().into_bytes()),
                    any::<char>().prop_map(|character| character.to_string().into_bytes()),
                ],
                0..12,
            )
        ) {
            let bytes = pieces.concat();
            let text = escape_bytes(&bytes);

            prop_assert_eq!(unescape_bytes(&text).into_owned(), bytes.clone());
        }
    }
}
