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
    last_log_epoch: Epoch,
    /// Number of logs received from owners.
    pub(super) logs_received: u64,
    pub(super) unwanted: Option<Epoch>,
    pub(super) drop_requested: bool,
    pub(super) leader: Option<SimLeader>,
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
    SendLog { context: StepContext, to: NodeId, term: u64, log: Vec<SimVersion> },
    /// A follower's acknowledgement reaches the owner.
    Ack { context: StepContext, from: NodeId, term: u64, length: usize },
    /// A client write. Repeats until the partition's mode changes.
    Write { context: StepContext, mode_version: u64 },
    /// A node with an unwanted replica asks the owner for permission to drop it.
    RequestDrop { context: StepContext },
    /// Permission to drop arrives. It is void if the replica has received a log since.
    MayDrop { context: StepContext, logs_received: u64 },
    /// A recovering owner requests a survivor's log.
    Promise { context: StepContext, to: NodeId },
    /// The survivor's response.
    Promised { context: StepContext, from: NodeId, log: Option<Vec<SimVersion>> },
    /// A recovery phase times out; survivors that have not responded are left out.
    MergeLogs { context: StepContext, last: bool },
}

impl SimLeader {
    pub(super) fn new(epoch: Epoch, set: CopySet) -> Self {
        let followers = BTreeMap::new();
        let ticking = false;
        let transfer = false;
        let recovery = None;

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
        both.map(|id| self.followers.get(id).and_then(|follower| follower.acked).unwrap_or(0)).min().unwrap_or(length)
    }
}

impl World {
    pub(super) fn replica(&mut self, process: usize, partition: PartitionId) -> &mut SimReplica {
        &mut self.processes[process].replicas[partition.index()]
    }

    pub(super) fn context(&self, process: usize, partition: PartitionId, epoch: Epoch) -> StepContext {
        StepContext { process, session: self.processes[process].session, partition, epoch }
    }

    pub(super) fn schedule_step(&mut self, min_delay: u64, max_delay: u64, step: SimReplicationStep) {
        let delay = self.rng.random_range(min_delay..=max_delay);
        self.schedule_in(delay, WorldEvent::Replication(step));
    }

    pub(super) fn process_of(&self, id: &NodeId) -> Option<usize> {
        self.processes
            .iter()
            .position(|process| process.machine.as_ref().and_then(|machine| machine.id()).as_ref() == Some(id))
    }

    pub(super) fn own_id(&self, process: usize) -> Option<NodeId> {
        self.processes[process].machine.as_ref()?.id()
    }

    /// Executes a step, or postpones it while its process is paused.
    pub(super) fn replication_step(&mut self, step: SimReplicationStep) -> Checked {
        let target = match &step {
            SimReplicationStep::SendLog { to, .. } | SimReplicationStep::Promise { to, .. } => self.process_of(to),
            SimReplicationStep::Tick(context)
            | SimReplicationStep::Ack { context, .. }
            | SimReplicationStep::Write { context, .. }
            | SimReplicationStep::RequestDrop { context }
            | SimReplicationStep::MayDrop { context, .. }
            | SimReplicationStep::Promised { context, .. }
            | SimReplicationStep::MergeLogs { context, .. } => {
                Some(context.process).filter(|process| self.processes[*process].session == context.session)
            }
        };

        let Some(process) = target else { return Ok(()) };

        if self.processes[process].paused {
            self.schedule_step(40 * MS, 60 * MS, step);
            return Ok(());
        }

        match step {
            SimReplicationStep::Tick(context) => self.tick(context),
            SimReplicationStep::SendLog { context, to, term, log } => self.receive_log(process, context, to, term, log),
            SimReplicationStep::Ack { context, from, term, length } => self.acked(context, &from, term, length),
            SimReplicationStep::Write { context, mode_version } => self.client_write(context, mode_version),
            SimReplicationStep::RequestDrop { context } => self.request_drop(context),
            SimReplicationStep::MayDrop { context, logs_received } => self.may_drop(context, logs_received),
            SimReplicationStep::Promise { context, to } => self.promise(process, context, to),
            SimReplicationStep::Promised { context, from, log } => self.promised(context, from, log),
            SimReplicationStep::MergeLogs { context, last } => self.merge_logs(context, last),
        }
    }

