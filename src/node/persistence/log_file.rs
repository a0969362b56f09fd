//! One open write-ahead log. All functions block.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use super::files::{DataDir, FileKind, at};

pub(super) const MAGIC: [u8; 5] = *b"NRJL\x01";

/// A log that is open for appending, so that its length shows whether another process has overwritten it.
#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) file: File,
    pub(super) path: PathBuf,
    written_bytes: AtomicU64,
}

impl LogFile {
    /// Creates an empty log durably. Leaves no file behind after an error.
    pub(super) fn create(dir: &DataDir, number: u64) -> io::Result<Self> {
        let path = dir.numbered_path(FileKind::Log, number);
        let file = dir.create_growing(&path)?;
        let log = Self { file, path, written_bytes: AtomicU64::new(0) };

        if let Err(error) = log.append(&MAGIC).map_err(at(&log.path)).and_then(|()| dir.sync()) {
            // If this fails too, the next attempt removes the file.
            let _ = dir.remove_file(&log.path);
            return Err(error);
        }

        Ok(log)
    }

    pub(super) fn append(&self, bytes: &[u8]) -> io::Result<()> {
        (&self.file).write_all(bytes)?;
        self.written_bytes.fetch_add(bytes.len() as u64, Ordering::SeqCst);

        Ok(())
    }

    /// Whether the file is as long as what was appended. No append may be running.
    pub(super) fn has_expected_length(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.len() == self.written_bytes.load(Ordering::SeqCst))
    }
}
