//! Notices when another process removes or changes the files that a restart needs, as when an operator empties the data
//! directory or copies a backup into it. Writes to the open log succeed in any case, so they do not reveal that.
//!
//! The replicas are still in memory, so the remedy is a full round of checkpoints. Start at `inspect`. All functions
//! block.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use super::files::{DataDir, DataFile, FileKind, FileLocation, at, if_present};
use super::log_reader::{LogError, LogReader};
use super::stamp::WalPosition;
use super::wal::{MAGIC, Wal, lock};

/// A file's length and modification time. Reading, linking or renaming the file changes neither.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fingerprint {
    bytes: u64,
    modified: SystemTime,
}

impl Fingerprint {
    /// Returns `None` if there is no such file.
    fn of(path: &Path) -> io::Result<Option<Self>> {
        let Some(metadata) = if_present(std::fs::metadata(path)).map_err(at(path))? else { return Ok(None) };

        Ok(Some(Self { bytes: metadata.len(), modified: metadata.modified()? }))
    }
}

/// The fingerprints of data files, by kind and number.
type Fingerprints = BTreeMap<(FileKind, u64), Fingerprint>;

/// Covers all of the node's data files except the log that is still being written.
fn read_fingerprints(dir: &DataDir, current_log: u64) -> io::Result<Fingerprints> {
    let mut fingerprints = Fingerprints::new();

    for DataFile { kind, number, path, .. } in dir.list()? {
        if (kind, number) != (FileKind::Log, current_log)
            && let Some(fingerprint) = Fingerprint::of(&path)?
        {
            fingerprints.insert((kind, number), fingerprint);
        }
    }

    Ok(fingerprints)
}

/// The node's data files, as this process has left them.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    fingerprints: Fingerprints,
    /// The start of the last record that an inspection has verified.
    last_verified: Option<WalPosition>,
}

impl Inventory {
    /// Records a file that has just been written.
    pub(super) fn add(&mut self, dir: &DataDir, kind: FileKind, number: u64) -> io::Result<()> {
        let path = dir.numbered_path(kind, number);
        let fingerprint = Fingerprint::of(&path)?.ok_or_else(|| at(&path)(io::ErrorKind::NotFound.into()))?;

        self.fingerprints.insert((kind, number), fingerprint);
        Ok(())
    }

    /// Records that this process has removed a file.
    pub(super) fn remove(&mut self, file: &DataFile) {
        self.fingerprints.remove(&(file.kind, file.number));
    }

    /// Whether the records of the current log are intact from the last one verified up to `end`. The log's length
    /// would not show that an older copy has overwritten it, because later records follow after a hole.
    fn is_log_intact(&mut self, path: &Path, end: WalPosition) -> io::Result<bool> {
        match self.verify_log(path, end) {
            Ok(()) => Ok(true),
            Err(LogError::Corrupt(_) | LogError::BadChecksum(_)) => Ok(false),
            Err(LogError::Io(error)) => Err(at(path)(error)),
        }
    }

    fn verify_log(&mut self, path: &Path, end: WalPosition) -> Result<(), LogError> {
        let last_verified = self.last_verified.filter(|position| position.log == end.log);
        let mut offset = last_verified.map_or(MAGIC.len() as u64, |position| position.bytes);

        let mut log = LogReader::open(path)?;
        log.seek(offset)?;

        while offset < end.bytes {
            let bytes = log.verify_next()?.ok_or(LogError::Corrupt("the log is too short"))?;

            self.last_verified = Some(WalPosition { log: end.log, bytes: offset });
            offset += bytes;
        }

        Ok(())
    }
}

/// Accepts the files as they are now. Earlier logs must have been flushed.
pub(super) fn take_inventory(wal: &Wal) -> io::Result<()> {
    let current_log = wal.state().end.log;
    let fingerprints = read_fingerprints(&wal.dir, current_log)?;

    lock(&wal.inventory).fingerprints = fingerprints;
    Ok(())
}

/// Compares the directory with the inventory, and requests a repair if they differ. The caller must hold
/// `checkpoint_round`, so that this process does not change the files meanwhile.
pub(super) fn inspect(wal: &Wal) {
    match find_difference(wal) {
        Ok(None) => {}
        Ok(Some(difference)) => request_rewrite(wal, difference),

        // An error does not show that a file has changed, and the next round of checkpoints reports it.
        Err(error) => tracing::debug!(%error, "cannot inspect the data directory"),
    }
}

/// Also pauses the log if it is lost, and keeps the alert about a renamed directory current.
fn find_difference(wal: &Wal) -> io::Result<Option<&'static str>> {
    let state = wal.state();
    let Some(log) = state.file.clone() else { return Ok(None) };
    let number = state.end.log;
    let synced = state.synced().filter(|synced| synced.log == number);
    let synced = synced.unwrap_or(WalPosition { log: number, bytes: 0 });
    drop(state);

    let path = wal.dir.numbered_path(FileKind::Log, number);
    let location = wal.dir.locate(&log, &path)?;

    // Logging continues, because the node may be restarted with the new name.
    if location == FileLocation::MovedWithDirectory {
        wal.alert.set_renamed(&wal.dir.folder);
        return Ok(None);
    }

    let was_renamed = wal.alert.clear_renamed();
    let mut inventory = lock(&wal.inventory);

    if location == FileLocation::Lost || !inventory.is_log_intact(&path, synced)? {
        let error = io::Error::other(format!("{} was removed or replaced", path.display()));
        wal.pause(&mut wal.state(), &error);

        return Ok(Some("the write-ahead log was removed or replaced"));
    }

    // No checkpoint could be written while it was away.
    if was_renamed {
        return Ok(Some("the directory was renamed back"));
    }

    let has_changed = read_fingerprints(&wal.dir, number)? != inventory.fingerprints;
    Ok(has_changed.then_some("another process has added, changed or removed files"))
}

fn request_rewrite(wal: &Wal, reason: &str) {
    let was_requested = std::mem::replace(&mut wal.state().durability.needs_rewrite, true);
    if was_requested {
        return;
    }

    tracing::warn!(reason, folder = %wal.dir.folder.display(), "writing the data directory's files again");
    wal.dir.count_disturbance();
    wal.checkpoint_wanted.notify_one();
}
