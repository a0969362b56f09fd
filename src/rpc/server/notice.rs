//! Notifications from the server to the node's event loop.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::{Epoch, PartitionId};

/// A notification from the server to the node's event loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Notice {
    /// The partition is parked and has no running requests left.
    Idle(PartitionId, Epoch),
    /// The partition's parked queue is three quarters full.
    Pressure(PartitionId),
}

/// Unread notices. A set, so that its size is bounded by the number of partitions.
#[derive(Debug, Default)]
pub struct Notices {
    pending: Mutex<BTreeSet<Notice>>,
    busy: Mutex<BTreeSet<(PartitionId, Epoch)>>,
    wake: Notify,
}

impl Notices {
    pub(super) fn add(&self, notice: Notice) {
        self.pending.lock().insert(notice);
        self.wake.notify_one();
    }

    /// Records that a parked partition has calls in the service. The event loop need not wake for that.
    pub(super) fn add_busy(&self, partition: PartitionId, epoch: Epoch) {
        self.busy.lock().insert((partition, epoch));
    }

    /// The parked partitions that have had calls in the service since the last call of this method.
    pub(crate) fn take_busy(&self) -> BTreeSet<(PartitionId, Epoch)> {
        std::mem::take(&mut *self.busy.lock())
    }

    /// Waits for notices and takes them all. Cancel safe.
    pub async fn next(&self) -> Vec<Notice> {
        loop {
            let taken = std::mem::take(&mut *self.pending.lock());
            if !taken.is_empty() {
                return taken.into_iter().collect();
            }

            self.wake.notified().await;
        }
    }
}
