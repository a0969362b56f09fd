//! A modelled stream: its retention, its limits on the number of messages, and its consumers.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use nats_ring::internals::rpc::Message;
use serde_json::{Value, json};

use super::consumer::ConsumerModel;
use super::message::{MessageLog, StoredMessage, time_text};
use super::{ApiResult, success};

const CONSUMER_NOT_FOUND: u64 = 10014;
const MESSAGE_NOT_FOUND: u64 = 10037;
const DELETE_FAILED: u64 = 10057;
const WRONG_LAST_SEQUENCE: u64 = 10071;
const WORK_QUEUE_NEEDS_ACKS: u64 = 10084;
const WORK_QUEUE_TAKEN: u64 = 10099;
const WORK_QUEUE_SUBJECTS_TAKEN: u64 = 10100;
const CONSUMER_EXISTS: u64 = 10148;
const NO_CONSUMER_TO_UPDATE: u64 = 10149;

const DUPLICATE_WINDOW: Duration = Duration::from_secs(120);

#[derive(Clone)]
pub(crate) struct StreamModel {
    pub(crate) config: Value,
    pub(crate) log: MessageLog,
    created: SystemTime,
    /// The sequence and time of each `Nats-Msg-Id`.
    ids: BTreeMap<String, (u64, SystemTime)>,
    consumers: BTreeMap<String, ConsumerModel>,
}

impl StreamModel {
    pub(super) fn new(now: SystemTime, config: Value) -> Self {
        Self { config, log: MessageLog::default(), created: now, ids: BTreeMap::new(), consumers: BTreeMap::new() }
    }

    pub(super) fn name(&self) -> &str {
        self.config["name"].as_str().unwrap()
    }

    pub(super) fn info(&self, now: SystemTime, request: &Value) -> Value {
        let MessageLog { messages, last_sequence, last_time } = &self.log;
        let first_sequence = self.log.first_sequence();

        let mut subjects = BTreeMap::<&str, u64>::new();
        for sequence in request["subjects_filter"].as_str().map(|each| self.log.matching(each)).unwrap_or_default() {
            *subjects.entry(&messages[&sequence].subject).or_default() += 1;
        }

        let state = json!({
            "messages": messages.len(),
            "first_seq": if *last_sequence == 0 { 0 } else { first_sequence },
            "first_ts": messages.values().next().map(|message| time_text(message.time)),
            "last_seq": last_sequence,
            "last_ts": last_time.map(time_text),
            "num_deleted": last_sequence + 1 - first_sequence - messages.len() as u64,
            "subjects": (!subjects.is_empty()).then_some(subjects),
            "consumer_count": self.consumers.len(),
        });

        json!({ "config": self.config, "created": time_text(self.created), "ts": time_text(now), "state": state })
    }

    pub(super) fn publish(&mut self, now: SystemTime, message: &Message) -> ApiResult {
        let Message { subject, headers, payload, .. } = message.clone();
        let stored = StoredMessage { subject, headers, payload, time: now };
        let id = stored.header("Nats-Msg-Id").map(str::to_owned);

        let window = self.config["duplicate_window"].as_u64().map_or(DUPLICATE_WINDOW, Duration::from_nanos);
        self.ids.retain(|_, (_, time)| *time + window > now);
        if let Some((sequence, _)) = id.as_ref().and_then(|id| self.ids.get(id)) {
            return Ok(json!({ "stream": self.name(), "seq": sequence, "duplicate": true }));
        }

        if stored.header("Nats-Expected-Last-Sequence").is_some_and(|last| last.parse() != Ok(self.log.last_sequence)) {
            return Err(WRONG_LAST_SEQUENCE);
        }

        let sequence = self.log.last_sequence + 1;
        self.log.last_sequence = sequence;
        self.log.last_time = Some(now);
        self.log.messages.insert(sequence, stored);
        self.ids.extend(id.map(|id| (id, (sequence, now))));

        self.drop_unwanted();
        self.enforce("max_msgs", ">");
        self.enforce("max_msgs_per_subject", &message.subject);

        Ok(json!({ "stream": self.name(), "seq": sequence }))
    }

    fn enforce(&mut self, limit: &str, pattern: &str) {
        let Some(limit) = self.config[limit].as_u64() else { return };

        for sequence in self.log.matching(pattern).into_iter().rev().skip(limit as usize) {
            self.remove(sequence);
        }
    }

    /// Whether the stream will keep its last message until a durable consumer has acknowledged it.
    pub(crate) fn retains_last(&self) -> bool {
        let sequence = self.log.last_sequence;
        let Some(message) = self.log.messages.get(&sequence) else { return false };
        let mut durable = self.consumers.values().filter(|consumer| consumer.is_durable());

        self.config["retention"] != "interest" || durable.any(|consumer| consumer.wants(sequence, message))
    }

