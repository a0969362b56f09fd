//! Maintains the in-sync set and the learners of each partition that this node owns. Start at
//! `Machine::reconcile_owned`.
//!
//! From the plan and the reports about followers, this emits the membership to enforce ([`Action::Replicate`]) and
//! records set changes, one compare-and-set at a time. A change proceeds in this order:
//!
//! 1. Every write is required to reach both the old and the new set.
//! 2. Added members acknowledge all earlier writes.
//! 3. The change is sent. Both sets remain required until its outcome is known.
//!
//! As with a claim, only an acknowledgement or a later revision settles a change; a timeout does not.

use std::collections::{BTreeMap, BTreeSet};

use super::partition::PartitionPhase;
use super::{Action, Event, Machine, OpId};
use crate::coord::{CasError, Claim, Key, Record, Revision, RingConfig};
use crate::ring::event::RemovalReason;
use crate::ring::io::CopySet;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, PartitionId, Time};

/// A pending update to the in-sync set or state of an existing claim.
#[derive(Debug, Clone, Hash)]
pub(super) struct ClaimChange {
    pub(super) op: Option<OpId>,
    pub(super) expected: Revision,
    pub(super) claim: Claim,
    pub(super) retry_at: Time,
    /// Added members that still lack writes from before they were added. The change is not sent until this is empty.
    pub(super) awaits: BTreeSet<NodeId>,
    /// The [`Action::Replicate`] that first listed the added members.
    pub(super) replicate_op: Option<OpId>,
}

/// A replica that is catching up.
#[derive(Debug, Clone, Default, Hash)]
struct Learner {
    /// The [`Action::Replicate`] that first listed it.
    since: Option<OpId>,
    caught_up: bool,
}

/// A follower's most recent silence report.
#[derive(Debug, Clone, Hash)]
struct FollowerSilence {
    /// The follower has not recovered since.
    ongoing: bool,
    failures: u32,
    at: Time,
    /// The follower may not become a learner again before this time.
    until: Time,
}

/// Replication state of one partition.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct ReplicaSetState {
    pub(super) change: Option<ClaimChange>,
    learners: BTreeMap<NodeId, Learner>,
    silent: BTreeMap<NodeId, FollowerSilence>,
    last_sent: Option<(Epoch, CopySet)>,
    /// On a non-owner, the last reported claim epoch and whether a replica is wanted here.
    last_wanted: Option<(Epoch, bool)>,
    /// The revision of the claim whose whole set was last reported as lost.
    pub(super) loss_reported: Option<Revision>,
    /// The revision of a claim whose owner is gone, and when this node learned that.
    pub(super) orphaned: Option<(Revision, Time)>,
    /// If no member of the set remains, the last reported time at which the partition may restart empty.
    pub(super) empty_at: Option<Time>,
}

impl ReplicaSetState {
    /// The pending deadlines.
    pub(super) fn wakes(&self) -> impl Iterator<Item = Time> {
        let change = self.change.as_ref().filter(|change| change.op.is_none()).map(|change| change.retry_at);
        change
            .into_iter()
            .chain(self.empty_at)
            .chain(self.silent.values().filter(|silence| silence.ongoing).map(|silence| silence.until))
    }

    /// Resets the state for a new ownership, retaining the silence history.
    pub(super) fn begin(&mut self) {
        let silent = std::mem::take(&mut self.silent);
        *self = Self { silent, ..Self::default() };
    }

    /// Each learner, and whether it has caught up.
    pub(super) fn learners(&self) -> impl Iterator<Item = (&NodeId, bool)> {
        self.learners.iter().map(|(id, learner)| (id, learner.caught_up))
    }

    fn is_backing_off(&self, id: &NodeId, now: Time) -> bool {
        self.silent.get(id).is_some_and(|silence| silence.ongoing && now < silence.until)
    }

    fn is_silent(&self, id: &NodeId) -> bool {
        self.silent.get(id).is_some_and(|silence| silence.ongoing)
    }
}

impl Machine {
    /// Whether replication is active, which requires all members of the plan to support it.
    pub(super) fn is_replicating(&self) -> bool {
        let plan = self.view.plan.as_ref().filter(|_| self.identity.replicates && self.plan_is_current());
        plan.is_some() && self.view.all_replicate
    }

