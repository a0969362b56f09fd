//! Builds an `Overview` from the bucket's records.

use super::bucket::LeaseObservation;
use super::bucket_view::BucketView;
use super::types::{
    ConfigView, NodeOverview, NodeState, Overview, OwnershipState, PartitionMove, PartitionOverview,
    ReservationOverview,
};
use crate::coord::{ClaimState, Lease, LeaseState, MemberState, PlanReservation, RingConfig};
use crate::types::{Epoch, NodeId, NodeName, PartitionId, RingName};

pub(super) fn overview(ring: &RingName, state: &BucketView, observed: &LeaseObservation) -> Overview {
    let config = state.config_in_force();
    let partitions: Vec<PartitionOverview> =
        state.partitions().ids().map(|id| partition_overview(state, &config, id)).collect();
    let in_state = |wanted| {
        let found = partitions.iter().filter(move |p| p.state == wanted).map(|p| p.partition);
        found.collect::<Vec<PartitionId>>()
    };
    let (unowned, orphaned) = (in_state(OwnershipState::Unowned), in_state(OwnershipState::Orphaned));
    let under_replicated = partitions.iter().filter(|p| p.under_replicated).map(|p| p.partition).collect();
    let coordinator = state.live_members().first().map(|member| member.id.node.clone());
    Overview {
        ring: ring.clone(),
        partition_count: state.partitions(),
        key_hash: state.meta.as_ref().map_or_else(String::new, |meta| meta.key_hash.to_string()),
        generation: state.meta.as_ref().map(|meta| meta.generation).unwrap_or_default(),
        plan_version: state.plan.as_ref().map_or(0, |plan| plan.version),
        plan_current: state.plan.as_ref().is_some_and(|plan| plan.config == config),
        nodes: state
            .leases
            .iter()
            .map(|(name, lease)| node_overview(state, observed, &coordinator, name, lease))
            .collect(),
        coordinator,
        config: ConfigView::from(&config),
        moves: pending_moves(state),
        unowned,
        orphaned,
        copies_wanted: effective_replicas(state, &config),
        under_replicated,
        copying: state.partitions().ids().filter(|id| replicas_differ_from_plan(state, *id)).collect(),
        places_kept: reservations(state),
        partitions,
        observed: observed.conclusive,
        warnings: warnings(state, &config),
    }
}

/// Lists reserved replica assignments, except those of nodes that have already returned.
fn reservations(state: &BucketView) -> Vec<ReservationOverview> {
    let plan = state.plan.as_ref();
    let is_back =
        |id: &NodeId| plan.is_some_and(|plan| plan.members.iter().any(|m| m.id.node == id.node && m.id != *id));
    let vacant = plan.into_iter().flat_map(|plan| &plan.kept).filter(|reserved| !is_back(&reserved.id));
    let to_view = |reserved: &PlanReservation| ReservationOverview {
        node: reserved.id.node.clone(),
        places: reserved.partitions.len(),
        for_ms: reserved.return_ms,
    };
    vacant.map(to_view).collect()
}

/// The moves needed to make the claims match the plan.
pub(super) fn pending_moves(state: &BucketView) -> Vec<PartitionMove> {
    let differs = |partition: PartitionId| {
        let planned = state.planned(partition)?;
        let holder = state.holder(partition).filter(|id| !state.is_gone(id)).map(|id| id.node.clone());
        let (from, to) = (holder, Some(planned.clone()));
        (from != to).then_some(PartitionMove { partition, from, to })
    };
    state.partitions().ids().filter_map(differs).collect()
}

/// The effective replication factor. It is 1 while any live member lacks replication support.
pub(super) fn effective_replicas(state: &BucketView, config: &RingConfig) -> usize {
    let members = state.live_members();
    let staying = members.iter().filter(|member| !member.draining).count();
    if supports_replication(state) { config.factor().get().min(staying.max(1)) } else { 1 }
}

/// Whether all live members support replication.
fn supports_replication(state: &BucketView) -> bool {
    state.live_members().iter().all(|member| member.replicates)
}

/// Members of the partition's in-sync set whose recorded incarnation is still live.
pub(super) fn live_replicas(state: &BucketView, partition: PartitionId) -> Vec<&NodeId> {
    let replicas = state.claims.get(&partition).map_or(&[][..], |claim| &claim.replicas);
    replicas.iter().filter(|id| state.live(&id.node).as_ref() == Some(*id)).collect()
}

/// Planned replicas that are not in sync.
fn learners(state: &BucketView, partition: PartitionId) -> Vec<NodeName> {
    let row = state.plan.as_ref().and_then(|plan| plan.rows.get(partition.index()));
    let replicas = live_replicas(state, partition);
    let missing = row.into_iter().flatten().filter(|name| !replicas.iter().any(|id| id.node == **name));
    if supports_replication(state) { missing.cloned().collect() } else { Vec::new() }
}

