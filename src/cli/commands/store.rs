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

use super::super::exit::{Code, Failure};
use super::super::stores::{self, NamedStore};
use super::client::ClientArgs;
use super::fields::{field, is, shown};
use super::many;
use super::output::{Cell, Done, Output, Table, in_line, printable};
use crate::config::{StoreConfig, StoreMode, Stores};
use crate::sql::RefusedRow;

pub(super) const EXAMPLES: &str = "\
Examples:
  nats-ring store refused --config ring.toml      # list writes that the database rejected
  nats-ring store retry --config ring.toml        # retry them after fixing the cause
  nats-ring store warm --config ring.toml --prefix user: --query 'select id from users where active'
  nats-ring store adopt --config ring.toml        # take over a table from a retired ring";

/// Keys per request when warming the cache.
const WARMED_AT_ONCE: usize = 200;
const BATCHES_AT_ONCE: usize = 4;
const TOLD_EVERY: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(in crate::cli) struct StoreArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// List the writes that the database rejected
    Refused(Of),
    /// Retry the writes that the database rejected
    Retry(Of),
    /// Preload the cache with the keys that an SQL query returns
    Warm(WarmArgs),
    /// Let this ring write to a table that another ring wrote to
    ///
    /// Make sure that the other ring has stopped permanently: its writes are rejected from then on.
    Adopt(Of),
}

#[derive(Args)]
struct Of {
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
    of: Of,
    /// Query whose first column returns the keys to load, without the prefix
    #[arg(long, value_name = "SQL")]
    query: String,
}

impl Of {
    fn stores(&self, which: impl Fn(&StoreConfig) -> bool) -> Result<Vec<NamedStore>, Failure> {
        let Stores(all) = Stores::of_file(&self.config)?;
        let chosen =
            |store: &&StoreConfig| self.prefix.as_ref().is_none_or(|prefix| *prefix == store.prefix) && which(store);
        let chosen: Vec<_> = all.iter().filter(chosen).map(stores::place).collect::<Result<_, _>>()?;
        if chosen.is_empty() {
            let file = self.config.display();
            return Err(Failure::new(
                Code::Usage,
                format!("'{file}' defines no matching store: check its [store] section, the store's mode and --prefix"),
            ));
        }
        Ok(chosen)
    }

    fn written(&self) -> Result<Vec<NamedStore>, Failure> {
        self.stores(|store| store.mode != StoreMode::Read)
    }
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(Code::TryAgain, format!("database error: {error}"))
}

pub(super) async fn store(args: StoreArgs) -> Done {
    match args.what {
        What::Refused(of) => refused(of).await,
        What::Retry(of) => retry(of).await,
        What::Warm(args) => warm(args).await,
        What::Adopt(of) => adopt(of).await,
    }
}

async fn refused(of: Of) -> Done {
    let mut output = of.client.output();
    let mut table = Table::titled(&["key", "value", "rejected at", "reason"]);
    let mut count = 0;
    for place in of.written()? {
        for row in place.writer()?.refused().await.map_err(failed)? {
            count += 1;
            let RefusedRow { key, value, reason, at } = row;
            if output.json {
                output.document(&json!({ "key": key, "value": value, "reason": reason, "refused_at": at }))?;
                continue;
            }
            let value = value.map_or("(deleted)".to_owned(), |value| in_line(&value));
            table.row(vec![in_line(&key).into(), value.into(), Cell::from(at), in_line(&reason).into()]);
        }
    }
    match (output.json, count) {
        (true, _) => Ok(()),
        (false, 0) => output.line("no rejected writes"),
        (false, _) => output.table(&table),
    }
}

