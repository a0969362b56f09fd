//! The ring's journal: a JetStream stream of what happened, which forgets what is oldest.
//!
//! In: entries as JSON, each with its type, which is the end of its subject. Out: the same, with the time at which the server had them.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::context::{
    Context, ContextBuilder, CreateStreamError, CreateStreamErrorKind, GetStreamErrorKind,
};
use async_nats::jetstream::stream::{Config, DiscardPolicy, StorageType};
use async_nats::jetstream::{ErrorCode, Message};
use bytes::Bytes;
use futures::StreamExt;

use super::super::StoreError;
use super::API_TIMEOUT;
use crate::connect::Connection;
use crate::types::RingName;

/// The stream takes no more, whatever is written: some hundred thousand entries.
const BYTES_MAX: i64 = 64 * 1024 * 1024;
/// So that samples and refusals, of which there are many, do not push out what is rare.
const OF_A_TYPE_MAX: i64 = 20_000;
/// Copies of it on a JetStream cluster.
const CLUSTER_REPLICAS: usize = 3;
/// Entries read at once.
const BATCH: usize = 500;
/// How long a reader may be silent before the server forgets it.
const READER_FORGOTTEN_AFTER: Duration = Duration::from_secs(10);
/// A login that may not remove its reader gets no answer.
const CLOSE_LIMIT: Duration = Duration::from_millis(250);

/// The stream, whether it is there or not.
#[derive(Clone)]
pub(crate) struct JournalStream {
    jetstream: Context,
    connection: Connection,
    ring: RingName,
    /// Copies of it that are asked for.
    replicas: usize,
}

/// An entry that was read.
#[derive(Debug, Clone)]
pub(crate) struct Recorded {
    pub(crate) at: SystemTime,
    pub(crate) sequence: u64,
    /// JSON.
    pub(crate) entry: Bytes,
}

/// Entries in their order.
pub(crate) struct StreamReader {
    jetstream: Context,
    consumer: PullConsumer,
    fetched: VecDeque<Recorded>,
    /// At the server.
    pending: u64,
}

/// Where reading begins.
#[derive(Debug, Clone, Copy)]
pub(crate) enum JournalStart {
    At(SystemTime),
    /// Behind this sequence.
    After(u64),
}

impl JournalStream {
    pub(crate) fn of(connection: &Connection, ring: &RingName) -> Self {
        let jetstream = ContextBuilder::new().timeout(API_TIMEOUT).build(connection.client().clone());
        let replicas = if connection.is_clustered() { CLUSTER_REPLICAS } else { 1 };
        Self { jetstream, connection: connection.clone(), ring: ring.clone(), replicas }
    }

    /// With as many copies as the ring's bucket, where that is said.
    pub(crate) fn with_replicas(self, replicas: Option<usize>) -> Self {
        Self { replicas: replicas.unwrap_or(self.replicas), ..self }
    }

    pub(crate) fn ring(&self) -> &RingName {
        &self.ring
    }

    fn name(&self) -> String {
        format!("journal-{}", self.ring)
    }

    fn subject(&self, kind: &str) -> String {
        format!("{}.journal.{kind}", self.ring)
    }

    /// Makes the stream, which keeps entries for this long; one that is there stays as it is.
    pub(crate) async fn ensure(&self, keep: Duration) -> Result<(), StoreError> {
        let made = match self.make(keep, self.replicas).await {
            // There may be fewer servers than copies, or none but this one, whatever it calls its cluster.
            Err(error) if self.replicas > 1 && lacks_servers(&error) => {
                tracing::warn!(
                    %error, stream = self.name(),
                    "creating the journal stream with one replica; add more with 'nats stream edit --replicas'"
                );
                self.make(keep, 1).await
            }
            made => made,
        };
        made.map_err(|error| StoreError(format!("stream '{}': {error}", self.name())))
    }

    async fn make(&self, keep: Duration, num_replicas: usize) -> Result<(), CreateStreamError> {
        let config = Config {
            name: self.name(),
            description: Some(format!("event journal of ring '{}'", self.ring)),
            subjects: vec![self.subject(">")],
            max_age: keep,
            max_bytes: BYTES_MAX,
            max_messages_per_subject: OF_A_TYPE_MAX,
            discard: DiscardPolicy::Old,
            storage: StorageType::File,
            num_replicas,
            ..Config::default()
        };
        self.jetstream.get_or_create_stream(config).await.map(drop)
    }

