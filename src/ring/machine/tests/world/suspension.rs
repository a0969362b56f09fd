//! The invariant for suspended owners: while an owner can still serve with its followers' confirmation, no later owner
//! executes requests.
//!
//! The check ignores the network, because nodes isolated from the store may still reach each other.

use super::checker::Checked;
use super::process::{WorldProcess, WorldSlotMode};
use super::{LEASE, World};
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, PartitionId};

/// Time from the gate closing to the ten-lease suspension limit.
const SUSPENSION_NANOS: u64 = LEASE * 10 - LEASE * 3 / 4;

impl WorldProcess {
    /// The epoch at which this process would still execute requests that its followers confirm.
    fn may_be_confirmed(&self, partition: PartitionId, now: u64) -> Option<Epoch> {
        let part = &self.partitions[partition.index()];
        let limit = if holds(Guard::SuspendLimit) { SUSPENSION_NANOS } else { SUSPENSION_NANOS * 1000 };
        let until = self.gate.as_nanos();
        let within = until > 0 && self.local(now).as_nanos() < until + limit;

        if within && part.mode == WorldSlotMode::Serve && self.machine.is_some() { part.grant } else { None }
    }
}

impl World {
    pub(super) fn check_suspended(&self, partition: PartitionId) -> Checked {
        if !self.replicates {
            return Ok(());
        }

        for process in &self.processes {
            let Some(epoch) = process.may_be_confirmed(partition, self.now) else { continue };
            let Some(leader) =
                process.replicas[partition.index()].leader.as_ref().filter(|leader| leader.epoch == epoch)
            else {
                continue;
            };

            let sets = || std::iter::once(&leader.set.in_sync).chain(&leader.set.pending);
            let me = process.machine.as_ref().and_then(|machine| machine.id());
            let confirms = |other: &WorldProcess| other.replicas[partition.index()].promised <= epoch;

            let all_confirm = sets().flatten().filter(|id| me.as_ref() != Some(id)).all(|id| {
                let has_id = |other: &&WorldProcess| {
                    other.machine.as_ref().and_then(|machine| machine.id()).as_ref() == Some(id)
                };

                self.processes.iter().find(has_id).is_some_and(confirms)
            });

            if !all_confirm || sets().any(|set| set.len() < 2) {
                continue;
            }

            let mut later =
                self.processes.iter().filter_map(|other| Some((&other.name, other.executes(partition, self.now)?.1)));
            if let Some((other, at)) = later.find(|(_, at)| *at > epoch) {
                return Err(format!(
                    "a suspended owner has a successor: partition {partition}, {} at {epoch}, {} at {at}",
                    process.name, other
                ));
            }
        }

        Ok(())
    }
}
