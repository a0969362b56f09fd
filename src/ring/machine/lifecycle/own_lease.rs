//! The lifecycle of this node's incarnation: acquiring and renewing its lease, and publishing its member record.
//!
//! `Stage` lists the states; start at `Machine::advance_lifecycle`. The right to act is always measured from when a
//! lease write was sent, never from its acknowledgement.

use std::time::Duration;

use super::{Action, Event, Machine, OpId, Outcome, Wakes};
use crate::coord::{CasError, Key, Lease, LeaseState, Member, MemberState, Record, Revision};
use crate::ring::lease::OwnLease;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, Incarnation, NodeId, Time};

/// Renewals by another holder of this node's name that prove it alive. One is not enough: it may have been in flight
/// when the holder died.
const LIVE_AFTER_HEARTBEATS: u32 = 2;

/// The lifecycle stage of this incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// Waiting for the previous generation's gates to close before taking a lease.
    HoldingOff { until: Time },
    /// Waiting to read the lease of this node's name, or for another holder's lease to expire.
    Seeking { beats: u32, announced: bool },
    /// Creating the lease.
    Acquiring(Acquisition),
    /// Holding the lease, possibly suspended.
    Running,
    /// Drained and releasing subscriptions, but still forwarding requests.
    Lingering { since: Time, let_go: bool },
    /// Giving up the lease. `tried` is the expected revision of the last attempt.
    GivingUp { op: Option<OpId>, tried: Revision, outcome: Outcome, until: Time },
    /// Evicted or reset, and notifying the service.
    Losing { outcome: Outcome, until: Time },
    /// The incarnation has ended.
    Over,
}

/// An attempt to create this node's lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Acquisition {
    op: Option<OpId>,
    expected: Revision,
    incarnation: Incarnation,
    /// The write may be sent several times, and it is not always known which attempt landed.
    first_sent: Time,
    last_sent: Time,
    unsettled: bool,
    /// No attempt landed: the view of this name's lease is stale.
    rejected: bool,
    retry_at: Time,
}

impl Machine {
    pub(super) fn own_lease_holder(&self) -> Option<Incarnation> {
        self.view.leases.get(&self.identity.node).map(|seen| seen.record.incarnation)
    }

    /// Handles a change to the lease of this node's name. `before` is the previous holder.
    pub(super) fn own_lease_changed(&mut self, before: Option<Incarnation>) {
        let Some(seen) = self.view.leases.get(&self.identity.node) else { return };
        let (holder, state, revision) = (seen.record.incarnation, seen.record.state, seen.revision);
        match &mut self.stage {
            // Seeing a lease for the first time proves nothing; only renewals count.
            Stage::Seeking { beats, .. } if before == Some(holder) && state == LeaseState::Live => *beats += 1,
            Stage::Running | Stage::Lingering { .. } => {
                let Some(lease) = &mut self.lease else { return };
                if holder != lease.incarnation && revision > lease.revision && guard::holds(Guard::OwnIncarnation) {
                    self.lose(Outcome::Evicted, format!("the node name was taken over by incarnation {holder}"));
                } else if holder == lease.incarnation && state != LeaseState::Live {
                    self.lose(
                        Outcome::Evicted,
                        "evicted: other nodes saw no heartbeat from this node for a full lease".to_owned(),
                    );
                } else if holder == lease.incarnation || !guard::holds(Guard::OwnIncarnation) {
                    // A renewal may have timed out but landed. The next one must expect its revision.
                    lease.revision = lease.revision.max(revision);
                }
            }
            Stage::GivingUp { .. } => {
                let Some(lease) = &mut self.lease else { return };
                if holder == lease.incarnation && state == LeaseState::Live {
                    lease.revision = lease.revision.max(revision);
                } else if revision > lease.revision {
                    self.finish_now();
                }
            }
            _ => {}
        }
    }

