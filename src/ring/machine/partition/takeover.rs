//! Decides which node may claim a partition that has no live owner, and what data it inherits. Start at
//! [`consider_claiming`].
//!
//! The *planned owner* is the node to which the current plan assigns the partition. A *survivor* is a member of the
//! claim's in-sync set that the plan considers alive, or a later incarnation that inherited that member's replicas.
//!
//! The rules, in order:
//!
//! 1. The partition must be vacant: never claimed, released, or held by an incarnation that the plan lists as gone.
//!    Silence is not sufficient. A node also reclaims a partition whose claim it wrote but gave up ([`find_vacancy`]).
//! 2. Without replication, a live [`keeper`] resumes the partition, and all other nodes wait for it.
//! 3. A released partition without a survivor waits, for a limited time, for the nodes that left with its data and
//!    intend to return ([`return_deadline`]).
//! 4. If there is no in-sync set, the planned owner starts empty. With active replication and `on-loss wait`, it does
//!    so only if the partition was never claimed ([`decide_without_set`]).
//! 5. If there are survivors, one of them takes over, even if it is not the planned owner ([`decide_with_set`]). Its
//!    claim is `Recovering` until it has fenced the old owner and fetched the writes that it lacks. A survivor with an
//!    incomplete replica comes last. After a restart, it waits for a complete one as in rule 6 ([`completeness`]).
//! 6. If the whole set is gone, the data is lost. With `on-loss wait`, no node claims. With `on-loss accept`, the
//!    planned owner starts empty once the old set can no longer be serving ([`decide_after_loss`]).
//! 7. The chosen node needs enough lease time, and must be neither excluded nor backing off ([`claim_if_able`]).
//!    An exclusion after a failed handoff ends if no other node can take over ([`is_last_resort`]).
//!
//! In a stateful ring at `quorum` or `strong`, `listed` replaces rules 3 to 6 as soon as a member or an eligible node is
//! back with its replicas ([`decide_among_listed`]).
//!
//! There are two exceptions. A node that the others mistake for a survivor acts like the planned owner in rules 3, 4
//! and 6 ([`Role`]). While replication is inactive, rules 5 and 6 yield to the plan: the planned owner recovers if it
//! is a survivor, and otherwise starts empty once the old set has ended.
//!
//! Nodes with different views may both decide to claim. The write is a compare-and-swap, so at most one succeeds.

use std::time::Duration;

use super::claim::{self, ClaimRequest};
use super::listed::{self, Listed, RecoveringClaim};
use super::{completeness, exclusion, keeper, release, replica_set};
use crate::coord::{Claim, ClaimState, Member, MemberState, OnLoss, PlanMember, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::machine::generation::{fencing, restore};
use crate::ring::machine::pacing;
use crate::ring::machine::state::{MachineState, Stage};
use crate::ring::status::{PartitionWait, WaitKind};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, NodeName, PartitionId, Time};

/// The data that a new owner inherits.
#[derive(Debug)]
enum TakeoverSource {
    /// There are no replicas to recover from.
    Nothing,
    /// There were replicas, but all are gone.
    Lost,
    /// Some replicas survive.
    Survivors(RecoveringClaim),
}

/// The terms on which a partition without a live owner can be claimed.
#[derive(Debug, Clone, Copy)]
struct Vacancy {
    /// The revision of the claim to replace.
    expected: Revision,
    /// The epoch of the new claim.
    epoch: Epoch,
    origin: Origin,
}

/// This node's relation to a vacant partition.
#[derive(Debug, Clone, Copy)]
struct Role {
    is_planned_owner: bool,
    /// The other nodes take this one for a survivor and wait for it, but it has no usable replica.
    is_mistaken_for_survivor: bool,
    /// The stored claim already names this node, because a write that it had given up landed late.
    is_holder: bool,
}

impl Role {
    /// Whether this node must deal with the partition if there is no survivor.
    fn is_responsible(self) -> bool {
        self.is_planned_owner || self.is_mistaken_for_survivor
    }
}

/// This node's decision about a vacant partition.
#[derive(Debug)]
enum Decision {
    Claim(TakeoverSource),
    /// The next step is up to another node, or to a later plan.
    LeaveToOthers,
    /// The old in-sync set may still be serving in isolation, or restarting.
    WaitForOldSet,
    /// Too few listed nodes are back.
    WaitForListed,
    /// The data of the claim with this revision is lost, and an operator must accept that.
    WaitForOperator(Revision),
}

