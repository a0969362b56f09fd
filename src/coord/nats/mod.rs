//! The coordination store on JetStream KV. All JetStream quirks are confined to this module.
//!
//! `cas` publishes to the key's subject with the expected revision in a header. It awaits the acknowledgement in the
//! connection's own inbox, so that a timeout leaks nothing.
//!
//! - `bucket` finds or creates the bucket, and `consumer_limit` lets it have enough consumers.
//! - `feed` runs the ordered consumers of one scope, and `listing` collects their initial state.
//! - `watch` keeps a watch alive across feeds, reconnects and server restarts, with backoff from `backoff`.
//! - `tail` spares a large ring's new feeds most of their listing.
//! - `leader` decides whether a stream's info is authoritative.
//! - `warnings` warns of a full bucket or a server version that loses data.
//! - `capturing_streams` finds other streams that capture the ring's requests.
//! - `journal` is the separate stream of ring events.
#![allow(clippy::disallowed_methods)] // These timers never decide ownership, and the fake has none.

mod backoff;
pub(super) mod bucket;
mod capturing_streams;
mod consumer_limit;
mod feed;
pub(crate) mod journal;
mod leader;
mod listing;
mod tail;
mod warnings;
pub(super) mod watch;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE;
use async_nats::jetstream::context::Context;
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use async_nats::jetstream::{ErrorCode, kv};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use time::OffsetDateTime;
use tokio::time::Instant;

use crate::connect::{Connection, ExpectedResponder, InboxError, Probe, key_loss_warning};
use crate::coord::records::Key;
use crate::coord::store::{
    AnsweringStream, CasError, Entry, Position, Revision, Store, StoreError, StoreIdentity, WatchItem, WatchScope,
    WatchStream,
};
use crate::types::RingName;

pub(crate) use bucket::bucket_name;
pub(crate) use capturing_streams::overlap;
pub(crate) use watch::WatchTuning;

/// Finds a stream that captures any of `subjects`, which must share their first token. Usable before the store is
/// opened.
pub(crate) async fn find_capturing_stream(
    connection: &Connection,
    subjects: &[String],
) -> Result<Option<AnsweringStream>, StoreError> {
    let jetstream = jetstream_context(connection);
    capturing_streams::find_capturing(connection, &jetstream, subjects).await
}

/// A probe that only the leader of the ring's bucket answers.
pub(crate) fn bucket_probe(connection: &Connection, ring: &RingName) -> Probe {
    leader_probe(connection, &format!("KV_{}", bucket_name(ring)))
}

fn leader_probe(connection: &Connection, stream: &str) -> Probe {
    connection.jetstream_probe(&format!("STREAM.INFO.{stream}"), leader::is_from_working_leader)
}

/// A write that the leader of the ring's bucket always rejects. Unlike a request to the JetStream API, it travels on the
/// same route between servers as the ring's writes and watches.
pub(crate) fn bucket_write_probe(connection: &Connection, ring: &RingName) -> Probe {
    let subject = write_subject(connection, format!("$KV.{}.probe", bucket_name(ring)));
    let headers = vec![("Nats-Expected-Stream".to_owned(), "none".to_owned())];

    Probe { headers, ..Probe::new(subject) }
}

fn write_subject(connection: &Connection, key_subject: String) -> String {
    match connection.configured_domain() {
        Some(domain) => format!("$JS.{domain}.API.{key_subject}"),
        None => key_subject,
    }
}

/// Timeout for one JetStream API request.
const API_TIMEOUT: Duration = Duration::from_secs(2);

fn jetstream_context(connection: &Connection) -> Context {
    connection.jetstream(API_TIMEOUT)
}