    /// The recorded in-sync set, or an empty slice if this node does not hold the claim.
    pub(super) fn own_set(&self, partition: PartitionId) -> &[NodeId] {
        let held =
            self.view.claims.get(&partition).filter(|seen| seen.record.holder().is_some_and(|id| self.is_me(id)));
        held.map_or(&[], |seen| &seen.record.replicas)
    }

    /// Whether `id` is in the in-sync set of a partition owned here, and so can receive it in a handoff.
    pub(super) fn is_member(&self, partition: PartitionId, id: &NodeId) -> bool {
        self.own_set(partition).contains(id)
    }

    /// This node first, then the others by name.
    pub(super) fn set_of(&self, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let others: BTreeSet<NodeId> = ids.into_iter().filter(|id| !self.is_me(id)).collect();
        self.id().into_iter().chain(others).collect()
    }

    /// The live nodes to which the plan assigns a replica, possibly including this one. `None` if the plan assigns
    /// none, as when all members appear suspended.
    fn wanted(&self, partition: PartitionId) -> Option<BTreeSet<&NodeId>> {
        if !self.is_replicating() {
            return Some(BTreeSet::new());
        }
        let row = self.view.plan.as_ref()?.record.rows.get(partition.index()).filter(|row| !row.is_empty())?;
        let members = row.iter().filter_map(|name| self.view.plan_member(name));
        Some(members.filter(|id| self.is_live_target(id)).collect())
    }

    /// Moves a partition that this node serves, and its in-sync set, towards the plan.
    pub(super) fn reconcile_owned(&mut self, partition: PartitionId, epoch: Epoch, revision: Revision) {
        self.choose_learners(partition);
        self.cancel_obsolete_change(partition);
        if self.slot(partition).replication.change.is_some() {
            self.send_change(partition);
        } else {
            let next = self.next_set(partition);
            let broken = next.as_ref().is_some_and(|_| self.has_unfit_member(partition));
            // An unresponsive member would stall the handoff.
            if !broken {
                self.consider_move(partition, epoch, revision);
            }
            let serving = matches!(self.slot(partition).phase, PartitionPhase::Serving { .. });
            // Start only with enough lease time left to learn the outcome, because until then every write must reach
            // both sets.
            if let Some(next) = next.filter(|_| serving && self.may_claim()) {
                self.begin_change(partition, revision, next);
            }
        }
        self.publish_replica_set(partition);
    }

    /// Adopts a newer revision of this node's own claim, if there is one. Returns the claim's revision.
    pub(super) fn adopt_change(&mut self, partition: PartitionId, epoch: Epoch, revision: Revision) -> Revision {
        let Some(seen) = self.view.claims.get(&partition) else { return revision };
        let (claim, newest) = (&seen.record, seen.revision);
        let own = claim.epoch == epoch && claim.holder().is_some_and(|id| self.is_me(id));
        if !self.identity.replicates || newest <= revision || !own {
            return revision;
        }
        self.slots[partition.index()].replication.change = None;
        self.set_phase(partition, PartitionPhase::Serving { epoch, revision: newest });
        self.publish_replica_set(partition);
        newest
    }

    fn is_fit(&self, partition: PartitionId, id: &NodeId) -> bool {
        self.is_me(id) || (self.is_live_target(id) && !self.slot(partition).replication.is_silent(id))
    }

    fn has_unfit_member(&self, partition: PartitionId) -> bool {
        self.own_set(partition).iter().any(|id| !self.is_fit(partition, id))
    }

    fn choose_learners(&mut self, partition: PartitionId) {
        let (members, now) = (self.own_set(partition), self.now);
        let may_learn = |id: &NodeId| {
            !self.is_me(id) && !members.contains(id) && !self.slot(partition).replication.is_backing_off(id, now)
        };
        let wanted: Vec<&NodeId> =
            self.wanted(partition).unwrap_or_default().into_iter().filter(|id| may_learn(id)).collect();
        if self.slot(partition).replication.learners.keys().eq(wanted.iter().copied()) {
            return;
        }
        let wanted: BTreeSet<NodeId> = wanted.into_iter().cloned().collect();
        let learners = &mut self.slots[partition.index()].replication.learners;
        learners.retain(|id, _| wanted.contains(id));
        for id in wanted {
            learners.entry(id).or_default();
        }
    }

