//! Judging others and planning.
//!
//! Members are ordered by age, the creation of their incarnation's lease. Whoever finds everybody older gone or silent
//! evicts the silent ones and writes the plan: no election. Two nodes that both think so do no harm: an eviction is a
//! compare-and-set at the revision last seen, and so is a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::away::Absence;
use super::members::{Live, is_known_as};
use super::{Action, Event, Machine, OpId, Wakes};
use crate::coord::{
    CasError, KeptPlaces, Key, Lease, LeaseState, MemberState, PlanMember, PlanRecord, Record, Revision, Update,
    WatchScope,
};
use crate::ring::event::MemberChange;
use crate::ring::plan::{Planned, Wishes};
use crate::types::guard::{self, Guard};
use crate::types::{Incarnation, NodeId, NodeName, Time};

/// What the judging and planning side remembers.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Coordination {
    scope: Option<WatchScope>,
    /// Where all leases are to be watched: which ones were before.
    scope_before: Option<WatchScope>,
    pub(super) all_leases_seen: bool,
    coordinating: bool,
    /// Until then nothing but partitions changes for who does not plan, unless something else is heard.
    settled_until: Time,
    /// Whom, and how long it had been silent.
    evictions: BTreeMap<OpId, (NodeId, Duration)>,
    plan_op: Option<PlanWrite>,
    plan_retry_at: Time,
    pub(super) newcomers: BTreeMap<NodeId, Time>,
    /// Members of the plan whose leases were not seen yet, and since when that is so.
    pub(super) awaited: BTreeMap<NodeId, Time>,
    known_members: BTreeMap<NodeName, bool>,
    plan_failed: bool,
    pub(super) absences: BTreeMap<NodeId, Absence>,
    /// The plan at this revision is known to be what this node would plan with nobody frozen. Any other is computed
    /// again once nobody is.
    pub(super) sound_at: Option<Revision>,
    /// What the plan was found to be right for, last time.
    pub(super) right_for: Option<Circumstances>,
    /// Degraded members, who get nothing new.
    pub(super) spared: BTreeSet<NodeName>,
}

impl Coordination {
    /// The plan is computed again, also one that is on its way to the store.
    pub(super) fn doubt_plan(&mut self) {
        (self.sound_at, self.right_for) = (None, None);
        self.plan_op.iter_mut().for_each(|written| written.sound = false);
    }
}

/// All that a plan depends on.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(super) struct Circumstances {
    members: Vec<PlanMember>,
    frozen: Vec<bool>,
    leases: Vec<(NodeName, Incarnation, LeaseState)>,
    pub(super) claims_version: u64,
    pub(super) plan: Option<Revision>,
    config: Option<Revision>,
    kept: Vec<KeptPlaces>,
}

/// A plan on its way to the store.
#[derive(Debug, Clone, Hash)]
struct PlanWrite {
    op: OpId,
    plan: PlanRecord,
    /// Whether nobody was frozen when its rows were computed.
    sound: bool,
}

/// A member by age.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Elder<'a> {
    since: Revision,
    node: &'a NodeName,
    incarnation: Incarnation,
}

impl Machine {
    /// Something that is not about partitions alone was heard: members are looked at again.
    pub(super) fn unsettle(&mut self) {
        self.coordination.settled_until = Time::ZERO;
    }

    pub(super) fn coordinate(&mut self) {
        if self.now < self.coordination.settled_until {
            return;
        }
        self.look_at_members();
        if !self.coordination.coordinating {
            let mut wakes = Wakes { now: self.now, next: None };
            self.coordination_wakes(&mut wakes);
            self.coordination.settled_until = wakes.next.unwrap_or(self.now + self.timing.lease);
        }
    }

    fn look_at_members(&mut self) {
        self.note_member_changes();
        self.note_absences();
        let elders = self.elders_to_watch();
        let coordinating = elders.is_none();
        let scope = elders.map_or(WatchScope::AllLeases, |elders| self.scope_with(elders));
        self.follow(scope);
        if std::mem::replace(&mut self.coordination.coordinating, coordinating) != coordinating {
            self.emit(Event::Coordinating(coordinating));
        }
        if !coordinating || !self.may_judge() {
            return;
        }
        self.evict_silent();
        if self.coordination.all_leases_seen || !guard::holds(Guard::AllLeasesSeen) {
            self.plan_if_needed();
        }
    }

    /// Whether this node writes the plan, as it believes itself.
    pub(super) fn is_coordinating(&self) -> bool {
        self.coordination.coordinating
    }

    /// The oldest member that is not known to be gone: who writes the plan, as far as is known here.
    pub(super) fn coordinator(&self) -> Option<NodeId> {
        let elders = self.elders();
        let elder = elders.iter().find(|elder| !self.has_ended(elder) && !self.is_missing(elder));
        elder.map(|elder| NodeId { node: elder.node.clone(), incarnation: elder.incarnation }).or_else(|| self.id())
    }

