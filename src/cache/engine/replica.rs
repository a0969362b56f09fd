//! The replica side of the store. A replica starts empty, is filled from chunks of the owner's snapshot, and then
//! applies the owner's writes.
//!
//! Writes continue during a snapshot, so an entry in it may be newer than the snapshot's start. All writes since that
//! start are then applied in order, skipping any that are older than the stored entry. No tombstones are needed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::store::CacheStore;
use crate::cache::model::item::{Item, NEVER, WrittenAt};
use crate::cache::model::limits::UNAVAILABLE;
use crate::cache::protocol::command::{CacheResponse, Command, Encode, entry_metadata, found_entry};
use crate::cache::storage::bounded_map::KeyLookup;
use crate::cache::storage::budget::Purpose;
use crate::cache::storage::change::{ChangeDecodeError, DedupUnsupported, Effect};
use crate::cache::storage::dedup::{DEDUP_RETENTION, DedupRecord};
use crate::cache::storage::outbox::Outbox;
use crate::cache::storage::partition::{Locked, Partition, PartitionData, live_version};
use crate::cache::storage::snapshot::{self, SnapshotError};
use crate::cache::storage::stats::add;
use crate::replica::ReplicatedChange;
use crate::service::ServiceError;
use crate::types::guard::Guard;
use crate::types::{PartitionId, Time, Version, guard};

/// How long after one snapshot chunk another may still arrive. A full sync that stalls fails sooner than this.
const CHUNK_IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum changes applied per lock acquisition, which bounds how long they block reads.
const APPLY_BATCH_CHANGES: usize = 256;

/// Applies the owner's changes to a replica, in order.
pub(in crate::cache) fn apply_changes(
    store: &CacheStore,
    id: PartitionId,
    changes: &[ReplicatedChange],
) -> Result<(), ChangeDecodeError> {
    let now = store.now();
    let partition = store.replica(id);
    for batch in changes.chunks(APPLY_BATCH_CHANGES) {
        let mut data = partition.write();
        for change in batch {
            data = apply_change(store, &partition, data, change, now)?;
        }

        data.dedup.expire(now);
    }

    Ok(())
}

fn apply_change<'a>(
    store: &CacheStore,
    partition: &'a Arc<Partition>,
    mut data: Locked<'a>,
    &ReplicatedChange { version, made: made_at, ref body }: &ReplicatedChange,
    now: Time,
) -> Result<Locked<'a>, ChangeDecodeError> {
    let (effect, dedup, backing_prefix_len) = Effect::decode(body)?;

    // The version that a renewed entry keeps.
    let renewed_version = Effect::renewed_version(body, backing_prefix_len);
    if let (Some(prefix_len), None) = (backing_prefix_len, renewed_version) {
        record_pending(&mut data.outbox, &effect, usize::from(prefix_len), version);
    }

    // Record the version before applying the change. Replica repair relies on this: if no write of a key is
    // recorded, none was applied, even partly.
    data.record_replicated(version, &effect);

    // A change that is dated after `now` counts as just made.
    let made_ns = made_at.min(now).as_nanos();
    let expiry = |ttl_ns: Option<u64>| ttl_ns.map_or(NEVER, |ns| Time::from_nanos(made_ns.saturating_add(ns)).max(now));
    let is_older = |data: &PartitionData, key| live_version(data, key, now).is_some_and(|stored| stored < version);

    match effect {
        Effect::Set { key, value, content_type, ttl_ns, age_ns } => {
            let written = WrittenAt::nanos_before(Time::from_nanos(made_ns), age_ns);
            let version = renewed_version.unwrap_or(version);
            let item = Item { key, value, content_type, version, deadline: expiry(ttl_ns), written };

            if renewed_version.is_none() {
                data = apply_item(store, partition, data, &item, Purpose::Write, now);
            } else if !extend_expiry(store, &mut data, &item, now) {
                data = apply_item(store, partition, data, &item, Purpose::Copy, now);
            }
        }
        Effect::Delete { key } if is_older(&data, key) => _ = data.map.remove(key, now),
        Effect::Lifetime { key, ttl_ns } if is_older(&data, key) => {
            store.counters.record_removals(data.map.change_expiry(key, version, expiry(ttl_ns), now));
        }
        // The guard always holds, except in simulations that disable it to show that this rule is needed.
        Effect::Invalidate(selector) if guard::holds(Guard::InvalidateCopies) => data.map.invalidate(selector, version),
        Effect::Delete { .. } | Effect::Lifetime { .. } | Effect::Invalidate(_) => {}
        Effect::Flushed { prefix, upto } => data.outbox.mark_flushed(prefix, upto),
        Effect::Requeued { write, .. } => data.outbox.add_synced(&write),
    }

    match dedup {
        Ok(executed) => {
            // The owner supports request IDs, although this write may have had none.
            data.dedup.mark_ids_from(made_at);

            if let Some(executed) = executed {
                data.dedup.record(DedupRecord { version, at: made_at, executed });
            }
        }
        Err(DedupUnsupported) => data.dedup.mark_no_ids_until(made_at),
    }

    Ok(data)
}

