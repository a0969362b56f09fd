//! `stream status`: the progress that a ring's bucket has, together with the reports of its nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use crate::cli::admin::lag::{StreamLag, describe_stored_lag};
use crate::cli::admin::survey::RingSurvey;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Table, one_line};
use crate::consumer::StreamStatus;

#[derive(Serialize)]
struct StreamReport {
    #[serde(flatten)]
    stored: StreamStatus,
    running: bool,
    /// Also counts those that are not listed.
    blocked_keys: u64,
    stalled: BTreeSet<String>,
    warnings: BTreeSet<String>,
}

pub(super) async fn show(client: &ClientArgs) -> CommandResult {
    let survey = RingSurvey::take(client, Duration::ZERO).await?;
    let stored = StreamStatus::read(&client.connect().await?, &client.platform).await?;

    let no_stream = format!("ring '{}' has not consumed a stream: check --platform", client.platform);
    let report = combine(stored.ok_or_else(|| CliError::new(Code::Usage, no_stream))?, &survey);

    let mut output = client.output();
    if output.json { output.document(&report) } else { write_report(&report, &mut output) }
}

fn combine(mut stored: StreamStatus, survey: &RingSurvey) -> StreamReport {
    let reports = survey.consumer_reports();

    // The bucket is more recent, but the nodes know which of the messages that they have read are selected.
    if !stored.lag_is_exact
        && let Some(lag) = StreamLag::new(survey).and_then(|lag| lag.known())
    {
        stored.lag = Some(lag);
        stored.lag_is_exact = stored.filters.is_empty() || reports.values().all(|report| report.relay_lag == 0);
    }

    let reported_keys: u64 = reports.values().map(|report| report.blocked_keys).sum();

    StreamReport {
        running: !reports.is_empty(),
        blocked_keys: reported_keys.max(stored.blocked.len() as u64),
        stalled: reports.values().filter_map(|report| report.stalled.clone()).collect(),
        warnings: reports.values().flat_map(|report| report.warnings.clone()).collect(),
        stored,
    }
}

fn write_report(report: &StreamReport, output: &mut Output) -> CommandResult {
    let stored = &report.stored;
    let paused = if stored.paused { ", paused" } else { "" };
    let stopped = if report.running { "" } else { ", no node is running" };

    let mut rows = vec![("stream", format!("{}{paused}{stopped}", stored.stream))];
    rows.extend(stored.message_key.clone().map(|key| ("key", key)));
    rows.extend(stored.filters.iter().map(|filter| ("filter", filter.clone())));
    rows.push(("position", describe_position(stored)));
    rows.push(("lag", describe_stored_lag(stored)));

    let blocked =
        stored.blocked.iter().map(|each| format!("message {} of key '{}': {}", each.sequence, each.key, each.error));
    let unlisted = report.blocked_keys - stored.blocked.len() as u64;
    rows.extend(blocked.chain(describe_unlisted(unlisted)).map(|text| ("blocked", text)));

    // A node's reason is often just its oldest blocked message.
    let is_listed =
        |text: &String| rows.iter().any(|(name, row)| *name == "blocked" && text.ends_with(&format!(": {row}")));
    let stalled = Vec::from_iter(report.stalled.iter().filter(|text| !is_listed(text)));

    rows.extend(stalled.into_iter().map(|text| ("stalled", text.clone())));
    rows.extend(stored.missed.iter().map(|text| ("missed", text.clone())));
    rows.extend(report.warnings.iter().map(|text| ("warning", text.clone())));

    let mut table = Table::default();
    rows.into_iter().for_each(|(name, text)| table.row(vec![name.into(), one_line(&text).into()]));

    output.table(&table)
}

/// The bucket lists only the oldest blocked keys, and a node can report a key before it has stored it there.
fn describe_unlisted(keys: u64) -> Option<String> {
    match keys {
        0 => None,
        1 => Some("1 key that is not listed here".to_owned()),
        _ => Some(format!("{keys} keys that are not listed here")),
    }
}

fn describe_position(stored: &StreamStatus) -> String {
    let Some((position, read_through)) = stored.position.zip(stored.read_through) else {
        return "one for each partition, in its JetStream consumer".to_owned();
    };

    if stored.replaced {
        return format!("unknown: it was {position} before the stream was recreated or rolled back");
    }

    let end = stored.last_sequence.map(|last| format!(" of {last}")).unwrap_or_default();
    format!("{position}, read through {read_through}{end}")
}
