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
        if !self.replicates {
            return Ok(());
        }

        let Some(claim) = self.kv.claim(partition) else { return Ok(()) };

        let committed = &self.committed[partition.index()];
        for id in &claim.replicas {
            let Some(process) = self.process_of(id) else { continue };

            let log = self.processes[process].replicas[partition.index()].log.as_ref();
            let last = committed.len().checked_sub(1);
            let has_committed = last.is_none_or(|last| log.is_some_and(|log| log.get(last) == committed.last()));

            if !has_committed {
                let length = log.map(Vec::len);
                let total = committed.len();
                return Err(format!(
                    "partition {partition}: {id} is recorded in {claim:?} and has {length:?} of {total} writes"
                ));
            }
        }

        Ok(())
    }

    /// Checks a claim before it is written: committed writes must survive unless no live node has them.
    pub(super) fn record_claim(&mut self, partition: PartitionId, after: &Claim) -> Checked {
        if !self.replicates {
            return Ok(());
        }

        let Some(before) = self.kv.claim(partition).cloned() else { return Ok(()) };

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
        if let Some(id) = live_member
            && !given_up
        {
            return Err(format!(
                "partition {partition}: {after:?} records nobody of {:?}, and {id} lives",
                before.replicas
            ));
        }

        self.trace(|| format!("partition {partition}: all replicas are gone"));
        self.committed[partition.index()].clear();
        Ok(())
    }

    /// Handles `Action::Copy`: keeps or drops the replica on a non-owner.
    pub(super) fn set_replica_wanted(
        &mut self,
        process: usize,
        partition: PartitionId,
        epoch: Epoch,
        wanted: bool,
    ) -> Checked {
        let node = &mut self.processes[process];
        node.partitions[partition.index()].grant = None;

        let replica = &mut node.replicas[partition.index()];
        replica.leader = None;
        replica.unwanted = (!wanted).then_some(epoch);

        if wanted || replica.promised > epoch || replica.log.is_none() {
            return Ok(());
        }

        if replica.promised < epoch {
            replica.log = None;
            return self.check_replicas(partition);
        }

        self.start_drop_requests(process, partition, epoch);
        Ok(())
    }

    pub(super) fn start_drop_requests(&mut self, process: usize, partition: PartitionId, epoch: Epoch) {
        if !std::mem::replace(&mut self.replica(process, partition).drop_requested, true) {
            let context = self.context(process, partition, epoch);
            self.schedule_step(MS, 200 * MS, SimReplicationStep::RequestDrop { context });
        }
    }

    pub(super) fn request_drop(&mut self, context: StepContext) -> Checked {
        let replica = self.replica(context.process, context.partition);
        let logs_received = replica.logs_received;
        let must_request = replica.unwanted == Some(context.epoch) && replica.log.is_some();

        if !must_request {
            replica.drop_requested = false;
            return Ok(());
        }

        let Some(me) = self.own_id(context.process) else { return Ok(()) };

        let owner = self.kv.claim(context.partition).filter(|claim| claim.epoch == context.epoch);
        let owner =
            owner.and_then(|claim| self.process_of(&claim.owner)).filter(|owner| !self.processes[*owner].paused);
        let leader = owner.and_then(|owner| self.processes[owner].replicas[context.partition.index()].leader.as_ref());

        if leader.is_some_and(|leader| leader.epoch == context.epoch && !leader.followers.contains_key(&me)) {
            self.schedule_step(MS / 10, 100 * MS, SimReplicationStep::MayDrop { context, logs_received });
        }

        self.schedule_step(200 * MS, 400 * MS, SimReplicationStep::RequestDrop { context });
        Ok(())
    }

    pub(super) fn may_drop(&mut self, context: StepContext, logs_received: u64) -> Checked {
        let replica = self.replica(context.process, context.partition);
        if replica.unwanted == Some(context.epoch)
            && replica.logs_received == logs_received
            && replica.promised == context.epoch
        {
            replica.log = None;
        }

        self.check_replicas(context.partition)
    }

    /// Describes a partition whose replicas differ from the plan or are fewer than possible.
    pub(super) fn misplaced_replica(&self) -> Option<String> {
        let Some((_, Record::Plan(plan))) = self.kv.records.get(&Key::Plan) else {
            return None;
        };

        if !self.replicates {
            return None;
        }

        self.partitions.ids().find_map(|partition| {
            let claim = self.kv.claim(partition)?;
            let have: BTreeSet<_> = claim.replicas.iter().map(|id| &id.node).collect();
            let want: BTreeSet<_> = plan.rows[partition.index()].iter().collect();
            let possible = plan.config.factor().get().min(plan.members.len());
            let too_few = plan.config.cordoned.is_empty() && have.len() != possible;

            (have != want || too_few)
                .then(|| format!("partition {partition} has replicas at {have:?}, planned are {want:?}"))
        })
    }
}
