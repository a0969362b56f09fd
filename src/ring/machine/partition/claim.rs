//! The lifecycle of one partition on this node: claiming, starting, serving, releasing and losing it. Start at
//! `Machine::reconcile`.
//!
//! The claim in the store is authoritative; `PartitionPhase` is this node's progress relative to it. Every change of
//! owner is one compare-and-set at the last seen revision. A write that timed out may still land, so requests stay
//! parked until a later revision is seen or the write is definitely acknowledged or rejected.

use super::copies::{ClaimChange, ReplicaSetState};
use super::moves::{HandoffStep, Move};
use super::recovery::TakeoverSource;
use super::{Action, Event, Machine, OpId};
use crate::coord::{CasError, Claim, ClaimState, Key, Record, Revision};
use crate::ring::event::Origin;
use crate::ring::settings::Timing;
use crate::service::Release;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId, Time};

/// A claim being written.
#[derive(Debug, Clone, Hash)]
pub(super) struct Claiming {
    pub(super) op: Option<OpId>,
    pub(super) expected: Revision,
    pub(super) claim: Claim,
    pub(super) origin: Origin,
    pub(super) unsettled: bool,
    pub(super) retry_at: Time,
    /// The handoff that this claim abandons, if any. If the target wins instead, the handoff completes after all.
    pub(super) abandoned: Option<Move>,
}

impl Claiming {
    /// Whether a conflict is inconclusive. An earlier attempt may have won; or, when abandoning a handoff, a store
    /// leader change may have caused the conflict, so it does not prove that the target won.
    fn awaits_the_watch(&self) -> bool {
        self.unsettled || (self.abandoned.is_some() && guard::holds(Guard::ConflictOfAbandoned))
    }
}

/// The parameters of a claim to write. Empty `replicas` means this node alone.
pub(super) struct ClaimRequest {
    pub(super) expected: Revision,
    pub(super) epoch: Epoch,
    pub(super) origin: Origin,
    pub(super) replicas: Vec<NodeId>,
    pub(super) state: ClaimState,
    pub(super) abandoned: Option<Move>,
}

#[derive(Debug, Clone, Copy, Hash)]
pub(super) struct RunningHook {
    pub(super) op: OpId,
    pub(super) since: Time,
    pub(super) reported: bool,
}

/// This node's state for one partition.
#[derive(Debug, Clone, Default, Hash)]
pub(super) enum PartitionPhase {
    /// Not the owner, with nothing in progress.
    #[default]
    NotOwned,
    /// The claim is being written, and requests are parked.
    Claiming(Claiming),
    /// Collecting state from the survivors, then recording the set of those that have it.
    Recovering { epoch: Epoch, revision: Revision, origin: Origin, held: Option<Box<ClaimChange>> },
    /// The claim is held. `on_own` is deferred to the end of this step, to be batched.
    Owned { epoch: Epoch, revision: Revision, origin: Origin },
    /// `on_own` is running.
    Starting { hook: RunningHook, epoch: Epoch, revision: Revision, origin: Origin },
    /// Requests are executed.
    Serving { epoch: Epoch, revision: Revision },
    /// A handoff is in progress.
    Moving(Move),
    /// The claim is being written as released, with no successor.
    Releasing { op: Option<OpId>, expected: Revision, claim: Claim, retry_at: Time },
    /// Lost while `on_own` is running. `on_release` must wait for it.
    LostWhileStarting { hook: RunningHook, epoch: Epoch },
    /// `on_release(Lost)` is running.
    Losing { hook: RunningHook },
}

/// Everything that this node tracks for one partition.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct PartitionSlot {
    pub(super) phase: PartitionPhase,
    /// Earliest start of the next handoff.
    pub(super) move_retry_at: Time,
    pub(super) move_failures: u32,
    /// A claim at this revision was rejected. Retry only at a later revision or after this time.
    rejected_at: Option<(Revision, Time)>,
    pub(super) excluded_until: Option<Time>,
    start_failures: u32,
    pub(super) replication: ReplicaSetState,
}

impl PartitionSlot {
    pub(super) fn is_excluded(&self, now: Time) -> bool {
        self.excluded_until.is_some_and(|until| now < until)
    }

