//! Simulated replication. A partition's content is modelled as the list of its writes.
//!
//! A serving owner writes and replicates to its followers, which accept only the latest epoch they know. A write is
//! committed once every member of the in-sync set and of the pending set has it. From then on, every live member
//! recorded in the claim must have it. `recovery` models recovery after a takeover.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;

use super::checker::Checked;
use super::process::WorldSlotMode;
use super::recovery::SimRecovery;
use super::{LEASE, MS, World, WorldEvent};
use crate::ring::io::{CopySet, Input, OpId};
use crate::types::{Epoch, NodeId, PartitionId};

/// A write's epoch and its sequence number within the epoch.
pub(super) type SimVersion = (u64, u64);
/// An in-sync replica that lags for this long is reported as silent.
const SILENT_AFTER: u64 = LEASE / 4;
/// A learner that makes no progress for this long is reported as silent.
const LEARNER_SILENT_AFTER: u64 = 3 * LEASE / 2;
/// A learner at most this many writes behind counts as caught up.
const BATCH: usize = 2;

/// A process's replica of one partition, with its replication state.
#[derive(Debug, Clone, Default)]
pub(super) struct SimReplica {
    /// All writes, in order. `None` if there is no complete replica.
    pub(super) log: Option<Vec<SimVersion>>,
    pub(super) promised: Epoch,
    /// The epoch of the last log received. Shorter logs from that epoch are stale.
    fed_at: Epoch,
    /// Number of logs received from owners.
    pub(super) fed: u64,
    pub(super) unwanted: Option<Epoch>,
    pub(super) drop_requested: bool,
    pub(super) lead: Option<SimLeader>,
}

/// An owner's replication state.
#[derive(Debug, Clone)]
pub(super) struct SimLeader {
    pub(super) epoch: Epoch,
    op: OpId,
    pub(super) set: CopySet,
    pub(super) followers: BTreeMap<NodeId, SimFollower>,
    written: u64,
    ticking: bool,
    transfer: bool,
    pub(super) recovery: Option<SimRecovery>,
}

/// The owner's view of one follower since it was last added.
#[derive(Debug, Clone)]
pub(super) struct SimFollower {
    /// Distinguishes acknowledgements from those sent before the follower was last added.
    term: u64,
    pub(super) acked: Option<usize>,
    behind_since: Option<u64>,
    reported_silent: bool,
    reported_caught_up: bool,
    /// For a node being added to the set: the log length it must reach before it is recorded.
    goal: Option<usize>,
}

/// The process, session, partition and epoch that a step belongs to.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepContext {
    pub(super) process: usize,
    pub(super) session: u32,
    pub(super) partition: PartitionId,
    pub(super) epoch: Epoch,
}

/// A scheduled replication step.
#[derive(Debug, Clone)]
pub(super) enum SimReplicationStep {
    /// An owner checks its followers' progress.
    Tick(StepContext),
    /// The owner's log reaches a follower.
    Feed { at: StepContext, to: NodeId, term: u64, log: Vec<SimVersion> },
    /// A follower's acknowledgement reaches the owner.
    Ack { at: StepContext, from: NodeId, term: u64, length: usize },
    /// A client write. Repeats until the partition's mode changes.
    Write { at: StepContext, parking: u64 },
    /// A node with an unwanted replica asks the owner for permission to drop it.
    AskDrop { at: StepContext },
    /// Permission to drop arrives. It is void if the replica has received a log since.
    MayDrop { at: StepContext, fed: u64 },
    /// A recovering owner requests a survivor's log.
    Promise { at: StepContext, to: NodeId },
    /// The survivor's response.
    Promised { at: StepContext, from: NodeId, log: Option<Vec<SimVersion>> },
    /// A recovery phase times out; survivors that have not responded are left out.
    MergeLogs { at: StepContext, last: bool },
}

impl SimLeader {
    pub(super) fn new(epoch: Epoch, set: CopySet) -> Self {
        let followers = BTreeMap::new();
        let (ticking, transfer, recovery) = (false, false, None);
        Self { epoch, op: OpId(0), set, followers, written: 0, ticking, transfer, recovery }
    }

    /// Sets the followers, keeping the progress of existing ones.
    pub(super) fn follow(&mut self, ids: BTreeSet<NodeId>, term: u64) {
        self.followers.retain(|id, _| ids.contains(id));
        let fresh = SimFollower {
            term,
            acked: None,
            behind_since: None,
            reported_silent: false,
            reported_caught_up: false,
            goal: None,
        };
        for id in ids {
            self.followers.entry(id).or_insert_with(|| fresh.clone());
        }
    }

