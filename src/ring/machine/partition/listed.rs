//! Decides whether enough of a vacant partition's *listed* nodes are back for a takeover. Those are the members of its
//! in-sync set and its eligible nodes. Start at [`Listed::of`].
//!
//! Every listed node had every acknowledged write, but one of them may have a bad disk. A node is *confirmed* if its
//! process has kept running since the claim first named it, because its replica then owes nothing to its disk. A
//! takeover needs a confirmed node, or two *answers*, of which one is from a good disk. A node that has returned without
//! data, that an operator has forgotten, or that alone cannot write to its disk, is the bad one, and so counts as an
//! answer. That shortcut is taken only if it lets the partition serve sooner.
//!
//! The claim shows who is confirmed, because only a held claim names a node's current incarnation. A node that claims
//! without being confirmed must appear in the set, so it also lists its earlier incarnation as eligible.

use std::time::Duration;

use super::eligibility;
use crate::coord::{Claim, OnLoss, Revision};
use crate::ring::io::RecoveryTerms;
use crate::ring::machine::generation::fencing;
use crate::ring::machine::state::MachineState;
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName, PartitionId, Time};

const ANSWERS_NEEDED: usize = 2;

/// A listed node that is in the plan, with the replicas of the incarnation that the claim names.
#[derive(Debug)]
struct Survivor {
    /// Its current incarnation.
    id: NodeId,
    is_member: bool,
    is_confirmed: bool,
}

/// The state of a partition's listed nodes.
#[derive(Debug)]
pub(super) struct Listed<'a> {
    state: &'a MachineState,
    partition: PartitionId,
    claim: &'a Claim,
    revision: Revision,
    survivors: Vec<Survivor>,
    /// The nodes that may yet return with a replica.
    absent: Vec<&'a NodeName>,
    /// How many are known to have no replica.
    without_data: usize,
}

/// A recovering claim, and the terms of the takeover that follows it.
#[derive(Debug, Default)]
pub(super) struct RecoveringClaim {
    pub(super) replicas: Vec<NodeId>,
    pub(super) eligible: Vec<NodeId>,
    pub(super) terms: Option<RecoveryTerms>,
}

impl<'a> Listed<'a> {
    /// `None` if there is no claim, or the ring is not stateful.
    pub(super) fn of(state: &'a MachineState, partition: PartitionId) -> Option<Self> {
        if !is_supported(state) {
            return None;
        }

        let seen = state.view.claims.get(&partition)?;
        let mut listed = Self {
            state,
            partition,
            claim: &seen.record,
            revision: seen.revision,
            survivors: Vec::new(),
            absent: Vec::new(),
            without_data: 0,
        };

        for (index, id) in state.view.listed(partition).enumerate() {
            let is_repeated = state.view.listed(partition).take(index).any(|earlier| earlier.node == id.node);

            if !is_repeated {
                listed.add(id);
            }
        }

        Some(listed)
    }

    /// Like `of`, but also `None` if the partition follows the rules for caches: in a ring where one replica suffices,
    /// if its only member is the only listed node, or after metadata loss until its members are forgotten.
    pub(super) fn if_protected(state: &'a MachineState, partition: PartitionId) -> Option<Self> {
        let listed = Self::of(state, partition)?;
        let is_current = listed.claim.generation == state.identity.generation;
        let has_eligible_nodes = !state.view.eligible(partition).is_empty();
        let has_choice = has_eligible_nodes || (is_current && listed.claim.replicas.len() > 1);

        (has_choice && eligibility::replicas_needed(state) > 1).then_some(listed)
    }

