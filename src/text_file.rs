//! Text files as people save them: with a byte-order mark, or in an encoding that is not UTF-8.

use std::path::Path;

const MARK: &[u8] = b"\xef\xbb\xbf";

/// The text of a file, without a mark at its begin.
///
/// # Errors
/// What is wrong with it, and what to do.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("{error}; check the path"))?;
    decoded(bytes)
}

fn decoded(mut bytes: Vec<u8>) -> Result<String, String> {
    // Of UTF-16 every second byte is zero in most texts, with a mark or without.
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") || bytes.contains(&0) {
        return Err("the file is encoded as UTF-16: save it as UTF-8".to_owned());
    }
    if bytes.starts_with(MARK) {
        bytes.drain(..MARK.len());
    }
    String::from_utf8(bytes).map_err(|_| "the file is not valid UTF-8: save it as UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_left_out_and_another_encoding_is_named() {
        assert_eq!(decoded(b"\xef\xbb\xbfa: 1".to_vec()), Ok("a: 1".to_owned()));
        for utf_16 in [&b"\xff\xfea\0"[..], b"\xfe\xff\0a", b"a\0b\0"] {
            assert!(decoded(utf_16.to_vec()).is_err_and(|told| told.contains("UTF-16")));
        }
        assert!(decoded(b"Zo\xeb".to_vec()).is_err_and(|told| told.contains("UTF-8")));
    }
}
