//! The progress of one partition, and the cuts that take it back.

use serde::{Deserialize, Serialize};

use crate::consumer::checkpoint::{Checkpoint, LaneId};

/// Orders a partition's positions: the epoch of the owner that wrote one, and a counter.
pub(super) type PositionVersion = (u64, u64);

/// The messages of a partition that are finished. The names and the order of the fields are part of the stored formats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamPosition {
    /// The fingerprint of the stream, key and filters that it refers to. Zero before the first message.
    pub(super) selection: u64,
    pub(super) version: PositionVersion,
    /// The last cut that has been applied.
    pub(super) generation: u64,
    /// No message in the checkpoint's range had a later timestamp. One that does has reused a sequence.
    pub(super) newest_nanos: u64,
    pub(super) checkpoint: Checkpoint,
}

/// Makes the messages after a sequence unfinished again, for a replay or because the stream has reused their sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StreamCut {
    pub(super) generation: u64,
    pub(super) after: u64,
    /// A position that has reached this time already describes the new messages, and stays as it is.
    pub(super) before_nanos: u64,
}

impl StreamCut {
    /// A cut that only advances the generation.
    pub(super) fn empty(generation: u64) -> Self {
        Self { generation, after: u64::MAX, before_nanos: 0 }
    }
}

impl StreamPosition {
    /// The position of a partition that has yet to consume, and whose state includes all messages up to `through`.
    #[cfg(feature = "cli")]
    pub(crate) fn at(selection: u64, through: u64, newest_nanos: u64) -> Self {
        Self { selection, newest_nanos, checkpoint: Checkpoint::at(through), ..Self::default() }
    }

    /// Whether an owner of this ring has written the position.
    pub(crate) fn has_advanced(&self) -> bool {
        self.version != PositionVersion::default()
    }

    #[cfg(feature = "cli")]
    pub(crate) fn selection(&self) -> u64 {
        self.selection
    }

    pub(crate) fn newest_nanos(&self) -> u64 {
        self.newest_nanos
    }

    /// The sequence up to which all lanes are finished, except `lanes_behind`.
    #[cfg(feature = "cli")]
    pub(crate) fn through(&self) -> u64 {
        self.checkpoint.through
    }

    pub(crate) fn lanes_behind(&self) -> impl Iterator<Item = (LaneId, u64)> {
        self.checkpoint.behind.iter().map(|(lane, finished)| (*lane, *finished))
    }

    /// The sequence up to which all lanes are finished.
    pub(crate) fn floor(&self) -> u64 {
        self.checkpoint.floor()
    }

    pub(crate) fn is_finished(&self, lane: LaneId, sequence: u64, timestamp_nanos: u64) -> bool {
        sequence <= self.checkpoint.of_lane(lane) && timestamp_nanos <= self.newest_nanos
    }

    /// Whether the position was reached in a stream that had another message at this sequence.
    pub(super) fn contradicts(&self, sequence: u64, timestamp_nanos: u64) -> bool {
        sequence <= self.checkpoint.through && timestamp_nanos > self.newest_nanos
    }

    pub(super) fn apply(&mut self, cuts: &[StreamCut]) {
        for cut in cuts {
            if cut.generation > self.generation && self.newest_nanos < cut.before_nanos {
                self.checkpoint = std::mem::take(&mut self.checkpoint).truncated(cut.after);
            }

            self.generation = self.generation.max(cut.generation);
        }
    }
}
