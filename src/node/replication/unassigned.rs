//! Drops replicas that are no longer assigned to this node.
//!
//! A replica that the current owner may rely on is dropped only after that owner agrees. Start at
//! `ReplicaManager::drop_unwanted`.

use std::cmp::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;

use super::manager::{ReplicaManager, ReplicaSlot};
use crate::replica::{ReplicationRequest, ReplicationResponse};
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, NodeId, PartitionId};

/// Retry schedule for asking the owner: the initial interval, the number of attempts at that interval, and the later
/// interval.
const LEAVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const LEAVE_FAST_ATTEMPTS: u32 = 20;
const LEAVE_SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The action for a replica that is no longer assigned to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum DropDecision {
    Drop,
    /// A newer owner is replicating to it, or this node itself is the owner.
    Keep,
    /// The owner must agree first.
    AskOwner {
        /// Number of the last message received from the owner, used to detect later ones.
        received: u64,
    },
}

impl ReplicaManager {
    /// Drops a replica that is no longer assigned here, if that is safe now. Another node owns the partition at
    /// `epoch`.
    ///
    /// A replica that this owner replicates to could join the in-sync set at any moment, so the owner must agree first.
    /// The check and the drop happen under one lock, or the owner could start relying on the replica in between.
    pub(in crate::node) fn drop_unwanted(&self, partition: PartitionId, epoch: Epoch) -> DropDecision {
        let Some(mut slot) = self.slot(partition) else { return DropDecision::Keep };

        let decision = drop_decision(&slot, epoch);
        if decision == DropDecision::Drop && holds(Guard::DiscardAfterLoss) {
            self.reset_slot(partition, &mut slot, epoch);
        }

        decision
    }

    fn drop_decision(&self, partition: PartitionId, epoch: Epoch) -> DropDecision {
        self.slot(partition).map_or(DropDecision::Keep, |slot| drop_decision(&slot, epoch))
    }

    /// Asks the owner, once known, until the replica is dropped or a newer owner contacts it. Never gives up, because
    /// an unneeded replica takes memory from needed ones.
    pub(in crate::node) async fn leave(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        owner: impl Fn() -> Option<NodeId> + Send,
    ) {
        for attempt in 1_u32.. {
            if let Some(owner) = owner()
                && self.request_leave(partition, epoch, &owner).await
            {
                return;
            }

            tokio::time::sleep(if attempt < LEAVE_FAST_ATTEMPTS {
                LEAVE_RETRY_INTERVAL
            } else {
                LEAVE_SLOW_RETRY_INTERVAL
            })
            .await;
        }
    }

    /// Asks the owner whether the replica may be dropped, and drops it if the owner agrees and has sent nothing
    /// meanwhile. Returns `false` if a retry is needed.
    async fn request_leave(&self, partition: PartitionId, epoch: Epoch, owner: &NodeId) -> bool {
        let DropDecision::AskOwner { received } = self.drop_decision(partition, epoch) else { return true };

        let request = ReplicationRequest::Leave { epoch, node: self.me.clone() };
        let accepted = self.context.request(partition, owner, &request).await == Ok(ReplicationResponse::Accepted);
        let unchanged =
            |slot: &MutexGuard<'_, ReplicaSlot>| drop_decision(slot, epoch) == DropDecision::AskOwner { received };
        let Some(mut slot) = self.slot(partition).filter(|slot| accepted && unchanged(slot)) else { return false };

        self.reset_slot(partition, &mut slot, epoch);
        true
    }
}

/// Compares the epoch of the owner that the replica last followed (or at which this node led) with `epoch`, that of the
/// current claim.
fn drop_decision(slot: &ReplicaSlot, epoch: Epoch) -> DropDecision {
    match slot {
        ReplicaSlot::Leads(leader) if leader.epoch() < epoch => DropDecision::Drop,
        ReplicaSlot::Leads(_) => DropDecision::Keep,
        ReplicaSlot::Follows(follower) => match follower.promised().cmp(&epoch) {
            Ordering::Less => DropDecision::Drop,
            Ordering::Equal => DropDecision::AskOwner { received: follower.last_message_number() },
            Ordering::Greater => DropDecision::Keep,
        },
    }
}
