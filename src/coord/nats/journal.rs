//! The JetStream stream that stores the ring's event journal, discarding the oldest entries first.
//!
//! Entries are JSON, and the entry type forms the end of the subject. Readers also get the server's timestamp.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::context::{Context, CreateStreamError, CreateStreamErrorKind, GetStreamErrorKind};
use async_nats::jetstream::stream::{Config, DiscardPolicy, StorageType};
use async_nats::jetstream::{ErrorCode, Message};
use bytes::Bytes;
use futures::StreamExt;

use super::bucket::CLUSTER_REPLICAS;
use super::jetstream_context;
use crate::connect::Connection;
use crate::coord::store::StoreError;
use crate::types::RingName;

/// Size limit of the stream: a few hundred thousand entries.
const BYTES_MAX: i64 = 64 * 1024 * 1024;
/// Limit per entry type, so that frequent types, such as periodic samples, do not push out rare events.
const ENTRIES_PER_TYPE_MAX: i64 = 20_000;
/// Entries read at once.
const FETCH_BATCH_ENTRIES: usize = 500;
/// The server deletes a reader's consumer after this much inactivity.
const READER_INACTIVE_THRESHOLD: Duration = Duration::from_secs(10);
/// Timeout for deleting a consumer. A user without that permission gets no response.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// A handle to the journal stream, which may not exist yet.
#[derive(Clone)]
pub(crate) struct JournalStream {
    jetstream: Context,
    connection: Connection,
    ring: RingName,
    /// Requested number of replicas.
    replicas: usize,
}

/// An entry that was read.
#[derive(Debug, Clone)]
pub(crate) struct StoredJournalEntry {
    pub(crate) published_at: SystemTime,
    pub(crate) sequence: u64,
    /// JSON.
    pub(crate) entry: Bytes,
}

/// Reads entries in order.
pub(crate) struct StreamReader {
    jetstream: Context,
    consumer: PullConsumer,
    fetched: VecDeque<StoredJournalEntry>,
    /// Number of entries still to be fetched from the server.
    pending: u64,
}

/// Where reading begins.
#[derive(Debug, Clone, Copy)]
pub(crate) enum JournalStart {
    At(SystemTime),
    /// After this sequence number.
    After(u64),
}

impl JournalStream {
    pub(crate) fn new(connection: &Connection, ring: &RingName) -> Self {
        let jetstream = jetstream_context(connection);
        let replicas = if connection.is_clustered() { CLUSTER_REPLICAS } else { 1 };
        Self { jetstream, connection: connection.clone(), ring: ring.clone(), replicas }
    }

    /// Overrides the number of replicas, to match the ring's bucket.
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

    fn error(&self, reason: impl std::fmt::Display) -> StoreError {
        StoreError(format!("stream '{}': {reason}", self.name()))
    }

    /// Fails while disconnected. The client would buffer a request until it reconnects, which delays the caller and
    /// gives an entry a misleading timestamp.
    fn check_connected(&self) -> Result<(), StoreError> {
        if self.connection.is_connected() { Ok(()) } else { Err(self.error("not connected to NATS")) }
    }

    /// Creates the stream with retention time `retention`. An existing stream is left unchanged.
    pub(crate) async fn ensure(&self, retention: Duration) -> Result<(), StoreError> {
        self.check_connected()?;
        let created = match self.create(retention, self.replicas).await {
            // There may be fewer servers than replicas, or only one even though it reports a cluster name.
            Err(error) if self.replicas > 1 && lacks_servers(&error) => {
                tracing::warn!(
                    %error, stream = self.name(),
                    "creating the journal stream with one replica; add more with 'nats stream edit --replicas'"
                );
                self.create(retention, 1).await
            }
            created => created,
        };
        created.map_err(|error| self.error(error))
    }

