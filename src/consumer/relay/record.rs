//! The stored progress of a ring that consumes through a relay, as JSON.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::position::{PositionVersion, StreamCut};
use super::skipped::SkippedRanges;
use crate::types::RingName;

/// More than a relay ever holds. It keeps a damaged record from exhausting the memory.
const UNFINISHED_MAX: u64 = 1 << 20;

/// The settings on which all nodes of a ring must agree, for as long as it exists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::consumer) struct StreamSelection {
    pub(in crate::consumer) stream: String,
    pub(in crate::consumer) key: String,
    /// Sorted, and none covers another.
    pub(in crate::consumer) filters: Vec<String>,
}

impl StreamSelection {
    /// This hash is part of the stored format.
    pub(super) fn fingerprint(&self) -> u64 {
        xxh3_64(format!("{}\n{}\n{}", self.stream, self.key, self.filters.join("\n")).as_bytes())
    }
}

impl fmt::Display for StreamSelection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--consume {} --message-key {}", self.stream, self.key)?;

        if self.filters.is_empty() { Ok(()) } else { write!(f, " --filter '{}'", self.filters.join(",")) }
    }
}

/// The messages that were gone before the ring began to read or replay them. They are not reported as missed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExpectedGaps {
    pub(super) through: u64,
    pub(super) count: u64,
    /// How many of them the relay has passed.
    pub(super) passed: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::consumer) struct RelayRecord {
    pub(in crate::consumer) selection: StreamSelection,
    /// The index of the token that the stream's transform has added to the subjects, if handlers do not get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::consumer) partition_token: Option<usize>,
    /// The stream's creation time. Some servers change it at a restart.
    pub(super) created: String,
    /// The ring began after this sequence.
    pub(super) start: u64,
    /// After a restore: the start and the name in its `StreamOrigin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin_start: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin_ring: Option<RingName>,
    /// Messages up to this sequence are finished, except the `unfinished` ones.
    pub(in crate::consumer) through: u64,
    pub(in crate::consumer) unfinished: SequenceRuns,
    /// Those of them that are too large to fetch by sequence. Release 0.4 does not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) oversized: Option<SequenceRuns>,
    /// The highest `through` before a rebuild or replay. Release 0.4 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rewound_from: Option<u64>,
    /// The latest timestamp of the messages up to `through`.
    pub(in crate::consumer) newest_nanos: u64,
    /// If the server filters and messages expire: its time when the relay last had nothing to read.
    pub(super) caught_up_nanos: u64,
    pub(super) expected_gaps: ExpectedGaps,
    /// The messages that were unfinished when a replay began. Their absence is not expected.
    pub(super) never_handled: SequenceRuns,
    #[serde(default, skip_serializing_if = "SkippedRanges::is_empty")]
    pub(super) skipped: SkippedRanges,
    /// Oldest first.
    pub(super) cuts: Vec<StreamCut>,
    /// With state: the position of each partition by which messages were finished. Empty if they are not known.
    pub(super) versions: Vec<PositionVersion>,
    /// With state: a partition has lost the effects of messages up to this sequence.
    pub(super) rebuild_through: u64,
    pub(in crate::consumer) is_paused: bool,
    /// Why the relay itself has paused the ring.
    pub(super) pause_reason: Option<String>,
}

impl RelayRecord {
    /// The name in the IDs of the ring's dead letters.
    pub(in crate::consumer) fn letter_ring<'a>(&'a self, own_name: &'a RingName) -> &'a RingName {
        self.origin_ring.as_ref().unwrap_or(own_name)
    }

    /// All messages before this sequence are finished.
    pub(in crate::consumer) fn position(&self) -> u64 {
        self.unfinished.0.first().copied().unwrap_or(self.through + 1)
    }

    pub(in crate::consumer) fn is_finished(&self, sequence: u64) -> bool {
        sequence <= self.through && !self.unfinished.contains(sequence)
    }

    /// Whether the stream has since stored another message at this one's sequence.
    pub(in crate::consumer) fn is_replaced(&self, sequence: u64, timestamp_nanos: u64) -> bool {
        self.cuts.iter().any(|cut| sequence > cut.after && (timestamp_nanos + 1..u64::MAX).contains(&cut.before_nanos))
    }

    /// A small record that claims no more than this one.
    pub(super) fn summary(mut self) -> Self {
        if let Some(first) = self.unfinished.0.first() {
            self.through = first - 1;
        }

        Self {
            unfinished: SequenceRuns::default(),
            oversized: None,
            never_handled: SequenceRuns::default(),
            versions: Vec::new(),
            ..self
        }
    }
}

/// Ascending sequences. Stored as Base64 of a postcard list of runs, each with its distance from the last and its
/// length.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::consumer) struct SequenceRuns(pub(in crate::consumer) Vec<u64>);

impl Serialize for SequenceRuns {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut runs = Vec::new();
        let mut end = 0;

        for run in self.0.chunk_by(|earlier, later| earlier + 1 == *later) {
            runs.push((run[0] - end - 1, run.len() as u64));
            end = run[run.len() - 1];
        }

        let bytes = postcard::to_vec(&runs).map_err(serde::ser::Error::custom)?;
        serializer.serialize_str(&BASE64.encode(bytes))
    }
}

impl<'de> Deserialize<'de> for SequenceRuns {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::decode(&text).ok_or_else(|| serde::de::Error::custom("invalid list of unfinished sequences"))
    }
}

impl SequenceRuns {
    pub(in crate::consumer) fn contains(&self, sequence: u64) -> bool {
        self.0.binary_search(&sequence).is_ok()
    }

    pub(in crate::consumer) fn count_through(&self, sequence: u64) -> u64 {
        self.0.partition_point(|listed| *listed <= sequence) as u64
    }

    fn decode(text: &str) -> Option<Self> {
        let runs: Vec<(u64, u64)> = postcard::from_bytes(&BASE64.decode(text).ok()?).ok()?;
        let mut sequences = Vec::new();
        let mut end = 0_u64;

        for (distance, length) in runs {
            if length > UNFINISHED_MAX - sequences.len() as u64 {
                return None;
            }

            let before = end.checked_add(distance)?;
            end = before.checked_add(length)?;
            sequences.extend((before..end).map(|previous| previous + 1));
        }

        Some(Self(sequences))
    }
}
