//! Simulated replicas on non-owners, and the invariants for all replicas.
//!
//! An unwanted replica is dropped as `Action::Copy` specifies: if the current owner replicates to it, the node first
//! asks the owner for permission.

use std::collections::BTreeSet;

use super::checker::Checked;
use super::replication::{SimReplicationStep, StepContext};
use super::{MS, World};
use crate::coord::{Claim, ClaimState, Key, LeaseState, Record};
use crate::types::{Epoch, PartitionId};

impl World {
    /// Checks that every live member recorded in the claim has all committed writes.
    pub(super) fn check_replicas(&self, partition: PartitionId) -> Checked {
        let Some(claim) = self.kv.claim(partition).filter(|_| self.replicates) else { return Ok(()) };
        let committed = &self.committed[partition.index()];
        for id in &claim.replicas {
            let Some(process) = self.process_of(id) else { continue };
            let log = self.processes[process].held[partition.index()].log.as_ref();
            let last = committed.len().checked_sub(1);
            let has = last.is_none_or(|last| log.is_some_and(|log| log.get(last) == committed.last()));
            if !has {
                let length = log.map(Vec::len);
                let of = committed.len();
                return Err(format!(
                    "partition {partition}: {id} is recorded in {claim:?} and has {length:?} of {of} writes"
                ));
            }
        }
        Ok(())
    }

    /// Checks a claim before it is written: committed writes must survive unless no live node has them.
    pub(super) fn record_claim(&mut self, partition: PartitionId, after: &Claim) -> Checked {
        let Some(before) = self.kv.claim(partition).filter(|_| self.replicates).cloned() else { return Ok(()) };
        let retains_member = after.replicas.iter().any(|id| before.replicas.contains(id));
        if retains_member || (before.replicas.is_empty() && self.committed[partition.index()].is_empty()) {
            return Ok(());
        }
        let live_member = before.replicas.iter().find(|id| {
            self.kv
                .lease(&id.node)
                .is_some_and(|lease| lease.state == LeaseState::Live && lease.incarnation == id.incarnation)
        });
        let given_up = after.state == ClaimState::Released && after.replicas.is_empty();
        if let Some(id) = live_member.filter(|_| !given_up) {
            return Err(format!(
                "partition {partition}: {after:?} records nobody of {:?}, and {id} lives",
                before.replicas
            ));
        }
        self.note(|| format!("partition {partition}: all copies are gone"));
        self.committed[partition.index()].clear();
        Ok(())
    }

    /// Handles `Action::Copy`: keeps or drops the replica on a non-owner.
    pub(super) fn copy(&mut self, process: usize, partition: PartitionId, epoch: Epoch, wanted: bool) -> Checked {
        let node = &mut self.processes[process];
        node.parts[partition.index()].grant = None;
        let held = &mut node.held[partition.index()];
        held.lead = None;
        held.unwanted = (!wanted).then_some(epoch);
        if wanted || held.promised > epoch || held.log.is_none() {
            return Ok(());
        }
        if held.promised < epoch {
            held.log = None;
            return self.check_replicas(partition);
        }
        self.start_drop_requests(process, partition, epoch);
        Ok(())
    }

    pub(super) fn start_drop_requests(&mut self, process: usize, partition: PartitionId, epoch: Epoch) {
        if !std::mem::replace(&mut self.held(process, partition).drop_requested, true) {
            let at = self.at(process, partition, epoch);
            self.later(MS, 200 * MS, SimReplicationStep::AskDrop { at });
        }
    }

    pub(super) fn request_drop(&mut self, at: StepContext) -> Checked {
        let held = self.held(at.process, at.partition);
        let (fed, must_ask) = (held.fed, held.unwanted == Some(at.epoch) && held.log.is_some());
        if !must_ask {
            held.drop_requested = false;
            return Ok(());
        }
        let Some(me) = self.own_id(at.process) else { return Ok(()) };
        let owner = self.kv.claim(at.partition).filter(|claim| claim.epoch == at.epoch);
        let owner =
            owner.and_then(|claim| self.process_of(&claim.owner)).filter(|owner| !self.processes[*owner].paused);
        let lead = owner.and_then(|owner| self.processes[owner].held[at.partition.index()].lead.as_ref());
        if lead.is_some_and(|lead| lead.epoch == at.epoch && !lead.followers.contains_key(&me)) {
            self.later(MS / 10, 100 * MS, SimReplicationStep::MayDrop { at, fed });
        }
        self.later(200 * MS, 400 * MS, SimReplicationStep::AskDrop { at });
        Ok(())
    }

    pub(super) fn may_drop(&mut self, at: StepContext, fed: u64) -> Checked {
        let held = self.held(at.process, at.partition);
        if held.unwanted == Some(at.epoch) && held.fed == fed && held.promised == at.epoch {
            held.log = None;
        }
        self.check_replicas(at.partition)
    }

    /// Describes a partition whose replicas differ from the plan or are fewer than possible.
    pub(super) fn misplaced_replica(&self) -> Option<String> {
        let Some((_, Record::Plan(plan))) = self.kv.records.get(&Key::Plan) else {
            return None;
        };
        self.partitions.ids().filter(|_| self.replicates).find_map(|partition| {
            let claim = self.kv.claim(partition)?;
            let have: BTreeSet<_> = claim.replicas.iter().map(|id| &id.node).collect();
            let want: BTreeSet<_> = plan.rows[partition.index()].iter().collect();
            let possible = plan.config.factor().get().min(plan.members.len());
            let few = plan.config.cordoned.is_empty() && have.len() != possible;
            (have != want || few).then(|| format!("partition {partition} has copies at {have:?}, planned are {want:?}"))
        })
    }
}
