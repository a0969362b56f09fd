//! Writes checkpoints in the background: promptly for replicas that lack one, and periodically for all replicas.
//!
//! A *checkpoint* is a snapshot of one replica, with the log position from which later writes are replayed. A log is
//! removed only when every replica that needs it has a newer checkpoint. Start at `write_checkpoints`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::files::numbered_files;
use super::retained::RetainedReplicas;
use super::snapshot::{SnapshotDir, SnapshotMeta};
use super::wal::Wal;
use crate::node::base::{NodeParts, RingShape};
use crate::types::{Epoch, PartitionId, Time, Version};

/// Interval between checks for replicas that lack a checkpoint.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between fsyncs, which bounds the writes lost in a power failure.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Syncs the log periodically. Runs as its own task so that slow checkpoints do not delay it.
pub(in crate::node) async fn sync_periodically(wal: Arc<Wal>, parts: Arc<NodeParts>) -> Result<(), String> {
    loop {
        tokio::time::sleep(SYNC_INTERVAL).await;
        let wal = Arc::clone(&wal);
        parts.process.run_blocking(move || wal.sync()).await.map_err(|error| error.to_string())?;
    }
}

/// Writes checkpoints until the incarnation ends. Every `interval`, a *full round* checkpoints all replicas. `position`
/// returns a replica's epoch and the version of its last write, or `None` if the replica is incomplete.
pub(in crate::node) async fn write_checkpoints(
    wal: Arc<Wal>,
    position: impl Fn(PartitionId) -> Option<(Epoch, Version)> + Clone + Send + 'static,
    parts: Arc<NodeParts>,
    shape: RingShape,
    interval: Duration,
) -> Result<(), String> {
    let mut next_full_round_at = parts.clock.now() + interval;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = parts.clock.now();
        // After a reboot, entry ages are derived from the wall clock, so a clock step invalidates the recorded times.
        let is_full_round = now >= next_full_round_at || wal.has_clock_stepped();
        let (wal, position, task_parts, shape) =
            (Arc::clone(&wal), position.clone(), Arc::clone(&parts), shape.clone());
        let work = move || {
            let started_at = task_parts.clock.now();
            let round = CheckpointRound { wal: &wal, position: &position, parts: &task_parts, shape: &shape };
            if is_full_round { round.checkpoint_all(started_at) } else { round.checkpoint_new() }
        };
        parts.process.run_blocking(work).await.map_err(|error| error.to_string())?;
        if is_full_round {
            next_full_round_at = parts.clock.now() + interval;
        }
    }
}

