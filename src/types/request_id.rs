//! Request IDs. Every attempt of a request carries the same ID, so that the owner can detect a retry.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128};

use super::{RandomSource, Time};

/// Maximum length of a user-supplied request ID, in bytes.
pub(crate) const REQUEST_ID_MAX_BYTES: usize = 64;

/// Content up to these lengths is hashed in one call, which costs much less than setting up a streaming hash.
const SHORT_ID_CONTENT_BYTES: usize = 192;
const SHORT_REQUEST_BYTES: usize = 256;

/// The hexadecimal digits of each byte.
#[cfg(feature = "http")]
static HEX_PAIRS: [[u8; 2]; 256] = {
    let digits = b"0123456789abcdef";
    let mut pairs = [[0; 2]; 256];

    let mut byte = 0;
    while byte < pairs.len() {
        pairs[byte] = [digits[byte / 16], digits[byte % 16]];
        byte += 1;
    }

    pairs
};

/// A 128-bit request ID, either generated where the request enters the ring or hashed from a user-supplied ID.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::RequestId;
///
/// let first_attempt = RequestId::named(b"order-7", "charge", b"user:1")?;
/// let retry = RequestId::named(b"order-7", "charge", b"user:1")?;
/// assert_eq!(first_attempt, retry);
/// assert_ne!(first_attempt, RequestId::named(b"order-7", "refund", b"user:1")?);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(u128);

/// An invalid user-supplied request ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid request ID of {0} bytes: expected 1 to {REQUEST_ID_MAX_BYTES} printable ASCII characters")]
pub struct InvalidRequestId(usize);

impl RequestId {
    /// Generates a random ID. Its top 16 bits are zero, to distinguish it from a user-supplied ID.
    pub fn generate(rng: &RandomSource) -> Self {
        Self((u128::from(rng.number() >> 16) << 64) | u128::from(rng.number()))
    }

    /// Like `generate`, but replaces 32 of the 112 random bits with the time in milliseconds. One sender's IDs then
    /// sort by age, so a sorted index of them changes only at its two ends.
    pub(crate) fn generate_at(rng: &RandomSource, now: Time) -> Self {
        const RANDOM_BITS: u32 = 80;
        let millisecond = u128::from(now.as_nanos() / 1_000_000) & u128::from(u32::MAX);
        Self((millisecond << RANDOM_BITS) | (Self::generate(rng).0 % (1 << RANDOM_BITS)))
    }

    /// Whether the ID was generated rather than supplied by a user. Only the sender that generated an ID uses it, and
    /// that sender sets `DedupInfo::again` on every retry that may be a duplicate. A user-supplied ID can be repeated
    /// without that flag.
    pub const fn is_generated(self) -> bool {
        self.0 >> 112 == 0
    }

    /// Hashes a user-supplied ID with the operation and key. The same `name` with a different key or operation is a
    /// different request.
    ///
    /// # Errors
    /// [`InvalidRequestId`] if `name` is empty, too long, or not printable ASCII.
    pub fn named(name: &[u8], operation: &str, key: &[u8]) -> Result<Self, InvalidRequestId> {
        // Without an early exit, the loop checks many bytes at once.
        let printable = name.iter().fold(true, |so_far, byte| so_far & matches!(byte, b' '..=b'~'));
        if name.is_empty() || name.len() > REQUEST_ID_MAX_BYTES || !printable {
            return Err(InvalidRequestId(name.len()));
        }

        Ok(Self(hash_id([name, operation.as_bytes(), key])).marked_as_callers())
    }

    /// The hash of one name in 65,536 looks like a generated ID.
    pub(crate) const fn marked_as_callers(self) -> Self {
        if self.is_generated() { Self(self.0 | 1 << 127) } else { self }
    }

    /// The name of the command at `index` in a batch with a valid name. Nodes of all releases derive the same one.
    #[cfg(feature = "http")]
    pub(crate) fn name_in_batch(batch_name: &[u8], index: usize) -> [u8; 32] {
        let id = hash_id([batch_name, b"batch", &index.to_le_bytes()]);

        let mut digits = [0; 32];
        for (pair, byte) in digits.as_chunks_mut().0.iter_mut().zip(id.to_be_bytes()) {
            *pair = HEX_PAIRS[usize::from(byte)];
        }

        digits
    }

    /// Hashes a request's content and form, to detect an ID that is reused for a different request. Nodes of all
    /// releases compare these values.
    #[inline]
    pub(crate) fn fingerprint(parts: [&[u8]; 3], is_plain: bool) -> u64 {
        let form = [u8::from(is_plain)];
        let mut buffer = [0; SHORT_REQUEST_BYTES];

        match join_parts(&mut buffer, parts, &form) {
            Some(content) => xxh3_64(content),
            None => hash_long_parts(parts, &form, Xxh3::digest),
        }
    }

    /// The inverse of [`Self::get`].
    pub(crate) const fn from_u128(number: u128) -> Self {
        Self(number)
    }

