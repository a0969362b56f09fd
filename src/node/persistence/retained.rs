//! Replicas that outlive an incarnation.
//!
//! A node that rejoins, for example after being evicted while paused or partitioned, still has its data. Its next
//! incarnation reports this, and each owner sends only the missed writes.
//!
//! A replica's position is meaningful across all generations of one ring, because each generation starts above all
//! earlier epochs. Replicas from another ring are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::StreamExt;
use uuid::Uuid;

use super::{ReplicaManager, ReplicaSlot};
use crate::node::parts::RingShape;
use crate::replica::Follower;
use crate::ring::Machine;
use crate::service::Service;
use crate::types::{Epoch, PartitionId};

/// Replicas retained between two incarnations, or loaded from the previous process's files.
#[derive(Default)]
pub(in crate::node) struct RetainedReplicas {
    /// The ring's nonce.
    ring_nonce: Option<Uuid>,
    pub(super) followers: BTreeMap<PartitionId, Follower>,
    /// Partitions without a resumable replica, whose data must be freed.
    unusable: Vec<PartitionId>,
    /// The incarnation that saved the replicas, if they came from another process.
    incarnation: Option<Uuid>,
    from_files: bool,
}

/// Holds the replicas from the end of one incarnation to the start of the next.
pub(in crate::node) type RetainedCell = Arc<Mutex<RetainedReplicas>>;

impl RetainedReplicas {
    pub(in crate::node) fn new(shape: &RingShape, followers: BTreeMap<PartitionId, Follower>) -> Self {
        Self { ring_nonce: Some(shape.nonce), followers, unusable: Vec::new(), incarnation: None, from_files: false }
    }

    /// Marks the replicas as loaded from files written by the given incarnation.
    pub(super) fn saved_by(self, incarnation: Option<Uuid>) -> Self {
        Self { incarnation, from_files: true, ..self }
    }

    pub(super) fn is_from_files(&self) -> bool {
        self.from_files
    }

    /// The incarnation whose replicas this process resumes.
    pub(in crate::node) fn incarnation(&self) -> Option<Uuid> {
        self.incarnation
    }

    /// The partitions that have a replica.
    pub(in crate::node) fn partitions(&self) -> BTreeSet<PartitionId> {
        self.followers.keys().copied().collect()
    }

    /// Sets the partitions whose data cannot be resumed and must be freed.
    pub(in crate::node) fn with_unusable(self, unusable: Vec<PartitionId>) -> Self {
        Self { unusable, ..self }
    }

    /// Whether the cell holds replicas of this ring.
    pub(in crate::node) fn belongs_to(cell: &RetainedCell, shape: &RingShape) -> bool {
        cell.lock().unwrap_or_else(PoisonError::into_inner).ring_nonce == Some(shape.nonce)
    }

    /// Empties the cell, and returns its replicas if they belong to this ring.
    pub(in crate::node) fn take(cell: &RetainedCell, shape: &RingShape) -> Self {
        let kept = Self::take_all(cell);
        if kept.ring_nonce == Some(shape.nonce) { kept } else { Self::default() }
    }

    /// Empties the cell and returns its content.
    pub(in crate::node) fn take_all(cell: &RetainedCell) -> Self {
        std::mem::take(&mut *cell.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Frees the data that cannot be resumed.
    pub(in crate::node) async fn free_unusable(cell: &RetainedCell, service: &dyn Service) {
        let rest = std::mem::take(&mut cell.lock().unwrap_or_else(PoisonError::into_inner).unusable);
        discard(service, rest).await;
    }

    /// Frees all retained data.
    pub(in crate::node) async fn drop_all(cell: &RetainedCell, service: &dyn Service) {
        let kept = Self::take_all(cell);
        discard(service, kept.followers.into_keys().chain(kept.unusable).collect()).await;
    }
}

impl ReplicaManager {
    pub(super) fn restored(&self) -> MutexGuard<'_, BTreeSet<PartitionId>> {
        self.restored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the slot holds a consistent replica that was restored from disk and has not been superseded.
    pub(super) fn is_restored(&self, partition: PartitionId, slot: &ReplicaSlot) -> bool {
        self.restored().contains(&partition) && matches!(slot, ReplicaSlot::Follows(follower) if follower.is_sharp())
    }

    /// Stops using restored replicas as a fallback for partitions that moved on without this node, as they could
    /// resurrect deleted entries. An owner can still bring them up to date.
    pub(in crate::node) fn outdate_files(&self, machine: &Machine) {
        self.restored().retain(|partition| !machine.claim_omits_me(*partition));
    }

    /// Stops dropping replicas, because the node is leaving and will save them for its next process.
    pub(in crate::node) fn retain_replicas(&self) {
        self.retains_replicas.store(true, Ordering::SeqCst);
    }

    pub(in crate::node) fn retains_replicas(&self) -> bool {
        self.retains_replicas.load(Ordering::SeqCst)
    }

    /// Ends the incarnation's replication. Returns the replicas that hold exactly the writes up to their position, and
    /// the remaining partitions.
    pub(in crate::node) fn close(&self) -> (BTreeMap<PartitionId, Follower>, Vec<PartitionId>) {
        self.closed.store(true, Ordering::SeqCst);
        let (mut kept, mut rest) = (BTreeMap::new(), Vec::new());
        for (index, slot) in self.slots.iter().enumerate() {
            let partition = PartitionId::new(u16::try_from(index).unwrap_or(u16::MAX));
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let empty = ReplicaSlot::follows(Follower::new(Epoch::ZERO, self.bounds));
            let follower = match std::mem::replace(&mut *slot, empty) {
                ReplicaSlot::Follows(follower) => follower.into_next(),
                ReplicaSlot::Leads(led) => self.step_down(&led).into_next(),
            };
            match follower {
                Some(follower) => _ = kept.insert(partition, follower),
                None => rest.push(partition),
            }
        }
        (kept, rest)
    }
}

/// Number of partitions freed concurrently: enough that a slow one does not stall the node, and few enough that
/// thousands do not occupy all threads.
const DISCARD_CONCURRENCY: usize = 64;

/// Frees the partitions' data. The next incarnation waits for this, and the lease is not renewed meanwhile.
pub(in crate::node) async fn discard(service: &dyn Service, partitions: Vec<PartitionId>) {
    if service.replicates() {
        let partitions = futures::stream::iter(partitions);
        partitions.for_each_concurrent(DISCARD_CONCURRENCY, |partition| service.discard(partition)).await;
    }
}
