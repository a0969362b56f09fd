//! Decides which node may claim a partition that has no live owner, and what data it inherits. Start at
//! [`consider_claiming`].
//!
//! With replication, a surviving member of the in-sync set takes over. If there is none, the partition restarts empty
//! only once its old set can no longer be serving, or when an operator accepts the loss.

use std::time::Duration;

use super::claim::{self, ClaimRequest};
use super::{keeper, release, replica_set};
use crate::coord::{Claim, ClaimState, Member, MemberState, OnLoss, PlanMember, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::machine::generation::{fencing, restore};
use crate::ring::machine::pacing;
use crate::ring::machine::state::MachineState;
use crate::ring::report::{Wait, WaitReport};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId};

/// The data that a new owner inherits.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TakeoverSource {
    /// There are no replicas to recover from.
    Nothing,
    /// There were replicas, but all are gone.
    Lost,
    /// These members of the in-sync set survive.
    Survivors(Vec<NodeId>),
}

/// Claims an unowned partition that this node should own. A partition is unowned only if it was never claimed, was
/// released, or the plan lists its owner's incarnation as gone. No other evidence is sufficient.
pub(super) fn consider_claiming(state: &mut MachineState, partition: PartitionId) {
    let Some(me) = state.id() else { return };

    let seen = state.view.claims.get(&partition);
    let first = state.generation_start.first_epoch(state.identity.generation);
    let (expected, epoch, origin) = match seen {
        None => (Revision::NONE, first, Origin::Initial),
        Some(seen) => {
            // An epoch must not repeat, even if its claim was overwritten.
            let used = state.view.overwritten.get(&partition).filter(|(of, _)| *of == state.identity.generation);
            let next = seen.record.epoch.next().max(used.map_or(first, |(_, epoch)| epoch.next()));
            match seen.record.holder() {
                None => (seen.revision, next, Origin::Initial),
                // An earlier write by this node landed late. Reclaim the partition at a new epoch.
                Some(id) if *id == me => (seen.revision, next, Origin::Abandoned),
                Some(id) if may_take_over(state, id) => (seen.revision, next, Origin::Takeover),
                Some(_) => return,
            }
        }
    };

    let already_holder = origin == Origin::Abandoned;

    // The state that came with the offer was dropped when this claim seemed to have lost, but the keeper still has it.
    if let Some((keeper, held_epoch)) = keeper::of_own_claim(state, partition).zip(seen.map(|seen| seen.record.epoch)) {
        return release::release_claim(state, partition, held_epoch, expected, vec![keeper]);
    }

    if keeper::is_awaited(state, partition) {
        return;
    }

    let Some(source) = takeover_source(state, partition, &me, already_holder) else { return };

    if !state.may_claim() {
        return state.slots.wait_for_lease(partition);
    }

    if state.slot(partition).is_excluded(state.now) {
        return;
    }

    // A draining node claims only a partition whose data would otherwise be lost.
    let would_be_lost =
        matches!(source, TakeoverSource::Survivors(_)) && !replica_set::owner_intends_to_return(&state.view, partition);
    if state.is_draining() && !already_holder && !would_be_lost {
        return;
    }

    if let Some((revision, until)) = state.slot(partition).rejected_at
        && revision == expected
        && state.now < until
    {
        return;
    }

    if !pacing::admit_claim(state, partition) {
        return;
    }

    let request = takeover_request(state, partition, source, expected, epoch, origin);
    claim::begin(state, partition, request);
}

/// Claims a partition whose keeper is this node, once the claim is released or its owner is gone. The plan has no say,
/// and a draining node does it too, because no other node has the state.
pub(super) fn consider_resuming(state: &mut MachineState, partition: PartitionId) {
    let Some(seen) = state.view.claims.get(&partition) else { return };

    let is_owned = seen.record.holder().is_some_and(|owner| !may_take_over(state, owner));
    if is_owned || !state.may_claim() || state.slot(partition).is_excluded(state.now) {
        return;
    }

    let expected = seen.revision;
    let epoch = seen.record.epoch.next();

    // The plan may still name the node that failed.
    state.slots[partition.index()].move_retry_at = state.now + state.timing.backoff;
    let request = takeover_request(state, partition, TakeoverSource::Nothing, expected, epoch, Origin::Abandoned);
    claim::begin(state, partition, request);
}

