//! The messages between the relay and the owners, in postcard, and those of operators, in JSON.

use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::position::{StreamCut, StreamPosition};
use super::record::StreamSelection;
use crate::consumer::handler::StreamMessage;
use crate::consumer::options::StartPosition;
use crate::types::{BinaryError, PartitionId, RingName, append_binary};

pub(super) fn fetch_subject(ring: &RingName) -> String {
    format!("{ring}.node.stream")
}

pub(in crate::consumer) fn control_subject(ring: &RingName) -> String {
    format!("{ring}.node.stream-control")
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RelayRequest {
    /// The relay responds once it has anything new, or after a short time.
    Fetch(FetchRequest),
    /// Asks for the response to this node's fetch now, because the node has something to report.
    Interrupt { node: String },
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct FetchRequest {
    pub(super) node: String,
    pub(super) selection: StreamSelection,
    /// These two are from the last response.
    pub(super) relay_epoch: u64,
    pub(super) is_paused: bool,
    pub(super) partitions: Vec<PartitionFetch>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PartitionFetch {
    pub(super) partition: PartitionId,
    pub(super) epoch: u64,
    pub(super) generation: u64,
    /// The owner has the partition's messages up to this sequence.
    pub(super) after: u64,
    /// The highest sequence and the latest timestamp that it has seen, which may be ahead of its position.
    pub(super) through: u64,
    pub(super) newest_nanos: u64,
    /// The part of the next message that it has.
    pub(super) partial: PieceStart,
    pub(super) has_room: bool,
    /// `None` if the relay has it already.
    pub(super) position: Option<StreamPosition>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FetchResponse {
    pub(super) relay_epoch: u64,
    pub(super) is_paused: bool,
    /// The latest timestamp that the relay has read.
    pub(super) newest_nanos: u64,
    /// For `FetchOutcome::Restart`.
    pub(super) cuts: Vec<StreamCut>,
    /// Only for the partitions that have any news.
    pub(super) outcomes: Vec<(PartitionId, FetchOutcome)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FetchOutcome {
    /// With these pieces, the owner has all unfinished messages up to `through`.
    Messages { pieces: Vec<MessagePiece>, through: u64 },
    /// The relay is new, and needs the owner's position.
    SendPosition,
    /// The owner must apply the cuts to its position, and start again from there.
    Restart,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PieceStart {
    pub(super) sequence: u64,
    pub(super) timestamp_nanos: u64,
    pub(super) offset: usize,
}

/// An encoded message, or the part of it that fits in the response.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MessagePiece {
    pub(super) start: PieceStart,
    pub(super) is_last: bool,
    pub(super) bytes: Bytes,
}

/// The key, the subject and the headers, followed by the body.
pub(super) fn encode_message(message: &StreamMessage) -> Result<Bytes, BinaryError> {
    const LENGTHS_BYTES: usize = 16;

    let mut buffer = Vec::with_capacity(LENGTHS_BYTES + message.key.len() + message.bytes());
    append_binary(&mut buffer, &(&message.key, &message.subject, &message.headers))?;
    buffer.extend_from_slice(&message.payload);

    Ok(buffer.into())
}

pub(super) fn decode_message(start: PieceStart, encoded: &Bytes) -> Result<StreamMessage, BinaryError> {
    let ((key, subject, headers), body) = postcard::take_from_bytes(encoded)?;
    let PieceStart { sequence, timestamp_nanos, .. } = start;

    let payload = encoded.slice_ref(body);

    Ok(StreamMessage { key, subject, sequence, timestamp_nanos, headers, payload, ..StreamMessage::default() })
}

/// An operator's command.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RelayCommand {
    Pause,
    Resume,
    ReplayAll,
    ReplayFrom(u64),
    ReplaySince(SystemTime),
    Skip(u64),
    SkipTo(#[serde(with = "PositionFormat")] StartPosition),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "StartPosition", rename_all = "snake_case")]
enum PositionFormat {
    Oldest,
    New,
    Sequence(u64),
    Time(SystemTime),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::consumer) enum RelayReply {
    Done(RelayState),
    Rejected { problem: String, remedy: String },
    Failed(String),
}

/// The state after a command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayState {
    pub(crate) stream: String,
    pub(crate) paused: bool,
    /// The sequence at which the ring continues after a replay, or after skipping a backlog.
    pub(crate) from: Option<u64>,
    /// The single message that was skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) skipped: Option<u64>,
}
