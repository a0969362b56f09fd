//! Waits for a change in a partition's outbox.

use std::sync::{Arc, Weak};

use crate::cache::storage::partition::Partition;

/// Calls `check` now, and again whenever a pending write is committed, rejected or requeued, until it returns a result.
/// Returns `None` if the partition is dropped first. The caller sets the deadline.
pub(super) async fn check_until<T>(
    partition: Weak<Partition>,
    mut check: impl FnMut(&Partition) -> Option<T>,
) -> Option<T> {
    loop {
        let settled = {
            let partition = partition.upgrade()?;

            // Created before the check, so that it receives every notification that the check could miss.
            let settled = Arc::clone(&partition.read().outbox.settled).notified_owned();

            if let Some(result) = check(&partition) {
                return Some(result);
            }

            settled
        };

        settled.await;
    }
}