    pub(super) fn hook(&self) -> Option<(&'static str, &RunningHook)> {
        match &self.phase {
            PartitionPhase::Starting { hook, .. } | PartitionPhase::LostWhileStarting { hook, .. } => {
                Some(("on_own", hook))
            }
            PartitionPhase::Losing { hook } => Some(("on_release", hook)),
            PartitionPhase::Moving(Move { step: HandoffStep::Releasing { hook }, .. }) => Some(("on_release", hook)),
            _ => None,
        }
    }

    /// The partition's next deadline after `now`.
    pub(super) fn next_wake(&self, timing: &Timing, now: Time) -> Option<Time> {
        let hook = self.hook().map(|(_, hook)| {
            let after = if hook.reported { timing.hook_limit } else { timing.hook_slow.min(timing.hook_limit) };
            hook.since + after
        });
        let phase = match &self.phase {
            PartitionPhase::Claiming(claiming) if claiming.op.is_none() => Some(claiming.retry_at),
            PartitionPhase::Releasing { op: None, retry_at, .. } => Some(*retry_at),
            PartitionPhase::Moving(moving) => Some(moving.deadline),
            PartitionPhase::Serving { .. } => Some(self.move_retry_at),
            PartitionPhase::NotOwned => self.excluded_until,
            PartitionPhase::Recovering { held: Some(held), .. } if held.op.is_none() => Some(held.retry_at),
            _ => None,
        };
        let refused = self.rejected_at.map(|(_, until)| until);
        [hook, phase, refused].into_iter().flatten().chain(self.replication.wakes()).filter(|at| *at > now).min()
    }
}

impl Machine {
    /// Moves one partition a step towards the plan.
    pub(super) fn reconcile(&mut self, partition: PartitionId) {
        self.check_hook(partition);
        match &self.slot(partition).phase {
            PartitionPhase::NotOwned => {
                self.consider_claiming(partition);
                if matches!(self.slot(partition).phase, PartitionPhase::NotOwned) {
                    self.publish_replica_wanted(partition);
                }
            }
            PartitionPhase::Claiming(_) => self.advance_claim(partition),
            PartitionPhase::Serving { epoch, revision } => {
                let (epoch, revision) = (*epoch, *revision);
                let revision = self.adopt_change(partition, epoch, revision);
                if self.superseded(partition, revision) {
                    self.lose_partition(partition);
                } else if self.identity.replicates {
                    self.reconcile_owned(partition, epoch, revision);
                } else {
                    self.consider_move(partition, epoch, revision);
                }
            }
            PartitionPhase::Owned { revision, .. } | PartitionPhase::Starting { revision, .. } => {
                let revision = *revision;
                if self.superseded(partition, revision) {
                    self.lose_partition(partition);
                }
            }
            PartitionPhase::Recovering { .. } => self.advance_recovery(partition),
            PartitionPhase::Moving(_) => self.advance_move(partition),
            PartitionPhase::Releasing { .. } => self.advance_release(partition),
            PartitionPhase::LostWhileStarting { .. } | PartitionPhase::Losing { .. } => {}
        }
    }

    /// Whether a later revision of the claim no longer names this node as its holder. If so, this node's lease has
    /// already ended and it cannot act, although it may not know that yet. See `docs/internals/guards.md`.
    fn superseded(&self, partition: PartitionId, revision: Revision) -> bool {
        let later = self.view.claims.get(&partition).filter(|seen| seen.revision > revision);
        later.is_some_and(|seen| !seen.record.holder().is_some_and(|id| self.is_me(id)))
    }

