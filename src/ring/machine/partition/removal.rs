//! Decides which failed members an owner removes from the in-sync set. Start at [`removable`].
//!
//! An owner cannot tell a silent follower from a fault of its own link. If it removed all of them and then failed, no
//! node could take over. Silence therefore never takes the set below a majority of the configured replicas. The
//! remaining silent members are *retained* until they respond or lose their leases, and writes wait for them.

use std::collections::BTreeSet;

use crate::ring::machine::state::MachineState;
use crate::types::guard::{self, Guard};
use crate::types::{Consistency, NodeId, PartitionId, SharedSort};

/// The gone and silent nodes among `members` that should be removed now.
pub(super) fn removable<'a>(state: &MachineState, partition: PartitionId, members: &'a [NodeId]) -> Vec<&'a NodeId> {
    let replication = &state.slot(partition).replication;
    let followers = || members.iter().filter(|id| !state.is_me(id));

    let mut removed: Vec<&NodeId> = followers().filter(|id| !state.view.is_live_target(id)).collect();
    let mut silent: Vec<&NodeId> =
        followers().filter(|id| replication.is_silent(id) && !removed.contains(id)).collect();
    silent.shared_sort_by_key(|id| !replication.needs_full_sync(id));

    for id in silent {
        let is_spare = members.len() - removed.len() > minimum_size(state);
        // Only a node outside the set can get a full sync. If another node can take its place first, this one keeps
        // its replica until then, because that may still have every committed write.
        let blocks_repair =
            replication.needs_full_sync(id) && removed.is_empty() && !has_replacement(state, partition, members);

        if is_spare || blocks_repair {
            removed.push(id);
        }
    }

    removed
}

/// Whether the set may shrink to a planned row of this length. A coordinator on a slow link takes healthy members for
/// frozen, and can plan a row that is below a majority although enough nodes remain.
pub(super) fn may_shrink_to(state: &MachineState, partition: PartitionId, size: usize) -> bool {
    let members = state.current_plan().into_iter().flat_map(|plan| &plan.members);
    let able = members.filter(|member| !member.draining && !member.excluded.contains(&partition));

    size >= able.take(minimum_size(state)).count()
}

/// Adds to the `planned` set those `members` that the plan omits because they failed to start the partition, while it
/// is below a majority. Their replicas are intact, and a failover may need them.
pub(super) fn keep_excluded<'a>(
    state: &MachineState,
    partition: PartitionId,
    members: &'a [NodeId],
    planned: &mut BTreeSet<&'a NodeId>,
) {
    let is_excluded = |id: &&NodeId| {
        let mut candidates = state.current_plan().into_iter().flat_map(|plan| &plan.members);
        candidates.any(|member| member.id == **id && !member.draining && member.excluded.contains(&partition))
    };

    let missing = minimum_size(state).saturating_sub(planned.len());
    planned.extend(members.iter().filter(is_excluded).take(missing));
}

pub(super) fn minimum_size(state: &MachineState) -> usize {
    match state.current_plan() {
        Some(plan) if state.is_replicating() && guard::holds(Guard::MajorityStays) => {
            Consistency::Quorum.replicas_needed(plan.config.factor().get())
        }
        _ => 1,
    }
}

/// Whether the plan assigns a replica to a node outside the set.
fn has_replacement(state: &MachineState, partition: PartitionId, members: &[NodeId]) -> bool {
    let row = state.current_plan().and_then(|plan| plan.rows.get(partition.index()));
    let mut planned = row.into_iter().flatten().filter_map(|name| state.view.plan_member(name));

    planned.any(|id| !members.contains(id))
}

/// Forgets the silence of a retained member once it is no longer reported. The report that it has responded can be
/// missed, for example while the epoch changes, and a member that counts as silent blocks handoffs.
pub(super) fn expire_silence(state: &mut MachineState, partition: PartitionId, retained: &NodeId) {
    let Some(silence) = state.slot(partition).replication.silent.get(retained) else { return };
    // The report is repeated every quarter of a lease.
    let expires_at = silence.at + state.timing.lease / 2;
    let is_ongoing = state.now < expires_at;

    // Writing to the slot would have the partition reconciled in every step.
    if is_ongoing && silence.until == expires_at {
        return;
    }

    if let Some(silence) = state.slots[partition.index()].replication.silent.get_mut(retained) {
        silence.ongoing = is_ongoing;
        silence.until = expires_at;
    }
}
