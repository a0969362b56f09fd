//! Chooses the target of a handoff when the planned owner has *declined*: it has no room for another partition.
//!
//! The partition goes to the first node with room: it stays where it is, or a draining owner tries the other members.
//! If no node has room, the planned owner must take it and evict. The plan never changes for this, so the owner asks
//! again until the operator has made the node's share fit.

use crate::coord::PlanMember;
use crate::ring::machine::state::MachineState;
use crate::types::{NodeId, PartitionId, Time};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Successor {
    Planned,
    /// This node keeps the partition, and asks the planned owner again at this time.
    NoneUntil(Time),
    Substitute(NodeId),
    /// The planned owner, although it has no room.
    Forced,
}

pub(super) fn choose(state: &MachineState, partition: PartitionId) -> Successor {
    if state.refills.declined.is_empty() {
        return Successor::Planned;
    }

    let planned = state.view.planned_owner_id(partition);
    let Some(retry_at) = planned.and_then(|planned| declined_until(state, &planned)) else { return Successor::Planned };

    if state.is_draining() {
        return substitute(state, partition).map_or(Successor::Forced, Successor::Substitute);
    }

    Successor::NoneUntil(retry_at)
}

/// Whether this node keeps the partition because its planned owner has declined.
pub(crate) fn is_declined(state: &MachineState, partition: PartitionId) -> bool {
    matches!(choose(state, partition), Successor::NoneUntil(_))
}

/// A draining node never asks again. That would cancel the full sync to the substitute, which may take longer.
fn declined_until(state: &MachineState, id: &NodeId) -> Option<Time> {
    let until = *state.refills.declined.get(id)?;
    (until > state.drain_requested_at.unwrap_or(state.now)).then_some(until)
}

/// Prefers a member that has a replica or is getting one. Otherwise spreads the partitions over the candidates.
fn substitute(state: &MachineState, partition: PartitionId) -> Option<NodeId> {
    let plan = state.current_plan()?;
    let is_eligible = |member: &&PlanMember| {
        let is_staying = !member.draining && !state.is_me(&member.id) && state.view.is_live_target(&member.id);
        is_staying && !member.excluded.contains(&partition) && !plan.config.cordoned.contains(&member.id.node)
    };

    let eligible = plan.members.iter().filter(is_eligible).map(|member| &member.id);
    let candidates = Vec::from_iter(eligible.filter(|id| declined_until(state, id).is_none()));

    let in_sync = state.view.claims.get(&partition).into_iter().flat_map(|seen| &seen.record.replicas);
    let mut holders = in_sync.chain(state.slot(partition).replication.learners.keys());
    let in_turn = candidates.get(partition.index().checked_rem(candidates.len())?).copied();

    holders.find(|id| candidates.contains(id)).or(in_turn).cloned()
}
