//! Looks up local partitions by ID. The table is striped to avoid a global lock.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::partition::Partition;
use crate::types::{PartitionId, Striped};

#[derive(Default)]
pub(in crate::cache) struct PartitionTable {
    stripes: Striped<RwLock<BTreeMap<PartitionId, Arc<Partition>>>>,
    /// The last result of `all`, unless the table has changed. Several tasks ask for it ten times a second.
    sorted: Mutex<Option<Arc<[Arc<Partition>]>>>,
}

impl PartitionTable {
    pub(in crate::cache) fn get(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.stripes.at(id.index()).read().get(&id).cloned()
    }

    pub(in crate::cache) fn insert(&self, partition: Arc<Partition>) {
        let id = partition.id;
        let mut sorted = self.sorted.lock();

        *sorted = None;
        self.stripes.at(id.index()).write().insert(id, partition);
    }

    pub(in crate::cache) fn remove(&self, id: PartitionId) -> Option<Arc<Partition>> {
        let mut sorted = self.sorted.lock();
        let removed = self.stripes.at(id.index()).write().remove(&id)?;

        *sorted = None;
        Some(removed)
    }

    /// All partitions, sorted by ID.
    pub(in crate::cache) fn all(&self) -> Arc<[Arc<Partition>]> {
        let mut sorted = self.sorted.lock();
        Arc::clone(sorted.get_or_insert_with(|| self.list()))
    }

    fn list(&self) -> Arc<[Arc<Partition>]> {
        let mut partitions = Vec::new();
        for stripe in self.stripes.iter() {
            partitions.extend(stripe.read().values().cloned());
        }

        partitions.sort_unstable_by_key(|partition| partition.id);
        partitions.into()
    }
}
