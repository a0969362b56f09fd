//! Write-ahead log (`--keep-every`), from which a killed node recovers its replicas.
//!
//! Every change to a replica is logged before it is acknowledged. All partitions share one log. Each partition is
//! checkpointed periodically, and logs that precede all checkpoints are removed. Start at `Wal::begin` and
//! `Wal::changes`.
//!
//! # Format 1
//!
//! A log, `<ring>.<node>.<number>.log`, is `NRJL`, `1`, then records. Each record is the body length (4 bytes), the
//! body's XXH3-64, and the body: a postcard-encoded [`WalRecord`]. Numbers are little-endian. The last record may be
//! torn if the process was killed while writing it; such a record was never acknowledged.
//!
//! A checkpoint, `<ring>.<node>.<partition>.base`, is a snapshot file (see `files`) that also records its log position.

mod bases;
mod replay;
mod stamp;

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::PersistenceAlert;
use super::files::{boot_id, since_boot_ms, wall_clock_ms};
use crate::node::parts::{NodeParts, RingShape};
use crate::replica::Change;
use crate::types::{Epoch, Generation, KeyHash, PartitionCount, PartitionId, Throttle, Version};

pub(in crate::node) use bases::{sync, write_checkpoints};
pub(in crate::node) use replay::last_ring;
pub(super) use replay::replay;
use stamp::Stamp;

const MAGIC: [u8; 5] = *b"NRJL\x01";
/// Length and checksum.
const RECORD_HEAD_BYTES: usize = 12;
/// Minimum interval between warnings about failed checkpoints.
const WARNING_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);
/// Drift between the wall clock and the boot clock beyond which the wall clock counts as stepped.
const CLOCK_STEP_MS: u64 = 1000;
const LOCK_TRIES: u32 = 50;
const LOCK_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);

/// A log record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum WalRecord<C> {
    /// Identifies the incarnation that wrote the following records.
    Begins(WalHeader),
    /// Writes in order, with the time of each in nanoseconds on the boot clock.
    Changes { partition: PartitionId, made_ns: Vec<u64>, changes: C },
    /// The replica was dropped.
    Gone { partition: PartitionId },
    /// A full sync has started. Until it is complete and checkpointed, the disk holds less than other nodes may expect.
    Arrives { partition: PartitionId },
    /// The replica is empty. Equivalent to a checkpoint at this position.
    Empty { partition: PartitionId, promised: Epoch, at: Version },
}

/// Identifies the ring, incarnation and boot that a log belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct WalHeader {
    ring: Uuid,
    generation: Generation,
    partitions: PartitionCount,
    key_hash: KeyHash,
    incarnation: Uuid,
    boot: String,
    since_boot_ms: u64,
    wall_ms: u64,
    /// End of the previous log, as written or replayed. If that log now ends elsewhere, it is damaged. `None` if no
    /// earlier log is needed. A later header in the same log overrides this value.
    after: Option<WalPosition>,
}

impl WalHeader {
    /// Whether the offset between the wall clock and the boot clock has changed since this header.
    fn has_clock_stepped(&self, since_boot_ms: u64, wall_ms: u64) -> bool {
        (self.wall_ms + since_boot_ms).abs_diff(wall_ms + self.since_boot_ms) > CLOCK_STEP_MS
    }
}

/// A position in the logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct WalPosition {
    log: u64,
    bytes: u64,
}

impl WalPosition {
    /// Beyond the end of any log.
    const NEVER: Self = Self { log: u64::MAX, bytes: u64::MAX };
}

/// The write-ahead log of one node. See the [module](self).
#[derive(Debug)]
pub(in crate::node) struct Wal {
    folder: PathBuf,
    /// File name prefix: `<ring>.<node>`.
    name: String,
    log: Mutex<WalState>,
    warning_throttle: Throttle,
    /// Locked for as long as this process writes to the directory.
    lock: File,
    /// Contents of the lock file.
    stamp: Mutex<Stamp>,
    trouble: PersistenceAlert,
}

