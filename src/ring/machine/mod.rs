//! The ring protocol as a pure state machine, one per incarnation of a node.
//!
//! `step(now, input)` returns actions, and [`Machine::next_wake`] gives the deadline for the next call. There is no
//! I/O, clock or randomness. Each step applies its input and then reconciles towards the plan. The machine is
//! level-triggered, so a lost or repeated input affects only timing. Start at `Machine::advance`.
//!
//! - `life`, `leaving`: acquiring and renewing this node's lease, and ending the incarnation.
//! - `coordinate`, `members`, `rows`: failure detection and planning.
//! - `away`: reserved replica assignments of offline nodes.
//! - `stale`: clean-up of departed nodes' records.
//! - `former`, `restore`: starting a new generation after metadata loss.
//! - `partition`, `moves`, `hooks`, `slots`: each partition's phases on this node.
//! - `copies`, `recovery`: the in-sync set, and takeover.

mod away;
mod coordinate;
mod copies;
mod former;
mod hooks;
mod leaving;
mod life;
mod members;
mod moves;
mod partition;
mod recovery;
mod report;
mod restore;
mod rows;
mod slots;
mod stale;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use super::event::Event;
use super::io::{Action, Input, OpId, Outcome};
use super::lease::{LeaseObserver, OwnLease};
use super::settings::{Identity, Timing};
use super::view::View;
use crate::coord::Update;
use crate::coord::{CasError, Key, Member, Record, Revision, WatchScope};
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, PartitionId, Time};

pub use away::PlacesReport;
pub use report::{CopiesReport, MemberReport, MoveReport, Report, Standing, Wait, WaitReport};

use coordinate::Coordination;
use life::Stage;
use partition::{PartitionPhase, PartitionSlot};
use restore::Restoring;
use slots::Slots;
pub(crate) use stale::StaleRecords;

/// Node-wide state that reconciliation depends on. When it changes, every partition is reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ReconcileContext {
    plan: Option<Revision>,
    takes_part: bool,
    draining: bool,
}

/// What the lease currently permits. This changes with every late heartbeat, so only the affected partitions are
/// reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct LeasePermissions {
    to_act: bool,
    to_claim: bool,
}

/// Collects deadlines and keeps the earliest one in the future.
struct Wakes {
    now: Time,
    next: Option<Time>,
}

impl Extend<Time> for Wakes {
    fn extend<T: IntoIterator<Item = Time>>(&mut self, moments: T) {
        self.next = moments.into_iter().filter(|at| *at > self.now).chain(self.next).min();
    }
}

/// The ring state machine of one incarnation of a node.
#[derive(Debug, Clone)]
pub struct Machine {
    identity: Identity,
    timing: Timing,
    now: Time,
    view: View,
    ring_seen: bool,
    leases_seen: bool,
    stage: Stage,
    lease: Option<OwnLease>,
    suspended_at: Option<Time>,
    disconnected_at: Option<Time>,
    drain_requested_at: Option<Time>,
    leaves_permanently: bool,
    failure_reason: Option<String>,
    member_op: Option<(OpId, Member)>,
    member_retry_at: Time,
    /// The expected revision of the last member record write that conflicted.
    member_conflict_at: Option<Revision>,
    observer: LeaseObserver,
    coordination: Coordination,
    slots: Slots,
    last_reconcile_context: Option<(ReconcileContext, LeasePermissions)>,
    began: Time,
    restoring: Restoring,
    former_sets_reported: bool,
    last_op: u64,
    /// The highest store revision seen.
    store_revision: Revision,
    out: Vec<Action>,
}

impl Machine {
    /// Creates the machine for a node that is starting.
    pub fn new(who: Identity, timing: Timing, now: Time) -> Self {
        let slots = Slots::new(who.partitions);
        let stage = Stage::HoldingOff { until: now + timing.lease };
        Self {
            identity: who,
            timing,
            now,
            view: View::default(),
            ring_seen: false,
            leases_seen: false,
            stage,
            lease: None,
            suspended_at: None,
            disconnected_at: None,
            drain_requested_at: None,
            leaves_permanently: false,
            failure_reason: None,
            member_op: None,
            member_retry_at: Time::ZERO,
            member_conflict_at: None,
            observer: LeaseObserver::default(),
            coordination: Coordination::default(),
            slots,
            last_reconcile_context: None,
            began: now,
            restoring: Restoring::default(),
            former_sets_reported: false,
            last_op: 0,
            store_revision: Revision::NONE,
            out: Vec::new(),
        }
    }

    /// The initial scope of the lease watch.
    pub fn first_scope(&self) -> WatchScope {
        WatchScope::Leases(vec![self.identity.node.clone()])
    }

    /// Records the store's revision. Call this before passing in the records read at that revision.
    pub(crate) fn store_reached(&mut self, revision: Revision) {
        self.store_revision = self.store_revision.max(revision);
    }

