//! Replicas that outlive an incarnation.
//!
//! A node that rejoins, for example after being evicted while paused or partitioned, still has its data. Its next
//! incarnation reports this, and each owner sends only the missed writes.
//!
//! A replica's position (the version of its last write) is meaningful across all generations of one ring, because each
//! generation's epochs start above all earlier ones. Replicas from another ring are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::node::base::RingShape;
use crate::replica::Follower;
use crate::service::Service;
use crate::types::{PartitionId, Version};

/// Replicas retained between two incarnations, or loaded from the previous process's files.
#[derive(Default)]
pub(in crate::node) struct RetainedReplicas {
    /// The ring that the replicas belong to. `None` if nothing is retained.
    ring_nonce: Option<Uuid>,
    pub(in crate::node) followers: BTreeMap<PartitionId, Follower>,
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

    pub(in crate::node) fn is_from_files(&self) -> bool {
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

    /// The version of each replica's last write.
    pub(in crate::node) fn versions(&self) -> BTreeMap<PartitionId, Version> {
        self.followers.iter().filter_map(|(partition, follower)| Some((*partition, follower.at()?))).collect()
    }

    /// Sets the partitions whose data cannot be resumed and must be freed.
    pub(in crate::node) fn with_unusable(self, unusable: Vec<PartitionId>) -> Self {
        Self { unusable, ..self }
    }

    /// Whether the cell holds replicas of this ring.
    pub(in crate::node) fn belongs_to(cell: &RetainedCell, shape: &RingShape) -> bool {
        cell.lock().ring_nonce == Some(shape.nonce)
    }

    pub(in crate::node) fn versions_in(cell: &RetainedCell) -> BTreeMap<PartitionId, Version> {
        cell.lock().versions()
    }

    /// The incarnation whose files the cell holds, if this process resumes it.
    pub(in crate::node) fn saver(cell: &RetainedCell) -> Option<Uuid> {
        cell.lock().incarnation
    }

    /// The partitions without a replica, if the cell holds the files of an incarnation that this process resumes.
    pub(in crate::node) fn missing_from_files(cell: &RetainedCell, shape: &RingShape) -> BTreeSet<PartitionId> {
        let retained = cell.lock();
        let is_missing = |id: &PartitionId| retained.incarnation.is_some() && !retained.followers.contains_key(id);
        shape.partitions.ids().filter(is_missing).collect()
    }

    /// Empties the cell, and returns its replicas if they belong to this ring.
    pub(in crate::node) fn take(cell: &RetainedCell, shape: &RingShape) -> Self {
        let retained = Self::take_all(cell);
        if retained.ring_nonce == Some(shape.nonce) { retained } else { Self::default() }
    }

    /// Empties the cell and returns its content.
    pub(in crate::node) fn take_all(cell: &RetainedCell) -> Self {
        std::mem::take(&mut *cell.lock())
    }

    /// Frees the data that cannot be resumed.
    pub(in crate::node) async fn free_unusable(cell: &RetainedCell, service: &dyn Service) {
        let unusable = std::mem::take(&mut cell.lock().unusable);
        discard(service, unusable).await;
    }

    /// Frees all retained data.
    pub(in crate::node) async fn drop_all(cell: &RetainedCell, service: &dyn Service) {
        let retained = Self::take_all(cell);
        discard(service, retained.followers.into_keys().chain(retained.unusable).collect()).await;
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