    pub(super) fn advance_lifecycle(&mut self) {
        if let Stage::HoldingOff { until } = self.stage
            && ((self.now >= until && self.has_restored()) || self.is_generation_established())
        {
            self.stage = Stage::Seeking { beats: 0, announced: false };
        }
        if matches!(self.stage, Stage::Seeking { .. })
            && self.leases_seen
            && (self.ring_seen || !guard::holds(Guard::SnapshotAsUnit))
        {
            self.seek();
        }
        self.advance_acquisition();
        if matches!(self.stage, Stage::Running | Stage::Lingering { .. }) {
            self.heartbeat_if_due();
            self.notice_suspension();
        }
        self.advance_giving_up();
        if let Stage::GivingUp { until, .. } | Stage::Losing { until, .. } = self.stage
            && self.now >= until
        {
            self.finish_now();
        }
    }

    /// Whether no node can still act under the previous generation: there was none, or this generation has a plan,
    /// whose author held off before taking its lease.
    ///
    /// `meta` alone is not enough. It may have only just been written, and a node that has not seen it can act for 3/4
    /// of a lease.
    fn is_generation_established(&self) -> bool {
        !self.identity.generation.has_former() || self.plan_is_current() || !guard::holds(Guard::HoldOff)
    }

    /// Acquires the lease of this node's name, unless another process may still hold it.
    fn seek(&mut self) {
        let Some(seen) = self.view.leases.get(&self.identity.node).cloned() else {
            return self.acquire(Revision::NONE, self.first_start());
        };
        let mut start = seen.record.incarnation.start + u64::from(guard::holds(Guard::StartGrows));
        if self.identity.generation.has_former() {
            // A store rollback may have lost later start numbers.
            start = start.max(self.first_start());
        }
        if seen.record.state != LeaseState::Live {
            return self.acquire(seen.revision, start);
        }
        let expires_at = self.observer.expires_at(&self.identity.node, &seen);
        let Stage::Seeking { beats, announced } = &mut self.stage else { return };
        if *beats >= LIVE_AFTER_HEARTBEATS && guard::holds(Guard::LiveNameRefused) {
            let holder = NodeId { node: self.identity.node.clone(), incarnation: seen.record.incarnation };
            return self.finish(Outcome::NameLive { holder });
        }
        // Renewals cannot be seen while disconnected. After a reconnect, a full lease is observed again.
        let observed = self.now >= expires_at && self.disconnected_at.is_none();
        if observed || !guard::holds(Guard::NameObserved) {
            return self.acquire(seen.revision, start);
        }
        if !std::mem::replace(announced, true) {
            self.emit(Event::LeaseWaiting { at_most: expires_at.since(self.now) });
        }
    }

    /// The start number for a name that has no lease.
    ///
    /// It exceeds that of any incarnation whose lease was deleted, because a start number is at most the revision at
    /// which it was written. It also exceeds those of earlier generations, whose revisions are not comparable. In a
    /// first generation without a plan, nothing has been deleted yet.
    fn first_start(&self) -> u64 {
        let generation = self.identity.generation;
        if !guard::holds(Guard::StartGrows) || (self.view.plan.is_none() && !generation.has_former()) {
            return 1;
        }
        Epoch::first_of(generation).get() + self.store_revision.0
    }

    fn acquire(&mut self, expected: Revision, start: u64) {
        let incarnation = Incarnation { start, id: self.identity.incarnation_id };
        let now = self.now;
        self.stage = Stage::Acquiring(Acquisition {
            op: None,
            expected,
            incarnation,
            first_sent: now,
            last_sent: now,
            unsettled: false,
            rejected: false,
            retry_at: now,
        });
    }

    pub(super) fn write_lease(
        &mut self,
        op: OpId,
        expected: Revision,
        incarnation: Incarnation,
        beat: u64,
        state: LeaseState,
    ) {
        let lease_ms = u64::try_from(self.timing.lease.as_millis()).unwrap_or(u64::MAX);
        let resumed = self.resumed();
        self.out.push(Action::Cas {
            op,
            key: Key::Lease(self.identity.node.clone()),
            expected,
            record: Record::Lease(Lease { incarnation, state, beat, lease_ms, resumed }),
            heartbeat: true,
            subscribe: None,
            timeout: self.timing.beat(),
        });
    }