#[derive(Debug)]
struct WalState {
    /// `None` after a write failure. Logging resumes with the next full checkpoint round.
    file: Option<File>,
    at: WalPosition,
    begins: Option<WalHeader>,
    /// End of the previous process's last log.
    ended: Option<WalPosition>,
    /// Partitions recoverable from disk: a checkpoint or an `Empty` record, plus all later changes.
    recoverable: BTreeSet<PartitionId>,
    /// The partition being checkpointed. Cleared if its replica is dropped or replaced meanwhile.
    checkpointing: Option<PartitionId>,
}

impl Wal {
    /// Whether the directory holds logs of this node.
    pub(in crate::node) fn exists(parts: &NodeParts, folder: &Path) -> bool {
        !log_numbers(folder, &format!("{}.{}", parts.ring, parts.node)).is_empty()
    }

    /// Opens the directory to continue after the existing logs. Returns `None` if it is locked by another process or
    /// not writable.
    pub(super) fn open(parts: &NodeParts, folder: &Path, trouble: &PersistenceAlert) -> Option<Self> {
        let name = format!("{}.{}", parts.ring, parts.node);
        let opened = std::fs::create_dir_all(folder).and_then(|()| {
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(folder.join(format!("{name}.lock")))
        });
        let lock = opened.and_then(|file| lock_with_retry(&file).map(|()| file));
        let lock = match lock {
            Ok(lock) => lock,
            Err(error) => {
                trouble.set(folder, &error);
                let folder = folder.display();
                tracing::error!(
                    %error, %folder,
                    "persistence is disabled: the data directory is not usable, or another node with this name is \
                     using it"
                );
                return None;
            }
        };
        remove_unfinished(folder, &name);
        let last = log_numbers(folder, &name).last().copied().unwrap_or(0);
        let at = WalPosition { log: last, bytes: 0 };
        let log =
            WalState { file: None, at, begins: None, ended: None, recoverable: BTreeSet::new(), checkpointing: None };
        Some(Self {
            folder: folder.to_owned(),
            name,
            log: Mutex::new(log),
            warning_throttle: Throttle::new(WARNING_INTERVAL),
            stamp: Mutex::new(Stamp::read(&lock).unwrap_or_default()),
            lock,
            trouble: trouble.clone(),
        })
    }

    fn log(&self) -> MutexGuard<'_, WalState> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current stamp. Until `begin` is called, this is the one left by the previous process.
    pub(super) fn stamp(&self) -> Stamp {
        *self.stamp.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn restamp(&self, change: impl FnOnce(&mut Stamp)) {
        let mut stamp = self.stamp.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut stamp);
        // If this write fails, the stale stamp reveals the failure to the next process.
        let _ = stamp.write(&self.lock);
    }

    /// Records the incarnation's lease renewal count.
    pub(in crate::node) fn record_renewal(&self, incarnation: Uuid, beat: u64) {
        self.restamp(|stamp| {
            if stamp.incarnation == incarnation {
                stamp.heartbeat = beat
            }
        });
    }

    /// Whether the wall clock has been stepped since the times in the files were recorded.
    fn has_clock_stepped(&self) -> bool {
        self.log().begins.as_ref().is_some_and(|begins| begins.has_clock_stepped(since_boot_ms(), wall_clock_ms()))
    }

    /// Removes all logs and checkpoints.
    pub(in crate::node) fn remove(&self) {
        remove_all(&self.folder, &self.name);
    }

    /// Marks the replayed partitions as recoverable, and records where the last log ended.
    pub(super) fn resume_from(&self, read: BTreeSet<PartitionId>, ended: Option<WalPosition>) {
        let mut log = self.log();
        (log.recoverable, log.ended) = (read, ended);
    }

