//! How many sends may wait in a partition. Does no I/O.
//!
//! The limits are fractions of the quota, and apply in addition to it, so waiting sends take no room from calls.
//!
//! Full queues that wait for each other would deadlock. Two rules prevent that: only a full inbox refuses the fullest
//! partition, and the turns that empty a full inbox do not wait. Those turns use the node's *reserve*. They stop only
//! if sends multiply beyond that, as in an endless loop.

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

    /// The part of the node's reserve that these sends use.
    pub(in crate::state) fn excess_bytes(self, quota_bytes: u64) -> u64 {
        self.total_bytes().saturating_sub(quota_bytes / 2)
    }

    fn is_inbox_full(self, quota_bytes: u64) -> bool {
        self.inbox_bytes >= quota_bytes / 8 * 3
    }

    /// Whether a turn may add sends of `added_bytes`. `finished_bytes` is the size of the send that caused it, if any.
    pub(in crate::state) fn admits_turn(
        self,
        added_bytes: u64,
        finished_bytes: Option<u64>,
        quota_bytes: u64,
        has_reserve: impl FnOnce() -> bool,
    ) -> bool {
        let finished_bytes = match finished_bytes {
            Some(bytes) if guard::holds(Guard::RoomForReplies) => bytes,
            _ => return added_bytes == 0 || !self.is_congested(quota_bytes),
        };

        if added_bytes <= finished_bytes || self.excess_bytes(quota_bytes) == 0 {
            return true;
        }

        self.is_inbox_full(quota_bytes) && has_reserve() && guard::holds(Guard::FullInboxRuns)
    }

    /// Whether the inbox takes a delivery from a partition whose sends have `source_bytes`.
    pub(in crate::state) fn admits_delivery(self, source_bytes: u64, quota_bytes: u64) -> bool {
        !self.is_inbox_full(quota_bytes) && (!self.is_congested(quota_bytes) || self.total_bytes() <= source_bytes)
    }
}

/// The two limits are equal with the default settings.
pub(in crate::state) fn reserve_bytes(quota_bytes: u64, memory_bytes: u64) -> u64 {
    quota_bytes.saturating_mul(16).min(memory_bytes / 8)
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
    fn new_work_stops_at_a_quarter_and_growing_sends_at_half_unless_the_inbox_is_full() {
        let admitted = |outgoing_bytes, inbox_bytes, has_reserve| {
            let usage = SendUsage { outgoing_bytes, inbox_bytes };
            [None, Some(9), Some(10)]
                .map(|finished_bytes| usage.admits_turn(10, finished_bytes, QUOTA_BYTES, || has_reserve))
        };

        assert_eq!(admitted(100, 99, true), [true, true, true]);
        assert_eq!(admitted(100, 100, true), [false, true, true]);
        assert_eq!(admitted(200, 299, true), [false, false, true]);
        assert_eq!(admitted(200, 300, true), [false, true, true]);
        assert_eq!(admitted(200, 300, false), [false, false, true]);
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
