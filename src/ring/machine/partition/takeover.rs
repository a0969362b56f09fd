//! Takeover: decides which node may claim a partition whose owner is gone or released it, and recovers its state.
//!
//! The successor writes a *recovering* claim, merges the survivors' state ([`Action::Recover`]), and then writes a held
//! claim with the set of replicas that have all of it. If it dies first, the recovering claim is taken over in the same
//! way, because every survivor that it records still has all committed writes. Start at `Machine::takeover_source`.

use std::time::Duration;

use super::copies::ClaimChange;
use super::partition::{ClaimRequest, PartitionPhase};
use super::report::{Wait, WaitReport};
use super::{Action, Event, Machine};
use crate::coord::{CasError, Claim, ClaimState, Key, Member, MemberState, OnLoss, PlanMember, Record, Revision};
use crate::ring::event::Origin;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId};

/// The data that a new owner inherits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TakeoverSource {
    /// There are no replicas to recover from.
    Nothing,
    /// There were replicas, but all are gone.
    Lost,
    /// These members of the in-sync set survive.
    Survivors(Vec<NodeId>),
}

impl Machine {
    /// The data that this node would inherit, or `None` if it may not claim the partition now.
    pub(super) fn takeover_source(
        &mut self,
        partition: PartitionId,
        me: &NodeId,
        own_already: bool,
    ) -> Option<TakeoverSource> {
        let planned = self.plan_is_current() && self.planned(partition).as_ref() == Some(me);
        if planned && !own_already && self.identity.replicates && self.awaits_return(partition) {
            return None;
        }
        let seen = self.view.claims.get(&partition).filter(|_| self.identity.replicates);
        // The last owner left with no successor, so all replicas are gone.
        let given_up = seen.filter(|seen| self.is_given_up(&seen.record)).map(|seen| seen.revision);
        if let Some(revision) = given_up.filter(|_| planned && self.waits_for_operators()) {
            self.report_loss(partition, revision);
            return None;
        }
        let Some(seen) = seen.filter(|_| given_up.is_none()) else {
            return (planned || own_already).then_some(TakeoverSource::Nothing);
        };
        let (claim, revision) = (seen.record.clone(), seen.revision);
        let ended = self.has_set_ended(partition, &claim, revision);
        let survivors = self.survivors(&claim);
        let member = survivors.contains(me);
        if own_already {
            return Some(TakeoverSource::Survivors(survivors));
        }
        if !self.is_replicating() {
            let estate = if member { TakeoverSource::Survivors(survivors) } else { TakeoverSource::Nothing };
            return (planned && (member || ended || self.report_wait(partition))).then_some(estate);
        }
        if !guard::holds(Guard::TakeoverByMember) {
            return planned.then_some(TakeoverSource::Survivors(survivors));
        }
        if !survivors.is_empty() {
            return (self.takeover_candidate(partition, &survivors) == Some(me))
                .then_some(TakeoverSource::Survivors(survivors));
        }
        if !claim.replicas.iter().all(|id| self.view.plan_says_gone(id)) || !planned {
            return None;
        }
        match self.view.plan.as_ref().map(|plan| plan.record.config.on_loss) {
            Some(OnLoss::Accept) => (ended || self.report_wait(partition)).then_some(TakeoverSource::Lost),
            _ => {
                self.report_loss(partition, revision);
                None
            }
        }
    }

    /// Whether the last owner released the partition on leaving, and intends to return with its replica.
    pub(super) fn owner_intends_to_return(&self, partition: PartitionId) -> bool {
        let released = self.view.claims.get(&partition).filter(|seen| seen.record.holder().is_none());
        let owner = released.map(|seen| &seen.record.owner);
        let member = owner.and_then(|owner| Some((owner, &self.view.members.get(&owner.node)?.record)));
        member.is_some_and(|(owner, member)| {
            let leaves = member.state != MemberState::Active && member.return_ms > 0;
            leaves && member.incarnation == owner.incarnation
        })
    }