    /// Starts a log for a new incarnation that holds replicas of `held`.
    pub(in crate::node) fn begin(&self, shape: &RingShape, life: Uuid, held: &BTreeSet<PartitionId>) {
        let RingShape { nonce: ring, generation, partitions, key_hash } = shape.clone();
        let (boot, since_boot_ms, wall_ms) = (boot_id(), since_boot_ms(), wall_clock_ms());
        let mut log = self.log();
        log.begins = Some(WalHeader {
            ring,
            generation,
            partitions,
            key_hash,
            incarnation: life,
            boot,
            since_boot_ms,
            wall_ms,
            after: None,
        });
        self.restamp(|stamp| *stamp = Stamp { incarnation: life, ..Stamp::default() });
        self.rotate(&mut log);
        let gone: Vec<PartitionId> = log.recoverable.difference(held).copied().collect();
        let not_yet: Vec<PartitionId> = held.difference(&log.recoverable).copied().collect();
        drop(log);
        // If killed before these are checkpointed, the node would recover less than other nodes expect.
        not_yet.into_iter().for_each(|partition| self.log_full_sync_started(partition));
        gone.into_iter().for_each(|partition| self.log_dropped(partition));
    }

    /// Logs writes to one partition, in order.
    pub(super) fn log_changes(&self, partition: PartitionId, changes: &[Change]) {
        let made_ns = changes.iter().map(|change| change.made.as_nanos()).collect();
        self.put(&mut self.log(), &WalRecord::Changes { partition, made_ns, changes });
    }

    /// Logs that the replica was dropped.
    pub(super) fn log_dropped(&self, partition: PartitionId) {
        self.mark_unrecoverable(partition, &WalRecord::Gone { partition });
    }

    /// Logs that a full sync is replacing the replica.
    pub(super) fn log_full_sync_started(&self, partition: PartitionId) {
        self.mark_unrecoverable(partition, &WalRecord::Arrives { partition });
    }

    fn mark_unrecoverable(&self, partition: PartitionId, record: &WalRecord<&[Change]>) {
        let mut log = self.log();
        log.checkpointing.take_if(|basing| *basing == partition);
        log.recoverable.remove(&partition);
        self.put(&mut log, record);
    }

    /// Logs that the replica starts empty.
    pub(super) fn log_empty(&self, partition: PartitionId, promised: Epoch, at: Version) {
        let mut log = self.log();
        self.put(&mut log, &WalRecord::<&[Change]>::Empty { partition, promised, at });
        log.recoverable.insert(partition);
    }

    fn put(&self, log: &mut WalState, record: &WalRecord<&[Change]>) {
        let Some(file) = &mut log.file else { return };
        let written = postcard::to_io(record, vec![0; RECORD_HEAD_BYTES]).map_err(std::io::Error::other);
        let written = written.and_then(|mut bytes| {
            let (head, body) = bytes.split_at_mut(RECORD_HEAD_BYTES);
            head[..4].copy_from_slice(&u32::try_from(body.len()).map_err(std::io::Error::other)?.to_le_bytes());
            head[4..].copy_from_slice(&xxh3_64(body).to_le_bytes());
            file.write_all(&bytes).map(|()| bytes.len() as u64)
        });
        match written {
            Ok(bytes) => log.at.bytes += bytes,
            Err(error) => self.disable(log, &error),
        }
    }

    /// Stops logging and removes the files, because no log is safer than one that lacks the latest writes.
    fn disable(&self, log: &mut WalState, error: &std::io::Error) {
        tracing::error!(
            %error, folder = %self.folder.display(),
            "failed to write the write-ahead log; persistence is paused until a retry succeeds"
        );
        log.file = None;
        log.recoverable.clear();
        self.trouble.set(&self.folder, error);
        // The removal may fail too, so mark the files as outdated first.
        self.restamp(|stamp| stamp.synced = Some(WalPosition::NEVER));
        remove_all(&self.folder, &self.name);
    }

    fn rotate(&self, log: &mut WalState) {
        let Some(begins) = &mut log.begins else { return };
        (begins.since_boot_ms, begins.wall_ms) = (since_boot_ms(), wall_clock_ms());
        let mut begins = WalHeader { after: log.ended.take(), ..begins.clone() };
        if let Some(file) = log.file.take() {
            begins.after = Some(log.at);
            if let Err(error) = file.sync_data() {
                return self.disable(log, &error);
            }
        }
        log.at = WalPosition { log: log.at.log + 1, bytes: 0 };
        let path = self.folder.join(format!("{}.{}.log", self.name, log.at.log));
        let opened = std::fs::create_dir_all(&self.folder).and_then(|()| create_private(&path));
        let opened = opened.and_then(|mut file| file.write_all(&MAGIC).map(|()| file));
        // Sync the directory so that the file name also survives a power failure.
        let opened = opened.and_then(|file| File::open(&self.folder)?.sync_all().map(|()| file));
        match opened {
            Ok(file) => {
                log.file = Some(file);
                log.at.bytes = MAGIC.len() as u64;
                self.restamp(|stamp| _ = stamp.synced.take_if(|synced| *synced == WalPosition::NEVER));
                self.put(log, &WalRecord::Begins(begins));
            }
            Err(error) => self.disable(log, &error),
        }
    }

