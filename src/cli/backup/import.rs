//! `import`: stores the records of a file in a running ring.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use serde::Serialize;

use super::batches::{Batch, CheckedFile, ImportFile};
use super::cache_target::CacheTarget;
use super::connection::RingConnection;
use super::format::framing::RingKind;
use super::pacing::{RequestPacing, is_transient};
use super::progress::with_progress;
use super::state_target::StateTarget;
use super::target::{OnExisting, Outcome, Target};
use crate::cli::common::client::{ClientArgs, call_failure};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;
use crate::cli::data::input::warn_if_pattern;
use crate::types::{BootClock, Clock};

pub(in crate::cli) const EXAMPLES: &str = "\
Reads a file from 'nats-ring export', or your own lines such as {\"key\":\"a\",\"value\":1,\"ttl\":60}.
Nothing is written to a backing database. An import that was interrupted can be repeated.

Examples:
  nats-ring import backup.jsonl
  nats-ring import backup.jsonl --prefix user: --overwrite
  gunzip < sessions.jsonl.gz | nats-ring import -";

#[derive(Args)]
pub(in crate::cli) struct ImportArgs {
    /// The file to read, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Select keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Replace the values of keys that exist
    #[arg(long)]
    overwrite: bool,
    /// Keep keys that exist, even if their state differs from the file; a cache does so by default
    #[arg(long, conflicts_with = "overwrite")]
    skip_existing: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl ImportArgs {
    fn on_existing(&self) -> OnExisting {
        match (self.overwrite, self.skip_existing) {
            (true, _) => OnExisting::Overwrite,
            (false, true) => OnExisting::Skip,
            (false, false) => OnExisting::Compare,
        }
    }
}

/// The command's JSON output.
#[derive(Default, Serialize)]
struct ImportReport {
    imported: Cell<u64>,
    /// Records that were skipped because their key exists.
    existing: Cell<u64>,
    expired: Cell<u64>,
    /// Entries and replicas of entries that the nodes evicted during the import.
    evicted: Cell<u64>,
}

impl ImportReport {
    fn count(&self, outcome: Outcome) {
        let counter = match outcome {
            Outcome::Stored => &self.imported,
            Outcome::Existing => &self.existing,
            Outcome::Expired => &self.expired,
        };

        counter.set(counter.get() + 1);
    }

    fn describe_skipped(&self) -> String {
        format!("skipped {} whose keys exist and {} that have expired", self.existing.get(), self.expired.get())
    }

    fn is_empty(&self) -> bool {
        self.imported.get() + self.existing.get() + self.expired.get() == 0
    }
}

pub(in crate::cli) async fn run(args: ImportArgs) -> CommandResult {
    let file = ImportFile::open(&args.file)?;
    let connection = RingConnection::open(&args.client).await?;
    let report = ImportReport::default();
    let prefix = args.prefix.clone().unwrap_or_default();

    let import = async {
        match connection.kind {
            RingKind::Cache => {
                let open = async |_| CacheTarget::open(&connection, args.overwrite).await;
                import(open, file, &prefix, &connection, &report).await
            }
            RingKind::State => {
                let open = async |checked| StateTarget::open(&connection, checked, &prefix, args.on_existing()).await;
                import(open, file, &prefix, &connection, &report).await
            }
        }
    };

    let describe = || format!("imported {} records; {}", report.imported.get(), report.describe_skipped());
    with_progress(import, describe).await.map_err(|error| {
        let imported = report.imported.get();
        CliError::new(error.code, format!("the import stopped after {imported} records: {}", error.message))
    })?;

    print_report(&args, &report)?;

    let evicted = report.evicted.get();
    if evicted == 0 {
        return Ok(());
    }

    let message = format!(
        "the nodes evicted {evicted} entries or replicas meanwhile, so some records may be gone; raise --memory and \
         repeat the import"
    );

    Err(CliError::new(Code::NotSafe, message).into())
}

fn print_report(args: &ImportArgs, report: &ImportReport) -> CommandResult {
    if report.is_empty() {
        warn_if_pattern(args.prefix.as_deref(), None);
    }

    let imported = report.imported.get();
    let ring = &args.client.platform;
    let text = format!("imported {imported} records into ring '{ring}'; {}", report.describe_skipped());

    args.client.output().document_or_line(report, &text)
}

async fn import<T: Target>(
    open: impl AsyncFnOnce(CheckedFile<T::Record>) -> Result<T, CliError>,
    file: ImportFile,
    prefix: &str,
    connection: &RingConnection,
    report: &ImportReport,
) -> Result<(), CliError> {
    let pacing = &connection.pacing;

    let (checked, mut batches) = file.read_batches(prefix.to_owned(), connection.max_value_bytes, Arc::clone(pacing));
    let checked = from_reader(checked.await.ok())?;
    let keyless_records = checked.keyless.len() as u64;

    let mut target = open(checked).await?;
    report.imported.set(keyless_records);

    while let Some(batch) = from_reader(batches.recv().await)? {
        store_batch(&mut target, batch, pacing, report).await?;
    }

    report.evicted.set(target.finish().await?);
    Ok(())
}

fn from_reader<T>(received: Option<Result<T, String>>) -> Result<T, CliError> {
    let read = received.ok_or_else(|| CliError::new(Code::Internal, "the file's reader has failed"))?;
    read.map_err(|problem| CliError::new(Code::Usage, problem))
}

/// Stores all records, in smaller parts if the link has become slow.
async fn store_batch<T: Target>(
    target: &mut T,
    mut pending: Batch<T::Record>,
    pacing: &RequestPacing,
    report: &ImportReport,
) -> Result<(), CliError> {
    let mut last_progress_at = BootClock.now();

    while !pending.is_empty() {
        let count = count_within(&pending, pacing.bytes());
        let results = pacing.measure(target.store(&pending[..count])).await?;

        let mut failed = Vec::new();
        let mut last_failure = None;

        for (numbered, result) in pending.drain(..count).zip(results) {
            match result {
                Ok(outcome) => report.count(outcome),
                Err(error) if is_transient(&error) => {
                    last_failure = Some((numbered.line, error));
                    failed.push(numbered);
                }
                Err(error) => return Err(at_line(numbered.line, call_failure(error))),
            }
        }

        if failed.len() < count {
            last_progress_at = BootClock.now();
        }

        if let Some((line, error)) = last_failure {
            pacing.wait_for_retry(error, last_progress_at).await.map_err(|failure| at_line(line, failure))?;
        }

        pending.extend(failed);
    }

    Ok(())
}

/// The number of records up to the one that reaches `max_bytes`.
fn count_within<R>(batch: &Batch<R>, max_bytes: usize) -> usize {
    let mut bytes = 0;
    let last = batch.iter().position(|numbered| {
        bytes += numbered.bytes;
        bytes >= max_bytes
    });

    last.map_or(batch.len(), |index| index + 1)
}

fn at_line(line: u64, failure: CliError) -> CliError {
    CliError::new(failure.code, format!("line {line}: {}", failure.message))
}
