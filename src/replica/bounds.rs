//! Size and time limits for replication.

use std::time::Duration;

use crate::types::PartitionCount;

/// Size and time limits for replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// Maximum bytes of writes in one message. A larger write is sent alone.
    pub batch_max_bytes: usize,
    /// Bytes of recent writes that every replica retains, so that a slightly lagging one needs no full sync.
    pub log_bytes: usize,
    /// Maximum bytes of writes that a log retains while it is *pinned*: kept beyond `log_bytes` because another replica
    /// may still need them.
    pub pinned_max_bytes: usize,
    /// Maximum bytes of full-sync chunks that a follower buffers because they arrived out of order.
    pub held_max_bytes: usize,
    /// An in-sync follower is reported as silent once a message to it has been unacknowledged for this long.
    pub silent_after: Duration,
    /// Delay before retrying a message that was rejected or got no response.
    pub resend_after: Duration,
    /// Backoff after a failed full sync, doubled with each consecutive failure.
    pub copy_pause: Duration,
    /// Upper limit of that backoff.
    pub copy_pause_max: Duration,
    /// How long an owner retains the writes missed by a node that left the in-sync set. Zero disables this.
    pub return_delay: Duration,
}

impl Bounds {
    /// Per-partition floors for `pinned_max_bytes` and `log_bytes` when they are scaled down.
    const PINNED_MIN_BYTES: usize = 4 * 1024 * 1024;
    const LOG_MIN_BYTES: usize = 8 * 1024;

    /// Scales the log limits down to suit `memory_bytes` shared by `partitions` partitions: one pinned log may use 1/32
    /// of it, and all unpinned logs together 1/64.
    #[must_use]
    pub(crate) fn scaled_to_memory(self, memory_bytes: u64, partitions: PartitionCount) -> Self {
        let fraction = |divisor: u64| usize::try_from(memory_bytes / divisor).unwrap_or(usize::MAX);
        Self {
            pinned_max_bytes: self.pinned_max_bytes.min(fraction(32).max(Self::PINNED_MIN_BYTES)),
            log_bytes: self.log_bytes.min(fraction(64 * u64::from(partitions.get())).max(Self::LOG_MIN_BYTES)),
            ..self
        }
    }
}
