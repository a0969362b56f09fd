//! Writes checkpoints, for the replicas that lack one or as a *round* for all replicas.
//!
//! A *checkpoint* is a snapshot of one replica, with the log position from which later writes are replayed. A log is
//! removed only when every replica that needs it has a newer checkpoint. Start at `CheckpointRound::checkpoint_all`. All
//! functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::archive::report_unused;
use super::disk_budget::{DiskBudget, DiskUsage};
use super::fallback::FallbackPass;
use super::files::{DataFile, FileKind};
use super::inspection::{inspect, report_disturbance};
use super::log_health::LogInput;
use super::log_sizes::{SavedSizes, free_bytes, measure};
use super::reclaim::reclaim;
use super::round_schedule::RoundReasons;
use super::snapshot::{FileError, SnapshotMeta, SnapshotWriter};
use super::wal::Wal;
use crate::node::base::{NodeParts, RingShape};
use crate::types::{Epoch, PartitionId, Version};

/// The space that a snapshot leaves to the log.
const LOG_ROOM_BYTES: u64 = 1024 * 1024;

/// One pass over all partitions. The caller holds `checkpoint_round`.
#[derive(Clone, Copy)]
pub(super) struct CheckpointRound<'a> {
    pub(super) wal: &'a Wal,
    pub(super) position: &'a dyn Fn(PartitionId) -> Option<(Epoch, Version)>,
    pub(super) parts: &'a NodeParts,
    pub(super) shape: &'a RingShape,
    /// Whether the node is stopping, so that no later round can repair the files.
    pub(super) is_last: bool,
}

/// The outcome of checkpointing several partitions.
#[derive(Default)]
struct Checkpoints {
    /// The size of each new checkpoint.
    written: BTreeMap<PartitionId, u64>,
    failed: BTreeSet<PartitionId>,
}

