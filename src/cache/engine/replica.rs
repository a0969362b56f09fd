//! The replica side of the store. A replica starts empty, is filled from chunks of the owner's snapshot, and then
//! applies the owner's writes.
//!
//! Writes continue during a snapshot, so an entry in it may be newer than the snapshot's start. All writes since that
//! start are then applied in order, skipping any that are older than the stored entry. No tombstones are needed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::store::CacheStore;
use crate::cache::model::item::{Item, WrittenAt, deadline};
use crate::cache::model::limits::UNAVAILABLE;
use crate::cache::protocol::command::{CacheResponse, Command, Encode, entry_metadata, found_entry};
use crate::cache::storage::change::{ChangeDecodeError, DedupUnsupported, Effect};
use crate::cache::storage::dedup::{DEDUP_RETENTION, DedupRecord};
use crate::cache::storage::outbox::Outbox;
use crate::cache::storage::partition::{Partition, PartitionData, PartitionRole, live_version};
use crate::cache::storage::snapshot::{self, SnapshotError};
use crate::cache::storage::stats::add;
use crate::replica::ReplicatedChange;
use crate::service::ServiceError;
use crate::types::guard::Guard;
use crate::types::{PartitionId, Time, Version, guard};

/// How long after one snapshot chunk another may still arrive. A full sync that stalls fails sooner than this.
const CHUNK_IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(60);

/// Applies the owner's changes to a replica, in order.
pub(in crate::cache) fn apply_changes(
    store: &CacheStore,
    id: PartitionId,
    changes: &[ReplicatedChange],
) -> Result<(), ChangeDecodeError> {
    let now = store.now();
    let partition = replica_partition(store, id);
    for ReplicatedChange { version, made: made_at, body } in changes {
        let (effect, dedup, backing_prefix_len) = Effect::decode(body)?;
        let renewed_version = Effect::renewed_version(body, backing_prefix_len);
        if let (Some(prefix_len), None) = (backing_prefix_len, renewed_version) {
            record_pending(&mut partition.write().outbox, &effect, usize::from(prefix_len), *version);
        }
        apply_change(store, &partition, effect, *version, renewed_version, now.since(*made_at), now);
        let records = &mut partition.write().dedup;
        match dedup {
            Ok(executed) => {
                // The owner supports request IDs, although this write may have had none.
                records.mark_ids_from(*made_at);
                if let Some(executed) = executed {
                    records.record(DedupRecord { version: *version, at: *made_at, executed });
                }
            }
            Err(DedupUnsupported) => records.mark_no_ids_until(*made_at),
        }
    }
    partition.write().dedup.expire(now);
    Ok(())
}

/// Applies one change that the owner made `age` ago. `renewed_version` is the version that a renewed entry keeps.
fn apply_change(
    store: &CacheStore,
    partition: &Arc<Partition>,
    effect: Effect<'_>,
    version: Version,
    renewed_version: Option<Version>,
    age: Duration,
    now: Time,
) {
    // Record the version before applying the change. Replica repair relies on this: if no write of a key is
    // recorded, none was applied, even partly.
    partition.write().record_replicated(version, &effect);
    let expiry = |ttl_ns: Option<u64>| deadline(ttl_ns.map(|ns| Duration::from_nanos(ns).saturating_sub(age)), now);
    match effect {
        Effect::Set { key, value, content_type, ttl_ns, age_ns } => {
            let value_age = age.saturating_add(Duration::from_nanos(age_ns));
            let (deadline, written) = (expiry(ttl_ns), WrittenAt::before(now, value_age));
            let version = renewed_version.unwrap_or(version);
            let item = Item { key, value, content_type, version, deadline, written };
            if renewed_version.is_none() || !extend_expiry(store, partition, &item, now) {
                apply_item(store, partition, &item, now);
            }
        }
        Effect::Delete { key } => {
            let mut data = partition.write();
            if live_version(&data, key, now).is_some_and(|stored_version| stored_version < version) {
                data.map.remove(key, now);
            }
        }
        // The guard always holds, except in simulations that disable it to show that this rule is needed.
        Effect::Invalidate(selector) if guard::holds(Guard::InvalidateCopies) => {
            partition.write().map.invalidate(selector, version);
        }
        Effect::Invalidate(_) => {}
        Effect::Flushed { prefix, upto } => partition.write().outbox.mark_flushed(prefix, upto),
        Effect::Requeued { write, .. } => partition.write().outbox.add_synced(&write),
        Effect::Lifetime { key, ttl_ns } => {
            let mut data = partition.write();
            if live_version(&data, key, now).is_some_and(|stored_version| stored_version < version) {
                let removals = data.map.change_expiry(key, version, expiry(ttl_ns), now);
                store.counters.record_removals(removals);
            }
        }
    }
}

