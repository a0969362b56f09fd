//! Records which messages of a partition are finished.
//!
//! Keys advance independently, so one sequence number is not enough. A checkpoint has a sequence for the partition,
//! and a lower one for each *lane* that is behind. A lane is the hash of a key; keys that collide merely share one
//! order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Identifies the messages that are handled in order.
pub(crate) type LaneId = u64;

/// This hash is part of the stored format.
pub(crate) fn lane_of(key: &str) -> LaneId {
    xxh3_64(key.as_bytes())
}

/// The names and the order of the fields are part of the stored formats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// Messages up to this stream sequence are finished, except in the lanes that are behind.
    pub(super) through: u64,
    /// The sequence up to which each of those lanes is finished.
    pub(super) behind: BTreeMap<LaneId, u64>,
}

impl Checkpoint {
    /// All messages up to `through` are finished.
    pub(super) fn at(through: u64) -> Self {
        Self { through, behind: BTreeMap::new() }
    }

    pub(super) fn new(through: u64, lanes: impl Iterator<Item = (LaneId, u64)>) -> Self {
        Self { through, behind: lanes.filter(|(_, finished)| *finished < through).collect() }
    }

    /// The sequence up to which all lanes are finished.
    pub(super) fn floor(&self) -> u64 {
        self.behind.values().copied().fold(self.through, u64::min)
    }

    /// The sequence up to which the lane is finished.
    pub(super) fn of_lane(&self, lane: LaneId) -> u64 {
        self.behind.get(&lane).copied().unwrap_or(self.through)
    }

    /// The messages that are finished according to either checkpoint.
    pub(super) fn union(&self, other: &Self) -> Self {
        let lanes = self.behind.keys().chain(other.behind.keys());
        Self::new(
            self.through.max(other.through),
            lanes.map(|lane| (*lane, self.of_lane(*lane).max(other.of_lane(*lane)))),
        )
    }

    /// Forgets the messages after `last`, which the stream has lost and whose sequences it will use again.
    pub(super) fn truncated(self, last: u64) -> Self {
        Self::new(self.through.min(last), self.behind.into_iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_union_takes_the_furthest_position_of_each_lane() {
        let old = Checkpoint::new(10, [(1, 2), (2, 3)].into_iter());
        let new = Checkpoint::new(20, [(1, 1), (3, 5)].into_iter());
        assert_eq!(old.union(&new), Checkpoint::new(20, [(1, 2), (3, 10)].into_iter()));
        assert_eq!(new.union(&Checkpoint::at(4)).floor(), 4);
        assert_eq!(new.union(&Checkpoint::at(20)), Checkpoint::at(20));
        assert_eq!(new.truncated(3), Checkpoint::new(3, [(1, 1)].into_iter()));
    }

    #[test]
    fn the_stored_format_is_stable() {
        let stored = r#"{"through":9,"behind":{"16629034431890738719":4}}"#;
        let checkpoint = Checkpoint::new(9, [(lane_of("a"), 4)].into_iter());
        assert_eq!(serde_json::to_string(&checkpoint).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Checkpoint>(stored).unwrap(), checkpoint);
    }
}
