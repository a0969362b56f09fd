//! A partition's pending writes to the backing database. The owner and its replicas hold them beside the entries until
//! the database has them.
//!
//! Only the latest write of each key is retained. Progress is replicated as a watermark: a version up to which every
//! write is in the database. The watermark also covers rejected writes, so that no later owner sends them again.
//!
//! To *flush* a write is to send it to the database, which `backing::flush` does. Each database serves one key prefix
//! and has its own queue and watermark. Start at `Outbox`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::cache::model::encoding::as_bytes;
use crate::types::{PartitionId, Version};

/// Memory overhead of a write, beyond its key and value.
const WRITE_OVERHEAD_BYTES: usize = 160;
/// Number of database rejections retained for callers that are still waiting.
const REJECTIONS_MAX: usize = 1024;

/// Node-wide accounting of pending writes, for both owned and replicated partitions.
#[derive(Debug, Default)]
pub(in crate::cache) struct PendingWrites {
    bytes: AtomicU64,
    /// Pending bytes per prefix, so that a slow database does not block writes to another.
    by_prefix: Mutex<BTreeMap<Box<[u8]>, Arc<AtomicU64>>>,
    /// Notified whenever the pending bytes decrease.
    pub(in crate::cache) bytes_released: Notify,
    /// Partitions with writes to flush.
    scheduled: Mutex<BTreeSet<PartitionId>>,
    flush_wanted: Notify,
}

impl PendingWrites {
    pub(in crate::cache) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Pending bytes of the keys with this prefix.
    pub(in crate::cache) fn bytes_of(&self, prefix: &[u8]) -> u64 {
        self.prefix_counter(prefix).load(Ordering::Relaxed)
    }

    fn prefix_counter(&self, prefix: &[u8]) -> Arc<AtomicU64> {
        let mut counters = self.by_prefix.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(counters.entry(prefix.into()).or_default())
    }

    pub(in crate::cache) fn schedule_flush(&self, partition: PartitionId) {
        self.scheduled.lock().unwrap_or_else(PoisonError::into_inner).insert(partition);
        self.flush_wanted.notify_one();
    }

    /// Waits until some partitions have writes to flush, and takes them.
    pub(in crate::cache) async fn take_scheduled(&self) -> BTreeSet<PartitionId> {
        loop {
            let scheduled = std::mem::take(&mut *self.scheduled.lock().unwrap_or_else(PoisonError::into_inner));
            if !scheduled.is_empty() {
                return scheduled;
            }
            self.flush_wanted.notified().await;
        }
    }

    fn release(&self, prefix_bytes: &AtomicU64, bytes: u64) {
        prefix_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.bytes_released.notify_waiters();
    }
}

/// A value and its content type.
type OutboxValue = (Box<[u8]>, Box<[u8]>);

/// A borrowed value and content type, or `None` for a deletion.
pub(super) type OutboxEntry<'a> = Option<(&'a [u8], &'a [u8])>;

#[derive(Debug)]
struct QueuedWrite {
    key: Box<[u8]>,
    /// Version of the oldest unflushed write of the key, which this write supersedes.
    since: Version,
    entry: Option<OutboxValue>,
}

impl QueuedWrite {
    fn bytes(&self) -> u64 {
        let entry = self.entry.as_ref().map_or(0, |(value, content_type)| value.len() + content_type.len());
        // The key is stored twice: here and in `PrefixQueue::by_key`.
        (WRITE_OVERHEAD_BYTES + 2 * self.key.len() + entry) as u64
    }
}

/// Wire form of a pending write, for a full sync.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::cache) struct PendingWrite<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(super) prefix: &'a [u8],
    version: Version,
    /// See [`QueuedWrite::since`].
    since: Version,
    #[serde(serialize_with = "as_bytes")]
    key: &'a [u8],
    /// `false` for a deletion.
    exists: bool,
    #[serde(serialize_with = "as_bytes")]
    value: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    content_type: &'a [u8],
}

/// How far a write has got towards the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cache) enum WriteStatus {
    Pending,
    Flushed,
    Rejected(String),
}

/// A write to send to the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cache) struct DueWrite {
    pub(in crate::cache) version: Version,
    pub(in crate::cache) key: Box<[u8]>,
    /// Value and content type, or `None` for a deletion.
    pub(in crate::cache) entry: Option<OutboxValue>,
}

/// A pending write that the database has rejected.
#[derive(Debug)]
pub(in crate::cache) struct DatabaseRejection {
    pub(in crate::cache) prefix: Box<[u8]>,
    pub(in crate::cache) key: Box<[u8]>,
    pub(in crate::cache) version: Version,
    pub(in crate::cache) reason: String,
}

