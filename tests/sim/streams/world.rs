//! A ring of consumers, with the model of JetStream on its bus.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::Duration;

use nats_ring::internals::coord::Store;
use nats_ring::internals::rpc::Bus;
use nats_ring::types::Time;
use serde_json::Value;

use super::handler::JobHandler;
use super::history::{Fate, MessageId, PublishedMessage, StreamHistory, id_in};
use super::scenario::{LETTER_STREAM, STREAM, StreamScenario};
use crate::jetstream::StoredMessage;
use crate::workers::server::{StreamServer, TICK, simulated_time};
use crate::workers::{Verdict, WorkerRing};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct StreamWorld {
    pub(super) nodes: WorkerRing<JobHandler>,
    pub(super) scenario: StreamScenario,
    pub(super) server: StreamServer,
}

impl StreamWorld {
    /// Creates the streams, and a ring without nodes.
    pub(super) async fn new(seed: u64) -> Self {
        let scenario = StreamScenario::of_seed(seed);
        let nodes = WorkerRing::new(seed, scenario.storage, |ring| JobHandler::new(scenario, ring.clock())).await;
        let world = Self { server: StreamServer::new(nodes.ring.clock()), nodes, scenario };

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

    pub(super) fn call(&self, endpoint: &str, name: &str, request: Value) -> Value {
        self.server.request(format!("$JS.API.{endpoint}.{name}"), request)
    }

    pub(super) fn publish(&self, key: &str, fate: Fate) -> MessageId {
        let id = self.history().messages.len();
        let event = if fate == Fate::Unselected { "seen" } else { ["paid", "sent"][id % 2] };
        let ack = self.server.request(format!("jobs.{key}.{event}"), id.into());

        let sequence = ack["seq"].as_u64().unwrap();
        let reuses_sequence = sequence <= self.history().rolled_back_through;

        self.history().messages.push(PublishedMessage {
            key: key.to_owned(),
            sequence,
            fate,
            published_at: self.now(),
            started_at: Vec::new(),
            succeeded_at: Vec::new(),
            first_shared_with: None,
            removal: None,
            reuses_sequence,
        });

        id
    }

    /// The messages that a stream holds, each with the time of its oldest copy.
    pub(super) fn held_by(&self, stream: &str) -> BTreeMap<MessageId, Time> {
        let entry_of = |message: &StoredMessage| (id_in(&message.payload), simulated_time(message.time));

        let server = self.server.model.borrow();
        let messages = server.streams.get(stream).into_iter().flat_map(|stream| stream.log.messages.values());

        messages.rev().map(entry_of).collect()
    }

    pub(super) fn last_sequence(&self) -> u64 {
        self.server.model.borrow().streams[STREAM].log.last_sequence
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
