//! A partition's expiry index: a binary heap of deadlines.
//!
//! Updates are lazy. The deadline of a removed or replaced entry stays in the heap until it is due or until stale
//! deadlines outnumber live ones. An entry whose expiry is only extended keeps its earlier deadline here, and is
//! rescheduled when that is due. The caller knows each entry's current deadline.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::cache::model::hashing::KeyDigest;
use crate::types::Time;

/// Up to this many stale deadlines never trigger a compaction.
const STALE_TOLERATED: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// Each deadline with the `KeyDigest` that identifies its entry, earliest first.
    heap: BinaryHeap<Reverse<(Time, KeyDigest)>>,
    /// Number of deadlines in the heap that are not stale.
    live: usize,
}

impl Deadlines {
    /// How many entries have a deadline.
    pub(super) fn len(&self) -> usize {
        self.live
    }

    pub(super) fn add(&mut self, deadline: Time, digest: KeyDigest) {
        self.heap.push(Reverse((deadline, digest)));
        self.live += 1;
    }

    /// Puts back an entry that `pop_due` returned before its current deadline.
    pub(super) fn reschedule(&mut self, deadline: Time, digest: KeyDigest) {
        self.heap.push(Reverse((deadline, digest)));
    }

    /// Notes that an entry's deadline was removed or replaced. The old deadline stays in the heap.
    pub(super) fn mark_one_stale(&mut self) {
        self.live -= 1;
    }

    /// Pops the earliest deadline if it has passed. It may be stale.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<(Time, KeyDigest)> {
        let Reverse((deadline, _)) = self.heap.peek()?;
        if *deadline > now {
            return None;
        }

        self.heap.pop().map(|Reverse(earliest)| earliest)
    }

    /// Whether it is time to [`Deadlines::retain`].
    pub(super) fn is_mostly_stale(&self) -> bool {
        self.heap.len() > 2 * self.live + STALE_TOLERATED
    }

    /// Compacts the heap, keeping the current deadline of each entry that has one.
    pub(super) fn retain(&mut self, current: impl Fn(KeyDigest) -> Option<Time>) {
        let mut deadlines = std::mem::take(&mut self.heap).into_vec();
        deadlines
            .retain_mut(|Reverse((deadline, digest))| current(*digest).map(|current| *deadline = current).is_some());

        // An entry may have had several deadlines. If kept, they would trigger another compaction at once.
        deadlines.sort_unstable();
        deadlines.dedup();
        deadlines.shrink_to_fit();
        self.heap = deadlines.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_removes_duplicate_deadlines() {
        let mut deadlines = Deadlines::default();
        let deadline = Time::from_nanos(7);
        let digest = KeyDigest::default();

        for _ in 0..1000 {
            deadlines.add(deadline, digest);
        }

        (0..999).for_each(|_| deadlines.mark_one_stale());
        assert!(deadlines.is_mostly_stale());

        deadlines.retain(|_| Some(deadline));
        assert!(!deadlines.is_mostly_stale());
        assert_eq!((deadlines.pop_due(deadline), deadlines.pop_due(deadline)), (Some((deadline, digest)), None));
    }
}
