//! Finds single messages of a stream.
//!
//! `STREAM.MSG.GET` responds with the body in Base64. That can exceed `max_payload`, at which a leaf node closes its
//! connection. A message of unknown size is therefore found with a short-lived consumer, which a work queue forbids.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use serde_json::{Value, json};

use super::consumers::ConsumerApi;
use super::names::AckSubject;
use super::stream::StreamInfo;
use crate::connect::{JetStreamError, Pulled, ServerVersion, StreamClient, StreamDelivery};
use crate::consumer::error::ConsumerError;
use crate::consumer::handler::StreamMessage;
use crate::consumer::options::StartPosition;
use crate::types::RandomSource;

pub(in crate::consumer) const MESSAGE_NOT_FOUND: u64 = 10037;
/// The start of the names of the short-lived consumers.
pub(in crate::consumer) const LOOKUP_PREFIX: &str = "nats-ring-lookup-";
/// An older server's search by time takes a deleted message for an earlier one, and so skips messages.
const EXACT_TIME_SEARCH_SINCE: ServerVersion = (2, 12, 8);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a sequence in a JSON list, at most.
const LISTED_SEQUENCE_BYTES: u64 = 21;

pub(in crate::consumer) struct MessageLookup<'a> {
    pub(in crate::consumer) client: &'a StreamClient,
    pub(in crate::consumer) stream: &'a StreamInfo,
}

impl MessageLookup<'_> {
    fn consumers(&self) -> ConsumerApi<'_> {
        ConsumerApi { client: self.client, stream: &self.stream.name }
    }

    /// Returns the consumer's name and state. The server deletes it after five idle seconds.
    async fn create_consumer(&self, mut config: Value) -> Result<(String, Value), JetStreamError> {
        let name = format!("{LOOKUP_PREFIX}{:x}", RandomSource::real().number());
        config["name"] = name.clone().into();
        config["ack_policy"] = "none".into();
        config["mem_storage"] = true.into();

        // The consumers of an interest stream must have as many replicas as the stream.
        if self.stream.keeps_acked_messages() {
            config["num_replicas"] = 1.into();
        }

        Ok((name, self.consumers().create(config).await?))
    }

    /// The last sequence before the messages that were stored at or after `time`, or `limit` if that is lower.
    pub(in crate::consumer) async fn sequence_before_time(
        &self,
        time: SystemTime,
        limit: u64,
    ) -> Result<u64, JetStreamError> {
        if self.stream.state("num_deleted") > 0 && !self.client.server_is_at_least(EXACT_TIME_SEARCH_SINCE) {
            return self.search_time(time, limit).await;
        }

        let time = humantime::format_rfc3339_nanos(time.max(UNIX_EPOCH)).to_string();
        let (name, info) =
            self.create_consumer(json!({ "deliver_policy": "by_start_time", "opt_start_time": time })).await?;
        let _ = self.consumers().delete(&name).await;

        Ok(info["delivered"]["stream_seq"].as_u64().unwrap_or_default().min(limit))
    }

    /// A binary search that tries `limit` first, because that is the usual result.
    async fn search_time(&self, time: SystemTime, limit: u64) -> Result<u64, JetStreamError> {
        let is_earlier = |message: &StreamMessage| UNIX_EPOCH + Duration::from_nanos(message.timestamp_nanos) < time;
        let mut low = self.stream.removed_through();
        let mut high = limit;
        let mut middle = limit;

        while low < high {
            match self.next_head(middle).await?.filter(is_earlier) {
                Some(earlier) => low = earlier.sequence,
                None => high = middle - 1,
            }

            middle = (low + high).div_ceil(2);
        }

        Ok(low.min(limit))
    }

    /// The last sequence before `position`.
    pub(in crate::consumer) async fn sequence_before(&self, position: StartPosition) -> Result<u64, ConsumerError> {
        let removed = self.stream.removed_through();
        let last = self.stream.state("last_seq");

        match position {
            StartPosition::Oldest => Ok(removed),
            StartPosition::New => Ok(last),
            StartPosition::Sequence(sequence) if sequence > removed && sequence - 1 <= last => Ok(sequence - 1),
            StartPosition::Sequence(sequence) => Err(ConsumerError::unsuitable(
                format!("stream {} has no sequence {sequence}", self.stream.name),
                format!("expected {} to {}", removed + 1, last + 1),
            )),
            StartPosition::Time(time) if self.stream.server_time().is_some_and(|now| time > now) => {
                Err(ConsumerError::unsuitable("the time is in the future", "give an earlier one, or new"))
            }
            StartPosition::Time(time) => Ok(self.sequence_before_time(time, last).await?.max(removed)),
        }
    }

    /// The first message from `sequence` on, without its body.
    pub(in crate::consumer) async fn next_head(&self, sequence: u64) -> Result<Option<StreamMessage>, JetStreamError> {
        self.next(sequence, json!({ "headers_only": true })).await
    }

    /// The first message from `sequence` on that a consumer with `config` delivers.
    pub(in crate::consumer) async fn next(
        &self,
        sequence: u64,
        mut config: Value,
    ) -> Result<Option<StreamMessage>, JetStreamError> {
        config["deliver_policy"] = "by_start_sequence".into();
        config["opt_start_seq"] = sequence.max(1).into();

        let mut inbox = self.client.open_inbox(2).await?;
        let (name, _) = self.create_consumer(config).await?;

        let address = format!("{}.{name}", self.stream.name);
        self.client.pull(&address, format!("{}.1", inbox.prefix), json!({ "batch": 1, "no_wait": true })).await;
        let response = tokio::time::timeout(DELIVERY_TIMEOUT, inbox.responses.next()).await;
        let _ = self.consumers().delete(&name).await;

        match response {
            Ok(Some(Pulled::Delivery(delivery))) => Ok(message_of(delivery)),
            Ok(Some(Pulled::Status { status, .. })) if status.starts_with("404") => Ok(None),
            _ => Err(format!("a pull request to {address} has failed; check this user's permissions").into()),
        }
    }

    /// Whether the stream has certainly removed the message.
    pub(in crate::consumer) async fn is_removed(&self, message: &StreamMessage) -> bool {
        let name = &self.stream.name;
        let deleted = self.stream.state("num_deleted");
        let safe_bytes = self.client.max_payload() as u64 / 2;

        if message.sequence <= self.stream.removed_through() {
            true
        } else if deleted == 0 || self.stream.is_leaderless() {
            false
        } else if message.bytes() as u64 <= safe_bytes {
            let found = self.client.call(&format!("STREAM.MSG.GET.{name}"), json!({ "seq": message.sequence })).await;
            found.is_err_and(|error| error.code == Some(MESSAGE_NOT_FOUND))
        } else if deleted <= safe_bytes / LISTED_SEQUENCE_BYTES {
            let info = self.client.call(&format!("STREAM.INFO.{name}"), json!({ "deleted_details": true })).await;
            let info = info.unwrap_or_default();
            info["state"]["deleted"].as_array().is_some_and(|deleted| deleted.contains(&message.sequence.into()))
        } else {
            matches!(self.next_head(message.sequence).await, Ok(Some(next)) if next.sequence > message.sequence)
        }
    }
}

fn message_of(delivery: StreamDelivery) -> Option<StreamMessage> {
    let StreamDelivery { subject, ack_subject, headers, payload, .. } = delivery;
    let AckSubject { stream_sequence: sequence, timestamp_nanos, .. } = AckSubject::parse(&ack_subject)?;

    Some(StreamMessage { subject, sequence, timestamp_nanos, headers, payload, ..StreamMessage::default() })
}
