//! Maintains the in-sync set and the learners of each partition that this node owns. [`next_set`] chooses the set, and
//! [`begin_change`] starts recording it.
//!
//! From the plan and the reports about followers, this emits the membership to enforce ([`Action::Replicate`]) and
//! records set changes, one compare-and-set at a time. A change proceeds in this order:
//!
//! 1. Every write is required to reach both the old and the new set.
//! 2. Added members acknowledge all earlier writes.
//! 3. The change is sent. Both sets remain required until its outcome is known.
//!
//! As with a claim, only an acknowledgement or a later revision settles a change; a timeout does not.

use std::collections::BTreeSet;

use super::successor::{self, Successor};
use super::{eligibility, removal};
use crate::coord::{CasError, Claim, MemberState, Revision, RingConfig};
use crate::ring::event::{Event, RemovalReason};
use crate::ring::io::{Action, CopySet};
use crate::ring::machine::pacing;
use crate::ring::machine::state::{ClaimChange, Learner, MachineState, PartitionPhase};
use crate::ring::machine::succession;
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{Consistency, Epoch, NodeId, NodeName, PartitionId};

/// The recorded in-sync set, or an empty slice if this node does not hold the claim.
pub(super) fn own_set(state: &MachineState, partition: PartitionId) -> &[NodeId] {
    let held = state.view.claims.get(&partition).filter(|seen| seen.record.holder().is_some_and(|id| state.is_me(id)));
    held.map_or(&[], |seen| &seen.record.replicas)
}

/// Whether `id` is in the in-sync set of a partition owned here, and so can receive it in a handoff.
pub(super) fn is_member(state: &MachineState, partition: PartitionId, id: &NodeId) -> bool {
    own_set(state, partition).contains(id)
}

/// This node first, then the others by name.
pub(super) fn owner_first(state: &MachineState, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let others: BTreeSet<NodeId> = ids.into_iter().filter(|id| !state.is_me(id)).collect();
    state.id().into_iter().chain(others).collect()
}

/// The live nodes to which the plan assigns a replica, possibly including this one, and any substitute for the
/// planned owner. `None` if the plan assigns none, as when all members appear suspended.
fn planned_replicas(state: &MachineState, partition: PartitionId) -> Option<BTreeSet<&NodeId>> {
    if !state.is_replicating() {
        return Some(BTreeSet::new());
    }

    let row = state.view.plan.as_ref()?.record.rows.get(partition.index()).filter(|row| !row.is_empty())?;
    let members = row.iter().filter_map(|name| state.view.plan_member(name));
    let substitute = match successor::choose(state, partition) {
        Successor::Substitute(id) => state.view.plan_member(&id.node),
        _ => None,
    };

    Some(members.chain(substitute).filter(|id| state.view.is_live_target(id)).collect())
}

pub(crate) fn set_failing_logs(state: &mut MachineState, nodes: BTreeSet<NodeName>) {
    if state.coordination.failing_logs != nodes {
        state.coordination.failing_logs = nodes;
        state.slots.touch_all();
    }
}

/// The planned replicas that stay out of the set, because every wait for the disks would otherwise wait for theirs.
/// Outside the set, they cannot take over with their outdated files. They remain learners, so they return at once.
///
/// None stays out unless the others have working logs, and suffice for the consistency level. They must also be a
/// majority, because an owner that was left alone would have no successor.
fn spared_replicas(state: &MachineState, partition: PartitionId) -> BTreeSet<&NodeId> {
    let failing = &state.coordination.failing_logs;
    if failing.is_empty() || !guard::holds(Guard::FailingLogLeaves) {
        return BTreeSet::new();
    }

    let Some(plan) = state.current_plan() else { return BTreeSet::new() };
    let planned = planned_replicas(state, partition).unwrap_or_default();
    let (spared, others): (BTreeSet<_>, BTreeSet<_>) = planned.into_iter().partition(|id| failing.contains(&id.node));

    let is_working_member = |id: &&&NodeId| is_member(state, partition, id) && is_fit(state, partition, id);
    let needed = plan.config.consistency.replicas_needed(plan.config.factor().get());
    let needed = needed.max(removal::minimum_size(state));
    let is_owner_failing = state.view.planned_owner(partition).is_none_or(|owner| failing.contains(owner));

    if is_owner_failing || others.iter().filter(is_working_member).count() < needed { BTreeSet::new() } else { spared }
}