/// Applies the module's rules to a partition that this node does not own.
pub(super) fn consider_claiming(state: &mut MachineState, partition: PartitionId) {
    let Some(me) = state.id() else { return };
    let Some(vacancy) = find_vacancy(state, partition, &me) else { return };

    // The state that came with the offer was dropped when this claim seemed to have lost, but the keeper still has it.
    if let Some(keeper) = keeper::of_own_claim(state, partition)
        && let Some(seen) = state.view.claims.get(&partition)
    {
        let held_epoch = seen.record.epoch;
        return release::release_claim(state, partition, held_epoch, vacancy.expected, vec![keeper]);
    }

    if keeper::is_awaited(state, partition) {
        return;
    }

    let role = Role {
        is_planned_owner: state.plan_is_current() && state.view.planned_owner_id(partition).as_ref() == Some(&me),
        is_mistaken_for_survivor: is_mistaken_for_survivor(state, partition),
        is_holder: vacancy.origin == Origin::Abandoned,
    };

    if let Some(deadline) = return_deadline(state, partition, role) {
        return report_wait(state, partition, deadline);
    }

    track_old_set(state, partition);
    listed::time_wait(state, partition);

    if exclusion::is_planned_after_handoff(state, partition) && is_last_resort(state, partition, &me, role) {
        exclusion::end(state, partition);
    }

    match decide(state, partition, &me, role) {
        Decision::Claim(source) => claim_if_able(state, partition, role, vacancy, source),
        Decision::LeaveToOthers | Decision::WaitForListed => {}
        Decision::WaitForOldSet => {
            if let Some((_, ends_at)) = state.slot(partition).replication.orphaned {
                report_wait(state, partition, ends_at);
            }
        }
        Decision::WaitForOperator(revision) => report_loss(state, partition, revision),
    }
}

/// Claims a partition whose keeper is this node, once the claim is released or its owner is gone. The plan has no say,
/// and a draining node does it too, because no other node has the state.
pub(super) fn consider_resuming(state: &mut MachineState, partition: PartitionId) {
    let Some(seen) = state.view.claims.get(&partition) else { return };

    let is_owned = seen.record.holder().is_some_and(|owner| !may_take_over(state, owner));
    if is_owned || !state.may_claim() || state.slot(partition).is_excluded(state.now) {
        return;
    }

    let vacancy = Vacancy { expected: seen.revision, epoch: seen.record.epoch.next(), origin: Origin::Abandoned };

    // The plan may still name the node that failed.
    state.slots[partition.index()].move_retry_at = state.now + state.timing.backoff;
    begin_claim(state, partition, vacancy, TakeoverSource::Nothing);
}

/// Returns `None` if another node holds the partition and is not gone.
fn find_vacancy(state: &MachineState, partition: PartitionId, me: &NodeId) -> Option<Vacancy> {
    let first_epoch = state.first_epoch.unwrap_or_default().max(Epoch::first_of(state.identity.generation));
    let Some(seen) = state.view.claims.get(&partition) else {
        return Some(Vacancy { expected: Revision::NONE, epoch: first_epoch, origin: Origin::Initial });
    };

    let origin = match seen.record.holder() {
        None => Origin::Initial,
        // An earlier write by this node landed late. Reclaim the partition at a new epoch.
        Some(holder) if holder == me => Origin::Abandoned,
        Some(holder) if may_take_over(state, holder) => Origin::Takeover,
        Some(_) => return None,
    };

    // An epoch must not repeat, even if its claim was overwritten.
    let lowest_unused = match state.view.overwritten.get(&partition) {
        Some((generation, epoch)) if *generation == state.identity.generation => epoch.next(),
        _ => first_epoch,
    };
    let epoch = seen.record.epoch.next().max(lowest_unused);

    Some(Vacancy { expected: seen.revision, epoch, origin })
}

fn may_take_over(state: &MachineState, owner: &NodeId) -> bool {
    if state.view.plan_says_gone(owner) {
        return true;
    }

    if guard::holds(Guard::TakeoverByPlan) {
        return false;
    }

    // Only in tests that disable the guard.
    state.is_silent(&owner.node, owner.incarnation) || !state.view.members.contains_key(&owner.node)
}

