//! Finds single messages of a stream.
//!
//! `STREAM.MSG.GET` responds with the body in Base64. That can exceed `max_payload`, at which a leaf node closes its
//! connection. A message of unknown size is therefore found with a short-lived consumer, which a work queue forbids.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt;
use serde_json::{Value, json};

use super::consumers::ConsumerApi;
use super::names::AckSubject;
use super::responses::{ConsumerInfo, MessageResponse, StoredMessage, unix_nanos};
use super::stream::StreamInfo;
use crate::connect::{
    JetStreamError, PullInbox, Pulled, ServerVersion, StreamClient, StreamDelivery, read_stored_headers,
};
use crate::consumer::error::ConsumerError;
use crate::consumer::handler::StreamMessage;
use crate::consumer::options::StartPosition;
use crate::types::escape_bytes;

const MESSAGE_NOT_FOUND: u64 = 10037;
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

impl<'a> MessageLookup<'a> {
    fn consumers(&self) -> ConsumerApi<'a> {
        ConsumerApi { client: self.client, stream: &self.stream.name }
    }

    /// Returns the consumer's name and state. The server deletes it after five idle seconds.
    async fn create_consumer(&self, mut config: Value) -> Result<(String, ConsumerInfo), JetStreamError> {
        let name = format!("{LOOKUP_PREFIX}{:x}", self.client.random_number());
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
        if self.stream.may_have_unclaimed_messages() {
            return self.search_time(time, limit).await;
        }

        let text = humantime::format_rfc3339_nanos(time.max(UNIX_EPOCH)).to_string();
        let (name, info) =
            self.create_consumer(json!({ "deliver_policy": "by_start_time", "opt_start_time": text })).await?;
        let _ = self.consumers().delete(&name).await;

        if self.stream.state.num_deleted > 0 && !info.config.metadata.is_hosted_on(EXACT_TIME_SEARCH_SINCE) {
            return self.search_time(time, limit).await;
        }

        Ok(info.delivered.stream_seq.min(limit))
    }

    /// A binary search that tries `limit` first, because that is the usual result.
    async fn search_time(&self, time: SystemTime, limit: u64) -> Result<u64, JetStreamError> {
        let is_earlier = |message: &StreamMessage| UNIX_EPOCH + Duration::from_nanos(message.timestamp_nanos) < time;
        let mut low = self.stream.removed_through();
        let mut high = limit;
        let mut middle = limit;

        if unix_nanos(time) <= self.stream.state.first_ts.nanos() {
            return Ok(low.min(limit));
        }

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
        let last = self.stream.state.last_seq;

        match position {
            StartPosition::Oldest => Ok(removed),
            StartPosition::New => Ok(last),
            StartPosition::Sequence(sequence) if sequence > removed && sequence - 1 <= last => Ok(sequence - 1),
            StartPosition::Sequence(sequence) => Err(ConsumerError::unsuitable(
                format!("stream {} has no sequence {sequence}", self.stream.name),
                format!("expected {} to {}", removed + 1, last + 1),
            )),
            StartPosition::Time(_) if self.stream.is_work_queue() => Err(ConsumerError::unsuitable(
                format!("stream {} is a work queue, which cannot be searched by time", self.stream.name),
                "give a sequence",
            )),
            StartPosition::Time(time) if self.stream.ts.time().is_some_and(|now| time > now) => {
                Err(ConsumerError::unsuitable("the time is in the future", "give an earlier one, or new"))
            }
            StartPosition::Time(time) => Ok(self.sequence_before_time(time, last).await?.max(removed)),
        }
    }

    /// The first message from `sequence` on. It may lack its body.
    pub(in crate::consumer) async fn next_head(&self, sequence: u64) -> Result<Option<StreamMessage>, JetStreamError> {
        if self.stream.may_have_unclaimed_messages() {
            return self.get(json!({ "seq": sequence.max(1), "next_by_subj": ">" })).await;
        }

        self.next(sequence, json!({ "headers_only": true })).await
    }

    /// The first message from `sequence` on that a consumer with `config` delivers.
    async fn next(&self, sequence: u64, config: Value) -> Result<Option<StreamMessage>, JetStreamError> {
        let mut reader = self.open_reader(sequence, config).await?;
        let message = reader.next().await;
        reader.close().await;

        message
    }

    /// Reads the messages from `sequence` on that a consumer with `config` delivers.
    pub(in crate::consumer) async fn open_reader(
        &self,
        sequence: u64,
        mut config: Value,
    ) -> Result<MessageReader<'a>, JetStreamError> {
        config["deliver_policy"] = "by_start_sequence".into();
        config["opt_start_seq"] = sequence.max(1).into();

        let inbox = self.client.open_inbox(2).await?;
        let (name, _) = self.create_consumer(config).await?;

        Ok(MessageReader { consumers: self.consumers(), name, inbox })
    }

    /// The size up to which a message fits in the response to `STREAM.MSG.GET`.
    pub(in crate::consumer) fn get_max_bytes(client: &StreamClient) -> usize {
        client.max_payload() / 2
    }

    /// Sends `STREAM.MSG.GET`.
    pub(in crate::consumer) async fn get(&self, request: Value) -> Result<Option<StreamMessage>, JetStreamError> {
        let endpoint = format!("STREAM.MSG.GET.{}", self.stream.name);
        let stored = match self.client.query::<MessageResponse>(&endpoint, request).await {
            Err(error) if error.code == Some(MESSAGE_NOT_FOUND) => return Ok(None),
            found => found?.message.and_then(decode_stored),
        };

        stored.map(Some).ok_or_else(|| format!("cannot parse a message of stream {}", self.stream.name).into())
    }

    /// The message with this sequence, exactly as a consumer delivers it. `None` if the stream has removed it.
    pub(in crate::consumer) async fn fetch(
        &self,
        sequence: u64,
        is_oversized: bool,
    ) -> Result<Option<StreamMessage>, JetStreamError> {
        if sequence <= self.stream.removed_through() {
            return Ok(None);
        }

        if !is_oversized {
            let found = self.get(json!({ "seq": sequence })).await?;

            // In its JSON, the server replaces invalid UTF-8, which would give the message another key.
            if found.as_ref().is_none_or(|message| !message.subject.contains(char::REPLACEMENT_CHARACTER)) {
                return Ok(found);
            }
        }

        Ok(self.next(sequence, json!({})).await?.filter(|message| message.sequence == sequence))
    }

    /// Whether the stream still has the message with this sequence and size.
    pub(in crate::consumer) async fn holds(&self, sequence: u64, bytes: usize) -> Result<bool, JetStreamError> {
        let name = &self.stream.name;
        let deleted = self.stream.state.num_deleted;
        let safe_bytes = Self::get_max_bytes(self.client);

        if self.stream.is_leaderless() {
            Err(format!("stream {name} has no leader").into())
        } else if sequence <= self.stream.removed_through() {
            Ok(false)
        } else if deleted == 0 {
            Ok(true)
        } else if bytes <= safe_bytes {
            Ok(self.get(json!({ "seq": sequence })).await?.is_some())
        } else if deleted <= safe_bytes as u64 / LISTED_SEQUENCE_BYTES {
            let info = StreamInfo::query(self.client, name, json!({ "deleted_details": true })).await?;
            Ok(!info.state.deleted.unwrap_or_default().contains(&sequence))
        } else {
            Ok(self.next_head(sequence).await?.is_some_and(|next| next.sequence == sequence))
        }
    }
}