/// Adopts a newer revision of this node's own claim, if there is one. Returns the claim's revision.
pub(super) fn adopt_change(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
) -> Revision {
    let Some(seen) = state.view.claims.get(&partition) else { return revision };

    let claim = &seen.record;
    let newest = seen.revision;
    let is_own = claim.epoch == epoch && claim.holder().is_some_and(|id| state.is_me(id));

    if !state.identity.replicates || newest <= revision || !is_own {
        return revision;
    }

    state.slots[partition.index()].replication.change = None;
    state.set_phase(partition, PartitionPhase::Serving { epoch, revision: newest });
    publish(state, partition);

    newest
}

/// Whether `id` is this node, or a live member of the plan that is not silent.
fn is_fit(state: &MachineState, partition: PartitionId, id: &NodeId) -> bool {
    state.is_me(id) || (state.view.is_live_target(id) && !state.slot(partition).replication.is_silent(id))
}

/// Whether `id` could not finish joining, because the service syncs and the node's log fails. A change that waited for it
/// would hold up all other learners.
fn cannot_save(state: &MachineState, id: &NodeId) -> bool {
    state.identity.facts.service.syncs() && state.coordination.failing_logs.contains(&id.node)
}

pub(super) fn has_unfit_member(state: &MachineState, partition: PartitionId) -> bool {
    own_set(state, partition).iter().any(|id| !is_fit(state, partition, id))
}

pub(super) fn has_removable_member(state: &MachineState, partition: PartitionId) -> bool {
    !removal::removable(state, partition, own_set(state, partition)).is_empty()
}

/// Lets the silence of the members expire. Call this only while none of them is to be removed.
pub(super) fn expire_silences(state: &mut MachineState, partition: PartitionId) {
    let is_silent = |id: &&NodeId| state.slot(partition).replication.is_silent(id);
    let retained: Vec<NodeId> = own_set(state, partition).iter().filter(is_silent).cloned().collect();

    for id in &retained {
        removal::expire_silence(state, partition, id);
    }
}

/// Makes a learner of each planned replica that is neither in the set nor backing off.
pub(super) fn choose_learners(state: &mut MachineState, partition: PartitionId) {
    let members = own_set(state, partition);
    let now = state.now;
    let may_learn = |id: &NodeId| {
        !state.is_me(id) && !members.contains(id) && !state.slot(partition).replication.is_backing_off(id, now)
    };

    let wanted: Vec<&NodeId> =
        planned_replicas(state, partition).unwrap_or_default().into_iter().filter(|id| may_learn(id)).collect();
    if state.slot(partition).replication.learners.keys().eq(wanted.iter().copied()) {
        return;
    }

    let wanted: BTreeSet<NodeId> = wanted.into_iter().cloned().collect();
    let wanted = pacing::admit_learners(state, partition, wanted);

    // Writing to the slot would have a queued partition reconciled in every step.
    if state.slot(partition).replication.learners.keys().eq(&wanted) {
        return;
    }

    let learners = &mut state.slots[partition.index()].replication.learners;
    learners.retain(|id, _| wanted.contains(id));

    for id in wanted {
        learners.entry(id).or_default();
    }
}