/// Whether the partition depends on this node although the plan avoids it: no other survivor is preferred, or there is
/// neither a survivor nor a planned owner.
fn is_last_resort(state: &MachineState, partition: PartitionId, me: &NodeId, role: Role) -> bool {
    let role = Role { is_planned_owner: state.view.planned_owner(partition).is_none(), ..role };
    !matches!(decide(state, partition, me, role), Decision::LeaveToOthers)
}

/// Rules 4 to 6.
fn decide(state: &MachineState, partition: PartitionId, me: &NodeId, role: Role) -> Decision {
    if let Some(decision) = decide_among_listed(state, partition, me, role) {
        return decision;
    }

    match claim_with_set(state, partition) {
        Some((claim, revision)) => decide_with_set(state, partition, me, role, claim, revision),
        None => decide_without_set(state, partition, role),
    }
}

/// Returns `None` if the partition is not protected, or if the rules for a lost set apply.
fn decide_among_listed(state: &MachineState, partition: PartitionId, me: &NodeId, role: Role) -> Option<Decision> {
    let listed = Listed::if_protected(state, partition)?;
    if listed.is_waiting() && !role.is_holder {
        return Some(Decision::WaitForListed);
    }

    if !listed.has_survivor() {
        return None;
    }

    let is_chosen = takeover_candidate(&state.view, partition, &listed.candidates()) == Some(me);
    if !is_chosen && !role.is_holder {
        return Some(Decision::LeaveToOthers);
    }

    Some(Decision::Claim(TakeoverSource::Survivors(listed.protected_recovery(me))))
}

/// The decision to recover from `survivors`, with a claim that drops all other names.
fn recover_from(state: &MachineState, partition: PartitionId, survivors: Vec<NodeId>) -> Decision {
    let terms = Listed::of(state, partition).map(|listed| listed.unprotected_terms());

    Decision::Claim(TakeoverSource::Survivors(RecoveringClaim { replicas: survivors, eligible: Vec::new(), terms }))
}

/// The partition's claim and its revision, if this node's service replicates and the claim leads to any replicas, live
/// or gone.
fn claim_with_set(state: &MachineState, partition: PartitionId) -> Option<(&Claim, Revision)> {
    let seen = state.view.claims.get(&partition)?;
    if !state.identity.replicates || was_left_without_set(state, partition, &seen.record) {
        return None;
    }

    Some((&seen.record, seen.revision))
}

/// There is no replica to recover from: the partition is new or unreplicated, or its last owner recorded no set.
fn decide_without_set(state: &MachineState, partition: PartitionId, role: Role) -> Decision {
    if let Some(seen) = state.view.claims.get(&partition)
        && role.is_responsible()
        && waits_for_operators(state)
    {
        return Decision::WaitForOperator(seen.revision);
    }

    if role.is_responsible() || role.is_holder {
        return Decision::Claim(TakeoverSource::Nothing);
    }

    Decision::LeaveToOthers
}

/// The partition had replicas, so a survivor takes over if there is one.
fn decide_with_set(
    state: &MachineState,
    partition: PartitionId,
    me: &NodeId,
    role: Role,
    claim: &Claim,
    revision: Revision,
) -> Decision {
    let survivors = surviving_members(state, partition, claim);
    let set_ended = has_set_ended(state, partition, claim);

    if role.is_holder {
        return recover_from(state, partition, survivors);
    }

    // While replication is inactive, as when a member does not support it, the plan alone chooses the owner.
    if !state.is_replicating() {
        return if !role.is_planned_owner {
            Decision::LeaveToOthers
        } else if survivors.contains(me) {
            recover_from(state, partition, survivors)
        } else if set_ended {
            Decision::Claim(TakeoverSource::Nothing)
        } else {
            Decision::WaitForOldSet
        };
    }

    // Only in tests that disable the guard.
    if !guard::holds(Guard::TakeoverByMember) {
        return if role.is_planned_owner { recover_from(state, partition, survivors) } else { Decision::LeaveToOthers };
    }

    if survivors.is_empty() {
        return decide_after_loss(state, role, claim, revision, set_ended);
    }

    let Some(first) = takeover_candidate(&state.view, partition, &survivors) else { return Decision::LeaveToOthers };
    let preferred = completeness::preferred(&state.view, claim, &survivors, first);

    if takeover_candidate(&state.view, partition, &preferred).unwrap_or(first) != me {
        return Decision::LeaveToOthers;
    }

    if !set_ended && would_drop_absent_members(state, partition, claim) {
        return Decision::WaitForOldSet;
    }

    recover_from(state, partition, survivors)
}

