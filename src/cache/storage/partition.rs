//! A locally held partition: its entries, its ownership state and the version of its last write.
//!
//! A *grant* is this node's right to own the partition for one epoch. The data can outlive a grant, so every command
//! checks under the lock that the node still serves the partition at the command's epoch (`ensure_serving`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::bounded_map::BoundedMap;
use super::budget::EvictionBounds;
use super::change::Effect;
use super::dedup::DedupTable;
use super::outbox::{Outbox, PendingWrites};
use super::permits::Permits;
use super::recent_writes::RecentWrites;
use crate::cache::model::limits::UNAVAILABLE;
use crate::service::{ChangeLog, Grant, NotCommitted, ReplicationState, ServiceError};
use crate::types::{Epoch, FencingToken, PartitionId, Time, Version};

/// This node's role for a partition's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cache) enum PartitionRole {
    /// Received from the previous owner in a handoff, for a grant that has not begun.
    Restored(FencingToken),
    /// Owned at this epoch, or handed off since and not yet discarded.
    Owned(FencingToken),
    /// A replica of another node's partition.
    Replica,
}

impl PartitionRole {
    /// Whether the data is still valid at the start of a grant.
    ///
    /// Restored data is valid only for the grant it was sent for. Owned data is valid for the same grant (the
    /// `Service::on_own` hook may be called again) and for the next epoch (a cancelled handoff). Had another node owned
    /// the partition in between, the epoch would be higher and the data stale.
    fn carries_over_to(&self, token: &FencingToken) -> bool {
        match self {
            Self::Restored(restored) => restored == token,
            // The node checks that its replica is current before it issues the grant.
            Self::Replica => true,
            Self::Owned(owned) => {
                let same_history = owned.ring == token.ring
                    && owned.generation == token.generation
                    && owned.incarnation == token.incarnation;

                same_history && (owned.epoch == token.epoch || owned.epoch.next() == token.epoch)
            }
        }
    }
}

/// The state protected by a partition's lock.
#[derive(Debug)]
pub(in crate::cache) struct PartitionData {
    pub(in crate::cache) map: BoundedMap,
    /// The entries that a write may evict here without asking the budget.
    pub(in crate::cache) eviction_bounds: Option<EvictionBounds>,
    role: PartitionRole,
    /// When the latest grant began.
    owned_since: Time,
    /// Version of the last write applied to the map.
    last_version: Version,
    /// The newest write that a replica's full sync or file is known to include.
    newest_synced: Version,
    /// The later of those two when the latest grant began.
    inherited_version: Version,
    /// The data was loaded from this node's files, and no full sync has replaced it.
    is_from_file: bool,
    /// The data came from a snapshot, of another node or on disk, that may have lacked evicted entries.
    pub(super) has_inherited_evictions: bool,
    /// The snapshot was made of an incomplete replica. That matters only for a file, as a full sync is from the owner.
    pub(super) is_source_incomplete: bool,
    /// The map's evictions when the data was last known to be complete.
    complete_at: Option<u64>,
    /// When the target of a handoff last had no room for the partition, and the map's evictions then.
    pub(in crate::cache) last_decline: Option<(Time, u64)>,
    /// Deduplication records of writes with a request ID.
    pub(in crate::cache) dedup: DedupTable,
    pub(in crate::cache) permits: Permits,
    /// Recently written keys, for near caches and a replica's fetches.
    pub(in crate::cache) recent_writes: RecentWrites,
    /// Writes that the backing database does not have yet.
    pub(in crate::cache) outbox: Outbox,
    /// The value of `Outbox::displaced` up to which the in-sync replicas have synced their write-ahead logs.
    synced_displaced: Arc<AtomicU64>,
    /// The replication log, while this node is the owner.
    log: Option<Weak<dyn ChangeLog>>,
}

impl PartitionData {
    /// The memory of the entries and of the deduplication records.
    pub(in crate::cache) fn bytes(&self) -> u64 {
        self.map.weight() + self.dedup.bytes()
    }

