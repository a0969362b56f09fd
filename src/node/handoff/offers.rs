//! Tracks handoff offers that the state machine has not yet responded to.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use crate::ring::OpId;
use crate::types::{Epoch, PartitionId, Time};

/// First operation ID for offers, far above the machine's own IDs, which start at zero.
const FIRST: u64 = 1 << 62;
/// Safety limit, beyond which the oldest offer is dropped. Not normally reached, because each offer is resolved in the
/// step that receives it.
const MAX: usize = 8192;

/// An offer, with the state that was transferred before it.
#[derive(Debug)]
pub(in crate::node) struct PendingOffer {
    /// Reply subject.
    pub(in crate::node) reply: String,
    pub(in crate::node) partition: PartitionId,
    /// The current owner's epoch.
    pub(in crate::node) epoch: Epoch,
    /// The complete state, or `None` if the local replica already has it.
    pub(in crate::node) state: Option<TransferredState>,
}

/// State received from the previous owner.
#[derive(Debug, Clone)]
pub(in crate::node) struct TransferredState {
    /// In order.
    pub(in crate::node) chunks: Vec<Bytes>,
    /// When the last chunk was created, on this node's clock.
    pub(in crate::node) created_at: Time,
}

#[derive(Debug, Default)]
struct OfferTable {
    count: u64,
    pending: BTreeMap<OpId, PendingOffer>,
}

/// Pending offers by operation ID.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Offers {
    all: Arc<Mutex<OfferTable>>,
}

impl Offers {
    /// Registers an offer and returns its operation ID.
    pub(in crate::node) fn add(&self, offer: PendingOffer) -> OpId {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        all.count += 1;
        let op = OpId(FIRST + all.count);
        all.pending.insert(op, offer);
        if all.pending.len() > MAX {
            all.pending.pop_first();
        }
        op
    }

    /// Removes an offer in order to respond to it.
    pub(in crate::node) fn take(&self, op: OpId) -> Option<PendingOffer> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner).pending.remove(&op)
    }
}