    /// Applies an input and returns the actions to execute, in order. Inputs are ignored once the incarnation has
    /// ended.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Action> {
        self.now = self.now.max(now);
        if self.stage != Stage::Over {
            if !input.is_about_partitions() {
                self.mark_membership_dirty();
            }
            self.handle_input(input);
            self.advance();
        }
        std::mem::take(&mut self.out)
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Wake => {}
            Input::RingSnapshot(updates) => {
                for update in updates {
                    self.apply(update);
                    if !guard::holds(Guard::SnapshotAsUnit) {
                        self.ring_seen = true;
                        self.advance();
                    }
                }
                self.ring_seen = true;
            }
            Input::RingChange(update) => self.apply(update),
            Input::LeaseSnapshot { all, leases } => {
                self.forget_removed_leases(all, &leases);
                leases.into_iter().for_each(|update| self.apply(update));
                self.leases_seen = true;
                self.coordination.all_leases_seen |= all;
            }
            Input::LeaseChange(update) => self.apply(update),
            Input::Cas { op, result } => self.cas_done(op, result),
            Input::Hook { .. } | Input::Idle { .. } | Input::Transferred { .. } if self.is_giving_up() => {}
            Input::Recovered { partition, epoch, result } => self.recovered(partition, epoch, result),
            Input::CopyBegun { partition } => self.full_sync_begun(partition),
            Input::CaughtUp { partition, epoch, node, op } => self.caught_up(partition, epoch, &node, op),
            Input::Silent { partition, epoch, node } => self.follower_silent(partition, epoch, &node),
            Input::Heard { partition, epoch, node } => self.follower_responded(partition, epoch, &node),
            Input::Hook { op, result } => self.hook_done(op, result),
            Input::Idle { partition, epoch } => self.idle(partition, epoch),
            Input::Pressure { partition } => self.pressure(partition),
            Input::Transferred { partition, epoch, result } => self.transferred(partition, epoch, result),
            Input::Offered { op, offer } => self.offered(op, &offer),
            Input::OfferRefused { partition, epoch, reason } => self.offer_rejected(partition, epoch, reason),
            Input::Connection(up) => self.connection(up),
            Input::StoreReset(reason) => self.store_reset(reason),
            Input::Drain => self.request_drain(),
            Input::DrainForGood => self.drain_permanently(),
            Input::LetGone => self.subscriptions_released(),
            Input::GiveUp(reason) => self.leave_because(reason),
        }
    }

    fn apply(&mut self, update: Update) {
        let Update { key, revision, record } = update;
        if let Record::Meta(meta) = &record {
            if meta.generation != self.identity.generation {
                self.store_reset(format!("the ring has moved to generation {}", meta.generation));
            }
            return;
        }
        let own_lease = matches!(&key, Key::Lease(node) if *node == self.identity.node);
        if let Key::Lease(node) = &key {
            self.observer.saw(node, revision, self.now);
        }
        let partition = match &key {
            Key::Own(partition) => Some(*partition),
            _ => None,
        };
        let is_config = key == Key::Config;
        let known_incarnation = self.own_lease_holder();
        if !self.view.apply(key, revision, record) {
            return;
        }
        if is_config {
            self.config_changed();
        }
        if own_lease {
            self.own_lease_changed(known_incarnation);
        }
        if let Some(partition) = partition.filter(|p| self.identity.partitions.contains(*p)) {
            self.slots.touch(partition);
            self.emit_route(partition);
        }
    }

    fn config_changed(&mut self) {
        let config = self.view.config_in_force();
        self.emit(match self.view.config_error() {
            Some(reason) => Event::ConfigRefused { reason: reason.to_owned() },
            None => Event::Config { paused: config.paused, cordoned: config.cordoned, pins: config.pins },
        });
    }

    fn emit_route(&mut self, partition: PartitionId) {
        let owner = self.view.claims.get(&partition).and_then(|seen| {
            let claim = &seen.record;
            claim.holder().map(|id| (id.clone(), claim.epoch))
        });
        self.out.push(Action::Route { partition, owner });
    }

    /// Advances the lifecycle, coordination and every partition that needs reconciling.
    fn advance(&mut self) {
        if !matches!(self.stage, Stage::Losing { .. } | Stage::GivingUp { .. }) {
            self.restore();
        }
        self.leave_without_lease();
        self.advance_lifecycle();
        if self.lease.is_none() || (guard::holds(Guard::SnapshotAsUnit) && !self.ring_seen) {
            return;
        }
        if !self.is_participating() {
            return;
        }
        self.coordinate();
        self.announce();
        self.touch_affected();
        self.slots.touch_due(self.now);
        let mut reconciled = Vec::new();
        while let Some(partition) = self.slots.next_touched(reconciled.last().copied(), self.timing.parallel_moves) {
            self.reconcile(partition);
            reconciled.push(partition);
            // A hook that reached its time limit ends the incarnation.
            if !self.is_participating() {
                return;
            }
        }
        self.flush_hooks(&reconciled);
        self.slots.reschedule(&reconciled, self.now, &self.timing);
        self.advance_leaving();
    }

    fn cas_done(&mut self, op: OpId, result: Result<Revision, CasError>) {
        if self.lease_cas_done(op, &result) || self.coordination_cas_done(op, &result) || self.restored(op, &result) {
            return;
        }
        if let Some((_, member)) = self.member_op.take_if(|(known, _)| *known == op) {
            match result {
                // The acknowledgement may arrive before the watch update. Without this, the record would be written
                // again.
                Ok(revision) => {
                    _ = self.view.apply(Key::Member(self.identity.node.clone()), revision, Record::Member(member))
                }
                Err(error) => self.member_write_failed(&error),
            }
            return;
        }
        self.partition_cas_done(op, &result);
    }

    /// The latest time at which to call [`Machine::step`] again, even without new input.
    pub fn next_wake(&self) -> Option<Time> {
        let mut wakes = Wakes { now: self.now, next: None };
        self.lifecycle_wakes(&mut wakes);
        self.coordination_wakes(&mut wakes);
        self.restore_wakes(&mut wakes);
        wakes.extend(self.slots.next_wake(&self.timing, self.now));
        wakes.next
    }

    fn op(&mut self) -> OpId {
        self.last_op += 1;
        OpId(self.last_op)
    }

    fn emit(&mut self, event: Event) {
        self.out.push(Action::Emit(event));
    }

    /// The ID of this incarnation, or `None` before it has its lease.
    pub fn id(&self) -> Option<NodeId> {
        let lease = self.lease.as_ref()?;
        Some(NodeId { node: self.identity.node.clone(), incarnation: lease.incarnation })
    }

    /// When this node's lease was last acknowledged, if it had one.
    pub(crate) fn lease_acked_at(&self) -> Option<Time> {
        self.lease.as_ref().map(OwnLease::acked_at)
    }

    /// This incarnation's UUID and its number of lease renewals.
    pub(crate) fn renewals(&self) -> Option<(uuid::Uuid, u64)> {
        self.lease.as_ref().map(|lease| (lease.incarnation.id, lease.beat))
    }

    fn is_me(&self, id: &NodeId) -> bool {
        id.node == self.identity.node && self.lease.as_ref().is_some_and(|lease| lease.incarnation == id.incarnation)
    }

    fn is_participating(&self) -> bool {
        matches!(self.stage, Stage::Running | Stage::Lingering { .. })
    }

    /// Whether this node may act now: it holds its lease, and less than three quarters of it have elapsed.
    fn may_act(&self) -> bool {
        self.is_participating() && self.lease.as_ref().is_some_and(|lease| self.now < lease.act_until(&self.timing))
    }

    /// Whether this node may act for at least half a lease more, which is required before making a claim.
    fn may_claim(&self) -> bool {
        let half = if guard::holds(Guard::HalfLeaseToClaim) { self.timing.lease / 2 } else { Duration::ZERO };
        self.may_act() && self.lease.as_ref().is_some_and(|lease| self.now + half <= lease.act_until(&self.timing))
    }

    /// Marks for reconciliation the partitions affected by a change in node-wide state.
    fn touch_affected(&mut self) {
        let plan = self.view.plan.as_ref().map(|plan| plan.revision);
        let context = ReconcileContext { plan, takes_part: self.is_participating(), draining: self.is_draining() };
        let allowed = LeasePermissions { to_act: self.may_act(), to_claim: self.may_claim() };
        match self.last_reconcile_context.replace((context, allowed)) {
            Some((before, _)) if before != context => self.slots.touch_all(),
            Some((_, before)) if before != allowed => self.slots.touch_leased(),
            Some(_) => {}
            None => self.slots.touch_all(),
        }
    }

    fn is_draining(&self) -> bool {
        self.drain_requested_at.is_some()
    }

    fn slot(&self, partition: PartitionId) -> &PartitionSlot {
        &self.slots[partition.index()]
    }

    fn set_phase(&mut self, partition: PartitionId, phase: PartitionPhase) {
        self.slots.set_phase(partition, phase);
    }

    /// The incarnation that the plan names as the partition's owner, if it is a member of the plan.
    fn planned(&self, partition: PartitionId) -> Option<NodeId> {
        let name = self.view.planned_owner(partition)?;
        self.view.plan_member(name).cloned()
    }

    fn plan_is_current(&self) -> bool {
        self.view.plan.as_ref().is_some_and(|plan| plan.record.generation == self.identity.generation)
    }

    fn owned_counts(&self) -> BTreeMap<NodeName, usize> {
        let mut owned = BTreeMap::new();
        for (id, count) in self.view.held_by() {
            *owned.entry(id.node.clone()).or_default() += count;
        }
        owned
    }
}