/// A ring's JetStream KV bucket.
#[derive(Clone)]
pub struct NatsStore {
    connection: Connection,
    jetstream: Context,
    bucket: kv::Store,
    /// The requested number of stream replicas, for recreating the bucket.
    replicas: Option<usize>,
    /// Set by `open`, which nodes use. A node drops its data if the store's identity changes, so its identity comes
    /// from the `write_stamp` of `meta`. A client only reloads the ring, so the stream's less reliable creation time
    /// is enough.
    for_node: bool,
    tuning: WatchTuning,
    warnings: warnings::BucketWarnings,
    /// Whether the ring has many members. Shared by this store's watches.
    is_large_ring: Arc<AtomicBool>,
    /// See `FeedSource::may_lift_limit`.
    may_lift_limit: Arc<AtomicBool>,
}

impl NatsStore {
    /// Opens the ring's bucket, creating it if needed with a history of 1, file storage and `replicas` replicas
    /// (default: 3 on a JetStream cluster, otherwise 1). An existing bucket is not modified, except that the first
    /// watch lifts the server's default limit on its consumers.
    ///
    /// # Errors
    /// [`StoreError`] if the bucket cannot be created or has unsafe settings. The message suggests a remedy.
    pub async fn open(connection: &Connection, ring: &RingName, replicas: Option<usize>) -> Result<Self, StoreError> {
        let jetstream = jetstream_context(connection);
        let name = bucket_name(ring);
        let open = || bucket::open(connection, &jetstream, &name, replicas);
        let bucket = connection.on_server_that_answers(&bucket_probe(connection, ring), open).await?;

        let connection = connection.clone();
        let tuning = WatchTuning::default();
        let warnings = warnings::BucketWarnings::default();

        Ok(Self {
            connection,
            jetstream,
            bucket,
            replicas,
            for_node: true,
            tuning,
            warnings,
            is_large_ring: Arc::default(),
            may_lift_limit: Arc::new(AtomicBool::new(true)),
        })
    }

    /// Opens the ring's bucket if it exists. Never creates it.
    ///
    /// # Errors
    /// [`StoreError`] if JetStream does not respond.
    pub async fn find(connection: &Connection, ring: &RingName) -> Result<Option<Self>, StoreError> {
        let jetstream = jetstream_context(connection);
        let name = bucket_name(ring);
        let find = || bucket::find_existing(connection, &jetstream, &name);
        let bucket = connection.on_server_that_answers(&bucket_probe(connection, ring), find).await?;

        let store = |bucket| Self {
            connection: connection.clone(),
            jetstream,
            bucket,
            replicas: None,
            for_node: false,
            tuning: WatchTuning::default(),
            warnings: warnings::BucketWarnings::default(),
            is_large_ring: Arc::default(),
            may_lift_limit: Arc::default(),
        };

        Ok(bucket.map(store))
    }

