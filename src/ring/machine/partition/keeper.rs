//! Identifies the *keeper* of an unreplicated partition: the node that holds its latest state without serving it.
//!
//! The claim's `replicas` name the keeper:
//!
//! 1. The target of a handoff lists the old owner in its claim. The old owner keeps its state while it is listed.
//! 2. The target removes the old owner from the claim *before* it serves. A claim that lists a keeper therefore proves
//!    that the partition was never served since the keeper's last write.
//! 3. If the target releases the claim or is gone while the keeper is listed, the keeper claims the next epoch and
//!    resumes with its state. Other nodes wait for that, unless the keeper is gone too.
//!
//! A replicated partition needs no keeper, because the old owner is in the in-sync set.

use super::replica_set;
use crate::ring::machine::state::MachineState;
use crate::types::{NodeId, PartitionId};

/// The node other than the holder that this generation's claim lists.
fn listed(state: &MachineState, partition: PartitionId) -> Option<&NodeId> {
    let claim = &state.view.claims.get(&partition)?.record;
    if claim.generation != state.identity.generation {
        return None;
    }

    claim.replicas.iter().find(|id| claim.holder() != Some(*id))
}

/// Whether this node is the keeper.
pub(super) fn is_me(state: &MachineState, partition: PartitionId) -> bool {
    !state.identity.replicates && listed(state, partition).is_some_and(|id| state.is_me(id))
}

/// Whether another node is the keeper, and may still resume. A listed node that replicates is an in-sync replica
/// instead.
pub(super) fn is_awaited(state: &MachineState, partition: PartitionId) -> bool {
    if state.is_replicating() {
        return false;
    }

    listed(state, partition).is_some_and(|id| {
        let is_unreplicated = state.view.members.get(&id.node).is_some_and(|seen| !seen.record.replicates);
        is_unreplicated && !state.is_me(id) && !state.view.plan_says_gone(id)
    })
}

/// The keeper that this node's own claim lists.
pub(super) fn of_own_claim(state: &MachineState, partition: PartitionId) -> Option<NodeId> {
    if state.identity.replicates {
        return None;
    }

    replica_set::own_set(state, partition).iter().find(|id| !state.is_me(id)).cloned()
}