fn replicas_differ_from_plan(state: &BucketView, partition: PartitionId) -> bool {
    let row = state.plan.as_ref().and_then(|plan| plan.rows.get(partition.index())).map_or(&[][..], Vec::as_slice);
    let replicas = state.claims.get(&partition).map_or(&[][..], |claim| &claim.replicas);
    let unplanned = replicas.iter().any(|id| !row.contains(&id.node));
    supports_replication(state) && (unplanned || !learners(state, partition).is_empty())
}

fn partition_overview(state: &BucketView, config: &RingConfig, partition: PartitionId) -> PartitionOverview {
    let claim = state.claims.get(&partition);
    let holder = state.holder(partition);
    let planned = state.planned(partition).cloned();
    let ownership = match holder {
        None => OwnershipState::Unowned,
        Some(id) if state.is_gone(id) => OwnershipState::Orphaned,
        Some(_) if claim.is_some_and(|claim| claim.state == ClaimState::Recovering) => OwnershipState::Recovering,
        Some(id) if planned.as_ref().is_some_and(|to| *to != id.node) => OwnershipState::Moving,
        Some(_) => OwnershipState::Owned,
    };
    PartitionOverview {
        partition,
        owner: holder.map(|id| id.node.clone()),
        epoch: claim.map_or(Epoch::ZERO, |claim| claim.epoch),
        state: ownership,
        planned,
        pinned: config.pins.get(&partition).cloned(),
        replicas: claim.map(|claim| claim.replicas.iter().map(|id| id.node.clone()).collect()).unwrap_or_default(),
        learners: learners(state, partition),
        under_replicated: live_replicas(state, partition).len() < effective_replicas(state, config),
    }
}

fn node_overview(
    state: &BucketView,
    observed: &LeaseObservation,
    coordinator: &Option<NodeName>,
    name: &NodeName,
    lease: &Lease,
) -> NodeOverview {
    let id = NodeId { node: name.clone(), incarnation: lease.incarnation };
    // Ignore the member record of an earlier incarnation.
    let member = state.members.get(name).filter(|member| member.incarnation == lease.incarnation);
    let draining = member.is_some_and(|member| member.state != MemberState::Active);
    let rows = state.plan.iter().flat_map(|plan| &plan.rows);
    NodeOverview {
        node: name.clone(),
        state: match lease.state {
            LeaseState::Left => NodeState::Left,
            LeaseState::Evicted => NodeState::Evicted,
            LeaseState::Live if observed.suspects.contains(name) => NodeState::Suspect,
            LeaseState::Live if draining => NodeState::Draining,
            LeaseState::Live if state.is_planned(&id) && member.is_some() => NodeState::Active,
            LeaseState::Live => NodeState::Joining,
        },
        draining: draining && lease.state == LeaseState::Live,
        cordoned: state.config_in_force().cordoned.contains(name),
        coordinator: coordinator.as_ref() == Some(name),
        owned: state.owned(&id),
        planned: rows.filter(|row| row.first() == Some(name)).count(),
        copies: state.claims.values().filter(|claim| claim.replicas.contains(&id)).count(),
        zone: member.and_then(|member| member.zone.clone()),
        weight: member.map(|member| member.weight),
        version: member.map(|member| member.version.clone()),
        http: member.and_then(|member| member.http.clone()),
        start: lease.incarnation.start,
        incarnation: lease.incarnation.token(),
        excluded: member.map(|member| member.excluded.clone()).unwrap_or_default(),
    }
}

fn warnings(state: &BucketView, config: &RingConfig) -> Vec<String> {
    let unreadable = state.unreadable.iter().map(|(key, reason)| format!("cannot read metadata key '{key}': {reason}"));
    let pins = config.pins.iter().filter_map(|(partition, node)| ineffective_pin_warning(state, *partition, node));
    unreadable.chain(pins).collect()
}

/// Returns a warning if the pin has no effect.
pub(super) fn ineffective_pin_warning(state: &BucketView, partition: PartitionId, node: &NodeName) -> Option<String> {
    let members = state.live_members();
    let member = members.iter().find(|member| member.id.node == *node);
    let reason = match member {
        _ if !state.partitions().contains(partition) => "the ring has no such partition",
        None => "the node is offline",
        Some(member) if member.draining => "the node is draining",
        Some(member) if member.excluded.contains(&partition) => "the node recently failed to start the partition",
        Some(_) => return None,
    };
    Some(format!("the pin of partition {partition} to node '{node}' has no effect: {reason}"))
}
