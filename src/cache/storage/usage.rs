//! A record of the keys that are in use, for a replay of the write-ahead log.
//!
//! The log holds no reads. Without this record, a replay on a full node would evict the entries that were written
//! first, however often they were read. The record affects only the order of eviction, so a damaged or old one does no
//! harm.
//!
//! # Format 1
//! The byte `1`, then a little-endian `u32` for each key: the low half of its `key_hash`, with the lowest bit set if
//! the entry has several uses left, and cleared if it has one.

use std::sync::Arc;

use super::partition::Partition;
use crate::cache::model::hashing::key_hash;

const FORMAT: u8 = 1;
const SEVERAL_USES: u32 = 1;
/// Nobody reads during a replay, so each recorded use must outlast this many turns of aging.
const TURNS_PER_USE: u8 = 16;
/// Maximum entries scanned per lock acquisition.
const SCAN_BATCH_ENTRIES: usize = 1024;

/// The encoded keys, sorted.
pub(in crate::cache) struct UsageRecord(Vec<u32>);

fn short_hash(key: &[u8]) -> u32 {
    key_hash(key) as u32 & !SEVERAL_USES
}

impl UsageRecord {
    /// Scans all entries of these partitions.
    pub(in crate::cache) fn encode(partitions: &[Arc<Partition>]) -> Vec<u8> {
        let mut bytes = vec![FORMAT];

        for partition in partitions {
            let len = partition.read().map.len();

            // Backwards, because a removal moves the last entry to an earlier position.
            for start in (0..len).step_by(SCAN_BATCH_ENTRIES).rev() {
                for (key, uses) in partition.read().map.used_keys(start..start + SCAN_BATCH_ENTRIES) {
                    let flag = if uses > 1 { SEVERAL_USES } else { 0 };
                    bytes.extend((short_hash(key) | flag).to_le_bytes());
                }
            }
        }

        bytes
    }

    /// Returns `None` for an unknown format.
    pub(in crate::cache) fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, _) = bytes.strip_prefix(&[FORMAT])?.as_chunks();

        let mut keys: Vec<u32> = words.iter().copied().map(u32::from_le_bytes).collect();
        keys.sort_unstable();
        Some(Self(keys))
    }

    /// The uses that the key's entry starts with.
    pub(super) fn uses_in_replay(&self, key: &[u8]) -> u8 {
        let hash = short_hash(key);

        match self.0.binary_search(&(hash | SEVERAL_USES)) {
            Ok(_) => 2 * TURNS_PER_USE,
            Err(position) if self.0[..position].last() == Some(&hash) => TURNS_PER_USE,
            Err(_) => 0,
        }
    }
}
