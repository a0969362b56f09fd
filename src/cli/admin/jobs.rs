//! Combines the nodes' reports on their jobs, for `status`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::survey::RingSurvey;
use crate::cli::common::output::one_line;
use crate::health::JobCounts;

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
    let JobCounts { running, waiting, finished, oldest_wait_ms } = *counts;
    let mut text = format!("{}: {running} running, {waiting} waiting", one_line(operation));

    if let seconds @ 1.. = oldest_wait_ms / 1000 {
        text += &format!(", the oldest for {}", humantime::format_duration(Duration::from_secs(seconds)));
    }

    if finished > 0 {
        text += &format!(", {finished} with a pending result");
    }

    text
}
