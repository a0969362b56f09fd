//! Both sides of a handoff. The owner parks requests, waits for running ones, calls `on_release`, transfers the state
//! and sends an offer. The target then claims the partition.
//!
//! The owner never reopens an epoch that it has offered. It abandons such a handoff only by claiming the next epoch at
//! the same revision as the target, so that only one of them wins. The claim in the store decides. Start at
//! `Machine::consider_move`.

use super::partition::{ClaimRequest, PartitionPhase, RunningHook};
use super::{Action, Event, Machine, OpId};
use crate::coord::{ClaimState, Revision};
use crate::ring::event::{Origin, SNAPSHOT_FAILED};
use crate::ring::io::Offer;
use crate::service::Release;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId, Time};

/// The current step of a handoff.
#[derive(Debug, Clone, Hash)]
pub(super) enum HandoffStep {
    /// New requests are parked while running ones finish. `idle` is set once none is running.
    Parking { idle: bool },
    /// `on_release(Handoff)` is running.
    Releasing { hook: RunningHook },
    /// The state is streamed to the target.
    Transferring,
    /// The target may claim the partition, so this epoch is never served again.
    Offering,
}

/// An outgoing handoff.
#[derive(Debug, Clone, Hash)]
pub(super) struct Move {
    /// The target, or `None` if the last node is leaving and releases the partition.
    pub(super) to: Option<NodeId>,
    pub(super) epoch: Epoch,
    pub(super) revision: Revision,
    pub(super) step: HandoffStep,
    pub(super) started: Time,
    pub(super) deadline: Time,
    pub(super) bytes: u64,
    /// The target is an in-sync replica, so no state is sent.
    pub(super) in_sync: bool,
}

impl Machine {
    /// Starts a handoff if the plan assigns the partition to another node.
    pub(super) fn consider_move(&mut self, partition: PartitionId, epoch: Epoch, revision: Revision) {
        if !self.plan_is_current() || !self.may_act() || self.now < self.slot(partition).move_retry_at {
            return;
        }
        if self.stays_for_now(partition, revision) {
            return;
        }
        let row_is_empty = self.view.planned_owner(partition).is_none();
        let to = match self.planned(partition) {
            Some(target) if self.is_me(&target) => return,
            Some(target) if self.is_live_target(&target) => Some(target),
            // Release a partition without a successor only when draining and no remaining member could take it.
            None if row_is_empty && self.is_draining() && !self.has_remaining_candidate(partition) => None,
            _ => return,
        };
        // With replication, the target must first join the in-sync set.
        if self.is_replicating() && to.as_ref().is_some_and(|target| !self.is_member(partition, target)) {
            return;
        }
        if self.slots.moving() >= self.timing.parallel_moves {
            self.slots.wait_for_room(partition);
            return;
        }
        if let Some(target) = &to {
            self.emit(Event::MoveStarted { partition, to: target.node.clone() });
        }
        let (started, deadline) = (self.now, self.now + self.timing.move_timeout);
        let step = HandoffStep::Parking { idle: false };
        let in_sync = self.is_replicating() && to.is_some();
        self.out.push(Action::Park { partition, epoch });
        let moving = Move { to, epoch, revision, step, started, deadline, bytes: 0, in_sync };
        self.set_phase(partition, PartitionPhase::Moving(moving));
    }

    /// Whether a non-draining member could own the partition although the plan assigns it to no node. That happens if
    /// the member was silent at planning time, as all are just after a NATS outage. It will be either planned again or
    /// evicted.
    fn has_remaining_candidate(&self, partition: PartitionId) -> bool {
        let members = self.view.plan.iter().flat_map(|plan| &plan.record.members);
        members
            .filter(|member| !member.draining && !self.is_me(&member.id) && !self.view.plan_says_gone(&member.id))
            .any(|member| !member.excluded.contains(&partition))
    }

    /// Whether the partition arrived after a plan that leaves partitions in place (paused or cordoned). It came by a
    /// handoff that was already in flight, and the next plan will leave it here.
    fn stays_for_now(&self, partition: PartitionId, revision: Revision) -> bool {
        let Some(plan) = &self.view.plan else { return false };
        let config = &plan.record.config;
        let keeps = config.paused || config.cordoned.contains(&self.identity.node);
        let planned = self.view.planned_owner(partition);
        let pinned = planned.is_some() && config.pins.get(&partition) == planned;
        keeps && !pinned && !self.is_draining() && revision > plan.revision
    }

    fn moving(&mut self, partition: PartitionId) -> Option<&mut Move> {
        match &mut self.slots[partition.index()].phase {
            PartitionPhase::Moving(moving) => Some(moving),
            _ => None,
        }
    }

    /// Records that no request is still executing for the parked partition.
    pub(super) fn idle(&mut self, partition: PartitionId, parked_epoch: Epoch) {
        let Some(moving) = self.moving(partition) else { return };
        if moving.epoch == parked_epoch
            && let HandoffStep::Parking { idle } = &mut moving.step
        {
            *idle = true;
        }
    }

