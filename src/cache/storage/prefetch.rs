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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cache::model::item::{Item, NEVER, WrittenAt};
    use crate::cache::storage::partition::PartitionRole;
    use crate::types::{PartitionId, RequestId, Time, Version};

    #[test]
    fn a_prefetch_is_not_a_read_and_does_not_wait_for_a_writer() {
        let id = PartitionId::new(0);
        let now = Time::ZERO;
        let partitions =
            [0, 1, 2].map(|seed| Arc::new(Partition::new(id, PartitionRole::Replica, seed, now, &Arc::default())));
        let [filled, locked, _empty] = &partitions;
        let keys = Vec::from_iter((0..100_u8).map(|number| [number]));

        filled.write().map.resize(100_000, now);

        for key in &keys[..50] {
            let version = Version::default();
            let written = WrittenAt::before(now, Duration::ZERO);
            filled
                .write()
                .map
                .insert(&Item { key, value: b"", content_type: b"", version, deadline: NEVER, written }, now);
        }

        let _writer = locked.write();
        let request_id = Some(RequestId::from_u128(1));
        let upcoming = keys.iter().map(|key| UpcomingKey { partition: id, key, request_id });

        prefetch(partitions.iter().cycle().cloned().zip(upcoming));
        assert_eq!(filled.read().map.read_since(0, 0..50, now).count(), 0);
    }
}
