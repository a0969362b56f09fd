//! The `state` command: lists, explains, watches, repairs and deletes the state of stateful workers.

use std::io::{self, IsTerminal, Write as _};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use futures::StreamExt;
use serde_json::json;

use super::input::{parse_bytes, warn_if_pattern};
use crate::cli::common::client::{ClientArgs, call_failure};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, one_line};
use crate::cli::common::signals::Signals;
use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::sidecar::api::state_json;
use crate::state::{
    EventKind, JobReport, JobStage, KeyReport, ReplyEvent, STATE_KIND, StateClient, TurnSummary, WaitingWork,
};
use crate::types::{ErrorCode, JsonText, NOT_EXECUTED};

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring state list --platform shop --prefix cart:
  nats-ring state list --platform shop --failing
  nats-ring state get cart:7 --platform shop
  nats-ring state get cart:7 --platform shop --json | jq .timer
  nats-ring state watch cart:7 total --platform shop
  nats-ring state set cart:7 '{\"items\":[]}' --platform shop
  nats-ring state cancel order:7 payment --platform shop
  nats-ring state delete cart:7 --platform shop";

const PAGE_KEYS: usize = 1000;

#[derive(Args)]
pub(in crate::cli) struct StateArgs {
    #[command(subcommand)]
    command: StateCommand,
}

#[derive(Subcommand)]
enum StateCommand {
    /// List the keys that have a state, a timer or a job, in ascending order
    List(ListArgs),
    /// Print a key's state, its jobs, its last turns and the work that waits for it
    Get(GetStateArgs),
    /// Print the reply of one of the worker's reads, and again whenever it changes
    Watch(WatchStateArgs),
    /// Replace a key's state between two turns, and keep its timers and jobs
    Set(SetStateArgs),
    /// Delete a key's state, and cancel its timers and jobs
    Delete(DeleteArgs),
    /// Discard a key's message that no stream accepts, or else its failing send or job result, and keep its state.
    /// After a timeout, a stream may have the message already
    Skip(StateSkipArgs),
    /// End a waiting or running job. Its key gets a result with an error
    Cancel(JobArgs),
    /// End the delay of a waiting job, so that it runs now
    Retry(JobArgs),
}

#[derive(Args)]
struct ListArgs {
    /// Select keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Select keys with a timer, send, job or message that has failed, but not the keys that only wait for those
    #[arg(long)]
    failing: bool,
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
struct GetStateArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// Print turns, jobs and waiting work on standard error [default: on a terminal, or if the key is failing or held
    /// up]
    #[arg(long)]
    explain: bool,
}

#[derive(Args)]
struct WatchStateArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// An operation that the worker lists under "reads"
    operation: String,
    /// The read's body
    #[arg(value_name = "JSON", allow_negative_numbers = true)]
    body: Option<String>,
    /// Pass this cursor in the read's body, and then that of each reply; begin with null
    #[arg(long, value_name = "JSON", allow_negative_numbers = true)]
    cursor: Option<String>,
    /// Stop after this many replies or rejections
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

#[derive(Args)]
struct SetStateArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The new state, or - for standard input
    #[arg(value_name = "JSON", allow_negative_numbers = true)]
    state: String,
}

#[derive(Args)]
struct DeleteArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// Also discard the key's messages that are not published yet
    #[arg(long)]
    purge: bool,
}

#[derive(Args)]
struct StateSkipArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// Instead discard all sends that wait for the key
    #[arg(long)]
    all_sends: bool,
}

#[derive(Args)]
struct JobArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The job's name, as 'state get --explain' shows it
    job: String,
}