    /// Handles `Action::Replicate`.
    pub(super) fn replicate(&mut self, process: usize, op: OpId, partition: PartitionId, epoch: Epoch, set: CopySet) {
        let Some(me) = self.own_id(process) else { return };

        let replica = self.replica(process, partition);
        if replica.promised > epoch {
            replica.leader = None;
            return;
        }

        replica.promised = epoch;
        replica.log.get_or_insert_default();

        let all = set.in_sync.iter().chain(set.pending.iter().flatten()).chain(&set.learners);
        let all: BTreeSet<NodeId> = all.filter(|id| **id != me).cloned().collect();
        let before = replica.leader.take().filter(|leader| leader.epoch == epoch);
        let mut leader = before.unwrap_or_else(|| SimLeader::new(epoch, set.clone()));

        leader.follow(all, op.0);
        let length = replica.log.as_ref().map_or(0, Vec::len);
        let added = |id: &NodeId, set: &CopySet| {
            set.pending.as_ref().is_some_and(|pending| pending.contains(id)) && !set.in_sync.contains(id)
        };

        for (id, follower) in &mut leader.followers {
            follower.goal = added(id, &set).then_some(length);
        }

        let ids: Vec<NodeId> = leader.followers.keys().cloned().collect();
        leader.op = op;
        leader.set = set;
        leader.recovery = None;
        replica.leader = Some(leader);

        let context = self.context(process, partition, epoch);
        ids.iter().for_each(|id| self.report_progress(context, id));
        self.start_ticking(process, partition);
    }

    pub(super) fn start_ticking(&mut self, process: usize, partition: PartitionId) {
        let Some(leader) = &mut self.replica(process, partition).leader else { return };
        if !std::mem::replace(&mut leader.ticking, true) {
            let context = StepContext { epoch: leader.epoch, ..self.context(process, partition, Epoch::ZERO) };
            self.schedule_step(MS, 5 * MS, SimReplicationStep::Tick(context));
        }
    }

    /// Starts client writes to a partition that is now served.
    pub(super) fn begin_writes(&mut self, process: usize, partition: PartitionId, epoch: Epoch) {
        if self.replicates {
            let mode_version = self.processes[process].partitions[partition.index()].mode_version;
            let context = self.context(process, partition, epoch);
            self.schedule_step(MS, 50 * MS, SimReplicationStep::Write { context, mode_version });
        }
    }

    fn client_write(&mut self, context: StepContext, mode_version: u64) -> Checked {
        let part = &self.processes[context.process].partitions[context.partition.index()];
        if part.mode_version != mode_version || part.mode != WorldSlotMode::Serve {
            return Ok(());
        }

        let executes = self.processes[context.process].executes(context.partition, self.now).is_some();
        let replica = self.replica(context.process, context.partition);
        if let (Some(log), Some(leader), true) = (&mut replica.log, &mut replica.leader, executes)
            && leader.epoch == context.epoch
        {
            leader.written += 1;
            log.push((context.epoch.get(), leader.written));
            self.start_ticking(context.process, context.partition);
            self.commit(context.process, context.partition)?;
        }

        let max_delay = if self.faulty { 250 * MS } else { 900 * MS };
        self.schedule_step(20 * MS, max_delay, SimReplicationStep::Write { context, mode_version });
        Ok(())
    }

    fn tick(&mut self, context: StepContext) -> Checked {
        let now = self.now;
        let replica = self.replica(context.process, context.partition);
        let Some(log) = replica.log.clone() else { return Ok(()) };
        let Some(leader) = replica.leader.as_mut().filter(|leader| leader.epoch == context.epoch) else {
            return Ok(());
        };

        let mut sends = Vec::new();
        let mut silent = Vec::new();
        let mut behind = false;
        let set = leader.set.clone();

        for (id, follower) in &mut leader.followers {
            if follower.acked == Some(log.len()) {
                follower.behind_since = None;
                continue;
            }

            behind = true;
            let since = *follower.behind_since.get_or_insert(now);
            let member = set.in_sync.contains(id) || set.pending.iter().flatten().any(|other| other == id);
            let silence_limit = if member { SILENT_AFTER } else { LEARNER_SILENT_AFTER };

            if now - since > silence_limit
                && leader.recovery.is_none()
                && !std::mem::replace(&mut follower.reported_silent, true)
            {
                silent.push(id.clone());
            }

            sends.push((id.clone(), follower.term, follower.acked.is_none() && !member));
        }

        leader.ticking = behind || leader.transfer;
        let again = leader.ticking;

        for (to, term, is_full_sync) in sends {
            let lost = self.faulty && self.roll_percent(self.fault_rates.lost);
            if !lost {
                let max_delay = if is_full_sync { 400 * MS } else { 15 * MS };
                self.schedule_step(
                    MS / 10,
                    max_delay,
                    SimReplicationStep::SendLog { context, to, term, log: log.clone() },
                );
            }
        }

        for node in silent {
            let partition = context.partition;
            let epoch = context.epoch;
            self.schedule_in(
                MS,
                WorldEvent::Deliver {
                    process: context.process,
                    session: context.session,
                    input: Input::Silent { partition, epoch, node, needs_full_sync: false },
                },
            );
        }

        if again {
            self.schedule_step(40 * MS, 70 * MS, SimReplicationStep::Tick(context));
        }

        self.transfer_done(context);
        Ok(())
    }

