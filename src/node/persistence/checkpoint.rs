//! The background work of the write-ahead log: writing and syncing it, and writing checkpoints, promptly for replicas
//! that lack one and periodically for all replicas.
//!
//! A *checkpoint* is a snapshot of one replica, with the log position from which later writes are replayed. A log is
//! removed only when every replica that needs it has a newer checkpoint. Start at `write_checkpoints`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::fallback::FallbackPass;
use super::files::{DataFile, FileKind};
use super::inspection::{inspect, take_inventory};
use super::retained::RetainedReplicas;
use super::snapshot::{FileError, SnapshotMeta, SnapshotWriter};
use super::usage_file;
use super::wal::{Wal, lock};
use super::wal_writer::flush_continuously;
use crate::node::base::{NodeParts, RingShape};
use crate::types::{Epoch, PartitionId, Version};

/// Interval between checks for replicas that lack a checkpoint, and between inspections of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between fsyncs, which bounds the writes lost in a power failure.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between attempts to replace files that are disturbed, or outdated and holding up writes.
const REPAIR_DELAY_MAX: Duration = Duration::from_secs(30);

/// Writes the queued records, and periodically syncs the log and saves the usage record. None of these waits for
/// another, or for checkpoints.
pub(in crate::node) async fn write_log(wal: Arc<Wal>, parts: Arc<NodeParts>) -> Result<(), String> {
    tokio::select! {
        biased;
        result = flush_continuously(&wal, &parts.process) => result,
        result = sync_periodically(&wal, &parts) => result,
        result = usage_file::save_periodically(&wal.dir, &parts) => result,
    }
}

async fn sync_periodically(wal: &Arc<Wal>, parts: &NodeParts) -> Result<(), String> {
    loop {
        let _ = tokio::time::timeout(SYNC_INTERVAL, wal.sync_wanted.notified()).await;
        let wal = Arc::clone(wal);
        parts.process.run_blocking(move || wal.sync()).await.map_err(|error| error.to_string())?;
    }
}

/// Writes checkpoints until the incarnation ends. Every `interval`, a *full round* checkpoints all replicas. `position`
/// returns a replica's epoch and the version of its last write, or `None` if the replica is incomplete. It must wait
/// until a write that is being applied has been logged.
pub(in crate::node) async fn write_checkpoints(
    wal: Arc<Wal>,
    position: impl Fn(PartitionId) -> Option<(Epoch, Version)> + Clone + Send + 'static,
    parts: Arc<NodeParts>,
    shape: RingShape,
    interval: Duration,
) -> Result<(), String> {
    let mut next_full_round_at = parts.clock.now() + interval;
    let mut next_repair_at = parts.clock.now();
    let mut next_inspection_at = parts.clock.now();
    let mut repair_delay = CHECK_INTERVAL;

    loop {
        let _ = tokio::time::timeout(CHECK_INTERVAL, wal.checkpoint_wanted.notified()).await;

        if !wal.needs_repair() {
            repair_delay = CHECK_INTERVAL;
        }

        let is_inspection_due = parts.clock.now() >= next_inspection_at;
        if is_inspection_due {
            next_inspection_at = parts.clock.now() + CHECK_INTERVAL;
        }

        let is_repair = parts.clock.now() >= next_repair_at && wal.take_repair_request();
        let is_full_round = is_repair || parts.clock.now() >= next_full_round_at || wal.needs_full_round();
        let wal = Arc::clone(&wal);
        let position = position.clone();
        let task_parts = Arc::clone(&parts);
        let shape = shape.clone();

        let work = move || {
            let _round = lock(&wal.checkpoint_round);
            if is_inspection_due {
                inspect(&wal);
            }

            FallbackPass { wal: &wal, position: &position, parts: &task_parts, shape: &shape }.run();

            let round = CheckpointRound { wal: &wal, position: &position, parts: &task_parts, shape: &shape };
            if is_full_round {
                round.checkpoint_all();
            } else {
                round.checkpoint_new();
            }
        };

        parts.process.run_blocking(work).await.map_err(|error| error.to_string())?;

        if is_full_round {
            next_full_round_at = parts.clock.now() + interval;
        }

        if is_repair {
            next_repair_at = parts.clock.now() + repair_delay;
            repair_delay = (repair_delay * 2).min(REPAIR_DELAY_MAX);
        }
    }
}

impl Wal {
    /// Has the partition checkpointed soon, because it has gained entries that the log lacks.
    pub(in crate::node) fn request_checkpoint(&self, partition: PartitionId) {
        self.state().outdated_checkpoints.insert(partition);
        self.checkpoint_wanted.notify_one();
    }

    /// Brings the files up to date at shutdown, and returns the partitions that they lack. Blocks.
    pub(in crate::node) fn finish(
        &self,
        parts: &NodeParts,
        shape: &RingShape,
        retained: &RetainedReplicas,
    ) -> BTreeSet<PartitionId> {
        let _round = lock(&self.checkpoint_round);
        let position = |partition| {
            let follower = retained.followers.get(&partition)?;
            Some((follower.promised(), follower.at()?))
        };

        let round = CheckpointRound { wal: self, position: &position, parts, shape };
        let unsaved = round.checkpoint_new();

        let is_logging = self.sync();
        inspect(self);

        let log_path = self.dir.numbered_path(FileKind::Log, self.state().end.log);

        if is_logging && !self.needs_repair() && log_path.exists() {
            return unsaved;
        }

        let recoverable = self.state().recoverable.clone();
        recoverable.difference(&retained.partitions()).for_each(|partition| self.log_dropped(*partition));
        round.checkpoint_all().unwrap_or_else(|| retained.partitions())
    }

