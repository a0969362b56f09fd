//! Decodes the subject and headers of a raw message, which may be malformed.

use bytes::Bytes;

use crate::types::escape_bytes;

/// Prefix of the first line of a header block.
const HEADER_VERSION_PREFIX: &str = "NATS/1.0";

/// Decodes UTF-8 lossily, recording a problem if the bytes are invalid.
pub(crate) fn decode_text(bytes: &Bytes, part: &str, problem: &mut Option<String>) -> String {
    // Validation alone is several times faster than the lossy conversion.
    if let Ok(text) = str::from_utf8(bytes) {
        return text.to_owned();
    }

    let lossy = String::from_utf8_lossy(bytes);
    problem.get_or_insert_with(|| format!("the {part} '{}' is not UTF-8", lossy.escape_debug()));

    lossy.into_owned()
}

/// Parses the header block of a request, recording a problem if it is malformed.
pub(crate) fn read_headers(block: &Bytes, problem: &mut Option<String>) -> Vec<(String, String)> {
    if block.is_empty() {
        return Vec::new();
    }

    let block = decode_text(block, "header block", problem);
    parse_headers(&block, problem)
}

/// Parses the header block of a stream's message, with escapes for any bytes that are not UTF-8.
pub(crate) fn read_stored_headers(block: &[u8]) -> Vec<(String, String)> {
    parse_headers(&escape_bytes(block), &mut None)
}

/// Trims names and values. A line that starts with whitespace continues the previous value.
fn parse_headers(block: &str, problem: &mut Option<String>) -> Vec<(String, String)> {
    let mut headers: Vec<(String, String)> = Vec::new();
    for line in block.lines().skip_while(|line| line.starts_with(HEADER_VERSION_PREFIX)).filter(|line| !line.is_empty())
    {
        match (line.split_once(':'), headers.last_mut()) {
            (_, Some((_, value))) if line.starts_with(char::is_whitespace) => value.push_str(line.trim_end()),
            (Some((name, value)), _) => headers.push((name.trim().to_owned(), value.trim().to_owned())),
            (None, _) => {
                let line = line.escape_debug();
                problem.get_or_insert_with(|| format!("the header line '{line}' has no colon: write 'Name: value'"));
            }
        }
    }

    headers
}

/// The status code and description in the first line of a header block, such as `408 Request Timeout`.
pub(in crate::connect) fn read_status(block: &[u8]) -> Option<&str> {
    Some(std::str::from_utf8(block).ok()?.lines().next()?.strip_prefix(HEADER_VERSION_PREFIX)?.trim())
}