    /// Sets the timing of this store's watches.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn with_watch_tuning(mut self, tuning: WatchTuning) -> Self {
        self.tuning = tuning;
        self
    }

    fn source(&self, scope: WatchScope, filters: Vec<String>) -> feed::FeedSource {
        feed::FeedSource {
            connection: self.connection.clone(),
            jetstream: self.jetstream.clone(),
            stream: self.bucket.stream_name.clone(),
            prefix: self.bucket.prefix.clone(),
            scope,
            filters,
            idle_heartbeat: self.tuning.idle_heartbeat,
            warnings: self.warnings.clone(),
            is_large_ring: Arc::clone(&self.is_large_ring),
            may_lift_limit: Arc::clone(&self.may_lift_limit),
            creation_attempts_max: if !self.for_node && self.connection.is_clustered() { usize::MAX } else { 1 },
            tail: None,
        }
    }

    /// A node retries by itself. A command would end with the error of a server that has lost the bucket's leader.
    async fn start_watch(&self, source: feed::FeedSource, position: Position) -> Result<WatchStream, StoreError> {
        let start = || Box::pin(watch::start(source.clone(), self.tuning, position.clone()));
        let started = start().await;

        let probe = leader_probe(&self.connection, &self.bucket.stream_name);
        let has_moved = started.is_err() && !self.for_node && self.connection.move_if_unanswered(&probe).await;

        if has_moved { start().await } else { started }
    }

    fn subject(&self, key: &str) -> String {
        format!("{}{key}", self.bucket.prefix)
    }

    /// The subject on which `key` is written. A bucket's own subjects do not cross a leaf connection.
    fn write_subject(&self, key: &str) -> String {
        write_subject(&self.connection, self.subject(key))
    }

    async fn publish(
        &self,
        key: &str,
        expected: Revision,
        value: Bytes,
        timeout: Duration,
    ) -> Result<Revision, CasError> {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, expected.0.to_string());

        let inbox = self.connection.inbox();
        let subject = self.write_subject(key).into();
        let result = inbox.request(ExpectedResponder::Server, subject, Some(headers), value, timeout).await;

        match result.inspect_err(|_| self.connection.record_bucket_failure()) {
            Ok(message) => {
                let response = decode_ack(&message.payload)?;
                if let Response::Err { error } = &response {
                    self.warnings.on_rejected_write(&self.bucket.stream_name, error.error_code());
                }

                if is_authoritative(&response) {
                    self.connection.inbox().record_response();
                }

                cas_outcome(response)
            }
            Err(InboxError::Disconnected) => Err(CasError::NotSent("not connected to NATS".to_owned())),
            Err(InboxError::NotSent(reason)) => Err(CasError::NotSent(reason)),
            Err(InboxError::Timeout) => Err(CasError::Unknown(format!("no acknowledgement within {timeout:?}"))),
            // Probably not stored, but this is only one server's view at one moment.
            Err(InboxError::NoResponders) => Err(CasError::Unknown("JetStream is not responding".to_owned())),
        }
    }

    /// Returns the revision of the key's delete marker, if that is its last message on the stream leader.
    async fn delete_marker(&self, key: &str) -> Option<Revision> {
        let last = self.get_latest(key).await.ok()??;
        last.value.is_none().then_some(last.revision)
    }

    /// Revision and timestamp of the key's last write. The pair identifies a write uniquely. The stream's
    /// creation time is unreliable: several server versions lose it if the stream is edited between two restarts.
    async fn write_stamp(&self, key: &str) -> Result<Option<(u64, OffsetDateTime)>, StoreError> {
        match self.bucket.stream.get_last_raw_message_by_subject(&self.subject(key)).await {
            Ok(last) => return Ok(Some((last.sequence, last.time))),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => return Ok(None),
            Err(error) => tracing::debug!(%error, key, "cannot read a key from the bucket's leader"),
        }

        // The user may lack permission to query the leader, so read from any replica. A replica may lag, but `meta` is
        // written only when the ring is created or recovers from metadata loss.
        let entry = self.bucket.entry(key).await.map_err(|error| StoreError(format!("key '{key}': {error}")))?;
        Ok(entry.map(|entry| (entry.revision, entry.created)))
    }

    fn check_size(&self, key: &str, value: &Bytes) -> Result<(), CasError> {
        let limit = self.connection.max_payload();

        // The header block, one name and one number, takes about 60 bytes.
        const HEADER_BYTES_MAX: usize = 128;

        if value.len() + HEADER_BYTES_MAX <= limit {
            return Ok(());
        }

        let size = value.len();
        Err(CasError::Refused(format!(
            "the value of key '{key}' has {size} bytes, which exceeds the server's limit of {limit}"
        )))
    }
}

fn decode_ack(payload: &[u8]) -> Result<Response<PublishAck>, CasError> {
    serde_json::from_slice(payload)
        .map_err(|error| CasError::Unknown(format!("cannot decode the acknowledgement: {error}")))
}

/// Whether the response reflects the cluster's agreed state. It does not if the server has no leader, or if another
/// write of the key is still being committed, which an isolated leader reports for every write after the first.
fn is_authoritative(response: &Response<PublishAck>) -> bool {
    match response {
        Response::Ok(_) => true,
        Response::Err { error } => {
            error.code() < 500 && error.error_code() != ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT
        }
    }
}

