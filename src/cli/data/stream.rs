//! The `stream` command: pauses, resumes and replays a ring's stream, and redrives its dead letters.

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;
use crate::consumer::{Redrive, RelayCommand, StartPosition, command_relay};
use crate::health::{ConsumerReport, Health};

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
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
    /// Start no further messages until the stream is resumed
    Pause(ClientArgs),
    /// Continue after a pause
    Resume(ClientArgs),
    /// Handle the messages from a position on again
    Replay(ReplayArgs),
    /// Publish the ring's dead letters to their original subjects, and delete them
    Redrive(RedriveArgs),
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
    /// Publish even if other consumers of the stream get the messages twice, or newer ones are replaced
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: StreamArgs) -> CommandResult {
    match args.command {
        StreamCommand::Pause(client) => send(&client, RelayCommand::Pause).await,
        StreamCommand::Resume(client) => send(&client, RelayCommand::Resume).await,
        StreamCommand::Replay(args) => send(&args.client, replay_command(args.from)?).await,
        StreamCommand::Redrive(args) => redrive(args).await,
    }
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
    let state = command_relay(&*bus, ring, command, client.timeout()).await.map_err(CliError::from)?;

    let mut output = client.output();
    let stream = &state.stream;

    match state.from {
        _ if output.json => output.document(&state),
        Some(sequence) => output.line(&format!("ring '{ring}' replays {stream} from sequence {sequence}")),
        None if state.paused => output.line(&format!("ring '{ring}' has paused {stream}")),
        None => output.line(&format!("ring '{ring}' has resumed {stream}")),
    }
}

/// The ring's stream and its dead-letter subject, as its nodes report them.
async fn dead_letter_route(client: &ClientArgs) -> Result<(String, String), CliError> {
    let response = client.request("alerts", String::new()).await?;
    let health: Health =
        serde_json::from_str(response.get()).map_err(|error| CliError::internal("cannot parse the response", error))?;

    let route_of = |report: ConsumerReport| Some((report.stream, report.dead_letter?));
    health.load.into_iter().find_map(|node| route_of(node.consumer?)).ok_or_else(|| {
        CliError::new(Code::Usage, format!("no node of ring '{}' has --dead-letter: check --platform", client.platform))
    })
}

async fn redrive(RedriveArgs { force, client }: RedriveArgs) -> CommandResult {
    let ring = &client.platform;
    let (stream, subject) = dead_letter_route(&client).await?;
    let nats = client.connect().await?;
    let mut redrive = Redrive::new(&nats, ring, &stream, &subject, force).await.map_err(CliError::from)?;

    let mut moved = 0_u64;
    let outcome = loop {
        match redrive.move_next().await {
            Ok(true) => moved += 1,
            outcome => break outcome,
        }
    };

    let mut output = client.output();
    match output.json {
        true => output.document(&json!({ "stream": stream, "redriven": moved }))?,
        false => output.line(&format!("dead letters of ring '{ring}' moved back to {stream}: {moved}"))?,
    }

    outcome.map(drop).map_err(|error| CliError::from(error).into())
}