    /// Calls `on_release` so that the service can flush as the owner. Deferred while this node is suspended.
    fn begin_release(&mut self, partition: PartitionId, epoch: Epoch) {
        if !self.may_act() && guard::holds(Guard::NoHookWhileSuspended) {
            return;
        }
        let hook = self.start_hook();
        self.slots.hook_called(hook.op, vec![partition]);
        if let Some(moving) = self.moving(partition) {
            moving.step = HandoffStep::Releasing { hook };
        }
        self.out.push(Action::OnRelease { op: hook.op, grants: vec![(partition, epoch)], why: Release::Handoff });
    }

    /// Continues the handoff after `on_release(Handoff)` returns, even with an error, which has already been reported.
    pub(super) fn move_released(&mut self, partition: PartitionId) {
        let now = self.now;
        let Some(moving) = self.moving(partition) else { return };
        moving.step = HandoffStep::Transferring;
        if moving.to.is_some() && now >= moving.deadline {
            return self.abandon(partition, "the move's deadline passed before on_release finished".to_owned());
        }
        let (to, epoch, revision, in_sync) = (moving.to.clone(), moving.epoch, moving.revision, moving.in_sync);
        match to {
            Some(to) => self.out.push(Action::Transfer { partition, epoch, to, in_sync }),
            // All nodes are leaving and will return with their replicas. Flush to all of them, so that whichever
            // returns first has every write.
            None if self.intends_to_return() => {
                let Some(to) = self.id() else { return };
                self.out.push(Action::Transfer { partition, epoch, to, in_sync: true });
            }
            None => self.release_claim(partition, (epoch, revision), Vec::new()),
        }
    }

    /// Handles the result of the transfer. On success, sends the offer; this epoch is never served here again.
    pub(super) fn transferred(&mut self, partition: PartitionId, epoch: Epoch, result: Result<u64, String>) {
        let from = self.id();
        let set = self.own_set(partition).to_vec();
        let Some(moving) = self.moving(partition) else { return };
        if moving.epoch != epoch || !matches!(moving.step, HandoffStep::Transferring) {
            return;
        }
        let revision = moving.revision;
        let Some(from) = from else { return };
        let Some(to) = moving.to.clone() else { return self.release_claim(partition, (epoch, revision), set) };
        match result {
            Ok(bytes) => {
                moving.bytes = bytes;
                moving.step = HandoffStep::Offering;
                let replicas = if moving.in_sync { set } else { Vec::new() };
                let offer = Offer { partition, epoch, revision: moving.revision, from, replicas };
                if guard::holds(Guard::RevokeAtOffer) {
                    self.out.push(Action::Revoke { partition });
                }
                self.out.push(Action::SendOffer { to, offer });
            }
            Err(reason) => {
                if reason.starts_with(SNAPSHOT_FAILED) {
                    let (partitions, reason) = (vec![partition], reason.clone());
                    self.emit(Event::HookFailed { hook: "snapshot", partitions, reason });
                }
                self.abandon(partition, reason);
            }
        }
    }

    pub(super) fn offer_rejected(&mut self, partition: PartitionId, epoch: Epoch, reason: String) {
        if self.moving(partition).is_some_and(|m| m.epoch == epoch && matches!(m.step, HandoffStep::Offering)) {
            self.abandon(partition, reason);
        }
    }

    /// Abandons the handoff because parked requests are piling up. If `on_release` is running, that happens when it
    /// returns.
    pub(super) fn pressure(&mut self, partition: PartitionId) {
        let now = self.now;
        if let Some(moving) = self.moving(partition) {
            moving.deadline = moving.deadline.min(now);
            self.abandon(partition, "the queue of requests waiting for the move was three quarters full".to_owned());
        }
    }

    /// Abandons a handoff that an unresponsive member would stall, unless the offer has already been sent.
    pub(super) fn handoff_stalled(&mut self, partition: PartitionId, by: &NodeId) {
        let now = self.now;
        if let Some(moving) = self.moving(partition)
            && moving.in_sync
            && !matches!(moving.step, HandoffStep::Offering)
        {
            moving.deadline = moving.deadline.min(now);
            self.abandon(partition, format!("replica {} is not responding", by.node));
        }
    }

    pub(super) fn advance_move(&mut self, partition: PartitionId) {
        let PartitionPhase::Moving(moving) = &self.slot(partition).phase else { return };
        let claim = self.view.claims.get(&partition);
        if claim.is_some_and(|seen| seen.revision > moving.revision) {
            let moving = moving.clone();
            // A newer claim before the offer is a takeover: this node was evicted and does not know it yet.
            return match moving.step {
                HandoffStep::Offering => self.handed_over(partition, moving),
                _ => self.lose_partition(partition),
            };
        }
        let target_left = moving.to.as_ref().is_some_and(|to| !self.is_live_target(to));
        if target_left {
            self.abandon(partition, "the target left the ring".to_owned());
        } else if self.now >= moving.deadline && guard::holds(Guard::MoveDeadline) {
            self.abandon(partition, format!("the move did not finish within {:?}", self.timing.move_timeout));
        } else if matches!(moving.step, HandoffStep::Parking { idle } if idle || !guard::holds(Guard::FinishRunning)) {
            self.begin_release(partition, moving.epoch);
        }
    }

