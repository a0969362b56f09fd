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
    feeding: bool,
}

impl World {
    pub(super) fn recover(&mut self, process: usize, partition: PartitionId, epoch: Epoch, survivors: &[NodeId]) {
        let held = self.held(process, partition);
        if held.promised >= epoch {
            return;
        }
        held.promised = epoch;
        let set = CopySet {
            in_sync: survivors.to_vec(),
            pending: None,
            learners: Vec::new(),
            factor: 1,
            consistency: Consistency::Eventual,
        };
        let mut lead = SimLeader::new(epoch, set);
        lead.recovery = Some(SimRecovery::default());
        held.lead = Some(lead);
        let at = self.at(process, partition, epoch);
        for to in survivors.iter().skip(1) {
            let lost = self.faulty && self.roll_percent(self.fault_rates.lost);
            if !lost {
                self.later(MS / 10, 20 * MS, SimReplicationStep::Promise { at, to: to.clone() });
            }
        }
        let wait = if survivors.len() > 1 { 100 * MS } else { MS };
        self.later(wait, wait, SimReplicationStep::MergeLogs { at, last: false });
    }

    pub(super) fn promise(&mut self, process: usize, at: StepContext, to: NodeId) -> Checked {
        let held = self.held(process, at.partition);
        if held.promised > at.epoch || process == at.process {
            return Ok(());
        }
        held.promised = at.epoch;
        held.lead = None;
        let log = held.log.clone();
        self.later(MS / 10, 20 * MS, SimReplicationStep::Promised { at, from: to, log });
        Ok(())
    }

    fn recovery(&mut self, at: StepContext) -> Option<&mut SimLeader> {
        let lead = self.held(at.process, at.partition).lead.as_mut()?;
        (lead.epoch == at.epoch && lead.recovery.is_some()).then_some(lead)
    }

    pub(super) fn promised(&mut self, at: StepContext, from: NodeId, log: Option<Vec<SimVersion>>) -> Checked {
        if let Some(recovery) = self.recovery(at).and_then(|lead| lead.recovery.as_mut())
            && !recovery.feeding
        {
            recovery.responses.insert(from, log);
        }
        Ok(())
    }

    pub(super) fn merge_logs(&mut self, at: StepContext, last: bool) -> Checked {
        let Some(lead) = self.recovery(at) else { return Ok(()) };
        if last {
            let everything = lead.followers.clone();
            let length = self.held(at.process, at.partition).log.as_ref().map_or(0, Vec::len);
            let in_sync = everything.into_iter().filter(|(_, follower)| follower.acked == Some(length));
            let in_sync = in_sync.map(|(id, _)| id).collect();
            let input = Input::Recovered { partition: at.partition, epoch: at.epoch, result: Ok(in_sync) };
            return self.deliver(at.process, at.session, input);
        }
        let Some(recovery) = &mut lead.recovery else { return Ok(()) };
        recovery.feeding = true;
        let responses = recovery.responses.clone();
        let held = self.held(at.process, at.partition);
        let own = held.log.take().unwrap_or_default();
        let all = responses.values().flatten().cloned().chain([own]);
        let longest = all.max_by_key(|log| (log.last().copied(), log.len())).unwrap_or_default();
        let begins = |log: &Option<Vec<SimVersion>>| log.as_ref().is_some_and(|log| longest.starts_with(log));
        let fed: BTreeSet<NodeId> = responses.iter().filter(|(_, log)| begins(log)).map(|(id, _)| id.clone()).collect();
        held.log = Some(longest);
        let wait = if fed.is_empty() { MS } else { 150 * MS };
        if let Some(lead) = &mut held.lead {
            lead.follow(fed, 0);
        }
        self.start_ticking(at.process, at.partition);
        self.schedule_in(wait, WorldEvent::Copying(SimReplicationStep::MergeLogs { at, last: true }));
        self.check_replicas(at.partition)
    }
}