    /// Claims an unowned partition that this node should own. A partition is unowned only if it was never claimed, was
    /// released, or the plan lists its owner's incarnation as gone. No other evidence is sufficient.
    fn consider_claiming(&mut self, partition: PartitionId) {
        let Some(me) = self.id() else { return };
        let (seen, first) = (self.view.claims.get(&partition), Epoch::first_of(self.identity.generation));
        let (expected, epoch, origin) = match seen {
            None => (Revision::NONE, first, Origin::Initial),
            Some(seen) => {
                let next = seen.record.epoch.next().max(first);
                match seen.record.holder() {
                    None => (seen.revision, next, Origin::Initial),
                    // An earlier write by this node landed late. Reclaim the partition at a new epoch.
                    Some(id) if *id == me => (seen.revision, next, Origin::Abandoned),
                    Some(id) if self.may_take_over(id) => (seen.revision, next, Origin::Takeover),
                    Some(_) => return,
                }
            }
        };
        let own_already = origin == Origin::Abandoned;
        let Some(estate) = self.takeover_source(partition, &me, own_already) else { return };
        if !self.may_claim() {
            return self.slots.wait_for_lease(partition);
        }
        if self.slot(partition).is_excluded(self.now) {
            return;
        }
        // A draining node claims only a partition whose data would otherwise be lost.
        let would_be_lost = matches!(estate, TakeoverSource::Survivors(_)) && !self.owner_intends_to_return(partition);
        if self.is_draining() && !own_already && !would_be_lost {
            return;
        }
        if let Some((revision, until)) = self.slot(partition).rejected_at
            && revision == expected
            && self.now < until
        {
            return;
        }
        let bid = self.takeover_request(partition, estate, (expected, epoch), origin);
        self.claim(partition, bid);
    }

    fn may_take_over(&self, owner: &NodeId) -> bool {
        let seems_gone =
            || self.is_silent(&owner.node, owner.incarnation) || !self.view.members.contains_key(&owner.node);
        self.view.plan_says_gone(owner) || (!guard::holds(Guard::TakeoverByPlan) && seems_gone())
    }

    /// Parks the partition's requests and writes this node's claim.
    pub(super) fn claim(&mut self, partition: PartitionId, bid: ClaimRequest) {
        let Some(me) = self.id() else { return };
        let ClaimRequest { expected, epoch, origin, replicas, state, abandoned } = bid;
        let generation = self.identity.generation;
        let claim = Claim { generation, epoch, owner: me, replicas: self.set_of(replicas), state };
        let retry_at = self.now;
        self.out.push(Action::Park { partition, epoch });
        self.set_phase(
            partition,
            PartitionPhase::Claiming(Claiming {
                op: None,
                expected,
                claim,
                origin,
                unsettled: false,
                retry_at,
                abandoned,
            }),
        );
        self.advance_claim(partition);
    }

    fn advance_claim(&mut self, partition: PartitionId) {
        let PartitionPhase::Claiming(claiming) = &self.slot(partition).phase else { return };
        if let Some(seen) = self.view.claims.get(&partition)
            && seen.revision > claiming.expected
        {
            let (mine, revision) = (seen.record == claiming.claim, seen.revision);
            return if mine { self.claimed(partition, revision) } else { self.claim_lost(partition) };
        }
        if claiming.op.is_none() && self.now >= claiming.retry_at && self.may_claim() {
            self.send_claim(partition);
        }
    }

    fn send_claim(&mut self, partition: PartitionId) {
        let op = self.op();
        let timeout = self.timing.lease / 2;
        let PartitionPhase::Claiming(claiming) = &mut self.slots[partition.index()].phase else { return };
        claiming.op = Some(op);
        let (expected, claim) = (claiming.expected, claiming.claim.clone());
        self.slots.write_sent(op, partition);
        self.out.push(Action::Cas {
            op,
            key: Key::Own(partition),
            expected,
            record: Record::Own(claim),
            heartbeat: false,
            subscribe: Some(partition),
            timeout,
        });
    }

