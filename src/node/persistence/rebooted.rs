//! Tracks the replicas that were loaded from the files of an earlier boot, whose clock no other node has kept.
//!
//! They are aged by the wall clock, so a wrong one shifts all their deadlines: timers, and the time for which replies
//! are recorded. Such a replica therefore does not catch up from an owner's log, and gets a full sync instead. The
//! exception is a takeover by a node that has rebooted too, which no better replica has prevented.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};

use crate::types::guard::{Guard, holds};
use crate::types::{CollectByInsertion, Epoch, PartitionId};

#[derive(Debug, Default)]
struct RebootedReplica {
    /// The epoch of an owner that has no better deadlines.
    trusted_epoch: Option<Epoch>,
    /// An owner has shown that its data includes all of this replica's writes.
    is_superseded: bool,
}

#[derive(Debug, Default)]
pub(in crate::node) struct RebootedReplicas(Mutex<BTreeMap<PartitionId, RebootedReplica>>);

impl RebootedReplicas {
    fn replicas(&self) -> MutexGuard<'_, BTreeMap<PartitionId, RebootedReplica>> {
        self.0.lock()
    }

    pub(in crate::node) fn insert(&self, partition: PartitionId) {
        if holds(Guard::RebootedGivesWay) {
            self.replicas().insert(partition, RebootedReplica::default());
        }
    }

    pub(in crate::node) fn contains(&self, partition: PartitionId) -> bool {
        self.replicas().contains_key(&partition)
    }

    pub(in crate::node) fn partitions(&self) -> BTreeSet<PartitionId> {
        self.replicas().keys().copied().collect_by_insertion()
    }

    /// Lets the owner at `epoch` continue the replica.
    pub(in crate::node) fn trust(&self, partition: PartitionId, epoch: Epoch) {
        if let Some(replica) = self.replicas().get_mut(&partition) {
            replica.trusted_epoch = replica.trusted_epoch.max(Some(epoch));
        }
    }

    /// Whether the owner at `epoch` may continue the replica. If so, its deadlines count as right from now on.
    pub(in crate::node) fn admit(&self, partition: PartitionId, epoch: Epoch) -> bool {
        let mut replicas = self.replicas();
        let is_admitted = replicas.get(&partition).is_none_or(|replica| replica.trusted_epoch == Some(epoch));

        if is_admitted {
            replicas.remove(&partition);
        }

        is_admitted
    }

    pub(in crate::node) fn mark_superseded(&self, partition: PartitionId) {
        if let Some(replica) = self.replicas().get_mut(&partition) {
            replica.is_superseded = true;
        }
    }

    /// Forgets a replica that is erased or begins to lead. Returns whether it was superseded.
    pub(in crate::node) fn remove(&self, partition: PartitionId) -> bool {
        self.replicas().remove(&partition).is_some_and(|replica| replica.is_superseded)
    }
}
