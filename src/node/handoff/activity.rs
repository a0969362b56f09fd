//! Records which outgoing state transfers are advancing, so that a drain can wait for them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::types::{Epoch, PartitionId};

/// One attempt to transfer a partition. An abandoned transfer ends its epoch, so the next attempt has a later one.
pub(in crate::node) type TransferId = (PartitionId, Epoch);

/// The transfers that have advanced since the last call of `take`. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct TransferActivity(Arc<Mutex<BTreeSet<TransferId>>>);

impl TransferActivity {
    /// Records that the transfer has begun, has had data acknowledged, or is complete.
    pub(in crate::node) fn record(&self, transfer: TransferId) {
        self.0.lock().insert(transfer);
    }

    pub(in crate::node) fn take(&self) -> BTreeSet<TransferId> {
        std::mem::take(&mut *self.0.lock())
    }
}