    fn add(&mut self, id: &'a NodeId) {
        let Self { state, partition, .. } = *self;
        let in_plan = state.view.successor(id).filter(|current| !state.view.plan_says_gone(current));

        match in_plan.or(state.is_me(id).then_some(id)) {
            Some(current) => {
                let mut entries = state.view.listed(partition).filter(|entry| entry.node == id.node);
                let has_kept_running = entries.all(|entry| is_same_process(&state.view, entry, current));

                let is_final =
                    state.is_me(current) && has_last_write(state, partition) && !awaits_better_clock(state, partition);

                self.survivors.push(Survivor {
                    id: current.clone(),
                    is_member: self.claim.replicas.contains(id),
                    is_confirmed: has_kept_running || is_final,
                });
            }
            None if has_lost_data(&state.view, id) => self.without_data += 1,
            None => self.absent.push(&id.node),
        }
    }

    pub(super) fn survivors(&self) -> impl Iterator<Item = &NodeId> {
        self.survivors.iter().map(|survivor| &survivor.id)
    }

    pub(super) fn has_survivor(&self) -> bool {
        !self.survivors.is_empty()
    }

    pub(super) fn absent(&self) -> Vec<NodeName> {
        self.absent.iter().copied().cloned().collect()
    }

    /// The survivors among which the successor is chosen. Members come first, so a node that has given way to another
    /// by becoming eligible does not claim again.
    pub(super) fn candidates(&self) -> Vec<NodeId> {
        let has_member = self.survivors.iter().any(|survivor| survivor.is_member);
        let candidates = self.survivors.iter().filter(|survivor| survivor.is_member || !has_member);

        candidates.map(|survivor| survivor.id.clone()).collect()
    }

    /// Whether the partition must wait for an absent node.
    pub(super) fn is_waiting(&self) -> bool {
        self.lacks_answer() && self.remaining_wait().is_none_or(|remaining| !remaining.is_zero())
    }

    fn lacks_answer(&self) -> bool {
        if self.has_survivor() {
            let has_confirmed = self.survivors.iter().any(|survivor| survivor.is_confirmed);
            return !has_confirmed && self.survivors.len() < self.answers_needed();
        }

        // The rules for a lost set wait for its members, but know nothing of eligible nodes.
        let is_absent = |id: &NodeId| self.absent.contains(&&id.node);
        accepts_loss(self.state) && self.state.view.eligible(self.partition).iter().any(is_absent)
    }

    /// How many survivors must answer if none is confirmed.
    fn answers_needed(&self) -> usize {
        if !guard::holds(Guard::SecondAnswer) {
            return 1;
        }

        let possible = self.survivors.len() + self.absent.len();
        let excused = if self.is_second_answer_free() { 0 } else { self.bad_disks() };

        ANSWERS_NEEDED.saturating_sub(excused).min(possible).max(1)
    }

    /// Whether a second survivor is there anyway, or too few nodes run to serve anything.
    fn is_second_answer_free(&self) -> bool {
        let running = self.state.current_plan().map_or(0, |plan| plan.members.len());

        self.survivors.len() >= ANSWERS_NEEDED || running < eligibility::replicas_needed(self.state)
    }

    fn bad_disks(&self) -> usize {
        let facts = self.absent.iter().filter_map(|node| self.state.view.facts_of(node));
        let failed = facts.filter(|facts| facts.has_failed_disk).count();

        // Several disks that fail together are probably full, and their files are intact.
        self.without_data + usize::from(failed == 1)
    }

    /// The time until `on-loss accept` ends the wait. `None` if the wait has no end, or has not been timed yet.
    pub(super) fn remaining_wait(&self) -> Option<Duration> {
        if !accepts_loss(self.state) {
            return None;
        }

        let deadline = self.deadline()?;
        Some(deadline.since(self.state.now))
    }

    fn deadline(&self) -> Option<Time> {
        let (revision, deadline) = self.state.slot(self.partition).replication.listed_deadline?;
        (revision == self.revision).then_some(deadline)
    }

