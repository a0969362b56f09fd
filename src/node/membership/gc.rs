//! Removes the records of long-stopped nodes from the ring's bucket, so that its size does not grow with every node
//! name ever used.
//!
//! The coordinator's state machine selects the records, which are removed one at a time. Any that cannot be removed are
//! retried in a later round.

use std::sync::Arc;
use std::time::Duration;

use crate::coord::{Key, Record, Store, StoreError};
use crate::ring::{ExpiredFailure, GcRound, StaleRecords};
use crate::types::Time;

/// How long records stay after their node has ended. Longer than any message from that node can be in flight.
const RETENTION: Duration = Duration::from_secs(3600);
const GC_INTERVAL: Duration = Duration::from_secs(300);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::node) struct GcSchedule {
    next_round_at: Time,
}

impl GcSchedule {
    pub(in crate::node) fn new(now: Time) -> Self {
        Self { next_round_at: now + GC_INTERVAL }
    }

    /// If a round is due, returns how long a record must have been unchanged to be removed.
    pub(in crate::node) fn due(&mut self, now: Time) -> Option<Duration> {
        (now >= self.next_round_at).then(|| {
            self.next_round_at = now + GC_INTERVAL;
            RETENTION
        })
    }
}

pub(in crate::node) async fn run_round(store: Arc<dyn Store>, round: GcRound) {
    mark_as_left(&*store, round.to_mark).await;
    remove(&*store, round.to_delete).await;
}

/// Stops at the first failure. A conflict means that the node has just restarted.
async fn mark_as_left(store: &dyn Store, failures: Vec<ExpiredFailure>) {
    for ExpiredFailure { node, revision, left } in failures {
        let key = Key::Member(node.clone()).text();

        if let Err(error) = store.cas(&key, revision, Record::Member(left).encode(), WRITE_TIMEOUT).await {
            return tracing::debug!(%node, %error, "cannot mark a node that failed long ago as left");
        }
    }
}

/// Removes the records. Logs a warning and stops at the first failure.
async fn remove(store: &dyn Store, stale: Vec<StaleRecords>) {
    for record in stale {
        match remove_one(store, &record).await {
            Ok(()) => tracing::debug!(node = %record.node, "removed the records of a node that stopped long ago"),
            Err(error) => {
                // A missing permission looks like any other timeout here. The connection logs it by name.
                return tracing::warn!(
                    node = %record.node, %error,
                    "cannot remove the records of a node that stopped long ago; retrying later"
                );
            }
        }
    }
}

async fn remove_one(store: &dyn Store, StaleRecords { node, lease, member }: &StaleRecords) -> Result<(), StoreError> {
    if let Some(member) = member {
        store.remove(&Key::Member(node.clone()).text(), *member).await?;
    }

    // Remove the lease last, because the other records are found through it.
    store.remove(&Key::Lease(node.clone()).text(), *lease).await
}
