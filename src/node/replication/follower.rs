//! Applies replicated data to the service and the write-ahead log.

use std::sync::PoisonError;

use super::ReplicaManager;
use crate::node::hooks::catch_panic_sync;
use crate::replica::Apply;
use crate::service::BoxError;
use crate::types::PartitionId;

impl ReplicaManager {
    /// Applies the operations in order. A panic in the service is treated as an error, so nothing is acknowledged.
    pub(super) fn apply(&self, partition: PartitionId, apply: Vec<Apply>) -> Result<(), BoxError> {
        catch_panic_sync(|| self.apply_unguarded(partition, apply))?
    }

    fn apply_unguarded(&self, partition: PartitionId, apply: Vec<Apply>) -> Result<(), BoxError> {
        for apply in apply {
            match apply {
                Apply::Clear => {
                    self.evictions_at_sync_start.lock().unwrap_or_else(PoisonError::into_inner).remove(&partition);
                    self.service.clear(partition);
                    if let Some(disk_log) = &self.wal {
                        disk_log.log_full_sync_started(partition);
                    }
                }
                Apply::Changes(changes) => {
                    self.service.copy_changes(partition, &changes)?;
                    if let Some(disk_log) = &self.wal {
                        disk_log.log_changes(partition, &changes);
                    }
                }
                Apply::Chunk { body, age } => self.service.copy_chunk(partition, body, age)?,
            }
        }
        Ok(())
    }
}
