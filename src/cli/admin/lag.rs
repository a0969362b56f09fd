//! Combines the nodes' reports on a consumed stream, for `status`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::survey::RingSurvey;
use crate::cli::common::output::one_line;
use crate::consumer::StreamStatus;
use crate::types::{CollectByInsertion, PartitionId, SharedSort};

/// Number of partitions in the text output.
const LISTED_MAX: usize = 8;

#[derive(Serialize)]
pub(super) struct StreamLag {
    stream: String,
    lag: u64,
    /// Otherwise `lag` counts only the messages that some node has reported.
    lag_is_known: bool,
    blocked_keys: u64,
    paused: bool,
    partitions: BTreeMap<PartitionId, u64>,
    /// Number of partitions whose current owner has not reported their lag.
    unreported: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

impl StreamLag {
    /// `None` if no node consumes a stream.
    pub(super) fn new(survey: &RingSurvey) -> Option<Self> {
        let overview = &survey.overview;
        let reports = survey.consumer_reports();

        let partitions = overview.partitions.iter().filter_map(|entry| {
            Some((entry.partition, *reports.get(entry.owner.as_ref()?)?.partitions.get(&entry.partition)?))
        });
        let partitions: BTreeMap<_, _> = partitions.collect_by_insertion();

        Some(Self {
            stream: reports.values().next()?.stream.clone(),
            lag: reports.values().map(|report| report.lag).sum(),
            lag_is_known: partitions.len() == overview.partitions.len(),
            warnings: reports.values().flat_map(|report| report.warnings.clone()).collect(),
            blocked_keys: reports.values().map(|report| report.blocked_keys).sum(),
            paused: reports.values().any(|report| report.paused),
            unreported: overview.partitions.len() - partitions.len(),
            partitions,
        })
    }

    pub(super) fn known(&self) -> Option<u64> {
        self.lag_is_known.then_some(self.lag)
    }

    /// The names and texts of the rows in the status table.
    pub(super) fn rows(&self) -> Vec<(&'static str, String)> {
        let lag = self.known().map_or("unknown".to_owned(), |lag| lag.to_string());
        let mut summary = format!("{}, lag {lag}", self.stream);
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
        let warnings = self.warnings.iter().map(|warning| ("warning", one_line(warning)));

        [("stream", summary)].into_iter().chain(listed).chain(more).chain(warnings).collect()
    }
}

pub(super) fn describe_stored_lag(status: &StreamStatus) -> String {
    match status.lag {
        Some(lag) if status.lag_is_exact => lag.to_string(),
        Some(lag) => format!("at most {lag}"),
        None => "unknown".to_owned(),
    }
}