    /// The ID as a number.
    pub const fn get(self) -> u128 {
        self.0
    }
}

#[inline(always)]
fn hash_id(parts: [&[u8]; 3]) -> u128 {
    let mut buffer = [0; SHORT_ID_CONTENT_BYTES];

    match join_parts(&mut buffer, parts, &[]) {
        Some(content) => xxh3_128(content),
        None => hash_long_parts(parts, &[], Xxh3::digest128),
    }
}

/// Writes each part after its length, and then `suffix`. Returns `None` if they do not fit in `buffer`.
#[inline(always)]
fn join_parts<'b>(buffer: &'b mut [u8], parts: [&[u8]; 3], suffix: &[u8]) -> Option<&'b [u8]> {
    let mut len = 0;

    for part in parts {
        let slot = buffer.get_mut(len..len + 8 + part.len())?;

        slot[..8].copy_from_slice(&(part.len() as u64).to_le_bytes());
        slot[8..].copy_from_slice(part);
        len += slot.len();
    }

    let content = buffer.get_mut(..len + suffix.len())?;
    content[len..].copy_from_slice(suffix);

    Some(content)
}

/// Hashes the bytes that `join_parts` would write.
#[inline(never)]
fn hash_long_parts<T>(parts: [&[u8]; 3], suffix: &[u8], digest: impl FnOnce(&Xxh3) -> T) -> T {
    let mut hash = Xxh3::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }

    hash.update(suffix);
    digest(&hash)
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Deduplication data of a request that may be sent several times but must execute only once.
///
/// # Examples
/// ```
/// use std::collections::HashMap;
///
/// use nats_ring::types::RequestId;
/// use nats_ring::{Bytes, Request};
///
/// /// Returns the recorded response if this request was already executed.
/// fn replay(responses: &HashMap<RequestId, Bytes>, request: &Request) -> Option<Bytes> {
///     responses.get(&request.once?.id).cloned()
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DedupInfo {
    /// The ID, which is the same for every attempt.
    pub id: RequestId,
    /// The time of the first attempt, on the local clock. It is sent over the network as an age.
    pub first_sent: Time,
    /// Whether this is a retry, and an earlier attempt may have been executed. Not set when a user repeats a request
    /// with the same ID, because the ring receives that as a new request.
    pub again: bool,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_user_supplied_id_is_scoped_to_its_operation_and_key() {
        let id = |name: &str, operation: &str, key: &str| RequestId::named(name.as_bytes(), operation, key.as_bytes());
        let original = id("order-7", "incr", "user:1").unwrap();
        assert_eq!(id("order-7", "incr", "user:1"), Ok(original));

        for (name, operation, key) in [
            ("order-8", "incr", "user:1"),
            ("order-7", "set", "user:1"),
            ("order-7", "incr", "user:2"),
            ("order-7i", "ncr", "user:1"),
        ] {
            assert_ne!(id(name, operation, key).unwrap(), original, "{name} {operation} {key}");
        }
    }

    #[test]
    fn a_named_id_equals_the_streamed_hash_that_earlier_releases_compute() {
        for key in (0..1100).map(|length| vec![b'k'; length]) {
            let mut hash = Xxh3::new();
            for part in [&b"order-7"[..], b"incr", &key] {
                hash.update(&(part.len() as u64).to_le_bytes());
                hash.update(part);
            }

            let id = RequestId::named(b"order-7", "incr", &key).unwrap();
            assert_eq!(id.get(), hash.digest128());

            let in_batch = RequestId::named(b"order-7", "batch", &key.len().to_le_bytes()).unwrap();
            assert_eq!(RequestId::name_in_batch(b"order-7", key.len()), in_batch.to_string().as_bytes());
        }
    }

    #[test]
    fn empty_long_or_unprintable_ids_are_rejected() {
        for bad in ["", &"x".repeat(65), "a\nb", "é"] {
            assert!(RequestId::named(bad.as_bytes(), "set", b"k").is_err(), "{bad:?}");
        }

        assert!(RequestId::named(&[b'x'; 64], "set", b"k").is_ok());
    }

    #[test]
    fn timestamped_ids_sort_by_time_and_differ_within_a_millisecond() {
        let rng = RandomSource::seeded(1);
        let at = |nanos| RequestId::generate_at(&rng, Time::from_nanos(nanos));
        assert!((0..100).map(|millisecond| at(millisecond * 1_000_000)).is_sorted());
        assert_ne!(at(7), at(7));
        assert!(at(u64::MAX).is_generated());
    }

    #[test]
    fn generated_ids_are_unique_and_recognisable() {
        let rng = RandomSource::seeded(1);
        assert_ne!(RequestId::generate(&rng), RequestId::generate(&rng));
        assert!(RequestId::generate(&rng).is_generated());
        assert!(!RequestId::named(b"order-7", "incr", b"user:1").unwrap().is_generated());
    }
}