    /// Whether to wait for a released partition's data: no replica holder is present, but one left with the intention
    /// to return. Timed by this node's clock, from its own start.
    fn awaits_return(&mut self, partition: PartitionId) -> bool {
        let Some(seen) = self.view.claims.get(&partition).filter(|seen| seen.record.holder().is_none()) else {
            return false;
        };
        if !self.survivors(&seen.record).is_empty() {
            return false;
        }
        let returns = |id: &NodeId| {
            let member = &self.view.members.get(&id.node)?.record;
            let delay = Duration::from_millis(member.return_ms);
            // A later incarnation may have left again before any plan included it.
            let has_left_again = member.return_ms > 0 && member.incarnation.continues(&id.incarnation);
            let is_it = (member.incarnation == id.incarnation || has_left_again) && member.state == MemberState::Left;
            // The node is back, and about to be added to the plan.
            let comes = member.state != MemberState::Left && member.incarnation.continues(&id.incarnation);
            (is_it || comes).then_some(self.began + delay.max(self.timing.returns_after_leaving))
        };
        let until = self.replica_holders(&seen.record).iter().filter_map(returns).max();
        let Some(until) = until.filter(|until| self.now < *until) else { return false };
        if self.slot(partition).replication.empty_at != Some(until) {
            self.slots[partition.index()].replication.empty_at = Some(until);
            self.emit(Event::StartsEmptyLater { partition, after: until.since(self.now) });
        }
        true
    }

    /// Whether the in-sync set of a departed owner can no longer be serving.
    ///
    /// A set that is isolated from the store can keep serving while all its members confirm; an owner alone cannot. A
    /// recovering owner may have claimed without obtaining any promise from the previous set, so that set may still be
    /// serving too.
    fn has_set_ended(&mut self, partition: PartitionId, claim: &Claim, revision: Revision) -> bool {
        if cannot_serve_isolated(claim) || !guard::holds(Guard::WaitBeforeEmptyStart) {
            return true;
        }
        if !self.view.plan_says_gone(&claim.owner) {
            return false;
        }
        let known = self.slot(partition).replication.orphaned.filter(|(of, _)| *of == revision);
        let (_, since) = known.unwrap_or_else(|| (revision, self.unrenewed_since(claim)));
        if known.is_none() {
            self.slots[partition.index()].replication.orphaned = Some((revision, since));
        }
        self.now >= since + self.timing.set_ends_after()
    }

    /// Reports the wait of each partition whose replicas are all lost.
    pub fn all_waits(&self) -> Vec<(PartitionId, WaitReport)> {
        let any_gone = self.view.plan.as_ref().is_some_and(|plan| !plan.record.gone.is_empty());
        if !any_gone && !self.waits_for_operators() {
            return Vec::new();
        }
        // Called several times a second, so the gone nodes are collected once. Sets are examined further only if all
        // their members are gone.
        let gone: Vec<&NodeId> = self.view.named().filter(|id| self.view.plan_says_gone(id)).collect();
        let lost = self.view.claims.iter().filter(|(_, seen)| seen.record.replicas.iter().all(|id| gone.contains(&id)));
        let lost =
            lost.map(|(partition, _)| *partition).filter(|partition| self.identity.partitions.contains(*partition));
        lost.filter_map(|partition| Some((partition, self.waits(partition)?))).collect()
    }

    /// What an ownerless partition is waiting for, if every replica in its claim is gone. Applies whichever node is to
    /// start it.
    pub fn waits(&self, partition: PartitionId) -> Option<WaitReport> {
        let seen = self.view.claims.get(&partition)?;
        let claim = &seen.record;
        let gone = |id: &NodeId| self.view.plan_says_gone(id);
        let given_up = self.is_given_up(claim) && claim.state == ClaimState::Released;
        let is_lost = claim.replicas.iter().all(gone) && self.survivors(claim).is_empty();
        if !given_up && (claim.replicas.is_empty() || !is_lost) {
            return None;
        }
        let had = claim.replicas.iter().chain(given_up.then_some(&claim.owner));
        let lost = had.map(|id| id.node.clone()).collect();
        if self.waits_for_operators() {
            return Some(WaitReport { wait: Wait::Acceptance, lost });
        }
        let (_, since) = self.slot(partition).replication.orphaned.filter(|(of, _)| *of == seen.revision)?;
        let left = (since + self.timing.set_ends_after()).since(self.now);
        let waits = !cannot_serve_isolated(claim) && !left.is_zero();
        waits.then_some(WaitReport { wait: Wait::EmptyStart { left }, lost })
    }

    /// Whether replication is active and an operator must accept any data loss.
    fn waits_for_operators(&self) -> bool {
        let plan = self.view.plan.as_ref().filter(|_| self.is_replicating());
        plan.is_some_and(|plan| plan.record.config.on_loss == OnLoss::Wait)
    }

