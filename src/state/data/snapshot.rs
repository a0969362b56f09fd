//! Writes a partition as chunks of rows, while its changes continue between the chunks.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;

use super::job::JobRow;
use super::job_table::JobPlace;
use super::partition::PartitionState;
use super::rows::{self, MessageId, Row, RowError, TimerRow, age_ms, remaining_ms};
use super::sends::{InboxPlace, OutgoingPlace, SendRow};
use super::turn_notes::NotedTurn;
use crate::consumer::{LaneId, StreamPosition};
use crate::types::{PartitionId, Time};

/// The partition is locked while a chunk is written, so chunks are larger only if one row is.
const CHUNK_TARGET_BYTES: usize = 256 * 1024;

/// A chunk that is being filled.
struct ChunkWriter {
    buffer: Vec<u8>,
    target_bytes: usize,
    has_data: bool,
}

impl ChunkWriter {
    /// Adds all of the rows, or none if they belong in the next chunk.
    fn try_add(&mut self, added: impl IntoIterator<Item = Row>) -> Result<bool, RowError> {
        let start = self.buffer.len();
        for row in added {
            rows::append(&mut self.buffer, &row)?;
        }

        if self.has_data && self.buffer.len() > self.target_bytes {
            self.buffer.truncate(start);
            return Ok(false);
        }

        self.has_data = true;
        Ok(true)
    }

    /// Adds a row for each item from `start` on, and advances `start`. Returns whether all of them fitted.
    fn add_from<K: Ord + Clone, V>(
        &mut self,
        start: &mut Bound<K>,
        items: &BTreeMap<K, V>,
        row_of: impl Fn(&K, &V) -> Row,
    ) -> Result<bool, RowError> {
        for (key, value) in items.range((start.clone(), Unbounded)) {
            if !self.try_add([row_of(key, value)])? {
                return Ok(false);
            }

            *start = Excluded(key.clone());
        }

        Ok(true)
    }
}

/// The part of the partition that a snapshot writes next.
#[derive(Debug)]
pub(in crate::state) enum SnapshotCursor {
    Keys(Bound<Arc<str>>),
    Jobs(Bound<JobPlace>),
    TurnNotes(Bound<NotedTurn>),
    OutgoingSends(Bound<OutgoingPlace>),
    ReceivedSends(Bound<InboxPlace>),
    SendMarks(Bound<PartitionId>),
    Messages(Bound<MessageId>),
    ImportedPositions(Bound<PartitionId>),
    Marks(Bound<LaneId>),
    /// Later replies than `end` are in the changes that follow the snapshot.
    Replies {
        is_generated: bool,
        next: u64,
        end: u64,
    },
    Done,
}

impl SnapshotCursor {
    pub(in crate::state) const START: Self = Self::Keys(Unbounded);

    /// Writes the next chunk, or returns `None` after the last.
    pub(in crate::state) fn next_chunk(
        &mut self,
        state: &PartitionState,
        max_bytes: usize,
        now: Time,
    ) -> Result<Option<Bytes>, RowError> {
        if matches!(self, Self::Done) {
            return Ok(None);
        }

        let target_bytes = max_bytes.min(CHUNK_TARGET_BYTES);
        let mut chunk = ChunkWriter { buffer: rows::begin(), target_bytes, has_data: false };
        for version in state.history() {
            rows::append(&mut chunk.buffer, &Row::Version(*version))?;
        }

        while !matches!(self, Self::Done) && self.write_part(state, &mut chunk, now)? {
            *self = self.following_part(state);
        }

        Ok(Some(chunk.buffer.into()))
    }

    fn following_part(&self, state: &PartitionState) -> Self {
        let replies = |is_generated| Self::Replies {
            is_generated,
            next: 0,
            end: state.replies.window(is_generated).end_position(),
        };

        match self {
            Self::Keys(_) => Self::Jobs(Unbounded),
            Self::Jobs(_) => Self::TurnNotes(Unbounded),
            Self::TurnNotes(_) => Self::OutgoingSends(Unbounded),
            Self::OutgoingSends(_) => Self::ReceivedSends(Unbounded),
            Self::ReceivedSends(_) => Self::SendMarks(Unbounded),
            Self::SendMarks(_) => Self::Messages(Unbounded),
            Self::Messages(_) => Self::ImportedPositions(Unbounded),
            Self::ImportedPositions(_) => Self::Marks(Unbounded),
            Self::Marks(_) => replies(false),
            Self::Replies { is_generated: false, .. } => replies(true),
            Self::Replies { is_generated: true, .. } | Self::Done => Self::Done,
        }
    }