pub(in crate::cli) async fn run(args: StateArgs) -> CommandResult {
    match args.command {
        StateCommand::List(args) => list(args).await,
        StateCommand::Get(args) => get(args).await,
        StateCommand::Watch(args) => watch(args).await,
        StateCommand::Set(args) => set(args).await,
        StateCommand::Delete(args) => delete(args).await,
        StateCommand::Skip(StateSkipArgs { target, all_sends: false }) => skip(target).await,
        StateCommand::Skip(StateSkipArgs { target, all_sends: true }) => discard_sends(target).await,
        StateCommand::Cancel(args) => cancel_job(args).await,
        StateCommand::Retry(args) => retry_job(args).await,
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

async fn list(ListArgs { prefix, failing, limit, client }: ListArgs) -> CommandResult {
    let state = connect(&client).await?;
    let mut output = client.output();
    let mut remaining = limit.unwrap_or(usize::MAX);
    let mut after = None;

    while remaining > 0 {
        let start = prefix.as_deref().unwrap_or_default();
        let page = match failing {
            true => state.list_failing(start, after.as_deref(), remaining.min(PAGE_KEYS)).await,
            false => state.list(start, after.as_deref(), remaining.min(PAGE_KEYS)).await,
        };
        let mut page = page.map_err(call_failure)?;

        for summary in &page.keys {
            output.document_or_line(&state_json::summary(summary), &one_line(&summary.key))?;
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

async fn get(GetStateArgs { target: KeyArgs { key, client }, explain }: GetStateArgs) -> CommandResult {
    let report = connect(&client).await?.inspect(&key).await.map_err(call_failure)?;
    let mut output = client.output();

    let is_of_interest = report.is_failing() || report.is_held_up() || io::stdout().is_terminal();
    if explain || (is_of_interest && !output.json) {
        print_activity(&report);
    }

    let document = state_json::key_report(&key, &report).ok_or_else(|| not_found(&key, &client))?;
    if output.json {
        // Valid JSON has line breaks only between its tokens.
        return output.line(&document.replace(['\r', '\n'], " "));
    }

    output.value(report.held.and_then(|held| held.state).as_deref().unwrap_or("null"))
}

/// Standard output has only the state, because scripts read it.
fn print_activity(report: &KeyReport) {
    let turns = report.turns.iter().rev().map(describe_turn);
    let waiting = report.waiting.iter().map(describe_waiting);
    let jobs = report.jobs.iter().map(describe_job);

    for line in turns.chain(jobs).chain(waiting) {
        let _ = writeln!(io::stderr(), "{}", one_line(&line));
    }
}

fn describe_event(kind: EventKind, sequence: Option<u64>, name: Option<&str>, peer: Option<&str>) -> String {
    let direction = if kind == EventKind::Outgoing { "to" } else { "from" };

    let mut words = vec![format!("{kind:?}").to_lowercase()];
    words.extend(sequence.map(|sequence| sequence.to_string()));
    words.extend(name.map(str::to_owned));
    words.extend(peer.map(|key| format!("{direction} '{key}'")));

    words.join(" ")
}

fn describe_turn(turn: &TurnSummary) -> String {
    let TurnSummary { attempt, outcome, age, duration, .. } = turn;
    let event = describe_event(turn.kind, turn.sequence, turn.name.as_deref(), turn.peer.as_deref());

    format!("turn     {event}, attempt {attempt}: {outcome} after {duration:.1?}, {age:.1?} ago")
}

fn describe_job(job: &JobReport) -> String {
    let stage = match (job.stage, &job.obstacle) {
        (JobStage::Waiting, Some(obstacle)) => format!("cannot start: {obstacle}"),
        (JobStage::Waiting, None) if job.next_attempt.is_zero() => "waiting for a free slot".to_owned(),
        (JobStage::Waiting, None) => format!("waiting, retry in {:.1?}", job.next_attempt),
        (stage, _) => format!("{stage:?}").to_lowercase(),
    };

    let mut parts = vec![format!("job      {} ({}): {stage}", job.name, job.operation)];
    parts.extend(job.progress.as_ref().map(|progress| format!("progress {progress}")));
    parts.extend(job.last_error.as_ref().map(|error| match job.stage {
        JobStage::Finished => error.clone(),
        _ if job.attempts == 0 => error.clone(),
        _ => format!("attempt {} failed: {error}", job.attempts),
    }));

    parts.join("; ")
}

fn describe_waiting(work: &WaitingWork) -> String {
    let event = describe_event(work.kind, work.sequence, work.name.as_deref(), work.peer.as_deref());
    let behind = if work.count > 1 { format!(" and {} more", work.count - 1) } else { String::new() };
    let when = if work.next_attempt.is_zero() { "now".to_owned() } else { format!("in {:.1?}", work.next_attempt) };

    if let Some(key) = &work.waits_for {
        return format!("waiting  {event}{behind}: held up until there is room for its sends to key '{key}'");
    }

    match &work.last_error {
        Some(reason) if work.attempts == 0 => format!("waiting  {event}{behind}: {reason}"),
        Some(error) => format!("waiting  {event}{behind}: retry {when}; attempt {} failed: {error}", work.attempts),
        None => format!("waiting  {event}{behind}: due {when}"),
    }
}

async fn watch(WatchStateArgs { target, operation, body, cursor, count }: WatchStateArgs) -> CommandResult {
    if let Some(Err(error)) = body.as_deref().map(|body| JsonText::parse(body.as_bytes())) {
        return Err(CliError::new(Code::Usage, format!("the body is not valid JSON: {error}")).into());
    }

    let state = connect(&target.client).await?;
    let body = body.unwrap_or_default();

    let replies = match cursor {
        Some(cursor) => state.watch_from(&target.key, &operation, body, &cursor).await,
        None => state.watch(&target.key, &operation, body).await,
    };
    let mut replies = replies.map_err(call_failure)?;

    let mut signals = Signals::listen()?;
    let mut output = target.client.output();
    let mut remaining = count.unwrap_or(u64::MAX);

    while remaining > 0 {
        let event = tokio::select! {
            Some(event) = replies.next() => event,
            _ = signals.next() => break,
        };

        print_event(&event, &mut output)?;

        if !matches!(event, ReplyEvent::Failed(_)) {
            remaining -= 1;
        }
    }

    Ok(())
}

fn print_event(event: &ReplyEvent, output: &mut Output) -> CommandResult {
    let (name, error) = match event {
        ReplyEvent::Reply(reply) => return print_reply(reply, output),
        ReplyEvent::Rejected(error) => ("rejected", error),
        ReplyEvent::Failed(error) => ("failed", error),
    };

    if output.json {
        return output.document(&json!({ "event": name, "error": { "code": error.code, "message": error.message } }));
    }

    let _ = writeln!(io::stderr(), "{name}: {}", one_line(&error.message));
    Ok(())
}

fn print_reply(reply: &[u8], output: &mut Output) -> CommandResult {
    let json_line = JsonText::parse(reply).map(|json| json.as_str().replace(['\r', '\n'], " "));

    match json_line {
        Ok(line) if output.json => output.line(&format!(r#"{{"event":"reply","reply":{line}}}"#)),
        Ok(line) => output.value(&line),
        Err(_) if output.json => output.document(&json!({ "event": "reply", "reply_base64": BASE64.encode(reply) })),
        Err(_) => output.value(&String::from_utf8_lossy(reply)),
    }
}

async fn set(SetStateArgs { target: KeyArgs { key, client }, state }: SetStateArgs) -> CommandResult {
    let state = String::from_utf8(parse_bytes(&state, io::stdin())?);
    let state = state.map_err(|_| CliError::new(Code::Usage, "the state must be JSON in UTF-8"))?;

    connect(&client).await?.set(&key, &state).await.map_err(call_failure)?;

    let text = format!("set the state of '{}' in ring '{}'", one_line(&key), client.platform);
    client.output().document_or_line(&json!({ "key": key, "set": true }), &text)
}

async fn delete(DeleteArgs { target: KeyArgs { key, client }, purge }: DeleteArgs) -> CommandResult {
    let state = connect(&client).await?;
    let was_deleted = if purge { state.purge(&key).await } else { state.delete(&key).await };

    if !was_deleted.map_err(call_failure)? {
        return Err(not_found(&key, &client).into());
    }

    let text = format!("deleted the state of '{}' in ring '{}'", one_line(&key), client.platform);
    client.output().document_or_line(&json!({ "key": key, "deleted": true }), &text)
}

async fn skip(KeyArgs { key, client }: KeyArgs) -> CommandResult {
    let state = connect(&client).await?;
    let (was_skipped, description) = state.skip(&key).await.map_err(repair_failure)?;

    if !was_skipped {
        let waiting = state.inspect(&key).await.map(|report| report.waiting).unwrap_or_default();

        let advice = match waiting.into_iter().find_map(|work| work.waits_for) {
            Some(other) => format!("it only waits for room to send to key '{}', so look at that key", one_line(&other)),
            None => {
                "for a consumed message that fails, use 'nats-ring stream skip', for a job 'nats-ring state cancel', and for \
                 a timer, fix the worker or the state"
                    .to_owned()
            }
        };

        let message = format!(
            "key '{}' has no message that failed in ring '{}', and no failing send to it or job result; {advice}",
            one_line(&key),
            client.platform
        );
        return Err(CliError::new(Code::NotFound, message).into());
    }

    let skipped = description.unwrap_or_else(|| format!("a message of '{key}'"));
    let text = format!("discarded {} in ring '{}'", one_line(&skipped), client.platform);
    client.output().document_or_line(&json!({ "key": key, "skipped": true }), &text)
}

async fn discard_sends(KeyArgs { key, client }: KeyArgs) -> CommandResult {
    let outcome = connect(&client).await?.discard(&key).await.map_err(repair_failure)?;
    let count = outcome.count;
    let remainder = if outcome.is_complete { "" } else { "; more may arrive from senders that cannot deliver now" };

    if count == 0 {
        let message = format!("key '{}' has no waiting sends in ring '{}'{remainder}", one_line(&key), client.platform);
        return Err(CliError::new(Code::NotFound, message).into());
    }

    let text = format!("discarded {count} sends to '{}' in ring '{}'{remainder}", one_line(&key), client.platform);
    client.output().document_or_line(&json!({ "key": key, "skipped": true, "sends": count }), &text)
}

async fn cancel_job(args: JobArgs) -> CommandResult {
    let JobArgs { target: KeyArgs { key, client }, job } = &args;
    let state = connect(client).await?;

    if !state.cancel_job(key, job).await.map_err(repair_failure)? {
        return Err(explain_unchanged_job(&state, &args).await.into());
    }

    let text = format!("cancelled the job '{job}' of key '{key}' in ring '{}'", client.platform);
    client.output().document_or_line(&json!({ "key": key, "job": job, "cancelled": true }), &one_line(&text))
}

async fn retry_job(args: JobArgs) -> CommandResult {
    let JobArgs { target: KeyArgs { key, client }, job } = &args;
    let state = connect(client).await?;

    if !state.retry_job(key, job).await.map_err(repair_failure)? {
        return Err(explain_unchanged_job(&state, &args).await.into());
    }

    let text = format!("the job '{job}' of key '{key}' in ring '{}' is due now", client.platform);
    client.output().document_or_line(&json!({ "key": key, "job": job, "due": true }), &one_line(&text))
}

async fn explain_unchanged_job(state: &StateClient, args: &JobArgs) -> CliError {
    let JobArgs { target: KeyArgs { key, client }, job } = args;
    let jobs = state.inspect(key).await.map(|report| report.jobs).unwrap_or_default();
    let names = Vec::from_iter(jobs.iter().map(|other| format!("'{}'", other.name)));

    let reason = match jobs.iter().find(|other| other.name == *job).map(|found| found.stage) {
        Some(JobStage::Finished) => "has finished, and waits for the turn of its result".to_owned(),
        Some(_) => "is running".to_owned(),
        None if names.is_empty() => "does not exist".to_owned(),
        None => format!("does not exist; the key has {}", names.join(", ")),
    };

    let message = format!("nothing was changed: the job '{job}' of key '{key}' in ring '{}' {reason}", client.platform);
    CliError::new(Code::NotFound, one_line(&message))
}

/// A repair waits for the key's running turn, and the key that needs one often has a handler that hangs.
fn repair_failure(error: CallError) -> CliError {
    if error.code() != ErrorCode::Unavailable.as_str() {
        return call_failure(error);
    }

    let error = ServiceError::from(error);
    let cause = error.cause();
    let advice = "retry, and if the key's handler hangs, add a --timeout above the sidecars' --call-timeout";

    CliError::new(Code::TryAgain, format!("{NOT_EXECUTED}: {cause}; {advice} (unavailable)"))
}

fn not_found(key: &str, client: &ClientArgs) -> CliError {
    CliError::new(Code::NotFound, format!("key '{}' has no state in ring '{}'", one_line(key), client.platform))
}