/// A rejection that is retained for callers that are still waiting. It covers the key's writes from `since` to
/// `version`, because the rejected write superseded them.
#[derive(Debug)]
struct RecentRejection {
    key: Box<[u8]>,
    since: Version,
    version: Version,
    reason: String,
}

/// One partition's pending writes to one database, that is, for one key prefix.
#[derive(Debug, Default)]
struct PrefixQueue {
    pending: BTreeMap<Version, QueuedWrite>,
    by_key: BTreeMap<Box<[u8]>, Version>,
    /// Every write up to this version is in the database or was rejected by it.
    flushed: Version,
    /// The database has rejected this write, the oldest pending one, for this reason. It stays pending until the owner
    /// has appended the rejection to the replication log.
    rejected: Option<(Version, String)>,
    /// Newest first.
    recent_rejections: VecDeque<RecentRejection>,
    /// Node-wide pending bytes for this prefix.
    prefix_bytes: Arc<AtomicU64>,
}

/// The pending writes of one partition.
#[derive(Debug)]
pub(in crate::cache) struct Outbox {
    queues: BTreeMap<Box<[u8]>, PrefixQueue>,
    partition: PartitionId,
    /// Notified whenever a write is flushed or rejected.
    pub(in crate::cache) settled: Arc<Notify>,
    node_totals: Arc<PendingWrites>,
}

impl Outbox {
    pub(super) fn new(partition: PartitionId, node_totals: Arc<PendingWrites>) -> Self {
        Self { queues: BTreeMap::new(), partition, settled: Arc::default(), node_totals }
    }

    /// Makes this node responsible for flushing the pending writes.
    pub(super) fn begin(&mut self) {
        // Forget a rejection from an earlier period of ownership: another owner may have flushed that write since.
        self.queues.values_mut().for_each(|queue| queue.rejected = None);
        if !self.is_empty() {
            self.node_totals.schedule_flush(self.partition);
        }
    }

    pub(in crate::cache) fn is_empty(&self) -> bool {
        self.queues.values().all(|queue| queue.pending.is_empty())
    }

    /// Number of pending writes.
    pub(in crate::cache) fn len(&self) -> usize {
        self.queues.values().map(|queue| queue.pending.len()).sum()
    }

    /// Queues a write at the owner and schedules a flush.
    pub(in crate::cache) fn add(&mut self, prefix: &[u8], version: Version, key: &[u8], entry: OutboxEntry<'_>) {
        self.enqueue(prefix, version, version, key, entry);
        self.node_totals.schedule_flush(self.partition);
    }

    /// Queues a write at a replica, without scheduling a flush.
    pub(in crate::cache) fn add_replicated(
        &mut self,
        prefix: &[u8],
        version: Version,
        key: &[u8],
        entry: OutboxEntry<'_>,
    ) {
        self.enqueue(prefix, version, version, key, entry);
    }

    fn enqueue(&mut self, prefix: &[u8], version: Version, since: Version, key: &[u8], entry: OutboxEntry<'_>) {
        if !self.queues.contains_key(prefix) {
            self.queues.insert(
                prefix.into(),
                PrefixQueue { prefix_bytes: self.node_totals.prefix_counter(prefix), ..PrefixQueue::default() },
            );
        }
        let Some(queue) = self.queues.get_mut(prefix) else { return };
        if version <= queue.flushed || queue.by_key.get(key).is_some_and(|queued_version| *queued_version >= version) {
            return;
        }
        let superseded = queue.by_key.insert(key.into(), version).and_then(|version| queue.pending.remove(&version));
        let since = superseded.as_ref().map_or(since, |superseded| superseded.since.min(since));
        let entry = entry.map(|(value, content_type)| (value.into(), content_type.into()));
        let pending = QueuedWrite { key: key.into(), since, entry };
        for total in [&queue.prefix_bytes, &self.node_totals.bytes as &AtomicU64] {
            total.fetch_add(pending.bytes(), Ordering::Relaxed);
            total.fetch_sub(superseded.as_ref().map_or(0, QueuedWrite::bytes), Ordering::Relaxed);
        }
        queue.pending.insert(version, pending);
    }