/// Applies a renewal to the stored entry. Returns `false` if the replica has no live entry with that version.
fn extend_expiry(store: &CacheStore, data: &mut PartitionData, item: &Item<'_>, now: Time) -> bool {
    let Some(stored) = data.map.peek_key(item.key, now).filter(|stored| stored.version == item.version) else {
        return false;
    };

    // A snapshot may already have delivered a later renewal.
    let deadline = stored.deadline.max(item.deadline);
    store.counters.record_removals(data.map.change_expiry(item.key, item.version, deadline, now));
    true
}

/// Stores a replicated entry unless a newer one exists. An entry that does not fit in memory counts as evicted.
fn apply_item<'a>(
    store: &CacheStore,
    partition: &'a Arc<Partition>,
    mut data: Locked<'a>,
    item: &Item<'_>,
    purpose: Purpose,
    now: Time,
) -> Locked<'a> {
    let is_superseded = |lookup: &KeyLookup| lookup.live_version.is_some_and(|stored| stored >= item.version);
    let mut lookup = data.map.look_up(item.key, now);
    if is_superseded(&lookup) {
        return data;
    }

    if item.is_expired(now) || store.ensure_can_ever_fit(item.content_len(), item.value.len()).is_err() {
        // Remove the previous value, so that a stale one is never served.
        match item.is_expired(now) {
            true => _ = data.map.remove(item.key, now),
            false => data.map.evict_key(item.key, now),
        }

        add(&store.counters.evicted, u64::from(!item.is_expired(now)));
        return data;
    }

    if !data.map.has_room_for(item.weight()) {
        data = match purpose {
            Purpose::Write if !store.is_replaying.load(Ordering::Relaxed) => {
                store.make_room(partition, data, item.key, item.weight(), now)
            }
            _ => store.make_room_for_copy(partition, data, item, now),
        };
        lookup = data.map.look_up(item.key, now);
    }

    if !is_superseded(&lookup) && store.insert_at(&lookup, &mut data, item, now).is_err() {
        data.map.evict_key(item.key, now);
        add(&store.counters.evicted, 1);
    }

    data
}

/// Applies one chunk of an owner's snapshot to a replica. `age` is the time since the chunk was made.
pub(in crate::cache) fn apply_chunk(
    store: &CacheStore,
    id: PartitionId,
    chunk: &Bytes,
    age: Duration,
) -> Result<(), SnapshotError> {
    let now = store.now();
    let partition = store.replica(id);
    if snapshot::each_pending(chunk, |write| partition.write().outbox.add_synced(&write))? {
        return Ok(());
    }

    if let Some(received) = snapshot::dedup_records(chunk, now, age)? {
        let mut data = partition.write();
        received.merge_into(&mut data);

        // A chunk this old comes from a file, whose age is measured by a wall clock that may have been changed.
        // Deduplication records that look expired may be recent, so treat the outcome of earlier requests as unknown.
        if age > DEDUP_RETENTION {
            data.dedup.mark_unrecorded_until(now);
        }
    }

    // Later chunks may hold entries that an invalidation covers, so keep invalidations active until those have arrived.
    partition.write().map.defer_sweep_until(now + CHUNK_IN_FLIGHT_TIMEOUT);

    snapshot::each_entry_with_uses(chunk, now, age, |item, uses| {
        let mut data = partition.write();
        data.record_synced(item.version);

        apply_item(store, &partition, data, &item, Purpose::Copy, now).map.restore_uses(item.key, uses);
        Ok(())
    })
}