    pub(super) fn partition_cas_done(&mut self, op: OpId, result: &Result<Revision, CasError>) {
        let retry_at = self.now + self.timing.beat();
        let Some(partition) = self.slots.write_done(op) else { return };
        let slot = self.slot(partition);
        let awaited = match &slot.phase {
            PartitionPhase::Claiming(claiming) => claiming.op,
            PartitionPhase::Releasing { op, .. } => *op,
            PartitionPhase::Recovering { held, .. } => held.as_ref().and_then(|held| held.op),
            PartitionPhase::Serving { .. } => slot.replication.change.as_ref().and_then(|change| change.op),
            _ => None,
        };
        if awaited != Some(op) {
            return;
        }
        match &mut self.slots[partition.index()].phase {
            PartitionPhase::Claiming(claiming) => {
                claiming.op = None;
                match result {
                    Ok(revision) => self.claimed(partition, *revision),
                    Err(CasError::Conflict) if !claiming.awaits_the_watch() => self.claim_lost(partition),
                    Err(CasError::Unknown(_)) if !guard::holds(Guard::UnsettledClaim) => self.claim_lost(partition),
                    // The watch shows who won.
                    Err(CasError::Conflict) => claiming.retry_at = retry_at,
                    Err(_) => {
                        claiming.unsettled = true;
                        claiming.retry_at = retry_at;
                    }
                }
            }
            PartitionPhase::Releasing { op, retry_at: at, .. } => {
                *op = None;
                *at = retry_at;
                if let Ok(revision) = result {
                    self.released(partition, *revision);
                }
            }
            PartitionPhase::Recovering { .. } => self.recovery_done(partition, result),
            PartitionPhase::Serving { .. } => self.change_done(partition, result),
            _ => {}
        }
    }

    /// Handles a successful claim: this node now owns the partition.
    fn claimed(&mut self, partition: PartitionId, revision: Revision) {
        let PartitionPhase::Claiming(claiming) = self.slots.set_phase(partition, PartitionPhase::NotOwned) else {
            return;
        };
        let (epoch, origin, state) = (claiming.claim.epoch, claiming.origin, claiming.claim.state);
        self.view.apply(Key::Own(partition), revision, Record::Own(claiming.claim));
        self.emit_route(partition);
        self.slots[partition.index()].replication.begin();
        if state == ClaimState::Recovering {
            return self.begin_recovery(partition, epoch, revision, origin);
        }
        // The partition starts empty, so any local state is from another history.
        if self.identity.replicates && matches!(origin, Origin::Initial | Origin::Takeover) {
            self.out.push(Action::Discard { partition });
        }
        self.set_phase(partition, PartitionPhase::Owned { epoch, revision, origin });
        self.publish_replica_set(partition);
    }

    /// Handles losing the race for a claim.
    fn claim_lost(&mut self, partition: PartitionId) {
        let PartitionPhase::Claiming(claiming) = self.slots.set_phase(partition, PartitionPhase::NotOwned) else {
            return;
        };
        match claiming.abandoned {
            Some(moving) => self.handed_over(partition, moving),
            None => {
                let until = self.now + self.timing.beat();
                self.slots[partition.index()].rejected_at = Some((claiming.expected, until));
                self.become_non_owner(partition);
            }
        }
    }

    /// Becomes a non-owner: forwards requests, and retains local state only as a wanted replica.
    pub(super) fn become_non_owner(&mut self, partition: PartitionId) {
        self.set_phase(partition, PartitionPhase::NotOwned);
        self.out.push(Action::Forward { partition });
        self.out.push(Action::Unsubscribe { partition });
        self.slots[partition.index()].replication = ReplicaSetState::default();
        match self.identity.replicates {
            true => self.publish_replica_wanted(partition),
            false => self.out.push(Action::Discard { partition }),
        }
    }

    pub(super) fn serve(&mut self, partition: PartitionId, epoch: Epoch, revision: Revision, origin: Origin) {
        self.slots[partition.index()].start_failures = 0;
        self.set_phase(partition, PartitionPhase::Serving { epoch, revision });
        self.out.push(Action::Serve { partition, epoch });
        self.emit(Event::Owned { partition, epoch, origin });
    }

    /// Releases a partition whose `on_own` failed, and excludes this node from it for a while.
    pub(super) fn release_after_failed_start(&mut self, partition: PartitionId, epoch: Epoch, revision: Revision) {
        self.exclude_for_now(partition);
        // Keep the in-sync set in the claim, so that one of its members takes over.
        let kept = if self.identity.replicates { self.own_set(partition).to_vec() } else { Vec::new() };
        self.release_claim(partition, (epoch, revision), kept);
    }

    /// Excludes this node from the partition, with a backoff that grows with consecutive failures.
    pub(super) fn exclude_for_now(&mut self, partition: PartitionId) {
        let slot = &mut self.slots[partition.index()];
        slot.start_failures += 1;
        let until = self.now + self.timing.backoff_after(slot.start_failures + 2);
        self.slots.exclude(partition, until);
    }

