//! Loads the entries of several keys into the processor's cache, before their commands run one by one.
//!
//! A lookup reads a bucket, a slot and a record, each at an address that the previous read supplies, so it waits for
//! memory at least three times. Taking each step for all keys before the next one lets those waits overlap.

use std::hint::black_box;
use std::sync::Arc;

use super::partition::Partition;
use crate::service::UpcomingKey;

/// More reads than this cannot overlap, and would only keep the partitions locked for longer.
const KEYS_PER_PASS: usize = 32;
/// Few hash chains are longer.
const CHAIN_STEPS: usize = 2;

/// Changes nothing, and skips the partitions that are being written.
pub(in crate::cache) fn prefetch<'k>(mut upcoming: impl Iterator<Item = (Arc<Partition>, UpcomingKey<'k>)>) {
    let mut keys = Vec::with_capacity(KEYS_PER_PASS);
    loop {
        keys.clear();
        keys.extend(upcoming.by_ref().take(KEYS_PER_PASS));
        if keys.len() < 2 {
            return;
        }
        let mut lookups = Vec::with_capacity(KEYS_PER_PASS);
        // All locks are taken first, because taking one waits for the reads before it.
        lookups.extend(keys.iter().filter_map(|(partition, upcoming)| {
            let data = partition.try_read()?;
            Some((data.map.hash_of(upcoming.key), 0, data, &upcoming.request_id))
        }));
        for (hash, slot, data, _) in &mut lookups {
            *slot = data.map.table().chain_start(*hash);
        }
        for _ in 0..CHAIN_STEPS {
            for (hash, slot, data, _) in &mut lookups {
                *slot = data.map.table().chain_step(*slot, *hash);
            }
        }
        black_box(lookups.iter().fold(0, |bits, (.., data, id)| bits ^ id.map_or(0, |id| data.dedup.sample(id))));
        black_box(lookups.iter().fold(0, |bits, (_, slot, data, _)| bits ^ data.map.sample_record(*slot)));
    }
}
