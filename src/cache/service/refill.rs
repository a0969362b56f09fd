//! Both sides of a refill: before a handoff, the owner sends the target the entries that its replica has evicted.
//!
//! The target first reserves room, so that its other copies spare the partition until it owns it. Reads and writes
//! continue meanwhile. Start at `RefillSender::step` and `apply`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cache::engine::ownership_room::DECLINE_REPORTED_FOR;
use crate::cache::engine::replica::restore_evicted;
use crate::cache::engine::store::CacheStore;
use crate::cache::model::hashing::KeyDigest;
use crate::cache::protocol::command::WireKey;
use crate::cache::protocol::refill::{RefillCommand, RefillReply};
use crate::cache::storage::partition::{Partition, PartitionData, live_version};
use crate::cache::storage::snapshot::{self, SnapshotWriter};
use crate::service::{AppliedRefill, BoxError, Refill, RefillPosition, RefillStep};
use crate::types::guard::{self, Guard};
use crate::types::{BinaryError, Clock, PartitionId};

/// How long a target expects the partition after a message of its refill. This covers `on_release` and the claim.
const RESERVATION_TIME: Duration = Duration::from_secs(60);
const KEYS_PER_MESSAGE_MAX: usize = 2048;
const KEY_BYTES_PER_MESSAGE_MAX: usize = 64 * 1024;
/// The bytes that encode a key's length in a message.
const KEY_LENGTH_BYTES: usize = 2;
/// A batch is compared again if the target has skipped an entry. That needs an invalidation, or a thousand writes, to
/// overtake one message. The bound keeps a drain from stalling if it happens every time.
const COMPARISONS_MAX: u32 = 16;

pub(super) struct RefillSender {
    partition: Arc<Partition>,
    clock: Arc<dyn Clock>,
    is_forced: bool,
    max_bytes: usize,
    /// From the response to `Reserve`.
    target_evictions: u64,
    /// The entries that are not yet compared. Those least worth keeping are last, and are sent first.
    uncompared: Vec<KeyDigest>,
    /// The entries of the last `Keys`, and how often they have been compared.
    batch: Vec<KeyDigest>,
    comparisons: u32,
    /// The entries of the batch that the target lacks.
    lacking: Option<SnapshotWriter>,
    has_skipped: bool,
}

impl RefillSender {
    pub(super) fn new(partition: Arc<Partition>, clock: Arc<dyn Clock>, is_forced: bool, max_bytes: usize) -> Self {
        Self {
            partition,
            clock,
            is_forced,
            max_bytes,
            target_evictions: 0,
            uncompared: Vec::new(),
            batch: Vec::new(),
            comparisons: 0,
            lacking: None,
            has_skipped: false,
        }
    }

    /// A partition that loses entries where it is gains nothing by staying.
    fn has_evicted_since_decline(&self) -> bool {
        let data = self.partition.read();
        let recent = data.last_decline.filter(|(at, _)| self.clock.now().since(*at) < DECLINE_REPORTED_FOR);

        recent.is_some_and(|(_, evictions)| data.map.evictions() > evictions)
    }

    fn next_message(&mut self) -> Result<RefillStep, BoxError> {
        if let Some(chunk) = self.lacking.as_mut().and_then(SnapshotWriter::next_entry_chunk) {
            return send(&RefillCommand::Entries(&chunk?));
        }

        if std::mem::take(&mut self.has_skipped) && self.comparisons < COMPARISONS_MAX {
            self.uncompared.extend(self.batch.iter().rev());
        } else {
            self.comparisons = 0;
        }

        if self.uncompared.is_empty() {
            return send(&RefillCommand::Finish { evictions: self.target_evictions });
        }

        self.comparisons += 1;
        self.send_keys()
    }

    fn send_keys(&mut self) -> Result<RefillStep, BoxError> {
        let now = self.clock.now();
        let data = self.partition.read();
        let max_bytes = KEY_BYTES_PER_MESSAGE_MAX.min(self.max_bytes / 2);

        let mut keys = Vec::new();
        let mut bytes = 0;
        self.batch.clear();

        while keys.len() < KEYS_PER_MESSAGE_MAX && bytes < max_bytes {
            let Some(digest) = self.uncompared.pop() else { break };
            let Some(item) = data.map.peek(digest, now) else { continue };

            bytes += item.key.len() + KEY_LENGTH_BYTES;
            keys.push(WireKey(item.key));
            self.batch.push(digest);
        }

        send(&RefillCommand::Keys(keys))
    }

    fn queue_entries(&mut self, indexes: &[u32]) {
        // The writer starts at the end.
        let digests = indexes.iter().rev().filter_map(|index| self.batch.get(*index as usize).copied()).collect();
        let partition = Arc::clone(&self.partition);

        self.lacking = Some(SnapshotWriter::for_refill(partition, digests, self.max_bytes, Arc::clone(&self.clock)));
    }
}

