//! The sequences that a rebuild of lost state leaves out, because an operator has skipped or redriven them.
//! Does no I/O.

use serde::{Deserialize, Serialize};

/// The list is part of every record. Beyond this, the lowest ranges are forgotten.
const RANGES_MAX: usize = 1024;

/// The first and last sequence of each range, in ascending order. No two ranges touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SkippedRanges(Vec<(u64, u64)>);

impl SkippedRanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        let index = self.0.partition_point(|(_, last)| *last < sequence);
        self.0.get(index).is_some_and(|(first, _)| *first <= sequence)
    }

    pub(super) fn count_within(&self, first: u64, last: u64) -> u64 {
        self.0.iter().map(|(start, end)| (last.min(*end) + 1).saturating_sub(first.max(*start))).sum()
    }

    pub(super) fn add(&mut self, ranges: impl IntoIterator<Item = (u64, u64)>) {
        let mut all = std::mem::take(&mut self.0);
        all.extend(ranges);
        all.sort_unstable();

        for (first, last) in all {
            match self.0.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => self.0.push((first, last)),
            }
        }

        self.0.drain(..self.0.len().saturating_sub(RANGES_MAX));
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.add(other.0);
    }

    pub(super) fn forget_after(&mut self, sequence: u64) {
        self.0.retain(|(first, _)| *first <= sequence);

        if let Some((_, last)) = self.0.last_mut() {
            *last = sequence.min(*last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_cut_and_bounded() {
        let mut skipped = SkippedRanges::default();
        skipped.add([(7, 9), (2, 2), (3, 3), (8, 8), (12, 12)]);
        skipped.forget_after(8);

        assert_eq!(serde_json::to_string(&skipped).unwrap(), "[[2,3],[7,8]]");
        assert_eq!(Vec::from_iter((0..20).filter(|sequence| skipped.contains(*sequence))), [2, 3, 7, 8]);
        assert_eq!([skipped.count_within(3, 9), skipped.count_within(4, 6)], [3, 0]);

        skipped.add((1..RANGES_MAX as u64).map(|index| (index * 10, index * 10)));
        assert_eq!([3, 7, 10].map(|sequence| skipped.contains(sequence)), [false, true, true]);
    }
}
