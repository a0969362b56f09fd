//! Decides which replicas a node that has just joined must wait for before it reports itself ready.
//!
//! An orchestrator takes readiness as permission to stop the next node, which it may kill before that node has drained.
//! So every partition must have a second replica by then. The node never waits for a node that is not running, because
//! that node may be started only once this one is ready.

use super::state::MachineState;
use crate::types::{NodeId, PartitionId};

/// The number of in-sync replicas with which a partition survives the loss of any one node.
const SURVIVES_ONE_LOSS: usize = 2;

/// The partitions that still need a sync before the next node can be stopped, or `None` if this node has not joined.
pub(super) fn awaited_partitions(state: &MachineState) -> Option<impl Iterator<Item = PartitionId>> {
    if !state.has_joined() {
        return None;
    }

    let me = state.id()?;
    let plan = state.current_plan()?;
    let draining: Vec<&NodeId> =
        plan.members.iter().filter(|member| member.draining).map(|member| &member.id).collect();

    let is_awaited = move |partition: &PartitionId| {
        let Some(row) = plan.rows.get(partition.index()) else { return false };
        let Some(claim) = state.view.claims.get(partition) else { return false };

        let live = || claim.record.replicas.iter().filter(|id| state.view.is_live_target(id));

        // Without a live replica there is nothing to sync from, as when the whole ring starts.
        if live().next().is_none() || live().any(|id| *id == me) {
            return false;
        }

        // Syncs to other nodes matter only while the data is at risk, so that one stuck node cannot hold up all others.
        let needed = if row.contains(&me.node) { row.len() } else { row.len().min(SURVIVES_ONE_LOSS) };
        live().filter(|id| !draining.contains(id)).count() < needed
    };

    let is_replicating = state.is_replicating();
    Some(state.identity.partitions.ids().filter(move |_| is_replicating).filter(is_awaited))
}
