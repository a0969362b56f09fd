//! A modelled pull consumer. It never redelivers, and ignores the byte limits of pulls.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nats_ring::internals::rpc::Message;
use serde_json::{Value, json};

use super::message::{MessageLog, StoredMessage, matches_any, time_text};

const EPHEMERAL_IDLE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct WaitingPull {
    reply: String,
    remaining: u64,
    /// `None` if the pull does not wait.
    expires_at: Option<SystemTime>,
}

#[derive(Clone)]
pub(super) struct ConsumerModel {
    pub(super) config: Value,
    created: SystemTime,
    used_at: SystemTime,
    /// The last stream sequence that was delivered or purged.
    pub(super) passed: u64,
    deliveries: u64,
    unacked: BTreeSet<u64>,
    ack_floor: u64,
    pulls: VecDeque<WaitingPull>,
}

impl ConsumerModel {
    pub(super) fn new(now: SystemTime, config: Value, log: &MessageLog) -> Self {
        Self {
            passed: start_of(&config, log) - 1,
            config,
            created: now,
            used_at: now,
            deliveries: 0,
            unacked: BTreeSet::new(),
            ack_floor: 0,
            pulls: VecDeque::new(),
        }
    }

    pub(super) fn info(&self, log: &MessageLog) -> Value {
        json!({
            "name": self.config["name"],
            "created": time_text(self.created),
            "config": self.config,
            "delivered": { "consumer_seq": self.deliveries, "stream_seq": self.passed },
            "ack_floor": { "stream_seq": self.ack_floor },
            "num_ack_pending": self.unacked.len(),
            "num_pending": self.undelivered(log).len(),
        })
    }

    fn selects(&self, message: &StoredMessage) -> bool {
        matches_any(&self.config["filter_subjects"], &message.subject)
    }

    /// Whether an interest stream must keep the message for this consumer.
    pub(super) fn wants(&self, sequence: u64, message: &StoredMessage) -> bool {
        self.selects(message) && (sequence > self.passed || self.unacked.contains(&sequence))
    }

    fn undelivered(&self, log: &MessageLog) -> VecDeque<u64> {
        let selected = log.messages.range(self.passed + 1..).filter(|(_, message)| self.selects(message));
        selected.map(|(sequence, _)| *sequence).collect()
    }

    pub(super) fn is_durable(&self) -> bool {
        self.config["durable_name"].is_string()
    }

    pub(super) fn has_expired(&self, now: SystemTime) -> bool {
        !self.is_durable() && now >= self.used_at + EPHEMERAL_IDLE_MAX
    }

    pub(super) fn acknowledge(&mut self, sequence: u64) {
        if self.unacked.remove(&sequence) {
            self.ack_floor = self.unacked.first().map_or(self.passed, |first| first - 1);
        }
    }

    /// Moves past the messages that a purge has removed from the start of the stream.
    pub(super) fn skip_purged(&mut self, log: &MessageLog) {
        let removed_through = log.first_sequence() - 1;

        self.passed = self.passed.max(removed_through);
        self.ack_floor = self.ack_floor.max(removed_through);
    }

    pub(super) fn add_pull(&mut self, now: SystemTime, reply: String, request: &Value) {
        let expires_at = request["expires"].as_u64().map(|nanos| now + Duration::from_nanos(nanos));

        self.used_at = now;
        self.pulls.push_back(WaitingPull { reply, remaining: request["batch"].as_u64().unwrap(), expires_at });
    }

    pub(super) fn drop_pulls(&mut self) {
        self.pulls.clear();
    }

    pub(super) fn serve_pulls(&mut self, now: SystemTime, stream: &str, log: &MessageLog) -> Vec<Message> {
        let mut responses = Vec::new();

        for mut pull in std::mem::take(&mut self.pulls) {
            self.deliver(&mut pull, stream, log, &mut responses);

            match pull.expires_at {
                _ if pull.remaining == 0 => {}
                Some(time) if time > now => self.pulls.push_back(pull),
                Some(_) => responses.push(pull.end("408 Request Timeout")),
                None => responses.push(pull.end("404 No Messages")),
            }
        }

        responses
    }

    fn deliver(&mut self, pull: &mut WaitingPull, stream: &str, log: &MessageLog, responses: &mut Vec<Message>) {
        let mut undelivered = self.undelivered(log);
        let unacked_max = self.config["max_ack_pending"].as_u64().unwrap_or(u64::MAX);

        while pull.remaining > 0 && (self.unacked.len() as u64) < unacked_max {
            let Some(sequence) = undelivered.pop_front() else { return };

            pull.remaining -= 1;
            self.deliveries += 1;
            self.passed = sequence;
            self.unacked.insert(sequence);

            if self.config["ack_policy"] == "none" {
                self.acknowledge(sequence);
            }

            let StoredMessage { subject, mut headers, payload, time } = log.messages[&sequence].clone();
            headers.insert(0, ("Subject".to_owned(), subject));

            let name = self.config["name"].as_str().unwrap();
            let nanos = time.duration_since(UNIX_EPOCH).unwrap().as_nanos();
            let ack = format!("$JS.ACK.{stream}.{name}.1.{sequence}.{}.{nanos}.{}", self.deliveries, undelivered.len());

            responses.push(Message { subject: pull.reply.clone(), reply: Some(ack), headers, payload });
        }
    }
}

impl WaitingPull {
    fn end(self, status: &str) -> Message {
        let mut headers = vec![("Status".to_owned(), status.to_owned())];

        if self.expires_at.is_some() {
            headers.push(("Nats-Pending-Messages".to_owned(), self.remaining.to_string()));
        }

        Message { subject: self.reply, headers, ..Message::default() }
    }
}

fn start_of(config: &Value, log: &MessageLog) -> u64 {
    let Some(text) = config["opt_start_time"].as_str() else {
        return config["opt_start_seq"].as_u64().unwrap_or_default().max(log.first_sequence());
    };

    let time = humantime::parse_rfc3339(text).unwrap();
    let first = log.messages.iter().find(|(_, message)| message.time >= time);

    first.map_or(log.last_sequence + 1, |(sequence, _)| *sequence)
}
