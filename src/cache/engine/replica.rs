//! The replica side of the store. A replica starts empty, is filled from chunks of the owner's snapshot, and then
//! applies the owner's writes.
//!
//! Writes continue during a snapshot, so an entry in it may be newer than the snapshot's start. All writes since that
//! start are then applied in order, skipping any that are older than the stored entry. No tombstones are needed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::change::{ChangeDecodeError, DedupUnsupported, Effect};
use super::command::{CacheResponse, Command};
use super::execute::{Encode, entry_metadata, found_entry};
use super::item::{Item, WrittenAt};
use super::limits::UNAVAILABLE;
use super::once::{DEDUP_RETENTION, DedupRecord};
use super::outbox::Outbox;
use super::partition::{Partition, Tenure};
use super::snapshot::{self, SnapshotError};
use super::stats::add;
use super::store::{CacheStore, deadline, live_version};
use crate::replica::Change;
use crate::service::ServiceError;
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Time, Version};

/// A snapshot chunk that is not acknowledged within this time is abandoned.
const CHUNK_IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(60);

impl CacheStore {
    /// Turns the local partition into a replica of another node's.
    pub(super) fn follow(&self, id: PartitionId) {
        if let Some(partition) = self.partition(id) {
            partition.write().follow();
        }
    }

    /// Applies the owner's changes to a replica, in order.
    pub(super) fn apply_changes(&self, id: PartitionId, changes: &[Change]) -> Result<(), ChangeDecodeError> {
        let now = self.clock().now();
        let partition = self.replica_partition(id);
        for Change { version, made, body } in changes {
            let (effect, dedup, behind) = Effect::decode(body)?;
            if let Some(prefix_len) = behind {
                record_pending(&mut partition.write().outbox, &effect, usize::from(prefix_len), *version);
            }
            self.apply_change(&partition, effect, (*version, now.since(*made)), now);
            let memory = &mut partition.write().dedup;
            match dedup {
                Ok(executed) => {
                    memory.mark_ids_from(*made);
                    if let Some(executed) = executed {
                        memory.record(DedupRecord { version: *version, at: *made, executed });
                    }
                }
                Err(DedupUnsupported) => memory.mark_no_ids_until(*made),
            }
        }
        partition.write().dedup.expire(now);
        Ok(())
    }

    fn apply_change(
        &self,
        partition: &Arc<Partition>,
        effect: Effect<'_>,
        (version, age): (Version, Duration),
        now: Time,
    ) {
        // Advance the position first, so that an unchanged position proves that no write was applied, even partly.
        partition.write().wrote(version);
        let expiry = |ttl_ns: Option<u64>| deadline(ttl_ns.map(|ns| Duration::from_nanos(ns).saturating_sub(age)), now);
        match effect {
            Effect::Set { key, value, content_type, ttl_ns, age_ns } => {
                let of_value = age.saturating_add(Duration::from_nanos(age_ns));
                let (deadline, written) = (expiry(ttl_ns), WrittenAt::before(now, of_value));
                self.apply_item(partition, &Item { key, value, content_type, version, deadline, written }, now);
            }
            Effect::Delete { key } => {
                let mut held = partition.write();
                if live_version(&held, key, now).is_some_and(|known| known < version) {
                    held.map.remove(key, now);
                }
            }
            Effect::Invalidate(selector) if guard::holds(Guard::InvalidateCopies) => {
                partition.write().map.invalidate(selector, version);
            }
            Effect::Invalidate(_) => {}
            Effect::Flushed { prefix, upto } => partition.write().outbox.mark_flushed(prefix, upto),
            Effect::Lifetime { key, ttl_ns } => {
                let mut held = partition.write();
                if live_version(&held, key, now).is_some_and(|known| known < version) {
                    let gone = held.map.change_lifetime(key, version, expiry(ttl_ns), now);
                    self.counters.gone(gone);
                }
            }
        }
    }

    /// Stores a replicated entry unless a newer one exists. An entry that does not fit in memory counts as evicted.
    fn apply_item(&self, partition: &Arc<Partition>, item: &Item<'_>, now: Time) {
        let newer = live_version(&partition.read(), item.key, now).is_some_and(|known| known >= item.version);
        if newer {
            return;
        }
        if item.is_expired(now) {
            partition.write().map.remove(item.key, now);
        } else if self.put(partition, item).is_err() {
            // Remove the previous value, so that a stale one is never served.
            partition.write().map.remove(item.key, now);
            add(&self.counters.evicted, 1);
        }
    }