impl Refill for RefillSender {
    fn step(&mut self, response: Option<&[u8]>) -> Result<RefillStep, BoxError> {
        let Some(response) = response else {
            let bytes = self.partition.read().bytes();
            let is_forced = self.is_forced || self.has_evicted_since_decline();

            return send(&RefillCommand::Reserve { bytes, is_forced });
        };

        match postcard::from_bytes(response).map_err(BinaryError::from)? {
            RefillReply::NoRoom => {
                let mut data = self.partition.write();
                data.last_decline = Some((self.clock.now(), data.map.evictions()));

                return Ok(RefillStep::NoRoom);
            }
            RefillReply::Complete => return Ok(RefillStep::Done),
            RefillReply::MayLackEntries { evictions } => {
                self.target_evictions = evictions;
                self.uncompared = self.partition.read().map.digests_by_priority();
            }
            RefillReply::Lacking(indexes) => self.queue_entries(&indexes),
            RefillReply::Stored { has_skipped } => self.has_skipped |= has_skipped,
        }

        self.next_message()
    }
}

fn send(command: &RefillCommand<'_>) -> Result<RefillStep, BoxError> {
    Ok(RefillStep::Send(postcard::to_vec(command)?.into()))
}

/// Applies a message of the owner to the local replica.
pub(super) fn apply(
    store: &CacheStore,
    id: PartitionId,
    position: RefillPosition,
    message: &Bytes,
    age: Duration,
) -> Result<AppliedRefill, BoxError> {
    let command: RefillCommand<'_> = postcard::from_bytes(message).map_err(BinaryError::from)?;
    let partition = store.replica(id);
    let needs_checkpoint = matches!(command, RefillCommand::Finish { .. });

    if !matches!(command, RefillCommand::Reserve { .. }) {
        store.expect_ownership(id, 0, RESERVATION_TIME);
    }

    let reply = match command {
        RefillCommand::Reserve { bytes, is_forced } => reserve(store, &partition, bytes, is_forced),
        RefillCommand::Keys(keys) => find_lacking(store, &partition, &keys),
        RefillCommand::Entries(chunk) => store_entries(store, &partition, position, &message.slice_ref(chunk), age)?,
        RefillCommand::Finish { evictions } => {
            partition.write().mark_complete(evictions);
            RefillReply::Complete
        }
    };

    Ok(AppliedRefill { response: postcard::to_vec(&reply)?.into(), needs_checkpoint })
}

fn reserve(store: &CacheStore, partition: &Arc<Partition>, bytes: u64, is_forced: bool) -> RefillReply {
    let has_room = store.reserve_for_ownership(partition.id, bytes, RESERVATION_TIME);

    if !has_room {
        if !is_forced && guard::holds(Guard::ShareFitsFirst) {
            return RefillReply::NoRoom;
        }

        store.expect_ownership(partition.id, bytes, RESERVATION_TIME);
    }

    // `is_complete` would not do: it may refer to an earlier owner, which had evicted more than this one.
    let data = partition.read();
    match data.may_lack_entries() && guard::holds(Guard::EvictedGainsNothing) {
        true => RefillReply::MayLackEntries { evictions: data.map.evictions() },
        false => RefillReply::Complete,
    }
}

fn find_lacking(store: &CacheStore, partition: &Arc<Partition>, keys: &[WireKey<'_>]) -> RefillReply {
    let now = store.now();
    partition.write().begin_fetch(now);

    let data = partition.read();
    let lacking = (0..).zip(keys).filter(|(_, key)| live_version(&data, key.0, now).is_none());

    RefillReply::Lacking(lacking.map(|(index, _)| index).collect())
}

fn store_entries(
    store: &CacheStore,
    partition: &Arc<Partition>,
    RefillPosition { owner_at, replica_at }: RefillPosition,
    chunk: &Bytes,
    age: Duration,
) -> Result<RefillReply, BoxError> {
    let now = store.now();
    let mut has_skipped = false;

    partition.write().record_synced(replica_at);
    partition.write().begin_fetch(now);

    snapshot::each_entry_with_uses(chunk, now, age, |item, uses| {
        // A write that has overtaken the message may have deleted the entry.
        let is_current = |data: &PartitionData| replica_at <= owner_at || data.is_unchanged_since(item.key, owner_at);

        if !item.is_expired(now) {
            has_skipped |= !restore_evicted(store, partition, &item, uses, is_current);
        }

        Ok(())
    })?;

    Ok(RefillReply::Stored { has_skipped })
}
