//! The workload's values: unique decimal numbers, padded with spaces to make them large.

use bytes::Bytes;

/// Larger than any message that carries no large value.
pub(crate) const LARGE_BYTES_MIN: usize = 64 * 1024;
/// The cache's default limit.
pub(crate) const LARGE_BYTES_MAX: usize = 768 * 1024;
/// Numbers that count up from here can be found in a request of any encoding, by their first digits.
pub(crate) const FIRST_TRACEABLE: u64 = 7_531_000_000;
const TRACEABLE_PREFIX: &[u8] = b"7531";
const DIGITS_MAX: usize = 10;

pub(crate) fn encode(number: u64, padded_bytes: usize) -> Bytes {
    let mut value = number.to_string().into_bytes();
    value.resize(value.len().max(padded_bytes), b' ');
    value.into()
}

/// Returns 0, which is never written, if the value is not a number.
pub(crate) fn decode(value: &[u8]) -> u64 {
    let digits = &value[..value.len().min(DIGITS_MAX)];
    std::str::from_utf8(digits).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The traceable number that a request writes, if any.
pub(crate) fn find_in(payload: &[u8]) -> Option<u64> {
    let start = payload.windows(TRACEABLE_PREFIX.len()).position(|window| window == TRACEABLE_PREFIX)?;
    Some(decode(&payload[start..]))
}