fn may_take_over(state: &MachineState, owner: &NodeId) -> bool {
    let seems_gone =
        || state.is_silent(&owner.node, owner.incarnation) || !state.view.members.contains_key(&owner.node);
    state.view.plan_says_gone(owner) || (!guard::holds(Guard::TakeoverByPlan) && seems_gone())
}

/// The data that this node would inherit, or `None` if it may not claim the partition now.
fn takeover_source(
    state: &mut MachineState,
    partition: PartitionId,
    me: &NodeId,
    already_holder: bool,
) -> Option<TakeoverSource> {
    let planned = state.plan_is_current() && state.view.planned_owner_id(partition).as_ref() == Some(me);

    // The other nodes do not know that this one has no usable replica, and wait for it to take over.
    let is_awaited = state.view.claims.get(&partition).is_some_and(|seen| {
        is_sole_member_without_replica(state, partition, &seen.record)
            || (restore::may_files_be_stale(state, &seen.record) && !returned_members(state, &seen.record).is_empty())
    });

    if (planned || is_awaited) && !already_holder && state.identity.replicates && awaits_return(state, partition) {
        return None;
    }

    let seen = state.view.claims.get(&partition).filter(|_| state.identity.replicates);

    // The last owner left with no successor and recorded no in-sync set, so there is no replica to recover from.
    let left_without_set =
        seen.filter(|seen| was_left_without_set(state, partition, &seen.record)).map(|seen| seen.revision);
    if let Some(revision) = left_without_set.filter(|_| (planned || is_awaited) && waits_for_operators(state)) {
        report_loss(state, partition, revision);
        return None;
    }

    let Some(seen) = seen.filter(|_| left_without_set.is_none()) else {
        return (planned || is_awaited || already_holder).then_some(TakeoverSource::Nothing);
    };

    let claim = seen.record.clone();
    let revision = seen.revision;
    let set_ended = has_set_ended(state, partition, &claim, revision);
    let survivors = surviving_members(state, partition, &claim);
    let is_survivor = survivors.contains(me);
    let rejects_files = restore::may_files_be_stale(state, &claim);

    match rejects_files {
        true => state.restoring.rejected_files.insert(partition),
        false => state.restoring.rejected_files.remove(&partition),
    };

    if already_holder {
        return Some(TakeoverSource::Survivors(survivors));
    }

    if !state.is_replicating() {
        let source = if is_survivor { TakeoverSource::Survivors(survivors) } else { TakeoverSource::Nothing };
        return (planned && (is_survivor || set_ended || report_wait(state, partition))).then_some(source);
    }

    if !guard::holds(Guard::TakeoverByMember) {
        return planned.then_some(TakeoverSource::Survivors(survivors));
    }

    if !survivors.is_empty() {
        let may_claim = takeover_candidate(&state.view, partition, &survivors) == Some(me)
            && (set_ended || !would_drop_absent_members(state, partition, &claim) || report_wait(state, partition));
        return may_claim.then_some(TakeoverSource::Survivors(survivors));
    }

    if !claim.replicas.iter().all(|id| state.view.plan_says_gone(id)) || !(planned || is_awaited) {
        return None;
    }

    match state.view.plan.as_ref().map(|plan| plan.record.config.on_loss) {
        Some(OnLoss::Accept) => (set_ended || report_wait(state, partition)).then_some(TakeoverSource::Lost),
        _ => {
            report_loss(state, partition, revision);
            None
        }
    }
}

/// Builds the claim to write for a takeover.
fn takeover_request(
    state: &mut MachineState,
    partition: PartitionId,
    source: TakeoverSource,
    expected: Revision,
    epoch: Epoch,
    origin: Origin,
) -> ClaimRequest {
    let (replicas, claim_state) = match source {
        TakeoverSource::Survivors(survivors) => (survivors, ClaimState::Recovering),
        TakeoverSource::Nothing => (Vec::new(), ClaimState::Held),
        TakeoverSource::Lost => {
            state.emit(Event::Lost { partition, accepted: true });
            (Vec::new(), ClaimState::Held)
        }
    };

    ClaimRequest { expected, epoch, origin, replicas, state: claim_state, abandoned: None }
}