/// Reads messages one at a time, without acknowledging them.
pub(in crate::consumer) struct MessageReader<'a> {
    consumers: ConsumerApi<'a>,
    name: String,
    inbox: PullInbox,
}

impl MessageReader<'_> {
    /// `None` at the end of the stream.
    pub(in crate::consumer) async fn next(&mut self) -> Result<Option<StreamMessage>, JetStreamError> {
        let address = format!("{}.{}", self.consumers.stream, self.name);
        let reply = format!("{}.1", self.inbox.prefix);
        self.consumers.client.pull(&address, reply, json!({ "batch": 1, "no_wait": true })).await;

        match tokio::time::timeout(DELIVERY_TIMEOUT, self.inbox.responses.next()).await {
            Ok(Some(Pulled::Delivery(delivery))) => Ok(message_of(delivery)),
            Ok(Some(Pulled::Status { status, .. })) if status.starts_with("404") => Ok(None),
            _ => Err(format!("a pull request to {address} has failed; check this user's permissions").into()),
        }
    }

    pub(in crate::consumer) async fn close(self) {
        let _ = self.consumers.delete(&self.name).await;
    }
}

fn decode_stored(stored: StoredMessage) -> Option<StreamMessage> {
    let bytes_of = |text: Option<String>| BASE64.decode(text.unwrap_or_default()).ok();

    Some(StreamMessage {
        subject: escape_bytes(stored.subject.as_bytes()).into_owned(),
        sequence: stored.seq,
        timestamp_nanos: unix_nanos(stored.time.time()?),
        headers: read_stored_headers(&bytes_of(stored.hdrs)?),
        payload: bytes_of(stored.data)?.into(),
        ..StreamMessage::default()
    })
}

fn message_of(delivery: StreamDelivery) -> Option<StreamMessage> {
    let StreamDelivery { subject, ack_subject, headers, payload, .. } = delivery;
    let AckSubject { stream_sequence: sequence, timestamp_nanos, .. } = AckSubject::parse(&ack_subject)?;

    Some(StreamMessage { subject, sequence, timestamp_nanos, headers, payload, ..StreamMessage::default() })
}