    /// Handles the result of a write to this node's lease. Returns whether `op` was such a write.
    pub(super) fn lease_cas_done(&mut self, op: OpId, result: &Result<Revision, CasError>) -> bool {
        match &self.stage {
            Stage::Acquiring(acquisition) if acquisition.op == Some(op) => self.acquired(result),
            Stage::GivingUp { op: Some(known), .. } if *known == op => self.given_up(result),
            Stage::GivingUp { op: None, .. } => {
                let Some(lease) = &mut self.lease else { return false };
                let Some(sent) = lease.take(op) else { return false };
                if let Ok(revision) = result {
                    lease.acked(*revision, sent, self.now);
                }
            }
            Stage::Running | Stage::Lingering { .. } => {
                let Some(sent) = self.lease.as_mut().and_then(|lease| lease.take(op)) else { return false };
                self.heartbeat_done(sent, result);
            }
            _ => return false,
        }
        true
    }

    fn acquired(&mut self, result: &Result<Revision, CasError>) {
        let Stage::Acquiring(acquisition) = &self.stage else { return };
        let retry_at = self.after_failure(acquisition.last_sent, result);
        let Stage::Acquiring(acquisition) = &mut self.stage else { return };
        acquisition.op = None;
        match result {
            Ok(revision) => {
                let (incarnation, sent) = (acquisition.incarnation, acquisition.last_sent);
                self.hold(incarnation, *revision, sent);
            }
            // Wait for the watch to deliver the current lease; an immediate retry would conflict again.
            Err(CasError::Conflict) if !acquisition.unsettled => {
                (acquisition.rejected, acquisition.retry_at) = (true, retry_at);
            }
            // An earlier attempt may have landed, which the watch will show. Or it was lost, and a store leader change
            // rejected this one; repeating the write settles that.
            Err(CasError::Conflict) => acquisition.retry_at = retry_at,
            Err(error) => {
                // The write may still land. A retry or the watch settles it.
                acquisition.unsettled |= matches!(error, CasError::Unknown(_));
                acquisition.retry_at = retry_at;
            }
        }
    }

    /// When to retry a write sent at `sent`: immediately after a timeout, otherwise after a short pause. An unknown
    /// outcome can also be reported at once, as during a JetStream leader election, so the pause is a minimum.
    fn after_failure(&self, sent: Time, result: &Result<Revision, CasError>) -> Time {
        let pause = self.timing.beat() / 4;
        match result {
            Err(CasError::Unknown(_)) => self.now.max(sent + pause),
            _ => self.now + pause,
        }
    }

    /// Settles an unacknowledged lease creation from a later revision of the key, or resends it.
    fn advance_acquisition(&mut self) {
        let Stage::Acquiring(acquisition) = &mut self.stage else { return };
        if acquisition.op.is_some() {
            return;
        }
        let later = self.view.leases.get(&self.identity.node).filter(|seen| seen.revision > acquisition.expected);
        if let Some(seen) = later {
            let mine = seen.record.incarnation == acquisition.incarnation && seen.record.state == LeaseState::Live;
            // Any attempt may be the one that landed, so time the lease from the first.
            let (incarnation, revision, sent) = (acquisition.incarnation, seen.revision, acquisition.first_sent);
            return match mine {
                true => self.hold(incarnation, revision, sent),
                false => self.restart_seek(),
            };
        }
        if self.now >= acquisition.retry_at && acquisition.rejected {
            return self.restart_seek();
        }
        if self.now >= acquisition.retry_at {
            self.last_op += 1;
            let op = OpId(self.last_op);
            (acquisition.op, acquisition.last_sent) = (Some(op), self.now);
            let (expected, incarnation) = (acquisition.expected, acquisition.incarnation);
            self.write_lease(op, expected, incarnation, 0, LeaseState::Live);
        }
    }

    fn restart_seek(&mut self) {
        self.stage = Stage::Seeking { beats: 0, announced: false };
        self.seek();
        self.advance_acquisition();
    }