/// Applies a renewal to the stored entry. Returns `false` if the replica has no live entry with that version.
fn extend_expiry(store: &CacheStore, partition: &Partition, item: &Item<'_>, now: Time) -> bool {
    let mut data = partition.write();
    let Some(stored) = data.map.peek_key(item.key, now).filter(|stored| stored.version == item.version) else {
        return false;
    };
    // A snapshot may already have delivered a later renewal.
    let deadline = stored.deadline.max(item.deadline);
    store.counters.record_removals(data.map.change_expiry(item.key, item.version, deadline, now));
    true
}

/// Stores a replicated entry unless a newer one exists. An entry that does not fit in memory counts as evicted.
fn apply_item(store: &CacheStore, partition: &Arc<Partition>, item: &Item<'_>, now: Time) {
    let is_superseded =
        live_version(&partition.read(), item.key, now).is_some_and(|stored_version| stored_version >= item.version);
    if is_superseded {
        return;
    }
    if item.is_expired(now) {
        partition.write().map.remove(item.key, now);
    } else if store.insert_versioned(partition, item).is_err() {
        // Remove the previous value, so that a stale one is never served.
        partition.write().map.remove(item.key, now);
        add(&store.counters.evicted, 1);
    }
}

/// Applies one chunk of an owner's snapshot to a replica. `age` is the time since the chunk was made.
pub(in crate::cache) fn apply_chunk(
    store: &CacheStore,
    id: PartitionId,
    chunk: &Bytes,
    age: Duration,
) -> Result<(), SnapshotError> {
    let now = store.now();
    let partition = replica_partition(store, id);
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
    snapshot::each_entry(chunk, now, age, |item| {
        partition.write().record_synced(item.version);
        apply_item(store, &partition, &item, now);
        Ok(())
    })
}

/// Puts back an entry that the replica had evicted and has fetched from the owner. `version_before_fetch` is the
/// replica's last version when it sent the request.
///
/// Returns `false` if the replica may have written the key since then. Such a write may have deleted the entry,
/// and may have left no trace, so the entry must be fetched again.
pub(in crate::cache) fn restore_evicted(
    store: &CacheStore,
    partition: &Arc<Partition>,
    item: &Item<'_>,
    version_before_fetch: Version,
) -> bool {
    let now = store.now();
    // A write that the replica has not received yet must arrive through the log, in order and with its request ID.
    let is_wanted = |data: &PartitionData| {
        data.is_replica() && data.has_received(item.version) && live_version(data, item.key, now).is_none()
    };
    let is_held = store.partition(partition.id).is_some_and(|current| Arc::ptr_eq(&current, partition));
    let content_len = item.key.len() + item.content_type.len() + item.value.len();
    if !is_held || !is_wanted(&partition.read()) || store.ensure_can_ever_fit(content_len, item.value.len()).is_err() {
        return true;
    }
    store.ensure_capacity(partition, item.weight(), now);
    let mut data = partition.write();
    let is_current = data.is_unchanged_since(item.key, version_before_fetch);
    if is_current && is_wanted(&data) {
        // An entry that does not fit stays evicted.
        let _ = store.insert(&mut data, item, now);
    }
    is_current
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
    let (partition, now) = (store.partition(id).ok_or_else(owner_only)?, store.now());
    let data = partition.read();
    if !data.is_readable() || (is_written_through && data.outbox.pending(key).is_some()) {
        return Err(owner_only());
    }
    let item = if matches!(command, Command::Get) { data.map.get(key, now) } else { data.map.peek_key(key, now) };
    let response = match command {
        Command::Get => CacheResponse::Got(item.map(|item| found_entry(&item, now))),
        Command::Inspect => CacheResponse::Inspected(item.map(|item| entry_metadata(&item, now))),
        Command::Exists => CacheResponse::Exists(item.is_some()),
        _ => return Err(owner_only()),
    };
    encode(&response)
}

/// Returns the partition, installing an empty replica if this node does not hold it.
fn replica_partition(store: &CacheStore, id: PartitionId) -> Arc<Partition> {
    store.partition(id).unwrap_or_else(|| store.install(id, PartitionRole::Replica))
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
