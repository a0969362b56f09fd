//! The `store` command: administers the backing databases defined in the nodes' configuration file.
//!
//! Lists and retries rejected writes, transfers a table to this ring, and preloads the cache.
#![allow(clippy::disallowed_methods)] // Real time is fine here: it affects no ring decision.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures::StreamExt;
use serde_json::json;
use serde_json::value::RawValue;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Table, TableCell, printable, truncated_line};
use crate::cli::common::response::{display_text, field, field_is};
use crate::cli::data::batch;
use crate::cli::serve::stores::{self, NamedStore};
use crate::config::{StoreConfig, StoreMode, read_stores};
use crate::sql::RefusedRow;

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring store refused --config ring.toml      # list writes that the database rejected
  nats-ring store retry --config ring.toml        # retry them after fixing the cause
  nats-ring store warm --config ring.toml --prefix user: --query 'select id from users where active'
  nats-ring store adopt --config ring.toml        # take over a table from a retired ring";

/// Keys per request when warming the cache.
const WARM_BATCH_SIZE: usize = 200;
const MAX_CONCURRENT_BATCHES: usize = 4;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(in crate::cli) struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Subcommand)]
enum StoreCommand {
    /// List the writes that the database rejected
    Refused(StoreSelectionArgs),
    /// Retry the writes that the database rejected
    Retry(StoreSelectionArgs),
    /// Preload the cache with the keys that an SQL query returns
    Warm(WarmArgs),
    /// Let this ring write to a table that another ring wrote to
    ///
    /// Make sure that the other ring has stopped permanently: its writes are rejected from then on.
    Adopt(StoreSelectionArgs),
}

#[derive(Args)]
struct StoreSelectionArgs {
    /// The nodes' configuration file, which defines the stores
    #[arg(long, env = "NATS_RING_CONFIG", value_name = "FILE")]
    config: PathBuf,
    /// Use only the store with this key prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
struct WarmArgs {
    #[command(flatten)]
    selection: StoreSelectionArgs,
    /// Query whose first column returns the keys to load, without the prefix
    #[arg(long, value_name = "SQL")]
    query: String,
}

impl StoreSelectionArgs {
    fn stores(&self, which: impl Fn(&StoreConfig) -> bool) -> Result<Vec<NamedStore>, CliError> {
        let all = read_stores(&self.config)?;
        let chosen =
            |store: &&StoreConfig| self.prefix.as_ref().is_none_or(|prefix| *prefix == store.prefix) && which(store);
        let chosen: Vec<_> = all.iter().filter(chosen).map(stores::resolve).collect::<Result<_, _>>()?;
        if chosen.is_empty() {
            let file = self.config.display();
            return Err(CliError::new(
                Code::Usage,
                format!("'{file}' defines no matching store: check its [store] section, the store's mode and --prefix"),
            ));
        }
        Ok(chosen)
    }

