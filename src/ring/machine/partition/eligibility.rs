//! Remembers the nodes that have every acknowledged write, although they have left the in-sync set.
//!
//! A set that is too small for the ring's consistency level acknowledges nothing. A member that leaves such a set
//! therefore misses no acknowledged write, and the claim lists it as *eligible*. Otherwise the partition would depend
//! on the disk of its last member. The write that makes the set large enough again empties the list.

use crate::coord::Revision;
use crate::ring::machine::state::MachineState;
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, PartitionId};

/// Bounds the claim's size if nodes keep passing through a set that stays too small.
const ELIGIBLE_MAX: usize = 8;

/// How many replicas must be in sync for a write to be acknowledged.
pub(super) fn replicas_needed(state: &MachineState) -> usize {
    let config = state.view.plan.as_ref().map(|plan| &plan.record.config);
    config.map_or(1, |config| config.consistency.replicas_needed(config.factor().get()))
}

fn has_eligible_nodes(state: &MachineState, set: &[NodeId]) -> bool {
    let needed = replicas_needed(state);

    needed > 1 && set.len() < needed && state.view.has_disk_recovery(&state.identity.node)
}

/// The eligible nodes of a claim that replaces the partition's current one, and has `set` as its in-sync set.
pub(super) fn for_set(state: &MachineState, partition: PartitionId, set: &[NodeId]) -> Vec<NodeId> {
    if !has_eligible_nodes(state, set) || !guard::holds(Guard::LeaverStaysEligible) {
        return Vec::new();
    }

    let members = state.view.claims.get(&partition).into_iter().flat_map(|seen| &seen.record.replicas);
    let mut eligible: Vec<NodeId> = Vec::new();

    // A node that is in both lists keeps its older incarnation, which shows that it is unconfirmed.
    for id in state.view.eligible(partition).iter().chain(members) {
        let is_listed = set.iter().chain(&eligible).any(|listed| listed.node == id.node);

        if !is_listed && keeps_its_replica(state, &id.node) {
            eligible.push(id.clone());
        }
    }

    eligible.split_off(eligible.len().saturating_sub(ELIGIBLE_MAX))
}

fn keeps_its_replica(state: &MachineState, node: &NodeName) -> bool {
    let facts = state.view.facts_of(node);
    facts.is_none_or(|facts| facts.has_write_ahead_log && facts.recovers_disks)
}

/// Whether the claim lists eligible nodes although `set` is large enough, as after the level was lowered. The set must
/// acknowledge nothing until a write has emptied the list.
pub(super) fn is_outdated(state: &MachineState, partition: PartitionId, set: &[NodeId]) -> bool {
    !state.view.eligible(partition).is_empty() && set.len() >= replicas_needed(state)
}

/// Whether the target of a handoff knows the eligible nodes that it must carry over. An offer names only the set.
pub(super) fn is_known_at(state: &MachineState, partition: PartitionId, revision: Revision, set: &[NodeId]) -> bool {
    let is_seen = state.view.claims.get(&partition).is_some_and(|seen| seen.revision >= revision);

    is_seen || !has_eligible_nodes(state, set)
}
