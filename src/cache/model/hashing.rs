//! Key hashes: one that is the same on every node, and a digest that each map seeds secretly to resist chosen-key
//! attacks.

use std::hash::Hasher;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// Identifies a key between nodes, in near cache polls and replica comparisons. A near cache invalidates colliding keys
/// together.
pub(in crate::cache) fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// The key of a `BoundedMap`'s hash table: 96 bits of the key's hash, seeded per map. Lookups also compare the full
/// key, which is stored with the entry. On a collision, the later write replaces the other entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(in crate::cache) struct KeyDigest([u32; 3]);

impl KeyDigest {
    #[inline]
    pub(in crate::cache) fn of(key: &[u8], seed: u64) -> Self {
        let hash = xxh3_128_with_seed(key, seed);
        Self([hash as u32, (hash >> 32) as u32, (hash >> 64) as u32])
    }

    /// Bits that select a hash bucket.
    pub(in crate::cache) fn bucket_bits(self) -> u32 {
        self.0[0]
    }

    /// Bits that tell apart the keys of one bucket, with rare collisions.
    pub(in crate::cache) fn fingerprint(self) -> u32 {
        self.0[1]
    }
}

/// A pass-through hasher for tables whose keys are already hashes.
#[derive(Default)]
pub(in crate::cache) struct Prehashed(u64);

impl Hasher for Prehashed {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| hash.rotate_left(8) ^ u64::from(*byte));
    }

    fn write_u64(&mut self, digest: u64) {
        self.0 = digest;
    }
}
