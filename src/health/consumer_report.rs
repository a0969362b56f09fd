//! The progress of a node that consumes a stream.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{PartitionId, SharedSort};

/// Number of partitions whose lag a node broadcasts. It keeps a health report within its size limit.
const BROADCAST_PARTITIONS_MAX: usize = 512;

/// One node's progress in the stream that it [consumes](crate::consumer). Counters start with the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerReport {
    /// The stream's name.
    pub stream: String,
    /// Number of messages in this node's partitions that are not yet handled, plus `relay_lag`.
    pub lag: u64,
    /// The same for each partition. [`Health`](super::Health) has only a node's 512 partitions with the most lag.
    pub partitions: BTreeMap<PartitionId, u64>,
    /// Messages that were handled successfully.
    pub handled: u64,
    /// Failed attempts to handle a message.
    pub failures: u64,
    /// Messages that were moved to the dead-letter subject.
    pub dead_lettered: u64,
    /// Number of keys that a failing message is blocking.
    pub blocked_keys: u64,
    /// Why a key or a partition is making no progress, if one is not.
    pub stalled: Option<String>,
    /// The lag of one partition above which the node raises an alert.
    pub lag_alert: u64,
    /// If this node reads the stream for the ring: the number of messages that it has not yet passed to their owners.
    #[serde(default)]
    pub relay_lag: u64,
    /// Whether the ring has paused the stream.
    #[serde(default)]
    pub paused: bool,
    /// The subject for messages that keep failing.
    #[serde(default)]
    pub dead_letter: Option<String>,
    /// Messages that the stream removed before they were handled, as far as their number is known.
    #[serde(default)]
    pub missed: u64,
    /// The sequences and the cause, if messages were missed in the last 15 minutes.
    #[serde(default)]
    pub recently_missed: Option<String>,
    /// Settings of the ring's streams that can cost messages, each with its remedy. One node reports them for the ring.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why the failure of one NATS server would lose dead letters. Other nodes learn of it from the alert.
    #[serde(skip)]
    pub(crate) weak_letter_stream: Option<String>,
}

impl ConsumerReport {
    /// Keeps the partitions with the most lag.
    pub(crate) fn shortened(self) -> Self {
        let mut partitions = Vec::from_iter(self.partitions);
        partitions.shared_sort_by_key(|(_, lag)| Reverse(*lag));
        Self { partitions: partitions.into_iter().take(BROADCAST_PARTITIONS_MAX).collect(), ..self }
    }

    /// A paused owner drops its waiting messages once the running ones have ended.
    pub(crate) fn may_handle_messages(&self) -> bool {
        let has_messages = self.lag > self.relay_lag;
        let gets_messages = !self.paused && !self.partitions.is_empty();

        has_messages || gets_messages
    }

    pub(super) fn describe_excessive_lag(&self) -> Option<String> {
        if self.relay_lag > self.lag_alert {
            return Some(format!("the ring is at least {} messages behind in stream {}", self.relay_lag, self.stream));
        }

        let (partition, lag) = self.partitions.iter().max_by_key(|(_, lag)| **lag)?;
        (*lag > self.lag_alert)
            .then(|| format!("partition {partition} of stream {} is {lag} messages behind", self.stream))
    }
}