    /// Writes one entry; the same ID is written once.
    pub(crate) async fn append(&self, kind: &str, id: &str, entry: Bytes) -> Result<(), StoreError> {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, id);
        let failed = |error: &dyn std::fmt::Display| StoreError(format!("stream '{}': {error}", self.name()));
        // The client would send it once it is back, as if it had happened then.
        if !self.connection.is_connected() {
            return Err(failed(&"not connected to NATS"));
        }
        let sent = self.jetstream.publish_with_headers(self.subject(kind), headers, entry).await;
        sent.map_err(|error| failed(&error))?.await.map(drop).map_err(|error| failed(&error))
    }

    /// What was written from there on, of the types that this pattern covers; `None` where there is no journal.
    pub(crate) async fn read(&self, start: JournalStart, types: &str) -> Result<Option<StreamReader>, StoreError> {
        let failed = |error: String| StoreError(format!("stream '{}': {error}", self.name()));
        let stream = match self.jetstream.get_stream(self.name()).await {
            Ok(stream) => stream,
            Err(error) => match error.kind() {
                GetStreamErrorKind::JetStream(answer) if answer.error_code() == ErrorCode::STREAM_NOT_FOUND => {
                    return Ok(None);
                }
                _ => return Err(failed(error.to_string())),
            },
        };
        let deliver_policy = match start {
            JournalStart::At(since) => DeliverPolicy::ByStartTime { start_time: since.into() },
            JournalStart::After(sequence) => {
                DeliverPolicy::ByStartSequence { start_sequence: sequence.saturating_add(1) }
            }
        };
        let from = pull::Config {
            deliver_policy,
            ack_policy: AckPolicy::None,
            inactive_threshold: READER_FORGOTTEN_AFTER,
            filter_subject: self.subject(types),
            memory_storage: true,
            num_replicas: 1,
            ..pull::Config::default()
        };
        let consumer: PullConsumer = stream.create_consumer(from).await.map_err(|error| failed(error.to_string()))?;
        let pending = consumer.cached_info().num_pending;
        Ok(Some(StreamReader { jetstream: self.jetstream.clone(), consumer, fetched: VecDeque::new(), pending }))
    }
}

fn lacks_servers(error: &CreateStreamError) -> bool {
    let codes =
        [ErrorCode::CLUSTER_NO_PEERS, ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED, ErrorCode::INSUFFICIENT_RESOURCES];
    matches!(error.kind(), CreateStreamErrorKind::JetStream(answer) if codes.contains(&answer.error_code()))
}

impl StreamReader {
    /// `None` once all were read. The caller bounds the time: the client library may wait for ever.
    pub(crate) async fn next(&mut self) -> Result<Option<Recorded>, StoreError> {
        if self.fetched.is_empty() && self.pending > 0 {
            self.fetch().await.map_err(|error| StoreError(error.to_string()))?;
        }
        Ok(self.fetched.pop_front())
    }

    async fn fetch(&mut self) -> Result<(), async_nats::Error> {
        let mut messages = self.consumer.fetch().max_messages(BATCH).messages().await?;
        while let Some(message) = messages.next().await {
            let message: Message = message?;
            let info = message.info()?;
            self.pending = info.pending;
            let (at, sequence) = (info.published.into(), info.stream_sequence);
            self.fetched.push_back(Recorded { at, sequence, entry: message.payload.clone() });
        }
        Ok(())
    }

    pub(crate) fn has_more(&self) -> bool {
        !self.fetched.is_empty() || self.pending > 0
    }

    /// Accounts may have a limit on consumers. One that stays is forgotten soon.
    pub(crate) async fn close(self) {
        let info = self.consumer.cached_info();
        let _ = tokio::time::timeout(
            CLOSE_LIMIT,
            self.jetstream.delete_consumer_from_stream(&info.name, &info.stream_name),
        )
        .await;
    }
}