    /// The set that should replace the recorded one, if any. Gone and silent members are removed, and caught-up
    /// learners added. Unplanned members are removed only once all planned ones are in the set.
    fn next_set(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        if !self.plan_is_current() {
            return None;
        }
        let (members, copies) = (self.own_set(partition), &self.slot(partition).replication);
        if self.has_unfit_member(partition) {
            // Remove unfit members first, so that writes stop waiting for them as soon as possible.
            let fit = members.iter().filter(|id| self.is_fit(partition, id));
            return Some(self.set_of(fit.cloned()));
        }
        let ready = |learner: &Learner| learner.caught_up || !guard::holds(Guard::CaughtUpFirst);
        let caught_up = copies.learners.iter().filter(|(_, learner)| ready(learner)).map(|(id, _)| id);
        let mut next: BTreeSet<&NodeId> = members.iter().chain(caught_up).collect();
        if let Some(wanted) = self.wanted(partition)
            && wanted.iter().all(|id| self.is_me(id) || next.contains(id))
        {
            next = wanted;
        }
        let next = self.set_of(next.into_iter().cloned());
        let differs = next.len() != members.len() || next.iter().any(|id| !members.contains(id));
        (differs && !members.is_empty()).then_some(next)
    }

    fn begin_change(&mut self, partition: PartitionId, expected: Revision, replicas: Vec<NodeId>) {
        let Some(seen) = self.view.claims.get(&partition) else { return };
        let both = guard::holds(Guard::PendingBeforeChange) && guard::holds(Guard::JoinedBeforeChange);
        let added = replicas.iter().filter(|id| both && !seen.record.replicas.contains(id));
        let awaits = added.cloned().collect();
        let claim = Claim { replicas, ..seen.record.clone() };
        let change = ClaimChange { awaits, ..ClaimChange::new(expected, claim, self.now) };
        self.slots[partition.index()].replication.change = Some(change);
        self.publish_replica_set(partition);
        self.send_change(partition);
    }

    /// Cancels an unsent change if it waits for a node that should no longer be added, or if a member must be removed
    /// at once.
    fn cancel_obsolete_change(&mut self, partition: PartitionId) {
        let Some(change) = &self.slot(partition).replication.change else { return };
        if change.awaits.is_empty() {
            return;
        }
        let wanted = self.wanted(partition).unwrap_or_default();
        let vain = |id: &NodeId| !wanted.contains(id) || !self.is_fit(partition, id);
        if change.awaits.iter().any(vain) || self.has_unfit_member(partition) {
            self.slots[partition.index()].replication.change = None;
        }
    }

    fn send_change(&mut self, partition: PartitionId) {
        let due = self.slot(partition).replication.change.as_ref().is_some_and(|change| self.is_due(change));
        if !due {
            return;
        }
        let (op, timeout) = (self.op(), self.timing.lease / 2);
        if let Some(change) = &mut self.slots[partition.index()].replication.change {
            change.op = Some(op);
            self.out.push(change.write(partition, timeout));
            self.slots.write_sent(op, partition);
        }
    }

    /// Whether the change should be sent or resent now.
    pub(super) fn is_due(&self, change: &ClaimChange) -> bool {
        change.awaits.is_empty() && change.op.is_none() && self.now >= change.retry_at && self.may_act()
    }

    /// Handles the result of a set change. An error settles nothing: an earlier attempt may have landed, which the
    /// watch will show.
    pub(super) fn change_done(&mut self, partition: PartitionId, result: &Result<Revision, CasError>) {
        let retry_at = self.now + self.timing.beat();
        let copies = &mut self.slots[partition.index()].replication;
        let Some(change) = &mut copies.change else { return };
        (change.op, change.retry_at) = (None, retry_at);
        match result {
            Ok(revision) => {
                let claim = change.claim.clone();
                self.view.apply(Key::Own(partition), *revision, Record::Own(claim));
            }
            Err(_) if !guard::holds(Guard::UnsettledSet) => copies.change = None,
            Err(_) => {}
        }
    }

