//! Decides whether the data recovered from the directory is the node's final state, by comparing it with the node's
//! lease in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use uuid::Uuid;

use super::stamp::WalPosition;
use crate::coord::{Lease, LeaseState};
use crate::replica::Follower;
use crate::types::{Incarnation, PartitionId};

/// How long a node may have kept running after it last updated its files, for them still to be used. Allows for the
/// last second before a power failure.
const COMPLETE_WITHIN: Duration = Duration::from_secs(2);
/// Heartbeats that may go unrecorded: one in flight, and one that releases the lease.
const UNRECORDED_HEARTBEATS: u64 = 2;

/// How far the files can be trusted, ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freshness {
    /// Each replica in the files is in its final state, so the node resumes its membership of in-sync sets.
    #[default]
    Complete,
    /// Writes are missing. Using the files could resurrect deleted entries.
    Outdated,
}

/// Information about this node's previous process.
#[derive(Debug, Default)]
pub(in crate::node) struct PreviousIncarnation {
    /// Its lease, as read from the store.
    pub(in crate::node) lease: Option<Lease>,
    /// Its start number, as read from the data directory.
    pub(in crate::node) start: Option<u64>,
    /// An incarnation of this node whose data the ring has declared void, because it ran on a rolled-back store.
    pub(in crate::node) voided: Option<Uuid>,
    /// Whether an operator has given up the state in the files.
    pub(in crate::node) is_abandoned: bool,
    /// Whether the files stay valid if the node has since run without them, as when its volume was not mounted.
    pub(in crate::node) survives_empty_run: bool,
}

impl PreviousIncarnation {
    /// Rates the files that `incarnation` wrote. `heartbeat` is the last lease renewal count recorded in them, if any.
    pub(super) fn freshness(&self, incarnation: Uuid, heartbeat: Option<u64>) -> Freshness {
        if self.is_abandoned || self.voided == Some(incarnation) {
            return Freshness::Outdated;
        }

        let Some(lease) = &self.lease else { return Freshness::Complete };

        if lease.incarnation.id != incarnation {
            // The lease belongs to another incarnation. If that is an earlier one, the store was rolled back and the
            // files stand. A later one makes them outdated, unless it never renewed its lease and so may have ended
            // before writing anything. Without a start number, assume that it is a later one.
            let ran_since = self.start.is_none_or(|start| start < lease.incarnation.start) && lease.beat > 0;
            let ran_with_files = lease.incarnation.continues(&Incarnation { start: 0, id: incarnation });
            let is_outdated = ran_since && (ran_with_files || !self.survives_empty_run);

            return if is_outdated { Freshness::Outdated } else { Freshness::Complete };
        }

        let lag = heartbeat.map(|heartbeat| lease.held_since(heartbeat.saturating_add(UNRECORDED_HEARTBEATS)));
        if lag > Some(COMPLETE_WITHIN) { Freshness::Outdated } else { Freshness::Complete }
    }

    /// The incarnation presumed to have written files that do not record their writer. The first release wrote such
    /// files, and only after the node had released its lease.
    pub(super) fn drained_incarnation(&self) -> Option<Uuid> {
        self.lease.as_ref().filter(|lease| lease.state == LeaseState::Left).map(|lease| lease.incarnation.id)
    }
}

/// The data recovered from the directory.
#[derive(Default)]
pub(super) struct RecoveredState {
    /// End of the readable part of the last log.
    pub(super) log_end: Option<WalPosition>,
    pub(super) followers: BTreeMap<PartitionId, Follower>,
    /// The partitions with data from an earlier boot, which was aged by the wall clock.
    pub(super) rebooted: BTreeSet<PartitionId>,
    /// Partitions that may have been partly loaded and must be discarded.
    pub(super) rejected: Vec<PartitionId>,
    /// Partitions whose files are corrupt, incomplete or from another ring.
    pub(super) damaged: BTreeSet<PartitionId>,
    /// Whether the logs hold writes, or may do so in a part that cannot be decoded.
    pub(super) has_logged_writes: bool,
    /// When the oldest log began, on the wall clock.
    pub(super) first_log_wall_ms: Option<u64>,
    /// Whether the oldest log continues one that is missing and still needed.
    pub(super) lacks_first_log: bool,
    /// A last log that was ignored, because a power failure cut off the end of the log before it.
    pub(super) detached_log: Option<u64>,
    /// Whether some replicas end at a pause, although a later log has begun.
    pub(super) is_interrupted: bool,
    /// The incarnation that wrote the files. Nil if the writer had not resumed or acquired any.
    pub(super) incarnation: Option<Uuid>,
    /// That incarnation's last recorded lease renewal count.
    pub(super) heartbeat: Option<u64>,
    pub(super) freshness: Freshness,
}

impl RecoveredState {
    /// Checks the content's freshness against the last lease, and rejects all replicas if it is outdated.
    pub(super) fn check_freshness(mut self, previous: &PreviousIncarnation, folder: &Path) -> Self {
        let count = self.followers.len();
        let folder = folder.display();
        let incarnation = match self.incarnation {
            None if count > 0 => previous.drained_incarnation(),
            recorded => recorded,
        };

        self.freshness = self
            .freshness
            .max(incarnation.map(|incarnation| previous.freshness(incarnation, self.heartbeat)).unwrap_or_default());

        self.incarnation = incarnation.filter(|id| self.freshness == Freshness::Complete && !id.is_nil());

        match self.freshness {
            Freshness::Complete if count == 0 => {}
            Freshness::Complete => tracing::info!(copies = count, %folder, "loaded replicas from disk"),
            Freshness::Outdated => {
                tracing::warn!(
                    copies = count, %folder,
                    "replicas on disk ignored because they may be missing writes: a write-ahead log is truncated or \
                     corrupt, the files are from different moments, or this node has run since they were saved"
                );

                self.rejected.extend(std::mem::take(&mut self.followers).into_keys());
                self.log_end = None;
            }
        }

        self
    }
}

#[cfg(test)]
mod tests {
    use super::Freshness::{Complete, Outdated};
    use super::*;

    #[test]
    fn files_are_outdated_if_the_node_outlived_them() {
        let freshness_for = |(start, beat), heartbeat| {
            let incarnation = Incarnation { start, id: Uuid::from_u128(start.into()) };
            let lease = Lease { incarnation, state: LeaseState::Evicted, beat, lease_ms: 3000, resumed: None };
            PreviousIncarnation { lease: Some(lease), start: Some(5), ..PreviousIncarnation::default() }
                .freshness(Uuid::from_u128(5), heartbeat)
        };

        let same_incarnation = [50, 106, 107].map(|beat| freshness_for((5, beat), Some(100)));
        assert_eq!(same_incarnation, [Complete, Complete, Outdated]);

        let after_drain = [(4, 900), (5, 900), (6, 0), (6, 1)].map(|lease| freshness_for(lease, None));
        assert_eq!(after_drain, [Complete, Complete, Complete, Outdated]);
    }

    #[test]
    fn files_survive_only_a_run_without_them() {
        let freshness_for = |(memory_id, survives_empty_run)| {
            let incarnation = Incarnation { start: 6, id: Uuid::from_u64_pair(memory_id, 6) };
            let lease = Lease { incarnation, state: LeaseState::Left, beat: 9, lease_ms: 3000, resumed: None };
            let previous =
                PreviousIncarnation { lease: Some(lease), start: Some(5), survives_empty_run, ..Default::default() };

            previous.freshness(Uuid::from_u64_pair(1, 5), None)
        };

        assert_eq!([(2, true), (1, true), (2, false)].map(freshness_for), [Complete, Outdated, Outdated]);
    }
}
