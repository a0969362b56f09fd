//! Ends an incarnation, by draining, by eviction or by giving up the lease.
//!
//! The gate is closed before the lease is marked as left, because other nodes may take over as soon as they see that.

use super::life::Stage;
use super::{Action, Event, Machine, Outcome};
use crate::coord::{CasError, LeaseState, Member, MemberState, Revision};
use crate::types::guard::{self, Guard};
use crate::types::{Incarnation, NodeId, Time};

impl Machine {
    pub(super) fn request_drain(&mut self) {
        if self.drain_requested_at.is_some() {
            return;
        }
        self.drain_requested_at = Some(self.now);
        self.emit(Event::Draining);
        self.leave_without_lease();
    }

    /// When a node that was asked to drain stops trying to acquire a lease. A member of the previous generation keeps
    /// trying for a while: without its lease as evidence, the new generation would wait twelve leases for it.
    pub(super) fn leaves_without_lease_at(&self) -> Option<Time> {
        let asked = self.drain_requested_at.filter(|_| self.lease.is_none() && self.stage != Stage::Over)?;
        let was_member =
            self.identity.former.as_ref().is_some_and(|former| former.generation < self.identity.generation);
        let is_awaited = was_member && self.identity.replicates && !self.plan_is_current();
        Some(if is_awaited { asked + (self.timing.lease * 2).min(self.timing.drain_timeout) } else { asked })
    }

    pub(super) fn leave_without_lease(&mut self) {
        if self.leaves_without_lease_at().is_some_and(|at| self.now >= at) {
            self.finish(Outcome::Left);
        }
    }

    pub(super) fn drain_permanently(&mut self) {
        self.leaves_permanently = true;
        self.request_drain();
    }

    /// Leaves once this node owns nothing and has nothing in flight.
    pub(super) fn advance_leaving(&mut self) {
        let Some(asked) = self.drain_requested_at else { return };
        match self.stage {
            Stage::Running if self.is_empty() => {
                self.stage = Stage::Lingering { since: self.now, let_go: false };
                let peers = self.peers();
                self.out.push(Action::LetGo { peers });
            }
            Stage::Running if self.now.since(asked) >= self.timing.drain_timeout => {
                self.give_up(Outcome::DrainIncomplete);
            }
            Stage::Lingering { since, let_go } => {
                let lingered = self.now.since(since);
                // Wait until no peer routes here and no message is in flight to this node's subscriptions.
                if (lingered >= self.timing.linger && let_go) || lingered >= self.timing.let_go_limit {
                    self.give_up(self.failure_reason.clone().map_or(Outcome::Left, Outcome::GaveUp));
                }
            }
            _ => {}
        }
    }

    fn peers(&self) -> Vec<NodeId> {
        let members = self.view.plan.iter().flat_map(|plan| &plan.record.members);
        members.map(|member| &member.id).filter(|id| !self.is_me(id)).cloned().collect()
    }

    pub(super) fn subscriptions_released(&mut self) {
        if let Stage::Lingering { let_go, .. } = &mut self.stage {
            *let_go = true;
        }
    }

    /// Drains after an unrecoverable local failure, and reports `reason` in the outcome.
    pub(super) fn leave_because(&mut self, reason: String) {
        self.failure_reason.get_or_insert(reason);
        self.drain_permanently();
    }

    fn is_empty(&self) -> bool {
        let owns = |me: &NodeId| self.view.is_holder(me);
        self.slots.none_active() && !self.is_listed_anywhere() && !self.id().as_ref().is_some_and(owns)
    }

    /// Gives up the lease immediately, so that other nodes need not wait for it to expire, and ends the incarnation.
    pub(super) fn give_up(&mut self, outcome: Outcome) {
        if matches!(self.stage, Stage::GivingUp { .. } | Stage::Over) {
            return;
        }
        if guard::holds(Guard::GateShutBeforeLeft) {
            self.out.push(Action::CloseGate);
        }
        let Some(lease) = &self.lease else { return self.finish(outcome) };
        let incarnation = lease.incarnation;
        let until = self.now + self.timing.beat() * 2;
        self.stage = Stage::GivingUp { op: None, tried: Revision::NONE, outcome, until };
        self.announce_left(incarnation);
        self.advance_giving_up();
    }