/// Whether to wait for a released partition's data: no replica holder is present, but a node that may have the data
/// left with the intention to return. Timed by this node's clock, from its own start.
fn awaits_return(state: &mut MachineState, partition: PartitionId) -> bool {
    let Some(seen) = state.view.claims.get(&partition).filter(|seen| seen.record.holder().is_none()) else {
        return false;
    };

    let has_survivor = !surviving_members(state, partition, &seen.record).is_empty();
    if has_survivor && !would_drop_absent_members(state, partition, &seen.record) {
        return false;
    }

    let return_deadline = |id: &NodeId| {
        let member =
            state.view.members.get(&id.node).map(|seen| &seen.record).filter(|member| !member.is_forgotten())?;
        let delay = Duration::from_millis(member.return_ms);

        // A later incarnation may have left again before any plan included it.
        let has_left_again = member.return_ms > 0 && member.incarnation.continues(&id.incarnation);
        let has_left = (member.incarnation == id.incarnation || has_left_again) && member.state == MemberState::Left;

        // The node is back, and about to be added to the plan.
        let is_rejoining = member.state != MemberState::Left && member.incarnation.continues(&id.incarnation);
        (has_left || is_rejoining).then_some(state.started_at + delay.max(state.timing.returns_after_leaving))
    };

    // A node that left before the last owner adds itself to the set when it returns, if its files have every write.
    let earlier_leavers =
        state.view.members.values().map(|seen| &seen.record).filter(|member| {
            !seen.record.replicas.is_empty() && member.state == MemberState::Left && member.return_ms > 0
        });

    let earlier_deadlines = earlier_leavers.map(|member| state.started_at + Duration::from_millis(member.return_ms));
    let may_have_replica =
        |id: &&NodeId| id.node != state.identity.node || !state.restoring.missing_replicas.contains(&partition);
    let holders = replica_holders(&state.view, &seen.record).iter().filter(may_have_replica);
    let until = holders.filter_map(return_deadline).chain(earlier_deadlines).max();
    let Some(until) = until.filter(|until| state.now < *until) else { return false };

    if state.slot(partition).replication.empty_restart_at != Some(until) {
        state.slots[partition.index()].replication.empty_restart_at = Some(until);
        state.emit(Event::StartsEmptyLater { partition, after: until.since(state.now) });
    }

    true
}

/// Whether the in-sync set of a departed owner can no longer be serving, and has had time to restart.
///
/// A set that is isolated from the store can keep serving while all its members confirm; an owner alone cannot. A
/// recovering owner may have claimed without obtaining any promise from the previous set, so that set may still be
/// serving too.
fn has_set_ended(state: &mut MachineState, partition: PartitionId, claim: &Claim, revision: Revision) -> bool {
    if ends_with_owner(state, claim) || !guard::holds(Guard::WaitBeforeEmptyStart) {
        return true;
    }

    if !state.view.plan_says_gone(&claim.owner) {
        return false;
    }

    let known =
        state.slot(partition).replication.orphaned.filter(|(orphaned_revision, _)| *orphaned_revision == revision);
    let (_, ends_at) = known.unwrap_or_else(|| (revision, fencing::set_ends_at(state, claim)));

    if known.is_none() {
        state.slots[partition.index()].replication.orphaned = Some((revision, ends_at));
    }

    state.now >= ends_at
}

/// Reports the wait of each partition whose replicas are all lost.
pub(crate) fn all_waits(state: &MachineState) -> Vec<(PartitionId, WaitReport)> {
    let any_gone = state.view.plan.as_ref().is_some_and(|plan| !plan.record.gone.is_empty());
    if !any_gone && !waits_for_operators(state) {
        return Vec::new();
    }

    // Called several times a second, so the gone nodes are collected once. Sets are examined further only if all
    // their members are gone.
    let gone: Vec<&NodeId> = state.view.named().filter(|id| state.view.plan_says_gone(id)).collect();
    let lost = state.view.claims.iter().filter(|(_, seen)| seen.record.replicas.iter().all(|id| gone.contains(&id)));
    let lost = lost.map(|(partition, _)| *partition).filter(|partition| state.identity.partitions.contains(*partition));

    lost.filter_map(|partition| Some((partition, wait_report(state, partition)?))).collect()
}

