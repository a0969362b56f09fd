//! The messages of a consumed stream whose effects a partition's state includes.
//!
//! Each turn for a message commits a *mark* for its key. The consumer stores its position now and then, which makes the
//! marks up to there redundant.

use std::collections::BTreeMap;

use super::rows::MarkRow;
use crate::consumer::{LaneId, StreamPosition};

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::state) struct AppliedMessages {
    pub(in crate::state) position: StreamPosition,
    pub(in crate::state) marks: BTreeMap<LaneId, MarkRow>,
}

impl AppliedMessages {
    /// The mark that the turn of this message commits, or `None` if it has taken effect already. The timestamp
    /// distinguishes a message that reuses a sequence.
    pub(in crate::state) fn mark_for(&self, lane: LaneId, sequence: u64, timestamp_nanos: u64) -> Option<MarkRow> {
        let last = self.marks.get(&lane).copied().unwrap_or_default();
        let is_marked = sequence <= last.sequence && timestamp_nanos <= last.newest_nanos;
        let is_applied = is_marked || self.position.is_finished(lane, sequence, timestamp_nanos);

        let newest_nanos = timestamp_nanos.max(last.newest_nanos);
        (!is_applied).then_some(MarkRow { lane, sequence, newest_nanos, is_dead_letter: false })
    }

    /// The mark of this message, if it says that the message belongs in the dead letters.
    pub(in crate::state) fn dead_letter_mark(
        &self,
        lane: LaneId,
        sequence: u64,
        timestamp_nanos: u64,
    ) -> Option<MarkRow> {
        let last = self.marks.get(&lane).copied();
        last.filter(|last| last.is_dead_letter && last.sequence == sequence && timestamp_nanos <= last.newest_nanos)
    }

    pub(in crate::state) fn set_position(&mut self, position: StreamPosition) {
        self.marks.retain(|_, mark| !position.is_finished(mark.lane, mark.sequence, mark.newest_nanos));
        self.position = position;
    }
}