/// The set has no survivor. Its data counts as lost only once the plan lists every member as gone.
fn decide_after_loss(state: &MachineState, role: Role, claim: &Claim, revision: Revision, set_ended: bool) -> Decision {
    let are_all_gone = claim.replicas.iter().all(|id| state.view.plan_says_gone(id));
    if !are_all_gone || !role.is_responsible() {
        return Decision::LeaveToOthers;
    }

    match state.view.plan.as_ref().map(|plan| plan.record.config.on_loss) {
        Some(OnLoss::Accept) if set_ended => Decision::Claim(TakeoverSource::Lost),
        Some(OnLoss::Accept) => Decision::WaitForOldSet,
        _ => Decision::WaitForOperator(revision),
    }
}

/// Claims a partition for which the rules have chosen this node, unless the node's own condition forbids that for now.
fn claim_if_able(
    state: &mut MachineState,
    partition: PartitionId,
    role: Role,
    vacancy: Vacancy,
    source: TakeoverSource,
) {
    if !state.may_claim() {
        return state.slots.wait_for_lease(partition);
    }

    if state.slot(partition).is_excluded(state.now) {
        return;
    }

    // The drain has finished, so the node would leave without releasing the partition.
    if matches!(state.stage, Stage::Lingering { .. }) {
        return;
    }

    // A draining node claims only a partition whose data would otherwise be lost.
    let would_be_lost =
        matches!(source, TakeoverSource::Survivors(_)) && !replica_set::owner_intends_to_return(&state.view, partition);
    if state.is_draining() && !role.is_holder && !would_be_lost {
        return;
    }

    // The store has just rejected a claim against the same revision.
    if let Some((revision, until)) = state.slot(partition).rejected_at
        && revision == vacancy.expected
        && state.now < until
    {
        return;
    }

    if pacing::admit_claim(state, partition) {
        begin_claim(state, partition, vacancy, source);
    }
}

/// Starts writing the claim, and reports any loss that it accepts.
fn begin_claim(state: &mut MachineState, partition: PartitionId, vacancy: Vacancy, source: TakeoverSource) {
    if matches!(source, TakeoverSource::Lost) {
        state.emit(Event::Lost { partition, accepted: true });
    }

    let (RecoveringClaim { replicas, eligible, terms }, claim_state) = match source {
        TakeoverSource::Survivors(recovery) => (recovery, ClaimState::Recovering),
        TakeoverSource::Nothing | TakeoverSource::Lost => (RecoveringClaim::default(), ClaimState::Held),
    };

    let Vacancy { expected, epoch, origin } = vacancy;
    let request =
        ClaimRequest { expected, epoch, origin, replicas, eligible, state: claim_state, terms, abandoned: None };
    claim::begin(state, partition, request);
}

/// The end of the wait for a released partition's data, or `None` if this node need not wait. It waits if no replica
/// holder is present, but a node that may have the data left with the intention to return. Timed by this node's clock,
/// from its own start.
fn return_deadline(state: &MachineState, partition: PartitionId, role: Role) -> Option<Time> {
    let claim = &state.view.claims.get(&partition)?.record;
    if role.is_holder || !state.identity.replicates || claim.holder().is_some() {
        return None;
    }

    if Listed::if_protected(state, partition).is_some_and(|listed| listed.has_survivor()) {
        return None;
    }

    let survivors = surviving_members(state, partition, claim);
    if !role.is_responsible() && !completeness::awaits_complete_member(&state.view, claim, &survivors) {
        return None;
    }

    if !survivors.is_empty() && !would_drop_absent_members(state, partition, claim) {
        return None;
    }

    let may_have_replica =
        |id: &&NodeId| id.node != state.identity.node || !state.restoring.missing_replicas.contains(&partition);
    let holders = replica_holders(&state.view, claim).iter().filter(may_have_replica);
    let mut latest = holders.filter_map(|id| expected_back_by(state, id)).max();

    // A node that left before the last owner adds itself to the set when it returns, if its files have every write.
    if !claim.replicas.is_empty() {
        for member in state.view.members.values().map(|seen| &seen.record) {
            if member.state == MemberState::Left && member.return_ms > 0 {
                let deadline = state.started_at + Duration::from_millis(member.return_ms);
                latest = latest.max(Some(deadline));
            }
        }
    }

    latest.filter(|deadline| state.now < *deadline)
}

