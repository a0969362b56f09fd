//! The `store` command: administers the backing databases defined in the nodes' configuration file.
//!
//! Lists and retries rejected writes, transfers a table to this ring, and preloads the cache.
#![allow(clippy::disallowed_methods)] // Real time is fine here: it affects no ring decision.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures::StreamExt;
use serde_json::json;
use uuid::Uuid;

use crate::cache::{CacheClient, Limits, MAX_VALUE_BYTES, WriteError, Written, replace_loaded};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Table, TableCell, printable, truncated_line};
use crate::cli::common::response::{display_text, field, field_is};
use crate::cli::data::batch;
use crate::cli::serve::stores::{self, ResolvedStore};
use crate::config::{StoreConfig, StoreMode};
use crate::rpc::CallError;
use crate::sql::{RefusedRow, RejectedWrite, RowWriter};

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring store refused --config ring.toml      # list writes that the database rejected
  nats-ring store retry --config ring.toml        # retry them after fixing the cause
  nats-ring store warm --config ring.toml --prefix user: --query 'select id from users where active'
  nats-ring store adopt --config ring.toml        # take over a table from a retired ring";

const OWN_TABLE_TIMEOUT: Duration = Duration::from_secs(60);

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
    ///
    /// A retry never replaces a later write or delete that was made through the cache. Like any write, it does replace
    /// a value that another program has stored in the row.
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
    async fn stores(&self, include: impl Fn(&StoreConfig) -> bool) -> Result<Vec<ResolvedStore>, CliError> {
        let Some(file) = &self.client.settings.file else {
            return Err(CliError::new(Code::Usage, "the nodes' settings file defines the stores: add --config FILE"));
        };

        let configured = self.client.settings.store_configs()?;
        let is_selected =
            |store: &&StoreConfig| self.prefix.as_ref().is_none_or(|prefix| *prefix == store.prefix) && include(store);
        let selected =
            futures::future::try_join_all(configured.iter().filter(is_selected).map(stores::resolve)).await?;
        if selected.is_empty() {
            let file = file.display();
            return Err(CliError::new(
                Code::Usage,
                format!("'{file}' defines no matching store: check its [store] section, the store's mode and --prefix"),
            ));
        }
        Ok(selected)
    }

    async fn writable_stores(&self) -> Result<Vec<ResolvedStore>, CliError> {
        self.stores(|store| store.mode != StoreMode::Read).await
    }
}

fn database_error(error: impl std::fmt::Display) -> CliError {
    CliError::new(Code::TryAgain, format!("database error: {error}"))
}

/// Waits for a statement on the nodes' own tables, which another transaction may have locked.
async fn own_table_query<T>(query: impl Future<Output = Result<T, WriteError>>) -> Result<T, CliError> {
    let timed_out = |_| database_error(format!("no response within {OWN_TABLE_TIMEOUT:?}"));
    tokio::time::timeout(OWN_TABLE_TIMEOUT, query).await.map_err(timed_out)?.map_err(database_error)
}

pub(in crate::cli) async fn store(args: StoreArgs) -> CommandResult {
    match args.command {
        StoreCommand::Refused(selection) => list_rejected(selection).await,
        StoreCommand::Retry(selection) => retry(selection).await,
        StoreCommand::Warm(args) => warm(args).await,
        StoreCommand::Adopt(selection) => adopt(selection).await,
    }
}