    /// Length of the prefix that all members of the in-sync and pending sets have.
    fn committed(&self, me: &NodeId, length: usize) -> usize {
        let both = self.set.in_sync.iter().chain(self.set.pending.iter().flatten()).filter(|id| *id != me);
        both.map(|id| self.followers.get(id).and_then(|f| f.acked).unwrap_or(0)).min().unwrap_or(length)
    }
}

impl World {
    pub(super) fn held(&mut self, process: usize, partition: PartitionId) -> &mut SimReplica {
        &mut self.processes[process].held[partition.index()]
    }

    pub(super) fn at(&self, process: usize, partition: PartitionId, epoch: Epoch) -> StepContext {
        StepContext { process, session: self.processes[process].session, partition, epoch }
    }

    pub(super) fn later(&mut self, from: u64, to: u64, step: SimReplicationStep) {
        let delay = self.rng.random_range(from..=to);
        self.schedule_in(delay, WorldEvent::Copying(step));
    }

    pub(super) fn process_of(&self, id: &NodeId) -> Option<usize> {
        self.processes.iter().position(|p| p.machine.as_ref().and_then(|m| m.id()).as_ref() == Some(id))
    }

    pub(super) fn own_id(&self, process: usize) -> Option<NodeId> {
        self.processes[process].machine.as_ref()?.id()
    }

    /// Executes a step, or postpones it while its process is paused.
    pub(super) fn copying(&mut self, step: SimReplicationStep) -> Checked {
        let here = match &step {
            SimReplicationStep::Feed { to, .. } | SimReplicationStep::Promise { to, .. } => self.process_of(to),
            SimReplicationStep::Tick(at)
            | SimReplicationStep::Ack { at, .. }
            | SimReplicationStep::Write { at, .. }
            | SimReplicationStep::AskDrop { at }
            | SimReplicationStep::MayDrop { at, .. }
            | SimReplicationStep::Promised { at, .. }
            | SimReplicationStep::MergeLogs { at, .. } => {
                Some(at.process).filter(|process| self.processes[*process].session == at.session)
            }
        };
        let Some(process) = here else { return Ok(()) };
        if self.processes[process].paused {
            self.later(40 * MS, 60 * MS, step);
            return Ok(());
        }
        match step {
            SimReplicationStep::Tick(at) => self.tick(at),
            SimReplicationStep::Feed { at, to, term, log } => self.receive_log(process, at, to, term, log),
            SimReplicationStep::Ack { at, from, term, length } => self.acked(at, &from, term, length),
            SimReplicationStep::Write { at, parking } => self.written(at, parking),
            SimReplicationStep::AskDrop { at } => self.request_drop(at),
            SimReplicationStep::MayDrop { at, fed } => self.may_drop(at, fed),
            SimReplicationStep::Promise { at, to } => self.promise(process, at, to),
            SimReplicationStep::Promised { at, from, log } => self.promised(at, from, log),
            SimReplicationStep::MergeLogs { at, last } => self.merge_logs(at, last),
        }
    }

    /// Handles `Action::Replicate`.
    pub(super) fn replicate(&mut self, process: usize, op: OpId, partition: PartitionId, epoch: Epoch, set: CopySet) {
        let Some(me) = self.own_id(process) else { return };
        let held = self.held(process, partition);
        if held.promised > epoch {
            held.lead = None;
            return;
        }
        held.promised = epoch;
        held.log.get_or_insert_default();
        let all = set.in_sync.iter().chain(set.pending.iter().flatten()).chain(&set.learners);
        let all: BTreeSet<NodeId> = all.filter(|id| **id != me).cloned().collect();
        let before = held.lead.take().filter(|lead| lead.epoch == epoch);
        let mut lead = before.unwrap_or_else(|| SimLeader::new(epoch, set.clone()));
        lead.follow(all, op.0);
        let length = held.log.as_ref().map_or(0, Vec::len);
        let added = |id: &NodeId, set: &CopySet| {
            set.pending.as_ref().is_some_and(|pending| pending.contains(id)) && !set.in_sync.contains(id)
        };
        for (id, follower) in &mut lead.followers {
            follower.goal = added(id, &set).then_some(length);
        }
        let ids: Vec<NodeId> = lead.followers.keys().cloned().collect();
        (lead.op, lead.set, lead.recovery) = (op, set, None);
        held.lead = Some(lead);
        let at = self.at(process, partition, epoch);
        ids.iter().for_each(|id| self.report_progress(at, id));
        self.start_ticking(process, partition);
    }