/// The time by which a replica holder should be in the plan again, or `None` if it is not expected back.
fn expected_back_by(state: &MachineState, id: &NodeId) -> Option<Time> {
    let member = &state.view.members.get(&id.node)?.record;
    if member.is_forgotten() {
        return None;
    }

    let has_inherited = member.incarnation.continues(&id.incarnation);
    let is_expected = if member.state == MemberState::Left {
        // A later incarnation may have left again before any plan included it.
        member.incarnation == id.incarnation || (has_inherited && member.return_ms > 0)
    } else {
        // The node is back, and about to be added to the plan.
        has_inherited
    };

    let delay = Duration::from_millis(member.return_ms).max(state.timing.returns_after_leaving);
    is_expected.then_some(state.started_at + delay)
}

/// Starts the timer that [`has_set_ended`] reads, once per revision of the claim. Also records whether this node's
/// files are too stale for the partition.
fn track_old_set(state: &mut MachineState, partition: PartitionId) {
    let Some((claim, revision)) = claim_with_set(state, partition) else { return };

    let rejects_files = restore::may_files_be_stale(state, claim);
    let has_timer = state.slot(partition).replication.orphaned.is_some_and(|(timed, _)| timed == revision);

    if must_outwait_set(state, claim) && state.view.plan_says_gone(&claim.owner) && !has_timer {
        let ends_at = fencing::set_ends_at(state, claim);
        state.slots[partition.index()].replication.orphaned = Some((revision, ends_at));
    }

    if rejects_files {
        state.restoring.rejected_files.insert(partition);
    } else {
        state.restoring.rejected_files.remove(&partition);
    }
}

/// Whether the in-sync set of a departed owner can no longer be serving, and has had time to restart. Requires that
/// [`track_old_set`] has seen the claim.
fn has_set_ended(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    if !must_outwait_set(state, claim) {
        return true;
    }

    let has_expired = state.slot(partition).replication.orphaned.is_some_and(|(_, ends_at)| state.now >= ends_at);
    state.view.plan_says_gone(&claim.owner) && has_expired
}

/// A set that is isolated from the store can keep serving while all its members confirm; an owner alone cannot. A
/// recovering owner may have claimed without obtaining any promise from the previous set, so that set may still be
/// serving too.
fn must_outwait_set(state: &MachineState, claim: &Claim) -> bool {
    !ends_with_owner(state, claim) && guard::holds(Guard::WaitBeforeEmptyStart)
}

/// Reports the wait of each partition that cannot be taken over.
pub(crate) fn all_waits(state: &MachineState) -> Vec<(PartitionId, PartitionWait)> {
    let any_gone = state.view.plan.as_ref().is_some_and(|plan| !plan.record.gone.is_empty());
    if !any_gone && !waits_for_operators(state) {
        return Vec::new();
    }

    let view = &state.view;
    let is_vacant = |claim: &Claim| claim.holder().is_none_or(|holder| view.plan_says_gone(holder));
    let vacant = view.impaired_claims().filter(|(_, claim)| is_vacant(claim)).map(|(partition, _)| partition);
    let vacant = vacant.filter(|partition| state.identity.partitions.contains(*partition));

    vacant.filter_map(|partition| Some((partition, wait_of(state, partition)?))).collect()
}

/// The event that an ownerless partition awaits. Applies whichever node is to start it.
pub(crate) fn wait_of(state: &MachineState, partition: PartitionId) -> Option<PartitionWait> {
    if let Some(listed) = Listed::if_protected(state, partition) {
        let is_vacant = state.view.holder(partition).is_none_or(|holder| state.view.plan_says_gone(holder));
        let is_waiting = is_vacant && listed.is_waiting();
        let remaining = listed.remaining_wait();

        if listed.has_survivor() {
            return is_waiting
                .then(|| PartitionWait { absent: listed.absent(), kind: WaitKind::SecondNode { remaining } });
        }

        if is_waiting && let Some(left) = remaining {
            return Some(PartitionWait { absent: listed.absent(), kind: WaitKind::EmptyStart { left } });
        }

        // Do not name a node that is back without its data.
        if !listed.absent().is_empty()
            && let Some(wait) = wait_after_loss(state, partition)
        {
            return Some(PartitionWait { absent: listed.absent(), ..wait });
        }
    }

    wait_after_loss(state, partition)
}

