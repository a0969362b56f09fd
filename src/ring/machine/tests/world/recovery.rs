//! Simulated recovery: a new owner collects a partition's content from the surviving replicas.
//!
//! First, each survivor that responds in time promises to reject earlier owners and sends its log; the owner adopts the
//! most advanced log. Then the owner sends the survivors what they lack, and those that catch up in time are in sync. A
//! survivor whose log is not a prefix of the adopted log is skipped, because it needs a full sync.

use std::collections::{BTreeMap, BTreeSet};

use super::checker::Checked;
use super::replication::{SimLeader, SimReplicationStep, SimVersion, StepContext};
use super::{MS, World, WorldEvent};
use crate::ring::io::{CopySet, Input};
use crate::types::{Consistency, Epoch, NodeId, PartitionId};

/// Progress of a recovery.
#[derive(Debug, Clone, Default)]
pub(super) struct SimRecovery {
    responses: BTreeMap<NodeId, Option<Vec<SimVersion>>>,
    is_catching_up: bool,
}

impl World {
    pub(super) fn recover(&mut self, process: usize, partition: PartitionId, epoch: Epoch, survivors: &[NodeId]) {
        let replica = self.replica(process, partition);
        if replica.promised >= epoch {
            return;
        }

        replica.promised = epoch;
        let set = CopySet {
            in_sync: survivors.to_vec(),
            pending: None,
            learners: Vec::new(),
            factor: 1,
            consistency: Consistency::Eventual,
        };

        let mut leader = SimLeader::new(epoch, set);
        leader.recovery = Some(SimRecovery::default());
        replica.leader = Some(leader);

        let context = self.context(process, partition, epoch);
        for to in survivors.iter().skip(1) {
            let lost = self.faulty && self.roll_percent(self.fault_rates.lost);
            if !lost {
                self.schedule_step(MS / 10, 20 * MS, SimReplicationStep::Promise { context, to: to.clone() });
            }
        }

        let wait = if survivors.len() > 1 { 100 * MS } else { MS };
        self.schedule_step(wait, wait, SimReplicationStep::MergeLogs { context, last: false });
    }

    pub(super) fn promise(&mut self, process: usize, context: StepContext, to: NodeId) -> Checked {
        let replica = self.replica(process, context.partition);
        if replica.promised > context.epoch || process == context.process {
            return Ok(());
        }

        replica.promised = context.epoch;
        replica.leader = None;

        let log = replica.log.clone();
        self.schedule_step(MS / 10, 20 * MS, SimReplicationStep::Promised { context, from: to, log });
        Ok(())
    }

    fn recovery(&mut self, context: StepContext) -> Option<&mut SimLeader> {
        let leader = self.replica(context.process, context.partition).leader.as_mut()?;
        (leader.epoch == context.epoch && leader.recovery.is_some()).then_some(leader)
    }

    pub(super) fn promised(&mut self, context: StepContext, from: NodeId, log: Option<Vec<SimVersion>>) -> Checked {
        if let Some(recovery) = self.recovery(context).and_then(|leader| leader.recovery.as_mut())
            && !recovery.is_catching_up
        {
            recovery.responses.insert(from, log);
        }

        Ok(())
    }

    pub(super) fn merge_logs(&mut self, context: StepContext, last: bool) -> Checked {
        let Some(leader) = self.recovery(context) else { return Ok(()) };

        if last {
            let followers = leader.followers.clone();
            let length = self.replica(context.process, context.partition).log.as_ref().map_or(0, Vec::len);
            let in_sync = followers.into_iter().filter(|(_, follower)| follower.acked == Some(length));
            let in_sync = in_sync.map(|(id, _)| id).collect();
            let input = Input::Recovered { partition: context.partition, epoch: context.epoch, result: Ok(in_sync) };

            return self.deliver(context.process, context.session, input);
        }

        let Some(recovery) = &mut leader.recovery else { return Ok(()) };

        recovery.is_catching_up = true;
        let responses = recovery.responses.clone();
        let replica = self.replica(context.process, context.partition);
        let own = replica.log.take().unwrap_or_default();
        let all = responses.values().flatten().cloned().chain([own]);
        let longest = all.max_by_key(|log| (log.last().copied(), log.len())).unwrap_or_default();
        let is_prefix = |log: &Option<Vec<SimVersion>>| log.as_ref().is_some_and(|log| longest.starts_with(log));
        let resumable: BTreeSet<NodeId> =
            responses.iter().filter(|(_, log)| is_prefix(log)).map(|(id, _)| id.clone()).collect();

        replica.log = Some(longest);
        let wait = if resumable.is_empty() { MS } else { 150 * MS };

        if let Some(leader) = &mut replica.leader {
            leader.follow(resumable, 0);
        }

        self.start_ticking(context.process, context.partition);
        self.schedule_in(wait, WorldEvent::Replication(SimReplicationStep::MergeLogs { context, last: true }));
        self.check_replicas(context.partition)
    }
}
