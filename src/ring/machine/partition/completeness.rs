//! Lets a member whose replica is *complete* take over before one that may have evicted entries.
//!
//! A member announces only whether any of its replicas, and any of its own partitions, lack entries.

use crate::coord::Claim;
use crate::ring::io::Action;
use crate::ring::machine::state::{MachineState, PartitionPhase};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, PartitionId};

fn is_complete(view: &View, claim: &Claim, node: &NodeName) -> bool {
    let memory = view.memory_of(node);
    let lacks_entries = if *node == claim.owner.node { memory.is_full } else { memory.has_incomplete_replica };

    !lacks_entries || !guard::holds(Guard::CompleteTakesOver)
}

/// The `survivors` that should take over in place of `first`, the plan's choice. Empty if its replica is complete.
pub(super) fn preferred(view: &View, claim: &Claim, survivors: &[NodeId], first: &NodeId) -> Vec<NodeId> {
    if is_complete(view, claim, &first.node) {
        return Vec::new();
    }

    let is_known = |id: &&NodeId| view.members.contains_key(&id.node);
    let (complete, incomplete): (Vec<NodeId>, _) =
        survivors.iter().filter(is_known).cloned().partition(|id| is_complete(view, claim, &id.node));

    if complete.is_empty() { incomplete } else { complete }
}

/// Records whether this node may have to take the partition over. Its copies of other partitions would otherwise evict
/// the entries of this replica meanwhile.
pub(super) fn track_vacancy(state: &mut MachineState, partition: PartitionId) {
    let is_vacant = state.view.claims.get(&partition).is_some_and(|seen| is_vacant(state, partition, &seen.record));

    let vacant = &mut state.refills.vacant;
    let has_changed = if is_vacant { vacant.insert(partition) } else { vacant.remove(&partition) };

    if has_changed {
        state.actions.push(Action::Vacancy { partition, is_vacant });
    }
}

fn is_vacant(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    if !claim.replicas.iter().any(|id| id.node == state.identity.node) {
        return false;
    }

    match claim.holder() {
        Some(holder) if state.is_me(holder) => {
            !matches!(state.slot(partition).phase, PartitionPhase::Serving { .. } | PartitionPhase::Moving(_))
        }
        Some(holder) => state.view.plan_says_gone(holder),
        None => true,
    }
}

/// Whether all `survivors` have restarted with incomplete replicas, and a member with a complete one may yet return.
pub(super) fn awaits_complete_member(view: &View, claim: &Claim, survivors: &[NodeId]) -> bool {
    let may_take_over = |id: &NodeId| claim.replicas.contains(id) || is_complete(view, claim, &id.node);
    if survivors.is_empty() || survivors.iter().any(may_take_over) {
        return false;
    }

    let is_expected = |id: &&NodeId| {
        let member = view.members.get(&id.node);
        view.plan_member(&id.node).is_none() && member.is_some_and(|seen| !seen.record.is_forgotten())
    };

    claim.replicas.iter().filter(is_expected).any(|id| is_complete(view, claim, &id.node))
}
