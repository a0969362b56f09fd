//! A partition's pending writes to the backing database. The owner and its replicas hold them beside the entries until
//! the database has them.
//!
//! Every write is retained, so that the database can accept or reject each one. A write's *position* in the queue is a
//! version of the partition's log, at first its own. Progress is replicated as a watermark: a position up to which
//! every write is in the database. The watermark also covers rejected writes, so that no later owner sends them again.
//!
//! To *requeue* a key is to give its writes new positions at the end of the queue. This lets the watermark pass a row
//! that the database cannot write yet.
//!
//! To *flush* a write is to send it to the database, which `backing::flush` does. Each database serves one key prefix
//! and has its own queue and watermark. Start at `Outbox`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::dedup::DEDUP_RECORDS_MAX;
use crate::cache::model::encoding::as_bytes;
use crate::types::{CollectByInsertion, PartitionId, Time, Version};

/// Memory overhead of a write, beyond its key and value.
const WRITE_OVERHEAD_BYTES: usize = 160;
/// Pending writes of a held key beyond which its writers wait, so that one row cannot fill the node's queue.
const HELD_KEY_MAX_WRITES: usize = 128;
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
        let mut counters = self.by_prefix.lock();
        Arc::clone(counters.entry(prefix.into()).or_default())
    }

    pub(in crate::cache) fn schedule_flush(&self, partition: PartitionId) {
        self.scheduled.lock().insert(partition);
        self.flush_wanted.notify_one();
    }

    /// Waits until some partitions have writes to flush, and takes them.
    pub(in crate::cache) async fn take_scheduled(&self) -> BTreeSet<PartitionId> {
        loop {
            let scheduled = std::mem::take(&mut *self.scheduled.lock());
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

/// A set of keys.
pub(in crate::cache) type Keys = BTreeSet<Box<[u8]>>;

/// The keys whose rows the database cannot write yet. If a key's last attempt lacked another row, also the version of
/// the write and the time at which the attempt began.
pub(in crate::cache) type HeldKeys = BTreeMap<Box<[u8]>, Option<(Version, Time)>>;

#[derive(Debug)]
struct QueuedWrite {
    key: Box<[u8]>,
    /// The write's own version. Files of release 0.2 merge a key's pending writes, under the oldest version.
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

/// Wire form of a pending write, for a full sync or a requeue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cache) struct PendingWrite<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(super) prefix: &'a [u8],
    /// The position in the queue.
    pub(super) version: Version,
    /// See [`QueuedWrite::since`].
    pub(super) since: Version,
    #[serde(serialize_with = "as_bytes")]
    pub(super) key: &'a [u8],
    /// `false` for a deletion.
    pub(super) exists: bool,
    #[serde(serialize_with = "as_bytes")]
    pub(super) value: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    pub(super) content_type: &'a [u8],
}

impl<'a> PendingWrite<'a> {
    fn new(prefix: &'a [u8], position: Version, since: Version, key: &'a [u8], entry: &'a Option<OutboxValue>) -> Self {
        let (value, content_type) =
            entry.as_ref().map_or((&b""[..], &b""[..]), |(value, content_type)| (&**value, &**content_type));
        Self { prefix, version: position, since, key, exists: entry.is_some(), value, content_type }
    }

    /// The same write at another position.
    pub(in crate::cache) fn moved(prefix: &'a [u8], write: &'a DueWrite, position: Version) -> Self {
        Self::new(prefix, position, write.version, &write.key, &write.entry)
    }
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
    pub(in crate::cache) position: Version,
    pub(in crate::cache) version: Version,
    pub(in crate::cache) key: Box<[u8]>,
    /// Value and content type, or `None` for a deletion.
    pub(in crate::cache) entry: Option<OutboxValue>,
}

impl DueWrite {
    fn new(position: Version, write: &QueuedWrite) -> Self {
        Self { position, version: write.since, key: write.key.clone(), entry: write.entry.clone() }
    }
}

/// A pending write that the database has rejected.
#[derive(Debug)]
pub(in crate::cache) struct DatabaseRejection {
    pub(in crate::cache) prefix: Box<[u8]>,
    pub(in crate::cache) key: Box<[u8]>,
    /// The write's position.
    pub(in crate::cache) version: Version,
    pub(in crate::cache) reason: String,
    /// The key has a later pending write, whose value the cache holds.
    pub(in crate::cache) is_superseded: bool,
}

/// A rejection that is retained for callers that are still waiting.
#[derive(Debug)]
struct RecentRejection {
    key: Box<[u8]>,
    since: Version,
    position: Version,
    /// The version of the key's next pending write.
    next: Option<Version>,
    reason: String,
}

impl RecentRejection {
    /// Whether this rejects the key's write at `version`. That can be several writes, if release 0.2 merged them.
    fn covers(&self, key: &[u8], version: Version) -> bool {
        *self.key == *key
            && (self.since..=self.position).contains(&version)
            && self.next.is_none_or(|next| version < next)
    }
}

/// One partition's pending writes to one database, that is, for one key prefix.
#[derive(Debug, Default)]
struct PrefixQueue {
    /// The writes by position.
    pending: BTreeMap<Version, QueuedWrite>,
    /// The version and position of each of a key's writes, in version order. Never empty.
    by_key: BTreeMap<Box<[u8]>, VecDeque<(Version, Version)>>,
    /// Every write up to this position is in the database or was rejected by it.
    flushed: Version,
    /// At the owner, the keys whose rows the database cannot write yet.
    held: HeldKeys,
    /// At the owner, the keys that the flush is waiting to have requeued.
    to_requeue: Keys,
    /// Notified when the owner adds a write.
    added: Arc<Notify>,
    /// The database has rejected this write, the oldest pending one, for this reason. It stays pending until the owner
    /// has appended the rejection to the replication log.
    rejected: Option<(Version, String)>,
    /// Newest first.
    recent_rejections: VecDeque<RecentRejection>,
    /// Node-wide pending bytes for this prefix.
    prefix_bytes: Arc<AtomicU64>,
}

impl PrefixQueue {
    fn remove(&mut self, position: Version) -> Option<QueuedWrite> {
        let write = self.pending.remove(&position)?;
        if let Some(writes) = self.by_key.get_mut(&write.key) {
            if let Ok(index) = writes.binary_search_by_key(&write.since, |(since, _)| *since) {
                writes.remove(index);
            }

            if writes.is_empty() {
                self.by_key.remove(&write.key);
            }
        }

        Some(write)
    }
}

/// The pending writes of one partition.
#[derive(Debug)]
pub(in crate::cache) struct Outbox {
    queues: BTreeMap<Box<[u8]>, PrefixQueue>,
    /// The versions of rejected writes whose details are gone, kept so that a retry is not acknowledged.
    earlier_rejections: BTreeSet<Version>,
    /// The number of writes that have left a position without reaching the database: requeued or rejected ones.
    displaced: u64,
    partition: PartitionId,
    /// Notified whenever a write is flushed or rejected, and when a requeue is requested or taken.
    pub(in crate::cache) settled: Arc<Notify>,
    node_totals: Arc<PendingWrites>,
}

impl Outbox {
    pub(super) fn new(partition: PartitionId, node_totals: Arc<PendingWrites>) -> Self {
        Self {
            queues: BTreeMap::new(),
            earlier_rejections: BTreeSet::new(),
            displaced: 0,
            partition,
            settled: Arc::default(),
            node_totals,
        }
    }

    /// Makes this node responsible for flushing the pending writes.
    pub(super) fn begin(&mut self) {
        // Forget a rejection from an earlier period of ownership: another owner may have flushed that write since.
        for queue in self.queues.values_mut() {
            queue.rejected = None;
            queue.held = HeldKeys::new();
            queue.to_requeue = Keys::new();
        }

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

        if let Some(queue) = self.queues.get(prefix) {
            queue.added.notify_one();
        }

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

    /// Adds or moves a write. A full sync overlaps the log, so a write can arrive twice, and in any order.
    fn enqueue(&mut self, prefix: &[u8], position: Version, since: Version, key: &[u8], entry: OutboxEntry<'_>) {
        if !self.queues.contains_key(prefix) {
            self.queues.insert(
                prefix.into(),
                PrefixQueue { prefix_bytes: self.node_totals.prefix_counter(prefix), ..PrefixQueue::default() },
            );
        }

        let Some(queue) = self.queues.get_mut(prefix) else { return };

        let previous = queue.by_key.get(key).and_then(|writes| {
            let index = writes.binary_search_by_key(&since, |(since, _)| *since).ok()?;
            Some(writes[index].1)
        });

        // The position is taken if the same write is also in a file of release 0.2, merged with earlier ones.
        let is_taken = queue.pending.get(&position).is_some_and(|queued| queued.since >= since);
        if position <= queue.flushed || previous >= Some(position) || is_taken {
            return;
        }

        let replaced = previous.into_iter().chain([position]).filter_map(|position| queue.remove(position));
        let replaced_bytes: u64 = replaced.map(|write| write.bytes()).sum();
        let entry = entry.map(|(value, content_type)| (value.into(), content_type.into()));
        let pending = QueuedWrite { key: key.into(), since, entry };

        for total in [&queue.prefix_bytes, &self.node_totals.bytes as &AtomicU64] {
            total.fetch_add(pending.bytes(), Ordering::Relaxed);
            total.fetch_sub(replaced_bytes, Ordering::Relaxed);
        }

        let writes = queue.by_key.entry(key.into()).or_insert_with(|| VecDeque::with_capacity(1));
        writes.insert(writes.partition_point(|(earlier, _)| *earlier < since), (since, position));
        queue.pending.insert(position, pending);
        self.displaced += u64::from(position != since);
    }

    /// The key's latest write, if the database does not have it yet.
    pub(in crate::cache) fn pending(&self, key: &[u8]) -> Option<OutboxEntry<'_>> {
        self.queues.values().find_map(|queue| {
            let (_, position) = queue.by_key.get(key)?.back()?;
            let pending = queue.pending.get(position)?;
            Some(pending.entry.as_ref().map(|(value, content_type)| (&**value, &**content_type)))
        })
    }

    /// The version of the oldest write that the database lacks.
    pub(super) fn oldest_unflushed(&self) -> Option<Version> {
        self.queues.values().flat_map(|queue| queue.pending.values()).map(|pending| pending.since).min()
    }

    /// The prefixes that have pending writes.
    pub(in crate::cache) fn prefixes(&self) -> Vec<Box<[u8]>> {
        let non_empty = self.queues.iter().filter(|(_, queue)| !queue.pending.is_empty());
        non_empty.map(|(prefix, _)| prefix.clone()).collect()
    }

    /// The key of each pending write, in queue order.
    pub(in crate::cache) fn keys(&self, prefix: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> + Clone + use<'_> {
        self.queues.get(prefix).into_iter().flat_map(|queue| queue.pending.values().map(|write| &*write.key))
    }

    /// The first pending writes, in order. Once they are flushed, the watermark can advance to the last of them.
    pub(in crate::cache) fn next_batch(&self, prefix: &[u8], max_writes: usize, max_bytes: u64) -> Vec<DueWrite> {
        let Some(queue) = self.queues.get(prefix) else { return Vec::new() };

        let mut bytes = 0;
        let fits = |(_, pending): &(&Version, &QueuedWrite)| {
            let is_first = bytes == 0;
            bytes += pending.bytes();
            is_first || bytes <= max_bytes
        };

        let due = queue.pending.iter().take(max_writes).take_while(fits);
        due.map(|(position, pending)| DueWrite::new(*position, pending)).collect()
    }

    /// The watermark.
    pub(in crate::cache) fn flushed(&self, prefix: &[u8]) -> Version {
        self.queues.get(prefix).map(|queue| queue.flushed).unwrap_or_default()
    }

    /// Notified when the owner adds a write. One notification is stored for the next waiter.
    pub(in crate::cache) fn added(&self, prefix: &[u8]) -> Arc<Notify> {
        self.queues.get(prefix).map(|queue| Arc::clone(&queue.added)).unwrap_or_default()
    }

    /// Records the keys whose rows the database cannot write yet.
    pub(in crate::cache) fn set_held(&mut self, prefix: &[u8], keys: HeldKeys) {
        if let Some(queue) = self.queues.get_mut(prefix) {
            queue.held = keys;
        }
    }

    /// Number of held keys.
    pub(in crate::cache) fn held_len(&self) -> usize {
        self.queues.values().map(|queue| queue.held.len()).sum()
    }

    /// The key and version of each pending write, in queue order, and when its last attempt lacked another row.
    pub(in crate::cache) fn attempts(&self, prefix: &[u8]) -> impl Iterator<Item = (&[u8], Version, Option<Time>)> {
        self.queues.get(prefix).into_iter().flat_map(|queue| {
            queue.pending.values().map(|write| {
                let attempt = queue.held.get(&write.key).copied().flatten();
                (&*write.key, write.since, attempt.filter(|(version, _)| *version == write.since).map(|(_, at)| at))
            })
        })
    }

    /// Number of rejections on record for writes up to this version.
    pub(in crate::cache) fn rejected_count(&self, upto: Version) -> usize {
        let recent = self.queues.values().flat_map(|queue| &queue.recent_rejections);
        recent.filter(|rejection| rejection.since <= upto).count() + self.earlier_rejections.range(..=upto).count()
    }

    /// Whether the key is held and has its share of pending writes.
    pub(in crate::cache) fn is_key_full(&self, prefix: &[u8], key: &[u8]) -> bool {
        let writes = self
            .queues
            .get(prefix)
            .filter(|queue| queue.held.contains_key(key))
            .and_then(|queue| queue.by_key.get(key));

        writes.is_some_and(|writes| writes.len() >= HELD_KEY_MAX_WRITES)
    }

    /// The keys whose writes are out of order, because an owner failed while it was requeueing them. They must be
    /// requeued before anything is flushed.
    pub(in crate::cache) fn misordered_keys(&self, prefix: &[u8]) -> Keys {
        let keys = self.queues.get(prefix).into_iter().flat_map(|queue| &queue.by_key);
        let misordered = keys.filter(|(_, writes)| !writes.iter().map(|(_, position)| position).is_sorted());
        misordered.map(|(key, _)| key.clone()).collect_by_insertion()
    }

    /// The number of requeues and rejections so far.
    pub(super) fn displaced(&self) -> u64 {
        self.displaced
    }

    /// Requests that these keys be requeued, replacing any earlier request.
    pub(in crate::cache) fn request_requeue(&mut self, prefix: &[u8], keys: Keys) {
        if let Some(queue) = self.queues.get_mut(prefix) {
            queue.to_requeue = keys;
            self.settled.notify_waiters();
        }
    }

    pub(in crate::cache) fn is_requeue_requested(&self, prefix: &[u8]) -> bool {
        self.queues.get(prefix).is_some_and(|queue| !queue.to_requeue.is_empty())
    }

    /// Takes the request to requeue, and returns the writes to move with `add_synced`, in version order.
    pub(in crate::cache) fn take_requeue(&mut self, prefix: &[u8]) -> Vec<DueWrite> {
        let Some(queue) = self.queues.get_mut(prefix).filter(|queue| !queue.to_requeue.is_empty()) else {
            return Vec::new();
        };

        let keys = std::mem::take(&mut queue.to_requeue);
        let positions = keys.iter().filter_map(|key| queue.by_key.get(key)).flatten();
        let mut writes: Vec<_> = positions
            .filter_map(|(_, position)| Some(DueWrite::new(*position, queue.pending.get(position)?)))
            .collect();

        writes.sort_unstable_by_key(|write| write.version);
        self.settled.notify_waiters();
        writes
    }

    /// Advances the watermark: every write up to `upto` is in the database.
    pub(in crate::cache) fn mark_flushed(&mut self, prefix: &[u8], upto: Version) {
        let node_totals = &self.node_totals;
        let new_queue = || PrefixQueue { prefix_bytes: node_totals.prefix_counter(prefix), ..PrefixQueue::default() };
        let queue = self.queues.entry(prefix.into()).or_insert_with(new_queue);

        queue.flushed = queue.flushed.max(upto);
        let mut bytes = 0;
        while let Some(position) = queue.pending.keys().next().copied().filter(|position| *position <= upto) {
            bytes += queue.remove(position).map_or(0, |write| write.bytes());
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

    /// The rejections that the owner has yet to append to the replication log.
    pub(in crate::cache) fn rejections(&self) -> impl Iterator<Item = DatabaseRejection> {
        self.queues.iter().filter_map(|(prefix, queue)| {
            let (version, reason) = queue.rejected.as_ref()?;
            let key = queue.pending.get(version)?.key.clone();
            let is_superseded = queue.by_key.get(&key).is_some_and(|writes| writes.len() > 1);

            Some(DatabaseRejection {
                prefix: prefix.clone(),
                key,
                version: *version,
                reason: reason.clone(),
                is_superseded,
            })
        })
    }

    /// The versions of the writes that were rejected recently.
    pub(super) fn rejected_versions(&self) -> BTreeSet<Version> {
        self.queues
            .values()
            .flat_map(|queue| {
                queue.recent_rejections.iter().flat_map(|rejection| [rejection.since, rejection.position])
            })
            .chain(self.earlier_rejections.iter().copied())
            .collect_by_insertion()
    }

    /// Records that the database rejected the writes with these versions.
    pub(super) fn add_earlier_rejections(&mut self, versions: impl IntoIterator<Item = Version>) {
        self.earlier_rejections.extend(versions);
    }

    /// Forgets the oldest of many rejections, unless a retry can still find the write with this version or a later one.
    pub(super) fn trim_rejections(&mut self, oldest_recorded: Option<Version>) {
        let is_unrecorded = |version: &Version| oldest_recorded.is_none_or(|oldest| *version < oldest);

        while self.earlier_rejections.len() > DEDUP_RECORDS_MAX
            && self.earlier_rejections.first().is_some_and(is_unrecorded)
        {
            self.earlier_rejections.pop_first();
        }
    }

    /// Removes a write that the database has rejected, and records the reason.
    pub(in crate::cache) fn mark_rejected(&mut self, prefix: &[u8], version: Version, reason: &str) {
        let Some(queue) = self.queues.get_mut(prefix) else { return };

        if let Some(pending) = queue.remove(version) {
            let next = queue.by_key.get(&pending.key).and_then(VecDeque::front).map(|(since, _)| *since);
            self.node_totals.release(&queue.prefix_bytes, pending.bytes());

            let is_full = queue.recent_rejections.len() >= REJECTIONS_MAX;
            let oldest = if is_full { queue.recent_rejections.pop_back() } else { None };
            queue.recent_rejections.push_front(RecentRejection {
                key: pending.key,
                since: pending.since,
                position: version,
                next,
                reason: reason.to_owned(),
            });

            self.add_earlier_rejections(oldest.map(|rejection| rejection.since));
            self.displaced += 1;
        }

        self.settled.notify_waiters();
    }

    /// The status of the write of `key` at `version`.
    pub(in crate::cache) fn status(&self, prefix: &[u8], key: &[u8], version: Version) -> WriteStatus {
        if self.earlier_rejections.contains(&version) {
            return WriteStatus::Rejected("the reason was reported to an earlier attempt".to_owned());
        }

        let Some(queue) = self.queues.get(prefix) else { return WriteStatus::Flushed };

        let rejected = queue.recent_rejections.iter().find(|rejection| rejection.covers(key, version));
        if let Some(RecentRejection { reason, .. }) = rejected {
            return WriteStatus::Rejected(reason.clone());
        }

        if queue.by_key.get(key).and_then(VecDeque::front).is_some_and(|(oldest, _)| *oldest <= version) {
            WriteStatus::Pending
        } else {
            WriteStatus::Flushed
        }
    }

    /// Serialises all pending writes for a full sync.
    pub(super) fn for_full_sync(&self) -> Vec<Vec<u8>> {
        let writes = self.queues.iter().flat_map(|(prefix, queue)| {
            let pending = queue.pending.iter();
            pending.map(move |(position, write)| {
                PendingWrite::new(prefix, *position, write.since, &write.key, &write.entry)
            })
        });

        writes.filter_map(|write| postcard::to_vec(&write).ok()).collect()
    }

    /// Adds a pending write received in a full sync, or moves a requeued one.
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

    fn outbox_of(keys: &[&str]) -> Outbox {
        let mut outbox = Outbox::new(PartitionId::new(0), Arc::default());
        for (sequence, key) in (1..).zip(keys) {
            outbox.add(b"", version(sequence), key.as_bytes(), value(&sequence.to_string()));
        }

        outbox
    }

    #[test]
    fn a_requeued_write_outlives_the_watermark_and_keeps_its_own_status() {
        let mut outbox = outbox_of(&["a", "a", "b"]);
        outbox.request_requeue(b"", Keys::from([b"a"[..].into()]));

        let writes = outbox.take_requeue(b"");
        assert_eq!(outbox.displaced(), 0);

        outbox.add_synced(&PendingWrite::moved(b"", &writes[0], version(4)));
        assert_eq!((outbox.misordered_keys(b"").len(), outbox.pending(b"a")), (1, Some(value("2"))));

        outbox.add_synced(&PendingWrite::moved(b"", &writes[1], version(5)));
        outbox.add_replicated(b"", version(1), b"a", value("1"));
        assert_eq!(keys(&outbox.next_batch(b"", 9, 9999)), [(3, "b"), (1, "a"), (2, "a")]);
        assert!(outbox.misordered_keys(b"").is_empty());

        outbox.mark_flushed(b"", version(3));
        assert_eq!(outbox.status(b"", b"a", version(1)), WriteStatus::Pending);
        assert_eq!(outbox.displaced(), 2);

        outbox.mark_rejected(b"", version(4), "no");
        assert_eq!(outbox.status(b"", b"a", version(1)), WriteStatus::Rejected("no".into()));
        assert_eq!(outbox.status(b"", b"a", version(2)), WriteStatus::Pending);

        outbox.mark_flushed(b"", version(5));
        assert_eq!(outbox.displaced(), 3);
        assert_eq!((outbox.status(b"", b"a", version(2)), outbox.node_totals.bytes()), (WriteStatus::Flushed, 0));
    }

    #[test]
    fn a_write_merged_by_release_0_2_is_queued_once_when_the_log_repeats_it() {
        let entry = Some((b"3"[..].into(), b""[..].into()));
        let mut outbox = outbox_of(&[]);
        outbox.add_synced(&PendingWrite::new(b"", version(3), version(1), b"a", &entry));
        outbox.add_replicated(b"", version(2), b"a", value("2"));
        outbox.add_replicated(b"", version(3), b"a", value("3"));
        outbox.add_synced(&PendingWrite::new(b"", version(3), version(1), b"a", &entry));
        assert_eq!(keys(&outbox.next_batch(b"", 9, 9999)), [(2, "a"), (3, "a")]);
        assert_eq!(outbox.pending(b"a"), Some(value("3")));
    }

    #[test]
    fn each_write_of_a_key_is_queued_and_has_its_own_status() {
        let node_totals = Arc::new(PendingWrites::default());
        let mut outbox = Outbox::new(PartitionId::new(0), Arc::clone(&node_totals));
        for (sequence, key) in [(1, "p:a"), (2, "p:b"), (3, "p:a"), (4, "p:c")] {
            outbox.add(b"p:", version(sequence), key.as_bytes(), value(key));
        }

        let status = |outbox: &Outbox, key: &str, sequence| outbox.status(b"p:", key.as_bytes(), version(sequence));
        assert_eq!(keys(&outbox.next_batch(b"p:", 9, 9999)), [(1, "p:a"), (2, "p:b"), (3, "p:a"), (4, "p:c")]);
        assert_eq!(keys(&outbox.next_batch(b"p:", 9, 1)), [(1, "p:a")], "at least one write is due");

        outbox.mark_flushed(b"p:", version(2));
        assert_eq!(
            (status(&outbox, "p:b", 2), status(&outbox, "p:a", 3)),
            (WriteStatus::Flushed, WriteStatus::Pending)
        );

        outbox.mark_rejected(b"p:", version(3), "no");
        assert_eq!(
            (status(&outbox, "p:a", 1), status(&outbox, "p:a", 3)),
            (WriteStatus::Flushed, WriteStatus::Rejected("no".into()))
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
