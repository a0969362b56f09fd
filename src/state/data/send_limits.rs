//! How many sends may wait in a partition. Does no I/O.
//!
//! The limits are fractions of the quota, and apply in addition to it, so waiting sends take no room from calls. Full
//! queues that wait for each other would deadlock. New work is therefore rejected early, which leaves room for the sends
//! that existing sends cause.

use crate::types::guard::{self, Guard};

pub(in crate::state) const SENDS_PER_TURN_MAX: usize = 2048;

/// The memory of a partition's waiting sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct SendUsage {
    pub(in crate::state) outgoing_bytes: u64,
    pub(in crate::state) inbox_bytes: u64,
}

impl SendUsage {
    pub(in crate::state) fn total_bytes(self) -> u64 {
        self.outgoing_bytes + self.inbox_bytes
    }

    /// Whether calls, timers and messages cannot send.
    pub(in crate::state) fn is_congested(self, quota_bytes: u64) -> bool {
        self.total_bytes() >= quota_bytes / 4
    }

    /// Whether a turn may add sends of `added_bytes`. `finished_bytes` is the size of the send that caused it, if any.
    pub(in crate::state) fn admits_turn(self, added_bytes: u64, finished_bytes: Option<u64>, quota_bytes: u64) -> bool {
        match finished_bytes.filter(|_| guard::holds(Guard::RoomForReplies)) {
            None => added_bytes == 0 || !self.is_congested(quota_bytes),
            // Without outgoing sends, only a turn can make room.
            Some(bytes) => added_bytes <= bytes || self.total_bytes() < quota_bytes / 2 || self.outgoing_bytes == 0,
        }
    }

    /// Whether the inbox takes a delivery from a partition whose sends have `source_bytes`. In a cycle of congested
    /// partitions, the fullest one can still deliver.
    pub(in crate::state) fn admits_delivery(self, source_bytes: u64, quota_bytes: u64) -> bool {
        let has_inbox_room = self.inbox_bytes < quota_bytes / 8 * 3;

        has_inbox_room && (!self.is_congested(quota_bytes) || self.total_bytes() <= source_bytes)
    }
}

/// The size of a delivery, unless one send is larger. An inbox exceeds its limit by no more.
pub(in crate::state) fn delivery_max_bytes(quota_bytes: u64) -> u64 {
    (quota_bytes / 32).min(256 * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA_BYTES: u64 = 800;

    #[test]
    fn new_work_stops_at_a_quarter_and_growing_sends_at_half() {
        let admitted = |outgoing_bytes, inbox_bytes| {
            let usage = SendUsage { outgoing_bytes, inbox_bytes };
            [None, Some(9), Some(10)].map(|finished_bytes| usage.admits_turn(10, finished_bytes, QUOTA_BYTES))
        };

        assert_eq!(admitted(100, 99), [true, true, true]);
        assert_eq!(admitted(100, 100), [false, true, true]);
        assert_eq!(admitted(200, 200), [false, false, true]);
        assert_eq!(admitted(0, 400), [false, true, true]);
    }

    #[test]
    fn a_congested_partition_accepts_only_from_a_fuller_one_and_up_to_a_limit() {
        let admitted = |outgoing_bytes, inbox_bytes| {
            let usage = SendUsage { outgoing_bytes, inbox_bytes };
            [1, 400].map(|source_bytes| usage.admits_delivery(source_bytes, QUOTA_BYTES))
        };

        assert_eq!(admitted(100, 99), [true, true]);
        assert_eq!(admitted(400, 0), [false, true]);
        assert_eq!(admitted(0, 300), [false, false]);
    }
}