    fn hold(&mut self, incarnation: Incarnation, revision: Revision, sent: Time) {
        let lease = OwnLease::created(incarnation, revision, sent, self.now, &self.timing);
        self.out.push(Action::OpenGate(lease.act_until(&self.timing)));
        self.lease = Some(lease);
        self.stage = Stage::Running;
        self.observer.restart(self.now);
        self.emit(Event::LeaseAcquired { incarnation });
        // The watch may be ahead of the acknowledgement: a node that was paused in between may already be evicted.
        self.own_lease_changed(Some(incarnation));
    }

    /// Renews the lease when due. Renewals stop once the data connection has been down for half a lease, because an
    /// unreachable node must not keep its partitions.
    fn heartbeat_if_due(&mut self) {
        let isolated = self.disconnected_at.is_some_and(|at| self.now.since(at) >= self.timing.lease / 2);
        let (now, beat) = (self.now, self.timing.beat());
        let Some(lease) = &mut self.lease else { return };
        if !lease.is_due(now) {
            return;
        }
        if isolated && guard::holds(Guard::BeatsNeedData) {
            return lease.postpone(now + beat);
        }
        self.last_op += 1;
        let op = OpId(self.last_op);
        lease.sent(op, now, &self.timing);
        let (revision, incarnation, beat) = (lease.revision, lease.incarnation, lease.beat);
        self.write_lease(op, revision, incarnation, beat, LeaseState::Live);
    }

    fn heartbeat_done(&mut self, sent: Time, result: &Result<Revision, CasError>) {
        let retry_at = self.after_failure(sent, result);
        let Some(lease) = &mut self.lease else { return };
        match result {
            Ok(revision) => {
                let gap = lease.acked(*revision, sent, self.now);
                let until = lease.act_until(&self.timing);
                if gap > self.timing.lease / 3 && guard::holds(Guard::ObserverGap) {
                    // After an outage, nodes recover one by one and this one may be first. Allow the others extra time.
                    self.observer.restart(self.now + gap.min(self.timing.lease));
                }
                self.out.push(Action::OpenGate(until));
                self.notice_resumption();
            }
            // A conflict means that an earlier renewal landed late or that this node was evicted; the watch, or the
            // lookup that the conflict triggers, shows which. A write that was never sent fails instantly, so pause
            // before retrying.
            Err(_) => lease.postpone(retry_at),
        }
    }

    fn notice_suspension(&mut self) {
        if self.suspended_at.is_none() && !self.may_act() {
            self.suspended_at = Some(self.now);
            self.emit(Event::Suspended);
        }
    }

    fn notice_resumption(&mut self) {
        if let Some(at) = self.suspended_at
            && self.may_act()
        {
            self.suspended_at = None;
            self.emit(Event::Resumed { after: self.now.since(at) });
        }
    }

    pub(super) fn connection(&mut self, up: bool) {
        if up {
            if guard::holds(Guard::ObserverReconnect) {
                self.observer.restart(self.now);
            }
            self.disconnected_at = None;
        } else if self.disconnected_at.is_none() {
            self.disconnected_at = Some(self.now);
        }
    }

    /// Writes this node's member record if it is out of date.
    pub(super) fn announce(&mut self) {
        let known = self.view.members.get(&self.identity.node);
        if known.is_some_and(|seen| self.member_record_is_current(&seen.record)) || self.member_op.is_some() {
            return;
        }
        if !self.may_act() || self.now < self.member_retry_at {
            return;
        }
        let Some(wanted) = self.member_record() else { return };
        // Clean-up may have deleted the record since it was seen. After a conflict at its revision, try creating it.
        let seen_at = known.map_or(Revision::NONE, |seen| seen.revision);
        let expected = if self.member_conflict_at == Some(seen_at) { Revision::NONE } else { seen_at };
        self.write_member(expected, wanted);
    }

