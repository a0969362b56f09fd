//! Removes what nobody needs any more from the ring's bucket: records of nodes that ended long ago. So it stays as small as the
//! ring is, however many names its nodes had.
//!
//! In: what the machine of whoever plans says can go. Out: requests to the store, one after the other. What cannot be removed
//! is found again later.

use std::sync::Arc;
use std::time::Duration;

use crate::coord::{Key, Store, StoreError};
use crate::ring::Stale;
use crate::types::Time;

/// For so long a record stays once its node has ended: longer than anything that was sent before can be on its way.
const KEPT: Duration = Duration::from_secs(3600);
const LOOK_EVERY: Duration = Duration::from_secs(300);

/// When to look for such records.
#[derive(Debug)]
pub(super) struct Tidying {
    next: Time,
}

impl Tidying {
    pub(super) fn from(now: Time) -> Self {
        Self { next: now + LOOK_EVERY }
    }

    /// For how long what is to be removed now must have stood unchanged, if it is time to look.
    pub(super) fn due(&mut self, now: Time) -> Option<Duration> {
        (now >= self.next).then(|| {
            self.next = now + LOOK_EVERY;
            KEPT
        })
    }
}

/// Removes them, and says so where it may not.
pub(super) async fn remove(store: Arc<dyn Store>, stale: Vec<Stale>) {
    for record in stale {
        match remove_one(&*store, &record).await {
            Ok(()) => tracing::debug!(node = %record.node, "removed the records of a node that stopped long ago"),
            Err(error) => {
                let why = "cannot remove the records of long-stopped nodes: give the NATS user permission to purge \
                         the ring's bucket";
                return tracing::warn!(%error, "{why}");
            }
        }
    }
}

async fn remove_one(store: &dyn Store, Stale { node, lease, member }: &Stale) -> Result<(), StoreError> {
    if let Some(member) = member {
        store.remove(&Key::Member(node.clone()).text(), *member).await?;
    }
    // The last, for by it the others are found.
    store.remove(&Key::Lease(node.clone()).text(), *lease).await
}
