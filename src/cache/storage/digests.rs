//! Digests for anti-entropy. A replica compares one digest per group of keys with its owner, and then the individual
//! entries of any group that differs.
//!
//! Digests cover the keys, versions and values of live entries, and do not depend on storage order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::command::{CacheResponse, Command};
use super::item::Item;
use super::map::KeyDigest;
use super::native;
use super::partition::Partition;
use super::recent::key_hash;
use super::service::CacheService;
use super::snapshot;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// Maximum entries scanned per lock acquisition.
const SCAN_BATCH_ENTRIES: usize = 128;
/// Approximate maximum value bytes scanned per lock acquisition.
const SCAN_BATCH_BYTES: usize = 256 * 1024;
/// Target number of entries per group.
const GROUP_ENTRIES: usize = 1024;
/// Maximum number of key hash bits that select a group.
const BITS_MAX: u8 = 12;

/// The fingerprint of an entry that is used for comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntrySummary {
    pub(super) key: u64,
    pub(super) version: Version,
    /// Covers the value and content type.
    pub(super) checksum: u32,
}

impl EntrySummary {
    fn of(item: &Item<'_>) -> Self {
        let mut hash = Xxh3::new();
        hash.update(item.content_type);
        hash.update(&[0]);
        hash.update(item.value);
        Self { key: key_hash(item.key), version: item.version, checksum: hash.digest() as u32 }
    }

    fn digest(&self) -> u64 {
        let numbers = [self.key, self.version.epoch.get(), self.version.sequence, u64::from(self.checksum)];
        let mut bytes = [0; 32];
        bytes.chunks_exact_mut(8).zip(numbers).for_each(|(to, number)| to.copy_from_slice(&number.to_le_bytes()));
        xxh3_64(&bytes)
    }
}

/// The keys of a partition whose hashes have `number` in their top `bits` bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(super) bits: u8,
    pub(super) number: u32,
}

impl Group {
    fn of(bits: u8, key: u64) -> u32 {
        // Two shifts, because a single shift by 64 would overflow when `bits` is 0.
        (key >> 32 >> (32 - bits.min(BITS_MAX))) as u32
    }

    fn has(self, key: u64) -> bool {
        Self::of(self.bits, key) == self.number
    }
}

/// The number of group bits for a partition with this many entries.
pub(super) fn bits_for(entries: usize) -> u8 {
    let groups = (entries / GROUP_ENTRIES).next_power_of_two();
    (groups.trailing_zeros() as u8).min(BITS_MAX)
}

impl Partition {
    /// Calls `visit` for each live entry, releasing the lock between small batches.
    fn for_each_live(&self, now: Time, mut visit: impl FnMut(KeyDigest, &Item<'_>)) {
        let digests = self.read().map.digests();
        let mut left = digests.iter().peekable();
        while left.peek().is_some() {
            let (held, mut bytes) = (self.read(), 0);
            for digest in left.by_ref().take(SCAN_BATCH_ENTRIES) {
                if let Some(item) = held.map.peek(*digest, now) {
                    bytes += item.value.len();
                    visit(*digest, &item);
                }
                if bytes > SCAN_BATCH_BYTES {
                    break;
                }
            }
        }
    }

    /// One digest for each group of keys.
    pub(super) fn digests(&self, bits: u8, now: Time) -> Vec<u64> {
        let mut digests = vec![0_u64; 1 << bits.min(BITS_MAX)];
        self.for_each_live(now, |_, item| {
            let summary = EntrySummary::of(item);
            let group = &mut digests[Group::of(bits, summary.key) as usize];
            // Addition makes the digest independent of order.
            *group = group.wrapping_add(summary.digest());
        });
        digests
    }

    /// Returns the summaries of a group's entries, and whether the partition is complete, meaning that nothing was
    /// evicted.
    pub(super) fn summaries(&self, group: Group, now: Time) -> (Vec<EntrySummary>, bool) {
        let mut summaries = Vec::new();
        self.for_each_live(now, |_, item| {
            if group.has(key_hash(item.key)) {
                summaries.push(EntrySummary::of(item));
            }
        });
        (summaries, !self.read().map.has_evicted())
    }

    /// Finds the entries with these key hashes.
    fn with_hashes(&self, keys: &[u64], now: Time) -> Vec<KeyDigest> {
        let mut found = Vec::new();
        self.for_each_live(now, |digest, item| {
            if keys.contains(&key_hash(item.key)) {
                found.push(digest);
            }
        });
        found
    }
}

impl CacheService {
    /// Serves an anti-entropy command. Returns `None` for any other command.
    pub(super) async fn serve_comparison(
        &self,
        grant: &Grant,
        command: &Command<'_>,
    ) -> Option<Result<Bytes, ServiceError>> {
        let comparison = match command {
            Command::Digests { bits } => Comparison::Digests(*bits),
            Command::Summaries(group) => Comparison::Summaries(*group),
            Command::Entries { keys } => Comparison::Entries(keys.clone()),
            _ => return None,
        };
        let partition = match self.store().owned(grant) {
            Ok(partition) => partition,
            Err(error) => return Some(Err(error)),
        };
        let (clock, max_bytes) = (self.store().clock().clone(), 2 * self.limits().max_value_bytes);
        let scan = move || match comparison {
            Comparison::Digests(bits) => {
                native::encode(&CacheResponse::Digests(partition.digests(bits, clock.now())), 0)
            }
            Comparison::Summaries(group) => {
                let (entries, is_complete) = partition.summaries(group, clock.now());
                native::encode(&CacheResponse::Summaries { entries, is_complete }, 0)
            }
            Comparison::Entries(keys) => {
                let digests = partition.with_hashes(&keys, clock.now());
                let chunk = snapshot::SnapshotWriter::of(partition, digests, max_bytes, clock).next();
                let chunk = chunk.transpose().map_err(ServiceError::internal)?.unwrap_or_default();
                native::encode(&CacheResponse::Entries { chunk: &chunk }, chunk.len())
            }
        };
        // The scan is linear in the number of entries, so keep it off the async runtime.
        Some(self.process().run_blocking(scan).await.unwrap_or_else(|error| Err(ServiceError::internal(error))))
    }
}

enum Comparison {
    Digests(u8),
    Summaries(Group),
    Entries(Vec<u64>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_in_one_group_of_any_number() {
        for bits in 0..=BITS_MAX {
            for key in [0, 1, u64::MAX, 1 << 63, 0x1234_5678_9abc_def0] {
                let groups = (0..1_u32 << bits).filter(|number| Group { bits, number: *number }.has(key));
                assert_eq!(groups.count(), 1, "{bits} {key:x}");
            }
        }
        assert_eq!([0, 1023, 1024, 5000, 1 << 30].map(bits_for), [0, 0, 0, 2, BITS_MAX]);
    }
}
