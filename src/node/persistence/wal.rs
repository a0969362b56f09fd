//! Write-ahead log (`--snapshot-interval`), from which a killed node recovers its replicas.
//!
//! Every change to a replica is logged before it is acknowledged. All partitions share one log. Each partition is
//! checkpointed periodically, and logs that precede all checkpoints are removed. Start at `Wal::begin` and
//! `Wal::log_changes`.
//!
//! # Format 1
//!
//! A log, `<ring>.<node>.<number>.log`, is `NRJL`, `1`, then records. Each record is the body length (4 bytes), the
//! body's XXH3-64, and the body: a postcard-encoded [`WalRecord`]. Numbers are little-endian. The last record may be
//! torn if the process was killed while writing it; such a record was never acknowledged.
//!
//! A checkpoint, `<ring>.<node>.<partition>.base`, is a snapshot file (see `snapshot`) that also records its log
//! position.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::alert::PersistenceAlert;
use super::files::{create_private, file_prefix, lock_with_retry, log_numbers, remove_all, remove_temp_files};
use super::snapshot::{boot_id, since_boot_ms, wall_clock_ms};
use super::stamp::{Stamp, WalPosition};
use crate::node::base::{NodeParts, RingShape};
use crate::replica::ReplicatedChange;
use crate::types::{Epoch, Generation, KeyHash, PartitionCount, PartitionId, Throttle, Version};

pub(super) const MAGIC: [u8; 5] = *b"NRJL\x01";
/// Length and checksum.
pub(super) const RECORD_HEAD_BYTES: usize = 12;
/// Minimum interval between warnings about failed checkpoints.
const WARNING_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);
/// Drift between the wall clock and the boot clock beyond which the wall clock counts as stepped.
const CLOCK_STEP_MS: u64 = 1000;

/// A log record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WalRecord<C> {
    /// Identifies the incarnation that wrote the following records.
    Header(WalHeader),
    /// Writes in order, with the time of each in nanoseconds on the boot clock.
    Changes { partition: PartitionId, write_times_ns: Vec<u64>, changes: C },
    /// The replica was dropped.
    Dropped { partition: PartitionId },
    /// A full sync has started. Until it is complete and checkpointed, the disk holds less than other nodes may expect.
    FullSyncStarted { partition: PartitionId },
    /// The replica is empty at version `at`, and follows the owner at epoch `promised`. Equivalent to a checkpoint at
    /// this position.
    Empty { partition: PartitionId, promised: Epoch, at: Version },
}

/// Identifies the ring, incarnation and boot that a log belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WalHeader {
    /// The ring's random ID.
    pub(super) ring: Uuid,
    pub(super) generation: Generation,
    pub(super) partitions: PartitionCount,
    pub(super) key_hash: KeyHash,
    pub(super) incarnation: Uuid,
    /// The operating system's boot ID, or empty if the platform has none.
    pub(super) boot: String,
    /// The boot clock when the log was started.
    pub(super) since_boot_ms: u64,
    /// The wall clock at the same moment, which dates the log's writes after a reboot.
    pub(super) wall_ms: u64,
    /// End of the previous log, as written or replayed. If that log now ends elsewhere, it is damaged. `None` if no
    /// earlier log is needed. A later header in the same log overrides this value.
    pub(super) previous_end: Option<WalPosition>,
}

impl WalHeader {
    /// Whether the offset between the wall clock and the boot clock has changed since this header.
    fn has_clock_stepped(&self, since_boot_ms: u64, wall_ms: u64) -> bool {
        (self.wall_ms + since_boot_ms).abs_diff(wall_ms + self.since_boot_ms) > CLOCK_STEP_MS
    }
}

