//! The `state` command: lists, reads and deletes the state of stateful workers.

use std::sync::Arc;

use clap::{Args, Subcommand};
use serde_json::json;

use super::input::warn_if_pattern;
use crate::cli::common::client::{ClientArgs, call_failure};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, one_line};
use crate::http::state_json;
use crate::state::{STATE_KIND, StateClient};

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring state list --platform shop --prefix cart:
  nats-ring state get cart:7 --platform shop
  nats-ring state get cart:7 --platform shop --json | jq .timer
  nats-ring state delete cart:7 --platform shop";

const PAGE_KEYS: usize = 1000;

#[derive(Args)]
pub(in crate::cli) struct StateArgs {
    #[command(subcommand)]
    command: StateCommand,
}

#[derive(Subcommand)]
enum StateCommand {
    /// List the keys that have a state or a timer, in ascending order
    List(ListArgs),
    /// Print a key's state; with --json, also its timer and unpublished messages
    Get(KeyArgs),
    /// Delete a key's state and timer
    Delete(DeleteArgs),
    /// Discard the message of a key that no stream accepts, and keep the key's state. After a timeout, a stream may
    /// have it already
    Skip(KeyArgs),
}

#[derive(Args)]
struct ListArgs {
    /// Select keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Maximum number of keys [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
struct KeyArgs {
    /// Key (1 to 1024 bytes)
    key: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
struct DeleteArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// Also discard the key's messages that are not published yet
    #[arg(long)]
    purge: bool,
}

pub(in crate::cli) async fn run(args: StateArgs) -> CommandResult {
    match args.command {
        StateCommand::List(args) => list(args).await,
        StateCommand::Get(args) => get(args).await,
        StateCommand::Delete(args) => delete(args).await,
        StateCommand::Skip(args) => skip(args).await,
    }
}

async fn connect(client: &ClientArgs) -> Result<StateClient, CliError> {
    if client.admin().await?.exclusive_kind().await?.as_deref() != Some(STATE_KIND) {
        let message = format!(
            "ring '{}' keeps no state for workers: check --platform, or start its sidecars with --state",
            client.platform
        );

        return Err(CliError::new(Code::Usage, message));
    }

    Ok(StateClient::new(Arc::new(client.ring_client().await?)).with_timeout(client.timeout()))
}

async fn list(ListArgs { prefix, limit, client }: ListArgs) -> CommandResult {
    let state = connect(&client).await?;
    let mut output = client.output();
    let mut remaining = limit.unwrap_or(usize::MAX);
    let mut after = None;

    while remaining > 0 {
        let page = state.list(prefix.as_deref().unwrap_or_default(), after.as_deref(), remaining.min(PAGE_KEYS)).await;
        let mut page = page.map_err(call_failure)?;

        for summary in &page.keys {
            match output.json {
                true => output.document(&state_json::summary(summary))?,
                false => output.line(&one_line(&summary.key))?,
            }
        }

        if page.keys.is_empty() && after.is_none() {
            warn_if_pattern(prefix.as_deref(), None);
        }

        if !page.has_more {
            break;
        }

        remaining -= page.keys.len();
        after = page.keys.pop().map(|summary| summary.key);
    }

    Ok(())
}

async fn get(KeyArgs { key, client }: KeyArgs) -> CommandResult {
    let found = connect(&client).await?.get(&key).await.map_err(call_failure)?;
    let found = found.ok_or_else(|| not_found(&key, &client))?;
    let mut output = client.output();

    if output.json {
        // Valid JSON has line breaks only between its tokens.
        return output.line(&state_json::key_state(&key, &found).replace(['\r', '\n'], " "));
    }

    output.value(found.state.as_deref().unwrap_or("null"))
}

async fn delete(DeleteArgs { target: KeyArgs { key, client }, purge }: DeleteArgs) -> CommandResult {
    let state = connect(&client).await?;
    let was_deleted = if purge { state.purge(&key).await } else { state.delete(&key).await };

    if !was_deleted.map_err(call_failure)? {
        return Err(not_found(&key, &client).into());
    }

    let mut output = client.output();
    match output.json {
        true => output.document(&json!({ "key": key, "deleted": true })),
        false => output.line(&format!("deleted the state of '{}' in ring '{}'", one_line(&key), client.platform)),
    }
}

async fn skip(KeyArgs { key, client }: KeyArgs) -> CommandResult {
    if !connect(&client).await?.skip_message(&key).await.map_err(call_failure)? {
        let message = format!("key '{}' has no message that failed in ring '{}'", one_line(&key), client.platform);
        return Err(CliError::new(Code::NotFound, message).into());
    }

    let mut output = client.output();
    match output.json {
        true => output.document(&json!({ "key": key, "skipped": true })),
        false => output.line(&format!("discarded a message of '{}' in ring '{}'", one_line(&key), client.platform)),
    }
}

fn not_found(key: &str, client: &ClientArgs) -> CliError {
    CliError::new(Code::NotFound, format!("key '{}' has no state in ring '{}'", one_line(key), client.platform))
}
