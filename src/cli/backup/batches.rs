//! Reads a file on its own thread, and groups its records into batches.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use xxhash_rust::xxh3::xxh3_64;

use super::format::fields::wall_time;
use super::format::framing::RingKind;
use super::format::reader::{NumberedRecord, Record, RecordReader};
use super::pacing::RequestPacing;
use crate::cli::common::exit::{CliError, Code};
use crate::state::FileSummary;

const BATCH_MAX_RECORDS: usize = 2048;
/// The records of a key wait in its queue at the owner.
const UNORDERED_PER_KEY_MAX: u64 = 32;
const READ_BUFFER_BYTES: usize = 256 * 1024;

/// Its records can be stored and retried in any order, because those that need one have distinct keys.
pub(super) type Batch<R> = Vec<NumberedRecord<R>>;

/// `None` is the end of the file. An error is the last item.
pub(super) type BatchReceiver<R> = mpsc::Receiver<Result<Option<Batch<R>>, String>>;

/// The result of reading a whole file before its import.
pub(super) struct CheckedFile<R> {
    /// The records that concern all keys.
    pub(super) keyless: Batch<R>,
    pub(super) summary: FileSummary,
}

impl<R> CheckedFile<R> {
    fn empty() -> Self {
        Self { keyless: Batch::new(), summary: FileSummary::default() }
    }
}

pub(super) enum ImportFile {
    StandardInput,
    Named(File),
}

impl ImportFile {
    /// `-` is standard input.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        if path == Path::new("-") {
            return Ok(Self::StandardInput);
        }

        let opened = File::open(path).map(Self::Named);
        opened.map_err(|error| CliError::new(Code::Usage, format!("cannot open '{}': {error}", path.display())))
    }

    /// Returns the result of checking the file, and then the batches of the records that have this prefix.
    pub(super) fn read_batches<R: Record>(
        self,
        prefix: String,
        max_value_bytes: usize,
        pacing: Arc<RequestPacing>,
    ) -> (oneshot::Receiver<Result<CheckedFile<R>, String>>, BatchReceiver<R>) {
        let (check_sender, check_receiver) = oneshot::channel();
        let (sender, receiver) = mpsc::channel(1);

        tokio::task::spawn_blocking(move || {
            let (input, checked) = match self.into_checked(prefix.as_bytes(), max_value_bytes) {
                Ok(checked) => checked,
                Err(problem) => return drop(check_sender.send(Err(problem))),
            };

            let _ = check_sender.send(Ok(checked));
            let send = |batch| sender.blocking_send(Ok(Some(batch))).map_err(|error| error.to_string());
            let result = read_all(input, prefix.as_bytes(), &pacing, send);

            // The end is explicit, so that a panic cannot pass for it.
            let _ = sender.blocking_send(result.map(|()| None));
        });

        (check_receiver, receiver)
    }

    /// Checks all lines, so that a bad one changes nothing. A pipe of cache entries is not checked, because that needs
    /// a copy of it.
    fn into_checked<R: Record>(
        self,
        prefix: &[u8],
        max_value_bytes: usize,
    ) -> Result<(Box<dyn Read>, CheckedFile<R>), String> {
        let mut file = match self {
            Self::Named(file) if file.metadata().is_ok_and(|metadata| metadata.is_file()) => file,
            pipe if matches!(R::KIND, RingKind::Cache) => return Ok((pipe.into_input(), CheckedFile::empty())),
            pipe => copy_to_temporary_file(pipe.into_input())
                .map_err(|error| format!("cannot copy the input to a temporary file in TMPDIR: {error}"))?,
        };

        let checked = check_all(&file, prefix, max_value_bytes)?;
        file.rewind().map_err(|error| format!("cannot read the file again: {error}"))?;

        Ok((Box::new(file), checked))
    }

    fn into_input(self) -> Box<dyn Read> {
        match self {
            Self::StandardInput => Box::new(io::stdin()),
            Self::Named(file) => Box::new(file),
        }
    }
}

fn copy_to_temporary_file(mut input: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    io::copy(&mut input, &mut file)?;
    file.rewind()?;

    Ok(file)
}

fn check_all<R: Record>(file: &File, prefix: &[u8], max_value_bytes: usize) -> Result<CheckedFile<R>, String> {
    let mut reader = record_reader(file);
    let mut checked = CheckedFile::empty();

    while let Some(numbered) = reader.next_record::<R>()? {
        let bytes = numbered.record.value_bytes();

        match numbered.record.key() {
            None => checked.keyless.push(numbered),
            Some(key) if !key.starts_with(prefix) => {}
            Some(_) if bytes > max_value_bytes => {
                return Err(format!(
                    "line {}: {bytes} bytes is over the limit of {max_value_bytes} bytes; see the NATS server's \
                     max_payload",
                    numbered.line
                ));
            }
            Some(_) => numbered.record.summarize(numbered.line, &mut checked.summary),
        }
    }

    Ok(checked)
}

fn record_reader<I: Read>(input: I) -> RecordReader<BufReader<I>> {
    RecordReader::new(BufReader::with_capacity(READ_BUFFER_BYTES, input), wall_time())
}

fn read_all<R: Record>(
    input: impl Read,
    prefix: &[u8],
    pacing: &RequestPacing,
    send: impl Fn(Batch<R>) -> Result<(), String>,
) -> Result<(), String> {
    let mut reader = record_reader(input);
    let mut batch = Batch::new();
    let mut key_hashes = HashSet::new();
    let mut bytes = 0;

    while let Some(numbered) = reader.next_record::<R>()? {
        let Some(key) = numbered.record.key().filter(|key| key.starts_with(prefix)) else { continue };

        let place = (!numbered.record.needs_order()).then_some(numbered.line % UNORDERED_PER_KEY_MAX);
        let key_hash = (xxh3_64(key), place);
        let is_repeated = key_hashes.contains(&key_hash);

        if is_repeated || batch.len() == BATCH_MAX_RECORDS || bytes >= pacing.bytes() {
            send(std::mem::take(&mut batch))?;
            key_hashes.clear();
            bytes = 0;
        }

        key_hashes.insert(key_hash);
        bytes += numbered.bytes;
        batch.push(numbered);
    }

    send(batch)
}
