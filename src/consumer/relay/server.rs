//! Responds to the fetches of owners.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::shared::{FetchResult, LocalRequest, RelayContext};
use super::wire::{FetchOutcome, FetchRequest, FetchResponse, RelayRequest, fetch_subject};
use crate::rpc::{Message, Subscription};

/// A fetch is answered after this time even without news, so that its node can tell a lost request from a quiet stream.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// Small enough not to hold up the ring's other traffic for long on a slow link.
const RESPONSE_BYTES: usize = 256 * 1024;
/// Each node has one fetch and one interruption in flight.
const REQUESTS_MAX: usize = 8192;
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

pub(super) async fn subscribe(relay: &RelayContext, subject: &str, capacity: usize) -> Subscription {
    loop {
        match relay.node.bus.subscribe(subject, None, capacity).await {
            Ok(subscription) => return subscription,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// The requester retries if the response is lost.
pub(super) async fn reply(relay: &RelayContext, subject: Option<String>, payload: Option<Vec<u8>>) {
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
            biased;
            Some(local) = local_requests.recv() => {
                server.accept(local.request, FetchReplyTo::Local(local.response)).await;
            }
            Some(message) = requests.next() => {
                if let Ok(request) = postcard::from_bytes(&message.payload) {
                    server.accept(request, FetchReplyTo::Subject(message.reply)).await;
                }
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
            FetchReplyTo::Subject(subject) => reply(self.relay, subject, postcard::to_vec(&result).ok()).await,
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
