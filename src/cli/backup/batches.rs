//! Reads a file on its own thread, and groups its records into batches.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64;

use super::format::fields::wall_time;
use super::format::reader::{NumberedRecord, Record, RecordReader};
use super::pacing::Pacing;
use crate::cli::common::exit::{CliError, Code};

const BATCH_MAX_RECORDS: usize = 2048;
const READ_BUFFER_BYTES: usize = 256 * 1024;

/// No two of its records have the same key, so they can be stored and retried in any order.
pub(super) type Batch<R> = Vec<NumberedRecord<R>>;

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

    /// Returns the batches of the records that have this prefix. An error is the last item.
    pub(super) fn read_batches<R: Record>(
        self,
        prefix: String,
        pacing: Arc<Pacing>,
    ) -> mpsc::Receiver<Result<Option<Batch<R>>, String>> {
        let (sender, receiver) = mpsc::channel(1);

        tokio::task::spawn_blocking(move || {
            let send = |batch| sender.blocking_send(Ok(Some(batch))).map_err(|error| error.to_string());
            let result = self.into_checked::<R>().and_then(|input| read_all(input, prefix.as_bytes(), &pacing, send));

            // The end is explicit, so that a panic cannot pass for it.
            let _ = sender.blocking_send(result.map(|()| None));
        });

        receiver
    }

    /// Checks all lines of a regular file, so that a bad one changes nothing. A pipe can be read only once.
    fn into_checked<R: Record>(self) -> Result<Box<dyn Read>, String> {
        let Self::Named(mut file) = self else { return Ok(Box::new(io::stdin())) };

        if file.metadata().is_ok_and(|metadata| metadata.is_file()) {
            let mut reader = record_reader(&file);
            while reader.next_record::<R>()?.is_some() {}

            file.rewind().map_err(|error| format!("cannot read the file again: {error}"))?;
        }

        Ok(Box::new(file))
    }
}

fn record_reader<I: Read>(input: I) -> RecordReader<BufReader<I>> {
    RecordReader::new(BufReader::with_capacity(READ_BUFFER_BYTES, input), wall_time())
}

fn read_all<R: Record>(
    input: impl Read,
    prefix: &[u8],
    pacing: &Pacing,
    send: impl Fn(Batch<R>) -> Result<(), String>,
) -> Result<(), String> {
    let mut reader = record_reader(input);
    let mut batch = Batch::new();
    let mut key_hashes = HashSet::new();
    let mut bytes = 0;

    while let Some(numbered) = reader.next_record::<R>()? {
        let key = numbered.record.key();
        if key.is_some_and(|key| !key.starts_with(prefix)) {
            continue;
        }

        let key_hash = key.map(xxh3_64);
        let is_repeated = key_hash.is_some_and(|hash| key_hashes.contains(&hash));

        if is_repeated || batch.len() == BATCH_MAX_RECORDS || bytes >= pacing.bytes() {
            send(std::mem::take(&mut batch))?;
            key_hashes.clear();
            bytes = 0;
        }

        key_hashes.extend(key_hash);
        bytes += numbered.bytes;
        batch.push(numbered);
    }

    send(batch)
}