    /// Emits the replica membership of an owned partition if it has changed.
    pub(super) fn publish_replica_set(&mut self, partition: PartitionId) {
        let Some(epoch) = self.owned_epoch(partition).filter(|_| self.identity.replicates) else { return };
        let in_sync = self.own_set(partition).to_vec();
        if in_sync.is_empty() {
            return;
        }
        let copies = &self.slot(partition).replication;
        let pending = copies.change.as_ref().filter(|_| guard::holds(Guard::PendingBeforeChange));
        let pending = pending.map(|change| change.claim.replicas.clone());
        let added = |id: &&NodeId| pending.as_ref().is_some_and(|pending| pending.contains(id));
        let learners = copies.learners.keys().filter(|id| !added(id) && !in_sync.contains(id)).cloned().collect();
        let config = self.view.plan.as_ref().map(|plan| &plan.record.config);
        let factor = config.map(RingConfig::factor).unwrap_or_default().get();
        let consistency = config.map(|config| config.consistency).unwrap_or_default();
        let current = Some((epoch, CopySet { in_sync, pending, learners, factor, consistency }));
        if copies.last_sent == current {
            return;
        }
        self.emit_replica_events(partition, current.as_ref().map(|(_, set)| set));
        let op = self.op();
        let copies = &mut self.slots[partition.index()].replication;
        copies.learners.values_mut().for_each(|learner| _ = learner.since.get_or_insert(op));
        copies.change.iter_mut().for_each(|change| _ = change.replicate_op.get_or_insert(op));
        copies.last_sent = current.clone();
        if let Some((epoch, copies)) = current {
            self.out.push(Action::Replicate { op, partition, epoch, copies });
        }
    }

    /// Emits events for the members added and removed since the set was last published.
    fn emit_replica_events(&mut self, partition: PartitionId, now: Option<&CopySet>) {
        let copies = &self.slot(partition).replication;
        let (Some(now), Some((_, before))) = (now, &copies.last_sent) else { return };
        let why = |id: &NodeId| match () {
            () if !self.is_live_target(id) => RemovalReason::Gone,
            () if copies.is_silent(id) => RemovalReason::Silent,
            () => RemovalReason::Unplanned,
        };
        let removed = before.in_sync.iter().filter(|id| !now.in_sync.contains(id));
        let removed = removed.map(|id| Event::ReplicaRemoved { partition, node: id.node.clone(), why: why(id) });
        let added = now.in_sync.iter().filter(|id| !before.in_sync.contains(id));
        let added = added.map(|id| Event::ReplicaAdded { partition, node: id.node.clone() });
        let events: Vec<Event> = removed.chain(added).collect();
        events.into_iter().for_each(|event| self.emit(event));
    }

    /// The epoch at which this node owns the partition, if it does.
    pub(super) fn owned_epoch(&self, partition: PartitionId) -> Option<Epoch> {
        match &self.slot(partition).phase {
            PartitionPhase::Owned { epoch, .. }
            | PartitionPhase::Starting { epoch, .. }
            | PartitionPhase::Serving { epoch, .. } => Some(*epoch),
            PartitionPhase::Moving(moving) => Some(moving.epoch),
            _ => None,
        }
    }

    pub(super) fn caught_up(&mut self, partition: PartitionId, epoch: Epoch, node: &NodeId, op: OpId) {
        if !self.identity.partitions.contains(partition) || self.owned_epoch(partition) != Some(epoch) {
            return;
        }
        let copies = &mut self.slots[partition.index()].replication;
        if let Some(change) = &mut copies.change
            && (change.replicate_op.is_some_and(|told| told <= op) || !guard::holds(Guard::CaughtUpSince))
        {
            change.awaits.remove(node);
        }
        let Some(learner) = copies.learners.get_mut(node) else { return };
        let since_then = learner.since.is_some_and(|since| since <= op);
        if since_then || !guard::holds(Guard::CaughtUpSince) {
            learner.caught_up = true;
            if let Some(silence) = copies.silent.get_mut(node) {
                silence.ongoing = false;
            }
        }
    }