    /// Records that the checkpoints and the current log suffice for recovery, so earlier logs may be removed.
    fn log_checkpoint_complete(&self) {
        let mut log = self.log();
        if let Some(begins) = log.begins.clone() {
            self.put(&mut log, &WalRecord::Begins(WalHeader { after: None, ..begins }));
        }
    }

    /// Flushes the log to disk. The mutex is released during the fsync so that writes are not blocked.
    pub(in crate::node) fn sync(&self) {
        let log = self.log();
        let (file, at) = (log.file.as_ref().and_then(|file| file.try_clone().ok()), log.at);
        drop(log);
        match file.map(|file| file.sync_data()) {
            Some(Ok(())) => self.restamp(|stamp| stamp.synced = stamp.synced.max(Some(at))),
            Some(Err(error)) => self.disable(&mut self.log(), &error),
            None => {}
        }
        let _ = self.lock.sync_data();
    }
}

/// Takes the file lock, retrying because the previous process may still be shutting down.
// Runs on a blocking thread before the node joins, so the sleep affects no protocol timing.
#[allow(clippy::disallowed_methods)]
fn lock_with_retry(file: &File) -> std::io::Result<()> {
    let mut tries = 0;
    loop {
        match file.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) if tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_PAUSE);
            }
            locked => return locked.map_err(std::io::Error::from),
        }
    }
}

/// Removes temporary files left by a killed process.
pub(super) fn remove_unfinished(folder: &Path, name: &str) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let begins = temp_file_prefix(name);
    let left = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&begins));
    left.for_each(|entry| _ = std::fs::remove_file(entry.path()));
}

/// File name prefix of this node's temporary files.
pub(super) fn temp_file_prefix(name: &str) -> String {
    format!(".{name}.unfinished-")
}

/// Creates a file that only this user can read, because entries are stored unencrypted.
fn create_private(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// Lists the files `<name>.<number>.<ending>`, sorted by number.
fn numbered_files(folder: &Path, name: &str, ending: &str) -> Vec<(u64, PathBuf)> {
    let number = |path: &Path| {
        let file = path.file_name()?.to_str()?;
        file.strip_prefix(name)?.strip_prefix('.')?.strip_suffix(ending)?.strip_suffix('.')?.parse::<u64>().ok()
    };
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<(u64, PathBuf)> = entries.filter_map(|path| Some((number(&path)?, path))).collect();
    found.sort();
    found
}

fn log_numbers(folder: &Path, name: &str) -> Vec<u64> {
    numbered_files(folder, name, "log").into_iter().map(|(number, _)| number).collect()
}

/// Removes every log and checkpoint of this node.
fn remove_all(folder: &Path, name: &str) {
    for (_, path) in numbered_files(folder, name, "log").into_iter().chain(numbered_files(folder, name, "base")) {
        if let Err(error) = std::fs::remove_file(&path) {
            tracing::error!(
                %error, file = %path.display(),
                "cannot remove an outdated file: delete it before the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_step_is_detected_in_both_directions() {
        let begins = WalHeader {
            ring: Uuid::nil(),
            generation: Generation::new(1),
            partitions: PartitionCount::DEFAULT,
            key_hash: KeyHash::Xxh3,
            incarnation: Uuid::nil(),
            boot: String::new(),
            since_boot_ms: 5_000,
            wall_ms: 900_000,
            after: None,
        };
        let a_minute_later =
            [840_000, 959_500, 960_500, 1_080_000].map(|wall_ms| begins.has_clock_stepped(65_000, wall_ms));
        assert_eq!(a_minute_later, [true, false, false, true]);
    }
}
