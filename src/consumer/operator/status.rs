//! Reads a ring's progress from its bucket, which works whether or not the ring is running.

use serde::Serialize;

use crate::connect::{Connection, StreamClient, despite_elections};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::notes::{BlockedNote, NOTES_KEY, StreamNotes};
use crate::consumer::prepared::identity::{IDENTITY_KEY, StreamIdentity};
use crate::consumer::relay::bucket::ProgressBucket;
use crate::consumer::relay::durable::is_filtered_by_server;
use crate::consumer::relay::record::RelayRecord;
use crate::consumer::scheduler::BlockedMessage;
use crate::coord::StoreError;
use crate::service::BoxError;
use crate::types::{PartitionId, RingName};

/// A ring that reads by partition keeps its progress elsewhere, and has only the stream and the two lists.
#[derive(Default, Serialize)]
pub(crate) struct StreamStatus {
    pub(crate) stream: String,
    pub(crate) message_key: Option<String>,
    pub(crate) filters: Vec<String>,
    pub(crate) paused: bool,
    /// Whether the stream was recreated or rolled back since the ring reached its position.
    pub(crate) replaced: bool,
    /// All messages before this sequence are finished.
    pub(crate) position: Option<u64>,
    pub(crate) read_through: Option<u64>,
    /// The stream's.
    pub(crate) last_sequence: Option<u64>,
    /// `None` if it is unknown.
    pub(crate) lag: Option<u64>,
    /// Otherwise the lag may include messages that are removed or not selected.
    pub(crate) lag_is_exact: bool,
    /// The oldest ones.
    pub(crate) blocked: Vec<BlockedKey>,
    pub(crate) missed: Vec<String>,
}

#[derive(Serialize)]
pub(crate) struct BlockedKey {
    pub(crate) sequence: u64,
    pub(crate) partition: PartitionId,
    pub(crate) key: String,
    pub(crate) error: String,
}

impl StreamStatus {
    /// `None` if the ring has not consumed a stream.
    pub(crate) async fn read(nats: &Connection, ring: &RingName) -> Result<Option<Self>, ConsumerError> {
        let status = despite_elections(nats, || Self::read_from(nats, ring), |error| error.is::<StoreError>()).await;

        status.map_err(|error| ConsumerError::JetStream(error.to_string()))
    }

    async fn read_from(nats: &Connection, ring: &RingName) -> Result<Option<Self>, BoxError> {
        let bucket = ProgressBucket::for_operator(nats, ring);
        let mut notes: StreamNotes = bucket.read(NOTES_KEY).await?.unwrap_or_default();

        let Some(record) = bucket.read_record().await? else {
            let identity: Option<StreamIdentity> = bucket.read(IDENTITY_KEY).await?;
            return Ok(identity.map(|identity| Self::of_notes(identity.stream, notes)));
        };

        let stream = StreamInfo::find(&StreamClient::new(nats), &record.selection.stream).await.ok().flatten();
        let stream = stream.filter(|stream| !stream.is_leaderless());
        let replaced = stream.as_ref().is_some_and(|stream| is_replaced(&record, stream));
        let lag = if replaced { None } else { stream.as_ref().map(|stream| lag_of(&record, stream)) };
        notes.blocked.retain(|note| !replaced && is_waiting(&note.message, &record, stream.as_ref()));

        Ok(Some(Self {
            replaced,
            position: Some(record.position()),
            message_key: Some(record.selection.key),
            filters: record.selection.filters,
            paused: record.is_paused,
            read_through: Some(record.through),
            last_sequence: stream.map(|stream| stream.state.last_seq),
            lag: lag.map(|(lag, _)| lag),
            lag_is_exact: lag.is_some_and(|(_, is_exact)| is_exact),
            ..Self::of_notes(record.selection.stream, notes)
        }))
    }

    fn of_notes(stream: String, notes: StreamNotes) -> Self {
        let blocked = notes.blocked.into_iter().map(|BlockedNote { partition, message }| BlockedKey {
            sequence: message.sequence,
            partition,
            key: message.key,
            error: message.error,
        });

        Self { stream, blocked: blocked.collect(), missed: notes.missed, ..Self::default() }
    }
}

/// A note can outlast its message while the ring is paused or stopped.
fn is_waiting(message: &BlockedMessage, record: &RelayRecord, stream: Option<&StreamInfo>) -> bool {
    let BlockedMessage { sequence, timestamp_nanos, .. } = *message;
    let is_stored = |stream: &StreamInfo| sequence > stream.removed_through();

    record.unfinished.contains(sequence)
        && !record.is_replaced(sequence, timestamp_nanos)
        && stream.is_none_or(is_stored)
}

/// Whether the record's sequences refer to messages that the stream no longer has at those sequences.
fn is_replaced(record: &RelayRecord, stream: &StreamInfo) -> bool {
    let state = &stream.state;
    let is_reused = |sequence, nanos| sequence <= record.through && nanos > record.newest_nanos;

    // With gaps, the last timestamp may be that of a message that was removed unread.
    let has_reused = is_reused(state.first_seq, state.first_ts.nanos())
        || (state.num_deleted == 0 && is_reused(state.last_seq, state.last_ts.nanos()));

    // Where the server filters, the relay passes messages without seeing their timestamps.
    let can_compare = state.messages > 0 && !is_filtered_by_server(&record.selection.filters, stream);

    state.last_seq < record.through || (can_compare && has_reused)
}

/// An upper bound, and whether it is exact.
fn lag_of(record: &RelayRecord, stream: &StreamInfo) -> (u64, bool) {
    let unread = stream.state.last_seq.saturating_sub(record.through.max(stream.removed_through()));
    let unfinished = record.unfinished.0.len() as u64 - record.unfinished.count_through(stream.removed_through());
    let is_exact = unread == 0 || (record.selection.filters.is_empty() && stream.state.num_deleted == 0);

    (unfinished + unread.min(stream.state.messages), is_exact)
}
