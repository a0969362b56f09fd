//! A locally held partition: its entries, its ownership state and the version of its last write.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;

use super::bounded_map::BoundedMap;
use super::dedup::DedupTable;
use super::outbox::{Outbox, PendingWrites};
use super::permits::Permits;
use super::recent_writes::RecentWrites;
use crate::cache::model::limits::UNAVAILABLE;
use crate::service::{ChangeLog, Copies, Grant, NotCommitted, ServiceError};
use crate::types::{Epoch, FencingToken, PartitionId, Time, Version};

/// This node's role for a partition's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cache) enum Tenure {
    /// Received for a grant that has not begun.
    Restored(FencingToken),
    /// Owned at this epoch, or handed off since and not yet discarded.
    Owned(FencingToken),
    /// A replica of another node's partition.
    Replica,
}

impl Tenure {
    /// Whether the data is still valid at the start of a grant.
    ///
    /// Restored data is valid only for the grant it was sent for. Owned data is valid for the same grant (`on_own` may
    /// be repeated) and for the next epoch (a cancelled handoff). Had another node owned the partition in between, the
    /// epoch would be higher and the data stale.
    fn carries_over_to(&self, token: &FencingToken) -> bool {
        match self {
            Self::Restored(restored) => restored == token,
            // The issuer of the grant has checked that the replica is current.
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
    tenure: Tenure,
    /// Version of the last write applied to the map.
    last: Version,
    /// Deduplication records of writes with a request ID.
    pub(in crate::cache) dedup: DedupTable,
    pub(in crate::cache) permits: Permits,
    /// Recently written keys, for near caches.
    pub(in crate::cache) recent: RecentWrites,
    /// Writes that the backing database does not have yet.
    pub(in crate::cache) outbox: Outbox,
    /// The replication log, while this node is the owner.
    log: Option<Weak<dyn ChangeLog>>,
}

impl PartitionData {
    /// Whether this node serves the partition at `epoch`.
    pub(super) fn serves(&self, epoch: Epoch) -> bool {
        matches!(&self.tenure, Tenure::Owned(token) if token.epoch == epoch)
    }

    /// The fencing token for database writes, if this node is the owner.
    pub(super) fn owner(&self) -> Option<&FencingToken> {
        match &self.tenure {
            Tenure::Owned(token) => Some(token),
            _ => None,
        }
    }

    /// Whether another node owns the partition.
    pub(super) fn is_replica(&self) -> bool {
        self.tenure == Tenure::Replica
    }

    /// Whether the data is a consistent state of the partition, rather than a transfer in progress.
    pub(super) fn is_readable(&self) -> bool {
        !matches!(self.tenure, Tenure::Restored(_))
    }

    /// Starts a grant. Returns `false` if the data is not valid for it.
    pub(super) fn begin(&mut self, grant: &Grant, now: Time) -> bool {
        if !self.tenure.carries_over_to(&grant.token) {
            return false;
        }
        let repeated = self.tenure == Tenure::Owned(grant.token.clone());
        if !repeated {
            self.permits.end_all();
            self.recent.end();
            self.tenure = Tenure::Owned(grant.token.clone());
            self.outbox.begin();
        }
        self.dedup.mark_ids_from(now);
        true
    }

    /// Uses the grant's replication log from now on.
    pub(super) fn attach_log(&mut self, grant: &Grant) {
        self.log = grant.weak_log();
    }

    /// Returns a future that resolves once all replicas have every write up to `upto`, or fails if the grant has ended.
    /// `None` if the partition is not replicated.
    pub(super) fn replicated(&self, upto: Version) -> Option<BoxFuture<'static, Result<Copies, NotCommitted>>> {
        let log = self.log.as_ref()?;
        Some(log.upgrade().map_or_else(|| std::future::ready(Err(NotCommitted)).boxed(), |log| log.committed(upto)))
    }

    /// Turns the partition into a replica.
    pub(super) fn follow(&mut self) {
        self.tenure = Tenure::Replica;
        self.permits.end_all();
        self.recent.end();
    }

    /// The version of the next write by the owner of this epoch.
    pub(in crate::cache) fn next_version(&self, epoch: Epoch) -> Version {
        let sequence = if self.last.epoch == epoch { self.last.sequence } else { 0 };
        Version { epoch, sequence: sequence + 1 }
    }

    /// Records `version` as the last write.
    pub(in crate::cache) fn wrote(&mut self, version: Version) {
        self.last = version;
    }

    pub(in crate::cache) fn last_version(&self) -> Version {
        self.last
    }

    fn changes_since(&mut self, position: Option<Version>, now: Time) -> (Option<Vec<u64>>, Version) {
        let last = self.last_version();
        (self.recent.since(position, last, now), last)
    }
}

#[derive(Debug)]
pub(in crate::cache) struct Partition {
    pub(in crate::cache) id: PartitionId,
    data: RwLock<PartitionData>,
    /// The store's count of memory releases when this partition was last denied memory. While the count is unchanged,
    /// asking again is pointless.
    denied_at: Mutex<Option<u64>>,
}

impl Partition {
    /// Creates an empty partition. Unless it is owned, its write history is unknown until its data arrives.
    pub(in crate::cache) fn new(
        id: PartitionId,
        tenure: Tenure,
        seed: u64,
        now: Time,
        all: &Arc<PendingWrites>,
    ) -> Self {
        let memory = if matches!(tenure, Tenure::Owned(_)) {
            DedupTable::default()
        } else {
            DedupTable::with_unknown_history(now)
        };
        let (map, last) = (BoundedMap::new(seed), Version::default());
        let (permits, recent) = Default::default();
        let outbox = Outbox::new(id, Arc::clone(all));
        let held = PartitionData { map, tenure, last, dedup: memory, permits, recent, outbox, log: None };
        Self { id, data: RwLock::new(held), denied_at: Mutex::new(None) }
    }

    pub(in crate::cache) fn read(&self) -> RwLockReadGuard<'_, PartitionData> {
        self.data.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::cache) fn write(&self) -> RwLockWriteGuard<'_, PartitionData> {
        self.data.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::cache) fn denied_at(&self) -> MutexGuard<'_, Option<u64>> {
        self.denied_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(in crate::cache) fn live_version(held: &PartitionData, key: &[u8], now: Time) -> Option<Version> {
    held.map.look(key, now).map(|item| item.version)
}

pub(in crate::cache) fn ensure_serving(held: &PartitionData, grant: &Grant) -> Result<(), ServiceError> {
    if held.serves(grant.epoch()) { Ok(()) } else { Err(not_held(grant)) }
}

pub(in crate::cache) fn not_held(grant: &Grant) -> ServiceError {
    let (partition, epoch) = (grant.partition, grant.epoch());
    ServiceError::new(UNAVAILABLE, format!("this node does not hold partition {partition} at epoch {epoch}"))
}
