//! Decides whether a data directory holds the node's final state, by comparing it with the node's lease in the store.

use std::time::Duration;

use uuid::Uuid;

use crate::coord::{Lease, LeaseState};

/// How long a node may have outlived its files. Allows for the last second before a power failure, and a slow disk.
const COMPLETE_WITHIN: Duration = Duration::from_secs(2);
const OUTDATED_AFTER: Duration = Duration::from_secs(15);
/// Heartbeats that may go unrecorded: one in flight, and one that releases the lease.
const UNRECORDED_HEARTBEATS: u64 = 2;

/// How far the files can be trusted, ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freshness {
    /// The node resumes its membership of in-sync sets.
    #[default]
    Complete,
    /// Other nodes may expect more than the files hold, so their replicas take precedence.
    Incomplete,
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
}

impl PreviousIncarnation {
    /// Rates the files written by the given incarnation, whose last recorded heartbeat, if any, is also given.
    pub(super) fn freshness(&self, incarnation: Uuid, heartbeat: Option<u64>) -> Freshness {
        let Some(lease) = &self.lease else { return Freshness::Complete };
        if lease.incarnation.id != incarnation {
            // An older lease means that the store was rolled back. A newer incarnation that never renewed its lease may
            // have ended before writing anything.
            let ran_since = self.start.is_some_and(|start| start < lease.incarnation.start) && lease.beat > 0;
            return if ran_since { Freshness::Outdated } else { Freshness::Complete };
        }
        match heartbeat
            .map_or(Duration::ZERO, |heartbeat| lease.held_since(heartbeat.saturating_add(UNRECORDED_HEARTBEATS)))
        {
            lag if lag <= COMPLETE_WITHIN => Freshness::Complete,
            lag if lag <= OUTDATED_AFTER => Freshness::Incomplete,
            _ => Freshness::Outdated,
        }
    }

    /// The presumed writer of files that name none. The first release wrote such files, and only after releasing its
    /// lease.
    pub(super) fn drained(&self) -> Option<Uuid> {
        self.lease.as_ref().filter(|lease| lease.state == LeaseState::Left).map(|lease| lease.incarnation.id)
    }
}

#[cfg(test)]
mod tests {
    use super::Freshness::{Complete, Incomplete, Outdated};
    use super::*;
    use crate::types::Incarnation;

    #[test]
    fn freshness_falls_the_longer_the_node_outlived_its_files() {
        let of = |(start, beat), noted| {
            let incarnation = Incarnation { start, id: Uuid::from_u128(start.into()) };
            let lease = Lease { incarnation, state: LeaseState::Evicted, beat, lease_ms: 3000, resumed: None };
            PreviousIncarnation { lease: Some(lease), start: Some(5) }.freshness(Uuid::from_u128(5), noted)
        };
        let same_life = [50, 106, 107, 132, 133].map(|beat| of((5, beat), Some(100)));
        assert_eq!(same_life, [Complete, Complete, Incomplete, Incomplete, Outdated]);
        let drained = [(4, 900), (5, 900), (6, 0), (6, 1)].map(|lease| of(lease, None));
        assert_eq!(drained, [Complete, Complete, Complete, Outdated]);
    }
}
