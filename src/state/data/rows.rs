//! The format of replicated changes and snapshot chunks: one format byte, followed by postcard-encoded rows.
//!
//! A row replaces or deletes a value whole, whatever was stored. Applying all changes since a snapshot began therefore
//! gives the owner's exact data, even if the snapshot already contained some of them.
//!
//! Clocks are never compared between nodes, so times are relative to the moment at which the rows were encoded. The
//! order of variants and fields is part of the stored format, and a new variant is written only once every member can read it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ids::TimerIdentity;
use super::imported::{ImportStatus, SourcePosition};
use super::job::JobRow;
use super::sends::SendRow;
use super::turn_notes::{NotedTurn, TurnNote, TurnNoteRow};
use crate::consumer::{LaneId, StreamOrigin, StreamPosition};
use crate::service::ServiceError;
use crate::types::{BinaryError, RequestId, Time, Version, append_binary};

/// Format 1. The cache's formats start with other bytes.
const FORMAT: u8 = b'S';
const SPARE_CAPACITY_MAX_BYTES: usize = 4096;

/// The reply to a call, or its rejection. Boxed, because a partition holds many thousands.
pub(in crate::state) type Outcome = Result<Box<[u8]>, Box<ServiceError>>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) enum Row {
    /// In a snapshot: the version of the last change that it contains, of one epoch.
    Version(Version),
    /// A key's state as JSON. `None` deletes it.
    State {
        key: Arc<str>,
        state: Option<Arc<str>>,
    },
    /// A key's timer without a name. `None` cancels it.
    Timer {
        key: Arc<str>,
        timer: Option<TimerRow>,
    },
    Reply(ReplyRow),
    /// In a snapshot: the replies of this kind that are at least this old may be missing.
    RepliesDropped {
        is_generated: bool,
        age_ms: u64,
    },
    /// A message that waits to be published. `None` deletes it.
    Message {
        id: MessageId,
        message: Option<PendingMessage>,
    },
    /// Deletes all messages of a key. A row for each of them might not fit in one change.
    MessagesDiscarded {
        key: Arc<str>,
    },
    Mark(MarkRow),
    /// The progress in a consumed stream. It deletes the marks that it covers.
    Position(StreamPosition),
    /// The progress of one partition of the ring from which the state was imported.
    ImportedPosition(SourcePosition),
    ImportStatus(ImportStatus),
    /// `None` cancels it.
    NamedTimer {
        key: Arc<str>,
        name: Arc<str>,
        timer: Option<TimerRow>,
    },
    Send(SendRow),
    Job(JobRow),
    /// `None` deletes it. It is encoded as the cancellation of a timer of the empty key, which release 0.8 ignores.
    ///
    /// The skipped variants must stay last, because serde would number a later one differently when it writes and when
    /// it reads.
    #[serde(skip)]
    TurnNote {
        turn: NotedTurn,
        note: Option<TurnNoteRow>,
    },
    /// The ring whose consumption this one continues. It is encoded as the state of the empty key, followed by that
    /// state's deletion.
    #[serde(skip)]
    Origin(StreamOrigin),
}

impl Row {
    pub(in crate::state) fn turn_note(turn: &NotedTurn, note: Option<TurnNote>, now: Time) -> Self {
        let note = note.map(|note| note.to_row(remaining_ms(note.held_until.since(now))));

        Self::TurnNote { turn: turn.clone(), note }
    }

    pub(in crate::state) fn timer(key: &Arc<str>, name: Option<Arc<str>>, timer: Option<TimerRow>) -> Self {
        match name {
            Some(name) => Self::NamedTimer { key: Arc::clone(key), name, timer },
            None => Self::Timer { key: Arc::clone(key), timer },
        }
    }
}

/// The last message of a key that has taken effect, or never will.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct MarkRow {
    pub(in crate::state) lane: LaneId,
    pub(in crate::state) sequence: u64,
    /// The latest timestamp of the key's messages so far.
    pub(in crate::state) newest_nanos: u64,
    /// The message had no effect, and its dead letter may not be stored yet.
    pub(in crate::state) is_dead_letter: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct TimerRow {
    pub(in crate::state) remaining_ms: u64,
    pub(in crate::state) identity: TimerIdentity,
}

/// The outcome of the call with a request ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct ReplyRow {
    pub(in crate::state) id: RequestId,
    /// A hash of the request, to detect an ID that is reused for another.
    pub(in crate::state) fingerprint: u64,
    pub(in crate::state) age_ms: u64,
    /// How much longer the reply is retained.
    pub(in crate::state) remaining_ms: u64,
    pub(in crate::state) outcome: Outcome,
}

/// Orders the messages or sends of a partition: by the change that added them, then by their order in the turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MessageId {
    pub(in crate::state) version: Version,
    pub(in crate::state) index: u32,
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.version, self.index)
    }
}

