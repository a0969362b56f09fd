//! Decides whether replicas would be recovered from the data directory after a power failure.
//!
//! A synced log is not enough: it must have no gap, and the replica needs a checkpoint from which to replay it.

use std::collections::BTreeSet;

use super::wal::Wal;
use crate::types::PartitionId;

/// The part of the log's state that only durability depends on.
#[derive(Debug, Default)]
pub(super) struct DurabilityState {
    /// The last ticket that was synced together with a stamp that marks the files as usable.
    pub(super) durable_ticket: u64,
    /// The partitions with a first checkpoint whose directory entry has not been synced.
    pub(super) unsynced_checkpoints: BTreeSet<PartitionId>,
    /// The last round could not write a replica's first checkpoint.
    pub(super) is_checkpoint_failing: bool,
    /// The last sync could not save the stamp.
    pub(super) is_stamp_failing: bool,
    /// Outdated files are holding up writes, and should be replaced before the next regular round.
    pub(super) wants_repair: bool,
    /// Another process has disturbed the files (see `inspection`), and no full round has replaced them yet.
    pub(super) needs_rewrite: bool,
}

impl Wal {
    /// Why nothing can be made durable at present. If the files are outdated, also requests that they be replaced.
    pub(in crate::node) fn durability_problem(&self) -> Option<String> {
        let mut state = self.state();
        let summary = if state.is_outdated {
            state.durability.wants_repair = true;
            "its write-ahead log was paused, and is not complete again yet"
        } else if state.durability.is_checkpoint_failing {
            "it cannot write a snapshot"
        } else if state.durability.is_stamp_failing {
            "it cannot write its lock file"
        } else {
            return None;
        };

        drop(state);
        Some(self.alert.get().map_or_else(|| summary.to_owned(), |error| format!("{summary} ({error})")))
    }

    /// Syncs the log, and returns for each partition whether its records so far are durable. One that lacks a
    /// checkpoint gets it soon, so the caller should ask again. Never completes while the disk is stalled.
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

        let is_log_durable = self.state().durability.durable_ticket >= ticket;
        Ok(has_checkpoint.into_iter().map(|has_checkpoint| has_checkpoint && is_log_durable).collect())
    }

    pub(super) fn has_checkpoint(&self, partitions: &[PartitionId]) -> Vec<bool> {
        let state = self.state();
        let unsynced = &state.durability.unsynced_checkpoints;

        partitions.iter().map(|id| state.recoverable.contains(id) && !unsynced.contains(id)).collect()
    }

    /// Whether the files are disturbed, or a repair has been requested since the last call and is still needed.
    pub(super) fn take_repair_request(&self) -> bool {
        let mut state = self.state();
        let is_requested = std::mem::take(&mut state.durability.wants_repair);

        state.durability.needs_rewrite || (is_requested && state.is_outdated)
    }

    /// Whether a restart could not use the files until a full round has replaced them.
    pub(super) fn needs_repair(&self) -> bool {
        let state = self.state();
        state.is_outdated || state.durability.needs_rewrite
    }
}
