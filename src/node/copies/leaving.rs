//! Drops replicas that are no longer assigned to this node.
//!
//! A replica that the current owner may rely on is dropped only after that owner agrees. Start at
//! `Copies::drop_unwanted`.

use std::cmp::Ordering;
use std::sync::MutexGuard;
use std::time::Duration;

use super::{Copies, Slot};
use crate::replica::{Ask, Told};
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, NodeId, PartitionId};

/// Retry schedule for asking the owner: the initial interval, the number of attempts at that interval, and the later
/// interval.
const LEAVE_PAUSE: Duration = Duration::from_secs(1);
const LEAVE_SOON: u32 = 20;
const LEAVE_PAUSE_LATER: Duration = Duration::from_secs(30);

/// What to do with a replica that is no longer assigned to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum Unwanted {
    Drop,
    /// A newer owner is replicating to it.
    Keep,
    /// The owner must agree first.
    Ask {
        /// The follower's message count, used to detect later messages from the owner.
        heard: u64,
    },
}

impl Copies {
    /// Drops a replica that is no longer assigned here, if that is safe now. Another node owns the partition at
    /// `epoch`.
    ///
    /// A replica that this owner replicates to could join the in-sync set at any moment, so the owner must agree first.
    /// The check and the drop happen under one lock, or the owner could start relying on the replica in between.
    pub(in crate::node) fn drop_unwanted(&self, partition: PartitionId, epoch: Epoch) -> Unwanted {
        let Some(mut slot) = self.slot(partition) else { return Unwanted::Keep };
        let becomes = unwanted(&slot, epoch);
        if becomes == Unwanted::Drop && holds(Guard::DiscardAfterLoss) {
            self.empty(partition, &mut slot, epoch);
        }
        becomes
    }

    fn unwanted(&self, partition: PartitionId, epoch: Epoch) -> Unwanted {
        self.slot(partition).map_or(Unwanted::Keep, |slot| unwanted(&slot, epoch))
    }

    /// Asks the owner, once known, until the replica is dropped or a newer owner contacts it. Never gives up, because
    /// an unneeded replica takes memory from needed ones.
    pub(in crate::node) async fn leave(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        owner: impl Fn() -> Option<NodeId> + Send,
    ) {
        for asked in 1_u32.. {
            if let Some(owner) = owner()
                && self.ask_to_leave(partition, epoch, &owner).await
            {
                return;
            }
            tokio::time::sleep(if asked < LEAVE_SOON { LEAVE_PAUSE } else { LEAVE_PAUSE_LATER }).await;
        }
    }

    /// Asks the owner whether the replica may be dropped, and drops it if the owner agrees and has sent nothing
    /// meanwhile. Returns `false` if a retry is needed.
    async fn ask_to_leave(&self, partition: PartitionId, epoch: Epoch, owner: &NodeId) -> bool {
        let Unwanted::Ask { heard } = self.unwanted(partition, epoch) else { return true };
        let ask = Ask::Leave { epoch, node: self.me.clone() };
        let accepted = self.tools.ask(partition, owner, &ask).await == Ok(Told::Accepted);
        let goes = |slot: &MutexGuard<'_, Slot>| unwanted(slot, epoch) == Unwanted::Ask { heard };
        let Some(mut slot) = self.slot(partition).filter(|slot| accepted && goes(slot)) else { return false };
        self.empty(partition, &mut slot, epoch);
        true
    }
}

fn unwanted(slot: &Slot, epoch: Epoch) -> Unwanted {
    match slot {
        Slot::Leads(led) if led.epoch() < epoch => Unwanted::Drop,
        Slot::Leads(_) => Unwanted::Keep,
        Slot::Follows(follower) => match follower.promised().cmp(&epoch) {
            Ordering::Less => Unwanted::Drop,
            Ordering::Equal => Unwanted::Ask { heard: follower.heard() },
            Ordering::Greater => Unwanted::Keep,
        },
    }
}
