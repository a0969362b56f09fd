//! Checks that checkpoints and logs continue each other. A copy of a running node's directory can have each file from
//! another moment, although every file is intact by itself.
//!
//! A checkpoint must name a position between two records of the logs, and every logged write needs a checkpoint or an
//! empty replica to start from. Feed [`Continuity`] all checkpoints, then all records in order.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::log_file::MAGIC;
use super::stamp::WalPosition;
use super::wal::{WalHeader, WalRecord};
use crate::types::PartitionId;

/// A checkpoint and the position from which the logs continue it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckpointStart {
    pub(super) position: WalPosition,
    pub(super) partition: PartitionId,
}

#[derive(Debug, Default)]
pub(super) struct Continuity {
    starts: BTreeSet<CheckpointStart>,
    /// Checkpoints whose position lies inside a record, so that they were made for other logs.
    pub(super) misplaced: BTreeSet<CheckpointStart>,
    /// The partitions that have a checkpoint, or a record that explains why they need none.
    pub(super) known: BTreeSet<PartitionId>,
    /// The other partitions that have logged writes.
    pub(super) without_checkpoint: BTreeSet<PartitionId>,
    /// The log since which no records are missing by design: the oldest, or one that was begun after a pause.
    first_log: Option<u64>,
    pub(super) last_header: Option<WalHeader>,
    /// The position of the first header of the last incarnation.
    pub(super) incarnation_start: Option<WalPosition>,
}

impl Continuity {
    /// `position` is `None` if the file is damaged.
    pub(super) fn add_checkpoint(&mut self, partition: PartitionId, position: Option<WalPosition>) {
        self.known.insert(partition);
        self.starts.extend(position.map(|position| CheckpointStart { position, partition }));
    }

    pub(super) fn add_record<C>(&mut self, position: WalPosition, bytes: u64, record: &WalRecord<C>) {
        let after = CheckpointStart { position, partition: PartitionId::new(u16::MAX) };
        let end = WalPosition { bytes: position.bytes + bytes, ..position };
        let later_starts = self.starts.range((Bound::Excluded(after), Bound::Unbounded));
        self.misplaced.extend(later_starts.take_while(|start| start.position < end));

        match record {
            WalRecord::Header(header) => self.add_header(position, header),
            WalRecord::Changes { partition, .. } => {
                if !self.known.contains(partition) {
                    self.without_checkpoint.insert(*partition);
                }
            }
            // The earlier writes no longer matter.
            WalRecord::Dropped { partition }
            | WalRecord::FullSyncStarted { partition }
            | WalRecord::Empty { partition, .. } => {
                self.known.insert(*partition);
                self.without_checkpoint.remove(partition);
            }
        }
    }

    fn add_header(&mut self, position: WalPosition, header: &WalHeader) {
        let continues_no_log = position.bytes == MAGIC.len() as u64 && header.previous_end.is_none();
        if continues_no_log || self.first_log.is_none() {
            self.first_log = Some(position.log);
        }

        if self.last_header.as_ref().is_none_or(|last| last.incarnation != header.incarnation) {
            self.incarnation_start = Some(position);
        }

        self.last_header = Some(header.clone());
    }

    /// The checkpoints that were written after the logs had reached `log_end`.
    pub(super) fn newer_than(&self, log_end: Option<WalPosition>) -> impl Iterator<Item = CheckpointStart> {
        self.starts.iter().copied().filter(move |start| Some(start.position) > log_end)
    }

    /// The checkpoints whose following records are not in these logs.
    pub(super) fn not_continued(&self) -> impl Iterator<Item = CheckpointStart> {
        let is_too_old = |start: &CheckpointStart| Some(start.position.log) < self.first_log;
        self.starts.iter().copied().filter(move |start| is_too_old(start) || self.misplaced.contains(start))
    }
}
