//! Tracks a partition's recently written keys for near caches, which poll for changes since their previous poll.
//!
//! A replica tracks them too, to tell whether an entry was written while it was being fetched from the owner.
//!
//! Tracking is active only after a poll or a fetch. Otherwise a write costs one check.

use std::collections::VecDeque;
use std::time::Duration;

use crate::cache::model::hashing::key_hash;
use crate::types::{Time, Version};

/// Maximum writes tracked per partition. A near cache that has missed more starts over.
const WRITES_MAX: usize = 1024;
/// How long tracking continues after a poll.
const TRACK_AFTER_POLL: Duration = Duration::from_secs(15);

/// The latest writes of one period of ownership; `None` while nothing polls.
#[derive(Debug, Default)]
pub(in crate::cache) struct RecentWrites(Option<TrackedWrites>);

#[derive(Debug)]
struct TrackedWrites {
    /// Every write after this version is in `writes`.
    after: Version,
    /// The version and key hash of each write, oldest first.
    writes: VecDeque<(Version, u64)>,
    track_until: Time,
}

impl RecentWrites {
    /// Records a write. An empty key stands for a write that may affect any key, such as an invalidation.
    pub(in crate::cache) fn record_write(&mut self, version: Version, key: &[u8]) {
        let Some(recent) = &mut self.0 else { return };

        if key.is_empty() {
            recent.writes.clear();
            recent.after = version;
        } else {
            if recent.writes.len() == WRITES_MAX
                && let Some((oldest, _)) = recent.writes.pop_front()
            {
                recent.after = oldest;
            }

            recent.writes.push_back((version, key_hash(key)));
        }
    }

    /// Stops tracking if there has been no recent poll.
    pub(in crate::cache) fn expire(&mut self, now: Time) {
        if self.0.as_ref().is_some_and(|recent| now > recent.track_until) {
            self.0 = None;
        }
    }

    /// Stops tracking when the owner changes, because another owner's writes are not recorded here.
    pub(super) fn stop_tracking(&mut self) {
        self.0 = None;
    }

    /// Whether it is certain that no write after `position` has affected the key.
    pub(super) fn is_unchanged_since(&self, key: &[u8], position: Version) -> bool {
        let Some(recent) = &self.0 else { return false };
        let hash = key_hash(key);
        let mut later = recent.writes.iter().rev().take_while(|(version, _)| *version > position);
        position >= recent.after && later.all(|(_, written)| *written != hash)
    }

    /// Returns the hashes of the keys written after `position`, the partition's last version at the caller's previous
    /// poll. Returns `None` if they are unknown or `position` is not in this history. Starts or extends tracking.
    pub(super) fn since(&mut self, position: Option<Version>, last_version: Version, now: Time) -> Option<Vec<u64>> {
        let track_until = now + TRACK_AFTER_POLL;
        let Some(recent) = self.0.as_mut().filter(|recent| now <= recent.track_until) else {
            self.0 = Some(TrackedWrites { after: last_version, writes: VecDeque::new(), track_until });
            return None;
        };

        recent.track_until = track_until;
        let position = position?;
        let start = match recent.writes.binary_search_by_key(&position, |(version, _)| *version) {
            Ok(index) => index + 1,
            Err(_) if position == recent.after => 0,
            // A record of this owner that changed no entry.
            Err(index) if position.epoch == last_version.epoch && (recent.after..=last_version).contains(&position) => {
                index
            }
            // Too old, or a write that was lost with the previous owner.
            Err(_) => return None,
        };

        let mut keys: Vec<u64> = recent.writes.range(start..).map(|(_, hash)| *hash).collect();
        keys.sort_unstable();
        keys.dedup();

        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Epoch;

    fn version(epoch: u64, sequence: u64) -> Version {
        Version { epoch: Epoch::new(epoch), sequence }
    }

    const NOW: Time = Time::from_nanos(1);

    #[test]
    fn only_a_repeated_poll_gets_the_keys_written_since() {
        let mut recent = RecentWrites::default();
        recent.record_write(version(4, 1), b"a");
        assert_eq!(recent.since(None, version(4, 1), NOW), None);

        for (sequence, key) in [(2, b"b"), (3, b"c"), (4, b"b")] {
            recent.record_write(version(4, sequence), key);
        }

        let mut both = vec![key_hash(b"b"), key_hash(b"c")];
        both.sort_unstable();
        assert_eq!(recent.since(Some(version(4, 1)), version(4, 4), NOW), Some(both));
        assert_eq!(recent.since(Some(version(4, 3)), version(4, 4), NOW), Some(vec![key_hash(b"b")]));
        assert_eq!(recent.since(Some(version(4, 4)), version(4, 4), NOW), Some(vec![]));
        assert_eq!(recent.since(None, version(4, 4), NOW), None, "a first poll");
    }

    #[test]
    fn a_position_outside_this_history_cannot_be_resumed() {
        let mut recent = RecentWrites::default();
        recent.since(None, version(4, 9), NOW);
        recent.record_write(version(5, 1), b"a");

        // 4.10 was written by the previous owner, and lost with it.
        assert_eq!(recent.since(Some(version(4, 10)), version(5, 1), NOW), None);
        assert_eq!(recent.since(Some(version(4, 9)), version(5, 1), NOW), Some(vec![key_hash(b"a")]));

        recent.record_write(version(5, 2), b"");
        assert_eq!(recent.since(Some(version(5, 1)), version(5, 2), NOW), None, "the write affected all keys");
        assert_eq!(recent.since(Some(version(5, 2)), version(5, 2), NOW), Some(vec![]));
    }

    #[test]
    fn a_position_of_this_owner_that_changed_no_entry_can_be_resumed() {
        let mut recent = RecentWrites::default();
        recent.since(None, version(4, 2), NOW);
        recent.record_write(version(4, 4), b"a");
        recent.record_write(version(4, 6), b"b");

        let mut count_since = |sequence| Some(recent.since(Some(version(4, sequence)), version(4, 7), NOW)?.len());
        assert_eq!([3, 5, 7].map(&mut count_since), [Some(2), Some(1), Some(0)]);
        assert_eq!([1, 8].map(count_since), [None, None], "before tracking began, and after the last write");
    }

    #[test]
    fn a_key_is_unchanged_only_if_all_later_writes_are_known_to_spare_it() {
        let mut recent = RecentWrites::default();
        assert!(!recent.is_unchanged_since(b"a", version(1, 1)));

        recent.since(None, version(1, 1), NOW);
        recent.record_write(version(1, 2), b"a");
        recent.record_write(version(1, 3), b"b");
        assert_eq!([0, 1, 2].map(|at| recent.is_unchanged_since(b"a", version(1, at))), [false, false, true]);

        recent.record_write(version(1, 4), b"");
        assert!(!recent.is_unchanged_since(b"a", version(1, 3)), "the write affected all keys");
    }

    #[test]
    fn tracking_is_bounded_and_stops_without_polls() {
        let mut recent = RecentWrites::default();
        recent.since(None, version(1, 0), NOW);

        let last_version = 2 + WRITES_MAX as u64;
        (1..=last_version).for_each(|sequence| recent.record_write(version(1, sequence), &sequence.to_le_bytes()));
        assert_eq!(recent.since(Some(version(1, 1)), version(1, last_version), NOW), None);

        let keys = recent.since(Some(version(1, 2)), version(1, last_version), NOW);
        assert_eq!(keys.map(|keys| keys.len()), Some(WRITES_MAX));

        let later = NOW + TRACK_AFTER_POLL + Duration::from_secs(1);
        recent.expire(later);
        assert!(recent.0.is_none());
    }
}
