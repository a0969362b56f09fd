//! Creates, lists and deletes the consumers of a stream.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::responses::{ConsumerConfig, ConsumerInfo, Page, WithJson};
use super::stream::shell_word;
use crate::connect::{JetStreamError, StreamClient};

pub(in crate::consumer) const CONSUMER_NOT_FOUND: u64 = 10014;
pub(in crate::consumer) const TOO_MANY_CONSUMERS: u64 = 10026;
const MAX_ACK_PENDING_TOO_HIGH: u64 = 10121;
/// The server keeps a record of each unacknowledged message.
const MAX_ACK_PENDING: u64 = 65_536;
/// One year. The owner retries messages itself, and a redelivery by the server would be out of order.
const ACK_WAIT_NANOS: u64 = 365 * 24 * 3600 * 1_000_000_000;
/// Pages of consumer names overlap by this much, because deletions shift later names to earlier pages.
const PAGE_OVERLAP: usize = 256;
/// The key in a consumer's metadata of its position when the ring stopped reading.
const STOPPED_AT_KEY: &str = "nats-ring.stopped-at";

#[derive(Clone, Copy)]
pub(in crate::consumer) struct ConsumerApi<'a> {
    pub(in crate::consumer) client: &'a StreamClient,
    pub(in crate::consumer) stream: &'a str,
}

impl ConsumerApi<'_> {
    fn endpoint(self, action: &str, name: &str) -> String {
        format!("CONSUMER.{action}.{}.{name}", self.stream)
    }

    async fn write(self, action: &str, config: &Value) -> Result<ConsumerInfo, JetStreamError> {
        let endpoint = self.endpoint("CREATE", config["name"].as_str().unwrap_or_default());
        let request = json!({ "stream_name": self.stream, "action": action, "config": config });
        self.client.query(&endpoint, request).await
    }

    pub(in crate::consumer) async fn info(self, name: &str) -> Result<ConsumerInfo, JetStreamError> {
        self.client.query(&self.endpoint("INFO", name), Value::Null).await
    }

    /// Creates a consumer that never redelivers, and returns its state.
    pub(in crate::consumer) async fn create(self, mut config: Value) -> Result<ConsumerInfo, JetStreamError> {
        if config["ack_policy"] != "none" {
            config["ack_wait"] = ACK_WAIT_NANOS.into();
            config["max_ack_pending"] = MAX_ACK_PENDING.into();
        }

        // The server, the account and the stream can each have a limit. Zero would select at most 1,000.
        loop {
            let error = match self.write("create", &config).await {
                Err(error) if error.code == Some(MAX_ACK_PENDING_TOO_HIGH) => error,
                result => return result,
            };

            let limit = error.limit().unwrap_or_default();
            if Some(limit) >= config["max_ack_pending"].as_u64() {
                return Err(error);
            }

            config["max_ack_pending"] = limit.into();
        }
    }

    /// Like `create`, for a name that only this node uses.
    pub(in crate::consumer) async fn create_own(self, config: Value) -> Result<ConsumerInfo, JetStreamError> {
        let name = config["name"].as_str().unwrap_or_default().to_owned();
        let created = self.create(config).await;

        // It may exist all the same, and repeated attempts must not use up the stream's consumer limit.
        if created.is_err() {
            let _ = self.delete(&name).await;
        }

        created
    }

    pub(in crate::consumer) async fn update(self, config: &WithJson<ConsumerConfig>) -> Result<(), JetStreamError> {
        self.write("update", config.json()).await.map(drop)
    }

    /// Also succeeds if the consumer does not exist.
    pub(in crate::consumer) async fn delete(self, name: &str) -> Result<(), JetStreamError> {
        match self.client.call(&self.endpoint("DELETE", name), Value::Null).await {
            Err(error) if error.code != Some(CONSUMER_NOT_FOUND) => Err(error),
            _ => Ok(()),
        }
    }

    /// The state of each consumer, on one page. One may be left out if others are deleted meanwhile.
    pub(in crate::consumer) async fn list(self) -> Result<Page<ConsumerInfo>, JetStreamError> {
        let endpoint = format!("CONSUMER.LIST.{}", self.stream);
        let mut all = Page::default();

        loop {
            let page: Page<ConsumerInfo> = self.client.query(&endpoint, json!({ "offset": all.listed() })).await?;
            let page = page.without_repeats(|consumer| &consumer.name);
            let is_empty = page.listed() == 0;

            all.items.extend(page.items);
            all.missing.extend(page.missing);
            all.total = page.total;

            if is_empty || all.listed() >= all.total {
                return Ok(all);
            }
        }
    }

    /// Lists the consumers, including every one that exists throughout the call.
    pub(in crate::consumer) async fn names(self) -> Result<BTreeSet<String>, JetStreamError> {
        let endpoint = format!("CONSUMER.NAMES.{}", self.stream);
        let mut names = BTreeSet::<String>::new();
        let mut offset = 0;

        loop {
            let Page::<String> { items: page, total, .. } =
                self.client.query(&endpoint, json!({ "offset": offset })).await?;
            if names.last().is_some_and(|last| page.first().is_none_or(|first| first > last)) {
                return Err("the list of consumers changed while it was read".to_owned().into());
            }

            names.extend(page.iter().cloned());

            if offset + page.len() >= total || page.is_empty() {
                return Ok(names);
            }

            offset += page.len() - PAGE_OVERLAP.min(page.len() / 2);
        }
    }
}

/// Why an interest stream must keep the predecessor of the consumer with this state.
///
/// A server that learns of both at once applies the deletion before the creation. In between, no consumer wants the
/// backlog, so the server drops it.
pub(in crate::consumer) fn reason_to_keep_predecessor(info: &ConsumerInfo) -> Option<String> {
    let lagging = info.replicas()?.iter().find(|replica| !replica.current || replica.offline)?;
    let server = json!(lagging.name);

    Some(format!("the stream keeps handled messages until NATS server {server} has caught up or is removed"))
}

/// Says that somebody has paused the consumer with this state, if so.
pub(in crate::consumer) fn describe_pause(info: &ConsumerInfo) -> Option<String> {
    let command = format!("nats consumer resume {} {}", shell_word(&info.stream_name), shell_word(&info.name));
    info.paused.then(|| format!("the ring's JetStream consumer is paused; run: {command}"))
}

/// Records in a consumer's configuration that the ring will acknowledge nothing after `sequence`.
pub(in crate::consumer) fn set_stopped_at(config: &mut WithJson<ConsumerConfig>, sequence: u64) {
    config.set_metadata(STOPPED_AT_KEY, sequence.to_string());
}

/// The last sequence that was purged since the ring stopped reading from the consumer with this state.
///
/// A purge moves the consumer's position and its ack floor together. Where the server filters, that is its only trace.
pub(in crate::consumer) fn purged_since_stop(info: &ConsumerInfo) -> Option<u64> {
    let stopped_at: u64 = info.config.metadata.get(STOPPED_AT_KEY)?.parse().ok()?;
    let floor = info.ack_floor.stream_seq;

    (floor > stopped_at && info.delivered.stream_seq == floor).then_some(floor)
}
