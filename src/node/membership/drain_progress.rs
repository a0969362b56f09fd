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

/// A full sync from this node: the partition and the learner.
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
        let mut has_advanced = claims < *fewest;
        *fewest = claims.min(*fewest);
        for (sync, bytes) in syncs {
            let most = self.most_bytes.entry(sync).or_default();
            has_advanced |= bytes > *most;
            *most = bytes.max(*most);
        }
        has_advanced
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
}