    /// Members older than this node, oldest first: those of the plan, and those that only announced themselves.
    fn elders(&self) -> Vec<Elder<'_>> {
        let Some(own) = &self.lease else { return Vec::new() };
        let planned = self.view.plan.iter().flat_map(|plan| &plan.record.members);
        let planned = planned.map(|member| (member.since, &member.id.node, member.id.incarnation));
        let announced = self.view.members.iter().filter(|(_, seen)| seen.record.state != MemberState::Left);
        let announced = announced.map(|(node, seen)| (seen.record.since, node, seen.record.incarnation));
        let older = planned.chain(announced).filter(|(since, node, _)| *since < own.since && **node != self.who.node);
        let mut elders = Vec::with_capacity(2 * self.view.members.len());
        elders.extend(older.map(|(since, node, incarnation)| Elder { since, node, incarnation }));
        elders.sort_unstable();
        // Who is both is of the same age in both.
        elders.dedup();
        elders
    }

    /// The elders up to the first that seems to live; and as many more as do not. So of many that died at once the last is known
    /// after a few leases, and not each a lease after the one before it. `None` where none seems to live: this node plans.
    fn elders_to_watch(&self) -> Option<Vec<NodeName>> {
        let mut left = self.elders();
        left.retain(|elder| !self.has_ended(elder));
        let silent = left.iter().take_while(|elder| !self.may_plan(elder)).count();
        (silent < left.len()).then(|| {
            // With room for one more name: this node's own.
            let mut names = Vec::with_capacity(2 * silent + 2);
            names.extend(left.iter().take(2 * silent + 1).map(|elder| elder.node.clone()));
            names
        })
    }

    /// Their leases, and this node's own.
    fn scope_with(&mut self, mut names: Vec<NodeName>) -> WatchScope {
        names.iter().for_each(|elder| self.observer.looks_for(elder, self.now));
        names.push(self.who.node.clone());
        names.sort_unstable();
        names.dedup();
        WatchScope::Leases(names)
    }

    fn follow(&mut self, scope: WatchScope) {
        if self.coordination.scope.as_ref() == Some(&scope) {
            return;
        }
        self.coordination.all_leases_seen = false;
        let before = self.coordination.scope.replace(scope.clone());
        self.coordination.scope_before = before.filter(|_| scope == WatchScope::AllLeases);
        self.out.push(Action::WatchLeases(scope));
    }

    /// A live lease that a watch of it does not tell is not there any more. (A watch that is about to be replaced may tell
    /// its own once more: what is forgotten by that, the next one tells.)
    pub(super) fn forget_removed_leases(&mut self, all: bool, told: &[Update]) {
        let (own, scope) = (&self.who.node, &self.coordination.scope);
        let in_scope = |node: &NodeName| matches!(scope, Some(WatchScope::Leases(names)) if names.contains(node));
        self.view.forget_leases_beyond(told, |node| node != own && (all || in_scope(node)));
        self.observer.looks_beyond(&self.view.leases);
    }

    fn has_ended(&self, elder: &Elder<'_>) -> bool {
        self.view.has_ended(elder.node, elder.incarnation)
    }

    /// Whether this elder, who is not over, is waited for to plan.
    fn may_plan(&self, elder: &Elder<'_>) -> bool {
        !self.is_silent(elder.node, elder.incarnation) && !self.is_missing(elder)
    }

    /// Whether the lease of this elder, who is not over, was looked for and not seen for a whole lease. That proves nothing
    /// about it: nobody is evicted or replaced for it. But a lease that somebody removed is never seen, and two that plan do
    /// no harm. Where the store went back, that of an earlier start may be there instead, and the elder be known by what it
    /// said of itself, which landed after that.
    fn is_missing(&self, elder: &Elder<'_>) -> bool {
        match self.view.leases.get(elder.node) {
            Some(seen) if seen.record.incarnation != elder.incarnation => {
                self.now >= self.observer.expires_at(elder.node, seen)
            }
            _ => self.observer.missing_since(elder.node).is_some_and(|since| self.now >= since + self.timing.lease),
        }
    }

    /// Whether this incarnation holds a live lease that was not seen renewed for the whole of it.
    pub(super) fn is_silent(&self, node: &NodeName, incarnation: Incarnation) -> bool {
        self.view.leases.get(node).is_some_and(|seen| {
            let lease = &seen.record;
            lease.state == LeaseState::Live
                && lease.incarnation == incarnation
                && self.now >= self.observer.expires_at(node, seen)
        })
    }

    /// An observer judges only while its own heartbeats get through: shortly after one was acknowledged.
    fn may_judge(&self) -> bool {
        self.may_act()
            && (!guard::holds(Guard::JudgeWhileHeard)
                || self.lease.as_ref().is_some_and(|lease| self.now.since(lease.acked_at()) <= self.timing.beat()))
    }

    /// Whether this node plans, hears of all leases, and may judge them now.
    pub(super) fn judges_all(&self) -> bool {
        self.coordination.coordinating && self.coordination.all_leases_seen && self.may_judge()
    }

    /// Whether this lease is heard of: until all are told, only those watched before are. Of any other an old state may be
    /// known. Its eviction would be refused, and elders without a lease be waited for anew: this node might never plan.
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
                **node != self.who.node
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
                // The acknowledgement may be ahead of the watch: without this the same plan would be written again.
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
            // It was renewed meanwhile, or somebody else evicted it, or nobody knows: judge anew.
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
        let places = self.places_to_keep(&live);
        if self.coordination.right_for.as_ref().is_some_and(|known| self.is_as_then(known, (&live, &places))) {
            return;
        }
        let members: Vec<PlanMember> = live.iter().map(|(node, member)| PlanMember::announced(node, member)).collect();
        let circumstances = self.circumstances(&members, &places);
        let frozen = circumstances.frozen.contains(&true);
        let current = self.view.plan.as_ref().filter(|plan| plan.record.generation == self.who.generation);
        let was_sound = current.is_some_and(|plan| self.coordination.sound_at == Some(plan.revision));
        let config = self.view.config_in_force();
        let kept = current.filter(|plan| {
            let same = plan.record.members == members && plan.record.config == config;
            same && plan.record.kept == places
                && (frozen || was_sound)
                && !self.outdated_by_a_claim(&plan.record, plan.revision)
        });
        let sound = if kept.is_some() { was_sound } else { !frozen };
        // `None`: as they are, neither copied nor compared, for this is asked whenever a claim changes.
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
            let same_input = plan.generation == self.who.generation && plan.members == members && plan.config == config;
            let as_it_is = |planned: &Planned| plan.rows == planned.rows && plan.kept == planned.kept;
            same_input && plan.gone == gone && planned.as_ref().is_none_or(as_it_is)
        });
        match unchanged.map(|plan| plan.revision) {
            Some(revision) => {
                if sound {
                    self.coordination.sound_at = Some(revision);
                }
                self.coordination.right_for = Some(circumstances);
            }
            None => {
                let Some(author) = self.id() else { return };
                let as_they_are = |plan: &PlanRecord| Planned { rows: plan.rows.clone(), kept: plan.kept.clone() };
                let planned = planned.or_else(|| self.view.plan.as_ref().map(|plan| as_they_are(&plan.record)));
                let Some(Planned { rows, kept }) = planned else { return };
                let version = self.view.plan.as_ref().map_or(0, |plan| plan.record.version) + 1;
                let generation = self.who.generation;
                self.write_plan(PlanRecord { version, author, generation, members, gone, rows, config, kept }, sound);
            }
        }
    }

    /// Whether [`Machine::circumstances`] are still these: asked at each step.
    fn is_as_then(&self, then: &Circumstances, (live, kept): (&[Live<'_>], &[KeptPlaces])) -> bool {
        let Circumstances { members: known, frozen, leases, claims_version, plan, config, kept: known_kept } = then;
        let now = self.view.leases.iter().map(|(name, seen)| (name, seen.record.incarnation, seen.record.state));
        *claims_version == self.view.claims_version
            && *plan == self.view.plan.as_ref().map(|plan| plan.revision)
            && *config == self.view.config.as_ref().map(|config| config.revision)
            && live.len() == known.len()
            && known.iter().zip(live).all(|(known, live)| is_known_as(known, *live))
            && kept == known_kept
            && known.iter().map(|member| self.is_frozen(member)).eq(frozen.iter().copied())
            && now.eq(leases.iter().map(|(name, incarnation, state)| (name, *incarnation, *state)))
    }

    fn circumstances(&self, members: &[PlanMember], kept: &[KeptPlaces]) -> Circumstances {
        let leases = self.view.leases.iter();
        Circumstances {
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

    /// A plan that leaves things where they are is wrong about what landed after it was made: a move that was under way
    /// as operators paused the ring or cordoned its target.
    fn outdated_by_a_claim(&self, plan: &PlanRecord, made: Revision) -> bool {
        // Most of the time; and this is asked whenever a claim changes.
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
            .zip(self.who.partitions.ids())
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

    /// Incarnations that claims still name and that are proven gone. Rebuilt from leases and claims each time, so
    /// that it is the same whoever coordinates.
    fn gone_but_named(&self) -> Vec<NodeId> {
        self.view.named().filter(|id| self.view.is_gone(id) || self.is_of_former(id)).cloned().collect()
    }

    /// Tells of members that came, drain or went, by the plan.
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
        let others = others.filter(|(node, seen)| **node != self.who.node && seen.record.state == LeaseState::Live);
        wakes.extend(others.map(|(node, seen)| self.observer.expires_at(node, seen)));
        wakes.extend(self.observer.missing().map(|since| since + self.timing.lease));
        wakes.extend(self.member_wakes());
        wakes.extend(self.former_wake());
        wakes.extend(self.places_wakes());
        if self.coordination.plan_op.is_none() {
            wakes.extend([self.coordination.plan_retry_at]);
        }
    }
}
