//! Size and time limits of the replication protocol, derived from the node's settings.

use std::time::Duration;

use crate::replica::Bounds;
use crate::ring::Timing;
use crate::types::PartitionCount;

/// Maximum bytes of writes per message. A single larger write may exceed it, and the server's payload limit may lower
/// it.
const BATCH_BYTES: usize = 128 * 1024;
/// Bytes of recent writes that each replica retains.
const LOG_BYTES: usize = 128 * 1024;
/// Limit on the sum of [`LOG_BYTES`] over all of a node's replicas.
const TOTAL_LOG_BYTES: usize = 64 * 1024 * 1024;
/// Bytes of writes that an owner retains ("pins") per partition for lagging replicas. This bounds the writes possible
/// during a full sync.
const PINNED_BYTES: usize = 32 * 1024 * 1024;
/// Limit on the sum of [`PINNED_BYTES`] over all partitions.
const TOTAL_PINNED_BYTES: usize = 2 * 1024 * 1024 * 1024;
/// Buffer size for chunks that arrive out of order.
const REORDER_BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// The limits for one replica. [`Bounds`] explains each field.
pub(in crate::node) fn replica_bounds(
    timing: &Timing,
    return_delay: Duration,
    max_payload_bytes: usize,
    partitions: PartitionCount,
) -> Bounds {
    let partitions = usize::from(partitions.get());
    Bounds {
        // Leave room for framing. A single write always fits, because the request that carried it did.
        batch_max_bytes: BATCH_BYTES.min(max_payload_bytes / 2),
        log_bytes: LOG_BYTES.min(TOTAL_LOG_BYTES / partitions),
        pinned_max_bytes: PINNED_BYTES.min(TOTAL_PINNED_BYTES / partitions),
        held_max_bytes: REORDER_BUFFER_BYTES,
        silent_after: timing.lease / 4,
        resend_after: Duration::from_millis(20).min(timing.lease / 60),
        copy_pause: Duration::from_millis(250),
        copy_pause_max: Duration::from_secs(15),
        return_delay,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_PAYLOAD_BYTES: usize = 65_536;

    #[test]
    fn total_log_size_is_bounded_for_any_partition_count() {
        for count in [1, 64, 4096] {
            let partitions = PartitionCount::new(count).unwrap();
            let bounds = replica_bounds(
                &Timing::for_lease(Duration::from_secs(3)),
                Duration::ZERO,
                MAX_PAYLOAD_BYTES,
                partitions,
            );

            let total = |bytes: usize| bytes * usize::from(count);
            assert!(
                total(bounds.log_bytes) <= TOTAL_LOG_BYTES && total(bounds.pinned_max_bytes) <= TOTAL_PINNED_BYTES,
                "{count}"
            );
        }
    }
}
