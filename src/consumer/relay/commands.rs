//! Executes the commands of operators on the relay.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::timeout;

use super::server::{reply, subscribe};
use super::shared::RelayContext;
use super::wire::{RelayCommand, RelayReply, RelayState, control_subject};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::options::StartPosition;

const COMMANDS_MAX: usize = 16;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns only if the connection is closed for good.
pub(super) async fn serve_commands(relay: &RelayContext) {
    let mut commands = subscribe(relay, &control_subject(&relay.stream.consumer.ring), COMMANDS_MAX).await;

    while let Some(message) = commands.next().await {
        if !relay.grant.is_current() {
            continue;
        }

        let response = match timeout(COMMAND_TIMEOUT, execute(relay, &message.payload)).await {
            Ok(Ok(state)) => RelayReply::Done(state),
            Ok(Err(ConsumerError::Unsuitable { problem, remedy })) => RelayReply::Rejected { problem, remedy },
            Ok(Err(error)) => RelayReply::Failed(error.to_string()),
            Err(_) => RelayReply::Failed("JetStream did not respond in time; the command may still take effect".into()),
        };

        reply(relay, message.reply, serde_json::to_vec(&response).ok()).await;
    }
}

/// Returns once the command's effect is stored.
async fn execute(relay: &RelayContext, json: &[u8]) -> Result<RelayState, ConsumerError> {
    let command = serde_json::from_slice(json)
        .map_err(|error| ConsumerError::unsuitable("invalid command", error.to_string()))?;

    let mut from = None;
    let mut skipped = None;

    match command {
        RelayCommand::Pause => relay.window().pause(),
        RelayCommand::Resume => relay.window().resume(),
        RelayCommand::ReplayAll => from = Some(replay(relay, StartPosition::Oldest).await?),
        RelayCommand::ReplayFrom(sequence) => from = Some(replay(relay, StartPosition::Sequence(sequence)).await?),
        RelayCommand::ReplaySince(time) => from = Some(replay(relay, StartPosition::Time(time)).await?),
        RelayCommand::SkipTo(position) => from = Some(skip_to(relay, position).await?),
        RelayCommand::Skip(sequence) => {
            skip(relay, sequence)?;
            skipped = Some(sequence);
        }
    }

    let rewinds = relay.window().rewinds;
    let paused = relay.window().head().is_paused;
    relay.wake_source.notify_one();
    relay.wake_server.notify_one();
    relay.wake_recorder.notify_one();

    let mut stored = relay.stored.subscribe();
    let _ = stored
        .wait_for(|stored| stored.is_some_and(|state| state.rewinds >= rewinds && state.is_paused == paused))
        .await;

    Ok(RelayState { stream: relay.stream.consumer.settings.stream.clone(), paused, from, skipped })
}

/// Returns the first sequence of the replay.
async fn replay(relay: &RelayContext, position: StartPosition) -> Result<u64, ConsumerError> {
    if relay.stream.consumer.positions.is_some() {
        let problem = "a replay would apply messages to the ring's state a second time";
        let remedy = "to build new state from the stream's remaining messages, start a ring with another --platform";

        return Err(ConsumerError::unsuitable(problem, remedy));
    }

    let stream = relay.stream.consumer.fetch_stream().await?;
    if !stream.keeps_acked_messages() {
        let problem = format!("stream {} deletes the messages that were handled", stream.name);
        return Err(ConsumerError::unsuitable(problem, "a replay needs limits retention"));
    }

    let lookup = MessageLookup { client: &relay.stream.consumer.client, stream: &stream };
    let after = lookup.sequence_before(position).await?;
    relay.window().replay(after, stream.state.num_deleted);

    Ok(after + 1)
}

fn skip(relay: &RelayContext, sequence: u64) -> Result<(), ConsumerError> {
    let consumer = &relay.stream.consumer;
    let mut window = relay.window();

    if window.give_up(sequence) {
        tracing::warn!(stream = consumer.settings.stream, sequence, "an operator has deliberately skipped a message");
        return Ok(());
    }

    let state = if sequence > window.head().through { "has not read" } else { "has already finished" };
    let remedy = format!("to see its position and the blocked messages, run: {}", consumer.command("status"));

    Err(ConsumerError::unsuitable(format!("the ring {state} message {sequence}"), remedy))
}

/// Returns the first sequence that is not skipped.
async fn skip_to(relay: &RelayContext, position: StartPosition) -> Result<u64, ConsumerError> {
    let consumer = &relay.stream.consumer;
    let stream = consumer.fetch_stream().await?;
    let last = MessageLookup { client: &consumer.client, stream: &stream }.sequence_before(position).await?;

    let mut window = relay.window();
    let first = window.oldest_unfinished();

    if first <= last {
        window.give_up_through(last, stream.state.last_ts.nanos());
        tracing::warn!(
            stream = stream.name,
            first,
            last,
            "an operator has deliberately skipped the unfinished messages"
        );
    }

    Ok(first.max(last + 1))
}