    /// Reports, once, the deadline of the wait for a set with no remaining member. Always returns `false`.
    fn report_wait(&mut self, partition: PartitionId) -> bool {
        let copies = &self.slot(partition).replication;
        let at = copies.orphaned.map(|(_, since)| since + self.timing.set_ends_after());
        if let Some(at) = at.filter(|at| copies.empty_at != Some(*at)) {
            self.slots[partition.index()].replication.empty_at = Some(at);
            self.emit(Event::StartsEmptyLater { partition, after: at.since(self.now) });
        }
        false
    }

    /// The nodes that had a complete replica. The first version records no set when the last owner leaves, although
    /// that owner retains its replica.
    fn replica_holders<'a>(&self, claim: &'a Claim) -> &'a [NodeId] {
        let owner = &claim.owner;
        let has_kept = |member: &Member| match member.incarnation == owner.incarnation {
            true => member.state == MemberState::Left && member.return_ms > 0,
            false => member.incarnation.continues(&owner.incarnation),
        };
        let without_set = claim.replicas.is_empty() && claim.state == ClaimState::Released;
        if without_set && self.view.members.get(&owner.node).is_some_and(|seen| has_kept(&seen.record)) {
            return std::slice::from_ref(owner);
        }
        &claim.replicas
    }

    /// Whether the claim records no set, and its last owner has not returned with a replica.
    fn is_given_up(&self, claim: &Claim) -> bool {
        claim.replicas.is_empty() && self.survivors(claim).is_empty()
    }

    /// The recorded members that are alive according to the plan, as their current incarnations: the recorded one, or a
    /// successor that inherited its replicas.
    fn survivors(&self, claim: &Claim) -> Vec<NodeId> {
        if !guard::holds(Guard::MemberByIncarnation) {
            let named = claim.replicas.iter().filter_map(|id| self.view.plan_member(&id.node));
            return named.cloned().collect();
        }
        let now = |id: &NodeId| match self.view.successor(id) {
            Some(now) if !self.view.plan_says_gone(now) => Some(now.clone()),
            _ => self.is_me(id).then(|| id.clone()),
        };
        let survivors: Vec<NodeId> = self.replica_holders(claim).iter().filter_map(now).collect();
        let others = claim.replicas.iter().filter(|id| **id != claim.owner).count();
        let living = survivors.iter().filter(|id| id.node != claim.owner.node).count();
        // A second-hand claim may list a node that has since been removed from the set. Only if all are present is an
        // in-sync one certain to be among them.
        let is_doubted = self.is_second_hand(claim) && living < others;
        // A claim restored by its owner may be stale too: only the other members know whether one of them has taken
        // over since.
        let is_unwitnessed = claim.generation < self.identity.generation && others >= 2 && living == 0;
        if is_doubted || (is_unwitnessed && self.waits_for_operators()) { Vec::new() } else { survivors }
    }

    /// The survivor that takes over: the first one in the plan's row, or else preferably one that is neither excluded
    /// nor draining.
    fn takeover_candidate<'a>(&self, partition: PartitionId, survivors: &'a [NodeId]) -> Option<&'a NodeId> {
        let plan = self.view.plan.as_ref()?;
        let row = plan.record.rows.get(partition.index())?;
        let named = row.iter().find_map(|name| survivors.iter().find(|id| id.node == *name));
        let rank = |id: &&NodeId| {
            let member: Option<&PlanMember> = plan.record.members.iter().find(|member| member.id == **id);
            let unable = member.is_none_or(|member| member.excluded.contains(&partition));
            (unable, member.is_none_or(|member| member.draining), id.node.clone())
        };
        named.or_else(|| survivors.iter().min_by_key(rank))
    }

    fn report_loss(&mut self, partition: PartitionId, revision: Revision) {
        if self.slot(partition).replication.loss_reported != Some(revision) {
            self.slots[partition.index()].replication.loss_reported = Some(revision);
            self.emit(Event::Lost { partition, accepted: false });
        }
    }

    /// Builds the claim to write for a takeover.
    pub(super) fn takeover_request(
        &mut self,
        partition: PartitionId,
        estate: TakeoverSource,
        at: (Revision, Epoch),
        origin: Origin,
    ) -> ClaimRequest {
        let (expected, epoch) = at;
        let (replicas, state) = match estate {
            TakeoverSource::Survivors(survivors) => (survivors, ClaimState::Recovering),
            TakeoverSource::Nothing => (Vec::new(), ClaimState::Held),
            TakeoverSource::Lost => {
                self.emit(Event::Lost { partition, accepted: true });
                (Vec::new(), ClaimState::Held)
            }
        };
        ClaimRequest { expected, epoch, origin, replicas, state, abandoned: None }
    }

    /// Starts collecting the survivors' state, after this node's recovering claim has succeeded.
    pub(super) fn begin_recovery(&mut self, partition: PartitionId, epoch: Epoch, revision: Revision, origin: Origin) {
        let survivors = self.own_set(partition).to_vec();
        self.set_phase(partition, PartitionPhase::Recovering { epoch, revision, origin, held: None });
        self.emit(Event::Recovering { partition });
        self.out.push(Action::Recover { partition, epoch, survivors });
    }

    /// Handles the result of recovery. On success, prepares to record the up-to-date survivors as the in-sync set.
    pub(super) fn recovered(&mut self, partition: PartitionId, epoch: Epoch, result: Result<Vec<NodeId>, String>) {
        if !self.identity.partitions.contains(partition) {
            return;
        }
        let PartitionPhase::Recovering { epoch: known, revision, held: None, .. } = &self.slot(partition).phase else {
            return;
        };
        let (known, expected, now) = (*known, *revision, self.now);
        if known != epoch {
            return;
        }
        let in_sync = match result {
            Ok(in_sync) => in_sync,
            Err(reason) => return self.give_up_recovery(partition, (epoch, expected), reason),
        };
        let Some(seen) = self.view.claims.get(&partition) else { return };
        let recorded = &seen.record.replicas;
        let replicas = self.set_of(in_sync.into_iter().filter(|id| recorded.contains(id)));
        let claim = Claim { replicas, state: ClaimState::Held, ..seen.record.clone() };
        if let PartitionPhase::Recovering { held, .. } = &mut self.slots[partition.index()].phase {
            *held = Some(Box::new(ClaimChange::new(expected, claim, now)));
        }
    }

    /// Releases the claim because this node's replica is unusable, so that another member, if any, can take over.
    fn give_up_recovery(&mut self, partition: PartitionId, held: (Epoch, Revision), reason: String) {
        let others: Vec<NodeId> = self.own_set(partition).iter().filter(|id| !self.is_me(id)).cloned().collect();
        let accepted = self.view.plan.as_ref().is_some_and(|plan| plan.record.config.on_loss == OnLoss::Accept);
        self.emit(Event::RecoveryFailed { partition, reason });
        if others.is_empty() {
            self.emit(Event::Lost { partition, accepted });
        }
        let kept = if others.is_empty() && !accepted { self.own_set(partition).to_vec() } else { others };
        self.exclude_for_now(partition);
        self.release_claim(partition, held, kept);
    }

    pub(super) fn advance_recovery(&mut self, partition: PartitionId) {
        let PartitionPhase::Recovering { epoch, revision, origin, held } = &self.slot(partition).phase else { return };
        let (epoch, revision, origin) = (*epoch, *revision, *origin);
        if let Some(seen) = self.view.claims.get(&partition)
            && seen.revision > revision
        {
            let (mine, revision) = (held.as_ref().is_some_and(|held| held.claim == seen.record), seen.revision);
            if !mine {
                return self.lose_partition(partition);
            }
            self.set_phase(partition, PartitionPhase::Owned { epoch, revision, origin });
            return self.publish_replica_set(partition);
        }
        if held.as_ref().is_none_or(|held| !self.is_due(held)) {
            return;
        }
        let (op, timeout): (_, Duration) = (self.op(), self.timing.lease / 2);
        if let PartitionPhase::Recovering { held: Some(held), .. } = &mut self.slots[partition.index()].phase {
            held.op = Some(op);
            self.out.push(held.write(partition, timeout));
            self.slots.write_sent(op, partition);
        }
    }

    /// Handles the result of recording the recovered set.
    pub(super) fn recovery_done(&mut self, partition: PartitionId, result: &Result<Revision, CasError>) {
        let retry_at = self.now + self.timing.beat();
        let PartitionPhase::Recovering { held: Some(held), .. } = &mut self.slots[partition.index()].phase else {
            return;
        };
        (held.op, held.retry_at) = (None, retry_at);
        if let Ok(revision) = result {
            let claim = held.claim.clone();
            self.view.apply(Key::Own(partition), *revision, Record::Own(claim));
        }
    }
}

/// Whether the claim's set cannot keep serving once its owner is gone: the claim was released, or the owner was its
/// only member.
fn cannot_serve_isolated(claim: &Claim) -> bool {
    claim.state == ClaimState::Released || (claim.state == ClaimState::Held && claim.replicas.len() < 2)
}