async fn retry(of: Of) -> Done {
    let mut output = of.client.output();
    let (mut done, mut left) = (0, 0);
    for place in of.written()? {
        let writer = place.writer()?;
        for RefusedRow { key, value, .. } in writer.refused().await.map_err(failed)? {
            let asked = match &value {
                Some(value) => {
                    let value = serde_json::from_str::<Box<RawValue>>(value)
                        .or_else(|_| serde_json::value::to_raw_value(value));
                    let value = value.map_err(|error| Failure::internal("cannot encode a value", error))?;
                    ("set", json!({ "key": key, "value": value }))
                }
                None => ("delete", json!({ "key": key })),
            };
            match of.client.ask(asked.0, asked.1.to_string()).await {
                Ok(_) => {
                    writer.forget_refused(&key).await.map_err(failed)?;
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
        Err(Failure::new(Code::TryAgain, "some writes failed again: fix the errors listed, then retry").into())
    }
}

async fn warm(WarmArgs { of, query }: WarmArgs) -> Done {
    let mut output = of.client.output();
    let stores = of.stores(|_| true)?;
    let [place] = &stores[..] else {
        return Err(Failure::new(Code::Usage, "several stores are configured: select one with --prefix").into());
    };
    let keys = place.database.first_column(&query).await.map_err(failed)?;
    let (began, mut told, mut done, all) = (Instant::now(), Instant::now(), Warmed::default(), keys.len());
    let batch = |some: &[String]| {
        let get = |key: &String| json!({ "command": "get", "key": format!("{}{key}", place.prefix) });
        warmed(&of.client, some.iter().map(get).collect())
    };
    let mut batches = futures::stream::iter(keys.chunks(WARMED_AT_ONCE).map(batch)).buffer_unordered(BATCHES_AT_ONCE);
    while let Some(warmed) = batches.next().await {
        done.add(warmed?);
        if told.elapsed() > TOLD_EVERY && !output.json {
            told = Instant::now();
            output.progress(&format!("{} of {all} keys", done.asked))?;
        }
    }
    tell_warmed(&mut output, &done, began.elapsed())
}

/// Totals of a warm-up.
#[derive(Default)]
struct Warmed {
    asked: usize,
    found: usize,
    failed: usize,
    why: Option<String>,
}

impl Warmed {
    fn add(&mut self, more: Self) {
        self.asked += more.asked;
        self.found += more.found;
        self.failed += more.failed;
        self.why = self.why.take().or(more.why);
    }
}

async fn warmed(client: &ClientArgs, commands: Vec<serde_json::Value>) -> Result<Warmed, Failure> {
    let answers = many::ask(client, commands).await?;
    let mut done = Warmed { asked: answers.len(), ..Warmed::default() };
    for answer in &answers {
        done.found += usize::from(is(answer, "found", "true")?);
        if let Some(error) = field(answer, "error")? {
            done.failed += 1;
            done.why = done.why.or(field(error, "message")?.map(shown));
        }
    }
    Ok(done)
}

fn tell_warmed(output: &mut Output, done: &Warmed, took: Duration) -> Done {
    let Warmed { asked, found, failed, why } = done;
    if output.json {
        output.document(&json!({ "found": found, "keys": asked, "failed": failed, "seconds": took.as_secs_f64() }))?;
    } else {
        output.line(&format!("{found} of {asked} keys are in the cache, after {:.1} s", took.as_secs_f64()))?;
    }
    match why {
        Some(why) => {
            Err(Failure::new(Code::TryAgain, format!("{failed} keys could not be loaded; first error: {why}")).into())
        }
        None => Ok(()),
    }
}

async fn adopt(of: Of) -> Done {
    let (mut output, places) = (of.client.output(), of.written()?);
    let ring = of.client.admin().await?.ring_number().await?;
    for place in places {
        let taken = place.writer()?.adopt(ring).await.map_err(failed)?;
        let what = if taken == 0 {
            "nothing to adopt: no other ring has written to it"
        } else {
            "adopted by this ring; pending writes resume within seconds"
        };
        output.line(&format!("{} (key prefix '{}'): {what}", place.database, printable(&place.prefix)))?;
    }
    Ok(())
}