/// The event that an ownerless partition awaits, if every replica in its claim is gone. Applies whichever node is to
/// start it.
pub(crate) fn wait_report(state: &MachineState, partition: PartitionId) -> Option<WaitReport> {
    let seen = state.view.claims.get(&partition)?;
    let claim = &seen.record;
    let gone = |id: &NodeId| state.view.plan_says_gone(id);
    let left_without_set = was_left_without_set(state, partition, claim) && claim.state == ClaimState::Released;
    let is_lost = claim.replicas.iter().all(gone) && surviving_members(state, partition, claim).is_empty();

    if !left_without_set && (claim.replicas.is_empty() || !is_lost) {
        return None;
    }

    let holders = claim.replicas.iter().chain(left_without_set.then_some(&claim.owner));
    let lost = holders.map(|id| id.node.clone()).collect();

    if waits_for_operators(state) {
        return Some(WaitReport { wait: Wait::Acceptance, lost });
    }

    let (_, ends_at) = state
        .slot(partition)
        .replication
        .orphaned
        .filter(|(orphaned_revision, _)| *orphaned_revision == seen.revision)?;

    let left = ends_at.since(state.now);
    let waits = !ends_with_owner(state, claim) && !left.is_zero();
    waits.then_some(WaitReport { wait: Wait::EmptyStart { left }, lost })
}

/// Whether replication is active and an operator must accept any data loss.
fn waits_for_operators(state: &MachineState) -> bool {
    let plan = state.view.plan.as_ref().filter(|_| state.is_replicating());
    plan.is_some_and(|plan| plan.record.config.on_loss == OnLoss::Wait)
}

/// Reports, once, the deadline of the wait for a set with no remaining member. Always returns `false` ("may not claim
/// yet"), so that callers can chain it with `||`.
fn report_wait(state: &mut MachineState, partition: PartitionId) -> bool {
    let replication = &state.slot(partition).replication;
    let at = replication.orphaned.map(|(_, ends_at)| ends_at);
    if let Some(at) = at.filter(|at| replication.empty_restart_at != Some(*at)) {
        state.slots[partition.index()].replication.empty_restart_at = Some(at);
        state.emit(Event::StartsEmptyLater { partition, after: at.since(state.now) });
    }

    false
}

/// The nodes that had a complete replica. A claim that its last owner released on leaving may record no set, as in an
/// older release, although that owner retains its replica.
fn replica_holders<'a>(view: &View, claim: &'a Claim) -> &'a [NodeId] {
    let owner = &claim.owner;
    let retains_replica = |member: &Member| match member.incarnation == owner.incarnation {
        true => member.state == MemberState::Left && member.return_ms > 0,
        false => member.incarnation.continues(&owner.incarnation),
    };

    let without_set = claim.replicas.is_empty() && claim.state == ClaimState::Released;
    if without_set && view.members.get(&owner.node).is_some_and(|seen| retains_replica(&seen.record)) {
        return std::slice::from_ref(owner);
    }

    &claim.replicas
}

/// Whether the claim records no set, and its last owner has not returned with a replica.
fn was_left_without_set(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    claim.replicas.is_empty() && surviving_members(state, partition, claim).is_empty()
}

/// The members from which the partition can recover.
fn surviving_members(state: &MachineState, partition: PartitionId, claim: &Claim) -> Vec<NodeId> {
    if restore::may_files_be_stale(state, claim) || is_sole_member_without_replica(state, partition, claim) {
        return Vec::new();
    }

    returned_members(state, claim)
}

/// Whether the claim lists this node's previous process, whose files lacked the replica.
fn is_listed_without_replica(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    state.restoring.missing_replicas.contains(&partition)
        && !claim.replicas.iter().any(|id| state.is_me(id))
        && returned_members(state, claim).iter().any(|id| state.is_me(id))
}

fn is_sole_member_without_replica(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    is_listed_without_replica(state, partition, claim) && returned_members(state, claim).len() == 1
}