    /// Waits for a round of checkpoints that is still running, and syncs the log. Blocks.
    pub(in crate::node) fn close(&self) {
        let _round = lock(&self.checkpoint_round);
        self.sync();
    }
}

/// One pass over all partitions, on a blocking thread.
struct CheckpointRound<'a> {
    wal: &'a Wal,
    position: &'a dyn Fn(PartitionId) -> Option<(Epoch, Version)>,
    parts: &'a NodeParts,
    shape: &'a RingShape,
}

/// The outcome of checkpointing several partitions.
#[derive(Default)]
struct Checkpoints {
    /// The size of each new checkpoint.
    written: BTreeMap<PartitionId, u64>,
    failed: BTreeSet<PartitionId>,
}

impl CheckpointRound<'_> {
    /// Checkpoints the complete replicas that are not yet recoverable from disk, and those whose checkpoint is
    /// outdated. Returns those of the former for which that failed.
    fn checkpoint_new(&self) -> BTreeSet<PartitionId> {
        let recoverable = self.wal.state().recoverable.clone();
        let outdated = std::mem::take(&mut self.wal.state().outdated_checkpoints);

        let is_due = |partition| !recoverable.contains(&partition) || outdated.contains(&partition);
        let failed = self.checkpoint_each(is_due).failed;

        self.wal.state().outdated_checkpoints.extend(failed.intersection(&outdated));
        failed.difference(&recoverable).copied().collect()
    }

    /// Checkpoints every replica, then removes the older logs. Returns the new replicas that could not be saved, or
    /// `None` if the older files are still needed.
    fn checkpoint_all(&self) -> Option<BTreeSet<PartitionId>> {
        let started_at = self.parts.clock.now();
        self.wal.alert.clear();

        let first_log = self.wal.rotate().inspect_err(|error| self.report(error)).ok()?;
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

        take_inventory(self.wal).inspect_err(|error| self.report(error)).ok()?;

        let Checkpoints { written, failed } = self.checkpoint_each(|_| true);

        // A recoverable replica got no new checkpoint, because the disk is full or the incarnation has ended. Keep the
        // logs, which its old checkpoint needs.
        if self.wal.state().recoverable.intersection(&recoverable).any(|partition| !written.contains_key(partition)) {
            return None;
        }

        self.remove_superseded(first_log)?;
        let bytes: u64 = written.values().sum();
        tracing::debug!(bytes, took = ?self.parts.clock.now().since(started_at), "checkpoint written");

        Some(failed)
    }

    /// Removes all logs but the current one, and the checkpoints of partitions that are no longer held. Files that were
    /// outdated are then valid again.
    fn remove_superseded(&self, current_log: u64) -> Option<()> {
        let recoverable = self.wal.state().recoverable.clone();

        // The record that the new checkpoints supersede the old logs must be durable before the removal.
        self.wal.log_checkpoint_complete();
        if !self.wal.sync() {
            return None;
        }

        let is_obsolete = |file: &DataFile| match file.kind {
            // A log with a higher number has been copied in, and a restart would take it for the newest.
            FileKind::Log => file.number != current_log,
            FileKind::Checkpoint => file.partition().is_none_or(|partition| !recoverable.contains(&partition)),
            FileKind::Snapshot => false,
        };

        let removed = self.wal.dir.remove(is_obsolete).inspect_err(|error| self.report(error)).ok()?;
        removed.iter().for_each(|file| lock(&self.wal.inventory).remove(file));

        let mut state = self.wal.state();
        state.file.as_ref()?;
        state.durability.needs_rewrite = false;

        let was_outdated = std::mem::take(&mut state.is_outdated);
        drop(state);

        if was_outdated && !self.wal.sync() {
            return None;
        }

        Some(())
    }

    /// Checkpoints the selected partitions durably.
    fn checkpoint_each(&self, is_selected: impl Fn(PartitionId) -> bool) -> Checkpoints {
        let mut checkpoints = Checkpoints::default();
        for partition in self.shape.partitions.ids().filter(|partition| is_selected(*partition)) {
            match self.checkpoint(partition) {
                Ok(bytes) => checkpoints.written.extend(bytes.map(|bytes| (partition, bytes))),
                Err(error) => {
                    self.report(&error);
                    checkpoints.failed.insert(partition);
                }
            }
        }

        if let Err(error) = self.sync_directory(&checkpoints) {
            self.report(&error);
            checkpoints.failed.extend(std::mem::take(&mut checkpoints.written).into_keys());
        }

        let mut state = self.wal.state();
        state.durability.is_checkpoint_failing =
            !checkpoints.failed.is_subset(&state.recoverable) || !state.durability.unsynced_checkpoints.is_empty();

        checkpoints
    }

    /// Makes the names of the new checkpoints durable, and those for which an earlier round failed to.
    fn sync_directory(&self, checkpoints: &Checkpoints) -> std::io::Result<()> {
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
        lock(&self.wal.inventory).add(dir, FileKind::Checkpoint, partition.get().into())?;

        let mut state = self.wal.state();
        if !is_valid(state.checkpointing.take()) {
            return Ok(None);
        }

        if state.recoverable.insert(partition) {
            state.durability.unsynced_checkpoints.insert(partition);
        }

        Ok(Some(bytes))
    }

    fn report(&self, error: &dyn std::fmt::Display) {
        self.wal.alert.set(&self.wal.dir.folder, error);

        // Throttled: on a full disk, every checkpoint fails every second.
        if let Some(suppressed) = self.wal.warning_throttle.pass(self.parts.clock.now()) {
            tracing::warn!(%error, held_back = suppressed, "failed to write a replica snapshot");
        }
    }
}