    /// Writes the claim as released, so that the planned owner may claim it.
    pub(super) fn release_claim(&mut self, partition: PartitionId, held: (Epoch, Revision), replicas: Vec<NodeId>) {
        let Some(me) = self.id() else { return };
        let ((epoch, revision), generation) = (held, self.identity.generation);
        let claim = Claim { generation, epoch, owner: me, replicas, state: ClaimState::Released };
        self.out.push(Action::Park { partition, epoch });
        self.out.push(Action::Revoke { partition });
        self.set_phase(
            partition,
            PartitionPhase::Releasing { op: None, expected: revision, claim, retry_at: self.now },
        );
        self.advance_release(partition);
    }

    fn advance_release(&mut self, partition: PartitionId) {
        let PartitionPhase::Releasing { op, expected, claim, retry_at } = &self.slot(partition).phase else { return };
        if let Some(seen) = self.view.claims.get(&partition)
            && seen.revision > *expected
        {
            let revision = seen.revision;
            return self.released(partition, revision);
        }
        if op.is_some() || self.now < *retry_at || !self.may_act() {
            return;
        }
        let (expected, record) = (*expected, Record::Own(claim.clone()));
        let (new_op, timeout) = (self.op(), self.timing.lease / 2);
        if let PartitionPhase::Releasing { op, .. } = &mut self.slots[partition.index()].phase {
            *op = Some(new_op);
        }
        self.slots.write_sent(new_op, partition);
        let key = Key::Own(partition);
        self.out.push(Action::Cas { op: new_op, key, expected, record, heartbeat: false, subscribe: None, timeout });
    }

    fn released(&mut self, partition: PartitionId, revision: Revision) {
        let PartitionPhase::Releasing { claim, .. } = self.slots.set_phase(partition, PartitionPhase::NotOwned) else {
            return;
        };
        let epoch = claim.epoch;
        self.view.apply(Key::Own(partition), revision, Record::Own(claim));
        self.emit_route(partition);
        self.emit(Event::Released { partition, epoch, why: Release::Handoff });
        self.become_non_owner(partition);
    }

    /// Loses all partitions at once, after an eviction or a store reset.
    pub(super) fn lose_partitions(&mut self) {
        let mut lost = Vec::new();
        for partition in self.identity.partitions.ids() {
            lost.extend(self.begin_loss(partition));
        }
        self.call_lost(lost);
        self.check_losses_done();
    }

    pub(super) fn lose_partition(&mut self, partition: PartitionId) {
        let lost = self.begin_loss(partition);
        self.call_lost(lost.into_iter().collect());
    }

    /// Takes the partition out of service. Returns its grant if `on_release` should be called now.
    fn begin_loss(&mut self, partition: PartitionId) -> Option<(PartitionId, Epoch)> {
        let phase = self.slot(partition).phase.clone();
        if !matches!(
            phase,
            PartitionPhase::NotOwned | PartitionPhase::Losing { .. } | PartitionPhase::LostWhileStarting { .. }
        ) {
            self.out.push(Action::Revoke { partition });
            self.out.push(Action::Forward { partition });
        }
        match phase {
            PartitionPhase::Serving { epoch, .. } => Some((partition, epoch)),
            PartitionPhase::Moving(moving) => self.lose_move(partition, moving),
            PartitionPhase::Starting { hook, epoch, .. } => {
                self.set_phase(partition, PartitionPhase::LostWhileStarting { hook, epoch });
                None
            }
            // Never started, or already released, so the service needs no notification.
            PartitionPhase::Owned { .. }
            | PartitionPhase::Recovering { .. }
            | PartitionPhase::Claiming(_)
            | PartitionPhase::Releasing { .. } => {
                self.become_non_owner(partition);
                None
            }
            PartitionPhase::NotOwned | PartitionPhase::LostWhileStarting { .. } | PartitionPhase::Losing { .. } => None,
        }
    }

    /// Whether this incarnation is a member of the plan and is not listed as gone.
    pub(super) fn is_live_target(&self, id: &NodeId) -> bool {
        self.view.plan_member(&id.node) == Some(id) && !self.view.plan_says_gone(id)
    }
}
