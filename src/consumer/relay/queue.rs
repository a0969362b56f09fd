//! The relay's unfinished messages of one partition, and the pieces in which its owner fetches them. Does no I/O.

use std::collections::VecDeque;

use bytes::Bytes;

use super::position::StreamPosition;
use super::wire::{FetchOutcome, MessagePiece, PartitionFetch, PieceStart};
use crate::consumer::checkpoint::LaneId;
use crate::types::PartitionId;

/// Limits the lanes that one response adds to a partition.
const PIECES_PER_PARTITION: usize = 256;
/// The encoded size of a piece apart from its bytes, at most.
const FRAMING_BYTES: usize = 32;

/// A message as the reader passes it in.
pub(super) struct ReadMessage {
    pub(super) sequence: u64,
    pub(super) timestamp_nanos: u64,
    /// `None` if the ring does not consume this message.
    pub(super) partition: Option<PartitionId>,
    pub(super) lane: LaneId,
    pub(super) encoded: Bytes,
    /// Identifies the delivery, if it needs an acknowledgement.
    pub(super) ack_subject: Option<String>,
}

#[derive(Default)]
pub(super) struct PartitionQueue {
    pub(super) messages: VecDeque<ReadMessage>,
    /// The latest owner that has reported a position.
    pub(super) epoch: Option<u64>,
    pub(super) position: StreamPosition,
    /// As if that owner had finished every message that it has seen.
    pub(super) seen: StreamPosition,
    /// That owner has the messages up to this sequence.
    pub(super) fetched_through: u64,
    /// An owner at an earlier generation may have messages that it must drop.
    pub(super) generation_min: u64,
}

impl PartitionQueue {
    pub(super) fn count_through(&self, sequence: u64) -> usize {
        self.messages.partition_point(|message| message.sequence <= sequence)
    }

    /// Takes the next pieces from `room_bytes`. The relay has all messages up to `complete_through`.
    pub(super) fn next_pieces(
        &self,
        fetch: &PartitionFetch,
        complete_through: u64,
        room_bytes: &mut usize,
    ) -> Option<FetchOutcome> {
        let mut pieces = Vec::new();
        let mut through = complete_through;

        for message in self.messages.range(self.count_through(fetch.after)..) {
            let is_full = !fetch.has_room || pieces.len() == PIECES_PER_PARTITION || *room_bytes == 0;
            let piece = (!is_full).then(|| piece_of(message, fetch.partial, room_bytes));
            let is_complete = piece.as_ref().is_some_and(|piece| piece.is_last);
            pieces.extend(piece);

            if !is_complete {
                through = message.sequence - 1;
                break;
            }
        }

        (!pieces.is_empty() || through > fetch.after).then_some(FetchOutcome::Messages { pieces, through })
    }
}

fn piece_of(message: &ReadMessage, partial: PieceStart, room_bytes: &mut usize) -> MessagePiece {
    let length = message.encoded.len();
    let whole = PieceStart { sequence: message.sequence, timestamp_nanos: message.timestamp_nanos, offset: 0 };
    let is_continued = PieceStart { offset: 0, ..partial } == whole && partial.offset < length;

    let start = if is_continued { partial } else { whole };
    let end = length.min(start.offset + *room_bytes);
    *room_bytes = room_bytes.saturating_sub(end - start.offset + FRAMING_BYTES);

    MessagePiece { start, is_last: end == length, bytes: message.encoded.slice(start.offset..end) }
}
