//! Applies replicated data to the service and the write-ahead log.

use std::sync::PoisonError;

use super::Copies;
use crate::node::hooks::caught_now;
use crate::replica::Apply;
use crate::service::BoxError;
use crate::types::PartitionId;

impl Copies {
    /// Applies the operations in order. A panic in the service is treated as an error, so nothing is acknowledged.
    pub(super) fn apply(&self, partition: PartitionId, apply: Vec<Apply>) -> Result<(), BoxError> {
        caught_now(|| self.applied(partition, apply))?
    }

    fn applied(&self, partition: PartitionId, apply: Vec<Apply>) -> Result<(), BoxError> {
        for apply in apply {
            match apply {
                Apply::Clear => {
                    self.arriving.lock().unwrap_or_else(PoisonError::into_inner).remove(&partition);
                    self.service.clear(partition);
                    if let Some(disk_log) = &self.disk_log {
                        disk_log.arrives(partition);
                    }
                }
                Apply::Changes(changes) => {
                    self.service.copy_changes(partition, &changes)?;
                    if let Some(disk_log) = &self.disk_log {
                        disk_log.changes(partition, &changes);
                    }
                }
                Apply::Chunk { body, age } => self.service.copy_chunk(partition, body, age)?,
            }
        }
        Ok(())
    }
}
