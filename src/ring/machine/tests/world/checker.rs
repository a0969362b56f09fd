//! Applies the checks in `invariants` to every step and store write of the simulation.

use std::time::Duration;

use super::super::invariants::{GroundTruth, check_lease_transition};
use super::process::WorldProcess;
use super::store::WorldStore;
use super::{LEASE, World};
use crate::coord::{Claim, Key, Lease, LeaseState, Record, RingConfig};
use crate::ring::machine::tests::harness;
use crate::types::{NodeName, PartitionId};

pub(super) use super::super::invariants::{Checked, Checker};

impl GroundTruth for WorldStore {
    fn claim(&self, partition: PartitionId) -> Option<&Claim> {
        self.claim(partition)
    }

    fn lease(&self, node: &NodeName) -> Option<&Lease> {
        self.lease(node)
    }
}

impl World {
    /// Checks the invariants that must hold at every moment.
    pub(super) fn check_invariants(&mut self) -> Checked {
        for partition in self.partitions.ids() {
            let executing = self.processes.iter().filter_map(|process| process.executes(partition, self.now));
            self.checker.check_single_owner(partition, executing, &self.kv)?;
            self.check_suspended(partition)?;
        }

        Ok(())
    }

    /// Checks a write before it is applied.
    pub(super) fn check_write(&self, key: &Key, record: &Record) -> Checked {
        let kv = &self.kv;
        let now = self.now;
        match (key, record) {
            (Key::Own(partition), Record::Own(claim)) => self.checker.check_claim_transition(kv, *partition, claim),
            (Key::Lease(node), Record::Lease(lease)) => match kv.lease(node) {
                Some(before) => {
                    // `LEASE * 100 / 106` is a lease on the fastest clock, in global time, with a margin.
                    let written = kv.written.get(key).copied().unwrap_or(0);
                    let silent = Duration::from_nanos(now - written);
                    check_lease_transition(before, lease, silent, Duration::from_nanos(LEASE * 100 / 106))?;

                    check_not_evicted_by_outage(kv, lease, written, now)
                }
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

/// A store outage must not cause an eviction: the node must have had a full lease in which to renew, before or after
/// the outage.
fn check_not_evicted_by_outage(kv: &WorldStore, lease: &Lease, written: u64, now: u64) -> Checked {
    let Some((from, until)) = kv.outage.filter(|(_, until)| lease.state == LeaseState::Evicted && written < *until)
    else {
        return Ok(());
    };

    let shortest_lease = LEASE * 100 / 106;

    // An observer may still evict until a sixth of a lease after its own last acknowledgement.
    if from.saturating_sub(written) >= shortest_lease - LEASE / 4 || now - until >= shortest_lease {
        return Ok(());
    }

    Err(format!("{lease:?}: evicted {} ms after a store outage", (now - until) / super::MS))
}

impl World {
    /// Returns the reason why the ring has not settled, or `None` if it has.
    pub(super) fn unsettled_reason(&self) -> Option<String> {
        let live: Vec<&WorldProcess> = self.processes.iter().filter(|process| process.machine.is_some()).collect();
        for process in &live {
            if process.draining {
                return Some(format!("{} still drains", process.name));
            }

            if let Some(reason) = harness::unsettled_reason(process.machine.as_ref()?) {
                return Some(format!("{} {reason}", process.name));
            }
        }

        let mut counts = vec![0_usize; live.len()];
        for partition in self.partitions.ids() {
            let owner = live.iter().position(|process| process.executes(partition, self.now).is_some());
            let Some(owner) = owner else {
                return Some(format!("partition {partition} has no owner: {:?}", self.kv.claim(partition)));
            };

            counts[owner] += 1;
        }

        if let Some(misplaced) = self.misplaced_replica() {
            return Some(misplaced);
        }

        if self.current_config().is_none_or(|config| config != RingConfig::default()) {
            return self.unplanned().or_else(|| self.unmet_pin());
        }

        let lowest = counts.iter().min()?;
        let highest = counts.iter().max()?;
        (highest - lowest > 1).then(|| format!("owners are out of balance: {counts:?}"))
    }
}