    fn writable_stores(&self) -> Result<Vec<NamedStore>, CliError> {
        self.stores(|store| store.mode != StoreMode::Read)
    }
}

fn database_error(error: impl std::fmt::Display) -> CliError {
    CliError::new(Code::TryAgain, format!("database error: {error}"))
}

pub(in crate::cli) async fn store(args: StoreArgs) -> CommandResult {
    match args.command {
        StoreCommand::Refused(selection) => refused(selection).await,
        StoreCommand::Retry(selection) => retry(selection).await,
        StoreCommand::Warm(args) => warm(args).await,
        StoreCommand::Adopt(selection) => adopt(selection).await,
    }
}

async fn refused(selection: StoreSelectionArgs) -> CommandResult {
    let mut output = selection.client.output();
    let mut table = Table::titled(&["key", "value", "rejected at", "reason"]);
    let mut count = 0;
    for store in selection.writable_stores()? {
        for row in store.writer()?.refused().await.map_err(database_error)? {
            count += 1;
            let RefusedRow { key, value, reason, at } = row;
            if output.json {
                output.document(&json!({ "key": key, "value": value, "reason": reason, "refused_at": at }))?;
                continue;
            }
            let value = value.map_or("(deleted)".to_owned(), |value| truncated_line(&value));
            table.row(vec![
                truncated_line(&key).into(),
                value.into(),
                TableCell::from(at),
                truncated_line(&reason).into(),
            ]);
        }
    }
    match (output.json, count) {
        (true, _) => Ok(()),
        (false, 0) => output.line("no rejected writes"),
        (false, _) => output.table(&table),
    }
}

async fn retry(selection: StoreSelectionArgs) -> CommandResult {
    let mut output = selection.client.output();
    let (mut done, mut left) = (0, 0);
    for store in selection.writable_stores()? {
        let writer = store.writer()?;
        for RefusedRow { key, value, .. } in writer.refused().await.map_err(database_error)? {
            let request = match &value {
                Some(value) => {
                    let value = serde_json::from_str::<Box<RawValue>>(value)
                        .or_else(|_| serde_json::value::to_raw_value(value));
                    let value = value.map_err(|error| CliError::internal("cannot encode a value", error))?;
                    ("set", json!({ "key": key, "value": value }))
                }
                None => ("delete", json!({ "key": key })),
            };
            match selection.client.request(request.0, request.1.to_string()).await {
                Ok(_) => {
                    writer.forget_refused(&key).await.map_err(database_error)?;
                    done += 1;
                }
                Err(failure) => {
                    left += 1;
                    output.line(&format!("'{}': {failure}", printable(&key)))?;
                }
            }
        }
    }
    output.line(&format!(
        "{done} written, {left} failed again; write-behind writes can still be rejected later: check with 'store \
         refused'"
    ))?;
    if left == 0 {
        Ok(())
    } else {
        Err(CliError::new(Code::TryAgain, "some writes failed again: fix the errors listed, then retry").into())
    }
}

async fn warm(WarmArgs { selection, query }: WarmArgs) -> CommandResult {
    let mut output = selection.client.output();
    let stores = selection.stores(|_| true)?;
    let [store] = &stores[..] else {
        return Err(CliError::new(Code::Usage, "several stores are configured: select one with --prefix").into());
    };
    let keys = store.database.first_column(&query).await.map_err(database_error)?;
    let (started, mut last_progress, mut done, all) =
        (Instant::now(), Instant::now(), WarmStats::default(), keys.len());
    let batch = |some: &[String]| {
        let get = |key: &String| json!({ "command": "get", "key": format!("{}{key}", store.prefix) });
        warm_batch(&selection.client, some.iter().map(get).collect())
    };
    let mut batches =
        futures::stream::iter(keys.chunks(WARM_BATCH_SIZE).map(batch)).buffer_unordered(MAX_CONCURRENT_BATCHES);
    while let Some(warmed) = batches.next().await {
        done.add(warmed?);
        if last_progress.elapsed() > PROGRESS_INTERVAL && !output.json {
            last_progress = Instant::now();
            output.progress(&format!("{} of {all} keys", done.requested))?;
        }
    }
    report_warm_stats(&mut output, &done, started.elapsed())
}

/// Totals of a warm-up.
#[derive(Default)]
struct WarmStats {
    requested: usize,
    found: usize,
    failed: usize,
    first_error: Option<String>,
}

impl WarmStats {
    fn add(&mut self, more: Self) {
        self.requested += more.requested;
        self.found += more.found;
        self.failed += more.failed;
        self.first_error = self.first_error.take().or(more.first_error);
    }
}

async fn warm_batch(client: &ClientArgs, commands: Vec<serde_json::Value>) -> Result<WarmStats, CliError> {
    let responses = batch::send_batch(client, commands).await?;
    let mut done = WarmStats { requested: responses.len(), ..WarmStats::default() };
    for response in &responses {
        done.found += usize::from(field_is(response, "found", "true")?);
        if let Some(error) = field(response, "error")? {
            done.failed += 1;
            done.first_error = done.first_error.or(field(error, "message")?.map(display_text));
        }
    }
    Ok(done)
}

fn report_warm_stats(output: &mut Output, done: &WarmStats, took: Duration) -> CommandResult {
    let WarmStats { requested, found, failed, first_error } = done;
    if output.json {
        output
            .document(&json!({ "found": found, "keys": requested, "failed": failed, "seconds": took.as_secs_f64() }))?;
    } else {
        output.line(&format!("{found} of {requested} keys are in the cache, after {:.1} s", took.as_secs_f64()))?;
    }
    match first_error {
        Some(why) => {
            Err(CliError::new(Code::TryAgain, format!("{failed} keys could not be loaded; first error: {why}")).into())
        }
        None => Ok(()),
    }
}

async fn adopt(selection: StoreSelectionArgs) -> CommandResult {
    let (mut output, stores) = (selection.client.output(), selection.writable_stores()?);
    let ring = selection.client.admin().await?.ring_id().await?;
    for store in stores {
        let taken = store.writer()?.adopt(ring).await.map_err(database_error)?;
        let what = if taken == 0 {
            "nothing to adopt: no other ring has written to it"
        } else {
            "adopted by this ring; pending writes resume within seconds"
        };
        output.line(&format!("{} (key prefix '{}'): {what}", store.database, printable(&store.prefix)))?;
    }
    Ok(())
}