    /// This node's claim to a protected partition. It drops no name, so that a takeover can fail at any point.
    pub(super) fn protected_recovery(&self, me: &NodeId) -> RecoveringClaim {
        let mut eligible = self.state.view.eligible(self.partition).to_vec();
        let (own_entries, replicas): (Vec<NodeId>, _) =
            self.claim.replicas.iter().cloned().partition(|id| id.node == me.node);

        let is_confirmed = self.survivors.iter().any(|survivor| survivor.id == *me && survivor.is_confirmed);
        let is_eligible = eligible.iter().any(|id| id.node == me.node);

        if !is_confirmed && !is_eligible {
            eligible.extend(own_entries);
        }

        // After an ordinary failover, every survivor is a member, and so has been on disk since it joined.
        let awaits_disks = !eligible.is_empty() || self.survivors.iter().any(|survivor| !survivor.is_confirmed);
        let is_wait_over = self.remaining_wait().is_some_and(|remaining| remaining.is_zero());
        let answers_needed = if is_wait_over { 1 } else { self.answers_needed() };
        let terms = RecoveryTerms { answers_needed, awaits_disks, ..self.unprotected_terms() };

        RecoveringClaim { replicas, eligible, terms: Some(terms) }
    }

    /// The terms under the rules for caches, which still let a confirmed replica decide the deadlines.
    pub(super) fn unprotected_terms(&self) -> RecoveryTerms {
        let confirmed = self.survivors.iter().filter(|survivor| survivor.is_confirmed);
        let confirmed = confirmed.map(|survivor| survivor.id.clone()).collect();

        RecoveryTerms { confirmed, answers_needed: 1, awaits_disks: false }
    }
}

/// Starts timing the wait for listed nodes, once per revision of the claim. The timer also runs under `on-loss wait`,
/// so that a change to `accept` does not restart it.
pub(super) fn time_wait(state: &mut MachineState, partition: PartitionId) {
    let Some(listed) = Listed::if_protected(state, partition) else { return };
    if !listed.lacks_answer() || listed.deadline().is_some() {
        return;
    }

    let deadline = (listed.revision, fencing::set_ends_at(state, listed.claim));
    state.slots[partition.index()].replication.listed_deadline = Some(deadline);
}

fn is_supported(state: &MachineState) -> bool {
    state.view.has_disk_recovery(&state.identity.node) && state.is_replicating()
}

fn accepts_loss(state: &MachineState) -> bool {
    state.current_plan().is_some_and(|plan| plan.config.on_loss == OnLoss::Accept)
}

/// Whether two incarnations of a node belong to one process, as after an eviction.
fn is_same_process(view: &View, earlier: &NodeId, current: &NodeId) -> bool {
    let is_announced =
        view.members.get(&current.node).is_some_and(|seen| seen.record.incarnation == current.incarnation);
    let first_start = view.facts_of(&current.node).and_then(|facts| facts.first_start);

    earlier == current || (is_announced && first_start.is_some_and(|start| start <= earlier.incarnation.start))
}

/// Whether this node's replica ends with the write that the last owner recorded as its last.
fn has_last_write(state: &MachineState, partition: PartitionId) -> bool {
    let last_write = state.view.last_write(partition);
    last_write.is_some() && last_write.as_ref() == state.restoring.versions.get(&partition)
}

/// Whether this node has rebooted and is alone. It can serve nothing yet, so waiting costs nothing. The next node then
/// takes part in the takeover, in which the better deadlines win and neither node needs a full sync for its reboot.
fn awaits_better_clock(state: &MachineState, partition: PartitionId) -> bool {
    let is_alone = state.current_plan().is_none_or(|plan| plan.members.len() < 2);
    is_alone && state.restoring.rebooted.contains(&partition)
}

/// Whether the node has been forgotten, or has since run without the replicas of this incarnation.
fn has_lost_data(view: &View, id: &NodeId) -> bool {
    let Some(seen) = view.members.get(&id.node) else { return false };
    let member = &seen.record;

    let is_recent = member.incarnation.start >= id.incarnation.start;
    is_recent && (member.is_forgotten() || !member.incarnation.continues(&id.incarnation))
}