    pub(super) fn start_ticking(&mut self, process: usize, partition: PartitionId) {
        let Some(lead) = &mut self.held(process, partition).lead else { return };
        if !std::mem::replace(&mut lead.ticking, true) {
            let at = StepContext { epoch: lead.epoch, ..self.at(process, partition, Epoch::ZERO) };
            self.later(MS, 5 * MS, SimReplicationStep::Tick(at));
        }
    }

    /// Starts client writes to a partition that is now served.
    pub(super) fn begin_writes(&mut self, process: usize, partition: PartitionId, epoch: Epoch) {
        if self.replicates {
            let parking = self.processes[process].parts[partition.index()].parking;
            let at = self.at(process, partition, epoch);
            self.later(MS, 50 * MS, SimReplicationStep::Write { at, parking });
        }
    }

    fn written(&mut self, at: StepContext, parking: u64) -> Checked {
        let part = &self.processes[at.process].parts[at.partition.index()];
        if part.parking != parking || part.mode != WorldSlotMode::Serve {
            return Ok(());
        }
        let executes = self.processes[at.process].executes(at.partition, self.now).is_some();
        let held = self.held(at.process, at.partition);
        if let (Some(log), Some(lead), true) = (&mut held.log, &mut held.lead, executes)
            && lead.epoch == at.epoch
        {
            lead.written += 1;
            log.push((at.epoch.get(), lead.written));
            self.start_ticking(at.process, at.partition);
            self.commit(at.process, at.partition)?;
        }
        let longest = if self.faulty { 250 * MS } else { 900 * MS };
        self.later(20 * MS, longest, SimReplicationStep::Write { at, parking });
        Ok(())
    }

    fn tick(&mut self, at: StepContext) -> Checked {
        let now = self.now;
        let held = self.held(at.process, at.partition);
        let Some(log) = held.log.clone() else { return Ok(()) };
        let Some(lead) = held.lead.as_mut().filter(|lead| lead.epoch == at.epoch) else { return Ok(()) };
        let (mut sends, mut silent, mut behind) = (Vec::new(), Vec::new(), false);
        let set = lead.set.clone();
        for (id, follower) in &mut lead.followers {
            if follower.acked == Some(log.len()) {
                follower.behind_since = None;
                continue;
            }
            behind = true;
            let since = *follower.behind_since.get_or_insert(now);
            let member = set.in_sync.contains(id) || set.pending.iter().flatten().any(|other| other == id);
            let silence_limit = if member { SILENT_AFTER } else { LEARNER_SILENT_AFTER };
            if now - since > silence_limit
                && lead.recovery.is_none()
                && !std::mem::replace(&mut follower.reported_silent, true)
            {
                silent.push(id.clone());
            }
            sends.push((id.clone(), follower.term, follower.acked.is_none() && !member));
        }
        lead.ticking = behind || lead.transfer;
        let again = lead.ticking;
        for (to, term, copy) in sends {
            let lost = self.faulty && self.roll_percent(self.fault_rates.lost);
            if !lost {
                let longest = if copy { 400 * MS } else { 15 * MS };
                self.later(MS / 10, longest, SimReplicationStep::Feed { at, to, term, log: log.clone() });
            }
        }
        for node in silent {
            let (partition, epoch) = (at.partition, at.epoch);
            self.schedule_in(
                MS,
                WorldEvent::Deliver {
                    process: at.process,
                    session: at.session,
                    input: Input::Silent { partition, epoch, node },
                },
            );
        }
        if again {
            self.later(40 * MS, 70 * MS, SimReplicationStep::Tick(at));
        }
        self.transfer_done(at);
        Ok(())
    }

    /// Handles the arrival of the owner's log at a follower.
    fn receive_log(&mut self, process: usize, at: StepContext, to: NodeId, term: u64, log: Vec<SimVersion>) -> Checked {
        if process == at.process {
            return Ok(());
        }
        let held = self.held(process, at.partition);
        if held.promised > at.epoch {
            return Ok(());
        }
        held.lead = held.lead.take().filter(|lead| lead.epoch >= at.epoch);
        held.fed += 1;
        let known = held.log.as_ref().filter(|_| held.fed_at == at.epoch).map(Vec::len);
        if known.is_none_or(|known| known < log.len()) {
            held.log = Some(log);
        }
        (held.promised, held.fed_at) = (at.epoch, at.epoch);
        let length = held.log.as_ref().map_or(0, Vec::len);
        let unwanted = held.unwanted == Some(at.epoch);
        self.check_replicas(at.partition)?;
        if unwanted {
            self.start_drop_requests(process, at.partition, at.epoch);
        }
        let lost = self.faulty && self.roll_percent(self.fault_rates.lost);
        if !lost {
            let longest = if self.faulty && self.roll_percent(5) { LEASE } else { 15 * MS };
            self.later(MS / 10, longest, SimReplicationStep::Ack { at, from: to, term, length });
        }
        Ok(())
    }