    /// Marks a follower as silent. It is removed from the set or the learners, and becomes a learner again after a
    /// backoff.
    pub(super) fn follower_silent(&mut self, partition: PartitionId, epoch: Epoch, node: &NodeId) {
        if !self.identity.partitions.contains(partition) || self.owned_epoch(partition) != Some(epoch) {
            return;
        }
        let (now, calm) = (self.now, self.timing.backoff_max);
        let (view, slots) = (&self.view, &mut self.slots);
        let silent = &mut slots[partition.index()].replication.silent;
        // Drop the records of incarnations that have been superseded.
        silent.retain(|id, _| view.plan_member(&id.node).is_none_or(|known| known == id));
        let before = silent.get(node).filter(|silence| now.since(silence.at) < calm);
        let failures = before.map_or(0, |silence| silence.failures) + 1;
        let until = now + self.timing.backoff_after(failures);
        silent.insert(node.clone(), FollowerSilence { ongoing: true, failures, at: now, until });
        if self.is_member(partition, node) {
            self.handoff_stalled(partition, node);
        }
    }

    /// Clears the silence of a member that responds again before its removal could be recorded.
    pub(super) fn follower_responded(&mut self, partition: PartitionId, epoch: Epoch, node: &NodeId) {
        let owned = self.identity.partitions.contains(partition) && self.owned_epoch(partition) == Some(epoch);
        if !owned || !self.is_member(partition, node) {
            return;
        }
        if let Some(silence) = self.slots[partition.index()].replication.silent.get_mut(node) {
            silence.ongoing = false;
        }
    }

    /// On a non-owner, reports whether a replica is wanted here, if that or the claim's epoch has changed.
    pub(super) fn publish_replica_wanted(&mut self, partition: PartitionId) {
        let Some(me) = self.id().filter(|_| self.identity.replicates) else { return };
        let claim = self.view.claims.get(&partition).map(|seen| &seen.record);
        let epoch = claim.map_or(Epoch::ZERO, |claim| claim.epoch);
        let is_mine = |id: &NodeId| id.node == me.node && me.incarnation.continues(&id.incarnation);
        let listed = claim.is_some_and(|claim| claim.replicas.iter().any(is_mine));
        let wanted = listed || (self.is_replicating() && self.is_planned_replica(partition, &me));
        // A plan that omits this incarnation says nothing about its replicas. Either it has not joined yet, or it is
        // presumed gone and its next incarnation will reuse them.
        if !wanted && self.view.plan_member(&me.node) != Some(&me) {
            return;
        }
        if self.slot(partition).replication.last_wanted != Some((epoch, wanted)) {
            self.slots[partition.index()].replication.last_wanted = Some((epoch, wanted));
            self.out.push(Action::Copy { partition, epoch, wanted });
        }
    }

    /// The owner may be acting on an outdated plan, after this node has already dropped the replica. So report again
    /// whether the replica is wanted.
    pub(super) fn full_sync_begun(&mut self, partition: PartitionId) {
        if self.identity.partitions.contains(partition) {
            self.slots[partition.index()].replication.last_wanted = None;
        }
    }

    fn is_planned_replica(&self, partition: PartitionId, id: &NodeId) -> bool {
        let row = self.view.plan.as_ref().and_then(|plan| plan.record.rows.get(partition.index()));
        row.is_some_and(|row| row.contains(&id.node)) && self.view.plan_member(&id.node) == Some(id)
    }

    /// Whether any claim lists this node as a replica. A draining node does not leave until none does.
    pub(super) fn is_listed_anywhere(&self) -> bool {
        self.identity.replicates && self.id().is_some_and(|me| self.view.is_listed(&me))
    }
}

impl ClaimChange {
    /// A change that replaces the claim at revision `expected`, due immediately.
    pub(super) fn new(expected: Revision, claim: Claim, now: Time) -> Self {
        Self { op: None, expected, claim, retry_at: now, awaits: BTreeSet::new(), replicate_op: None }
    }

    /// The compare-and-set action for this change.
    pub(super) fn write(&self, partition: PartitionId, timeout: std::time::Duration) -> Action {
        Action::Cas {
            op: self.op.unwrap_or(OpId(0)),
            key: Key::Own(partition),
            expected: self.expected,
            record: Record::Own(self.claim.clone()),
            heartbeat: false,
            subscribe: None,
            timeout,
        }
    }
}