async fn list_rejected(selection: StoreSelectionArgs) -> CommandResult {
    let mut output = selection.client.output();
    let mut table = Table::titled(&["key", "value", "rejected at", "reason"]);
    let mut count = 0;

    for store in selection.writable_stores().await? {
        for row in own_table_query(store.writer()?.refused()).await? {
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
    let mut pending = Vec::new();
    for store in selection.writable_stores().await? {
        let writer = store.writer()?;
        let rejected = own_table_query(writer.rejected_writes()).await?;
        pending.extend(rejected.into_iter().map(|rejected| (writer.clone(), rejected)));
    }

    let RetryReport { written, superseded, failures } = if pending.is_empty() {
        RetryReport::default()
    } else {
        Retrier::connect(&selection.client).await?.retry_all(&pending).await
    };

    let failed = failures.len();

    if output.json {
        let failures: Vec<_> = failures.iter().map(|(key, reason)| json!({ "key": key, "reason": reason })).collect();
        output.document(
            &json!({ "written": written, "failed": failed, "superseded": superseded, "failures": failures }),
        )?;
    } else {
        for (key, reason) in &failures {
            output.line(&format!("'{}': {}", printable(key), printable(reason)))?;
        }

        let ring = &selection.client.platform;
        output.line(&format!(
            "{written} written, {failed} failed again, {superseded} superseded by later writes (ring '{ring}')"
        ))?;
    }

    if failed == 0 {
        Ok(())
    } else {
        Err(CliError::new(Code::TryAgain, "some writes failed again: fix the errors listed, then retry").into())
    }
}

#[derive(Default)]
struct RetryReport {
    written: usize,
    superseded: usize,
    /// The key of each write that failed, and the reason.
    failures: Vec<(String, String)>,
}

/// The database's verdict on a retried write.
enum RetryVerdict {
    Written,
    /// A later write of the key has reached the database.
    Superseded,
    Rejected(String),
}

/// Retries rejected writes in the database itself. A write through the cache would get a new version, and so would
/// replace a later write or delete that is still pending.
struct Retrier {
    ring: Uuid,
    cache: CacheClient,
    timeout: Duration,
}

impl Retrier {
    async fn connect(args: &ClientArgs) -> Result<Self, CliError> {
        let ring = args.admin().await?.ring_id().await?;
        let client = args.ring_client().await?;

        let timeout = args.timeout();
        let limits = Limits { max_value_bytes: MAX_VALUE_BYTES };
        Ok(Self { ring, cache: CacheClient::new(Arc::new(client), limits).with_timeouts(timeout, timeout), timeout })
    }

    /// A write may need the row of any other, also of another store. So this retries the writes that are rejected again
    /// until a pass settles none of them.
    async fn retry_all(&self, writes: &[(RowWriter, RejectedWrite)]) -> RetryReport {
        let mut report = RetryReport::default();
        let mut pending = Vec::from_iter(writes);
        loop {
            let mut still_pending = Vec::new();
            let mut rejections = Vec::new();
            for &write in &pending {
                let (writer, rejected) = write;
                match self.retry(writer, rejected).await {
                    Ok(RetryVerdict::Written) => report.written += 1,
                    Ok(RetryVerdict::Superseded) => report.superseded += 1,
                    Ok(RetryVerdict::Rejected(reason)) => {
                        still_pending.push(write);
                        rejections
                            .push((rejected.row.key.clone(), format!("the database rejected the write: {reason}")));
                    }
                    Err(reason) => report.failures.push((rejected.row.key.clone(), reason)),
                }
            }

            if still_pending.len() == pending.len() {
                report.failures.extend(rejections);
                return report;
            }

            pending = still_pending;
        }
    }

    /// After an error, the row may or may not have been written.
    async fn retry(&self, writer: &RowWriter, rejected: &RejectedWrite) -> Result<RetryVerdict, String> {
        let write = rejected.written()?;

        // This also shows, before the row changes, that the key's owner responds.
        let partition = self.cache.inspect(write.key.clone()).await.map_err(|error| error.to_string())?.partition;
        let evict_advice = "evict the key, because the cache may still have its old value";
        match tokio::time::timeout(self.timeout, writer.retry(self.ring, partition, rejected, &write)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return Ok(RetryVerdict::Superseded),
            Ok(Err(WriteError::Refused { reason, .. } | WriteError::NotYet { reason, .. })) => {
                return Ok(RetryVerdict::Rejected(reason));
            }
            Ok(Err(WriteError::Failed(error))) => {
                return Err(format!("database error: {error}; if the write is no longer listed, {evict_advice}"));
            }
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => {
                return Err(format!("the database did not respond; if the write is no longer listed, {evict_advice}"));
            }
        }

        let evicted = self.cache.evict(write.key.clone()).await;
        evicted.map_err(|error| format!("the row was written, but: {error}; {evict_advice}"))?;

        // Best effort: the cache now agrees with the table, as after any eviction.
        let _ = self.cache_as_sent(writer, &write).await;
        Ok(RetryVerdict::Written)
    }

    /// Caches the value with the bytes and content type that it was sent with, which the table may not keep.
    async fn cache_as_sent(&self, writer: &RowWriter, write: &Written) -> Result<(), CallError> {
        let Some((value, content_type)) = write.entry.clone() else { return Ok(()) };
        match self.cache.get(write.key.clone()).await?.found {
            Some(loaded) if writer.is_loaded_form(&loaded, write) => {
                replace_loaded(&self.cache, &write.key, &loaded, value, content_type).await
            }
            _ => Ok(()),
        }
    }
}

async fn warm(WarmArgs { selection, query }: WarmArgs) -> CommandResult {
    let mut output = selection.client.output();
    let stores = selection.stores(|_| true).await?;
    let [store] = &stores[..] else {
        return Err(CliError::new(Code::Usage, "several stores are configured: select one with --prefix").into());
    };

    let keys = store.database.first_column(&query).await.map_err(database_error)?;
    let started = Instant::now();
    let mut last_progress = Instant::now();
    let mut stats = WarmStats::default();
    let key_count = keys.len();

    let load_batch = |batch_keys: &[String]| {
        let get = |key: &String| json!({ "command": "get", "key": format!("{}{key}", store.prefix) });
        warm_batch(&selection.client, batch_keys.iter().map(get).collect())
    };

    let mut batches =
        futures::stream::iter(keys.chunks(WARM_BATCH_SIZE).map(load_batch)).buffer_unordered(MAX_CONCURRENT_BATCHES);
    while let Some(batch_stats) = batches.next().await {
        stats.add(batch_stats?);

        if last_progress.elapsed() > PROGRESS_INTERVAL && !output.json {
            last_progress = Instant::now();
            output.progress(&format!("{} of {key_count} keys", stats.requested))?;
        }
    }

    report_warm_stats(&mut output, &stats, started.elapsed())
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
    fn add(&mut self, other: Self) {
        self.requested += other.requested;
        self.found += other.found;
        self.failed += other.failed;
        self.first_error = self.first_error.take().or(other.first_error);
    }
}

async fn warm_batch(client: &ClientArgs, commands: Vec<serde_json::Value>) -> Result<WarmStats, CliError> {
    let responses = batch::send_batch(client, commands).await?;
    let mut stats = WarmStats { requested: responses.len(), ..WarmStats::default() };
    for response in &responses {
        stats.found += usize::from(field_is(response, "found", "true")?);

        if let Some(error) = field(response, "error")? {
            stats.failed += 1;
            stats.first_error = stats.first_error.or(field(error, "message")?.map(display_text));
        }
    }

    Ok(stats)
}

fn report_warm_stats(output: &mut Output, stats: &WarmStats, elapsed: Duration) -> CommandResult {
    let WarmStats { requested, found, failed, first_error } = stats;

    let seconds = elapsed.as_secs_f64();
    let document = json!({ "found": found, "keys": requested, "failed": failed, "seconds": seconds });
    output
        .document_or_line(&document, &format!("{found} of {requested} keys are in the cache, after {seconds:.1} s"))?;

    match first_error {
        Some(error) => {
            Err(CliError::new(Code::TryAgain, format!("{failed} keys could not be loaded; first error: {error}"))
                .into())
        }
        None => Ok(()),
    }
}

async fn adopt(selection: StoreSelectionArgs) -> CommandResult {
    let mut output = selection.client.output();
    let stores = selection.writable_stores().await?;
    let ring = selection.client.admin().await?.ring_id().await?;

    for store in stores {
        let adopted = own_table_query(store.writer()?.adopt(ring)).await?;

        if output.json {
            let database = store.database.to_string();
            output.document(&json!({ "database": database, "prefix": store.prefix, "partitions": adopted }))?;
            continue;
        }

        let outcome = if adopted == 0 {
            "nothing to adopt: no other ring has written to it".to_owned()
        } else {
            format!("adopted by ring '{}'; pending writes resume within seconds", selection.client.platform)
        };

        output.line(&format!("{} (key prefix '{}'): {outcome}", store.database, printable(&store.prefix)))?;
    }

    Ok(())
}