/// The set that should replace the recorded one, if any. Failed members are removed, and caught-up
/// learners added. Unplanned members are removed only once all planned ones are in the set.
pub(super) fn next_set(state: &MachineState, partition: PartitionId) -> Option<Vec<NodeId>> {
    if !state.plan_is_current() {
        return None;
    }

    let members = own_set(state, partition);
    let replication = &state.slot(partition).replication;
    let removed = removal::removable(state, partition, members);

    if !removed.is_empty() {
        // Remove failed members first, so that writes stop waiting for them as soon as possible.
        let remaining = members.iter().filter(|id| !removed.contains(id));
        return Some(owner_first(state, remaining.cloned()));
    }

    let ready = |learner: &Learner| learner.caught_up || !guard::holds(Guard::CaughtUpFirst);
    let caught_up = replication.learners.iter().filter(|(_, learner)| ready(learner)).map(|(id, _)| id);
    let caught_up = caught_up.filter(|id| !cannot_save(state, id));
    let mut next: BTreeSet<&NodeId> = members.iter().chain(caught_up).collect();

    let spared = spared_replicas(state, partition);

    if let Some(wanted) = planned_replicas(state, partition)
        && wanted.iter().all(|id| state.is_me(id) || next.contains(id) || spared.contains(id))
        && removal::may_shrink_to(state, partition, wanted.len())
    {
        next = wanted;
        removal::keep_excluded(state, partition, members, &mut next);
    }

    let next = owner_first(state, next.difference(&spared).map(|id| (*id).clone()));

    let differs = next.len() != members.len() || next.iter().any(|id| !members.contains(id));
    let must_be_written = differs || eligibility::is_outdated(state, partition, members);

    (must_be_written && !members.is_empty()).then_some(next)
}

/// Starts replacing the recorded set with `replicas`.
pub(super) fn begin_change(
    state: &mut MachineState,
    partition: PartitionId,
    expected: Revision,
    replicas: Vec<NodeId>,
) {
    let Some(seen) = state.view.claims.get(&partition) else { return };

    let waits_for_added = guard::holds(Guard::PendingBeforeChange) && guard::holds(Guard::JoinedBeforeChange);
    let added = replicas.iter().filter(|id| waits_for_added && !seen.record.replicas.contains(id));
    let lagging_members = added.cloned().collect();
    let eligible = eligibility::for_set(state, partition, &replicas);
    let claim = seen.record.with_set(replicas, eligible);
    let change = ClaimChange { lagging_members, ..ClaimChange::new(expected, claim, state.now) };

    state.slots[partition.index()].replication.change = Some(change);
    publish(state, partition);
    send_change(state, partition);
}

/// Cancels an unsent change if it waits for a node that should no longer be added, or if a member must be removed
/// at once.
pub(super) fn cancel_obsolete_change(state: &mut MachineState, partition: PartitionId) {
    let Some(change) = &state.slot(partition).replication.change else { return };

    if change.lagging_members.is_empty() {
        return;
    }

    let wanted = planned_replicas(state, partition).unwrap_or_default();
    let is_obsolete = |id: &NodeId| !wanted.contains(id) || !is_fit(state, partition, id) || cannot_save(state, id);
    if change.lagging_members.iter().any(is_obsolete) || has_removable_member(state, partition) {
        state.slots[partition.index()].replication.change = None;
    }
}

pub(super) fn send_change(state: &mut MachineState, partition: PartitionId) {
    let due = state.slot(partition).replication.change.as_ref().is_some_and(|change| is_due(state, change));
    if !due {
        return;
    }

    let op = state.next_op();
    let timeout = state.timing.lease / 2;

    if let Some(change) = &mut state.slots[partition.index()].replication.change {
        change.op = Some(op);
        state.actions.push(change.write(partition, timeout));
        state.slots.write_sent(op, partition);
    }
}

/// Whether the change should be sent or resent now.
pub(super) fn is_due(state: &MachineState, change: &ClaimChange) -> bool {
    change.lagging_members.is_empty() && change.op.is_none() && state.now >= change.retry_at && state.may_act()
}