    /// Bounds the rejections that are kept for retries.
    pub(in crate::cache) fn trim_rejections(&mut self) {
        self.outbox.trim_rejections(self.dedup.oldest_version());
    }

    /// Whether entries were evicted here, or from any earlier copy that this data stems from.
    pub(in crate::cache) fn may_lack_entries(&self) -> bool {
        self.map.evictions() > 0 || self.has_inherited_evictions
    }

    /// Whether nothing was evicted here that another replica may still hold.
    pub(in crate::cache) fn is_complete(&self) -> bool {
        self.complete_at == Some(self.map.evictions())
    }

    /// Records that the data lacked nothing when the map had evicted this many entries.
    pub(in crate::cache) fn mark_complete(&mut self, evictions: u64) {
        self.complete_at = self.complete_at.max(Some(evictions));
    }

    /// Whether this node took ownership at `epoch`. It stays true after a handoff, until the data is discarded.
    pub(in crate::cache) fn serves(&self, epoch: Epoch) -> bool {
        matches!(&self.role, PartitionRole::Owned(token) if token.epoch == epoch)
    }

    /// The fencing token for database writes, if the role is `Owned`.
    pub(in crate::cache) fn owner(&self) -> Option<&FencingToken> {
        match &self.role {
            PartitionRole::Owned(token) => Some(token),
            _ => None,
        }
    }

    /// When the latest grant began.
    pub(in crate::cache) fn owned_since(&self) -> Time {
        self.owned_since
    }

    /// The last write that this node is known to have had when the latest grant began.
    pub(in crate::cache) fn inherited_version(&self) -> Version {
        self.inherited_version
    }

    /// Whether another node owns the partition.
    pub(in crate::cache) fn is_replica(&self) -> bool {
        self.role == PartitionRole::Replica
    }

    /// Whether the data is a consistent state of the partition, rather than a transfer in progress.
    pub(in crate::cache) fn is_readable(&self) -> bool {
        !matches!(self.role, PartitionRole::Restored(_))
    }

    /// Starts a grant. Returns `false` if the data is not valid for it.
    pub(in crate::cache) fn begin_grant(&mut self, grant: &Grant, now: Time) -> bool {
        if !self.role.carries_over_to(&grant.token) {
            return false;
        }

        let is_same_grant = self.role == PartitionRole::Owned(grant.token.clone());
        if !is_same_grant {
            self.permits.revoke_all();
            self.recent_writes.stop_tracking();
            self.role = PartitionRole::Owned(grant.token.clone());
            self.owned_since = now;
            self.inherited_version = self.last_version.max(self.newest_synced);
            self.outbox.begin();
        }

        self.dedup.mark_ids_from(now);
        true
    }

    /// Uses the grant's replication log from now on.
    pub(in crate::cache) fn attach_log(&mut self, grant: &Grant) {
        self.log = grant.weak_log();
    }

    /// Returns a future that resolves once all in-sync replicas have every write up to `upto`, or fails if the grant
    /// has ended. `None` if the partition is not replicated.
    ///
    /// After a requeue or a rejection, this also waits until they have synced their write-ahead logs. If a power
    /// failure undid that change after the database's progress had passed the write, the write would count as flushed.
    pub(in crate::cache) fn replicated(
        &self,
        upto: Version,
    ) -> Option<BoxFuture<'static, Result<ReplicationState, NotCommitted>>> {
        let Some(log) = self.log.as_ref()?.upgrade() else {
            return Some(std::future::ready(Err(NotCommitted)).boxed());
        };

        let displaced = self.outbox.displaced();
        let synced_displaced = &self.synced_displaced;
        let needs_sync = displaced > synced_displaced.load(Ordering::Relaxed);
        let synced = if needs_sync { log.synced() } else { None };
        let Some(synced) = synced else { return Some(log.committed(upto)) };

