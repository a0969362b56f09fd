//! The coordinator's role: evicting failed members and writing the plan. Start at `Machine::coordinate`.
//!
//! There is no election. Members are ordered by the creation of their lease, and a node coordinates when all older
//! members are gone or silent. Two nodes may safely do so at once, because evictions and plans are both
//! compare-and-sets at the last seen revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::away::Absence;
use super::members::{LiveMember, matches_plan_member};
use super::{Action, Event, Machine, OpId, Wakes};
use crate::coord::{
    CasError, KeptPlaces, Key, Lease, LeaseState, MemberState, PlanMember, PlanRecord, Record, Revision, Update,
    WatchScope,
};
use crate::ring::event::MemberChange;
use crate::ring::plan::{Planned, Wishes};
use crate::types::guard::{self, Guard};
use crate::types::{Incarnation, NodeId, NodeName, Time};

/// State for failure detection and planning.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Coordination {
    scope: Option<WatchScope>,
    /// The previous watch scope, if the current one is all leases.
    scope_before: Option<WatchScope>,
    pub(super) all_leases_seen: bool,
    coordinating: bool,
    /// A non-coordinator skips the membership check until this time, unless an input may affect membership.
    settled_until: Time,
    /// Evictions in flight: the target, and how long it had been silent.
    evictions: BTreeMap<OpId, (NodeId, Duration)>,
    plan_op: Option<PlanWrite>,
    plan_retry_at: Time,
    pub(super) joining: BTreeMap<NodeId, Time>,
    /// Members of the plan whose leases have not been seen yet, and since when.
    pub(super) awaited: BTreeMap<NodeId, Time>,
    known_members: BTreeMap<NodeName, bool>,
    plan_failed: bool,
    pub(super) absences: BTreeMap<NodeId, Absence>,
    /// The revision of a plan known to be what this node would compute with no member frozen. Any other plan is
    /// recomputed once no member is frozen.
    pub(super) sound_at: Option<Revision>,
    /// The inputs for which the plan was last found to be up to date.
    pub(super) verified_inputs: Option<PlanInputs>,
    /// Degraded members, which get no new assignments.
    pub(super) spared: BTreeSet<NodeName>,
}

impl Coordination {
    /// Forces the plan to be recomputed, including one that is being written.
    pub(super) fn invalidate_plan(&mut self) {
        (self.sound_at, self.verified_inputs) = (None, None);
        self.plan_op.iter_mut().for_each(|written| written.sound = false);
    }
}

/// Everything that a plan depends on.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(super) struct PlanInputs {
    members: Vec<PlanMember>,
    frozen: Vec<bool>,
    leases: Vec<(NodeName, Incarnation, LeaseState)>,
    pub(super) claims_version: u64,
    pub(super) plan: Option<Revision>,
    config: Option<Revision>,
    kept: Vec<KeptPlaces>,
}

/// A plan write in flight.
#[derive(Debug, Clone, Hash)]
struct PlanWrite {
    op: OpId,
    plan: PlanRecord,
    /// Whether no member was frozen when the rows were computed.
    sound: bool,
}

/// A member older than this node. Sorts oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OlderMember<'a> {
    since: Revision,
    node: &'a NodeName,
    incarnation: Incarnation,
}

impl Machine {
    /// Forces a membership check, after an input that concerns more than partitions.
    pub(super) fn mark_membership_dirty(&mut self) {
        self.coordination.settled_until = Time::ZERO;
    }

    pub(super) fn coordinate(&mut self) {
        if self.now < self.coordination.settled_until {
            return;
        }
        self.check_membership();
        if !self.coordination.coordinating {
            let mut wakes = Wakes { now: self.now, next: None };
            self.coordination_wakes(&mut wakes);
            self.coordination.settled_until = wakes.next.unwrap_or(self.now + self.timing.lease);
        }
    }

    fn check_membership(&mut self) {
        self.note_member_changes();
        self.note_absences();
        let elders = self.older_members_to_watch();
        let coordinating = elders.is_none();
        let scope = elders.map_or(WatchScope::AllLeases, |elders| self.scope_with(elders));
        self.set_watch_scope(scope);
        if std::mem::replace(&mut self.coordination.coordinating, coordinating) != coordinating {
            self.emit(Event::Coordinating(coordinating));
        }
        if !coordinating || !self.may_detect_failures() {
            return;
        }
        self.evict_silent();
        if self.coordination.all_leases_seen || !guard::holds(Guard::AllLeasesSeen) {
            self.plan_if_needed();
        }
    }