/// The write-ahead log of one node. See the [module](self).
#[derive(Debug)]
pub(in crate::node) struct Wal {
    pub(super) folder: PathBuf,
    /// File name prefix: `<ring>.<node>`.
    pub(super) prefix: String,
    log: Mutex<WalState>,
    pub(super) warning_throttle: Throttle,
    /// Locked for as long as this process writes to the directory.
    lock: File,
    /// Contents of the lock file: how far the logs were synced, and the lease renewal count.
    stamp: Mutex<Stamp>,
    pub(super) alert: PersistenceAlert,
}

/// The mutable state of a [`Wal`].
#[derive(Debug)]
pub(super) struct WalState {
    /// `None` after a write failure. Logging resumes with the next full checkpoint round.
    pub(super) file: Option<File>,
    /// Where the next record will be written.
    pub(super) end: WalPosition,
    /// The current incarnation's header. `None` until `begin` is called.
    header: Option<WalHeader>,
    /// End of the previous process's last log.
    replayed_end: Option<WalPosition>,
    /// Partitions recoverable from disk: a checkpoint or an `Empty` record, plus all later changes.
    pub(super) recoverable: BTreeSet<PartitionId>,
    /// The partition being checkpointed. Cleared if its replica is dropped or replaced meanwhile.
    pub(super) checkpointing: Option<PartitionId>,
}

impl Wal {
    /// Whether the directory holds logs of this node.
    pub(in crate::node) fn exists(parts: &NodeParts, folder: &Path) -> bool {
        !log_numbers(folder, &file_prefix(parts)).is_empty()
    }

    /// Opens the directory to continue after the existing logs. Returns `None` if it is locked by another process or
    /// not writable.
    pub(super) fn open(parts: &NodeParts, folder: &Path, alert: &PersistenceAlert) -> Option<Self> {
        let prefix = file_prefix(parts);
        let opened = std::fs::create_dir_all(folder).and_then(|()| {
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(folder.join(format!("{prefix}.lock")))
        });
        let lock = opened.and_then(|file| lock_with_retry(&file).map(|()| file));
        let lock = match lock {
            Ok(lock) => lock,
            Err(error) => {
                alert.set(folder, &error);
                let folder = folder.display();
                tracing::error!(
                    %error, %folder,
                    "persistence is disabled: the data directory is not usable, or another node with this name is \
                     using it"
                );
                return None;
            }
        };
        remove_temp_files(folder, &prefix);
        let last = log_numbers(folder, &prefix).last().copied().unwrap_or(0);
        let end = WalPosition { log: last, bytes: 0 };
        let log = WalState {
            file: None,
            end,
            header: None,
            replayed_end: None,
            recoverable: BTreeSet::new(),
            checkpointing: None,
        };
        Some(Self {
            folder: folder.to_owned(),
            prefix,
            log: Mutex::new(log),
            warning_throttle: Throttle::new(WARNING_INTERVAL),
            stamp: Mutex::new(Stamp::read(&lock).unwrap_or_default()),
            lock,
            alert: alert.clone(),
        })
    }

    pub(super) fn log(&self) -> MutexGuard<'_, WalState> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current stamp. Until `begin` is called, this is the one left by the previous process.
    pub(super) fn stamp(&self) -> Stamp {
        *self.stamp.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_stamp(&self, change: impl FnOnce(&mut Stamp)) {
        let mut stamp = self.stamp.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut stamp);
        // If this write fails, the stamp falls behind the lease, so the next process does not trust the files to be
        // complete (see `freshness`).
        let _ = stamp.write(&self.lock);
    }

    /// Records the incarnation's lease renewal count.
    pub(in crate::node) fn record_renewal(&self, incarnation: Uuid, heartbeat: u64) {
        self.update_stamp(|stamp| {
            if stamp.incarnation == incarnation {
                stamp.heartbeat = heartbeat
            }
        });
    }

    /// Whether the wall clock has been stepped since the times in the files were recorded.
    pub(super) fn has_clock_stepped(&self) -> bool {
        self.log().header.as_ref().is_some_and(|header| header.has_clock_stepped(since_boot_ms(), wall_clock_ms()))
    }

