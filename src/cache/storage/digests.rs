//! Digests for anti-entropy. A replica compares one digest per group of keys with its owner, and then the individual
//! entries of any group that differs. The other scans that serve a replica's requests are here too.
//!
//! Digests cover the keys, versions and values of live entries, and do not depend on storage order. They are unrelated
//! to a `KeyDigest`, which identifies one entry in the partition's map.

use std::collections::BTreeSet;

use super::partition::Partition;
use crate::cache::model::hashing::{KeyDigest, key_hash};
use crate::cache::model::item::Item;
use crate::cache::protocol::summary::{BITS_MAX, EntrySummary, KeyGroup};
use crate::types::Time;

/// Maximum entries scanned per lock acquisition.
const SCAN_BATCH_ENTRIES: usize = 128;
/// Approximate maximum value bytes scanned per lock acquisition.
const SCAN_BATCH_BYTES: usize = 256 * 1024;
/// Maximum entries checked for reads per lock acquisition. The check skips unread entries without loading them.
const READS_BATCH_ENTRIES: usize = 2048;
/// The bytes that encode a key's length in a message.
const KEY_LENGTH_BYTES: usize = 2;

impl Partition {
    /// Calls `visit` for each live entry, releasing the lock between small batches.
    fn for_each_live(&self, now: Time, mut visit: impl FnMut(KeyDigest, &Item<'_>)) {
        let digests = self.read().map.digests();
        let mut unvisited = digests.iter().peekable();
        while unvisited.peek().is_some() {
            let data = self.read();
            let mut bytes = 0;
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

    /// Returns the summaries of a group's entries, and whether no entry of this data was ever evicted, here or on the
    /// nodes that it was copied from.
    pub(in crate::cache) fn summaries(&self, group: KeyGroup, now: Time) -> (Vec<EntrySummary>, bool) {
        let mut summaries = Vec::new();
        self.for_each_live(now, |_, item| {
            if group.contains(key_hash(item.key)) {
                summaries.push(EntrySummary::of(item));
            }
        });

        (summaries, !self.read().may_lack_entries())
    }

    /// Finds the entries with these key hashes.
    pub(in crate::cache) fn with_hashes(&self, key_hashes: &[u64], now: Time) -> Vec<KeyDigest> {
        let key_hashes = BTreeSet::from_iter(key_hashes);
        let mut found = Vec::new();
        self.for_each_live(now, |digest, item| {
            if key_hashes.contains(&key_hash(item.key)) {
                found.push(digest);
            }
        });

        found
    }

    /// The digests under which these keys are stored, if they are.
    pub(in crate::cache) fn with_keys(&self, keys: &[Vec<u8>]) -> Vec<KeyDigest> {
        let data = self.read();
        keys.iter().filter_map(|key| data.map.digest_of(key)).collect()
    }

    /// Returns up to `max_bytes` of the keys read in `period` or later, and the period to ask for next time.
    pub(in crate::cache) fn read_since(&self, period: u32, max_bytes: usize, now: Time) -> (Vec<Vec<u8>>, u32) {
        let data = self.read();
        let next_period = data.map.start_read_period();
        let len = data.map.len();

        drop(data);

        // Start at a different position each time, so that the limit does not always cut off the same keys.
        let start = (key_hash(&next_period.to_le_bytes()) % len.max(1) as u64) as usize;
        let mut keys = Vec::new();
        let mut bytes = 0;

        for part in [start..len, 0..start] {
            for from in part.clone().step_by(READS_BATCH_ENTRIES) {
                let data = self.read();
                for item in data.map.read_since(period, from..part.end.min(from + READS_BATCH_ENTRIES), now) {
                    bytes += item.key.len() + KEY_LENGTH_BYTES;

                    if bytes > max_bytes {
                        return (keys, next_period);
                    }

                    keys.push(item.key.to_vec());
                }
            }
        }

        (keys, next_period)
    }
}
