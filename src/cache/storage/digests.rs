//! Digests for anti-entropy. A replica compares one digest per group of keys with its owner, and then the individual
//! entries of any group that differs.
//!
//! Digests cover the keys, versions and values of live entries, and do not depend on storage order. They are unrelated
//! to a `KeyDigest`, which identifies one entry in the partition's map.

use super::partition::Partition;
use crate::cache::model::hashing::{KeyDigest, key_hash};
use crate::cache::model::item::Item;
use crate::cache::protocol::summary::{BITS_MAX, EntrySummary, KeyGroup};
use crate::types::Time;

/// Maximum entries scanned per lock acquisition.
const SCAN_BATCH_ENTRIES: usize = 128;
/// Approximate maximum value bytes scanned per lock acquisition.
const SCAN_BATCH_BYTES: usize = 256 * 1024;

impl Partition {
    /// Calls `visit` for each live entry, releasing the lock between small batches.
    fn for_each_live(&self, now: Time, mut visit: impl FnMut(KeyDigest, &Item<'_>)) {
        let digests = self.read().map.digests();
        let mut unvisited = digests.iter().peekable();
        while unvisited.peek().is_some() {
            let (data, mut bytes) = (self.read(), 0);
            for digest in unvisited.by_ref().take(SCAN_BATCH_ENTRIES) {
                if let Some(item) = data.map.peek(*digest, now) {
                    bytes += item.value.len();
                    visit(*digest, &item);
                }
                if bytes > SCAN_BATCH_BYTES {
                    break;
                }
            }
        }
    }

    /// One digest for each group of keys. The top `bits` bits of a key's hash select its group.
    pub(in crate::cache) fn digests(&self, bits: u8, now: Time) -> Vec<u64> {
        let mut digests = vec![0_u64; 1 << bits.min(BITS_MAX)];
        self.for_each_live(now, |_, item| {
            let summary = EntrySummary::of(item);
            let group = &mut digests[KeyGroup::of(bits, summary.key) as usize];
            // Addition makes the digest independent of order.
            *group = group.wrapping_add(summary.digest());
        });
        digests
    }

    /// Returns the summaries of a group's entries, and whether the partition is complete, meaning that nothing was
    /// evicted.
    pub(in crate::cache) fn summaries(&self, group: KeyGroup, now: Time) -> (Vec<EntrySummary>, bool) {
        let mut summaries = Vec::new();
        self.for_each_live(now, |_, item| {
            if group.contains(key_hash(item.key)) {
                summaries.push(EntrySummary::of(item));
            }
        });
        (summaries, !self.read().map.has_evicted())
    }

    /// Finds the entries with these key hashes.
    pub(in crate::cache) fn with_hashes(&self, key_hashes: &[u64], now: Time) -> Vec<KeyDigest> {
        let mut found = Vec::new();
        self.for_each_live(now, |digest, item| {
            if key_hashes.contains(&key_hash(item.key)) {
                found.push(digest);
            }
        });
        found
    }
}