    /// Removes all logs and checkpoints.
    pub(in crate::node) fn remove(&self) {
        remove_all(&self.folder, &self.prefix);
    }

    /// Marks the replayed partitions as recoverable, and records where the last log ended.
    pub(super) fn resume_from(&self, replayed: BTreeSet<PartitionId>, replayed_end: Option<WalPosition>) {
        let mut log = self.log();
        (log.recoverable, log.replayed_end) = (replayed, replayed_end);
    }

    /// Starts a log for a new incarnation that holds replicas of `held_partitions`.
    pub(in crate::node) fn begin(&self, shape: &RingShape, incarnation: Uuid, held_partitions: &BTreeSet<PartitionId>) {
        let RingShape { nonce: ring, generation, partitions, key_hash } = shape.clone();
        let (boot, since_boot_ms, wall_ms) = (boot_id(), since_boot_ms(), wall_clock_ms());
        let mut log = self.log();
        log.header = Some(WalHeader {
            ring,
            generation,
            partitions,
            key_hash,
            incarnation,
            boot,
            since_boot_ms,
            wall_ms,
            previous_end: None,
        });
        self.update_stamp(|stamp| *stamp = Stamp { incarnation, ..Stamp::default() });
        self.rotate(&mut log);
        let dropped: Vec<PartitionId> = log.recoverable.difference(held_partitions).copied().collect();
        let unsaved: Vec<PartitionId> = held_partitions.difference(&log.recoverable).copied().collect();
        drop(log);
        // Mark the replicas that are not on disk yet as if a full sync had started. If the node is killed before they
        // are checkpointed, the next process then knows that it has less than other nodes expect.
        unsaved.into_iter().for_each(|partition| self.log_full_sync_started(partition));
        dropped.into_iter().for_each(|partition| self.log_dropped(partition));
    }

