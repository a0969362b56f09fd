//! Tracks a worker that is healthy, but rejects everything with 503.
//!
//! A server that replaces its process without changing `Ring-Instance` looks like that: the new process knows none of
//! its partitions. `WorkerService::wait_for_lost_state` tells it from a worker that has its own reason.

use std::time::Duration;

use crate::types::{PartitionId, Time};

/// How long rejections must last, with no success, to count.
const PATIENCE: Duration = Duration::from_secs(3);
/// The time between two checks of the worker's state, and the age at which a rejection is no longer reported.
const MEMORY: Duration = Duration::from_secs(30);

pub(super) const REJECTION_ADVICE: &str = "if its process is replaced, as by gunicorn --max-requests, each process \
                                           must choose its own Ring-Instance: do not use --preload";

/// The 503 responses to calls and messages since the last success.
#[derive(Debug)]
pub(super) struct Rejections {
    first_at: Time,
    last_at: Time,
    last_partition: PartitionId,
    next_check_at: Time,
}

impl Rejections {
    pub(super) fn new(partition: PartitionId, now: Time) -> Self {
        Self { first_at: now, last_at: now, last_partition: partition, next_check_at: now + PATIENCE }
    }

    pub(super) fn record(&mut self, partition: PartitionId, now: Time) {
        self.last_at = now;
        self.last_partition = partition;
    }

    /// Whether the node should report that it is not ready.
    pub(super) fn are_persistent(&self, now: Time) -> bool {
        self.last_at.since(self.first_at) >= PATIENCE && now.since(self.last_at) < MEMORY
    }

    /// The partition whose state should be checked now, if any.
    pub(super) fn take_due_check(&mut self, now: Time) -> Option<PartitionId> {
        if now < self.next_check_at || now.since(self.last_at) >= MEMORY {
            return None;
        }

        self.next_check_at = now + MEMORY;
        Some(self.last_partition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_and_recent_rejections_are_reported_and_checked() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let partition = PartitionId::new(1);
        let mut rejections = Rejections::new(partition, at(0));

        assert_eq!([1, 3, 4].map(|time| rejections.take_due_check(at(time))), [None, Some(partition), None]);
        assert!(!rejections.are_persistent(at(5)));

        rejections.record(partition, at(5));
        assert!(rejections.are_persistent(at(6)) && !rejections.are_persistent(at(35)));
        assert_eq!(rejections.take_due_check(at(35)), None);
    }
}