    /// Applies one chunk of an owner's snapshot to a replica. `age` is the time since the chunk was made.
    pub(super) fn apply_chunk(&self, id: PartitionId, chunk: &Bytes, age: Duration) -> Result<(), SnapshotError> {
        let now = self.clock().now();
        let partition = self.replica_partition(id);
        if snapshot::each_pending(chunk, |write| partition.write().outbox.add_synced(&write))? {
            return Ok(());
        }
        if let Some(recalled) = snapshot::dedup_records(chunk, now, age)? {
            let memory = &mut partition.write().dedup;
            recalled.merge_into(memory);
            // A chunk this old comes from a file, whose age depends on a wall clock that may have been changed. Records
            // that look expired may be recent.
            if age > DEDUP_RETENTION {
                memory.mark_unrecorded_until(now);
            }
        }
        partition.write().map.expect_older_until(now + CHUNK_IN_FLIGHT_TIMEOUT);
        snapshot::each_entry(chunk, now, age, |item| {
            self.apply_item(&partition, &item, now);
            Ok(())
        })
    }

    /// Serves a read-only command from a replica.
    pub(super) fn read_replica(
        &self,
        (id, key): (PartitionId, &[u8]),
        command: &Command<'_>,
        encode: &Encode<'_>,
    ) -> Result<Bytes, ServiceError> {
        let rejected =
            || ServiceError::new(UNAVAILABLE, format!("only the owner of partition {id} can serve this request"));
        let (partition, now) = (self.partition(id).ok_or_else(rejected)?, self.clock().now());
        let held = partition.read();
        if !held.is_readable() {
            return Err(rejected());
        }
        let item = held.map.look(key, now);
        let answer = match command {
            Command::Get => CacheResponse::Got(item.map(|item| found_entry(&item, now))),
            Command::Inspect => CacheResponse::Inspected(item.map(|item| entry_metadata(&item, now))),
            Command::Exists => CacheResponse::Exists(item.is_some()),
            _ => return Err(rejected()),
        };
        encode(&answer)
    }

    /// The version of a live entry, in an owned or replicated partition.
    pub(super) fn held_version(&self, id: PartitionId, key: &[u8]) -> Option<Version> {
        let (partition, now) = (self.partition(id)?, self.clock().now());
        live_version(&partition.read(), key, now)
    }

    /// An entry's version and value, in an owned or replicated partition.
    #[cfg(feature = "testing")]
    pub(super) fn held(&self, id: PartitionId, key: &[u8]) -> Option<(Version, Bytes)> {
        let (partition, now) = (self.partition(id)?, self.clock().now());
        let held = partition.read();
        held.map.look(key, now).map(|item| (item.version, Bytes::copy_from_slice(item.value)))
    }

    /// See [`CacheService::damage`](super::CacheService::damage).
    #[cfg(feature = "testing")]
    pub(super) fn damage(&self, id: PartitionId, key: &[u8], value: Option<&[u8]>) -> bool {
        let (Some(partition), now) = (self.partition(id), self.clock().now()) else { return false };
        let mut held = partition.write();
        let Some(value) = value else { return held.map.remove(key, now) == Some(super::map::Liveness::Live) };
        let Some(Item { version, deadline, written, .. }) = held.map.look(key, now) else { return false };
        held.map.insert(&Item { key, value, content_type: b"", version, deadline, written }, now).1
    }

    /// The memory weight of the partition's entries.
    pub(super) fn held_bytes(&self, id: PartitionId) -> Option<u64> {
        self.partition(id).map(|partition| partition.read().map.weight())
    }

    fn replica_partition(&self, id: PartitionId) -> Arc<Partition> {
        self.partition(id).unwrap_or_else(|| self.install(id, Tenure::Replica))
    }
}

/// Records a replicated write, or its rejection, in the outbox, so that a later owner can flush it to the database.
fn record_pending(outbox: &mut Outbox, effect: &Effect<'_>, prefix_len: usize, version: Version) {
    let (key, entry) = match *effect {
        Effect::Set { key, value, content_type, .. } => (key, Some((value, content_type))),
        Effect::Delete { key } => (key, None),
        Effect::Flushed { prefix, upto } => {
            return outbox.mark_rejected(prefix, upto, "the reason was reported to the partition's previous owner");
        }
        _ => return,
    };
    if let Some(prefix) = key.get(..prefix_len) {
        outbox.follow(prefix, (version, key), entry);
    }
}
