//! A ring of consumers, with the model of JetStream on its bus.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use nats_ring::coord::Store;
use nats_ring::rpc::{Bus, Message};
use nats_ring::types::Time;
use serde_json::Value;

use super::handler::JobHandler;
use super::history::{Fate, MessageId, PublishedMessage, StreamHistory, id_in};
use super::scenario::{LETTER_STREAM, LETTER_SUBJECT, STREAM, StreamScenario};
use crate::jetstream::{JetStreamModel, StoredMessage};
use crate::workers::{Verdict, WorkerRing};

/// The server's time at simulated time zero, since the Unix epoch.
const START: Duration = Duration::from_secs(1_800_000_000);
const TICK: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const SUBSCRIPTION_CAPACITY: usize = 1 << 16;

pub(super) fn simulated_time(server_time: SystemTime) -> Time {
    let elapsed = server_time.duration_since(UNIX_EPOCH + START).unwrap_or_default();
    Time::ZERO + Duration::from_millis(elapsed.as_millis() as u64)
}

pub(super) struct StreamWorld {
    pub(super) nodes: WorkerRing<JobHandler>,
    pub(super) scenario: StreamScenario,
    pub(super) server: RefCell<JetStreamModel>,
    /// Counts the messages that the server has delivered, or was asked for by sequence.
    pub(super) reads: Cell<usize>,
    last_server_time: Cell<SystemTime>,
}

impl StreamWorld {
    /// Creates the streams, and a ring without nodes.
    pub(super) async fn new(seed: u64) -> Self {
        let scenario = StreamScenario::of_seed(seed);
        let world = Self {
            nodes: WorkerRing::new(seed, scenario.storage, |ring| JobHandler::new(scenario, ring.clock())).await,
            scenario,
            server: RefCell::default(),
            reads: Cell::new(0),
            last_server_time: Cell::new(UNIX_EPOCH),
        };

        world.call("STREAM.CREATE", STREAM, scenario.stream_config());
        if let Some(letters) = scenario.letters {
            world.call("STREAM.CREATE", LETTER_STREAM, letters.config());
        }

        world
    }

    pub(super) fn history(&self) -> MutexGuard<'_, StreamHistory> {
        self.nodes.workload.history()
    }

    pub(super) fn now(&self) -> Time {
        self.nodes.ring.clock().now()
    }

    /// Unlike simulated time, it never stands still.
    fn server_time(&self) -> SystemTime {
        let earliest = self.last_server_time.get() + Duration::from_nanos(2);

        self.last_server_time.set(earliest.max(UNIX_EPOCH + START + self.now().since(Time::ZERO)));
        self.last_server_time.get()
    }

    /// Sends a request over a link that no fault affects.
    fn request(&self, subject: String, body: Value) -> Value {
        let message = Message { subject, payload: body.to_string().into(), ..Message::default() };
        self.server.borrow_mut().receive(self.server_time(), &message).unwrap()
    }

    pub(super) fn call(&self, endpoint: &str, name: &str, request: Value) -> Value {
        self.request(format!("$JS.API.{endpoint}.{name}"), request)
    }

    pub(super) fn publish(&self, key: &str, fate: Fate) -> MessageId {
        let id = self.history().messages.len();
        let event = if fate == Fate::Unselected { "seen" } else { ["paid", "sent"][id % 2] };
        let ack = self.request(format!("jobs.{key}.{event}"), id.into());

        let sequence = ack["seq"].as_u64().unwrap();
        let reuses_sequence = sequence <= self.history().rolled_back_through;

        self.history().messages.push(PublishedMessage {
            key: key.to_owned(),
            sequence,
            fate,
            published_at: self.now(),
            started_at: Vec::new(),
            succeeded_at: Vec::new(),
            removal: None,
            reuses_sequence,
        });

        id
    }

    /// The messages that a stream holds, each with the time of its oldest copy.
    pub(super) fn held_by(&self, stream: &str) -> BTreeMap<MessageId, Time> {
        let entry_of = |message: &StoredMessage| (id_in(&message.payload), simulated_time(message.time));

        let server = self.server.borrow();
        let messages = server.streams.get(stream).into_iter().flat_map(|stream| stream.log.messages.values());

        messages.rev().map(entry_of).collect()
    }

    pub(super) fn last_sequence(&self) -> u64 {
        self.server.borrow().streams[STREAM].log.last_sequence
    }

    /// A value in the ring's bucket, or null.
    pub(super) async fn stored(&self, key: &str) -> Value {
        let entry = self.nodes.ring.store().get_latest(key).await.ok().flatten();
        entry.and_then(|entry| entry.value).map_or(Value::Null, |json| serde_json::from_slice(&json).unwrap())
    }

    /// Sends an operator's command to the relay. Returns null if it gets no response.
    pub(super) async fn command(&self, command: Value) -> Value {
        let Some(entrance) = self.nodes.any_entrance() else { return Value::Null };
        let subject = format!("{}.node.stream-control", entrance.node.status().ring);

        let bus = self.nodes.ring.bus();
        let response = bus.request(&subject, Vec::new(), command.to_string().into(), COMMAND_TIMEOUT).await;

        response.map_or(Value::Null, |response| serde_json::from_slice(&response.payload).unwrap())
    }

    /// Makes the handler succeed for the messages so far that have this fate.
    pub(super) fn fix_handler(&self, fate: Fate) {
        for message in self.history().messages.iter_mut().filter(|message| message.fate == fate) {
            message.fate = Fate::Succeeds;
        }
    }

    /// Repeats the check until it passes, or the time is up.
    pub(super) async fn within(&self, limit: Duration, check: impl AsyncFn() -> Verdict) -> Verdict {
        let deadline = self.now() + limit;

        loop {
            let verdict = check().await;
            if verdict.is_ok() || self.now() >= deadline {
                return verdict;
            }

            self.nodes.ring.advance(POLL_INTERVAL).await;
        }
    }

    /// Never returns.
    pub(super) async fn run_server(&self) {
        let bus = self.nodes.ring.bus();
        let api = bus.subscribe("$JS.>", None, SUBSCRIPTION_CAPACITY).await.unwrap();
        let letters = bus.subscribe(LETTER_SUBJECT, None, SUBSCRIPTION_CAPACITY).await.unwrap();
        let mut requests = futures::stream::select(api, letters);

        loop {
            let request = tokio::time::timeout(TICK, requests.next()).await.ok().map(Option::unwrap);

            // During an outage, a request is either lost or executed without a response.
            if self.nodes.is_stream_silent.get() {
                if self.nodes.rng.hits(0.5) {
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
        let mut server = self.server.borrow_mut();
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

    /// Copies the reports of missed messages to the history. Never returns.
    pub(super) async fn collect_reports(&self) {
        let mut known = Vec::<String>::new();

        loop {
            let notes = self.stored("stream.notes").await;
            let reports: Vec<String> = serde_json::from_value(notes["missed"].clone()).unwrap_or_default();

            // A report that is repeated moves to the end.
            let mut earlier = known.iter();
            let new = reports.iter().skip_while(|report| earlier.any(|each| each == *report));
            self.history().reports.extend(new.map(|report| (self.now(), report.clone())));

            known = reports;
            tokio::time::sleep(TICK).await;
        }
    }
}