/// Puts back an entry that the replica had evicted and has received from the owner. `is_current` tells whether the
/// replica has certainly applied no write of the key since the owner read the entry.
///
/// Returns `false` if it may have. Such a write may have deleted the entry, and may have left no trace, so the entry
/// must be sent again.
pub(in crate::cache) fn restore_evicted(
    store: &CacheStore,
    partition: &Arc<Partition>,
    item: &Item<'_>,
    uses: u8,
    is_current: impl Fn(&PartitionData) -> bool,
) -> bool {
    let now = store.now();

    // A write that the replica has not received yet must arrive through the log, in order and with its request ID.
    let is_wanted = |data: &PartitionData| {
        data.is_replica() && data.has_received(item.version) && live_version(data, item.key, now).is_none()
    };

    if !store.holds(partition) || !is_wanted(&partition.read()) {
        return true;
    }

    let can_fit = store.ensure_can_ever_fit(item.content_len(), item.value.len()).is_ok();
    let mut data = partition.write();
    if can_fit {
        data = store.make_room_for_copy(partition, data, item, now);
    }

    if !is_current(&data) {
        return false;
    }

    if is_wanted(&data) {
        match can_fit && store.insert(&mut data, item, now).is_ok() {
            true => data.map.restore_uses(item.key, uses),
            false => data.map.evict_key(item.key, now),
        }
    }

    true
}

/// Serves a read-only command from a replica. A write-through key is left to the owner while the database may still
/// reject its value.
pub(in crate::cache) fn read_replica(
    store: &CacheStore,
    id: PartitionId,
    key: &[u8],
    is_written_through: bool,
    command: &Command<'_>,
    encode: &Encode<'_>,
) -> Result<Bytes, ServiceError> {
    let owner_only =
        || ServiceError::new(UNAVAILABLE, format!("only the owner of partition {id} can serve this request"));
    let partition = store.partition(id).ok_or_else(owner_only)?;
    let now = store.now();
    let data = partition.read();

    if !data.is_readable() || (is_written_through && data.outbox.pending(key).is_some()) {
        return Err(owner_only());
    }

    let item = if matches!(command, Command::Get) { data.map.get(key, now) } else { data.map.peek_key(key, now) };

    if !store.missing_stores.is_empty() {
        store.missing_stores.check(key, command, item.is_some())?;
    }

    let response = match command {
        Command::Get => {
            add(if item.is_some() { store.counters.hits.local() } else { store.counters.misses.local() }, 1);
            CacheResponse::Got(item.map(|item| found_entry(&item, now)))
        }
        Command::Inspect => CacheResponse::Inspected(item.map(|item| entry_metadata(&item, now))),
        Command::Exists => CacheResponse::Exists(item.is_some()),
        _ => return Err(owner_only()),
    };

    encode(&response)
}

/// Records a replicated write in the outbox (the writes that the backing database lacks), so that this node can flush
/// it if it becomes the owner. `prefix_len` is the length of the key prefix that selects the database.
fn record_pending(outbox: &mut Outbox, effect: &Effect<'_>, prefix_len: usize, version: Version) {
    let (key, entry) = match *effect {
        Effect::Set { key, value, content_type, .. } => (key, Some((value, content_type))),
        Effect::Delete { key } => (key, None),
        // With a prefix length, this effect means that the database rejected the write at `upto`.
        Effect::Flushed { prefix, upto } => {
            return outbox.mark_rejected(prefix, upto, "the reason was reported to the partition's previous owner");
        }
        _ => return,
    };

    if let Some(prefix) = key.get(..prefix_len) {
        outbox.add_replicated(prefix, version, key, entry);
    }
}
