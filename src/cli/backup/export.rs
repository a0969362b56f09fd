//! `export`: writes the entries or the state of a running ring to a file.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use super::cache_source::CacheSource;
use super::connection::RingConnection;
use super::destination::{ExportFile, RecordCounts};
use super::first_owners::FirstOwners;
use super::format::fields::wall_time;
use super::format::framing::{RingKind, header_line, trailer_line};
use super::progress::with_progress;
use super::state_source::StateSource;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, OutputMode};
use crate::cli::data::input::warn_if_pattern;

pub(in crate::cli) const EXAMPLES: &str = "\
The file has every entry that exists throughout the export, or the command fails and leaves an
existing file as it was.

Examples:
  nats-ring export backup.jsonl
  nats-ring export sessions.jsonl --prefix session: && gzip -f sessions.jsonl
  nats-ring export - --platform old | nats-ring import - --platform new";

#[derive(Args)]
pub(in crate::cli) struct ExportArgs {
    /// The file to write, or - for standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Select keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Replace a file that has data even if the export has no keys
    #[arg(long)]
    allow_empty: bool,
    /// Omit the IDs of stateful workers' turns, for an independent copy
    #[arg(long)]
    without_ids: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: ExportArgs) -> CommandResult {
    warn_if_compressed_name(&args.file);

    let first_owners = FirstOwners::read(&args.client).await?;
    let connection = RingConnection::open(&args.client).await?;
    let destination = ExportFile::open(&args.file)?;
    let counts = RecordCounts::default();

    let mut output = match destination.is_regular_file() {
        true => args.client.output(),
        false => Output::new(Box::new(io::stderr()), OutputMode { json: args.client.json, ..OutputMode::default() }),
    };

    let describe = || format!("exported {} of about {} records", counts.written.get(), counts.expected.get());
    let exported = with_progress(export(&args, &first_owners, &connection, destination, &counts), describe).await;
    exported.map_err(|error| CliError::new(error.code, format!("the export is incomplete: {}", error.message)))?;

    let records = counts.written.get();
    if records == 0 {
        warn_if_pattern(args.prefix.as_deref(), None);
    }

    let text = format!("exported {records} records from ring '{}'", args.client.platform);
    output.document_or_line(&json!({ "exported": records }), &text)
}

async fn export(
    args: &ExportArgs,
    first_owners: &FirstOwners,
    connection: &RingConnection,
    destination: ExportFile,
    counts: &RecordCounts,
) -> Result<(), CliError> {
    let prefix = args.prefix.as_deref().unwrap_or_default();
    destination.append_bytes(header_line(connection.kind, &args.client.platform, wall_time())).await?;

    match connection.kind {
        RingKind::Cache => CacheSource::new(connection, prefix, &destination, counts).export(first_owners).await?,
        RingKind::State => {
            let source = StateSource::new(first_owners, connection, prefix, !args.without_ids, &destination, counts)?;
            source.export(first_owners).await?;
        }
    }

    let has_keys = counts.written.get() > counts.positions.get();
    if !has_keys && !args.allow_empty && destination.replaces_data() {
        let message = "it has no keys, so the existing file was kept: check --prefix and --platform, or pass \
                       --allow-empty";
        return Err(CliError::new(Code::NotSafe, message));
    }

    destination.append_bytes(trailer_line(counts.written.get())).await?;
    destination.finish()
}

fn warn_if_compressed_name(file: &Path) {
    let extension = file.extension().unwrap_or_default().to_string_lossy().to_lowercase();

    if ["gz", "zst", "xz", "bz2", "zip"].contains(&extension.as_str()) {
        let warning = "an export is plain text, whatever its name; export to a .jsonl file, and compress that";
        let _ = writeln!(io::stderr(), "nats-ring: {warning}");
    }
}
