//! Formats node status reports as text: replica syncs, suspended nodes and waiting partitions. Does no I/O.

use std::time::Duration;

use bytesize::ByteSize;

use crate::admin::{NodeReports, SuspendedNode};
use crate::rpc::status::{
    CatchUpProgress, LearnerStatus, LossWait, LossWaitKind, PartitionLearner, Suspended, WaitingPartition,
};
use crate::types::NodeName;

/// Maximum number of partitions listed on one line.
const PARTITIONS_LISTED_MAX: usize = 8;

/// Waiting partitions share a line if they wait for the same thing and lost the same nodes.
type WaitGroupKey<'a> = (LossWaitKind, Vec<&'a NodeName>);

/// Formats a sync's progress, omitting unknown parts: `1.2 MB of 4.5 MB, 900.0 kB/s, 4 s left`.
pub(in crate::cli) fn progress(learner: &LearnerStatus) -> String {
    let LearnerStatus { copied_bytes, total_bytes, bytes_per_second, remaining_seconds, .. } = *learner;
    match total_bytes {
        None if copied_bytes == 0 => "not started".to_owned(),
        total_bytes => format_progress(copied_bytes, total_bytes, bytes_per_second, remaining_seconds),
    }
}

fn format_progress(
    copied_bytes: u64,
    total_bytes: Option<u64>,
    bytes_per_second: Option<u64>,
    remaining_seconds: Option<f64>,
) -> String {
    let mut text = format_bytes(copied_bytes);
    for part in [
        total_bytes.map(|total| format!(" of {}", format_bytes(total))),
        bytes_per_second.map(|rate| format!(", {}/s", format_bytes(rate))),
        remaining_seconds.map(|seconds| format!(", {} left", format_seconds(seconds))),
    ] {
        text.push_str(&part.unwrap_or_default());
    }

    text
}

/// Summarises all syncs: `14 in progress: 34.1 MB of 80.0 MB, 12.0 MB/s, 4 s left`. Returns `None` if there are none.
pub(in crate::cli) fn sync_summary(syncs: &CatchUpProgress) -> Option<String> {
    let CatchUpProgress { learners, copied_bytes, total_bytes, bytes_per_second, remaining_seconds, .. } = *syncs;
    let rate = Some(bytes_per_second).filter(|rate| *rate > 0);

    // The size of a sync is unknown until it starts.
    let caveat =
        if syncs.listed.iter().any(|sync| sync.learner.total_bytes.is_none()) { " (started syncs only)" } else { "" };
    let details = || format!(": {}{caveat}", format_progress(copied_bytes, Some(total_bytes), rate, remaining_seconds));
    (learners > 0).then(|| format!("{learners} in progress{}", if total_bytes > 0 { details() } else { String::new() }))
}

/// `17: node-1 -> node-3  1.2 MB of 4.5 MB, …`.
fn sync_line(PartitionLearner { partition, from, learner }: &PartitionLearner) -> String {
    format!("{partition}: {from} -> {}  {}", learner.node, progress(learner))
}

/// One line each for the first `listed_max` syncs, then a count of the rest.
pub(in crate::cli) fn sync_lines(syncs: &CatchUpProgress, listed_max: usize) -> Vec<String> {
    let listed = syncs.listed.iter().take(listed_max).map(sync_line);
    let more = syncs.learners.saturating_sub(syncs.listed.len().min(listed_max));
    listed.chain((more > 0 && listed_max > 0).then(|| format!("and {more} more"))).collect()
}

/// `serves requests that all replicas confirm, for another 21 s`.
pub(in crate::cli) fn while_suspended(suspended: Suspended) -> String {
    match suspended.serves_with_copies {
        true => format!(
            "serves requests that all replicas confirm, for another {}",
            format_seconds(suspended.remaining_seconds)
        ),
        false => "serves no requests".to_owned(),
    }
}

/// Lists the suspended nodes and whether each is serving.
pub(in crate::cli) fn suspended_nodes(nodes: &[SuspendedNode]) -> Option<String> {
    let describe = |node: &SuspendedNode| format!("{} ({})", node.node, while_suspended(node.suspended));
    (!nodes.is_empty()).then(|| nodes.iter().map(describe).collect::<Vec<_>>().join(", "))
}

/// `all replicas lost (node-1, node-2); waiting another 21 s; …`.
pub(in crate::cli) fn loss_wait(wait: &LossWait) -> String {
    let lost_nodes = names(&wait.lost);
    let state = match (wait.what, wait.remaining_seconds.map(format_seconds)) {
        (LossWaitKind::EmptyStart, Some(time)) => format!("all replicas lost ({lost_nodes}); waiting another {time}"),
        (_, Some(time)) => format!("waiting for {lost_nodes}, for at most {time}"),
        (_, None) => format!("waiting for {lost_nodes}"),
    };

    format!("{state}; {}", wait.hint)
}

