//! The `stream` command: shows and controls a ring's progress in its stream, and redrives its dead letters.

mod pause;
mod status;

use clap::{Args, Subcommand};
use serde_json::json;

use super::alerts;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;
use crate::connect::despite_elections;
use crate::consumer::{
    ConsumerError, LetterSelection, Redrive, RelayCommand, StartPosition, command_relay, is_subject_pattern,
};
use crate::health::ConsumerReport;

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring stream status --platform billing
  nats-ring stream skip 1042 --platform billing
  nats-ring stream skip --to new --platform billing
  nats-ring stream pause --platform billing
  nats-ring stream resume --platform billing
  nats-ring stream replay --from 2026-01-31T08:00:00Z --platform billing
  nats-ring stream redrive --platform billing";

#[derive(Args)]
pub(in crate::cli) struct StreamArgs {
    #[command(subcommand)]
    command: StreamCommand,
}

#[derive(Subcommand)]
enum StreamCommand {
    /// Show the position, the lag and the blocked keys, also of a stopped ring
    Status(ClientArgs),
    /// Give up one message, or all before a position, as if handled; a running attempt can still take effect
    Skip(SkipArgs),
    /// Start no further messages until the stream is resumed, and wait for the running ones
    Pause(ClientArgs),
    /// Continue after a pause
    Resume(ClientArgs),
    /// Handle the messages from a position on again
    Replay(ReplayArgs),
    /// Publish the ring's dead letters to their original subjects, and delete them
    Redrive(RedriveArgs),
}

#[derive(Args)]
struct SkipArgs {
    /// The sequence of an unfinished message, as 'stream status' shows it
    #[arg(required_unless_present = "to", conflicts_with = "to")]
    sequence: Option<u64>,
    /// Continue at this message: new, a sequence, a time such as 2026-01-31T08:00:00Z, or oldest
    #[arg(long, value_name = "POSITION")]
    to: Option<StartPosition>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
struct ReplayArgs {
    /// The first message: oldest, a sequence, or a time such as 2026-01-31T08:00:00Z
    #[arg(long, value_name = "POSITION")]
    from: StartPosition,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
struct RedriveArgs {
    /// Only the letters whose Ring-Subject matches this subject, which may have wildcards
    #[arg(long, value_parser = subject_pattern)]
    subject: Option<String>,
    /// Only the letters with these values of Ring-Sequence
    #[arg(long = "sequence", value_name = "SEQUENCES", value_delimiter = ',')]
    sequences: Vec<u64>,
    /// Publish even if other consumers of the stream get the messages twice, or newer ones are replaced
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: StreamArgs) -> CommandResult {
    match args.command {
        StreamCommand::Status(client) => status::show(&client).await,
        StreamCommand::Skip(SkipArgs { to: Some(to), client, .. }) => send(&client, RelayCommand::SkipTo(to)).await,
        StreamCommand::Skip(args) => send(&args.client, RelayCommand::Skip(args.sequence.unwrap_or_default())).await,
        StreamCommand::Pause(client) => send(&client, RelayCommand::Pause).await,
        StreamCommand::Resume(client) => send(&client, RelayCommand::Resume).await,
        StreamCommand::Replay(args) => send(&args.client, replay_command(args.from)?).await,
        StreamCommand::Redrive(args) => redrive(args).await,
    }
}

fn subject_pattern(text: &str) -> Result<String, &'static str> {
    is_subject_pattern(text).then(|| text.to_owned()).ok_or("expected a subject, such as orders.*.paid")
}

fn replay_command(from: StartPosition) -> Result<RelayCommand, CliError> {
    match from {
        StartPosition::Oldest => Ok(RelayCommand::ReplayAll),
        StartPosition::Sequence(sequence) => Ok(RelayCommand::ReplayFrom(sequence)),
        StartPosition::Time(time) => Ok(RelayCommand::ReplaySince(time)),
        StartPosition::New => {
            Err(CliError::new(Code::Usage, "a replay skips no messages: give oldest, a sequence or a time"))
        }
    }
}

async fn send(client: &ClientArgs, command: RelayCommand) -> CommandResult {
    let ring = &client.platform;
    let bus = client.bus().await?;
    let state = command_relay(&*bus, ring, command, client.timeout()).await?;

    if matches!(command, RelayCommand::Pause) {
        pause::wait_for_running_messages(client).await;
    }

    let mut output = client.output();
    let stream = &state.stream;

    let event = match (command, state.from) {
        _ if output.json => return output.document(&state),
        (RelayCommand::Skip(sequence), _) => format!("has skipped message {sequence} of {stream}"),
        (RelayCommand::SkipTo(_), Some(sequence)) => format!("continues {stream} at sequence {sequence}"),
        (_, Some(sequence)) => format!("replays {stream} from sequence {sequence}"),
        _ if state.paused => format!("has paused {stream}"),
        _ => format!("has resumed {stream}"),
    };

    output.line(&format!("ring '{ring}' {event}"))
}

/// The ring's stream and its dead-letter subject, as its nodes report them.
async fn dead_letter_route(client: &ClientArgs) -> Result<(String, String), CliError> {
    let health = alerts::health(client).await?;

    let route_of = |report: ConsumerReport| Some((report.stream, report.dead_letter?));
    health.load.into_iter().find_map(|node| route_of(node.consumer?)).ok_or_else(|| {
        CliError::new(Code::Usage, format!("no node of ring '{}' has --dead-letter: check --platform", client.platform))
    })
}

async fn redrive(RedriveArgs { subject, sequences, force, client }: RedriveArgs) -> CommandResult {
    let selection = LetterSelection { subject, sequences };
    let ring = &client.platform;
    let (stream, subject) = dead_letter_route(&client).await?;
    let nats = client.connect().await?;

    let prepare = || Redrive::new(&nats, ring, &stream, &subject, force);
    let redrive = despite_elections(&nats, prepare, ConsumerError::is_transient).await?;

    let mut moved = 0_u64;
    let outcome = redrive.run(&selection, &mut moved).await;

    let text = format!("dead letters of ring '{ring}' moved back to {stream}: {moved}");
    client.output().document_or_line(&json!({ "stream": stream, "redriven": moved }), &text)?;

    Ok(outcome?)
}
