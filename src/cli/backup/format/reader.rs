//! Splits a file into records. Every error names its line.

use std::io::{BufRead, Read};
use std::time::SystemTime;

use super::framing::{Framing, RingKind};
use crate::state::FileSummary;
use crate::types::strip_bom;

/// Enough for the largest value with every byte escaped.
const LINE_MAX_BYTES: u64 = 8 * 1024 * 1024;

/// A record that one kind of ring can import.
pub(in crate::cli::backup) trait Record: Sized + Send + 'static {
    const KIND: RingKind;

    /// Durations count from `now`.
    fn parse(line: &str, now: SystemTime) -> Result<Self, String>;

    /// `None` if the record concerns all keys.
    fn key(&self) -> Option<&[u8]>;

    /// The size of its value, state or message body.
    fn value_bytes(&self) -> usize;

    /// Whether it must be stored after the earlier records of its key.
    fn needs_order(&self) -> bool {
        true
    }

    /// Adds what a ring must know of the record before the import begins.
    fn summarize(&self, _line: u64, _summary: &mut FileSummary) {}
}

pub(in crate::cli::backup) struct NumberedRecord<R> {
    /// Counted from 1.
    pub(in crate::cli::backup) line: u64,
    /// The length of the line.
    pub(in crate::cli::backup) bytes: usize,
    pub(in crate::cli::backup) record: R,
}

pub(in crate::cli::backup) struct RecordReader<I> {
    input: I,
    now: SystemTime,
    buffer: Vec<u8>,
    line: u64,
    is_empty: bool,
    framing: Framing,
}

impl<I: BufRead> RecordReader<I> {
    pub(in crate::cli::backup) fn new(input: I, now: SystemTime) -> Self {
        Self { input, now, buffer: Vec::new(), line: 0, is_empty: true, framing: Framing::default() }
    }

    /// `None` at the end of a complete file.
    pub(in crate::cli::backup) fn next_record<R: Record>(&mut self) -> Result<Option<NumberedRecord<R>>, String> {
        while self.read_line()? {
            let parsed = self.parse_line().map_err(|problem| format!("line {}: {problem}", self.line))?;

            if let Some(record) = parsed {
                return Ok(Some(NumberedRecord { line: self.line, bytes: self.buffer.len(), record }));
            }
        }

        // An export that fails at once leaves a pipe empty.
        if self.is_empty {
            return Err("the input is empty".to_owned());
        }

        self.framing.check_complete().map(|()| None).map_err(|problem| format!("line {}: {problem}", self.line))
    }

    /// Returns false at the end of the input.
    fn read_line(&mut self) -> Result<bool, String> {
        self.buffer.clear();

        let read = self.input.by_ref().take(LINE_MAX_BYTES + 1).read_until(b'\n', &mut self.buffer);
        let bytes = read.map_err(|error| format!("cannot read line {}: {error}", self.line + 1))?;
        self.line += u64::from(bytes > 0);

        Ok(bytes > 0)
    }

    /// `None` for a blank line, a header or a trailer.
    fn parse_line<R: Record>(&mut self) -> Result<Option<R>, String> {
        let line = decode_line(&self.buffer)?;
        if line.is_empty() {
            return Ok(None);
        }

        self.is_empty = false;

        match R::parse(line, self.now) {
            Ok(record) => {
                self.framing.count_record();
                Ok(Some(record))
            }
            Err(_) if self.framing.accept(line, R::KIND)? => Ok(None),
            Err(problem) => Err(problem),
        }
    }
}

/// Any line may have a byte order mark, because files can be concatenated.
fn decode_line(bytes: &[u8]) -> Result<&str, String> {
    if bytes.len() as u64 > LINE_MAX_BYTES {
        return Err("the line is longer than 8 MiB; write one record per line".to_owned());
    }

    str::from_utf8(strip_bom(bytes).trim_ascii()).map_err(|error| match error.error_len() {
        Some(_) => "the text is not UTF-8; decompress or convert the file, or use Base64 for bytes".to_owned(),
        None => "the file is truncated within a character, or is not UTF-8".to_owned(),
    })
}
