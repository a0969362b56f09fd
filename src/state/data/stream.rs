//! The messages of a consumed stream whose effects a partition's state includes.
//!
//! Each turn for a message commits a *mark* for its key. The consumer stores its position now and then, which makes the
//! marks up to there redundant.

use std::collections::BTreeMap;

use super::imported::{ImportStatus, ImportedPositions, LanePosition};
use super::rows::MarkRow;
use crate::consumer::{LaneId, StreamOrigin, StreamPosition, lane_of};

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::state) struct AppliedMessages {
    pub(in crate::state) position: StreamPosition,
    pub(in crate::state) marks: BTreeMap<LaneId, MarkRow>,
    pub(in crate::state) imported: ImportedPositions,
    pub(in crate::state) import_status: Option<ImportStatus>,
    pub(in crate::state) origin: Option<StreamOrigin>,
}

impl AppliedMessages {
    /// Fails while the positions cover messages whose effects may not have been imported.
    pub(in crate::state) fn check_import_finished(&self) -> Result<(), &'static str> {
        match self.import_status.as_ref().is_none_or(|status| status.unfinished_prefixes.is_empty()) {
            true => Ok(()),
            false => {
                Err("an import has not finished; repeat it with the same file, and without any --consume on the nodes")
            }
        }
    }

    /// The mark that the turn of this message commits, or `None` if it has taken effect already. The timestamp
    /// distinguishes a message that reuses a sequence.
    pub(in crate::state) fn mark_for(&self, key: &str, sequence: u64, timestamp_nanos: u64) -> Option<MarkRow> {
        let last = self.last_mark(key);
        let lane = last.lane;
        let is_marked = sequence <= last.sequence && timestamp_nanos <= last.newest_nanos;
        let is_applied = is_marked || self.position.is_finished(lane, sequence, timestamp_nanos);

        let newest_nanos = timestamp_nanos.max(last.newest_nanos);
        (!is_applied).then_some(MarkRow { lane, sequence, newest_nanos, is_dead_letter: false })
    }

    /// The mark of this message, if it says that the message belongs in the dead letters.
    pub(in crate::state) fn dead_letter_mark(&self, key: &str, sequence: u64, timestamp_nanos: u64) -> Option<MarkRow> {
        let last = self.last_mark(key);
        (last.is_dead_letter && last.sequence == sequence && timestamp_nanos <= last.newest_nanos).then_some(last)
    }

    /// A key's own mark is always later than an imported one.
    fn last_mark(&self, key: &str) -> MarkRow {
        let lane = lane_of(key);
        let mark = self.marks.get(&lane).copied().or_else(|| self.imported.mark_of(key, lane));

        mark.unwrap_or(MarkRow { lane, ..MarkRow::default() })
    }

    pub(in crate::state) fn set_position(&mut self, position: StreamPosition) {
        self.marks.retain(|_, mark| !position.is_finished(mark.lane, mark.sequence, mark.newest_nanos));
        self.imported.drop_passed(&position);
        self.position = position;
    }

    /// The lanes that are behind or ahead of the position.
    pub(in crate::state) fn lanes(&self) -> Vec<LanePosition> {
        let time_ns = self.position.newest_nanos();
        let unmarked = self.position.lanes_behind().filter(|(lane, _)| !self.marks.contains_key(lane));
        let behind = unmarked.map(|(lane, sequence)| LanePosition { lane, sequence, time_ns, dead_letter: false });

        let marked = self.marks.values().map(|mark| LanePosition {
            lane: mark.lane,
            sequence: mark.sequence,
            time_ns: time_ns.max(mark.newest_nanos),
            dead_letter: mark.is_dead_letter,
        });

        behind.chain(marked).collect()
    }
}
