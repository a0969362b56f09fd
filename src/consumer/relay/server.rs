//! Responds to the fetches of owners, and to the commands of operators.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::shared::{FetchResult, LocalRequest, RelayContext};
use super::wire::{
    FetchOutcome, FetchRequest, FetchResponse, RelayCommand, RelayReply, RelayRequest, RelayState, control_subject,
    fetch_subject,
};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::options::StartPosition;
use crate::rpc::{Message, Subscription};

/// A fetch is answered after this time even without news, so that its node can tell a lost request from a quiet stream.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// Small enough not to hold up the ring's other traffic for long on a slow link.
const RESPONSE_BYTES: usize = 256 * 1024;
/// Each node has one fetch and one interruption in flight.
const REQUESTS_MAX: usize = 8192;
const COMMANDS_MAX: usize = 16;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(50);

enum FetchReplyTo {
    Subject(Option<String>),
    Local(oneshot::Sender<FetchResult>),
}

struct WaitingFetch {
    request: FetchRequest,
    reply_to: FetchReplyTo,
    due_at: Instant,
}

async fn subscribe(relay: &RelayContext, subject: &str, capacity: usize) -> Subscription {
    loop {
        match relay.node.bus.subscribe(subject, None, capacity).await {
            Ok(subscription) => return subscription,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// The requester retries if the response is lost.
async fn reply(relay: &RelayContext, subject: Option<String>, payload: Option<Vec<u8>>) {
    if let Some((subject, payload)) = subject.zip(payload) {
        let _ = relay.node.bus.reply(Message { subject, payload: payload.into(), ..Message::default() }).await;
    }
}

/// Never returns.
pub(super) async fn serve_fetches(relay: &RelayContext, mut local_requests: mpsc::Receiver<LocalRequest>) {
    let mut requests = subscribe(relay, &fetch_subject(&relay.stream.consumer.ring), REQUESTS_MAX).await.fuse();
    let mut server = FetchServer { relay, waiting: BTreeMap::new() };

    loop {
        let wake_at = server.respond_to_waiting().await;

        tokio::select! {
            Some(message) = requests.next() => {
                if let Ok(request) = postcard::from_bytes(&message.payload) {
                    server.accept(request, FetchReplyTo::Subject(message.reply)).await;
                }
            }
            Some(local) = local_requests.recv() => {
                server.accept(local.request, FetchReplyTo::Local(local.response)).await;
            }
            () = relay.wake_server.notified() => {}
            () = sleep_until(wake_at) => {}
        }
    }
}

struct FetchServer<'a> {
    relay: &'a RelayContext,
    /// The latest fetch of each node.
    waiting: BTreeMap<String, WaitingFetch>,
}

impl FetchServer<'_> {
    async fn accept(&mut self, request: RelayRequest, reply_to: FetchReplyTo) {
        let selection = &self.relay.stream.initial.selection;

        match request {
            RelayRequest::Interrupt { node } => {
                self.waiting.entry(node).and_modify(|fetch| fetch.due_at = Instant::now());
            }
            RelayRequest::Fetch(request) if request.selection != *selection => {
                self.send(reply_to, Err(format!("this ring consumes with {selection}"))).await;
            }
            RelayRequest::Fetch(mut request) => {
                self.relay.window().report(&mut request);
                self.relay.wake_source.notify_one();
                self.relay.wake_recorder.notify_one();

                let due_at = Instant::now() + FETCH_WAIT;
                self.waiting.insert(request.node.clone(), WaitingFetch { request, reply_to, due_at });
            }
        }
    }

    /// Returns when to look again.
    async fn respond_to_waiting(&mut self) -> Instant {
        let now = Instant::now();
        let Some(responses) = self.take_ready(now) else { return now + RETRY_DELAY };

        for (reply_to, response) in responses {
            self.send(reply_to, Ok(response)).await;
        }

        self.waiting.values().map(|fetch| fetch.due_at).fold(now + FETCH_WAIT, Instant::min)
    }

    /// `None` if the relay may not respond at present.
    fn take_ready(&mut self, now: Instant) -> Option<Vec<(FetchReplyTo, FetchResponse)>> {
        let window = self.relay.window();

        // An owner that acted on a rewind would hide the need for it from the next relay.
        let is_stored = self.relay.stored.borrow().is_some_and(|stored| stored.rewinds == window.rewinds);
        if !is_stored || !self.relay.grant.is_current() {
            return None;
        }

        let room_bytes = RESPONSE_BYTES.min(self.relay.node.bus.max_payload() / 2);
        let mut responses = Vec::new();

        for (node, fetch) in std::mem::take(&mut self.waiting) {
            let response = window.respond(&fetch.request, room_bytes);

            if now >= fetch.due_at || is_urgent(&fetch.request, &response) {
                responses.push((fetch.reply_to, response));
            } else {
                self.waiting.insert(node, fetch);
            }
        }

        Some(responses)
    }

    async fn send(&self, reply_to: FetchReplyTo, result: FetchResult) {
        match reply_to {
            FetchReplyTo::Subject(subject) => reply(self.relay, subject, postcard::to_stdvec(&result).ok()).await,
            FetchReplyTo::Local(sender) => drop(sender.send(result)),
        }
    }
}

/// Whether the response says more than that the relay has read further.
fn is_urgent(request: &FetchRequest, response: &FetchResponse) -> bool {
    let is_empty =
        |outcome: &FetchOutcome| matches!(outcome, FetchOutcome::Messages { pieces, .. } if pieces.is_empty());

    request.is_paused != response.is_paused || !response.outcomes.iter().all(|(_, outcome)| is_empty(outcome))
}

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

    let from = match command {
        RelayCommand::Pause | RelayCommand::Resume => {
            relay.window().set_paused(matches!(command, RelayCommand::Pause));
            None
        }
        RelayCommand::ReplayAll => Some(replay(relay, StartPosition::Oldest).await?),
        RelayCommand::ReplayFrom(sequence) => Some(replay(relay, StartPosition::Sequence(sequence)).await?),
        RelayCommand::ReplaySince(time) => Some(replay(relay, StartPosition::Time(time)).await?),
    };

    let rewinds = relay.window().rewinds;
    let paused = relay.window().head().is_paused;
    relay.wake_source.notify_one();
    relay.wake_server.notify_one();
    relay.wake_recorder.notify_one();

    let mut stored = relay.stored.subscribe();
    let _ = stored
        .wait_for(|stored| stored.is_some_and(|state| state.rewinds >= rewinds && state.is_paused == paused))
        .await;

    Ok(RelayState { stream: relay.stream.consumer.settings.stream.clone(), paused, from })
}

/// Returns the first sequence of the replay.
async fn replay(relay: &RelayContext, position: StartPosition) -> Result<u64, ConsumerError> {
    if relay.stream.consumer.positions.is_some() {
        let problem = "a replay would apply messages to the ring's state a second time";
        return Err(ConsumerError::unsuitable(problem, "to rebuild the state, start a ring with another --platform"));
    }

    let stream = relay.stream.consumer.fetch_stream().await?;
    if !stream.keeps_acked_messages() {
        let problem = format!("stream {} deletes the messages that were handled", stream.name);
        return Err(ConsumerError::unsuitable(problem, "a replay needs limits retention"));
    }

    let lookup = MessageLookup { client: &relay.stream.consumer.client, stream: &stream };
    let after = lookup.sequence_before(position).await?;
    relay.window().replay(after, stream.state("num_deleted"));

    Ok(after + 1)
}
