//! Builds an `Overview` from the bucket's records.
//!
//! Also has the checks of a partition's replicas and pins that `safety` and `config` share. A *row* of the plan lists
//! the nodes planned for one partition, owner first.

use super::bucket::LeaseObservation;
use super::bucket_view::BucketView;
use super::types::{
    ConfigView, NodeOverview, NodeState, Overview, OwnershipState, PartitionMove, PartitionOverview,
    ReservationOverview,
};
use crate::coord::{ClaimState, Lease, LeaseState, MemberState, PlanReservation, RingConfig};
use crate::types::{Epoch, NodeId, NodeName, PartitionId, RingName};

pub(super) fn overview(ring: &RingName, view: &BucketView, observation: &LeaseObservation) -> Overview {
    let config = view.effective_config();
    let partitions: Vec<PartitionOverview> =
        view.partitions().ids().map(|id| partition_overview(view, &config, id)).collect();
    let in_state = |wanted| {
        let found =
            partitions.iter().filter(move |partition| partition.state == wanted).map(|partition| partition.partition);
        found.collect::<Vec<PartitionId>>()
    };

    let unowned = in_state(OwnershipState::Unowned);
    let orphaned = in_state(OwnershipState::Orphaned);
    let under_replicated =
        partitions.iter().filter(|partition| partition.under_replicated).map(|partition| partition.partition).collect();
    let coordinator = view.live_members().first().map(|member| member.id.node.clone());

    Overview {
        ring: ring.clone(),
        partition_count: view.partitions(),
        key_hash: view.meta.as_ref().map_or_else(String::new, |meta| meta.key_hash.to_string()),
        generation: view.meta.as_ref().map(|meta| meta.generation).unwrap_or_default(),
        plan_version: view.plan.as_ref().map_or(0, |plan| plan.version),
        plan_current: view.plan.as_ref().is_some_and(|plan| plan.config == config),
        nodes: view
            .leases
            .iter()
            .map(|(name, lease)| node_overview(view, observation, &coordinator, name, lease))
            .collect(),
        coordinator,
        config: ConfigView::from(&config),
        moves: pending_moves(view),
        unowned,
        orphaned,
        copies_wanted: effective_replicas(view, &config),
        under_replicated,
        copying: view.partitions().ids().filter(|id| replicas_differ_from_plan(view, *id)).collect(),
        places_kept: reservations(view),
        partitions,
        observed: observation.conclusive,
        warnings: warnings(view, &config),
    }
}

/// Lists the replica assignments that the plan reserves for absent nodes. A node that has returned, as a new
/// incarnation, is left out.
fn reservations(view: &BucketView) -> Vec<ReservationOverview> {
    let plan = view.plan.as_ref();
    let has_returned = |id: &NodeId| {
        plan.is_some_and(|plan| plan.members.iter().any(|member| member.id.node == id.node && member.id != *id))
    };

    let pending = plan.into_iter().flat_map(|plan| &plan.kept).filter(|reservation| !has_returned(&reservation.id));
    let to_overview = |reservation: &PlanReservation| ReservationOverview {
        node: reservation.id.node.clone(),
        places: reservation.partitions.len(),
        for_ms: reservation.return_ms,
    };

    pending.map(to_overview).collect()
}

/// The moves needed to make the claims match the plan.
pub(super) fn pending_moves(view: &BucketView) -> Vec<PartitionMove> {
    let pending_move = |partition: PartitionId| {
        let planned = view.planned_owner(partition)?;
        let owner = keeper(view, partition).or_else(|| view.live_owner(partition).map(|id| id.node.clone()));
        let from = owner;
        let to = Some(planned.clone());

        (from != to).then_some(PartitionMove { partition, from, to })
    };

    view.partitions().ids().filter_map(pending_move).collect()
}

/// The old owner of an unreplicated partition, while the new one has claimed it but may still fail to start it.
fn keeper(view: &BucketView, partition: PartitionId) -> Option<NodeName> {
    let owner = view.live_owner(partition).filter(|owner| view.planned_owner(partition) == Some(&owner.node))?;
    let is_unreplicated = |id: &NodeId| view.members.get(&id.node).is_some_and(|member| !member.replicates);
    let mut listed = live_replicas(view, partition).into_iter().filter(|id| id.node != owner.node);

    listed.find(|id| is_unreplicated(id) && is_unreplicated(owner)).map(|id| id.node.clone())
}

/// The effective replication factor: the configured one, capped at the number of live members that are not draining. It
/// is 1 while any live member lacks replication support.
pub(super) fn effective_replicas(view: &BucketView, config: &RingConfig) -> usize {
    let members = view.live_members();
    let not_draining = members.iter().filter(|member| !member.draining).count();
    if supports_replication(view) { config.factor().get().min(not_draining.max(1)) } else { 1 }
}

/// The in-sync replicas that a partition needs for requests at the ring's consistency level, if that is more than its
/// owner. A service without replication has no consistency levels.
pub(super) fn replicas_needed(view: &BucketView) -> Option<usize> {
    let config = view.effective_config();
    let needed = config.consistency.replicas_needed(config.factor().get());
    (needed > 1 && supports_replication(view)).then_some(needed)
}

/// The number of partitions that have a live owner, but too few live in-sync replicas for the ring's consistency level.
#[cfg(feature = "cli")]
pub(super) fn below_consistency(view: &BucketView) -> usize {
    let Some(needed) = replicas_needed(view) else { return 0 };
    let has_owner = |partition: &PartitionId| view.live_owner(*partition).is_some();
    view.partitions().ids().filter(has_owner).filter(|partition| live_replicas(view, *partition).len() < needed).count()
}

/// Whether all live members support replication.
fn supports_replication(view: &BucketView) -> bool {
    view.live_members().iter().all(|member| member.replicates)
}