    async fn create(&self, retention: Duration, num_replicas: usize) -> Result<(), CreateStreamError> {
        let config = Config {
            name: self.name(),
            description: Some(format!("event journal of ring '{}'", self.ring)),
            subjects: vec![self.subject(">")],
            max_age: retention,
            max_bytes: BYTES_MAX,
            max_messages_per_subject: ENTRIES_PER_TYPE_MAX,
            discard: DiscardPolicy::Old,
            storage: StorageType::File,
            num_replicas,
            ..Config::default()
        };
        self.jetstream.get_or_create_stream(config).await.map(drop)
    }

    /// Appends one entry, deduplicated by `id`.
    pub(crate) async fn append(&self, kind: &str, id: &str, entry: Bytes) -> Result<(), StoreError> {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, id);
        self.check_connected()?;
        let sent = self.jetstream.publish_with_headers(self.subject(kind), headers, entry).await;
        sent.map_err(|error| self.error(error))?.await.map(drop).map_err(|error| self.error(error))
    }

    /// Opens a reader at `start` for the entry types that match the pattern `types`. Returns `None` if there is no
    /// journal.
    pub(crate) async fn read(&self, start: JournalStart, types: &str) -> Result<Option<StreamReader>, StoreError> {
        let stream = match self.jetstream.get_stream(self.name()).await {
            Ok(stream) => stream,
            Err(error) => match error.kind() {
                GetStreamErrorKind::JetStream(cause) if cause.error_code() == ErrorCode::STREAM_NOT_FOUND => {
                    return Ok(None);
                }
                _ => return Err(self.error(error)),
            },
        };
        let deliver_policy = match start {
            JournalStart::At(since) => DeliverPolicy::ByStartTime { start_time: since.into() },
            JournalStart::After(sequence) => {
                DeliverPolicy::ByStartSequence { start_sequence: sequence.saturating_add(1) }
            }
        };
        let config = pull::Config {
            deliver_policy,
            ack_policy: AckPolicy::None,
            inactive_threshold: READER_INACTIVE_THRESHOLD,
            filter_subject: self.subject(types),
            memory_storage: true,
            num_replicas: 1,
            ..pull::Config::default()
        };
        let consumer: PullConsumer = stream.create_consumer(config).await.map_err(|error| self.error(error))?;
        let pending = consumer.cached_info().num_pending;
        Ok(Some(StreamReader { jetstream: self.jetstream.clone(), consumer, fetched: VecDeque::new(), pending }))
    }
}

fn lacks_servers(error: &CreateStreamError) -> bool {
    let codes =
        [ErrorCode::CLUSTER_NO_PEERS, ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED, ErrorCode::INSUFFICIENT_RESOURCES];
    matches!(error.kind(), CreateStreamErrorKind::JetStream(cause) if codes.contains(&cause.error_code()))
}

impl StreamReader {
    /// Returns `None` after the last entry. The caller must apply a timeout, because the client library may wait
    /// forever.
    pub(crate) async fn next(&mut self) -> Result<Option<StoredJournalEntry>, StoreError> {
        if self.fetched.is_empty() && self.pending > 0 {
            self.fetch().await.map_err(|error| StoreError(error.to_string()))?;
        }
        Ok(self.fetched.pop_front())
    }

    async fn fetch(&mut self) -> Result<(), async_nats::Error> {
        let mut messages = self.consumer.fetch().max_messages(FETCH_BATCH_ENTRIES).messages().await?;
        while let Some(message) = messages.next().await {
            let message: Message = message?;
            let info = message.info()?;
            self.pending = info.pending;
            let (at, sequence) = (info.published.into(), info.stream_sequence);
            self.fetched.push_back(StoredJournalEntry { published_at: at, sequence, entry: message.payload.clone() });
        }
        Ok(())
    }

    pub(crate) fn has_more(&self) -> bool {
        !self.fetched.is_empty() || self.pending > 0
    }

    /// Deletes the consumer, since accounts may limit their number. If that fails, it expires shortly.
    pub(crate) async fn close(self) {
        let info = self.consumer.cached_info();
        let _ = tokio::time::timeout(
            CLOSE_TIMEOUT,
            self.jetstream.delete_consumer_from_stream(&info.name, &info.stream_name),
        )
        .await;
    }
}
