//! Key groups and entry summaries, which a replica and its owner exchange to compare their entries.
//!
//! The comparison (anti-entropy) has two steps. The nodes first compare one digest per group, and then the summaries of
//! the entries in each group that differs. `service::repair` drives it.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::cache::model::hashing::key_hash;
use crate::cache::model::item::Item;
use crate::types::{Epoch, Version};

/// Target number of entries per group.
const GROUP_ENTRIES: usize = 1024;

/// Maximum number of key hash bits that select a group.
pub(in crate::cache) const BITS_MAX: u8 = 12;

/// The fingerprint of an entry that is used for comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntrySummary {
    /// The key's [`key_hash`].
    pub(in crate::cache) key: u64,
    pub(in crate::cache) version: Version,
    /// Covers the value and content type.
    pub(super) checksum: u32,
}

impl EntrySummary {
    pub(in crate::cache) fn of(item: &Item<'_>) -> Self {
        let mut hash = Xxh3::new();
        hash.update(item.content_type);
        hash.update(&[0]);
        hash.update(item.value);

        Self { key: key_hash(item.key), version: item.version, checksum: hash.digest() as u32 }
    }

    /// A hash of the summary. A group's digest is the wrapping sum of these.
    pub(in crate::cache) fn digest(&self) -> u64 {
        let numbers = [self.key, self.version.epoch.get(), self.version.sequence, u64::from(self.checksum)];
        let bytes = numbers.map(u64::to_le_bytes);

        xxh3_64(bytes.as_flattened())
    }
}

/// The keys of a partition whose hashes have `number` in their top `bits` bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyGroup {
    pub(in crate::cache) bits: u8,
    pub(in crate::cache) number: u32,
}

impl KeyGroup {
    /// The number of the group that contains this key hash.
    pub(in crate::cache) fn of(bits: u8, hash: u64) -> u32 {
        // Two shifts, because a single shift by 64 would overflow when `bits` is 0.
        (hash >> 32 >> (32 - bits.min(BITS_MAX))) as u32
    }

    pub(in crate::cache) fn contains(self, hash: u64) -> bool {
        Self::of(self.bits, hash) == self.number
    }
}

/// A point in the history of reads at a partition's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadCursor {
    /// The owner's epoch. Another owner counts its periods differently.
    pub(in crate::cache) epoch: Epoch,
    pub(in crate::cache) period: u32,
}

/// The number of group bits for a partition with this many entries.
pub(in crate::cache) fn group_bits_for(entries: usize) -> u8 {
    let groups = (entries / GROUP_ENTRIES).next_power_of_two();
    (groups.trailing_zeros() as u8).min(BITS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_in_one_group_of_any_number() {
        for bits in 0..=BITS_MAX {
            for key in [0, 1, u64::MAX, 1 << 63, 0x1234_5678_9abc_def0] {
                let groups = (0..1_u32 << bits).filter(|number| KeyGroup { bits, number: *number }.contains(key));
                assert_eq!(groups.count(), 1, "{bits} {key:x}");
            }
        }

        assert_eq!([0, 1023, 1024, 5000, 1 << 30].map(group_bits_for), [0, 0, 0, 2, BITS_MAX]);
    }
}
