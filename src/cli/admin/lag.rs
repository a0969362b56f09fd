//! Combines the nodes' reports on a consumed stream, for `status`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use crate::admin::Overview;
use crate::health::NodeLoad;
use crate::types::{CollectByInsertion, PartitionId, SharedSort};

/// Number of partitions in the text output.
const LISTED_MAX: usize = 8;

#[derive(Serialize)]
pub(super) struct StreamLag {
    stream: String,
    lag: u64,
    blocked_keys: u64,
    paused: bool,
    partitions: BTreeMap<PartitionId, u64>,
    /// Number of partitions whose current owner has not reported their lag.
    unreported: usize,
}

impl StreamLag {
    /// `None` if no node consumes a stream.
    pub(super) fn new(overview: &Overview, loads: &[NodeLoad]) -> Option<Self> {
        let is_live =
            |load: &&NodeLoad| overview.nodes.iter().any(|node| node.node == load.node && node.state.is_live());
        let reports = loads.iter().filter(is_live).filter_map(|load| Some((&load.node, load.consumer.as_ref()?)));
        let reports: BTreeMap<_, _> = reports.collect_by_insertion();

        let partitions = overview.partitions.iter().filter_map(|entry| {
            Some((entry.partition, *reports.get(entry.owner.as_ref()?)?.partitions.get(&entry.partition)?))
        });
        let partitions: BTreeMap<_, _> = partitions.collect_by_insertion();

        Some(Self {
            stream: reports.values().next()?.stream.clone(),
            lag: reports.values().map(|report| report.lag).sum(),
            blocked_keys: reports.values().map(|report| report.blocked_keys).sum(),
            paused: reports.values().any(|report| report.paused),
            unreported: overview.partitions.len() - partitions.len(),
            partitions,
        })
    }

    /// The names and texts of the rows in the status table.
    pub(super) fn rows(&self) -> Vec<(&'static str, String)> {
        let mut summary = format!("{}, lag {}", self.stream, self.lag);
        for (count, label) in
            [(self.blocked_keys, "blocked keys"), (self.unreported as u64, "partitions without a report")]
        {
            if count > 0 {
                summary += &format!(", {label}: {count}");
            }
        }

        if self.paused {
            summary += ", paused";
        }

        let mut behind = Vec::from_iter(self.partitions.iter().filter(|(_, lag)| **lag > 0));
        behind.shared_sort_by_key(|(_, lag)| Reverse(**lag));

        let listed =
            behind.iter().take(LISTED_MAX).map(|(partition, lag)| ("", format!("partition {partition}: lag {lag}")));
        let more =
            (behind.len() > LISTED_MAX).then(|| ("", format!("and {} more; see --json", behind.len() - LISTED_MAX)));
        [("stream", summary)].into_iter().chain(listed).chain(more).collect()
    }
}