    fn acked(&mut self, at: StepContext, from: &NodeId, term: u64, length: usize) -> Checked {
        let held = self.held(at.process, at.partition);
        let Some(lead) = held.lead.as_mut().filter(|lead| lead.epoch == at.epoch) else { return Ok(()) };
        let Some(follower) = lead.followers.get_mut(from).filter(|follower| follower.term == term) else {
            return Ok(());
        };
        if follower.acked.is_none_or(|acked| acked < length) {
            (follower.acked, follower.behind_since, follower.reported_silent) = (Some(length), None, false);
        }
        self.report_progress(at, from);
        self.transfer_done(at);
        self.commit(at.process, at.partition)
    }

    /// Reports `CaughtUp` for a learner that is nearly up to date, or for a new member that has every write from before
    /// it was added.
    fn report_progress(&mut self, at: StepContext, from: &NodeId) {
        let held = self.held(at.process, at.partition);
        let Some(log) = held.log.as_ref().map(Vec::len) else { return };
        let Some(lead) = held.lead.as_mut().filter(|lead| lead.recovery.is_none()) else { return };
        let (op, learns) = (lead.op, lead.set.learners.contains(from));
        let Some(follower) = lead.followers.get_mut(from) else { return };
        let Some(length) = follower.acked else { return };
        let joined = follower.goal.take_if(|goal| *goal <= length).is_some();
        let learned = learns && length + BATCH >= log && !std::mem::replace(&mut follower.reported_caught_up, true);
        if !joined && !learned {
            return;
        }
        let (partition, epoch, node) = (at.partition, at.epoch, from.clone());
        let longest = if self.faulty && self.roll_percent(20) { LEASE } else { 10 * MS };
        let delay = self.rng.random_range(MS / 10..=longest);
        let input = Input::CaughtUp { partition, epoch, node, op };
        self.schedule_in(delay, WorldEvent::Deliver { process: at.process, session: at.session, input });
    }

    /// Commits the writes that both sets have, provided that the owner's gate is open and it is not forwarding.
    pub(super) fn commit(&mut self, process: usize, partition: PartitionId) -> Checked {
        let node = &self.processes[process];
        if node.local(self.now) >= node.gate || node.parts[partition.index()].mode == WorldSlotMode::Forward {
            return Ok(());
        }
        let Some(me) = self.own_id(process) else { return Ok(()) };
        let held = &self.processes[process].held[partition.index()];
        let (Some(lead), Some(log)) = (&held.lead, &held.log) else { return Ok(()) };
        let committed = lead.committed(&me, log.len());
        let before = &self.committed[partition.index()];
        if lead.recovery.is_some() || committed <= before.len() {
            return Ok(());
        }
        if !log.starts_with(before) {
            return Err(format!(
                "partition {partition}: {me} commits without {:?}, which was committed",
                before.last()
            ));
        }
        self.committed[partition.index()] = log[..committed].to_vec();
        self.check_replicas(partition)
    }

    /// Starts a handoff to an in-sync replica, which completes once every member has every write.
    pub(super) fn transfer_in_sync(&mut self, process: usize, partition: PartitionId) {
        if let Some(lead) = &mut self.held(process, partition).lead {
            lead.transfer = true;
        }
        self.start_ticking(process, partition);
    }

    fn transfer_done(&mut self, at: StepContext) {
        let held = self.held(at.process, at.partition);
        let Some(log) = held.log.as_ref().map(Vec::len) else { return };
        let Some(lead) = held.lead.as_mut().filter(|lead| lead.transfer) else { return };
        let done = |id: &NodeId| lead.followers.get(id).is_none_or(|follower| follower.acked == Some(log));
        if lead.set.in_sync.iter().all(done) {
            lead.transfer = false;
            let (partition, epoch, result) = (at.partition, at.epoch, Ok(0));
            let input = Input::Transferred { partition, epoch, result };
            self.schedule_in(MS / 10, WorldEvent::Deliver { process: at.process, session: at.session, input });
        }
    }
}