/// Maps a publish response to the outcome of the write.
fn cas_outcome(response: Response<PublishAck>) -> Result<Revision, CasError> {
    let error = match response {
        Response::Ok(ack) => return Ok(Revision(ack.sequence)),
        Response::Err { error } => error,
    };

    match error.error_code() {
        // A replicated stream returns the second code while another write of the same key is being committed.
        ErrorCode::STREAM_WRONG_LAST_SEQUENCE | ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT => {
            Err(CasError::Conflict)
        }
        // The server's queue is full, and it discarded the write.
        _ if error.code() == 429 => Err(CasError::NotSent(error.to_string())),
        _ if (400..500).contains(&error.code()) => Err(CasError::Refused(error.to_string())),
        _ => Err(CasError::Unknown(error.to_string())),
    }
}

#[async_trait]
impl Store for NatsStore {
    async fn cas(&self, key: &str, expected: Revision, value: Bytes, timeout: Duration) -> Result<Revision, CasError> {
        self.check_size(key, &value)?;
        let deadline = Instant::now() + timeout;
        let outcome = self.publish(key, expected, value.clone(), timeout).await;

        if expected != Revision::NONE || outcome != Err(CasError::Conflict) {
            return outcome;
        }

        // Creating a key over a delete marker requires the marker's revision.
        let marker = tokio::time::timeout_at(deadline, self.delete_marker(key)).await;
        match marker {
            Ok(Some(marker)) => {
                self.publish(key, marker, value, deadline.saturating_duration_since(Instant::now())).await
            }
            Ok(None) | Err(_) => Err(CasError::Conflict),
        }
    }

    async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        if !self.connection.is_connected() {
            return Err(StoreError("not connected to NATS".to_owned()));
        }