    /// Handles a failed write of the member record. After conflicts, attempts alternate between updating and creating
    /// it.
    pub(super) fn member_write_failed(&mut self, error: &CasError) {
        self.member_retry_at = self.now + self.timing.beat();
        if *error == CasError::Conflict {
            let seen_at = self.view.members.get(&self.identity.node).map(|seen| seen.revision);
            self.member_conflict_at = seen_at.filter(|at| self.member_conflict_at != Some(*at));
        }
    }

    pub(super) fn write_member(&mut self, expected: Revision, record: Member) {
        let op = self.op();
        self.member_op = Some((op, record.clone()));
        self.out.push(Action::Cas {
            op,
            key: Key::Member(self.identity.node.clone()),
            expected,
            record: Record::Member(record),
            heartbeat: false,
            subscribe: None,
            timeout: self.timing.lease / 2,
        });
    }

    fn own_state(&self) -> MemberState {
        if self.is_draining() { MemberState::Draining } else { MemberState::Active }
    }

    fn return_ms(&self) -> u64 {
        let returns = match (self.is_draining(), self.leaves_permanently) {
            (false, _) => self.timing.returns_after_eviction,
            (true, false) => self.timing.returns_after_leaving,
            (true, true) => Duration::ZERO,
        };
        u64::try_from(returns.as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether this node is draining with its replicas retained for its next process.
    pub(super) fn intends_to_return(&self) -> bool {
        self.identity.replicates && self.is_draining() && self.return_ms() > 0
    }

    /// Whether `known` equals [`Machine::member_record`]. Called on every step, so it does not allocate.
    fn member_record_is_current(&self, known: &Member) -> bool {
        let Member { incarnation, since, state, zone, weight, http, version, excluded, replicates, return_ms } = known;
        let who = &self.identity;
        self.lease.as_ref().is_some_and(|lease| (lease.incarnation, lease.since) == (*incarnation, *since))
            && (*state, *return_ms) == (self.own_state(), self.return_ms())
            && (zone, *weight, http, version) == (&who.zone, who.weight, &who.http, &who.version)
            && *replicates == who.replicates
            && self.slots.excluded(self.now).eq(excluded.iter().copied())
    }

    fn member_record(&self) -> Option<Member> {
        let lease = self.lease.as_ref()?;
        Some(Member {
            incarnation: lease.incarnation,
            since: lease.since,
            state: self.own_state(),
            zone: self.identity.zone.clone(),
            weight: self.identity.weight,
            http: self.identity.http.clone(),
            version: self.identity.version.clone(),
            excluded: self.slots.excluded(self.now).collect(),
            replicates: self.identity.replicates,
            return_ms: self.return_ms(),
        })
    }

    pub(super) fn lifecycle_wakes(&self, wakes: &mut Wakes) {
        match &self.stage {
            Stage::HoldingOff { until } => wakes.extend([*until]),
            Stage::Lingering { since, .. } => {
                wakes.extend([*since + self.timing.linger, *since + self.timing.let_go_limit]);
            }
            Stage::GivingUp { until, .. } | Stage::Losing { until, .. } => wakes.extend([*until]),
            Stage::Acquiring(acquisition) if acquisition.op.is_none() => wakes.extend([acquisition.retry_at]),
            Stage::Seeking { .. } => {
                let own = self.view.leases.get(&self.identity.node);
                wakes.extend(own.map(|seen| self.observer.expires_at(&self.identity.node, seen)));
            }
            _ => {}
        }
        if let Some(lease) = &self.lease {
            wakes.extend(lease.next_wake());
            wakes.extend([lease.act_until(&self.timing)]);
        }
        wakes.extend(self.drain_requested_at.map(|at| at + self.timing.drain_timeout));
        wakes.extend(self.leaves_without_lease_at());
        if self.member_op.is_none() {
            wakes.extend([self.member_retry_at]);
        }
    }

    /// How long this node may act without a further heartbeat.
    pub(super) fn lease_margin(&self) -> Duration {
        self.lease.as_ref().map_or(Duration::ZERO, |lease| lease.act_until(&self.timing).since(self.now))
    }
}