/// Whether a takeover by this node, which lacks the replica, would drop absent members from the set. They may be the
/// only ones with the data.
fn would_drop_absent_members(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    if !is_listed_without_replica(state, partition, claim) {
        return false;
    }

    // A member that has not restarted still has its replica.
    let returned = returned_members(state, claim);
    returned.len() < claim.replicas.len() && !returned.iter().any(|id| claim.replicas.contains(id))
}

/// The recorded members that are alive according to the plan, as their current incarnations: the recorded one, or a
/// successor that inherited its replicas.
fn returned_members(state: &MachineState, claim: &Claim) -> Vec<NodeId> {
    if !guard::holds(Guard::MemberByIncarnation) {
        let named = claim.replicas.iter().filter_map(|id| state.view.plan_member(&id.node));
        return named.cloned().collect();
    }

    let current = |id: &NodeId| match state.view.successor(id) {
        Some(current) if !state.view.plan_says_gone(current) => Some(current.clone()),
        _ => state.is_me(id).then(|| id.clone()),
    };

    let survivors: Vec<NodeId> = replica_holders(&state.view, claim).iter().filter_map(current).collect();
    let others = claim.replicas.iter().filter(|id| **id != claim.owner).count();
    let live_others = survivors.iter().filter(|id| id.node != claim.owner.node).count();

    // After metadata loss, a claim restored from another node's copy may list a node that had since left the set. An
    // in-sync node is certain to be among the survivors only if all the listed followers are present.
    let may_all_be_stale = restore::is_second_hand(&state.identity, claim) && live_others < others;

    // A claim restored by its owner may be stale too: only the other members know whether one of them has taken
    // over since.
    let is_unconfirmed = claim.generation < state.identity.generation && others >= 2 && live_others == 0;
    if may_all_be_stale || (is_unconfirmed && waits_for_operators(state)) { Vec::new() } else { survivors }
}

/// The survivor that takes over: the first one in the plan's row, or else preferably one that is neither excluded
/// nor draining.
fn takeover_candidate<'a>(view: &View, partition: PartitionId, survivors: &'a [NodeId]) -> Option<&'a NodeId> {
    let plan = view.plan.as_ref()?;
    let row = plan.record.rows.get(partition.index())?;
    let named = row.iter().find_map(|name| survivors.iter().find(|id| id.node == *name));

    let rank = |id: &&NodeId| {
        let member: Option<&PlanMember> = plan.record.members.iter().find(|member| member.id == **id);
        let unable = member.is_none_or(|member| member.excluded.contains(&partition));
        (unable, member.is_none_or(|member| member.draining), id.node.clone())
    };

    named.or_else(|| survivors.iter().min_by_key(rank))
}

fn report_loss(state: &mut MachineState, partition: PartitionId, revision: Revision) {
    if state.slot(partition).replication.loss_reported != Some(revision) {
        state.slots[partition.index()].replication.loss_reported = Some(revision);
        state.emit(Event::Lost { partition, accepted: false });
    }
}

/// Whether there is nothing to wait for once the claim's owner is gone.
fn ends_with_owner(state: &MachineState, claim: &Claim) -> bool {
    cannot_serve_isolated(claim) && !may_restart_from_log(state, claim)
}

/// Whether the owner has crashed with a write-ahead log, and has not returned yet. If its set had shrunk to itself, that
/// log has the only replica. A ring that is configured for one replica prefers a quick failover.
fn may_restart_from_log(state: &MachineState, claim: &Claim) -> bool {
    let Some(owner) = claim.holder() else { return false };
    let member = state.view.members.get(&owner.node).map(|seen| &seen.record);

    member.is_some_and(|member| member.has_write_ahead_log() && !member.is_forgotten())
        && state.view.plan_member(&owner.node).is_none()
        && state.current_plan().is_some_and(|plan| plan.config.factor().get() > 1)
}

/// Whether the claim's set cannot keep serving once its owner is gone: the claim was released, or the owner was its
/// only member.
fn cannot_serve_isolated(claim: &Claim) -> bool {
    claim.state == ClaimState::Released || (claim.state == ClaimState::Held && claim.replicas.len() < 2)
}