impl CheckpointRound<'_> {
    /// Sets the limits for the logs until the next round, and returns the reasons for that round.
    pub(super) fn plan(&self) -> RoundReasons {
        let usage = self.measure();
        let budget = DiskBudget::new(&usage);

        self.wal.set_limits(budget.round_at_bytes, budget.limit_bytes);
        self.wal.report(LogInput::SpaceShort(budget.is_space_short()));

        let is_wanted = budget.wants_round(&usage) || self.wal.has_outdated_header();
        let wall_ms = self.wal.dir.machine.wall_clock_ms();
        let state = self.wal.state();

        RoundReasons {
            is_retry: state.health.needs_round(),
            is_wanted,
            // Entries expire without a record in the log.
            has_changed: state.sizes.has_changed || usage.removed_bytes() > 0,
            log_age: state.sizes.age(wall_ms),
        }
    }

    fn measure(&self) -> DiskUsage {
        let state = self.wal.state();
        let saved = state.sizes.saved;
        let log_bytes = state.log_bytes();
        drop(state);

        measure(&self.wal.dir, self.parts, self.shape, saved, log_bytes)
    }

    /// Checkpoints the complete replicas that are not yet recoverable from disk, and those whose checkpoint is
    /// outdated. Returns those of the former for which that failed.
    pub(super) fn checkpoint_new(&self) -> BTreeSet<PartitionId> {
        let recoverable = self.wal.state().recoverable.clone();
        let outdated = std::mem::take(&mut self.wal.state().outdated_checkpoints);

        let is_due = |partition| !recoverable.contains(&partition) || outdated.contains(&partition);
        let failed = self.checkpoint_each(is_due, |_| {}).failed;

        self.wal.state().outdated_checkpoints.extend(failed.intersection(&outdated));
        failed.difference(&recoverable).copied().collect()
    }

    /// Checkpoints every replica, then removes the older logs. Returns the new replicas that could not be saved, or
    /// `None` if the older files are still needed.
    pub(super) fn checkpoint_all(&self) -> Option<BTreeSet<PartitionId>> {
        let started_at = self.parts.clock.now();
        self.wal.report(LogInput::RoundPending);
        self.prepare_directory().inspect_err(|error| self.report(error)).ok()?;

        let usage = self.measure();

        // Otherwise each retry would write all the snapshots that do fit.
        let needed_bytes = usage.largest_replica_bytes.saturating_sub(usage.removed_bytes());
        self.check_room(needed_bytes).inspect_err(|error| self.report(error)).ok()?;

        let budget = DiskBudget::new(&usage);
        let total = self.wal.state().recoverable.len();
        let pace =
            |done: usize| self.wal.set_limits(u64::MAX, budget.allowance(usage.log_bytes, done.min(total), total));
        pace(0);

        let first_log = self.wal.rotate().inspect_err(|error| self.report(error)).ok()?;
        let began_wall_ms = self.wal.dir.machine.wall_clock_ms();
        let recoverable = self.wal.state().recoverable.clone();

        // Repeat the marks of the replicas that are not on disk yet, because the old logs are about to be removed. If
        // the node is killed before they are checkpointed, the next process then knows that its files are incomplete.
        let complete = self.shape.partitions.ids().filter(|partition| (self.position)(*partition).is_some());
        complete
            .filter(|partition| !recoverable.contains(partition))
            .for_each(|partition| self.wal.log_full_sync_started(partition));

        if !self.wal.sync() {
            return None;
        }

        let Checkpoints { written, failed } = self.checkpoint_each(|_| true, pace);

        // A recoverable replica got no new checkpoint, because the disk is full or the incarnation has ended. Keep the
        // logs, which its old checkpoint needs.
        if self.wal.state().recoverable.intersection(&recoverable).any(|partition| !written.contains_key(partition)) {
            return None;
        }

        self.remove_superseded(first_log)?;

        let saved = SavedSizes { data_bytes: usage.data_bytes, ..SavedSizes::of(written.values().copied()) };
        self.wal.complete_round(saved, began_wall_ms)?;

        let bytes = saved.total_bytes;
        tracing::debug!(bytes, took = ?self.parts.clock.now().since(started_at), "checkpoint written");
        Some(failed)
    }

    /// Clears the way for the round's files.
    fn prepare_directory(&self) -> io::Result<()> {
        inspect(self.wal);

        let dir = &*self.wal.dir;
        if self.wal.state().health.is_renamed() {
            return Err(io::Error::other("the directory was renamed"));
        }

        if reclaim(dir)? {
            report_disturbance(self.wal, "another process has added, changed or removed files");
            report_unused(dir, &self.wal.alert);
        }

        Ok(())
    }

    /// Removes all logs but the current one, and the checkpoints of partitions that are no longer held.
    fn remove_superseded(&self, current_log: u64) -> Option<()> {
        let recoverable = self.wal.state().recoverable.clone();

        // The record that the new checkpoints supersede the old logs must be durable before the removal.
        self.wal.log_checkpoint_complete();
        if !self.wal.sync() {
            return None;
        }

        let is_obsolete = |file: &DataFile| match file.kind {
            FileKind::Log => file.number != current_log,
            FileKind::Checkpoint => file.partition().is_none_or(|partition| !recoverable.contains(&partition)),
            FileKind::Snapshot => false,
        };

        self.wal.dir.remove(is_obsolete).inspect_err(|error| self.report(error)).ok()
    }

    /// Checkpoints the selected partitions durably, and tells `on_progress` how many have been written.
    fn checkpoint_each(&self, is_selected: impl Fn(PartitionId) -> bool, on_progress: impl Fn(usize)) -> Checkpoints {
        let mut checkpoints = Checkpoints::default();
        for partition in self.shape.partitions.ids().filter(|partition| is_selected(*partition)) {
            match self.checkpoint(partition) {
                Ok(None) => continue,
                Ok(Some(bytes)) => _ = checkpoints.written.insert(partition, bytes),
                Err(error) => {
                    self.report(&error);
                    checkpoints.failed.insert(partition);
                }
            }

            self.wal.report(LogInput::SnapshotBegan);
            on_progress(checkpoints.written.len());

            // A full sync waits for its fallback, and a round can take minutes.
            FallbackPass { round: *self }.write_wanted();
        }

        if let Err(error) = self.sync_directory(&checkpoints) {
            self.report(&error);
            checkpoints.failed.extend(std::mem::take(&mut checkpoints.written).into_keys());
        }

        let state = self.wal.state();
        let is_missing =
            !checkpoints.failed.is_subset(&state.recoverable) || !state.durability.unsynced_checkpoints.is_empty();
        drop(state);

        self.wal.report(LogInput::SnapshotMissing(is_missing));
        checkpoints
    }

    /// Makes the names of the new checkpoints durable, and those for which an earlier round failed to.
    fn sync_directory(&self, checkpoints: &Checkpoints) -> io::Result<()> {
        let has_unsynced = !self.wal.state().durability.unsynced_checkpoints.is_empty();
        if has_unsynced || checkpoints.written.values().any(|bytes| *bytes > 0) {
            self.wal.dir.sync()?;
            self.wal.state().durability.unsynced_checkpoints.clear();
        }

        Ok(())
    }

    /// Checkpoints one partition and returns the bytes written. Returns `None` if there is no complete replica or the
    /// log is paused.
    fn checkpoint(&self, partition: PartitionId) -> Result<Option<u64>, FileError> {
        let mut state = self.wal.state();
        if state.file.is_none() {
            return Ok(None);
        }

        let replay_from = state.end;
        state.checkpointing = Some(partition);
        drop(state);

        // Read the replica's version after taking `replay_from`, so that every write after that version is logged after
        // `replay_from`.
        let Some((promised, at)) = (self.position)(partition) else { return Ok(None) };

        self.check_room(self.parts.service.held_bytes(partition).unwrap_or(0))?;

        let dir = &*self.wal.dir;
        let parts = self.parts;
        let shape = self.shape;
        let writer = SnapshotWriter { incarnation: uuid::Uuid::nil(), dir, parts, shape };
        let is_from_earlier_boot = self.wal.rebooted.contains(partition);
        let meta = SnapshotMeta { promised, at, replay_from: Some(replay_from), is_from_earlier_boot };
        let staged = writer.stage(partition, &meta, None);

        // The file may contain parts of writes made meanwhile, so those must be durable in the log first. A follower
        // applies a write before it logs it, under the lock that `position` waits for. An owner does both under the
        // service's lock, which the snapshot has waited for.
        (self.position)(partition);
        if !self.wal.ensure_synced() {
            return Ok(None);
        }

        // `checkpointing` is cleared if the replica is dropped or replaced. An error may then be due to that.
        let is_valid = |checkpointing| checkpointing == Some(partition);
        if !is_valid(self.wal.state().checkpointing) {
            return Ok(None);
        }

        let Some(staged) = staged? else { return Ok(Some(0)) };
        let bytes = staged.commit(dir, FileKind::Checkpoint, partition)?;

        let mut state = self.wal.state();
        if !is_valid(state.checkpointing.take()) {
            return Ok(None);
        }

        if state.recoverable.insert(partition) {
            state.durability.unsynced_checkpoints.insert(partition);
        }

        Ok(Some(bytes))
    }

    /// A snapshot that fills the disk would also stop the log, and with it make all files outdated. The last round
    /// tries in any case if they are outdated already, because a snapshot can be smaller than its replica.
    pub(super) fn check_room(&self, snapshot_bytes: u64) -> io::Result<()> {
        let needed_bytes = snapshot_bytes + LOG_ROOM_BYTES;
        let is_last_chance = self.is_last && self.wal.state().health.is_outdated();

        match free_bytes(&self.wal.dir, self.parts) {
            Some(free_bytes) if free_bytes < needed_bytes && !is_last_chance => {
                let message = format!("a snapshot needs {needed_bytes} bytes, but the disk has only {free_bytes} free");
                Err(io::Error::new(io::ErrorKind::StorageFull, message))
            }
            _ => Ok(()),
        }
    }

    fn report(&self, error: &dyn std::fmt::Display) {
        self.wal.report(LogInput::SnapshotFailed(error.to_string()));

        // Throttled: on a full disk, every checkpoint fails every second.
        if let Some(suppressed) = self.wal.warning_throttle.pass(self.parts.clock.now()) {
            tracing::warn!(%error, held_back = suppressed, "failed to write a replica snapshot");
        }
    }
}
