//! The stream positions of the ring from which this ring's state was imported.
//!
//! That ring may have had other partitions, and each of them was exported at its own position. Every partition here
//! therefore starts at the lowest of those positions, and skips each message that the key's former partition had
//! applied. It drops a position once it has passed it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::rows::MarkRow;
use crate::consumer::{LaneId, StreamPosition};
use crate::types::{KeyHash, PartitionCount, PartitionId, SharedSort};

/// The messages whose effects an exported partition includes. The names of the fields are part of the export format,
/// and their order is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SourcePosition {
    pub(crate) partition: PartitionId,
    pub(crate) partitions: PartitionCount,
    pub(crate) key_hash: KeyHash,
    /// The fingerprint of the stream, key and filters, or zero if it is not known.
    #[serde(with = "exact_integer")]
    pub(crate) selection: u64,
    /// The messages up to this sequence and time are included, except in `lanes`.
    pub(crate) sequence: u64,
    #[serde(with = "exact_integer")]
    pub(crate) time_ns: u64,
    /// The keys that are behind or ahead of the partition.
    pub(crate) lanes: Vec<LanePosition>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LanePosition {
    #[serde(with = "exact_integer")]
    pub(crate) lane: LaneId,
    pub(crate) sequence: u64,
    #[serde(with = "exact_integer")]
    pub(crate) time_ns: u64,
    /// The message at `sequence` had no effect, and its dead letter may not be stored yet.
    pub(crate) dead_letter: bool,
}

impl SourcePosition {
    /// The position from which a ring that imports all of `sources` reads the stream.
    #[cfg(feature = "cli")]
    pub(in crate::state) fn common_start(sources: &[Self]) -> StreamPosition {
        let selection = sources.iter().map(|source| source.selection).max();
        let floor = sources.iter().map(Self::floor).min();
        let newest_nanos = sources.iter().map(|source| source.time_ns).max();

        StreamPosition::at(selection.unwrap_or(0), floor.unwrap_or(0), newest_nanos.unwrap_or(0))
    }

    /// The sequence up to which all messages are finished.
    #[cfg(feature = "cli")]
    fn floor(&self) -> u64 {
        let finished = self.lanes.iter().map(|lane| lane.sequence.saturating_sub(lane.dead_letter.into()));
        finished.fold(self.sequence, u64::min)
    }

    /// No later message is included.
    fn ceiling(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.sequence).fold(self.sequence, u64::max)
    }
}

/// The last file whose import a partition has begun. The order of the fields is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct ImportStatus {
    /// See `ImportId`.
    pub(in crate::state) fingerprint: u64,
    /// The `--prefix` of each import that has not stored all of its states.
    pub(in crate::state) unfinished_prefixes: BTreeSet<String>,
}

/// The imported positions that a partition has not passed yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::state) struct ImportedPositions(BTreeMap<PartitionId, SourcePosition>);

impl ImportedPositions {
    pub(in crate::state) fn by_partition(&self) -> &BTreeMap<PartitionId, SourcePosition> {
        &self.0
    }

    pub(in crate::state) fn insert(&mut self, mut source: SourcePosition, own: &StreamPosition) {
        if source.ceiling() > own.floor() {
            source.lanes.shared_sort_by_key(|lane| lane.lane);
            self.0.insert(source.partition, source);
        }
    }

    pub(in crate::state) fn drop_passed(&mut self, own: &StreamPosition) {
        if !self.0.is_empty() {
            let floor = own.floor();
            self.0.retain(|_, source| source.ceiling() > floor);
        }
    }

    /// The last message of the key that the imported state includes.
    pub(in crate::state) fn mark_of(&self, key: &str, lane: LaneId) -> Option<MarkRow> {
        let any = self.0.values().next()?;
        let source = self.0.get(&any.key_hash.partition(key.as_bytes(), any.partitions))?;

        let Ok(index) = source.lanes.binary_search_by_key(&lane, |listed| listed.lane) else {
            return Some(MarkRow {
                lane,
                sequence: source.sequence,
                newest_nanos: source.time_ns,
                is_dead_letter: false,
            });
        };

        let LanePosition { sequence, time_ns, dead_letter, .. } = source.lanes[index];
        Some(MarkRow { lane, sequence, newest_nanos: time_ns, is_dead_letter: dead_letter })
    }
}

/// Writes an integer as a string in JSON, because tools such as `jq` round numbers above 2^53.
mod exact_integer {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(number) } else { serializer.serialize_u64(*number) }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
        } else {
            u64::deserialize(deserializer)
        }
    }
}
