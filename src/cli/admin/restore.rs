//! `restore`: writes the entries in files that a node moved aside to the running ring.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;

use crate::cache::{
    CacheClient, CacheConfig, CacheService, Condition, DatabaseKeys, Limits, MAX_VALUE_BYTES, PRECONDITION_FAILED,
    export_entries,
};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;
use crate::node::UnusedFiles;
use crate::rpc::CallError;
use crate::service::Service;
use crate::types::{BootClock, NodeName, PartitionId};

pub(in crate::cli) const EXAMPLES: &str = "\
Stores each entry whose key does not exist in the ring, so newer values stay. Keys that were deleted
after the files were written come back. If several nodes have such directories, begin with the node
that stopped last. The files are not changed: delete the directory when you no longer need it.

Examples:
  nats-ring restore /var/lib/nats-ring/cache-platform.node-1.unused-1";

/// The files are read this many times, for a share of the partitions each. The command may run beside a node, under the
/// same memory limit.
const PASSES: u16 = 16;
const MAX_CONCURRENT_WRITES: usize = 32;

#[derive(Args)]
pub(in crate::cli) struct RestoreArgs {
    /// The directory that the unused-files alert names
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Include the partitions that the ring had resumed, in case it has lost them since
    #[arg(long)]
    all: bool,
    /// Restore even if files are damaged, missing or from different moments, so that writes and deletions may be lost
    #[arg(long)]
    force: bool,
    /// Include the keys that the ring writes to a database; this inserts rows again that were deleted since
    #[arg(long)]
    write_rows: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// The command's JSON output.
#[derive(Default, Serialize)]
struct RestoreReport {
    restored: u64,
    /// Entries that were skipped because their key exists.
    existing: u64,
    /// Entries that were skipped because the ring would write them to a database.
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped_rows: Option<u64>,
    /// Partitions that were skipped because their file is damaged.
    damaged: Vec<PartitionId>,
    /// Partitions that were skipped because the ring had resumed them.
    resumed: Vec<PartitionId>,
    /// The directory lacks the lock file, which records the length of the log.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    log_length_unknown: bool,
    /// Partitions of which the files hold nothing. Other nodes may have held them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    absent: Vec<PartitionId>,
    /// The reasons not to restore that `--force` has overridden.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mismatches: Vec<String>,
}

/// The files of a stateful ring would be reported as damaged.
async fn require_cache(client: &ClientArgs) -> Result<(), CliError> {
    if client.admin().await?.exclusive_kind().await?.is_none() {
        return Ok(());
    }

    let message = format!(
        "ring '{}' has stateful workers, and restore adds entries only to a cache: to return to a backup or to \
         unused files, stop all nodes, replace their data directories with those and delete the ring's bucket",
        client.platform
    );

    Err(CliError::new(Code::Usage, message))
}

/// A database has kept its rows, so one that it lacks has most likely been deleted.
async fn keys_to_skip(args: &RestoreArgs) -> Result<DatabaseKeys, CliError> {
    if args.write_rows {
        return Ok(DatabaseKeys::default());
    }

    let stores = args.client.admin().await?.stores().await?;
    Ok(DatabaseKeys::new(stores))
}

pub(in crate::cli) async fn restore(args: RestoreArgs) -> CommandResult {
    let read_error = |error| CliError::new(Code::Usage, format!("cannot read the files to restore: {error}"));
    let files = Arc::new(UnusedFiles::open(&args.directory, args.all).map_err(read_error)?);
    let ring = args.client.ring_client().await?;
    require_cache(&args.client).await?;
    let skipped_keys = keys_to_skip(&args).await?;

    let timeout = args.client.timeout();
    let limits = Limits { max_value_bytes: MAX_VALUE_BYTES };
    let client = CacheClient::new(Arc::new(ring), limits).with_timeouts(timeout, timeout);
    let node = NodeName::new("restore").map_err(|error| CliError::internal("cannot name the local cache", error))?;
    let config = CacheConfig { memory_bytes: u64::MAX >> 16, max_value_bytes: MAX_VALUE_BYTES, node };
    let cache = Arc::new(CacheService::new(config, Arc::new(BootClock)));

    let task_files = Arc::clone(&files);
    let task_cache = Arc::clone(&cache);
    let inspection = tokio::task::spawn_blocking(move || task_files.inspect(&*task_cache)).await;
    let inspection = inspection.map_err(|error| CliError::internal("cannot inspect the files", error))?;
    let inspection = inspection.map_err(read_error)?;

    let mismatches: Vec<String> = inspection.mismatches.iter().map(ToString::to_string).collect();
    if !mismatches.is_empty() && !args.force {
        let message = format!(
            "nothing was restored, because writes may be missing and deleted keys may come back: {}; to restore what \
             can be read, repeat with --force",
            mismatches.join("; ")
        );

        return Err(CliError::new(Code::NotSafe, message).into());
    }

    let is_in_ring = |id: &PartitionId| inspection.partition_count.is_some_and(|count| count.contains(*id));
    let mut report = RestoreReport {
        resumed: files.resumed().to_vec(),
        log_length_unknown: files.is_log_length_unknown(),
        absent: files.partitions().iter().copied().filter(is_in_ring).collect(),
        mismatches,
        ..RestoreReport::default()
    };

    for pass in 0..PASSES {
        let share: BTreeSet<_> = files.partitions().iter().copied().filter(|id| id.get() % PASSES == pass).collect();
        if share.is_empty() {
            continue;
        }

        let task_files = Arc::clone(&files);
        let task_cache = Arc::clone(&cache);
        let task_share = share.clone();
        let salvaged = tokio::task::spawn_blocking(move || task_files.load(&*task_cache, task_share)).await;
        let salvaged = salvaged.map_err(|error| CliError::internal("cannot load the files", error))?;
        let salvaged = salvaged.map_err(read_error)?;

        // The log was intact at the inspection, so it has changed since, or holds a write that cannot be applied.
        if salvaged.is_log_damaged && !args.force {
            let message = format!(
                "stopped after {} entries, because the write-ahead log is damaged; to restore what can be read, repeat \
                 with --force",
                report.restored
            );

            return Err(CliError::new(Code::NotSafe, message).into());
        }

        report.absent.retain(|id| !salvaged.loaded.contains(id) && !salvaged.damaged.contains(id));
        report.damaged.extend(salvaged.damaged);

        for partition in salvaged.loaded {
            write_partition(&cache, partition, &skipped_keys, &client, &mut report).await?;
        }

        share.into_iter().for_each(|partition| cache.clear(partition));
    }

    print_report(report, &args)
}

fn print_report(report: RestoreReport, args: &RestoreArgs) -> CommandResult {
    let mut output = args.client.output();
    if output.json {
        return output.document(&report);
    }

    let RestoreReport { restored, existing, skipped_rows, damaged, resumed, log_length_unknown, absent, mismatches } =
        report;
    let ring_name = &args.client.platform;
    output.line(&format!("restored {restored} entries in ring '{ring_name}'; skipped {existing} whose keys exist"))?;
    mismatches.iter().try_for_each(|mismatch| output.line(&format!("writes may be missing: {mismatch}")))?;

    if let Some(count) = skipped_rows {
        output.line(&format!(
            "skipped {count} entries that belong to a database; if it never received some of them, --write-rows \
             inserts all missing rows, including those that were deleted since"
        ))?;
    }

    if !absent.is_empty() {
        let count = absent.len();
        output.line(&format!("the files hold nothing of {count} partitions: restore the other nodes' files too"))?;
    }

    if log_length_unknown {
        output.line("the length of the write-ahead log was not checked: copy the node's .lock file with its logs")?;
    }

    if !resumed.is_empty() {
        let count = resumed.len();
        output.line(&format!(
            "skipped {count} partitions that the ring had resumed; if it has lost them since, repeat with --all"
        ))?;
    }

    damaged.iter().try_for_each(|partition| output.line(&format!("skipped partition {partition}: its file is damaged")))
}

async fn write_partition(
    cache: &CacheService,
    partition: PartitionId,
    skipped_keys: &DatabaseKeys,
    client: &CacheClient,
    report: &mut RestoreReport,
) -> Result<(), CliError> {
    for entries in export_entries(cache, partition) {
        let entries = entries.map_err(|error| CliError::internal("cannot decode the entries", error))?;
        let (skipped, entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(|(key, _)| skipped_keys.contains(key));

        if !skipped.is_empty() {
            *report.skipped_rows.get_or_insert(0) += skipped.len() as u64;
        }

        let writes = futures::stream::iter(entries).map(|(key, entry)| async {
            match client.put(key, entry, Condition::if_absent()).await {
                Ok(_) => Ok(true),
                Err(CallError::Service(error)) if error.code == PRECONDITION_FAILED => Ok(false),
                Err(error) => Err(CliError::new(
                    Code::Unknown,
                    format!("only some entries were restored: {error}; it is safe to run the command again"),
                )),
            }
        });

        for was_stored in writes.buffer_unordered(MAX_CONCURRENT_WRITES).try_collect::<Vec<_>>().await? {
            *(if was_stored { &mut report.restored } else { &mut report.existing }) += 1;
        }
    }

    Ok(())
}