    /// Logs writes to one partition, in order.
    pub(in crate::node) fn log_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) {
        let write_times_ns = changes.iter().map(|change| change.made.as_nanos()).collect();
        self.append_record(&mut self.log(), &WalRecord::Changes { partition, write_times_ns, changes });
    }

    /// Logs that the replica was dropped.
    pub(in crate::node) fn log_dropped(&self, partition: PartitionId) {
        self.mark_unrecoverable(partition, &WalRecord::Dropped { partition });
    }

    /// Logs that a full sync is replacing the replica.
    pub(in crate::node) fn log_full_sync_started(&self, partition: PartitionId) {
        self.mark_unrecoverable(partition, &WalRecord::FullSyncStarted { partition });
    }

    fn mark_unrecoverable(&self, partition: PartitionId, record: &WalRecord<&[ReplicatedChange]>) {
        let mut log = self.log();
        log.checkpointing.take_if(|current| *current == partition);
        log.recoverable.remove(&partition);
        self.append_record(&mut log, record);
    }

    /// Logs that the replica starts empty.
    pub(in crate::node) fn log_empty(&self, partition: PartitionId, promised: Epoch, at: Version) {
        let mut log = self.log();
        self.append_record(&mut log, &WalRecord::<&[ReplicatedChange]>::Empty { partition, promised, at });
        log.recoverable.insert(partition);
    }

    /// Appends a record, unless logging is disabled. A failure disables logging.
    fn append_record(&self, log: &mut WalState, record: &WalRecord<&[ReplicatedChange]>) {
        let Some(file) = &mut log.file else { return };
        let written = postcard::to_io(record, vec![0; RECORD_HEAD_BYTES]).map_err(std::io::Error::other);
        let written = written.and_then(|mut bytes| {
            let (head, body) = bytes.split_at_mut(RECORD_HEAD_BYTES);
            head[..4].copy_from_slice(&u32::try_from(body.len()).map_err(std::io::Error::other)?.to_le_bytes());
            head[4..].copy_from_slice(&xxh3_64(body).to_le_bytes());
            file.write_all(&bytes).map(|()| bytes.len() as u64)
        });
        match written {
            Ok(bytes) => log.end.bytes += bytes,
            Err(error) => self.disable(log, &error),
        }
    }

    /// Stops logging and removes the files, because having no log is safer than having one that lacks the latest
    /// writes.
    fn disable(&self, log: &mut WalState, error: &std::io::Error) {
        tracing::error!(
            %error, folder = %self.folder.display(),
            "failed to write the write-ahead log; persistence is paused until a retry succeeds"
        );
        log.file = None;
        log.recoverable.clear();
        self.alert.set(&self.folder, error);
        // The removal may fail too, so mark the files as outdated first.
        self.update_stamp(|stamp| stamp.synced = Some(WalPosition::NEVER));
        remove_all(&self.folder, &self.prefix);
    }

    /// Syncs the current log file, if any, and starts the next.
    pub(super) fn rotate(&self, log: &mut WalState) {
        let Some(header) = &mut log.header else { return };
        (header.since_boot_ms, header.wall_ms) = (since_boot_ms(), wall_clock_ms());
        let mut header = WalHeader { previous_end: log.replayed_end.take(), ..header.clone() };
        if let Some(file) = log.file.take() {
            header.previous_end = Some(log.end);
            if let Err(error) = file.sync_data() {
                return self.disable(log, &error);
            }
        }
        log.end = WalPosition { log: log.end.log + 1, bytes: 0 };
        let path = self.folder.join(format!("{}.{}.log", self.prefix, log.end.log));
        let opened = std::fs::create_dir_all(&self.folder).and_then(|()| create_private(&path));
        let opened = opened.and_then(|mut file| file.write_all(&MAGIC).map(|()| file));
        // Sync the directory so that the file name also survives a power failure.
        let opened = opened.and_then(|file| File::open(&self.folder)?.sync_all().map(|()| file));
        match opened {
            Ok(file) => {
                log.file = Some(file);
                log.end.bytes = MAGIC.len() as u64;
                // Logging works again, so undo the mark that `disable` left.
                self.update_stamp(|stamp| _ = stamp.synced.take_if(|synced| *synced == WalPosition::NEVER));
                self.append_record(log, &WalRecord::Header(header));
            }
            Err(error) => self.disable(log, &error),
        }
    }

    /// Records that the checkpoints and the current log suffice for recovery, so earlier logs may be removed.
    pub(super) fn log_checkpoint_complete(&self) {
        let mut log = self.log();
        if let Some(header) = log.header.clone() {
            self.append_record(&mut log, &WalRecord::Header(WalHeader { previous_end: None, ..header }));
        }
    }

    /// Flushes the log to disk. The mutex is released during the fsync so that writes are not blocked.
    pub(super) fn sync(&self) {
        let log = self.log();
        let (file, end) = (log.file.as_ref().and_then(|file| file.try_clone().ok()), log.end);
        drop(log);
        match file.map(|file| file.sync_data()) {
            Some(Ok(())) => self.update_stamp(|stamp| stamp.synced = stamp.synced.max(Some(end))),
            Some(Err(error)) => self.disable(&mut self.log(), &error),
            None => {}
        }
        let _ = self.lock.sync_data();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_step_is_detected_in_both_directions() {
        let header = WalHeader {
            ring: Uuid::nil(),
            generation: Generation::new(1),
            partitions: PartitionCount::DEFAULT,
            key_hash: KeyHash::Xxh3,
            incarnation: Uuid::nil(),
            boot: String::new(),
            since_boot_ms: 5_000,
            wall_ms: 900_000,
            previous_end: None,
        };
        let a_minute_later =
            [840_000, 959_500, 960_500, 1_080_000].map(|wall_ms| header.has_clock_stepped(65_000, wall_ms));
        assert_eq!(a_minute_later, [true, false, false, true]);
    }
}
