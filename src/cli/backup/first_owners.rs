//! The owners at the start of an export. A partition can restart empty before it responds to its first census, which
//! then looks like that of a partition that was always empty.

use std::time::Duration;

use uuid::Uuid;

use crate::admin::{Admin, NodeOverview, NodeState, Overview, OwnershipState};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::types::{Epoch, NodeName, PartitionId};

pub(super) struct FirstOwners {
    admin: Admin,
    ring: Uuid,
    pub(super) overview: Overview,
}

impl FirstOwners {
    pub(super) async fn read(client: &ClientArgs) -> Result<Self, CliError> {
        let admin = client.admin().await?;
        let (overview, ring) = tokio::try_join!(admin.overview(Duration::ZERO), admin.ring_id())?;

        Ok(Self { admin, ring, overview })
    }

    /// The epoch of the partition's first owner, if it had one and `epoch` belongs to a later one.
    pub(super) fn replaced_epoch(
        &self,
        partition: PartitionId,
        ring: Uuid,
        epoch: Epoch,
    ) -> Result<Option<Epoch>, CliError> {
        if ring != self.ring {
            return Err(lost_data(partition));
        }

        let first = self.overview.partitions.get(partition.index()).ok_or_else(|| lost_data(partition))?.epoch;
        Ok((first != Epoch::default() && first < epoch).then_some(first))
    }

    /// For partitions whose new owners have no earlier data: fails unless they were empty before.
    pub(super) async fn check_handed_over(&self, partitions: &[PartitionId]) -> Result<(), CliError> {
        if partitions.is_empty() {
            return Ok(());
        }

        let now = self.admin.overview(Duration::ZERO).await?;
        let lost = partitions.iter().find(|partition| !was_handed_over(&self.overview, &now, **partition));

        lost.map_or(Ok(()), |partition| Err(lost_data(*partition)))
    }

    /// Whether the partition's first owner may have crashed, instead of sending the next one the entries that it lacks.
    pub(super) async fn may_have_crashed(&self, partition: PartitionId) -> Result<bool, CliError> {
        let owner = self.overview.partitions[partition.index()].owner.as_ref();
        let before = owner.and_then(|owner| find_node(&self.overview, owner));
        let Some(before) = before.filter(|node| node.state != NodeState::Evicted) else { return Ok(true) };

        let now = self.admin.overview(Duration::ZERO).await?;
        Ok(find_node(&now, &before.node).is_none_or(|node| may_have_crashed(&self.overview, node)))
    }
}

/// Whether a node that had the partition's data has lived to pass it on.
fn was_handed_over(before: &Overview, now: &Overview, partition: PartitionId) -> bool {
    let first = &before.partitions[partition.index()];
    if matches!(first.state, OwnershipState::Unowned | OwnershipState::Orphaned) {
        return false;
    }

    // A claim can list a node that has since restarted, and has no replicas.
    let is_holder = |node: &NodeOverview| {
        first.owner.as_ref() == Some(&node.node) || (first.replicas.contains(&node.node) && node.copies > 0)
    };

    let members = || before.nodes.iter().filter(|node| node.state.is_live());
    let state_now = |node: &NodeOverview| {
        find_node(now, &node.node).filter(|later| later.start == node.start).map(|later| later.state)
    };

    // The last node to leave takes its data with it.
    let has_remaining_member = members().filter_map(state_now).any(NodeState::is_live);
    let has_survivor =
        members().filter(|node| is_holder(node)).filter_map(state_now).any(|state| state != NodeState::Evicted);

    // After several moves, any other node may have crashed as the owner in between.
    let has_moved_once = now.partitions.get(partition.index()).is_some_and(|last| last.epoch == first.epoch.next());
    let has_other_crash = now.nodes.iter().any(|node| !is_holder(node) && may_have_crashed(before, node));

    has_remaining_member && has_survivor && (has_moved_once || !has_other_crash)
}

fn may_have_crashed(before: &Overview, node: &NodeOverview) -> bool {
    let is_evicted = node.state == NodeState::Evicted;

    match find_node(before, &node.node) {
        Some(earlier) if earlier.start == node.start => is_evicted && earlier.state.is_live(),
        Some(earlier) => is_evicted || earlier.state.is_live(),
        None => is_evicted,
    }
}

fn find_node<'a>(overview: &'a Overview, name: &NodeName) -> Option<&'a NodeOverview> {
    overview.nodes.iter().find(|node| node.node == *name)
}

pub(super) fn lost_data(partition: PartitionId) -> CliError {
    let message = format!(
        "partition {partition} has a new owner, and may have lost data; see 'nats-ring alerts', and keep the \
         previous backup by writing a new export to another file"
    );

    CliError::new(Code::NotSafe, message)
}