    /// Marks the lease as left, trying once per revision. Waits for a heartbeat in flight, which would win the
    /// compare-and-set.
    pub(super) fn advance_giving_up(&mut self) {
        let Stage::GivingUp { op: None, tried, .. } = &self.stage else { return };
        let Some(lease) = self.lease.as_ref().filter(|lease| !lease.is_renewing()) else { return };
        if *tried == lease.revision {
            return;
        }
        let (revision, incarnation, beat) = (lease.revision, lease.incarnation, lease.beat + 1);
        let new_op = self.op();
        if let Stage::GivingUp { op, tried, .. } = &mut self.stage {
            (*op, *tried) = (Some(new_op), revision);
        }
        self.write_lease(new_op, revision, incarnation, beat, LeaseState::Left);
    }

    pub(super) fn given_up(&mut self, result: &Result<Revision, CasError>) {
        match (&mut self.stage, result) {
            // An earlier heartbeat landed. The watch will deliver its revision.
            (Stage::GivingUp { op, .. }, Err(CasError::Conflict)) => *op = None,
            _ => self.finish_now(),
        }
    }

    /// Whether this node is giving up its lease. It then owns nothing, and the service is not notified.
    pub(super) fn is_giving_up(&self) -> bool {
        matches!(self.stage, Stage::GivingUp { .. })
    }

    /// Marks the member record as left. This is only for operators; no decision depends on it.
    fn announce_left(&mut self, incarnation: Incarnation) {
        let Some(seen) = self.view.members.get(&self.identity.node) else { return };
        if seen.record.incarnation == incarnation {
            let (revision, record) = (seen.revision, Member { state: MemberState::Left, ..seen.record.clone() });
            self.write_member(revision, record);
        }
    }

    /// Handles the loss of membership: closes the gate and notifies the service.
    pub(super) fn lose(&mut self, outcome: Outcome, reason: String) {
        self.out.push(Action::CloseGate);
        self.emit(Event::LeaseLost { reason });
        let until = self.now + self.timing.hook_limit;
        self.stage = Stage::Losing { outcome, until };
        self.suspended_at.get_or_insert(self.now);
        self.lose_partitions();
    }

    pub(super) fn store_reset(&mut self, reason: String) {
        // The service is still being notified of an eviction, but the next incarnation must join a new generation.
        if let Stage::Losing { outcome, .. } = &mut self.stage
            && *outcome == Outcome::Evicted
        {
            *outcome = Outcome::StoreReset(reason);
            return;
        }
        match self.stage {
            Stage::Over | Stage::Losing { .. } | Stage::GivingUp { .. } => {}
            _ if self.lease.is_none() => self.finish(Outcome::StoreReset(reason)),
            _ => self.lose(Outcome::StoreReset(reason.clone()), reason),
        }
    }

    /// In `Losing`, ends the incarnation once the service has been notified of every lost partition.
    pub(super) fn all_losses_notified(&mut self) {
        if matches!(self.stage, Stage::Losing { .. }) {
            self.finish_now();
        }
    }

    pub(super) fn finish_now(&mut self) {
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::GivingUp { outcome, .. } => self.finish(outcome),
            Stage::Losing { outcome, until } => {
                // A hook still running at its limit makes this process unsafe to own partitions again.
                let hung = self.now >= until;
                self.finish(if hung { Outcome::HookHung } else { outcome });
            }
            stage => self.stage = stage,
        }
    }

    pub(super) fn finish(&mut self, outcome: Outcome) {
        self.stage = Stage::Over;
        self.out.push(Action::CloseGate);
        if outcome == Outcome::Left {
            self.emit(Event::Left);
        }
        self.out.push(Action::Finish(outcome));
    }
}
