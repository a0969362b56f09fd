//! Merges the running nodes' views of the ring into one [`PartitionCell`] per partition, and describes what changed
//! since the last update.
//!
//! Does no I/O. Start at `MergedRingState::update`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::poll::{PolledPartition, PolledStatus};
use crate::admin::NodeReports;
use crate::cli::common::status_text::format_elapsed;
use crate::rpc::status::{CatchUpProgress, LISTED_MAX, PartitionLearner, Suspended, WaitingPartition};
use crate::types::{PartitionId, Time};

/// Maximum number of events retained for display.
const EVENTS_MAX: usize = 200;

/// Latest status of each running node, or `None` if it has not responded yet. The caller leaves out nodes that cannot
/// serve: a partition whose owner is absent counts as not served.
pub(super) type PolledStatuses<'a> = BTreeMap<&'a str, Option<&'a PolledStatus>>;

/// Merged state of one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PartitionCell {
    pub(super) owner: Option<String>,
    pub(super) epoch: u64,
    pub(super) moving: bool,
    /// Whether the owner is running and serving the partition.
    pub(super) served: bool,
}

/// An event, with its time since the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TimedEvent {
    pub(super) elapsed: Duration,
    pub(super) text: String,
}

/// Latest merged view of the ring.
#[derive(Debug, Default)]
pub(super) struct MergedRingState {
    pub(super) cells: Vec<PartitionCell>,
    /// Handoffs in progress, as text to display.
    pub(super) moves: Vec<String>,
    /// Replicas that are catching up with their owners.
    pub(super) syncs: CatchUpProgress,
    /// Partitions that have lost all replicas and are waiting for one to return. Only the `waiting` and
    /// `waiting_partitions` fields are filled in.
    pub(super) waiting: NodeReports,
    pub(super) events: VecDeque<TimedEvent>,
    /// Start of the current period in which some partition is not served. Startup does not count.
    outage_since: Option<Time>,
    /// Whether all partitions have ever been served at the same time.
    was_complete: bool,
}

impl MergedRingState {
    /// Records an event for display.
    pub(super) fn record_event(&mut self, elapsed: Duration, text: String) {
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }

        self.events.push_back(TimedEvent { elapsed, text });
    }

    /// Number of partitions that `node` owns.
    pub(super) fn owned_count(&self, node: &str) -> usize {
        self.cells.iter().filter(|cell| cell.owner.as_deref() == Some(node)).count()
    }

    pub(super) fn served(&self) -> usize {
        self.cells.iter().filter(|cell| cell.served).count()
    }

    /// Whether the ring has been seen and all its partitions are served.
    pub(super) fn is_complete(&self) -> bool {
        !self.cells.is_empty() && self.served() == self.cells.len()
    }

    /// Updates the view from the latest statuses. Returns lines describing the changes.
    pub(super) fn update(&mut self, statuses: &PolledStatuses<'_>, now: Time) -> Vec<String> {
        let next = merge(statuses);
        self.moves = moves_in_progress(statuses);
        self.syncs = syncs_in_progress(statuses);
        self.waiting = waiting(statuses);

        if next.is_empty() {
            return self.mark_all_unserved(now);
        }

        let mut lines = changes(&self.cells, &next);
        self.cells = next;
        lines.extend(self.track_outage(now));

        lines
    }

    /// No running node has been polled, so no partition is served.
    fn mark_all_unserved(&mut self, now: Time) -> Vec<String> {
        self.cells.iter_mut().for_each(|cell| (cell.served, cell.moving) = (false, false));
        self.track_outage(now).into_iter().collect()
    }

    /// Returns a line when all partitions are first served, and when a later outage starts or ends.
    fn track_outage(&mut self, now: Time) -> Option<String> {
        let total = self.cells.len();
        let missing = self.cells.len() - self.served();
        match (self.outage_since, missing) {
            (None, 1..) if self.was_complete => {
                self.outage_since = Some(now);
                Some(format!("{missing} of {total} partitions have no serving owner"))
            }
            (Some(since), 0) => {
                self.outage_since = None;
                Some(format!("all {total} partitions are served again after {}", format_elapsed(now.since(since))))
            }
            (None, 0) if total > 0 && !self.was_complete => {
                self.was_complete = true;
                Some(format!("all {total} partitions are served"))
            }
            _ => None,
        }
    }
}