/// Handles the result of a set change. An error settles nothing: an earlier attempt may have landed, which the
/// watch will show.
pub(super) fn change_done(state: &mut MachineState, partition: PartitionId, result: &Result<Revision, CasError>) {
    let retry_at = state.now + state.timing.beat();
    let replication = &mut state.slots[partition.index()].replication;
    let Some(change) = &mut replication.change else { return };

    change.op = None;
    change.retry_at = retry_at;

    match result {
        Ok(revision) => {
            let claim = change.claim.clone();
            state.view.apply_claim(partition, *revision, claim);
        }
        Err(_) if !guard::holds(Guard::UnsettledSet) => replication.change = None,
        Err(_) => {}
    }
}

/// Emits the replica membership of an owned partition if it has changed.
pub(super) fn publish(state: &mut MachineState, partition: PartitionId) {
    if !state.identity.replicates {
        return;
    }

    let Some(epoch) = owned_epoch(state, partition) else { return };

    let in_sync = own_set(state, partition).to_vec();
    if in_sync.is_empty() {
        return;
    }

    let replication = &state.slot(partition).replication;
    let pending = match &replication.change {
        Some(change) if guard::holds(Guard::PendingBeforeChange) => Some(change.claim.replicas.clone()),
        _ => None,
    };

    let added = |id: &&NodeId| pending.as_ref().is_some_and(|pending| pending.contains(id));
    let learners = replication.learners.keys().filter(|id| !added(id) && !in_sync.contains(id)).cloned().collect();
    let (factor, consistency) = requirement(state, partition);
    let current = Some((epoch, CopySet { in_sync, pending, learners, factor, consistency }));

    if replication.last_sent == current {
        return;
    }

    emit_replica_events(state, partition, current.as_ref().map(|(_, set)| set));
    let op = state.next_op();
    let replication = &mut state.slots[partition.index()].replication;

    replication.learners.values_mut().for_each(|learner| _ = learner.since.get_or_insert(op));
    replication.change.iter_mut().for_each(|change| _ = change.replicate_op.get_or_insert(op));
    replication.last_sent = current.clone();

    if let Some((epoch, copies)) = current {
        state.actions.push(Action::Replicate { op, partition, epoch, copies });
    }
}

/// The replication factor and the consistency level by which the owner judges whether its set is large enough.
fn requirement(state: &MachineState, partition: PartitionId) -> (usize, Consistency) {
    let set = own_set(state, partition);

    // The set stays too small until the claim no longer says that other nodes have every acknowledged write, and
    // while an earlier ring may replace this one.
    if eligibility::is_outdated(state, partition, set) || succession::rival(state).is_some() {
        return (set.len() + 1, Consistency::Strong);
    }

    let config = state.view.plan.as_ref().map(|plan| &plan.record.config);
    let factor = config.map(RingConfig::factor).unwrap_or_default().get();

    (factor, config.map(|config| config.consistency).unwrap_or_default())
}

/// Emits events for the members added and removed since the set was last published.
fn emit_replica_events(state: &mut MachineState, partition: PartitionId, current: Option<&CopySet>) {
    let replication = &state.slot(partition).replication;
    let Some(current) = current else { return };
    let Some((_, previous)) = &replication.last_sent else { return };

    let removal_reason = |id: &NodeId| match () {
        () if !state.view.is_live_target(id) => RemovalReason::Gone,
        () if replication.is_silent(id) => RemovalReason::Silent,
        () => RemovalReason::Unplanned,
    };

    let removed = previous.in_sync.iter().filter(|id| !current.in_sync.contains(id));
    let removed = removed.map(|id| Event::ReplicaRemoved { partition, node: id.node.clone(), why: removal_reason(id) });
    let added = current.in_sync.iter().filter(|id| !previous.in_sync.contains(id));
    let added = added.map(|id| Event::ReplicaAdded { partition, node: id.node.clone() });
    let events: Vec<Event> = removed.chain(added).collect();

    events.into_iter().for_each(|event| state.emit(event));
}

