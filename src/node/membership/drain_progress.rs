//! Tells a slow drain from a stalled one, so that only a stalled drain times out.
//!
//! Work that keeps restarting must not extend a drain for ever. Claims and full syncs are therefore measured against
//! their best values so far, and only the first few state transfers of each partition count.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::handoff::TransferId;
use crate::types::{Epoch, NodeName, PartitionId};

/// How many attempts to transfer a partition count as progress. Their sizes cannot be compared instead: the partition
/// is served between attempts, so each may be larger than the last.
const MAX_COUNTED_TRANSFERS: usize = 3;

/// A full sync: the partition and the learner.
pub(super) type SyncId = (PartitionId, NodeName);

/// The furthest that a drain has come.
#[derive(Debug, Default)]
pub(super) struct DrainProgress {
    fewest_claims: Option<usize>,
    most_bytes: BTreeMap<SyncId, u64>,
    counted_transfers: BTreeMap<PartitionId, BTreeSet<Epoch>>,
}

impl DrainProgress {
    /// Records how many claims still name this node, and the acknowledged bytes of each full sync. Returns whether the
    /// drain has come further than before.
    pub(super) fn advance(&mut self, claims: usize, syncs: impl IntoIterator<Item = (SyncId, u64)>) -> bool {
        let fewest = self.fewest_claims.get_or_insert(claims);
        let has_fewer_claims = claims < *fewest;
        *fewest = claims.min(*fewest);

        self.advance_syncs(syncs) || has_fewer_claims
    }

    /// Records the acknowledged bytes of each full sync. Returns whether any has come further than before.
    pub(super) fn advance_syncs(&mut self, syncs: impl IntoIterator<Item = (SyncId, u64)>) -> bool {
        let mut has_advanced = false;
        for (sync, bytes) in syncs {
            let most = self.most_bytes.entry(sync).or_default();
            has_advanced |= bytes > *most;
            *most = bytes.max(*most);
        }

        has_advanced
    }

    /// Marks the recorded full syncs that have finished, and returns whether any is new. A small sync may finish before
    /// any of its bytes are observed.
    pub(super) fn finish_syncs(&mut self, is_finished: impl Fn(&SyncId) -> bool) -> bool {
        let finished: Vec<SyncId> = self.most_bytes.keys().filter(|sync| is_finished(sync)).cloned().collect();
        self.advance_syncs(finished.into_iter().map(|sync| (sync, u64::MAX)))
    }

    /// Records the state transfers that have advanced. Returns whether any of them counts as progress.
    pub(super) fn advance_transfers(&mut self, transfers: impl IntoIterator<Item = TransferId>) -> bool {
        let mut has_advanced = false;
        for (partition, epoch) in transfers {
            let counted = self.counted_transfers.entry(partition).or_default();
            if counted.len() < MAX_COUNTED_TRANSFERS {
                counted.insert(epoch);
            }

            has_advanced |= counted.contains(&epoch);
        }

        has_advanced
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn fewer_claims_and_more_bytes_are_progress_but_a_repeated_full_sync_is_not() {
        let mut progress = DrainProgress::default();
        let sync = (PartitionId::new(0), NodeName::new("b").unwrap());
        let observations = [(4, 0), (4, 100), (4, 100), (4, 0), (4, 100), (4, 101), (3, 101), (4, 101), (3, 101)];
        let advanced = observations.map(|(claims, bytes)| progress.advance(claims, [(sync.clone(), bytes)]));
        assert_eq!(advanced, [false, true, false, false, false, true, true, false, false]);
    }

    #[test]
    fn the_end_of_a_full_sync_counts_once() {
        let mut progress = DrainProgress::default();
        assert!(!progress.advance_syncs([((PartitionId::new(0), NodeName::new("b").unwrap()), 0)]));

        let advanced = [false, true, true].map(|is_finished| progress.finish_syncs(|_| is_finished));
        assert_eq!(advanced, [false, true, false]);
    }

    #[test]
    fn only_the_first_three_transfers_of_each_partition_are_progress() {
        let mut progress = DrainProgress::default();
        let transfers = [(0, 1), (0, 1), (0, 2), (0, 3), (0, 4), (0, 3), (0, 5), (1, 5)];
        let advanced = transfers
            .map(|(partition, epoch)| progress.advance_transfers([(PartitionId::new(partition), Epoch::new(epoch))]));
        assert_eq!(advanced, [true, true, true, true, false, true, false, true]);
    }
}