/// Members of the partition's in-sync set whose recorded incarnation is still live.
pub(super) fn live_replicas(view: &BucketView, partition: PartitionId) -> Vec<&NodeId> {
    let replicas = view.claims.get(&partition).map_or(&[][..], |claim| &claim.replicas);
    replicas.iter().filter(|id| view.live_incarnation(&id.node).as_ref() == Some(*id)).collect()
}

/// Planned replicas that are not in sync.
fn learners(view: &BucketView, partition: PartitionId) -> Vec<NodeName> {
    let row = view.plan.as_ref().and_then(|plan| plan.rows.get(partition.index()));
    let replicas = live_replicas(view, partition);
    let missing = row.into_iter().flatten().filter(|name| !replicas.iter().any(|id| id.node == **name));

    if supports_replication(view) { missing.cloned().collect() } else { Vec::new() }
}

fn replicas_differ_from_plan(view: &BucketView, partition: PartitionId) -> bool {
    let row = view.plan.as_ref().and_then(|plan| plan.rows.get(partition.index())).map_or(&[][..], Vec::as_slice);
    let replicas = view.claims.get(&partition).map_or(&[][..], |claim| &claim.replicas);
    let unplanned = replicas.iter().any(|id| !row.contains(&id.node));

    supports_replication(view) && (unplanned || !learners(view, partition).is_empty())
}

fn partition_overview(view: &BucketView, config: &RingConfig, partition: PartitionId) -> PartitionOverview {
    let claim = view.claims.get(&partition);
    let owner = view.owner(partition);
    let planned = view.planned_owner(partition).cloned();

    let ownership = match owner {
        None => OwnershipState::Unowned,
        Some(_) if view.live_owner(partition).is_none() => OwnershipState::Orphaned,
        Some(_) if claim.is_some_and(|claim| claim.state == ClaimState::Recovering) => OwnershipState::Recovering,
        Some(id) if planned.as_ref().is_some_and(|to| *to != id.node) => OwnershipState::Moving,
        Some(_) => OwnershipState::Owned,
    };

    PartitionOverview {
        partition,
        owner: owner.map(|id| id.node.clone()),
        epoch: claim.map_or(Epoch::ZERO, |claim| claim.epoch),
        state: ownership,
        planned,
        pinned: config.pins.get(&partition).cloned(),
        replicas: claim.map(|claim| claim.replicas.iter().map(|id| id.node.clone()).collect()).unwrap_or_default(),
        learners: learners(view, partition),
        under_replicated: live_replicas(view, partition).len() < effective_replicas(view, config),
    }
}

fn node_overview(
    view: &BucketView,
    observation: &LeaseObservation,
    coordinator: &Option<NodeName>,
    name: &NodeName,
    lease: &Lease,
) -> NodeOverview {
    let id = NodeId { node: name.clone(), incarnation: lease.incarnation };

    // Ignore the member record of an earlier incarnation.
    let member = view.members.get(name).filter(|member| member.incarnation == lease.incarnation);
    let draining = member.is_some_and(|member| member.state != MemberState::Active);
    let rows = view.plan.iter().flat_map(|plan| &plan.rows);

    NodeOverview {
        node: name.clone(),
        state: match lease.state {
            LeaseState::Left => NodeState::Left,
            // The node was forgotten, or it drained and could not end its lease.
            LeaseState::Evicted if member.is_some_and(|member| member.state == MemberState::Left) => NodeState::Left,
            LeaseState::Evicted => NodeState::Evicted,
            LeaseState::Live if observation.suspects.contains(name) => NodeState::Suspect,
            LeaseState::Live if draining => NodeState::Draining,
            LeaseState::Live if view.is_planned(&id) && member.is_some() => NodeState::Active,
            LeaseState::Live => NodeState::Joining,
        },
        draining: draining && lease.state == LeaseState::Live,
        cordoned: view.effective_config().cordoned.contains(name),
        coordinator: coordinator.as_ref() == Some(name),
        owned: match lease.state {
            LeaseState::Live => {
                view.claims.keys().filter(|partition| view.live_owner(**partition) == Some(&id)).count()
            }
            LeaseState::Left | LeaseState::Evicted => view.owned_count(&id),
        },
        planned: rows.filter(|row| row.first() == Some(name)).count(),
        copies: view.claims.values().filter(|claim| claim.replicas.contains(&id)).count(),
        zone: member.and_then(|member| member.zone.clone()),
        weight: member.map(|member| member.weight),
        version: member.map(|member| member.facts.release.clone()),
        http: member.and_then(|member| member.http.clone()),
        start: lease.incarnation.start,
        incarnation: lease.incarnation.token(),
        excluded: member.map(|member| member.excluded.clone()).unwrap_or_default(),
    }
}

fn warnings(view: &BucketView, config: &RingConfig) -> Vec<String> {
    let unreadable = view.unreadable.iter().map(|(key, reason)| format!("cannot read metadata key '{key}': {reason}"));
    let pins = config.pins.iter().filter_map(|(partition, node)| ineffective_pin_warning(view, *partition, node));
    unreadable.chain(pins).collect()
}

/// Returns a warning if the pin has no effect.
pub(super) fn ineffective_pin_warning(view: &BucketView, partition: PartitionId, node: &NodeName) -> Option<String> {
    let members = view.live_members();
    let member = members.iter().find(|member| member.id.node == *node);
    let reason = match member {
        _ if !view.partitions().contains(partition) => "the ring has no such partition",
        None => "the node is offline",
        Some(member) if member.draining => "the node is draining",
        Some(member) if member.excluded.contains(&partition) => "the node recently failed to start the partition",
        Some(_) => return None,
    };

    Some(format!("the pin of partition {partition} to node '{node}' has no effect: {reason}"))
}
