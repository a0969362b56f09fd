//! Maps keys to partitions.
//!
//! If a key has a hash tag, as in `{user:1}:orders`, only the tag is hashed, so keys with the same tag share a
//! partition. There are two hash functions:
//! - `xxh3`: XXH3-64 of the raw bytes (seed 0), then the jump consistent hash of Lamping and Veach, "A Fast, Minimal
//!   Memory, Consistent Hash Algorithm" (2014), into the number of partitions;
//! - `nats`: FNV-1a (32 bit) of the raw bytes, modulo the number of partitions, as the NATS server's own
//!   `{{partition(…)}}`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{PartitionCount, PartitionId};

/// How keys are mapped to partitions; fixed when the ring is created.
///
/// # Examples
/// ```
/// use nats_ring::types::{KeyHash, PartitionCount};
///
/// // Keys with the same hash tag, the text in braces, share a partition.
/// let partition = |key: &str| KeyHash::Xxh3.partition(key.as_bytes(), PartitionCount::DEFAULT);
/// assert_eq!(partition("{user:1}:orders"), partition("{user:1}:profile"));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyHash {
    /// XXH3-64, then jump consistent hash.
    #[default]
    Xxh3,
    /// FNV-1a (32 bit) modulo the number of partitions: what a NATS server computes in a subject mapping.
    Nats,
}

impl KeyHash {
    /// All supported key hashes.
    pub const ALL: [Self; 2] = [Self::Xxh3, Self::Nats];

    /// Returns the partition of `key`, or of its hash tag if it has one. The bytes are not normalised.
    pub fn partition(self, key: &[u8], count: PartitionCount) -> PartitionId {
        let hashed = hash_tag(key).unwrap_or(key);
        match self {
            Self::Xxh3 => jump(xxh3_64(hashed), count),
            Self::Nats => server_partition(hashed, count),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Xxh3 => "xxh3",
            Self::Nats => "nats",
        }
    }
}

/// The result of a NATS server's `partition` function, which knows no hash tags.
pub(crate) fn server_partition(key: &[u8], count: PartitionCount) -> PartitionId {
    modulo(fnv1a_32(key), count)
}

/// The bytes between the first `{` and the next `}`, unless empty. This is the rule of Redis Cluster.
fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let length = key[start..].iter().position(|byte| *byte == b'}')?;
    (length > 0).then(|| &key[start..start + length])
}

fn jump(hash: u64, count: PartitionCount) -> PartitionId {
    let bucket = jump_consistent_hash::hash(hash, usize::from(count.get()));
    // Cannot fail: the result is less than the count, a `u16`.
    PartitionId::new(u16::try_from(bucket).unwrap_or(0))
}

/// The constants are FNV's 32-bit offset basis and prime.
fn fnv1a_32(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

fn modulo(hash: u32, count: PartitionCount) -> PartitionId {
    // Cannot fail: the result is less than the count, a `u16`.
    PartitionId::new(u16::try_from(hash % u32::from(count.get())).unwrap_or(0))
}

/// An unsupported key hash name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid key hash '{0}': expected xxh3 or nats")]
pub struct UnknownKeyHash(pub String);

impl FromStr for KeyHash {
    type Err = UnknownKeyHash;
    fn from_str(text: &str) -> Result<Self, UnknownKeyHash> {
        let found = Self::ALL.into_iter().find(|hash| hash.name().eq_ignore_ascii_case(text));
        found.ok_or_else(|| UnknownKeyHash(text.to_owned()))
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_key_that_overflows_the_jump_crate_does_not_panic() {
        // `wrapping_mul(..) + 1` overflows for this key, so Cargo.toml disables overflow checks for that crate. Other
        // implementations return 0 for every partition count (tests/vectors/key_hash.txt).
        for count in [1, 2, 64, 100, 4096] {
            let partition = jump(2313046976756913067, PartitionCount::new(count).unwrap());
            assert_eq!(partition.get(), 0, "in {count} partitions");
        }
    }

    #[test]
    fn key_hash_names_round_trip_and_unknown_names_are_rejected() {
        for hash in KeyHash::ALL {
            assert_eq!(hash.to_string().parse(), Ok(hash));
            // The ring's `meta` record stores the same name.
            assert_eq!(serde_json::to_value(hash).unwrap(), hash.to_string());
        }

        assert_eq!("fnv1a".parse::<KeyHash>(), Err(UnknownKeyHash("fnv1a".into())));
    }

    /// The examples from the "Hash tags" section of the Redis Cluster specification, plus edge cases.
    #[test]
    fn a_hash_tag_is_the_non_empty_text_in_the_first_braces() {
        let tags: [(&str, Option<&str>); 12] = [
            ("{user1000}.following", Some("user1000")),
            ("{user1000}.followers", Some("user1000")),
            ("foo{}{bar}", None),
            ("foo{{bar}}zap", Some("{bar")),
            ("foo{bar}{zap}", Some("bar")),
            ("{}", None),
            ("", None),
            ("}{", None),
            ("}a{b}", Some("b")),
            ("{open", None),
            ("closed}", None),
            ("{ }", Some(" ")),
        ];

        for (key, tag) in tags {
            assert_eq!(hash_tag(key.as_bytes()), tag.map(str::as_bytes), "{key}");
        }
    }
}