    fn drop_unwanted(&mut self) {
        if self.config["retention"] == "interest" {
            let consumers = self.consumers.values();
            self.log.messages.retain(|sequence, message| consumers.clone().any(|each| each.wants(*sequence, message)));
        }
    }

    fn remove(&mut self, sequence: u64) -> Option<StoredMessage> {
        self.consumers.values_mut().for_each(|consumer| consumer.acknowledge(sequence));
        self.log.messages.remove(&sequence)
    }

    pub(super) fn get(&self, request: &Value) -> ApiResult {
        let first = request["seq"].as_u64().unwrap();
        let last = if request["next_by_subj"] == ">" { u64::MAX } else { first };
        let (&sequence, message) = self.log.messages.range(first..=last).next().ok_or(MESSAGE_NOT_FOUND)?;

        Ok(json!({ "message": message.to_json(sequence) }))
    }

    pub(super) fn delete(&mut self, request: &Value) -> ApiResult {
        self.remove(request["seq"].as_u64().unwrap()).map(|_| success()).ok_or(DELETE_FAILED)
    }

    pub(super) fn purge(&mut self, request: &Value) -> Value {
        let filter = request["filter"].as_str();
        let end = request["seq"].as_u64().unwrap_or(u64::MAX);

        for sequence in self.log.matching(filter.unwrap_or(">")).into_iter().take_while(|sequence| *sequence < end) {
            self.remove(sequence);
        }

        if filter.is_none() {
            self.consumers.values_mut().for_each(|consumer| consumer.skip_purged(&self.log));
        }

        success()
    }

    pub(super) fn restart(&mut self) {
        self.consumers.values_mut().for_each(ConsumerModel::drop_pulls);
    }

    pub(super) fn consumer(&mut self, name: &str) -> Result<&mut ConsumerModel, u64> {
        self.consumers.get_mut(name).ok_or(CONSUMER_NOT_FOUND)
    }

    pub(super) fn consumer_info(&self, name: &str) -> ApiResult {
        Ok(self.consumers.get(name).ok_or(CONSUMER_NOT_FOUND)?.info(&self.log))
    }

    pub(super) fn list_consumers(&self, describe: fn(Value) -> Value) -> Value {
        let listed = Vec::from_iter(self.consumers.values().map(|consumer| describe(consumer.info(&self.log))));
        json!({ "total": listed.len(), "consumers": listed })
    }

    pub(super) fn write_consumer(&mut self, now: SystemTime, name: &str, request: &Value) -> ApiResult {
        let mut config = request["config"].clone();
        let is_update = request["action"] == "update";

        config["metadata"]["_nats.ver"] = self.config["metadata"]["_nats.ver"].clone();

        match self.consumers.get_mut(name) {
            Some(consumer) if is_update || consumer.config == config => consumer.config = config,
            Some(_) => return Err(CONSUMER_EXISTS),
            None if is_update => return Err(NO_CONSUMER_TO_UPDATE),
            None => {
                self.check_allows(&config)?;
                self.consumers.insert(name.to_owned(), ConsumerModel::new(now, config, &self.log));
            }
        }

        self.consumer_info(name)
    }

    /// All consumers of a modelled work queue have the same filters.
    fn check_allows(&self, consumer: &Value) -> Result<(), u64> {
        if self.config["retention"] != "workqueue" {
            Ok(())
        } else if consumer["ack_policy"] == "none" {
            Err(WORK_QUEUE_NEEDS_ACKS)
        } else if self.consumers.is_empty() {
            Ok(())
        } else if consumer["filter_subjects"].is_null() {
            Err(WORK_QUEUE_TAKEN)
        } else {
            Err(WORK_QUEUE_SUBJECTS_TAKEN)
        }
    }

    pub(super) fn delete_consumer(&mut self, name: &str) -> ApiResult {
        self.consumers.remove(name).ok_or(CONSUMER_NOT_FOUND)?;
        self.drop_unwanted();

        Ok(success())
    }

    pub(super) fn acknowledge(&mut self, consumer: &str, sequence: u64) {
        let Some(consumer) = self.consumers.get_mut(consumer).filter(|each| sequence <= each.passed) else { return };
        consumer.acknowledge(sequence);

        if self.config["retention"] == "workqueue" {
            self.remove(sequence);
        }

        self.drop_unwanted();
    }

    pub(super) fn serve_pulls(&mut self, now: SystemTime) -> Vec<Message> {
        let expired = self.consumers.iter().filter(|(_, consumer)| consumer.has_expired(now));
        for name in Vec::from_iter(expired.map(|(name, _)| name.clone())) {
            self.delete_consumer(&name).unwrap();
        }

        let name = self.config["name"].as_str().unwrap();
        self.consumers.values_mut().flat_map(|consumer| consumer.serve_pulls(now, name, &self.log)).collect()
    }
}