        let synced_displaced = Arc::clone(synced_displaced);
        Some(Box::pin(async move {
            synced.await?;
            synced_displaced.fetch_max(displaced, Ordering::Relaxed);
            log.committed(upto).await
        }))
    }

    /// Turns the partition into a replica.
    pub(in crate::cache) fn follow(&mut self) {
        self.role = PartitionRole::Replica;
        self.dedup.drop_index();
        self.permits.revoke_all();
        self.recent_writes.stop_tracking();
    }

    /// The version of the next write by the owner of this epoch.
    pub(in crate::cache) fn next_version(&self, epoch: Epoch) -> Version {
        let sequence = if self.last_version.epoch == epoch { self.last_version.sequence } else { 0 };
        Version { epoch, sequence: sequence + 1 }
    }

    /// Records `version` as the last write.
    pub(in crate::cache) fn record_write(&mut self, version: Version) {
        self.last_version = version;
    }

    pub(in crate::cache) fn last_version(&self) -> Version {
        self.last_version
    }

    /// Records that a full sync includes the write with this version.
    pub(in crate::cache) fn record_synced(&mut self, version: Version) {
        self.newest_synced = self.newest_synced.max(version);
    }

    /// Records that the data comes from a file with all writes up to `version`. The file may lack the entry of that
    /// write, which repair would otherwise take for replication lag.
    pub(in crate::cache) fn record_loaded(&mut self, version: Version) {
        self.is_from_file = true;
        self.record_synced(version);

        if self.is_source_incomplete {
            self.complete_at = None;
        }
    }

    pub(in crate::cache) fn is_from_file(&self) -> bool {
        self.is_from_file
    }

    /// Whether this in-sync replica is known to have received the write with this version.
    pub(in crate::cache) fn has_received(&self, version: Version) -> bool {
        version <= self.last_version.max(self.newest_synced)
    }

    /// Call this before a replica fetches entries from the owner. Returns the position for `is_unchanged_since`.
    pub(in crate::cache) fn begin_fetch(&mut self, now: Time) -> Version {
        self.changes_since(None, now).1
    }

    /// Whether the replica has applied no write of this key since `position`. After a change of owner that is unknown,
    /// because the fetched entry may have been lost with the previous one.
    pub(in crate::cache) fn is_unchanged_since(&self, key: &[u8], position: Version) -> bool {
        position == self.last_version
            || position.epoch == self.last_version.epoch && self.recent_writes.is_unchanged_since(key, position)
    }

    /// Records that a replica is about to apply this change.
    pub(in crate::cache) fn record_replicated(&mut self, version: Version, effect: &Effect<'_>) {
        // The writes before the first arrived in a full sync, so tracking that began earlier has missed them.
        if self.last_version == Version::default() {
            self.recent_writes.stop_tracking();
        }

        self.record_write(version);

        match *effect {
            Effect::Flushed { .. } | Effect::Requeued { .. } => {}
            // `Effect::NOTHING`.
            Effect::Delete { key: [] } => {}
            Effect::Set { key, .. } | Effect::Delete { key } | Effect::Lifetime { key, .. } => {
                self.recent_writes.record_write(version, key);
            }
            Effect::Invalidate(_) => self.recent_writes.record_write(version, b""),
        }
    }

    /// Answers a near cache's poll. `position` is the version that its previous poll returned, if any. Returns the
    /// hashes of the keys written since then (`None` if they are unknown) and the version of the last write.
    pub(in crate::cache) fn changes_since(
        &mut self,
        position: Option<Version>,
        now: Time,
    ) -> (Option<Vec<u64>>, Version) {
        let last_version = self.last_version();
        (self.recent_writes.since(position, last_version, now), last_version)
    }
}

/// A partition's write lock. A function that may release it for a while takes it, and returns it.
pub(in crate::cache) type Locked<'a> = RwLockWriteGuard<'a, PartitionData>;

/// A partition that this node holds, as owner or replica.
#[derive(Debug)]
pub(in crate::cache) struct Partition {
    pub(in crate::cache) id: PartitionId,
    data: RwLock<PartitionData>,
}