    /// Abandons the handoff. Before `on_release`, serving resumes at the same epoch; after it, only at a new one.
    fn abandon(&mut self, partition: PartitionId, reason: String) {
        let PartitionPhase::Moving(moving) = self.slot(partition).phase.clone() else { return };
        // Wait for the running hook, because calls for one partition must not overlap.
        if matches!(moving.step, HandoffStep::Releasing { .. }) {
            return;
        }
        let slot = &mut self.slots[partition.index()];
        slot.move_failures += 1;
        slot.move_retry_at = self.now + self.timing.backoff_after(slot.move_failures);
        if let Some(to) = &moving.to {
            let pause = self.now.since(moving.started);
            self.emit(Event::MoveAbandoned { partition, to: to.node.clone(), reason, pause });
        }
        if matches!(moving.step, HandoffStep::Parking { .. }) || !guard::holds(Guard::AbandonByClaim) {
            self.set_phase(partition, PartitionPhase::Serving { epoch: moving.epoch, revision: moving.revision });
            self.out.push(Action::Serve { partition, epoch: moving.epoch });
        } else {
            self.out.push(Action::Revoke { partition });
            let (expected, epoch) = (moving.revision, moving.epoch.next());
            let (replicas, state) = (self.own_set(partition).to_vec(), ClaimState::Held);
            let abandoned = Some(moving);
            let bid = ClaimRequest { expected, epoch, origin: Origin::Abandoned, replicas, state, abandoned };
            self.claim(partition, bid);
        }
    }

    /// Completes the handoff once another node holds the claim: forwards the parked requests and releases the
    /// partition.
    pub(super) fn handed_over(&mut self, partition: PartitionId, moving: Move) {
        self.slots[partition.index()].move_failures = 0;
        self.emit(Event::Released { partition, epoch: moving.epoch, why: Release::Handoff });
        if let Some(to) = moving.to {
            let pause = self.now.since(moving.started);
            self.emit(Event::MoveFinished { partition, to: to.node, pause, bytes: moving.bytes });
        }
        self.become_non_owner(partition);
    }

    /// Handles losing the partition during a handoff. Returns its grant if `on_release` still has to be called.
    pub(super) fn lose_move(&mut self, partition: PartitionId, moving: Move) -> Option<(PartitionId, Epoch)> {
        match moving.step {
            HandoffStep::Parking { .. } => Some((partition, moving.epoch)),
            // `on_release(Handoff)` is running, so the service already knows. Wait for it.
            HandoffStep::Releasing { hook } => {
                self.set_phase(partition, PartitionPhase::Losing { hook });
                None
            }
            HandoffStep::Transferring | HandoffStep::Offering => {
                self.become_non_owner(partition);
                None
            }
        }
    }

    /// Handles a peer's offer of a partition whose state has arrived, and claims it if this node can.
    pub(super) fn offered(&mut self, op: OpId, offer: &Offer) {
        let result = self.may_accept(offer);
        let accepted = result.is_ok();
        self.out.push(Action::AnswerOffer { op, result });
        if accepted {
            // An offer may arrive before the plan that caused it. Under the older plan, the partition would be handed
            // straight back.
            if !self.planned(offer.partition).is_some_and(|planned| self.is_me(&planned)) {
                self.slots[offer.partition.index()].move_retry_at = self.now + self.timing.backoff;
            }
            let (expected, epoch, replicas) = (offer.revision, offer.epoch.next(), offer.replicas.clone());
            let (origin, state) = (Origin::Switch, ClaimState::Held);
            self.claim(offer.partition, ClaimRequest { expected, epoch, origin, replicas, state, abandoned: None });
        }
    }

    fn may_accept(&self, offer: &Offer) -> Result<(), String> {
        let partition = offer.partition;
        if !self.identity.partitions.contains(partition) {
            return Err(format!("there is no partition {partition}"));
        }
        if self.is_draining() {
            return Err("draining".to_owned());
        }
        if !self.may_claim() {
            return Err("the target has less than half of its lease left".to_owned());
        }
        let slot = self.slot(partition);
        if slot.is_excluded(self.now) {
            return Err("the partition recently failed to start on the target".to_owned());
        }
        if !matches!(slot.phase, PartitionPhase::NotOwned) {
            return Err("the partition is busy on the target".to_owned());
        }
        if !offer.replicas.is_empty() && !offer.replicas.iter().any(|id| self.is_me(id)) {
            return Err("the target is not in the partition's in-sync set".to_owned());
        }
        let newer = self.view.claims.get(&partition).is_some_and(|seen| seen.revision > offer.revision);
        if newer { Err("the target knows a newer claim".to_owned()) } else { Ok(()) }
    }
}
