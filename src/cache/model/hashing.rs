//! Key hashes: one that is the same on every node, and a digest that each map seeds secretly to resist chosen-key
//! attacks.

use std::hash::Hasher;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Identifies a key between nodes, in near cache polls and replica comparisons. A near cache invalidates colliding keys
/// together.
pub(in crate::cache) fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Names an entry of a `BoundedMap` in 48 bits, for scans and for the expiry index.
///
/// It starts as the key's hash, seeded per map. If another entry already has that digest, the new entry gets a
/// different `tag`. An entry keeps its digest until it is removed. After that the digest may name another key's entry,
/// so whoever keeps a digest must check the entry that it finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(in crate::cache) struct KeyDigest {
    /// Selects the hash bucket. Different keys may share it, so a lookup by key also compares the stored key.
    pub(in crate::cache) hash: u32,
    pub(in crate::cache) tag: u16,
}

impl KeyDigest {
    #[inline]
    pub(in crate::cache) fn of(key: &[u8], seed: u64) -> Self {
        let hash = xxh3_64_with_seed(key, seed);
        Self { hash: hash as u32, tag: (hash >> 32) as u16 }
    }

    /// Bits that tell apart the keys of one bucket, with rare collisions.
    pub(in crate::cache) fn fingerprint(self) -> u32 {
        self.hash ^ u32::from(self.tag)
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