impl Wal {
    /// Checkpoints any replicas that still lack a checkpoint at shutdown, then syncs the log.
    pub(in crate::node) fn finish(&self, parts: &NodeParts, shape: &RingShape, retained: &RetainedReplicas) {
        let dir = SnapshotDir { incarnation: uuid::Uuid::nil(), folder: &self.folder, parts, shape };
        for (partition, follower) in &retained.followers {
            let mut log = self.log();
            let Some(at) = follower.at().filter(|_| log.file.is_some() && !log.recoverable.contains(partition)) else {
                continue;
            };
            match dir.write_checkpoint(
                *partition,
                SnapshotMeta { promised: follower.promised(), at, replay_from: Some(log.end) },
            ) {
                Ok(_) => _ = log.recoverable.insert(*partition),
                Err(error) => tracing::warn!(
                    %partition, %error,
                    "failed to save the replica to disk; it will not be available after a restart"
                ),
            }
        }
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

impl CheckpointRound<'_> {
    /// Checkpoints the complete replicas that are not yet recoverable from disk.
    fn checkpoint_new(&self) {
        let recoverable = self.wal.log().recoverable.clone();
        self.shape.partitions.ids().filter(|partition| !recoverable.contains(partition)).for_each(|partition| {
            self.checkpoint(partition);
        });
    }

    /// Checkpoints every replica, then removes the older logs.
    fn checkpoint_all(&self, started_at: Time) {
        self.wal.alert.clear();
        // Sync first, to shorten the sync during log rotation, which blocks writes.
        self.wal.sync();
        let mut log = self.wal.log();
        self.wal.rotate(&mut log);
        let (first_log, recoverable) = (log.end.log, log.recoverable.clone());
        drop(log);
        // Mark the replicas that are not recoverable from disk, as all are after a disk failure. If the node is killed
        // before they are checkpointed, the next process then knows that its files are incomplete.
        let complete = self.shape.partitions.ids().filter(|partition| (self.position)(*partition).is_some());
        complete
            .filter(|partition| !recoverable.contains(partition))
            .for_each(|partition| self.wal.log_full_sync_started(partition));
        let written: BTreeMap<_, u64> =
            self.shape.partitions.ids().filter_map(|id| Some((id, self.checkpoint(id)?))).collect();
        // A recoverable replica got no new checkpoint, because the disk is full or the incarnation has ended. Keep the
        // logs, which its old checkpoint needs.
        if self.wal.log().recoverable.intersection(&recoverable).any(|partition| !written.contains_key(partition)) {
            return;
        }
        self.remove_before(first_log);
        let bytes: u64 = written.values().sum();
        tracing::debug!(bytes, took = ?self.parts.clock.now().since(started_at), "checkpoint written");
    }

    /// Removes the logs numbered below `first_log`, and the checkpoints of partitions that are no longer held.
    fn remove_before(&self, first_log: u64) {
        let (folder, name) = (&self.wal.folder, &self.wal.prefix);
        let recoverable = self.wal.log().recoverable.clone();
        let is_recoverable =
            |number: u64| u16::try_from(number).is_ok_and(|number| recoverable.contains(&PartitionId::new(number)));
        // The new checkpoints, and the record that they supersede the old logs, must be durable before the removal.
        self.wal.log_checkpoint_complete();
        self.wal.sync();
        let _ = std::fs::File::open(folder).and_then(|folder| folder.sync_all());
        let checkpoints =
            numbered_files(folder, name, "base").into_iter().filter(|(partition, _)| !is_recoverable(*partition));
        let logs = numbered_files(folder, name, "log").into_iter().filter(|(number, _)| *number < first_log);
        for (_, path) in checkpoints.chain(logs) {
            // A leftover file is harmless at the next start.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Checkpoints one partition and returns the bytes written. Returns `None` if there is no complete replica or the
    /// attempt fails.
    fn checkpoint(&self, partition: PartitionId) -> Option<u64> {
        let mut log = self.wal.log();
        let replay_from = log.file.is_some().then_some(log.end)?;
        log.checkpointing = Some(partition);
        drop(log);
        // Read the replica's version after taking `replay_from`, so that every write after that version is logged after
        // `replay_from`.
        let (promised, at) = (self.position)(partition)?;
        let dir = SnapshotDir {
            incarnation: uuid::Uuid::nil(),
            folder: &self.wal.folder,
            parts: self.parts,
            shape: self.shape,
        };
        let written = dir.write_checkpoint(partition, SnapshotMeta { promised, at, replay_from: Some(replay_from) });
        let mut log = self.wal.log();
        // `checkpointing` was cleared if the replica was dropped or replaced while the file was being written.
        let still_valid = log.checkpointing.take() == Some(partition);
        match written {
            Ok(bytes) if still_valid && bytes > 0 => {
                log.recoverable.insert(partition);
                Some(bytes)
            }
            Ok(bytes) => still_valid.then_some(bytes),
            Err(error) => {
                self.wal.alert.set(&self.wal.folder, &error);
                // Throttled: on a full disk, every checkpoint fails every second.
                if let Some(suppressed) = self.wal.warning_throttle.pass(self.parts.clock.now()) {
                    tracing::warn!(%partition, %error, held_back = suppressed, "failed to write a replica snapshot");
                }
                None
            }
        }
    }
}
