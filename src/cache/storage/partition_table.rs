//! Looks up local partitions by ID. The table is striped to avoid a global lock.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use super::partition::Partition;
use crate::types::{PartitionId, Striped};

#[derive(Default)]
pub(in crate::cache) struct PartitionTable(Striped<RwLock<BTreeMap<PartitionId, Arc<Partition>>>>);

impl PartitionTable {
    pub(in crate::cache) fn get(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.0.at(id.index()).read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    pub(in crate::cache) fn insert(&self, partition: Arc<Partition>) {
        let id = partition.id;
        self.0.at(id.index()).write().unwrap_or_else(PoisonError::into_inner).insert(id, partition);
    }

    pub(in crate::cache) fn remove(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.0.at(id.index()).write().unwrap_or_else(PoisonError::into_inner).remove(&id)
    }

    /// All partitions, sorted by ID.
    pub(in crate::cache) fn all(&self) -> Vec<Arc<Partition>> {
        let mut partitions = Vec::new();
        for stripe in self.0.iter() {
            partitions.extend(stripe.read().unwrap_or_else(PoisonError::into_inner).values().cloned());
        }

        partitions.sort_unstable_by_key(|partition| partition.id);
        partitions
    }
}
