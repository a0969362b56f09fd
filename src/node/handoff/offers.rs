//! Tracks handoff offers that the state machine has not yet responded to.
//!
//! An *offer* is the owner's invitation to the target of a handoff to claim the partition. The machine sees only an
//! operation ID; the reply subject and the transferred state wait here.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::ring::OpId;
use crate::types::{Epoch, PartitionId, Time};

/// First operation ID for offers, far above the machine's own IDs, which start at zero.
const FIRST_OFFER_OP_ID: u64 = 1 << 62;
/// Safety limit, beyond which the oldest offer is dropped. Not normally reached, because each offer is resolved in the
/// step that receives it.
const MAX_PENDING_OFFERS: usize = 8192;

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
    total_added: u64,
    pending: BTreeMap<OpId, PendingOffer>,
}

/// Pending offers by operation ID.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Offers {
    table: Arc<Mutex<OfferTable>>,
}

impl Offers {
    /// Registers an offer and returns its operation ID.
    pub(in crate::node) fn add(&self, offer: PendingOffer) -> OpId {
        let mut table = self.table.lock();
        table.total_added += 1;

        let op = OpId(FIRST_OFFER_OP_ID + table.total_added);
        table.pending.insert(op, offer);

        if table.pending.len() > MAX_PENDING_OFFERS {
            table.pending.pop_first();
        }

        op
    }

    /// Removes an offer in order to respond to it.
    pub(in crate::node) fn take(&self, op: OpId) -> Option<PendingOffer> {
        self.table.lock().pending.remove(&op)
    }
}
