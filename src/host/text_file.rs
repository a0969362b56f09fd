//! Reads user-edited text files, which may have a byte-order mark or the wrong encoding, and the credentials files that
//! a `nats` CLI context embeds.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Reads a UTF-8 file, without its byte-order mark. `file` may also be a `data:` URI that embeds the contents, so
/// messages must show it with [`name`].
///
/// # Errors
/// A message that describes the problem and how to fix it.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    decode(match embedded_base64(file) {
        Some(data) => BASE64_STANDARD.decode(data.trim()).map_err(|_| "the embedded data is not valid base64")?,
        None => std::fs::read(file).map_err(|error| format!("{error}; check the path"))?,
    })
}

/// The file's path for messages, or a placeholder if it embeds the contents.
pub(crate) fn name(file: &Path) -> String {
    if is_embedded(file) { "(embedded)".to_owned() } else { file.display().to_string() }
}

/// Whether `file` is a `data:` URI.
pub(crate) fn is_embedded(file: &Path) -> bool {
    embedded_base64(file).is_some()
}

/// Returns a `data:` URI from which [`read`] returns `contents`.
#[cfg(feature = "cli")]
pub(crate) fn embed(contents: &str) -> String {
    format!("data:;base64,{}", BASE64_STANDARD.encode(contents))
}

fn embedded_base64(file: &Path) -> Option<&str> {
    let (header, data) = file.to_str()?.split_once(";base64,")?;
    header.get(..5)?.eq_ignore_ascii_case("data:").then_some(data)
}

fn decode(mut bytes: Vec<u8>) -> Result<String, String> {
    // Most UTF-16 text contains NUL bytes, which detects it even without a byte-order mark.
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") || bytes.contains(&0) {
        return Err("the file is encoded as UTF-16: save it as UTF-8".to_owned());
    }

    if bytes.starts_with(UTF8_BOM) {
        bytes.drain(..UTF8_BOM.len());
    }

    String::from_utf8(bytes).map_err(|_| "the file is not valid UTF-8: save it as UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bom_is_stripped_and_other_encodings_are_reported() {
        assert_eq!(decode(b"\xef\xbb\xbfa: 1".to_vec()), Ok("a: 1".to_owned()));

        for utf_16 in [&b"\xff\xfea\0"[..], b"\xfe\xff\0a", b"a\0b\0"] {
            assert!(decode(utf_16.to_vec()).is_err_and(|error| error.contains("UTF-16")));
        }

        assert!(decode(b"Zo\xeb".to_vec()).is_err_and(|error| error.contains("UTF-8")));
    }
}