        let found = self.bucket.entry(key).await.map_err(|error| StoreError(format!("key '{key}': {error}")))?;
        Ok(found.map(|entry| Entry {
            key: entry.key,
            value: (entry.operation == kv::Operation::Put).then_some(entry.value),
            revision: Revision(entry.revision),
        }))
    }

    async fn get_latest(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        if !self.connection.is_connected() {
            return Err(StoreError("not connected to NATS".to_owned()));
        }

        match self.bucket.stream.get_last_raw_message_by_subject(&self.subject(key)).await {
            Ok(last) => {
                let value = (!feed::is_delete_marker(&last.headers)).then_some(last.payload);
                Ok(Some(Entry { key: key.to_owned(), value, revision: Revision(last.sequence) }))
            }
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(None),
            Err(error) => Err(StoreError(format!("key '{key}': {error}"))),
        }
    }

    async fn watch_from(&self, scope: WatchScope, position: Position) -> Result<WatchStream, StoreError> {
        let filters = feed::filters(&scope);
        self.start_watch(self.source(scope, filters), position).await
    }

    async fn meta(&self) -> Result<Option<Entry>, StoreError> {
        // Filter on `meta` alone, or every node start would list all claims of a large ring.
        let source = self.source(WatchScope::Routes, vec![Key::Meta.text()]);
        let mut items = self.start_watch(source, Position::default()).await?;
        match items.next().await {
            Some(WatchItem::Snapshot(entries)) => Ok(entries.into_iter().next()),
            other => Err(StoreError(format!("the watch began with an unexpected item: {other:?}"))),
        }
    }

    async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        if !self.connection.is_connected() {
            return Err(StoreError("not connected to NATS".to_owned()));
        }

        // Purge only up to that revision, to spare later writes. The bucket denies deleting single messages.
        let purge = self.bucket.stream.purge().filter(self.subject(key)).sequence(revision.0 + 1);
        purge.await.map(drop).map_err(|error| StoreError(format!("key '{key}' was not removed: {error}")))
    }

    async fn identity(&self) -> Result<StoreIdentity, StoreError> {
        if !self.connection.is_connected() {
            return Err(StoreError("not connected to NATS".to_owned()));
        }

        let stream = self.jetstream.get_stream(&self.bucket.stream_name).await;
        let stream = stream.map_err(|error| StoreError(format!("bucket '{}': {error}", self.bucket.name)))?;
        let info = stream.cached_info();

        if let Some(reason) = leader::unreliable_reason(info.cluster.as_ref()) {
            return Err(StoreError(format!("bucket '{}': {reason}", self.bucket.name)));
        }

        let meta = if self.for_node { self.write_stamp(&Key::Meta.text()).await? } else { None };
        Ok(StoreIdentity(match meta {
            Some((revision, at)) => format!("meta {revision} of {at}"),
            None => format!("created {}", info.created),
        }))
    }

    #[allow(clippy::disallowed_methods)] // The date only seeds a counter, and is never compared.
    fn unix_time(&self) -> Option<Duration> {
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()
    }

    async fn server_time(&self) -> Option<Duration> {
        let subject = format!("STREAM.INFO.{}", self.bucket.stream_name);
        let info: serde_json::Value = self.jetstream.request(subject, &serde_json::json!({})).await.ok()?;
        let time = humantime::parse_rfc3339(info["ts"].as_str()?).ok()?;

        time.duration_since(std::time::UNIX_EPOCH).ok()
    }

    async fn written_at(&self, key: &str) -> Result<Option<Duration>, StoreError> {
        let stamp = self.write_stamp(key).await?;

        Ok(stamp.and_then(|(_, time)| (time - OffsetDateTime::UNIX_EPOCH).try_into().ok()))
    }

    fn unfit_for_new_ring(&self) -> Option<String> {
        key_loss_warning(&self.connection.server_version())
    }

    async fn answering_stream(&self, subjects: &[String]) -> Result<Option<AnsweringStream>, StoreError> {
        capturing_streams::find_capturing(&self.connection, &self.jetstream, subjects).await
    }

    async fn ensure(&self) -> Result<(), StoreError> {
        bucket::open(&self.connection, &self.jetstream, &self.bucket.name, self.replicas).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: u16, err_code: u16) -> Response<PublishAck> {
        let json = serde_json::json!({"stream": "KV_x", "seq": 0,
            "error": {"code": code, "err_code": err_code, "description": "said by the server"}});
        decode_ack(json.to_string().as_bytes()).unwrap()
    }

    fn outcome(code: u16, err_code: u16) -> Result<Revision, CasError> {
        cas_outcome(error(code, err_code))
    }

    #[test]
    fn a_response_without_consensus_is_not_authoritative() {
        assert!(!is_authoritative(&error(503, 10008)), "no leader");
        assert!(!is_authoritative(&error(400, 10164)), "another write is being committed");
        assert!(is_authoritative(&error(400, 10071)), "the revision did not match");
        assert!(is_authoritative(&decode_ack(br#"{"stream":"KV_x","seq":7}"#).unwrap()));
    }

    #[test]
    fn both_error_codes_of_a_wrong_revision_are_conflicts() {
        assert_eq!(outcome(400, 10071), Err(CasError::Conflict));
        assert_eq!(outcome(400, 10164), Err(CasError::Conflict));
    }

    #[test]
    fn error_codes_map_to_unknown_refused_or_not_sent() {
        assert!(matches!(outcome(503, 10008), Err(CasError::Unknown(_))));
        assert!(matches!(outcome(500, 10000), Err(CasError::Unknown(_))));
        assert!(matches!(outcome(400, 10054), Err(CasError::Refused(_))));
        assert!(matches!(outcome(429, 10167), Err(CasError::NotSent(_))), "it may be tried again");
        assert!(matches!(decode_ack(b"{}"), Err(CasError::Unknown(_))));
    }

    #[test]
    fn an_acknowledgement_carries_the_revision() {
        assert_eq!(decode_ack(br#"{"stream":"KV_x","seq":7}"#).and_then(cas_outcome), Ok(Revision(7)));
    }
}