    /// Returns whether the rest of the current part fitted in the chunk.
    fn write_part(&mut self, state: &PartitionState, chunk: &mut ChunkWriter, now: Time) -> Result<bool, RowError> {
        match self {
            Self::Keys(start) => write_keys(start, state, chunk, now),
            Self::Jobs(start) => write_jobs(start, state, chunk, now),
            Self::TurnNotes(start) => {
                chunk.add_from(start, &state.turn_notes, |turn, note| Row::turn_note(turn, Some(*note), now))
            }
            Self::OutgoingSends(start) => chunk.add_from(start, state.sends.outgoing(), |&(target, position), send| {
                Row::Send(SendRow::Outgoing { target, position, send: Arc::clone(send) })
            }),
            Self::ReceivedSends(start) => chunk.add_from(start, state.sends.inbox(), |&(_, position), received| {
                Row::Send(SendRow::Received { position, send: Arc::clone(&received.send) })
            }),
            Self::SendMarks(start) => chunk
                .add_from(start, state.sends.marks(), |&source, &through| Row::Send(SendRow::Mark { source, through })),
            Self::Messages(start) => chunk
                .add_from(start, state.outbox(), |&id, message| Row::Message { id, message: Some(message.clone()) }),
            Self::ImportedPositions(start) => write_imported_positions(start, state, chunk),
            Self::Marks(start) => write_marks(start, state, chunk),
            Self::Replies { is_generated, next, end } => write_replies(*is_generated, next, *end, state, chunk, now),
            Self::Done => Ok(true),
        }
    }
}

fn write_keys(
    start: &mut Bound<Arc<str>>,
    state: &PartitionState,
    chunk: &mut ChunkWriter,
    now: Time,
) -> Result<bool, RowError> {
    for (key, entry) in state.keys().range((start.clone(), Unbounded)) {
        let state_row = entry.state.clone().map(|state| Row::State { key: Arc::clone(key), state: Some(state) });
        let timer_rows = entry.timers.all().iter().map(|timer| {
            let row = TimerRow { remaining_ms: remaining_ms(timer.due_at.since(now)), identity: timer.identity };
            Row::timer(key, timer.name.clone(), Some(row))
        });

        if !chunk.try_add(state_row.into_iter().chain(timer_rows))? {
            return Ok(false);
        }

        *start = Excluded(Arc::clone(key));
    }

    Ok(true)
}

fn write_jobs(
    start: &mut Bound<JobPlace>,
    state: &PartitionState,
    chunk: &mut ChunkWriter,
    now: Time,
) -> Result<bool, RowError> {
    for (place, stored) in state.jobs.all().range((start.clone(), Unbounded)) {
        let job_row = JobRow::Stored { job: Arc::clone(&stored.job), status: Box::new(stored.status(now)) };
        let note_row = stored.crash_note.map(|note| JobRow::crash_note(&stored.job, note));

        if !chunk.try_add([job_row].into_iter().chain(note_row).map(Row::Job))? {
            return Ok(false);
        }

        *start = Excluded(place.clone());
    }

    Ok(true)
}

fn write_imported_positions(
    start: &mut Bound<PartitionId>,
    state: &PartitionState,
    chunk: &mut ChunkWriter,
) -> Result<bool, RowError> {
    let positions = state.applied.imported.by_partition();
    if !chunk.add_from(start, positions, |_, source| Row::ImportedPosition(source.clone()))? {
        return Ok(false);
    }

    let status = state.applied.import_status.clone().map(Row::ImportStatus);
    let origin = state.applied.origin.clone().map(Row::Origin);
    if status.is_none() && origin.is_none() {
        return Ok(true);
    }

    chunk.try_add(status.into_iter().chain(origin))
}

fn write_marks(start: &mut Bound<LaneId>, state: &PartitionState, chunk: &mut ChunkWriter) -> Result<bool, RowError> {
    if !chunk.add_from(start, &state.applied.marks, |_, mark| Row::Mark(*mark))? {
        return Ok(false);
    }

    // Written last, so that it also covers the marks that were dropped during the snapshot.
    let position = &state.applied.position;
    if *position == StreamPosition::default() {
        return Ok(true);
    }

    chunk.try_add([Row::Position(position.clone())])
}

fn write_replies(
    is_generated: bool,
    next: &mut u64,
    end: u64,
    state: &PartitionState,
    chunk: &mut ChunkWriter,
    now: Time,
) -> Result<bool, RowError> {
    let window = state.replies.window(is_generated);

    for (position, reply) in window.rows_from(*next, now).take_while(|(position, _)| *position < end) {
        if !chunk.try_add([Row::Reply(reply)])? {
            return Ok(false);
        }

        *next = position + 1;
    }

    // Written last, so that it also covers the replies that were dropped during the snapshot.
    let dropped =
        window.dropped_until().map(|until| Row::RepliesDropped { is_generated, age_ms: age_ms(now.since(until)) });
    if dropped.is_none() {
        return Ok(true);
    }

    chunk.try_add(dropped)
}
