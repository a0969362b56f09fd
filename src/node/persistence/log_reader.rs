//! Reads the records of one write-ahead log, whose format `wal` describes. All functions block.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::log_file::MAGIC;
use super::wal::{RECORD_HEAD_BYTES, WalRecord};
use crate::replica::ReplicatedChange;

/// Hard limit on a record's size. Generous, because a write may exceed its nominal limit.
const RECORD_BYTES_MAX: usize = 1 << 30;

pub(super) type LoggedRecord = WalRecord<Vec<ReplicatedChange>>;

/// Why a log cannot be read further.
pub(super) enum LogError {
    /// A failure of the device, which says nothing about the content.
    Io(io::Error),
    Corrupt(&'static str),
    /// One record of this size is corrupt. The next may be readable.
    BadChecksum(u64),
}

impl From<io::Error> for LogError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Reads the records of one log.
pub(super) struct LogReader {
    file: BufReader<File>,
    /// The body of the last record read.
    body: Vec<u8>,
}

impl LogReader {
    pub(super) fn open(path: &Path) -> Result<Self, LogError> {
        let mut reader = Self { file: BufReader::new(File::open(path)?), body: Vec::new() };
        let mut magic = [0; MAGIC.len()];
        if reader.fill(&mut magic)? && magic != MAGIC {
            return Err(LogError::Corrupt("not a write-ahead log, or written in a newer format"));
        }

        Ok(reader)
    }

    /// The next record and its size in the file. Returns `None` at the end, which includes a record torn by a kill.
    pub(super) fn next_record(&mut self) -> Result<Option<(LoggedRecord, u64)>, LogError> {
        let Some(bytes) = self.verify_next()? else { return Ok(None) };

        let record = postcard::from_bytes(&self.body).map_err(|_| LogError::Corrupt("cannot decode a record"))?;
        Ok(Some((record, bytes)))
    }

    /// Reads the next record's body, verifies its checksum and returns the record's size.
    fn verify_next(&mut self) -> Result<Option<u64>, LogError> {
        let mut head = [0; RECORD_HEAD_BYTES];
        if !self.fill(&mut head)? {
            return Ok(None);
        }

        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        if length == 0 || length > RECORD_BYTES_MAX {
            return Err(LogError::Corrupt("invalid record length"));
        }

        self.body.clear();
        if self.file.by_ref().take(length as u64).read_to_end(&mut self.body)? < length {
            return Ok(None);
        }

        let bytes = (RECORD_HEAD_BYTES + length) as u64;
        if xxh3_64(&self.body).to_le_bytes() != head[4..] {
            return Err(LogError::BadChecksum(bytes));
        }

        Ok(Some(bytes))
    }

    /// Fills `buffer`. Returns `false` at the end of the file.
    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<bool> {
        match self.file.read_exact(buffer) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            result => result.map(|()| true),
        }
    }
}