    /// Whether this node believes that it is the coordinator.
    pub(super) fn is_coordinating(&self) -> bool {
        self.coordination.coordinating
    }

    /// The coordinator as seen by this node: the oldest member that is not known to be gone.
    pub(super) fn coordinator(&self) -> Option<NodeId> {
        let elders = self.older_members();
        let elder = elders.iter().find(|elder| !self.has_ended(elder) && !self.is_missing(elder));
        elder.map(|elder| NodeId { node: elder.node.clone(), incarnation: elder.incarnation }).or_else(|| self.id())
    }

    /// Members older than this node, oldest first, whether in the plan or only announced.
    fn older_members(&self) -> Vec<OlderMember<'_>> {
        let Some(own) = &self.lease else { return Vec::new() };
        let planned = self.view.plan.iter().flat_map(|plan| &plan.record.members);
        let planned = planned.map(|member| (member.since, &member.id.node, member.id.incarnation));
        let announced = self.view.members.iter().filter(|(_, seen)| seen.record.state != MemberState::Left);
        let announced = announced.map(|(node, seen)| (seen.record.since, node, seen.record.incarnation));
        let older =
            planned.chain(announced).filter(|(since, node, _)| *since < own.since && **node != self.identity.node);
        let mut elders = Vec::with_capacity(2 * self.view.members.len());
        elders.extend(older.map(|(since, node, incarnation)| OlderMember { since, node, incarnation }));
        elders.sort_unstable();
        // A member that is both planned and announced has the same age in both, so its entries are equal.
        elders.dedup();
        elders
    }

    /// The older members whose leases to watch, or `None` if none seems alive and this node should coordinate.
    ///
    /// These are the silent ones before the first live one, that one, and as many again as are silent. Doubling the
    /// window detects many simultaneous failures within a few leases, rather than one per lease.
    fn older_members_to_watch(&self) -> Option<Vec<NodeName>> {
        let mut left = self.older_members();
        left.retain(|elder| !self.has_ended(elder));
        let silent = left.iter().take_while(|elder| !self.may_plan(elder)).count();
        (silent < left.len()).then(|| {
            // Leave room for this node's own name.
            let mut names = Vec::with_capacity(2 * silent + 2);
            names.extend(left.iter().take(2 * silent + 1).map(|elder| elder.node.clone()));
            names
        })
    }

    /// A watch scope covering the leases of `names` and of this node.
    fn scope_with(&mut self, mut names: Vec<NodeName>) -> WatchScope {
        names.iter().for_each(|elder| self.observer.expect_lease(elder, self.now));
        names.push(self.identity.node.clone());
        names.sort_unstable();
        names.dedup();
        WatchScope::Leases(names)
    }

    fn set_watch_scope(&mut self, scope: WatchScope) {
        if self.coordination.scope.as_ref() == Some(&scope) {
            return;
        }
        self.coordination.all_leases_seen = false;
        let before = self.coordination.scope.replace(scope.clone());
        self.coordination.scope_before = before.filter(|_| scope == WatchScope::AllLeases);
        self.out.push(Action::WatchLeases(scope));
    }

    /// Forgets live leases that are in the watch's scope but absent from its snapshot. A watch that is being replaced
    /// may deliver one more snapshot; the next watch restores any lease wrongly forgotten because of it.
    pub(super) fn forget_removed_leases(&mut self, all: bool, snapshot: &[Update]) {
        let (own, scope) = (&self.identity.node, &self.coordination.scope);
        let in_scope = |node: &NodeName| matches!(scope, Some(WatchScope::Leases(names)) if names.contains(node));
        self.view.forget_missing_leases(snapshot, |node| node != own && (all || in_scope(node)));
        self.observer.mark_missing_except(&self.view.leases);
    }

    fn has_ended(&self, elder: &OlderMember<'_>) -> bool {
        self.view.has_ended(elder.node, elder.incarnation)
    }

    /// Whether to defer to this older member, which has not ended, as the coordinator.
    fn may_plan(&self, elder: &OlderMember<'_>) -> bool {
        !self.is_silent(elder.node, elder.incarnation) && !self.is_missing(elder)
    }

    /// Whether this older member's lease has been expected but not seen for a whole lease duration.
    ///
    /// This is no proof of failure, so the member is neither evicted nor replaced. But a deleted lease never appears,
    /// and two coordinators are harmless. After a store rollback, the lease of an earlier incarnation may be there
    /// instead, with the member known only from an announcement that landed after the rollback.
    fn is_missing(&self, elder: &OlderMember<'_>) -> bool {
        match self.view.leases.get(elder.node) {
            Some(seen) if seen.record.incarnation != elder.incarnation => {
                self.now >= self.observer.expires_at(elder.node, seen)
            }
            _ => self.observer.missing_since(elder.node).is_some_and(|since| self.now >= since + self.timing.lease),
        }
    }

    /// Whether this incarnation's lease is live, but no renewal has been seen for its whole duration.
    pub(super) fn is_silent(&self, node: &NodeName, incarnation: Incarnation) -> bool {
        self.view.leases.get(node).is_some_and(|seen| {
            let lease = &seen.record;
            lease.state == LeaseState::Live
                && lease.incarnation == incarnation
                && self.now >= self.observer.expires_at(node, seen)
        })
    }

    /// A node may declare others failed only while its own heartbeats succeed: shortly after an acknowledgement.
    fn may_detect_failures(&self) -> bool {
        self.may_act()
            && (!guard::holds(Guard::JudgeWhileHeard)
                || self.lease.as_ref().is_some_and(|lease| self.now.since(lease.acked_at()) <= self.timing.beat()))
    }

    /// Whether this node coordinates, has seen all leases, and may currently declare them expired.
    pub(super) fn monitors_all_leases(&self) -> bool {
        self.coordination.coordinating && self.coordination.all_leases_seen && self.may_detect_failures()
    }

    /// Whether the view of this lease is current. Until the snapshot of all leases arrives, only the previously watched
    /// ones are.
    ///
    /// An eviction based on a stale lease would conflict and restart the timers for older members without a lease, so
    /// this node might never plan.
    fn is_watched(&self, node: &NodeName) -> bool {
        let Coordination { all_leases_seen, scope_before, .. } = &self.coordination;
        *all_leases_seen || matches!(scope_before, Some(WatchScope::Leases(names)) if names.contains(node))
    }

    fn evict_silent(&mut self) {
        let silent: Vec<(NodeName, Revision, Lease)> = self
            .view
            .leases
            .iter()
            .filter(|(node, seen)| {
                **node != self.identity.node
                    && seen.record.state == LeaseState::Live
                    && self.is_watched(node)
                    && self.now >= self.observer.expires_at(node, seen)
            })
            .map(|(node, seen)| (node.clone(), seen.revision, seen.record.clone()))
            .collect();
        for (node, expected, lease) in silent {
            let id = NodeId { node: node.clone(), incarnation: lease.incarnation };
            if self.coordination.evictions.values().any(|(known, _)| *known == id) {
                continue;
            }
            let op = self.op();
            let silent = self.observer.silent_for(&node, self.now);
            self.coordination.evictions.insert(op, (id, silent));
            self.out.push(Action::Cas {
                op,
                key: Key::Lease(node),
                expected,
                record: Record::Lease(Lease { state: LeaseState::Evicted, ..lease }),
                heartbeat: true,
                subscribe: None,
                timeout: self.timing.beat(),
            });
        }
    }

    pub(super) fn coordination_cas_done(&mut self, op: OpId, result: &Result<Revision, CasError>) -> bool {
        if let Some((id, silent)) = self.coordination.evictions.remove(&op) {
            self.eviction_done(&id, silent, result);
            return true;
        }
        let Some(written) = self.coordination.plan_op.take_if(|written| written.op == op) else { return false };
        match result {
            Ok(revision) => {
                if written.sound {
                    self.coordination.sound_at = Some(*revision);
                }
                // The acknowledgement may arrive before the watch update. Without this, the same plan would be written
                // again.
                self.view.apply(Key::Plan, *revision, Record::Plan(written.plan));
            }
            Err(_) => self.coordination.plan_retry_at = self.now + self.timing.beat(),
        }
        true
    }

    fn eviction_done(&mut self, id: &NodeId, silent: Duration, result: &Result<Revision, CasError>) {
        match result {
            Ok(revision) => {
                if let Some(seen) = self.view.leases.get(&id.node) {
                    let lease = Lease { state: LeaseState::Evicted, ..seen.record.clone() };
                    self.view.apply(Key::Lease(id.node.clone()), *revision, Record::Lease(lease));
                }
                self.emit(Event::Evicted { node: id.node.clone(), silent });
            }
            // The lease was renewed, another node evicted it, or the outcome is unknown. Restart the timers.
            Err(_) if guard::holds(Guard::ObserverConflict) => self.observer.restart(self.now),
            Err(_) => {}
        }
    }

    fn plan_if_needed(&mut self) {
        self.await_members();
        if !self.have_former_sets_ended() {
            return;
        }
        let live = self.live_members();
        if live.is_empty() || self.coordination.plan_op.is_some() || self.now < self.coordination.plan_retry_at {
            return;
        }
        let places = self.next_reservations(&live);
        if self
            .coordination
            .verified_inputs
            .as_ref()
            .is_some_and(|known| self.plan_inputs_unchanged(known, (&live, &places)))
        {
            return;
        }
        let members: Vec<PlanMember> = live.iter().map(|(node, member)| PlanMember::announced(node, member)).collect();
        let circumstances = self.plan_inputs(&members, &places);
        let frozen = circumstances.frozen.contains(&true);
        let current = self.view.plan.as_ref().filter(|plan| plan.record.generation == self.identity.generation);
        let was_sound = current.is_some_and(|plan| self.coordination.sound_at == Some(plan.revision));
        let config = self.view.config_in_force();
        let kept = current.filter(|plan| {
            let same = plan.record.members == members && plan.record.config == config;
            same && plan.record.kept == places
                && (frozen || was_sound)
                && !self.outdated_by_a_claim(&plan.record, plan.revision)
        });
        let sound = if kept.is_some() { was_sound } else { !frozen };
        // `None` means that the rows are unchanged. This runs on every claim change, so avoid cloning or comparing
        // them.
        let planned = match kept.is_some() {
            true => Ok(None),
            false => self.plan_rows(&members, Wishes { config: &config, kept: &places }).map(Some),
        };
        let planned = match planned {
            Ok(planned) => planned,
            Err(reason) => return self.plan_failed(reason),
        };
        self.coordination.plan_failed = false;
        let gone = self.gone_but_named();
        let unchanged = self.view.plan.as_ref().filter(|plan| {
            let plan = &plan.record;
            let same_input =
                plan.generation == self.identity.generation && plan.members == members && plan.config == config;
            let as_it_is = |planned: &Planned| plan.rows == planned.rows && plan.kept == planned.kept;
            same_input && plan.gone == gone && planned.as_ref().is_none_or(as_it_is)
        });
        match unchanged.map(|plan| plan.revision) {
            Some(revision) => {
                if sound {
                    self.coordination.sound_at = Some(revision);
                }
                self.coordination.verified_inputs = Some(circumstances);
            }
            None => {
                let Some(author) = self.id() else { return };
                let as_they_are = |plan: &PlanRecord| Planned { rows: plan.rows.clone(), kept: plan.kept.clone() };
                let planned = planned.or_else(|| self.view.plan.as_ref().map(|plan| as_they_are(&plan.record)));
                let Some(Planned { rows, kept }) = planned else { return };
                let version = self.view.plan.as_ref().map_or(0, |plan| plan.record.version) + 1;
                let generation = self.identity.generation;
                self.write_plan(PlanRecord { version, author, generation, members, gone, rows, config, kept }, sound);
            }
        }
    }

    /// Whether [`Machine::plan_inputs`] would still equal `then`. Called on every step, so it does not allocate.
    fn plan_inputs_unchanged(&self, then: &PlanInputs, (live, kept): (&[LiveMember<'_>], &[KeptPlaces])) -> bool {
        let PlanInputs { members: known, frozen, leases, claims_version, plan, config, kept: known_kept } = then;
        let now = self.view.leases.iter().map(|(name, seen)| (name, seen.record.incarnation, seen.record.state));
        *claims_version == self.view.claims_version
            && *plan == self.view.plan.as_ref().map(|plan| plan.revision)
            && *config == self.view.config.as_ref().map(|config| config.revision)
            && live.len() == known.len()
            && known.iter().zip(live).all(|(known, live)| matches_plan_member(known, *live))
            && kept == known_kept
            && known.iter().map(|member| self.is_frozen(member)).eq(frozen.iter().copied())
            && now.eq(leases.iter().map(|(name, incarnation, state)| (name, *incarnation, *state)))
    }

    fn plan_inputs(&self, members: &[PlanMember], kept: &[KeptPlaces]) -> PlanInputs {
        let leases = self.view.leases.iter();
        PlanInputs {
            members: members.to_vec(),
            frozen: members.iter().map(|member| self.is_frozen(member)).collect(),
            leases: leases.map(|(name, seen)| (name.clone(), seen.record.incarnation, seen.record.state)).collect(),
            claims_version: self.view.claims_version,
            plan: self.view.plan.as_ref().map(|plan| plan.revision),
            config: self.view.config.as_ref().map(|config| config.revision),
            kept: kept.to_vec(),
        }
    }

    fn plan_failed(&mut self, reason: String) {
        self.coordination.plan_retry_at = self.now + self.timing.lease;
        if !std::mem::replace(&mut self.coordination.plan_failed, true) {
            self.emit(Event::PlanFailed { reason });
        }
    }

    /// Whether a claim written after the plan contradicts the plan's intent to leave partitions in place. This happens
    /// when a handoff was in flight as an operator paused the ring or cordoned its target.
    fn outdated_by_a_claim(&self, plan: &PlanRecord, made: Revision) -> bool {
        // Fast path: this is the usual case, and it runs on every claim change.
        if !plan.config.paused && plan.config.cordoned.is_empty() {
            return false;
        }
        let keeps = |node: &NodeName| plan.config.paused || plan.config.cordoned.contains(node);
        let stays = |id: &NodeId| plan.members.iter().any(|member| member.id == *id && !member.draining);
        self.view.claims.iter().filter(|(_, seen)| seen.revision > made).any(|(partition, seen)| {
            let planned = plan.rows.get(partition.index()).and_then(|row| row.first());
            let pinned = planned.is_some() && plan.config.pins.get(partition) == planned;
            let elsewhere = |id: &&NodeId| planned != Some(&id.node) && keeps(&id.node) && stays(id);
            !pinned && seen.record.holder().filter(elsewhere).is_some()
        })
    }

    fn write_plan(&mut self, plan: PlanRecord, sound: bool) {
        let expected = self.view.plan.as_ref().map_or(Revision::NONE, |plan| plan.revision);
        let moves = plan
            .rows
            .iter()
            .zip(self.identity.partitions.ids())
            .filter(|(row, partition)| {
                let holder = self.view.holder(*partition).filter(|id| !plan.gone.contains(id));
                holder.is_some_and(|id| row.first().is_some_and(|name| *name != id.node))
            })
            .count();
        self.emit(Event::Planned { version: plan.version, members: plan.members.len(), moves });
        let op = self.op();
        self.coordination.plan_op = Some(PlanWrite { op, plan: plan.clone(), sound });
        self.out.push(Action::Cas {
            op,
            key: Key::Plan,
            expected,
            record: Record::Plan(plan),
            heartbeat: false,
            subscribe: None,
            timeout: self.timing.lease / 2,
        });
    }

    /// Incarnations that are proven gone but that claims still name. Rebuilt from leases and claims each time, so that
    /// every coordinator gets the same result.
    fn gone_but_named(&self) -> Vec<NodeId> {
        self.view.named().filter(|id| self.view.is_gone(id) || self.is_from_earlier_generation(id)).cloned().collect()
    }

    /// Emits events for members that joined, began to drain or left, according to the plan.
    fn note_member_changes(&mut self) {
        let Some(plan) = &self.view.plan else { return };
        let (members, known) = (&plan.record.members, &self.coordination.known_members);
        if members.len() == known.len() && members.iter().all(|m| known.get(&m.id.node) == Some(&m.draining)) {
            return;
        }
        let now: BTreeMap<NodeName, bool> =
            plan.record.members.iter().map(|member| (member.id.node.clone(), member.draining)).collect();
        if now == self.coordination.known_members {
            return;
        }
        let before = std::mem::replace(&mut self.coordination.known_members, now.clone());
        for (node, draining) in &now {
            match before.get(node) {
                None => self.emit(Event::Member { node: node.clone(), change: MemberChange::Joined }),
                Some(false) if *draining => {
                    self.emit(Event::Member { node: node.clone(), change: MemberChange::Draining });
                }
                Some(_) => {}
            }
        }
        for node in before.keys().filter(|node| !now.contains_key(*node)) {
            self.emit(Event::Member { node: node.clone(), change: MemberChange::Gone });
        }
    }

    pub(super) fn coordination_wakes(&self, wakes: &mut Wakes) {
        let others = self.view.leases.iter();
        let others =
            others.filter(|(node, seen)| **node != self.identity.node && seen.record.state == LeaseState::Live);
        wakes.extend(others.map(|(node, seen)| self.observer.expires_at(node, seen)));
        wakes.extend(self.observer.missing().map(|since| since + self.timing.lease));
        wakes.extend(self.member_wakes());
        wakes.extend(self.former_wake());
        wakes.extend(self.reservation_wakes());
        if self.coordination.plan_op.is_none() {
            wakes.extend([self.coordination.plan_retry_at]);
        }
    }
}