    /// Handles the arrival of the owner's log at a follower.
    fn receive_log(
        &mut self,
        process: usize,
        context: StepContext,
        to: NodeId,
        term: u64,
        log: Vec<SimVersion>,
    ) -> Checked {
        if process == context.process {
            return Ok(());
        }

        let replica = self.replica(process, context.partition);
        if replica.promised > context.epoch {
            return Ok(());
        }

        replica.leader = replica.leader.take().filter(|leader| leader.epoch >= context.epoch);
        replica.logs_received += 1;

        let known = if replica.last_log_epoch == context.epoch { replica.log.as_ref().map(Vec::len) } else { None };
        if known.is_none_or(|known| known < log.len()) {
            replica.log = Some(log);
        }

        replica.promised = context.epoch;
        replica.last_log_epoch = context.epoch;
        let length = replica.log.as_ref().map_or(0, Vec::len);
        let unwanted = replica.unwanted == Some(context.epoch);

        self.check_replicas(context.partition)?;

        if unwanted {
            self.start_drop_requests(process, context.partition, context.epoch);
        }

        let lost = self.faulty && self.roll_percent(self.fault_rates.lost);
        if !lost {
            let max_delay = if self.faulty && self.roll_percent(5) { LEASE } else { 15 * MS };
            self.schedule_step(MS / 10, max_delay, SimReplicationStep::Ack { context, from: to, term, length });
        }

        Ok(())
    }

    fn acked(&mut self, context: StepContext, from: &NodeId, term: u64, length: usize) -> Checked {
        let replica = self.replica(context.process, context.partition);
        let Some(leader) = replica.leader.as_mut().filter(|leader| leader.epoch == context.epoch) else {
            return Ok(());
        };

        let Some(follower) = leader.followers.get_mut(from).filter(|follower| follower.term == term) else {
            return Ok(());
        };

        if follower.acked.is_none_or(|acked| acked < length) {
            follower.acked = Some(length);
            follower.behind_since = None;
            follower.reported_silent = false;
        }

        self.report_progress(context, from);
        self.transfer_done(context);
        self.commit(context.process, context.partition)
    }

    /// Reports `CaughtUp` for a learner that is nearly up to date, or for a new member that has every write from before
    /// it was added.
    fn report_progress(&mut self, context: StepContext, from: &NodeId) {
        let replica = self.replica(context.process, context.partition);
        let Some(log) = replica.log.as_ref().map(Vec::len) else { return };
        let Some(leader) = replica.leader.as_mut().filter(|leader| leader.recovery.is_none()) else { return };

        let op = leader.op;
        let learns = leader.set.learners.contains(from);
        let Some(follower) = leader.followers.get_mut(from) else { return };
        let Some(length) = follower.acked else { return };

        let joined = follower.goal.take_if(|goal| *goal <= length).is_some();
        let learned = learns && length + BATCH >= log && !std::mem::replace(&mut follower.reported_caught_up, true);
        if !joined && !learned {
            return;
        }

        let partition = context.partition;
        let epoch = context.epoch;
        let node = from.clone();
        let max_delay = if self.faulty && self.roll_percent(20) { LEASE } else { 10 * MS };
        let delay = self.rng.random_range(MS / 10..=max_delay);
        let input = Input::CaughtUp { partition, epoch, node, op };

        self.schedule_in(delay, WorldEvent::Deliver { process: context.process, session: context.session, input });
    }

    /// Commits the writes that both sets have, provided that the owner's gate is open and it is not forwarding.
    pub(super) fn commit(&mut self, process: usize, partition: PartitionId) -> Checked {
        let node = &self.processes[process];
        if node.local(self.now) >= node.gate || node.partitions[partition.index()].mode == WorldSlotMode::Forward {
            return Ok(());
        }

        let Some(me) = self.own_id(process) else { return Ok(()) };

        let replica = &self.processes[process].replicas[partition.index()];
        let (Some(leader), Some(log)) = (&replica.leader, &replica.log) else { return Ok(()) };

        let committed = leader.committed(&me, log.len());
        let before = &self.committed[partition.index()];
        if leader.recovery.is_some() || committed <= before.len() {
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
        if let Some(leader) = &mut self.replica(process, partition).leader {
            leader.transfer = true;
        }

        self.start_ticking(process, partition);
    }

    fn transfer_done(&mut self, context: StepContext) {
        let replica = self.replica(context.process, context.partition);
        let Some(log) = replica.log.as_ref().map(Vec::len) else { return };
        let Some(leader) = replica.leader.as_mut().filter(|leader| leader.transfer) else { return };

        let done = |id: &NodeId| leader.followers.get(id).is_none_or(|follower| follower.acked == Some(log));
        if leader.set.in_sync.iter().all(done) {
            leader.transfer = false;
            let partition = context.partition;
            let epoch = context.epoch;
            let result = Ok(0);
            let input = Input::Transferred { partition, epoch, result };

            self.schedule_in(
                MS / 10,
                WorldEvent::Deliver { process: context.process, session: context.session, input },
            );
        }
    }
}