/// The epoch at which this node owns the partition, if it does.
pub(super) fn owned_epoch(state: &MachineState, partition: PartitionId) -> Option<Epoch> {
    match &state.slot(partition).phase {
        PartitionPhase::Owned { epoch, .. }
        | PartitionPhase::Starting { epoch, .. }
        | PartitionPhase::Serving { epoch, .. } => Some(*epoch),
        PartitionPhase::Moving(handoff) => Some(handoff.epoch),
        _ => None,
    }
}

/// On a non-owner, reports whether a replica is wanted here, if that or the claim's epoch has changed.
pub(super) fn publish_replica_wanted(state: &mut MachineState, partition: PartitionId) {
    if !state.identity.replicates {
        return;
    }

    let Some(me) = state.id() else { return };

    let claim = state.view.claims.get(&partition).map(|seen| &seen.record);
    let epoch = claim.map_or(Epoch::ZERO, |claim| claim.epoch);
    let is_mine = |id: &NodeId| id.node == me.node && me.incarnation.continues(&id.incarnation);
    let listed = state.view.listed(partition).any(is_mine);
    let wanted = listed || (state.is_replicating() && is_planned_replica(&state.view, partition, &me));

    // A plan that omits this incarnation says nothing about its replicas. Either it has not joined yet, or it is
    // presumed gone and its next incarnation will reuse them.
    if !wanted && state.view.plan_member(&me.node) != Some(&me) {
        return;
    }

    if state.slot(partition).replication.last_wanted != Some((epoch, wanted)) {
        state.slots[partition.index()].replication.last_wanted = Some((epoch, wanted));
        state.actions.push(Action::Copy { partition, epoch, wanted });
    }
}

/// Handles the start of a full sync to this node. The owner may be acting on an outdated plan, and resending a replica
/// that this node has already dropped. So report again whether the replica is wanted.
pub(crate) fn full_sync_begun(state: &mut MachineState, partition: PartitionId) {
    if state.identity.partitions.contains(partition) {
        state.slots[partition.index()].replication.last_wanted = None;
        state.restoring.missing_replicas.remove(&partition);
    }
}

fn is_planned_replica(view: &View, partition: PartitionId, id: &NodeId) -> bool {
    let row = view.plan.as_ref().and_then(|plan| plan.record.rows.get(partition.index()));
    row.is_some_and(|row| row.contains(&id.node)) && view.plan_member(&id.node) == Some(id)
}

/// Whether the last owner released the partition on leaving, and intends to return with its replica.
pub(super) fn owner_intends_to_return(view: &View, partition: PartitionId) -> bool {
    let released = view.claims.get(&partition).filter(|seen| seen.record.holder().is_none());
    let owner = released.map(|seen| &seen.record.owner);
    let member = owner.and_then(|owner| Some((owner, &view.members.get(&owner.node)?.record)));

    member.is_some_and(|(owner, member)| {
        let leaves_to_return = member.state != MemberState::Active && member.return_ms > 0;
        leaves_to_return && member.incarnation == owner.incarnation
    })
}

/// Whether any claim relies on a replica on this node. A draining node does not leave until none does.
///
/// That includes a claim that another node released because it could not start the partition: this node may have to
/// take it back.
pub(crate) fn is_listed_anywhere(state: &MachineState) -> bool {
    if !state.identity.replicates {
        return false;
    }

    let Some(me) = state.id() else { return false };

    let awaits_successor = |partition: PartitionId, claim: &Claim| {
        claim.owner != me && claim.replicas.contains(&me) && !owner_intends_to_return(&state.view, partition)
    };

    let mut claims = state.view.claims.iter();
    state.view.is_listed(&me)
        || (state.is_replicating() && claims.any(|(partition, seen)| awaits_successor(*partition, &seen.record)))
}