/// The wait of a partition whose claim names only replicas that are gone.
fn wait_after_loss(state: &MachineState, partition: PartitionId) -> Option<PartitionWait> {
    let seen = state.view.claims.get(&partition)?;
    let claim = &seen.record;
    let gone = |id: &NodeId| state.view.plan_says_gone(id);
    let left_without_set = was_left_without_set(state, partition, claim) && claim.state == ClaimState::Released;
    let is_lost = claim.replicas.iter().all(gone) && surviving_members(state, partition, claim).is_empty();

    if !left_without_set && (claim.replicas.is_empty() || !is_lost) {
        return None;
    }

    let mut lost: Vec<NodeName> = Vec::new();
    for id in state.view.listed(partition).chain(left_without_set.then_some(&claim.owner)) {
        if !lost.contains(&id.node) {
            lost.push(id.node.clone());
        }
    }

    if waits_for_operators(state) {
        return Some(PartitionWait { absent: lost, kind: WaitKind::Acceptance });
    }

    let (_, ends_at) = state
        .slot(partition)
        .replication
        .orphaned
        .filter(|(orphaned_revision, _)| *orphaned_revision == seen.revision)?;

    let left = ends_at.since(state.now);
    let waits = !ends_with_owner(state, claim) && !left.is_zero();
    waits.then_some(PartitionWait { absent: lost, kind: WaitKind::EmptyStart { left } })
}

/// Whether replication is active and an operator must accept any data loss.
fn waits_for_operators(state: &MachineState) -> bool {
    state.is_replicating() && state.view.plan.as_ref().is_some_and(|plan| plan.record.config.on_loss == OnLoss::Wait)
}

/// Records when the partition will start empty, and reports each such deadline once.
fn report_wait(state: &mut MachineState, partition: PartitionId, deadline: Time) {
    if state.slot(partition).replication.empty_restart_at != Some(deadline) {
        state.slots[partition.index()].replication.empty_restart_at = Some(deadline);
        state.emit(Event::StartsEmptyLater { partition, after: deadline.since(state.now) });
    }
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

    let returned = returned_members(state, claim);
    if waits_for_operators(state) && completeness::awaits_complete_member(&state.view, claim, &returned) {
        return Vec::new();
    }

    returned
}

/// See [`Role::is_mistaken_for_survivor`]. Only this node knows that its files lack the replica, or may be stale.
fn is_mistaken_for_survivor(state: &MachineState, partition: PartitionId) -> bool {
    let Some(seen) = state.view.claims.get(&partition) else { return false };
    let claim = &seen.record;

    is_sole_member_without_replica(state, partition, claim)
        || (restore::may_files_be_stale(state, claim) && !returned_members(state, claim).is_empty())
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

/// Whether a takeover by this node, which lacks the replica or some of its entries, would drop absent members from the
/// set. They may be the only ones with the data.
fn would_drop_absent_members(state: &MachineState, partition: PartitionId, claim: &Claim) -> bool {
    let returned = returned_members(state, claim);
    if !is_listed_without_replica(state, partition, claim) {
        return completeness::awaits_complete_member(&state.view, claim, &returned);
    }

    // A member that has not restarted still has its replica.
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

/// Whether the owner has crashed with a write-ahead log, and has not returned yet. If its set had shrunk to itself,
/// that log has the only replica. A ring that is configured for one replica prefers a quick failover.
fn may_restart_from_log(state: &MachineState, claim: &Claim) -> bool {
    let Some(owner) = claim.holder() else { return false };
    let member = state.view.members.get(&owner.node).map(|seen| &seen.record);

    member.is_some_and(|member| !member.is_forgotten())
        && state.view.facts_of(&owner.node).is_some_and(|facts| facts.has_write_ahead_log)
        && state.view.plan_member(&owner.node).is_none()
        && state.current_plan().is_some_and(|plan| plan.config.factor().get() > 1)
}

/// Whether the claim's set cannot keep serving once its owner is gone: the claim was released, or the owner was its
/// only member.
fn cannot_serve_isolated(claim: &Claim) -> bool {
    claim.state == ClaimState::Released || (claim.state == ClaimState::Held && claim.replicas.len() < 2)
}