    /// The key's latest write, if the database does not have it yet.
    pub(in crate::cache) fn pending(&self, key: &[u8]) -> Option<OutboxEntry<'_>> {
        let find = |queue: &'_ PrefixQueue| queue.by_key.get(key).copied();
        self.queues.values().filter(|queue| !queue.pending.is_empty()).find_map(|queue| {
            let pending = queue.pending.get(&find(queue)?)?;
            Some(pending.entry.as_ref().map(|(value, content_type)| (&**value, &**content_type)))
        })
    }

    /// The version of the oldest write that the database lacks, including writes that later ones have superseded.
    pub(super) fn oldest_unflushed(&self) -> Option<Version> {
        self.queues.values().flat_map(|queue| queue.pending.values()).map(|pending| pending.since).min()
    }

    /// The prefixes that have pending writes.
    pub(in crate::cache) fn prefixes(&self) -> Vec<Box<[u8]>> {
        let non_empty = self.queues.iter().filter(|(_, queue)| !queue.pending.is_empty());
        non_empty.map(|(prefix, _)| prefix.clone()).collect()
    }

    /// The oldest pending writes, in order. Once they are flushed, the watermark can advance to the last of them.
    pub(in crate::cache) fn next_batch(&self, prefix: &[u8], max_writes: usize, max_bytes: u64) -> Vec<DueWrite> {
        let Some(queue) = self.queues.get(prefix) else { return Vec::new() };
        let mut bytes = 0;
        let fits = |(_, pending): &(&Version, &QueuedWrite)| {
            let is_first = bytes == 0;
            bytes += pending.bytes();
            is_first || bytes <= max_bytes
        };
        let due = queue.pending.iter().take(max_writes).take_while(fits);
        due.map(|(version, pending)| DueWrite {
            version: *version,
            key: pending.key.clone(),
            entry: pending.entry.clone(),
        })
        .collect()
    }

    /// Advances the watermark: every write up to `upto` is in the database.
    pub(in crate::cache) fn mark_flushed(&mut self, prefix: &[u8], upto: Version) {
        let node_totals = &self.node_totals;
        let new_queue = || PrefixQueue { prefix_bytes: node_totals.prefix_counter(prefix), ..PrefixQueue::default() };
        let queue = self.queues.entry(prefix.into()).or_insert_with(new_queue);
        queue.flushed = queue.flushed.max(upto);
        let later = queue.pending.split_off(&Version { sequence: upto.sequence + 1, ..upto });
        let mut bytes = 0;
        for pending in std::mem::replace(&mut queue.pending, later).into_values() {
            queue.by_key.remove(&pending.key);
            bytes += pending.bytes();
        }
        self.node_totals.release(&queue.prefix_bytes, bytes);
        self.settled.notify_waiters();
    }

    /// Notes that the database has rejected a write and has all writes before it. The write stays pending until
    /// `mark_rejected` removes it.
    pub(in crate::cache) fn note_rejection(&mut self, prefix: &[u8], version: Version, reason: &str) {
        let Some(queue) = self.queues.get_mut(prefix) else { return };
        queue.rejected = Some((version, reason.to_owned()));
        self.settled.notify_waiters();
    }

    /// The rejections that the owner has yet to append to the replication log. Omits a rejected write that a later
    /// write of its key has superseded.
    pub(in crate::cache) fn rejections(&self) -> impl Iterator<Item = DatabaseRejection> {
        self.queues.iter().filter_map(|(prefix, queue)| {
            let (version, reason) = queue.rejected.as_ref()?;
            let key = queue.pending.get(version)?.key.clone();
            Some(DatabaseRejection { prefix: prefix.clone(), key, version: *version, reason: reason.clone() })
        })
    }

    /// The versions of the writes that were rejected recently.
    pub(super) fn rejected_versions(&self) -> BTreeSet<Version> {
        self.queues
            .values()
            .flat_map(|queue| queue.recent_rejections.iter().map(|rejection| rejection.version))
            .collect()
    }

    /// Removes a write that the database has rejected, and records the reason.
    pub(in crate::cache) fn mark_rejected(&mut self, prefix: &[u8], version: Version, reason: &str) {
        let Some(queue) = self.queues.get_mut(prefix) else { return };
        if let Some(pending) = queue.pending.remove(&version) {
            queue.by_key.remove(&pending.key);
            self.node_totals.release(&queue.prefix_bytes, pending.bytes());
            queue.recent_rejections.truncate(REJECTIONS_MAX - 1);
            queue.recent_rejections.push_front(RecentRejection {
                key: pending.key,
                since: pending.since,
                version,
                reason: reason.to_owned(),
            });
        }
        self.settled.notify_waiters();
    }

    /// The status of the write of `key` at `version`.
    pub(in crate::cache) fn status(&self, prefix: &[u8], key: &[u8], version: Version) -> WriteStatus {
        let Some(queue) = self.queues.get(prefix) else { return WriteStatus::Flushed };
        let rejected = queue
            .recent_rejections
            .iter()
            .find(|rejection| *rejection.key == *key && (rejection.since..=rejection.version).contains(&version));
        if let Some(RecentRejection { reason, .. }) = rejected {
            return WriteStatus::Rejected(reason.clone());
        }
        let pending = queue.by_key.get(key).and_then(|version| queue.pending.get(version));
        if pending.is_some_and(|pending| pending.since <= version) {
            WriteStatus::Pending
        } else {
            WriteStatus::Flushed
        }
    }

    /// Serialises all pending writes for a full sync.
    pub(super) fn for_full_sync(&self) -> Vec<Vec<u8>> {
        let writes =
            self.queues.iter().flat_map(|(prefix, queue)| queue.pending.iter().map(|write| (&**prefix, write)));
        let encode = |(prefix, (version, pending)): (&[u8], (&Version, &QueuedWrite))| {
            let (value, content_type) =
                pending.entry.as_ref().map_or((&[][..], &[][..]), |(value, content_type)| (value, content_type));
            let (version, since, exists) = (*version, pending.since, pending.entry.is_some());
            postcard::to_stdvec(&PendingWrite {
                prefix,
                version,
                since,
                key: &pending.key,
                exists,
                value,
                content_type,
            })
        };
        writes.map(encode).filter_map(Result::ok).collect()
    }

    /// Adds a pending write received in a full sync.
    pub(in crate::cache) fn add_synced(&mut self, write: &PendingWrite<'_>) {
        let entry = write.exists.then_some((write.value, write.content_type));
        self.enqueue(write.prefix, write.version, write.since, write.key, entry);
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        for queue in self.queues.values() {
            self.node_totals.release(&queue.prefix_bytes, queue.pending.values().map(QueuedWrite::bytes).sum());
        }
        // Wake the waiters, which then find that the partition is gone.
        self.settled.notify_waiters();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::Epoch;

    fn version(sequence: u64) -> Version {
        Version { epoch: Epoch::new(2), sequence }
    }

    fn value(text: &str) -> OutboxEntry<'_> {
        Some((text.as_bytes(), b""))
    }

    fn keys(due: &[DueWrite]) -> Vec<(u64, &str)> {
        due.iter().map(|due| (due.version.sequence, std::str::from_utf8(&due.key).unwrap())).collect()
    }

    #[test]
    fn only_the_latest_write_of_a_key_is_flushed_and_earlier_writes_share_its_status() {
        let node_totals = Arc::new(PendingWrites::default());
        let mut outbox = Outbox::new(PartitionId::new(0), Arc::clone(&node_totals));
        for (sequence, key) in [(1, "p:a"), (2, "p:b"), (3, "p:a"), (4, "p:c")] {
            outbox.add(b"p:", version(sequence), key.as_bytes(), value(key));
        }
        let status = |outbox: &Outbox, key: &str, sequence| outbox.status(b"p:", key.as_bytes(), version(sequence));
        assert_eq!(keys(&outbox.next_batch(b"p:", 9, 9999)), [(2, "p:b"), (3, "p:a"), (4, "p:c")]);
        assert_eq!(keys(&outbox.next_batch(b"p:", 9, 1)), [(2, "p:b")], "at least one write is due");
        outbox.mark_flushed(b"p:", version(2));
        assert_eq!(
            (status(&outbox, "p:b", 2), status(&outbox, "p:a", 1)),
            (WriteStatus::Flushed, WriteStatus::Pending)
        );
        outbox.mark_rejected(b"p:", version(3), "no");
        assert_eq!(
            (status(&outbox, "p:a", 1), status(&outbox, "p:a", 3)),
            (WriteStatus::Rejected("no".into()), WriteStatus::Rejected("no".into()))
        );
        assert_eq!((outbox.pending(b"p:a"), outbox.pending(b"p:c")), (None, Some(value("p:c"))));
        outbox.add(b"p:", version(4), b"p:c", None);
        assert_eq!(outbox.pending(b"p:c"), Some(value("p:c")), "a duplicate write is ignored");
        outbox.mark_flushed(b"p:", version(9));
        assert!(outbox.is_empty() && node_totals.bytes() == 0);
        outbox.add(b"p:", version(8), b"p:d", None);
        assert!(outbox.is_empty(), "a write below the watermark is ignored");
    }

    #[test]
    fn a_full_sync_carries_all_pending_writes_and_dropping_releases_their_bytes() {
        let node_totals = Arc::new(PendingWrites::default());
        let mut outbox = Outbox::new(PartitionId::new(0), Arc::clone(&node_totals));
        outbox.add(b"", version(1), b"a", value("1"));
        outbox.add(b"", version(2), b"a", value("2"));
        outbox.add(b"b:", version(3), b"b:1", None);
        let mut replica = Outbox::new(PartitionId::new(0), Arc::clone(&node_totals));
        for write in outbox.for_full_sync() {
            replica.add_synced(&postcard::from_bytes(&write).unwrap());
        }
        assert_eq!((replica.pending(b"a"), replica.pending(b"b:1")), (Some(value("2")), Some(None)));
        assert_eq!(replica.status(b"", b"a", version(1)), WriteStatus::Pending);
        drop(replica);
        drop(outbox);
        assert_eq!(node_totals.bytes(), 0);
    }
}
