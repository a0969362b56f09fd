//! The ring's journal: a JetStream stream of what happened, which forgets what is oldest.
//!
//! In: entries as JSON, each with its type, which is the end of its subject. Out: the same, with the time at which the server had them.

use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::context::{Context, ContextBuilder, GetStreamErrorKind};
use async_nats::jetstream::stream::{Config, DiscardPolicy, StorageType};
use async_nats::jetstream::{ErrorCode, Message};
use bytes::Bytes;
use futures::StreamExt;
use time::OffsetDateTime;

use super::super::StoreError;
use super::API_TIMEOUT;
use crate::connect::Connection;
use crate::types::RingName;

/// The stream takes no more, whatever is written: some hundred thousand entries.
const BYTES_MAX: i64 = 64 * 1024 * 1024;
/// Copies of it on a JetStream cluster.
const CLUSTER_REPLICAS: usize = 3;
/// Entries read at once.
const BATCH: usize = 500;
/// How long a reader may be silent before the server forgets it.
const READER_FORGOTTEN_AFTER: Duration = Duration::from_secs(30);
/// How much longer than asked for an answer may take: the client library waits for ever.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// The stream, whether it is there or not.
#[derive(Clone)]
pub(crate) struct JournalStream {
    jetstream: Context,
    ring: RingName,
    /// Copies of it that are asked for.
    replicas: usize,
}

/// An entry that was read.
#[derive(Debug, Clone)]
pub(crate) struct Recorded {
    pub(crate) at: OffsetDateTime,
    /// JSON.
    pub(crate) entry: Bytes,
}

/// Entries in their order.
pub(crate) struct Reading {
    consumer: PullConsumer,
}

impl JournalStream {
    pub(crate) fn of(connection: &Connection, ring: &RingName) -> Self {
        let jetstream = ContextBuilder::new().timeout(API_TIMEOUT).build(connection.client().clone());
        let replicas = if connection.is_clustered() { CLUSTER_REPLICAS } else { 1 };
        Self { jetstream, ring: ring.clone(), replicas }
    }

    /// With as many copies as the ring's bucket, where that is said.
    pub(crate) fn with_replicas(self, replicas: Option<usize>) -> Self {
        Self { replicas: replicas.unwrap_or(self.replicas), ..self }
    }

    fn name(&self) -> String {
        format!("journal-{}", self.ring)
    }

    fn subject(&self, kind: &str) -> String {
        format!("{}.journal.{kind}", self.ring)
    }

    /// Makes the stream, which keeps entries for this long; one that is there stays as it is.
    pub(crate) async fn ensure(&self, keep: Duration) -> Result<(), StoreError> {
        let made = self.make(keep, self.replicas).await;
        // There may be fewer servers than copies, or none but this one, whatever it calls its cluster.
        if made.is_err() && self.replicas > 1 { self.make(keep, 1).await } else { made }
    }

    async fn make(&self, keep: Duration, num_replicas: usize) -> Result<(), StoreError> {
        let config = Config {
            name: self.name(),
            description: Some(format!("what happened to the ring '{}'", self.ring)),
            subjects: vec![self.subject(">")],
            max_age: keep,
            max_bytes: BYTES_MAX,
            discard: DiscardPolicy::Old,
            storage: StorageType::File,
            num_replicas,
            ..Config::default()
        };
        let made = self.jetstream.get_or_create_stream(config).await;
        made.map(drop).map_err(|error| StoreError(format!("the stream '{}': {error}", self.name())))
    }

    /// Writes one entry; the same ID is written once.
    pub(crate) async fn append(&self, kind: &str, id: &str, entry: Bytes) -> Result<(), StoreError> {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, id);
        let failed = |error: &dyn std::fmt::Display| StoreError(format!("the stream '{}': {error}", self.name()));
        let sent = self.jetstream.publish_with_headers(self.subject(kind), headers, entry).await;
        sent.map_err(|error| failed(&error))?.await.map(drop).map_err(|error| failed(&error))
    }

    /// What was written since then, of types that begin so; `None` where there is no journal.
    pub(crate) async fn read(&self, since: OffsetDateTime, kind: Option<&str>) -> Result<Option<Reading>, StoreError> {
        let failed = |error: String| StoreError(format!("the stream '{}': {error}", self.name()));
        let stream = match self.jetstream.get_stream(self.name()).await {
            Ok(stream) => stream,
            Err(error) => match error.kind() {
                GetStreamErrorKind::JetStream(answer) if answer.error_code() == ErrorCode::STREAM_NOT_FOUND => {
                    return Ok(None);
                }
                _ => return Err(failed(error.to_string())),
            },
        };
        let filter_subjects = match kind {
            // A type, or the first words of several.
            Some(kind) => vec![self.subject(kind), self.subject(&format!("{kind}.>"))],
            None => vec![self.subject(">")],
        };
        let from = pull::Config {
            deliver_policy: DeliverPolicy::ByStartTime { start_time: since },
            ack_policy: AckPolicy::None,
            inactive_threshold: READER_FORGOTTEN_AFTER,
            filter_subjects,
            ..pull::Config::default()
        };
        let consumer = stream.create_consumer(from).await.map_err(|error| failed(error.to_string()))?;
        Ok(Some(Reading { consumer }))
    }
}

impl Reading {
    /// The next entries there are, up to some hundred; none once all were read. With `wait`, those that come within that time.
    pub(crate) async fn next(&mut self, wait: Option<Duration>) -> Result<Vec<Recorded>, StoreError> {
        let failed = |error: String| StoreError(format!("the journal cannot be read on: {error}"));
        let messages = match wait {
            Some(wait) => self.consumer.batch().max_messages(1).expires(wait).messages().await,
            None => self.consumer.fetch().max_messages(BATCH).messages().await,
        };
        let mut messages = messages.map_err(|error| failed(error.to_string()))?;
        let (mut read, limit) = (Vec::new(), wait.unwrap_or_default() + ANSWER_LIMIT);
        loop {
            let next = tokio::time::timeout(limit, messages.next()).await;
            let Some(message) = next.map_err(|_| failed("JetStream does not answer".to_owned()))? else { break };
            let message: Message = message.map_err(|error| failed(error.to_string()))?;
            let at = message.info().map_err(|error| failed(error.to_string()))?.published;
            read.push(Recorded { at, entry: message.payload.clone() });
        }
        Ok(read)
    }
}
