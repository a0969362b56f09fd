//! Checks that `not_enough_replicas` is returned only if the in-sync set was too small or the ring was unsettled.
//! Recorded, in-flight and planned sets all count.

use std::time::Duration;

use nats_ring::internals::coord::{Claim, PlanRecord};
use nats_ring::types::{Consistency, PartitionId};

use super::{Held, ensure};

const ENOUGH: &str = "not enough replicas only where there are not";
/// One more than the largest factor.
const SIZES: usize = 8;

#[derive(Debug, Clone, Copy, Default)]
struct Sizes {
    /// Current size of the recorded or planned set.
    now: usize,
    /// For each size, when the set (recorded or in flight) was last smaller.
    smaller_at: [Duration; SIZES],
}

impl Sizes {
    fn becomes(&mut self, size: usize, at: Duration) {
        self.might_be(self.now.min(size), at);
        self.now = size;
    }

    fn might_be(&mut self, size: usize, at: Duration) {
        self.smaller_at.iter_mut().skip(size + 1).for_each(|smaller| *smaller = at);
    }

    /// Whether the set is smaller than `needed`, or was at a time that `counts` accepts.
    fn was_below(&self, needed: usize, counts: impl Fn(Duration) -> bool) -> bool {
        self.now < needed || counts(self.smaller_at[needed.min(SIZES - 1)])
    }
}

/// In-sync set sizes of all partitions.
pub(crate) struct SetSizes {
    sizes: Vec<Sizes>,
    /// Sizes of the planned sets.
    planned: Vec<Sizes>,
    factor: usize,
    /// When the replication factor or the store's state last changed.
    other_at: Duration,
    /// Maximum delay before an owner learns the store's contents.
    late: Duration,
    forgotten: bool,
    /// The store is faulty, so an owner's pending claim writes cannot be observed.
    ill: bool,
    /// Until when a slow link can keep an owner from learning that its set has grown.
    pub(super) slow_until: Duration,
}

impl SetSizes {
    pub(crate) fn new(partitions: u16, late: Duration) -> Self {
        let sizes = vec![Sizes::default(); usize::from(partitions)];
        let planned = sizes.clone();
        Self {
            sizes,
            planned,
            factor: 0,
            other_at: Duration::ZERO,
            late,
            forgotten: false,
            ill: false,
            slow_until: Duration::ZERO,
        }
    }

    /// Records the set size of a claim that was written or is in flight.
    pub(crate) fn seen(&mut self, partition: PartitionId, claim: &Claim, (written, at): (bool, Duration)) {
        let sizes = &mut self.sizes[partition.index()];
        let size = if claim.holder().is_some() { claim.replicas.len() } else { 0 };
        if written { sizes.becomes(size, at) } else { sizes.might_be(size, at) }
    }

    pub(crate) fn planned(&mut self, plan: &PlanRecord, at: Duration) {
        let factor = plan.config.factor().get();
        if factor != self.factor {
            self.factor = factor;
            self.other_at = at;
        }

        self.rows(plan.rows.iter().map(Vec::len), at);
    }

    /// Skips empty rows, for which owners keep their current set.
    fn rows(&mut self, sizes: impl Iterator<Item = usize>, at: Duration) {
        let rows = self.planned.iter_mut().zip(sizes).filter(|(_, size)| *size > 0);
        rows.for_each(|(planned, size)| planned.becomes(size, at));
    }

    /// Resets all sizes after metadata loss.
    pub(crate) fn forget(&mut self, at: Duration) {
        self.other_at = at;
        self.forgotten = true;
        self.sizes.iter_mut().chain(&mut self.planned).for_each(|sizes| sizes.now = 0);
    }

    /// Records that the store became faulty or recovered.
    pub(crate) fn store(&mut self, ill: bool, at: Duration) {
        self.ill = ill;
        self.other_at = at;
    }

    /// Whether the store has ever lost metadata.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.forgotten
    }

    /// Whether a request since that time may have met a set that is too small for its level.
    pub(crate) fn was_small(&self, partition: PartitionId, level: Consistency, since: Duration) -> bool {
        let recently = |at: Duration| at + self.late >= since;
        let unsettled_at = self.other_at.max(self.slow_until.min(since));
        self.ill || self.sizes[partition.index()].was_below(self.needed(level), recently) || recently(unsettled_at)
    }

    fn needed(&self, level: Consistency) -> usize {
        level.replicas_needed(self.factor.max(1))
    }

    /// Checks a rejection for too few replicas, of a request begun at `since`. The planned size counts too: an owner
    /// enforces a smaller set while it waits for added members, before sending that set to the store.
    pub(crate) fn refused(&self, partition: PartitionId, level: Consistency, since: Duration) -> Held {
        let planned = &self.planned[partition.index()];
        let about_to_be = planned.was_below(self.needed(level), |at| at + self.late >= since);
        ensure(about_to_be || self.was_small(partition, level, since), ENOUGH, || {
            let sizes = &self.sizes[partition.index()];
            let factor = self.factor;
            format!(
                "partition {partition}: {level} is refused, asked at {since:?}, of {factor} copies: {sizes:?}, planned {planned:?}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_planned_smaller_set_permits_only_the_rejections_it_explains() {
        let place = PartitionId::new(0);
        let at = Duration::from_secs;
        let mut sizes = SetSizes::new(1, at(1));

        sizes.factor = 3;
        sizes.sizes[0].becomes(3, at(0));
        sizes.rows([3].into_iter(), at(0));

        let refused = |sizes: &SetSizes, since| sizes.refused(place, Consistency::Strong, at(since)).is_ok();
        assert!(!refused(&sizes, 2), "all three are there, and stay");

        sizes.rows([2].into_iter(), at(10));
        assert!(refused(&sizes, 12));
        assert!(sizes.refused(place, Consistency::Quorum, at(12)).is_err(), "two are enough for it");
        assert!(!sizes.was_small(place, Consistency::Strong, at(12)), "what is executed has three copies");

        sizes.rows([3].into_iter(), at(20));
        assert_eq!((refused(&sizes, 21), refused(&sizes, 22)), (true, false));
    }
}
