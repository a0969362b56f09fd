//! Combines the nodes' reports on their jobs, for `status` and `drain`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::survey::RingSurvey;
use crate::cli::common::output::one_line;
use crate::health::{Health, JobCounts};
use crate::types::NodeName;

/// The jobs of the whole ring, by operation.
pub(super) fn totals(survey: &RingSurvey) -> BTreeMap<&str, JobCounts> {
    let mut totals = BTreeMap::<&str, JobCounts>::new();

    for (operation, counts) in survey.current_loads().flat_map(|load| &load.jobs) {
        totals.entry(operation).or_default().add(counts);
    }

    totals
}

/// `charge: 20 running, 135 waiting, the oldest for 42s`.
pub(super) fn describe(operation: &str, counts: &JobCounts) -> String {
    let JobCounts { running, waiting, finished, oldest_wait_ms, delaying_moves } = *counts;
    let mut text = format!("{}: {running} running, {waiting} waiting", one_line(operation));

    if let seconds @ 1.. = oldest_wait_ms / 1000 {
        text += &format!(", the oldest for {}", humantime::format_duration(Duration::from_secs(seconds)));
    }

    if finished > 0 {
        text += &format!(", {finished} with a pending result");
    }

    if delaying_moves > 0 {
        text += &format!("; moves wait for {delaying_moves} running");
    }

    text
}

/// The running jobs for which the node's moves are waiting, by operation.
pub(super) fn delaying_moves_of(node: &NodeName, health: Health) -> BTreeMap<String, u64> {
    let jobs = health.load.into_iter().filter(|load| load.node == *node).flat_map(|load| load.jobs);

    jobs.map(|(operation, counts)| (operation, counts.delaying_moves)).filter(|(_, count)| *count > 0).collect()
}
