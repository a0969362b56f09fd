//! An owner's side of the exchange with the relay, for one partition. Does no I/O.

use bytes::Bytes;

use super::position::StreamPosition;
use super::wire::{MessagePiece, PartitionFetch, PieceStart, decode_message};
use crate::consumer::checkpoint::lane_of;
use crate::consumer::handler::StreamMessage;
use crate::consumer::scheduler::Scheduler;
use crate::types::{BinaryError, PartitionId};

pub(super) struct FetchCursor {
    partition: PartitionId,
    epoch: u64,
    /// The position for the relay. With state, it is one that the state includes.
    pub(super) published: StreamPosition,
    /// Whether the relay lacks that position.
    pub(super) needs_report: bool,
    newest_nanos: u64,
    /// The start of a message that did not fit in a response.
    partial: PieceStart,
    partial_bytes: Vec<u8>,
}

impl FetchCursor {
    pub(super) fn new(partition: PartitionId, epoch: u64, position: StreamPosition) -> Self {
        Self {
            partition,
            epoch,
            newest_nanos: position.newest_nanos,
            published: position,
            needs_report: true,
            partial: PieceStart::default(),
            partial_bytes: Vec::new(),
        }
    }

    /// The scheduler's position, if it differs from the published one.
    pub(super) fn next_position(&self, scheduler: &Scheduler<StreamMessage>) -> Option<StreamPosition> {
        let checkpoint = scheduler.checkpoint();
        let (_, counter) = self.published.version;

        (checkpoint != self.published.checkpoint).then_some(StreamPosition {
            selection: self.published.selection,
            version: (self.epoch, counter + 1),
            generation: self.published.generation,
            newest_nanos: self.newest_nanos,
            checkpoint,
        })
    }

    pub(super) fn publish(&mut self, position: StreamPosition) {
        self.published = position;
        self.needs_report = true;
    }

    /// The next request. If it fails, set `needs_report` again.
    pub(super) fn request(&mut self, scheduler: &Scheduler<StreamMessage>, may_report: bool) -> PartitionFetch {
        let reports = may_report && std::mem::take(&mut self.needs_report);

        PartitionFetch {
            partition: self.partition,
            epoch: self.epoch,
            generation: self.published.generation,
            after: scheduler.cursor(),
            through: scheduler.through(),
            newest_nanos: self.newest_nanos,
            partial: self.partial,
            has_room: scheduler.has_room_for_lanes(),
            position: reports.then(|| self.published.clone()),
        }
    }

    /// Schedules the messages in the response to the last request.
    pub(super) fn accept(
        &mut self,
        scheduler: &mut Scheduler<StreamMessage>,
        pieces: Vec<MessagePiece>,
        through: u64,
        newest_nanos: u64,
    ) -> Result<(), BinaryError> {
        // Until the relay has read this far, the earlier time is needed to recognise a reused sequence.
        if through >= scheduler.through() {
            self.newest_nanos = self.newest_nanos.max(newest_nanos);
        }

        for piece in pieces {
            let start = piece.start;
            let Some(encoded) = self.assemble(piece) else { continue };

            let message = decode_message(start, &encoded)?;
            scheduler.push(lane_of(&message.key), start.sequence, encoded.len(), message);
        }

        scheduler.skip_to(through.max(scheduler.cursor()));
        Ok(())
    }

    /// Returns the message once it is complete.
    fn assemble(&mut self, piece: MessagePiece) -> Option<Bytes> {
        let mut bytes = std::mem::take(&mut self.partial_bytes);
        self.partial = PieceStart::default();

        if piece.start.offset == 0 && piece.is_last {
            return Some(piece.bytes);
        }

        bytes.truncate(piece.start.offset);
        bytes.extend_from_slice(&piece.bytes);
        if piece.is_last {
            return Some(bytes.into());
        }

        self.partial = PieceStart { offset: bytes.len(), ..piece.start };
        self.partial_bytes = bytes;
        None
    }
}