/// One line per group of waiting partitions, then a count of those not listed.
pub(in crate::cli) fn waiting_lines(reports: &NodeReports) -> Vec<String> {
    let mut groups: Vec<(WaitGroupKey<'_>, Vec<&WaitingPartition>)> = Vec::new();
    for waiting in &reports.waiting {
        let mut lost: Vec<&NodeName> = waiting.waits.lost.iter().collect();
        lost.sort_unstable();

        let key = (waiting.waits.what, lost);
        match groups.iter_mut().find(|(group_key, _)| *group_key == key) {
            Some((_, partitions)) => partitions.push(waiting),
            None => groups.push((key, vec![waiting])),
        }
    }

    let line = |(_, partitions): &(_, Vec<&WaitingPartition>)| {
        // Partitions in a group started waiting at almost the same time, so show only the longest remaining wait.
        let remaining = |waiting: &WaitingPartition| waiting.waits.remaining_seconds.unwrap_or_default();
        let longest = partitions.iter().max_by(|a, b| remaining(a).total_cmp(&remaining(b)));
        let text = longest.map(|waiting| loss_wait(&waiting.waits)).unwrap_or_default();
        let numbers: Vec<String> =
            partitions.iter().take(PARTITIONS_LISTED_MAX).map(|waiting| waiting.partition.to_string()).collect();
        let more = partitions.len().saturating_sub(PARTITIONS_LISTED_MAX);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let noun = if partitions.len() == 1 { "partition" } else { "partitions" };

        format!("{noun} {}{more}: {text}", numbers.join(" "))
    };

    let more = reports.waiting_partitions.saturating_sub(reports.waiting.len());
    groups.iter().map(line).chain((more > 0).then(|| format!("and {more} more partitions"))).collect()
}

/// Joins names with commas.
pub(in crate::cli) fn names(names: &[NodeName]) -> String {
    names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}

fn format_bytes(count: u64) -> String {
    ByteSize::b(count).display().si().to_string()
}

/// Formats seconds, with one decimal below 10 s.
fn format_seconds(seconds: f64) -> String {
    if seconds < 10.0 { format!("{seconds:.1} s") } else { format!("{seconds:.0} s") }
}

/// Formats a duration to a tenth of a second: `1.5 s`.
pub(in crate::cli) fn format_elapsed(elapsed: Duration) -> String {
    format!("{:.1} s", elapsed.as_secs_f64())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::PartitionId;

    fn name(text: &str) -> NodeName {
        NodeName::new(text).unwrap()
    }

    fn sync(partition: u16, copied_bytes: u64, total_bytes: Option<u64>) -> PartitionLearner {
        let learner = LearnerStatus {
            node: name("node-3"),
            caught_up: false,
            copied_bytes,
            total_bytes,
            bytes_per_second: total_bytes.map(|_| 900_000),
            remaining_seconds: total_bytes.map(|_| 3.62),
        };

        PartitionLearner { partition: PartitionId::new(partition), from: name("node-1"), learner }
    }

    #[test]
    fn syncs_have_a_summary_and_a_bounded_list() {
        let syncs =
            CatchUpProgress::of([sync(17, 1_200_000, Some(4_500_000)), sync(18, 0, None), sync(19, 0, None)], 64);
        assert_eq!(
            sync_summary(&syncs).unwrap(),
            "3 in progress: 1.2 MB of 4.5 MB, 900.0 kB/s, 3.7 s left (started syncs only)"
        );

        let first = "17: node-1 -> node-3  1.2 MB of 4.5 MB, 900.0 kB/s, 3.6 s left";
        assert_eq!(sync_lines(&syncs, 2), [first, "18: node-1 -> node-3  not started", "and 1 more"]);
        assert_eq!((sync_summary(&CatchUpProgress::default()), sync_lines(&syncs, 0)), (None, Vec::new()));
    }

    #[test]
    fn partitions_with_the_same_wait_share_a_line_with_a_hint() {
        let waiting = |partition, waits| WaitingPartition { partition: PartitionId::new(partition), waits };
        let lost = || vec![name("a"), name("b")];
        let reports = NodeReports {
            waiting_partitions: 6,
            waiting: vec![
                waiting(1, LossWait::until_empty_start(lost(), 21.4)),
                waiting(4, LossWait::until_empty_start(vec![name("b"), name("a")], 19.0)),
                waiting(2, LossWait::until_accepted(lost())),
                waiting(3, LossWait::until_accepted(lost())),
            ],
            ..NodeReports::default()
        };

        let lines = waiting_lines(&reports);
        let hint = &reports.waiting[0].waits.hint;
        assert_eq!(lines[0], format!("partitions 1 4: all replicas lost (a, b); waiting another 21 s; {hint}"));
        assert!(lines[1].starts_with("partitions 2 3: waiting for a, b; start those nodes with their files"));
        assert!(lines[1].contains("only if none of them has files, run 'nats-ring on-loss accept'"), "{lines:?}");
        assert_eq!(lines[2], "and 2 more partitions");
    }

    #[test]
    fn suspended_nodes_show_whether_they_serve() {
        let nodes = [(true, 20.96), (false, 0.0)].map(|(serves_with_copies, remaining_seconds)| SuspendedNode {
            node: name("a"),
            suspended: Suspended { serves_with_copies, remaining_seconds },
        });

        let text = suspended_nodes(&nodes).unwrap();
        assert_eq!(text, "a (serves requests that all replicas confirm, for another 21 s), a (serves no requests)");
        assert_eq!(suspended_nodes(&[]), None);
    }
}