impl MessageId {
    /// The position of the send in this line of an imported file. It precedes those of all turns.
    #[cfg(feature = "cli")]
    pub(crate) fn of_line(line: u64) -> Self {
        Self { version: Version { sequence: line, ..Version::default() }, index: 0 }
    }

    /// The inverse of `to_string`.
    pub(in crate::state) fn parse(text: &str) -> Option<Self> {
        let (version, index) = text.rsplit_once('.')?;
        Some(Self { version: version.parse().ok()?, index: index.parse().ok()? })
    }
}

pub(in crate::state) const MESSAGE_ID_HEADER: &str = "Nats-Msg-Id";

/// A message that a turn publishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutgoingMessage {
    pub(crate) subject: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Bytes,
}

impl OutgoingMessage {
    /// The `Nats-Msg-Id` that the message was committed with.
    pub(in crate::state) fn own_id(&self) -> Option<&str> {
        self.headers.iter().find(|(name, _)| name == MESSAGE_ID_HEADER).map(|(_, id)| id.as_str())
    }
}

/// A committed message that no stream has stored yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct PendingMessage {
    /// The key whose turn published it.
    pub(in crate::state) key: Arc<str>,
    pub(in crate::state) content: OutgoingMessage,
}

#[derive(Debug, thiserror::Error)]
pub(in crate::state) enum RowError {
    #[error("the data is not a stateful service's, or was written in a newer format")]
    UnknownFormat,
    #[error("cannot encode or decode a row of state: {0}")]
    Malformed(#[from] BinaryError),
    #[error("cannot encode or decode the JSON in a row of state: {0}")]
    MalformedJson(#[from] serde_json::Error),
}

/// Rounds up, so that no timer fires and no reply expires early.
pub(in crate::state) fn remaining_ms(remaining: Duration) -> u64 {
    u64::try_from(remaining.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Rounds down, so that no reply appears older than it is.
pub(in crate::state) fn age_ms(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

/// The start of a change or chunk.
pub(in crate::state) fn begin() -> Vec<u8> {
    const TYPICAL_CHANGE_BYTES: usize = 128;

    let mut buffer = Vec::with_capacity(TYPICAL_CHANGE_BYTES);
    buffer.push(FORMAT);

    buffer
}

pub(in crate::state) fn append(buffer: &mut Vec<u8>, row: &Row) -> Result<(), RowError> {
    if let Row::Origin(origin) = row {
        append(buffer, &Row::State { key: "".into(), state: Some(serde_json::to_string(origin)?.into()) })?;
        return append(buffer, &Row::State { key: "".into(), state: None });
    }

    if let Row::Job(JobRow::CrashNote { key, name, note }) = row {
        let fields = serde_json::to_string(&(key, name, note))?;
        return append(buffer, &Row::Job(JobRow::Removed { key: "".into(), name: fields.into() }));
    }

    if let Row::TurnNote { turn, note } = row {
        let fields = serde_json::to_string(&(turn, note))?;
        return append(buffer, &Row::NamedTimer { key: "".into(), name: fields.into(), timer: None });
    }

    append_binary(buffer, row)?;
    Ok(())
}

pub(in crate::state) fn encode(rows: &[Row]) -> Result<Bytes, RowError> {
    let mut buffer = begin();
    for row in rows {
        append(&mut buffer, row)?;
    }

    // The field after a large value doubles the buffer, and the replication log would retain all of it.
    if buffer.capacity() - buffer.len() > SPARE_CAPACITY_MAX_BYTES {
        buffer.shrink_to_fit();
    }

    Ok(buffer.into())
}

/// Decodes all rows or none, so that a damaged change is not partly applied.
pub(in crate::state) fn decode(bytes: &[u8]) -> Result<Vec<Row>, RowError> {
    let Some((&FORMAT, mut rest)) = bytes.split_first() else { return Err(RowError::UnknownFormat) };

    let mut rows = Vec::new();
    while !rest.is_empty() {
        let (row, after) = postcard::take_from_bytes(rest).map_err(BinaryError::from)?;
        rest = after;

        match row {
            Row::State { key, state } if key.is_empty() => {
                let origin = state.as_deref().map(serde_json::from_str).transpose()?;
                rows.extend(origin.map(Row::Origin));
            }
            Row::Job(JobRow::Removed { key, name: fields }) if key.is_empty() => {
                let (key, name, note) = serde_json::from_str(&fields)?;
                rows.push(Row::Job(JobRow::CrashNote { key, name, note }));
            }
            Row::NamedTimer { key, name: fields, .. } if key.is_empty() => {
                let (turn, note) = serde_json::from_str(&fields)?;
                rows.push(Row::TurnNote { turn, note });
            }
            row => rows.push(row),
        }
    }

    Ok(rows)
}
