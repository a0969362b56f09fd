//! The `--life-file`, which records a node's current incarnation for external supervisors.
//!
//! The node holds the file's lock until its process exits. Acquiring the lock therefore proves that the recorded
//! incarnation is dead.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::exit::{CliError, Code};
use crate::types::{NodeId, RingName};

/// Attempts to lock the file. The total wait (12 s) exceeds the 10 s for which a node drains after its `--supervise`
/// parent process exits.
const LOCK_ATTEMPTS: u32 = 120;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Contents of the file while the node holds a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct IncarnationRecord {
    pub(in crate::cli) ring: RingName,
    pub(in crate::cli) node: NodeId,
}

/// A record as stored, with the identity of the file that it was written to.
#[derive(Serialize, Deserialize)]
struct StoredRecord {
    #[serde(flatten)]
    record: IncarnationRecord,
    origin: Option<String>,
}

/// The open file, exclusively locked.
pub(in crate::cli) struct IncarnationFile(File);

fn file_error(path: &Path, reason: impl std::fmt::Display) -> CliError {
    CliError::new(Code::Usage, format!("cannot use life file '{}': {reason}; check --life-file", path.display()))
}

impl IncarnationFile {
    /// Creates and locks the file for this process. Waits for the lock, because the previous node may still be exiting:
    /// with `--supervise` it is two processes, and killing one does not stop the other at once.
    ///
    /// # Errors
    /// Fails if the file cannot be opened for writing, or another running node keeps it locked.
    pub(in crate::cli) async fn acquire(path: &Path) -> Result<Self, CliError> {
        for _ in 0..LOCK_ATTEMPTS {
            if let Some(locked) = Self::try_open_locked(path, true)? {
                return Ok(locked);
            }

            tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
        }

        let message =
            format!("life file '{}' is locked by another running node: use one file per node", path.display());
        Err(CliError::new(Code::NameLive, message))
    }

    /// Locks the file of an exited node. Returns `None` if the node is still running.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be opened.
    pub(in crate::cli) fn open_if_exited(path: &Path) -> Result<Option<Self>, CliError> {
        Self::try_open_locked(path, false)
    }

    fn try_open_locked(path: &Path, create: bool) -> Result<Option<Self>, CliError> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(create).open(path).map_err(|error| file_error(path, error))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(file_error(path, error)),
        }
    }

    /// Records the incarnation. `None` empties the file, meaning that the node has left the ring.
    pub(in crate::cli) fn write(&mut self, record: Option<&IncarnationRecord>) -> std::io::Result<()> {
        let stored = record.map(|record| StoredRecord { record: record.clone(), origin: self.identity() });
        let text = stored.as_ref().map(serde_json::to_string).transpose()?.unwrap_or_default();
        self.0.rewind()?;
        self.0.set_len(0)?;

        self.0.write_all(text.as_bytes())
    }

    /// Returns the recorded incarnation, or `None` if the node had left the ring.
    pub(in crate::cli) fn read(&mut self) -> std::io::Result<Option<IncarnationRecord>> {
        Ok(self.read_stored()?.map(|stored| stored.record))
    }

    /// Returns the recorded incarnation only if it held the lock of this very file, and so is certainly dead. The lock
    /// of a copy, as on a cloned volume, says nothing about the node that wrote the original.
    pub(in crate::cli) fn dead_predecessor(&mut self) -> Option<IncarnationRecord> {
        let StoredRecord { record, origin } = self.read_stored().ok()??;
        (origin? == self.identity()?).then_some(record)
    }

    /// Identifies the running kernel and the file within it. `None` on systems other than Linux.
    fn identity(&self) -> Option<String> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let file = self.0.metadata().ok()?;
        Some(format!("{}:{}:{}", boot.trim(), file.dev(), file.ino()))
    }

    fn read_stored(&mut self) -> std::io::Result<Option<StoredRecord>> {
        let mut text = String::new();
        self.0.rewind()?;
        self.0.read_to_string(&mut text)?;

        if text.trim().is_empty() { Ok(None) } else { Ok(Some(serde_json::from_str(&text)?)) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::types::{Incarnation, NodeName};

    #[tokio::test(start_paused = true)]
    async fn incarnation_is_readable_only_after_the_lock_is_released() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("life");
        assert!(IncarnationFile::open_if_exited(&path).is_err(), "the file does not exist yet");

        let mut locked = IncarnationFile::acquire(&path).await.unwrap();
        let incarnation = Incarnation { start: 7, id: Uuid::nil() };
        let node = NodeId { node: NodeName::new("a").unwrap(), incarnation };
        let record = IncarnationRecord { ring: RingName::new("r").unwrap(), node };

        locked.write(Some(&record)).unwrap();
        assert!(
            IncarnationFile::open_if_exited(&path).unwrap().is_none() && IncarnationFile::acquire(&path).await.is_err()
        );

        drop(locked);
        assert_eq!(IncarnationFile::open_if_exited(&path).unwrap().unwrap().read().unwrap(), Some(record));

        IncarnationFile::acquire(&path).await.unwrap().write(None).unwrap();
        assert_eq!(IncarnationFile::open_if_exited(&path).unwrap().unwrap().read().unwrap(), None);
    }
}