/// For each partition, takes the view with the highest epoch. Ties go to the owner's own view, because only the owner
/// knows whether the partition is starting or moving.
fn merge(statuses: &PolledStatuses<'_>) -> Vec<PartitionCell> {
    let count = available_statuses(statuses).map(|(_, polled)| polled.partitions.len()).max().unwrap_or(0);
    let newest_view = |index: usize| {
        let views =
            available_statuses(statuses).filter_map(|(node, polled)| Some((node, polled.partitions.get(index)?)));
        views.max_by_key(|(node, polled_partition)| {
            (polled_partition.epoch, polled_partition.owner.as_deref() == Some(*node))
        })
    };

    (0..count).map(|index| newest_view(index).map(|(_, view)| cell(view, statuses)).unwrap_or_default()).collect()
}

fn available_statuses<'a>(statuses: &PolledStatuses<'a>) -> impl Iterator<Item = (&'a str, &'a PolledStatus)> {
    statuses.iter().filter_map(|(node, polled)| Some((*node, (*polled)?)))
}

fn cell(polled_partition: &PolledPartition, statuses: &PolledStatuses<'_>) -> PartitionCell {
    // An exited owner serves nothing, even if other nodes still list it. A suspended owner, which cannot renew its
    // lease, reports whether it is still serving. An owner that has not been polled yet is assumed to serve.
    let owner = polled_partition.owner.as_deref().and_then(|owner| statuses.get(owner));
    let serves = |polled: &PolledStatus| polled.phase != "suspended" || serves_while_suspended(polled.suspended);
    let owner_can_serve = owner.is_some_and(|latest| latest.is_none_or(serves));
    let moving = polled_partition.state == "moving";

    PartitionCell {
        owner: polled_partition.owner.clone(),
        epoch: polled_partition.epoch,
        moving,
        served: owner_can_serve && (moving || polled_partition.state == "serving"),
    }
}

fn serves_while_suspended(suspended: Option<Suspended>) -> bool {
    suspended.is_some_and(|suspended| suspended.serves_with_copies)
}

/// Replica syncs in progress, as reported by the owners.
fn syncs_in_progress(statuses: &PolledStatuses<'_>) -> CatchUpProgress {
    let syncs_of_node = |(node, polled): (&str, &PolledStatus)| {
        let numbered = polled.partitions.iter().zip((0..).map(PartitionId::new));
        let syncs = numbered.flat_map(|(polled_partition, partition)| {
            let learners = polled_partition.learners.iter().cloned();
            learners.filter_map(move |learner| Some(PartitionLearner { partition, from: node.parse().ok()?, learner }))
        });

        CatchUpProgress::of(syncs, LISTED_MAX)
    };

    CatchUpProgress::merge(available_statuses(statuses).map(syncs_of_node), LISTED_MAX)
}

/// Partitions that have lost all replicas and are waiting for one to return, from the node that reports the most.
fn waiting(statuses: &PolledStatuses<'_>) -> NodeReports {
    let waiting_partitions = |polled: &PolledStatus| {
        let numbered = polled.partitions.iter().zip(0_u16..);
        numbered
            .filter_map(|(polled_partition, number)| {
                Some(WaitingPartition { partition: PartitionId::new(number), waits: polled_partition.waits.clone()? })
            })
            .collect::<Vec<_>>()
    };

    let waiting = available_statuses(statuses)
        .map(|(_, polled)| waiting_partitions(polled))
        .max_by_key(Vec::len)
        .unwrap_or_default();

    NodeReports { waiting_partitions: waiting.len(), waiting, ..NodeReports::default() }
}

/// Moves in progress, formatted as `17: node-1 → node-3`.
fn moves_in_progress(statuses: &PolledStatuses<'_>) -> Vec<String> {
    let moves =
        available_statuses(statuses).flat_map(|(node, polled)| polled.moves.iter().map(move |handoff| (node, handoff)));
    moves.map(|(node, handoff)| format!("{}: {node} → {}", handoff.partition, handoff.to)).collect()
}

