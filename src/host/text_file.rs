//! Reads the text files that people save, such as settings, tokens and certificates, and the credentials files that a
//! `nats` CLI context embeds.

use std::path::Path;

use data_url::DataUrl;

/// Reads a file in UTF-8, or in the encoding that its byte order mark names. `file` may also be a `data:` URI that
/// embeds the contents, so messages must show it with [`name`].
///
/// # Errors
/// A message that describes the problem and how to fix it.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    let bytes = match data_uri(file) {
        Some(uri) => uri.decode_to_vec().map_err(|_| "the embedded data is not valid base64")?.0,
        None => std::fs::read(file).map_err(|error| format!("{error}; check the path"))?,
    };

    decode(&bytes)
}

/// The file's path for messages, or a placeholder if it embeds the contents.
pub(crate) fn name(file: &Path) -> String {
    if is_embedded(file) { "(embedded)".to_owned() } else { file.display().to_string() }
}

/// Whether `file` is a `data:` URI.
pub(crate) fn is_embedded(file: &Path) -> bool {
    data_uri(file).is_some()
}

/// Returns a `data:` URI from which [`read`] returns `contents`.
#[cfg(feature = "cli")]
pub(crate) fn embed(contents: &str) -> String {
    use base64::Engine as _;

    format!("data:;base64,{}", base64::prelude::BASE64_STANDARD.encode(contents))
}

fn data_uri(file: &Path) -> Option<DataUrl<'_>> {
    DataUrl::process(file.to_str()?).ok()
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        return Err(format!("the file is not valid {}: save it as UTF-8", encoding.name()));
    }

    // Otherwise they would become part of a password or token.
    if text.contains('\0') {
        return Err("the file contains NUL characters: save it as UTF-8".to_owned());
    }

    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_no_part_of_the_text() {
        for bytes in [&b"Zo\xc3\xab"[..], b"\xef\xbb\xbfZo\xc3\xab", b"\xff\xfeZ\0o\0\xeb\0", b"\xfe\xff\0Z\0o\0\xeb"] {
            assert_eq!(decode(bytes).as_deref(), Ok("Zoë"), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn malformed_text_is_an_error_that_names_the_cause() {
        for (bytes, cause) in [
            (&b"Zo\xeb"[..], "not valid UTF-8"),
            (b"\xff\xfeZ\0o", "not valid UTF-16LE"),
            (b"\xfe\xff\xd8\0\0Z", "not valid UTF-16BE"),
            (b"Z\0o\0", "NUL characters"),
        ] {
            assert!(decode(bytes).is_err_and(|error| error.contains(cause)), "{cause}");
        }
    }

    #[test]
    fn a_data_uri_is_read_and_never_shown() {
        for uri in ["data:;base64,YTogMQ==", "DATA:text/plain;base64, YTogMQ==\n", "data:,a:%201"].map(Path::new) {
            assert_eq!(read(uri).as_deref(), Ok("a: 1"));
            assert_eq!(name(uri), "(embedded)");
        }

        assert!(read(Path::new("data:;base64,?")).is_err_and(|error| error.contains("base64")));
        assert_eq!(name(Path::new("data/a,b")), "data/a,b");
    }
}
