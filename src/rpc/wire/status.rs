//! Node status that the ring's records do not hold: replica catch-up, suspension, and partitions waiting after a loss.
//!
//! The same JSON fields appear in responses over HTTP, on `<ring>.stats` and `<ring>.ring`, and on
//! `<ring>.node.<node>.<incarnation>.status`, which operators query on each node. Times are durations from now.
//!
//! These are result types: [`Status`](crate::Status) and [`Admin`](crate::admin::Admin) return them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{NodeName, PartitionId, RingName, SharedSort};

/// Maximum number of learners, and of waiting partitions, that are listed individually.
pub(crate) const LISTED_MAX: usize = 64;
/// Starts the `not_ready` reason of a node whose self-probe fails. `nats-ring status` looks for it.
pub(crate) const UNREACHABLE_PREFIX: &str = "unreachable over NATS: ";
/// The `not_ready` reason of a node that is about to drain. `nats-ring drain` and `safe-to-stop` look for it.
pub(crate) const SHUTTING_DOWN: &str = "this node is shutting down";

/// The payload of a status request that asks whether the node has come to rest after `nats-ring stream pause`. The
/// response is a JSON boolean. A release before 0.8 responds with its status.
pub(crate) const PAUSE_QUERY: &[u8] = b"pause";

/// Progress of a learner: a replica that is catching up.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LearnerStatus {
    /// The learner's node.
    pub node: NodeName,
    /// Whether the learner has all writes and is waiting to join the in-sync set.
    pub caught_up: bool,
    /// Bytes transferred by the full sync so far; zero if no full sync is needed.
    pub copied_bytes: u64,
    /// Estimated size of the full sync; `None` if none has started or the service gives no estimate.
    pub total_bytes: Option<u64>,
    /// Transfer rate so far; `None` if unknown.
    pub bytes_per_second: Option<u64>,
    /// Estimated time remaining at that rate; `None` if unknown.
    pub remaining_seconds: Option<f64>,
}

/// Status of a node whose lease has expired but which has not been evicted.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Suspended {
    /// Whether the node still serves partitions that have followers, with all followers confirming each request.
    pub serves_with_copies: bool,
    /// How much longer it may do so without a successful heartbeat; 0 if it is not serving.
    pub remaining_seconds: f64,
}

/// The event that a lost partition is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossWaitKind {
    /// The time when the old in-sync set, which may only be isolated, can no longer serve. The partition then starts
    /// empty automatically.
    EmptyStart,
    /// The return of a node with a replica, or an operator's acceptance that its data is lost.
    Acceptance,
}

/// Why a partition whose replicas are all lost, or may be old, has no owner yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LossWait {
    /// The awaited event.
    #[serde(rename = "for")]
    pub what: LossWaitKind,
    /// The nodes that held the replicas.
    pub lost: Vec<NodeName>,
    /// Remaining wait; `None` if it lasts until an operator acts.
    pub remaining_seconds: Option<f64>,
    /// Suggested action for the operator.
    pub hint: String,
}

impl LossWait {
    /// A wait that ends with an empty start in `remaining_seconds`.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn until_empty_start(lost: Vec<NodeName>, remaining_seconds: f64) -> Self {
        let hint =
            "the partition then starts empty automatically; run 'nats-ring on-loss wait' to prevent that".to_owned();
        Self { what: LossWaitKind::EmptyStart, lost, remaining_seconds: Some(remaining_seconds), hint }
    }

    /// A wait that ends when an operator accepts the loss.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn until_accepted(lost: Vec<NodeName>) -> Self {
        let hint = "start those nodes with their files, or follow the alert unused-files if they run already; if one \
                    has lost its files for good, stop it and run 'nats-ring forget NODE'; only if none of them has \
                    files, run 'nats-ring on-loss accept', which starts the partition empty, and once it is served, \
                    'nats-ring on-loss wait'"
            .to_owned();
        Self { what: LossWaitKind::Acceptance, lost, remaining_seconds: None, hint }
    }

    /// A wait for any one of the `awaited` nodes, because the files of the only node that is back may be old.
    pub(crate) fn until_second_node(ring: &RingName, awaited: Vec<NodeName>, remaining_seconds: Option<f64>) -> Self {
        let example = awaited.first().map_or("NODE", NodeName::as_str);
        let hint = format!(
            "the files of the one node that is back may be old, so start one of these nodes too; if a node's data is \
             gone for good, forget that node, as in '{}'",
            ring.command(format_args!("forget {example}"))
        );

        Self { what: LossWaitKind::Acceptance, lost: awaited, remaining_seconds, hint }
    }
}

/// A partition that is waiting after the loss of all its replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WaitingPartition {
    /// The partition.
    pub partition: PartitionId,
    /// The reason for the wait.
    #[serde(flatten)]
    pub waits: LossWait,
}

/// Progress of one learner of one partition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionLearner {
    /// The partition.
    pub partition: PartitionId,
    /// The partition's owner, which sends the data.
    pub from: NodeName,
    /// The learner and its progress.
    #[serde(flatten)]
    pub learner: LearnerStatus,
}

/// Aggregate progress of the learners that have not caught up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CatchUpProgress {
    /// Number of such learners. A node counts once per partition.
    pub learners: usize,
    /// Bytes transferred so far.
    pub copied_bytes: u64,
    /// Estimated total size of the full syncs that have started.
    pub total_bytes: u64,
    /// Combined transfer rate.
    pub bytes_per_second: u64,
    /// Estimated time to finish the started full syncs at that rate; `None` if unknown.
    pub remaining_seconds: Option<f64>,
    /// The first few learners, running transfers before queued ones.
    pub listed: Vec<PartitionLearner>,
}