impl Partition {
    /// Creates an empty partition. Unless it is owned, its write history is unknown until its data arrives.
    pub(in crate::cache) fn new(
        id: PartitionId,
        role: PartitionRole,
        seed: u64,
        now: Time,
        pending_writes: &Arc<PendingWrites>,
    ) -> Self {
        let dedup = if matches!(role, PartitionRole::Owned(_)) {
            DedupTable::new(seed)
        } else {
            DedupTable::with_unknown_history(seed, now)
        };

        let map = BoundedMap::new(seed);
        let last_version = Version::default();
        let (permits, recent) = Default::default();
        let outbox = Outbox::new(id, Arc::clone(pending_writes));

        let data = PartitionData {
            map,
            eviction_bounds: None,
            role,
            last_version,
            newest_synced: last_version,
            inherited_version: last_version,
            is_from_file: false,
            has_inherited_evictions: false,
            is_source_incomplete: false,
            complete_at: Some(0),
            last_decline: None,
            owned_since: now,
            dedup,
            permits,
            recent_writes: recent,
            outbox,
            synced_displaced: Arc::default(),
            log: None,
        };

        Self { id, data: RwLock::new(data) }
    }

    pub(in crate::cache) fn read(&self) -> RwLockReadGuard<'_, PartitionData> {
        self.data.read()
    }

    /// `None` if the lock is not free at once.
    pub(super) fn try_read(&self) -> Option<RwLockReadGuard<'_, PartitionData>> {
        self.data.try_read()
    }

    pub(in crate::cache) fn write(&self) -> RwLockWriteGuard<'_, PartitionData> {
        self.data.write()
    }
}

/// The version of the key's live entry, if there is one.
pub(in crate::cache) fn live_version(data: &PartitionData, key: &[u8], now: Time) -> Option<Version> {
    data.map.look_up(key, now).live_version
}

/// Fails with `unavailable` unless this node owns the partition at the grant's epoch.
pub(in crate::cache) fn ensure_serving(data: &PartitionData, grant: &Grant) -> Result<(), ServiceError> {
    if data.serves(grant.epoch()) { Ok(()) } else { Err(not_held(grant)) }
}

pub(in crate::cache) fn not_held(grant: &Grant) -> ServiceError {
    let partition = grant.partition;
    let epoch = grant.epoch();
    ServiceError::new(UNAVAILABLE, format!("this node does not hold partition {partition} at epoch {epoch}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::storage::outbox::PendingWrite;
    use crate::replica::ReplicatedChange;

    /// A log that commits and syncs at once, and counts the syncs.
    #[derive(Debug, Default)]
    struct CountingLog(AtomicU64);

    impl ChangeLog for CountingLog {
        fn append(&self, _change: ReplicatedChange) {}

        fn copies(&self) -> ReplicationState {
            ReplicationState::ONE
        }

        fn committed(&self, _version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
            std::future::ready(Ok(ReplicationState::ONE)).boxed()
        }

        fn synced(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Some(std::future::ready(Ok(())).boxed())
        }
    }

    #[test]
    fn a_flush_waits_for_one_sync_after_each_requeue_and_each_rejection() {
        let at = |sequence| Version { sequence, ..Version::default() };
        let log = Arc::new(CountingLog::default());
        let partition = Partition::new(PartitionId::new(0), PartitionRole::Replica, 0, Time::ZERO, &Arc::default());
        let mut data = partition.write();

        data.log = Some(Arc::downgrade(&(Arc::clone(&log) as Arc<dyn ChangeLog>)));
        let syncs_after_flush = |data: &PartitionData| {
            assert!(data.replicated(at(2)).and_then(FutureExt::now_or_never).is_some());
            log.0.swap(0, Ordering::Relaxed)
        };

        data.outbox.add(b"", at(1), b"a", None);
        assert_eq!(syncs_after_flush(&data), 0);

        let due = data.outbox.next_batch(b"", 1, 1);
        data.outbox.add_synced(&PendingWrite::moved(b"", &due[0], at(2)));
        assert_eq!([syncs_after_flush(&data), syncs_after_flush(&data)], [1, 0]);

        data.outbox.mark_rejected(b"", at(2), "no");
        drop(data.replicated(at(2)));
        assert_eq!(syncs_after_flush(&data), 2, "an abandoned sync does not count");
        assert_eq!(syncs_after_flush(&data), 0);
    }
}
