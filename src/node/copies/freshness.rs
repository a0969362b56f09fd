//! Decides whether a folder has all that its node held in the end, by the lease that the store has of that node.

use std::time::Duration;

use uuid::Uuid;

use crate::coord::{Lease, LeaseState};

/// For so long a node may have lived on beyond its files: the last second of a power cut, and a disk that was slow then.
const COMPLETE_WITHIN: Duration = Duration::from_secs(2);
const OUTDATED_AFTER: Duration = Duration::from_secs(15);
/// One may have been on its way, and one more gives the lease up.
const UNNOTED_BEATS: u64 = 2;

/// What files are good for; the best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freshness {
    /// The node goes on as the member of sets that it was.
    #[default]
    Complete,
    /// Others may count on more than there is, and go first.
    Incomplete,
    /// Writes are missing: they would bring back what was deleted.
    Outdated,
}

/// What is known of the last process of a name, apart from its copies.
#[derive(Debug, Default)]
pub(in crate::node) struct LastLife {
    /// As the store has it.
    pub(in crate::node) lease: Option<Lease>,
    /// Its start number, as its folder has it.
    pub(in crate::node) start: Option<u64>,
}

impl LastLife {
    /// Of files that this life wrote, until that renewal of its lease if they say so.
    pub(super) fn freshness(&self, life: Uuid, beat: Option<u64>) -> Freshness {
        let Some(lease) = &self.lease else { return Freshness::Complete };
        if lease.incarnation.id != life {
            // An earlier one is of a store that went back; one that was never renewed may have ended before it wrote anything.
            let ran_since = self.start.is_some_and(|start| start < lease.incarnation.start) && lease.beat > 0;
            return if ran_since { Freshness::Outdated } else { Freshness::Complete };
        }
        match beat.map_or(Duration::ZERO, |beat| lease.held_since(beat.saturating_add(UNNOTED_BEATS))) {
            lag if lag <= COMPLETE_WITHIN => Freshness::Complete,
            lag if lag <= OUTDATED_AFTER => Freshness::Incomplete,
            _ => Freshness::Outdated,
        }
    }

    /// Who left files that name nobody, as those of the first release: it wrote them only once it had given up its lease.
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
    fn files_count_for_less_the_longer_their_node_lived_on_without_them() {
        let of = |(start, beat), noted| {
            let incarnation = Incarnation { start, id: Uuid::from_u128(start.into()) };
            let lease = Lease { incarnation, state: LeaseState::Evicted, beat, lease_ms: 3000, resumed: None };
            LastLife { lease: Some(lease), start: Some(5) }.freshness(Uuid::from_u128(5), noted)
        };
        let same_life = [50, 106, 107, 132, 133].map(|beat| of((5, beat), Some(100)));
        assert_eq!(same_life, [Complete, Complete, Incomplete, Incomplete, Outdated]);
        let drained = [(4, 900), (5, 900), (6, 0), (6, 1)].map(|lease| of(lease, None));
        assert_eq!(drained, [Complete, Complete, Complete, Outdated]);
    }
}