impl CatchUpProgress {
    /// Aggregates the learners that have not caught up, listing at most `listed_max`.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn of(learners: impl IntoIterator<Item = PartitionLearner>, listed_max: usize) -> Self {
        let mut listed: Vec<PartitionLearner> = learners.into_iter().filter(|entry| !entry.learner.caught_up).collect();
        let mut total = Self { learners: listed.len(), ..Self::default() };
        for PartitionLearner { learner, .. } in &listed {
            total.copied_bytes += learner.copied_bytes;
            total.total_bytes += learner.total_bytes.unwrap_or(learner.copied_bytes);
            total.bytes_per_second += learner.bytes_per_second.unwrap_or(0);
        }

        listed.shared_sort_by_key(|entry| (entry.learner.bytes_per_second.is_none(), entry.partition));
        listed.truncate(listed_max);
        total.listed = listed;

        total.with_estimate()
    }

    /// Merges the reports of several nodes, listing at most `listed_max` learners.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn merge(reports: impl IntoIterator<Item = Self>, listed_max: usize) -> Self {
        let mut total = Self::default();
        for report in reports {
            total.learners += report.learners;
            total.copied_bytes += report.copied_bytes;
            total.total_bytes += report.total_bytes;
            total.bytes_per_second += report.bytes_per_second;
            total.listed.extend(report.listed);
        }

        total.listed.shared_sort_by_key(|entry| (entry.learner.bytes_per_second.is_none(), entry.partition));
        total.listed.truncate(listed_max);
        total.with_estimate()
    }

    fn with_estimate(mut self) -> Self {
        let remaining_bytes = self.total_bytes.saturating_sub(self.copied_bytes);
        self.remaining_seconds =
            (self.bytes_per_second > 0).then(|| round_to_tenths(remaining_bytes as f64 / self.bytes_per_second as f64));
        self
    }
}

/// Rounds to one decimal place.
fn round_to_tenths(seconds: f64) -> f64 {
    (seconds * 10.0).round() / 10.0
}

/// A node's response to a status request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatusAnswer {
    /// The responding node.
    pub node: NodeName,
    /// The start number of its incarnation.
    pub start: u64,
    /// One of `joining`, `active`, `suspended`, `draining` and `left`.
    pub phase: String,
    /// Why the node is not ready; `None` if it is ready.
    pub not_ready: Option<String>,
    /// Details of the suspension; `None` if the node is not suspended.
    pub suspended: Option<Suspended>,
    /// Progress of the learners of this node's partitions.
    pub copies_under_way: CatchUpProgress,
    /// Number of waiting partitions in this node's view of the ring.
    pub waiting_partitions: usize,
    /// The first few waiting partitions.
    pub waiting: Vec<WaitingPartition>,
}

impl StatusAnswer {
    /// Encodes the status as a JSON payload.
    pub fn encode(&self) -> Bytes {
        // Plain data: serialising it cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes a response payload.
    ///
    /// # Errors
    /// Returns a description if the payload is not a valid status.
    pub fn decode(payload: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(payload).map_err(|error| format!("cannot decode the node's response: {error}"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn learner(partition: u16, copied_bytes: u64, total_bytes: Option<u64>, rate: Option<u64>) -> PartitionLearner {
        let node = NodeName::new("b").unwrap();
        let learner = LearnerStatus {
            node,
            caught_up: copied_bytes == 7,
            copied_bytes,
            total_bytes,
            bytes_per_second: rate,
            remaining_seconds: None,
        };

        PartitionLearner { partition: PartitionId::new(partition), from: NodeName::new("a").unwrap(), learner }
    }

    #[test]
    fn totals_exclude_caught_up_learners_and_running_syncs_are_listed_first() {
        let learners =
            [learner(1, 0, None, None), learner(2, 7, Some(7), Some(9)), learner(3, 50, Some(250), Some(40))];
        let total = CatchUpProgress::of(learners, 1);
        assert_eq!((total.learners, total.copied_bytes, total.total_bytes, total.bytes_per_second), (2, 50, 250, 40));
        assert_eq!(total.remaining_seconds, Some(5.0));
        assert_eq!(total.listed.iter().map(|entry| entry.partition.get()).collect::<Vec<_>>(), [3]);

        let twice = CatchUpProgress::merge([total.clone(), total], 8);
        assert_eq!((twice.learners, twice.copied_bytes, twice.remaining_seconds), (4, 100, Some(5.0)));
        assert_eq!(CatchUpProgress::of([learner(1, 0, None, None)], 8).remaining_seconds, None);
    }

    #[test]
    fn a_status_round_trips_and_ignores_unknown_fields() {
        let status = StatusAnswer {
            node: NodeName::new("a").unwrap(),
            start: 2,
            phase: "suspended".to_owned(),
            not_ready: None,
            suspended: Some(Suspended { serves_with_copies: true, remaining_seconds: 20.5 }),
            copies_under_way: CatchUpProgress::of([learner(3, 50, Some(250), Some(40))], 8),
            waiting_partitions: 1,
            waiting: vec![WaitingPartition {
                partition: PartitionId::new(4),
                waits: LossWait::until_accepted(vec![NodeName::new("c").unwrap()]),
            }],
        };

        let mut json: serde_json::Value = serde_json::from_slice(&status.encode()).unwrap();
        assert_eq!(json["waiting"][0]["for"], "acceptance", "{json}");
        assert_eq!(json["copies_under_way"]["listed"][0]["node"], "b", "{json}");

        json["colour"] = "red".into();
        assert_eq!(StatusAnswer::decode(json.to_string().as_bytes()), Ok(status));
        assert!(StatusAnswer::decode(b"hello").unwrap_err().contains("cannot decode"));
    }
}
