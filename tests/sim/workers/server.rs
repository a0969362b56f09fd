//! Connects the model of JetStream to a ring's bus.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use nats_ring::internals::rpc::{Bus, Message};
use nats_ring::types::{Clock, Time};
use serde_json::Value;

use super::WorkerRing;
use crate::jetstream::JetStreamModel;

/// The server's time at simulated time zero, since the Unix epoch.
const START: Duration = Duration::from_secs(1_800_000_000);
pub(crate) const TICK: Duration = Duration::from_millis(20);
const SUBSCRIPTION_CAPACITY: usize = 1 << 16;

pub(crate) fn simulated_time(server_time: SystemTime) -> Time {
    let elapsed = server_time.duration_since(UNIX_EPOCH + START).unwrap_or_default();
    Time::ZERO + Duration::from_millis(elapsed.as_millis() as u64)
}

pub(crate) struct StreamServer {
    pub(crate) model: RefCell<JetStreamModel>,
    /// Counts the messages that the server has delivered, or was asked for by sequence.
    pub(crate) reads: Cell<usize>,
    clock: Arc<dyn Clock>,
    last_server_time: Cell<SystemTime>,
}

impl StreamServer {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { model: RefCell::default(), reads: Cell::new(0), clock, last_server_time: Cell::new(UNIX_EPOCH) }
    }

    /// Unlike simulated time, it never stands still.
    fn server_time(&self) -> SystemTime {
        let earliest = self.last_server_time.get() + Duration::from_nanos(2);

        self.last_server_time.set(earliest.max(UNIX_EPOCH + START + self.clock.now().since(Time::ZERO)));
        self.last_server_time.get()
    }

    /// Sends a request over a link that no fault affects.
    pub(crate) fn request(&self, subject: String, body: Value) -> Value {
        let message = Message { subject, payload: body.to_string().into(), ..Message::default() };
        self.model.borrow_mut().receive(self.server_time(), &message).unwrap()
    }

    /// Serves the ring's API requests, and its messages to `subjects`. Never returns.
    pub(crate) async fn run<W>(&self, nodes: &WorkerRing<W>, subjects: &str) {
        let bus = nodes.ring.bus();
        let api = bus.subscribe("$JS.>", None, SUBSCRIPTION_CAPACITY).await.unwrap();
        let messages = bus.subscribe(subjects, None, SUBSCRIPTION_CAPACITY).await.unwrap();
        let mut requests = futures::stream::select(api, messages);

        loop {
            let request = tokio::time::timeout(TICK, requests.next()).await.ok().map(Option::unwrap);

            // During an outage, a request is either lost or executed without a response.
            if nodes.is_stream_silent.get() {
                if nodes.rng.hits(0.5) {
                    self.serve(request);
                }

                continue;
            }

            for response in self.serve(request) {
                bus.publish(response).await.unwrap();
            }
        }
    }

    fn serve(&self, request: Option<Message>) -> Vec<Message> {
        let now = self.server_time();
        let mut server = self.model.borrow_mut();
        let mut responses = Vec::new();

        if let Some(request) = request
            && let Some(response) = server.receive(now, &request)
        {
            self.reads.update(|reads| reads + usize::from(response["message"].is_object()));

            if request.subject.contains(".CREATE.") || request.subject.contains(".DELETE.") {
                tracing::info!(start = %response["config"]["opt_start_seq"], "{}", request.subject);
            }

            let payload = response.to_string().into();
            responses.push(Message { subject: request.reply.unwrap(), payload, ..Message::default() });
        }

        responses.extend(server.serve_pulls(now));
        self.reads.update(|reads| reads + responses.iter().filter(|response| response.reply.is_some()).count());

        responses
    }
}