/// Summarises ownership changes, one line per pair of old and new owner.
fn changes(before: &[PartitionCell], after: &[PartitionCell]) -> Vec<String> {
    let unowned = PartitionCell::default();
    let mut moved: BTreeMap<(Option<&str>, &str), usize> = BTreeMap::new();
    for (index, cell) in after.iter().enumerate() {
        let old = before.get(index).unwrap_or(&unowned);
        if let Some(owner) = cell.owner.as_deref().filter(|owner| old.owner.as_deref() != Some(*owner)) {
            *moved.entry((old.owner.as_deref(), owner)).or_default() += 1;
        }
    }

    let line = |((from, to), count): ((Option<&str>, &str), usize)| {
        let partitions = if count == 1 { "1 partition".to_owned() } else { format!("{count} partitions") };
        from.map_or_else(|| format!("{to} owns {partitions}"), |from| format!("{partitions}: {from} → {to}"))
    };

    moved.into_iter().map(line).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::rpc::status::{LearnerStatus, LossWait};
    use crate::types::NodeName;

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    /// Partitions as `owner:epoch:state`.
    fn polled(partitions: &[&str]) -> PolledStatus {
        let parse = |text: &&str| {
            let parts: Vec<&str> = text.split(':').collect();
            let owner = (!parts[0].is_empty()).then(|| parts[0].to_owned());
            let epoch = parts[1].parse().unwrap();
            let state = parts[2].to_owned();

            PolledPartition { owner, epoch, state, ..PolledPartition::default() }
        };

        let partitions = partitions.iter().map(parse).collect();
        PolledStatus { phase: "active".to_owned(), partitions, ..PolledStatus::default() }
    }

    fn update(ring_state: &mut MergedRingState, nodes: &[(&'static str, PolledStatus)], now: Time) -> Vec<String> {
        ring_state.update(&nodes.iter().map(|(node, polled)| (*node, Some(polled))).collect(), now)
    }

    #[test]
    fn highest_epoch_wins_and_the_owner_breaks_ties() {
        let mut ring_state = MergedRingState::default();
        let a = polled(&["a:1:moving", "b:2:serving"]);
        let b = polled(&["a:1:serving", "a:1:orphaned"]);

        update(&mut ring_state, &[("a", a), ("b", b)], at(0));
        let owners: Vec<_> = ring_state.cells.iter().map(|cell| cell.owner.clone().unwrap()).collect();
        assert_eq!(owners, ["a", "b"]);
        assert!(ring_state.cells[0].moving && ring_state.cells[0].served && ring_state.is_complete());
    }

    #[test]
    fn crash_is_an_outage_until_failover_completes() {
        let mut ring_state = MergedRingState::default();
        let all_serving = || polled(&["a:1:serving", "b:1:serving", "b:1:serving"]);
        let lines = update(&mut ring_state, &[("a", all_serving()), ("b", all_serving())], at(1));
        assert_eq!(lines, ["a owns 1 partition", "b owns 2 partitions", "all 3 partitions are served"]);

        let lines = update(&mut ring_state, &[("a", all_serving())], at(2));
        assert_eq!(lines, ["2 of 3 partitions have no serving owner"]);
        assert_eq!((ring_state.served(), ring_state.owned_count("b")), (1, 2));

        let lines = update(&mut ring_state, &[("a", polled(&["a:1:serving", "a:2:serving", "a:2:serving"]))], at(5));
        assert_eq!(lines, ["2 partitions: b → a", "all 3 partitions are served again after 3.0 s"]);
    }

    #[test]
    fn shows_syncs_and_whether_a_suspended_node_serves() {
        let learner = LearnerStatus {
            node: NodeName::new("b").unwrap(),
            caught_up: false,
            copied_bytes: 5,
            total_bytes: Some(9),
            bytes_per_second: None,
            remaining_seconds: None,
        };

        let mut a = polled(&["b:1:serving", "a:1:serving"]);
        a.partitions[1].learners = vec![learner];
        a.partitions[0].waits = Some(LossWait::until_accepted(Vec::new()));
        a.phase = "suspended".to_owned();

        let mut ring_state = MergedRingState::default();
        update(&mut ring_state, &[("a", a.clone()), ("b", polled(&["b:1:serving", "a:1:serving"]))], at(0));

        let syncs = &ring_state.syncs;
        let listed: Vec<_> = syncs.listed.iter().map(|sync| (sync.partition.get(), sync.from.as_str())).collect();
        assert_eq!((syncs.learners, syncs.copied_bytes, listed), (1, 5, vec![(1, "a")]));
        assert_eq!((ring_state.waiting.waiting.len(), ring_state.served()), (1, 1));

        a.suspended = Some(Suspended { serves_with_copies: true, remaining_seconds: 3.0 });
        update(&mut ring_state, &[("a", a), ("b", polled(&["b:1:serving", "a:1:serving"]))], at(1));
        assert_eq!(ring_state.served(), 2);
    }

    #[test]
    fn when_all_are_gone_nothing_is_served() {
        let mut ring_state = MergedRingState::default();
        update(&mut ring_state, &[("a", polled(&["a:1:serving"]))], at(1));
        assert_eq!(update(&mut ring_state, &[], at(2)), ["1 of 1 partitions have no serving owner"]);
        assert_eq!(update(&mut ring_state, &[], at(3)), Vec::<String>::new());
    }

    #[test]
    fn event_history_is_bounded() {
        let mut ring_state = MergedRingState::default();
        (0..EVENTS_MAX + 5).for_each(|n| ring_state.record_event(Duration::ZERO, n.to_string()));
        assert_eq!((ring_state.events.len(), ring_state.events[0].text.as_str()), (EVENTS_MAX, "5"));
    }
}
