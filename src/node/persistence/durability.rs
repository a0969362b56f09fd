//! Decides whether replicas would be recovered from the data directory after a power failure.
//!
//! A synced log is not enough: it must be healthy, and the replica needs a checkpoint from which to replay it.

use std::collections::BTreeSet;

use super::log_health::LogInput;
use super::wal::Wal;
use crate::types::PartitionId;

/// The part of the log's state that only durability depends on.
#[derive(Debug, Default)]
pub(super) struct DurabilityState {
    /// The partitions with a first checkpoint whose directory entry has not been synced.
    pub(super) unsynced_checkpoints: BTreeSet<PartitionId>,
}

impl Wal {
    /// Why nothing can be made durable at present: the log is stalled or failing.
    pub(in crate::node) fn durability_problem(&self) -> Option<String> {
        self.state().health.problem()
    }

    /// Syncs the log, and returns for each partition whether its records so far are durable. One that lacks a
    /// checkpoint gets it soon, so the caller should ask again. Does not complete if the disk stalls meanwhile.
    ///
    /// # Errors
    /// The [`Wal::durability_problem`].
    pub(in crate::node) async fn make_durable(&self, partitions: &[PartitionId]) -> Result<Vec<bool>, String> {
        self.durability_problem().map_or(Ok(()), Err)?;

        // Checked first, so that the ticket covers the record with which an empty replica starts.
        let has_checkpoint = self.has_checkpoint(partitions);
        let ticket = self.last_ticket();

        if has_checkpoint.contains(&false) {
            self.checkpoint_wanted.notify_one();
        }

        self.synced().await;
        self.durability_problem().map_or(Ok(()), Err)?;

        let is_log_durable = self.tickets.is_durable(&self.state(), ticket);
        Ok(has_checkpoint.into_iter().map(|has_checkpoint| has_checkpoint && is_log_durable).collect())
    }

    pub(super) fn has_checkpoint(&self, partitions: &[PartitionId]) -> Vec<bool> {
        let state = self.state();
        let unsynced = &state.durability.unsynced_checkpoints;

        partitions.iter().map(|id| state.recoverable.contains(id) && !unsynced.contains(id)).collect()
    }

    /// Raises or resolves the alert about the ring file.
    pub(in crate::node) fn record_ring_file(&self, result: Result<(), String>) {
        self.report(LogInput::RingFileWritten(result));
    }
}
