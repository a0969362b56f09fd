//! Nodes with and without refills, declined handoffs and withdrawals, and the readings that a driver passes to its machine.

use rand::RngExt;

use super::super::invariants::{Checked, supports_refills};
use super::faults::{Fault, one_of};
use super::{LEASE, MS, World, WorldEvent};
use crate::ring::io::{Input, RefillOutcome, RefillRequest};
use crate::types::NodeId;

const CURRENT: &str = "0.8.0+refills";
const WITHOUT_REFILLS: &str = "0.8.0";

impl World {
    pub(super) fn mix_releases(&mut self) {
        self.mixes_releases = true;

        for _ in 0..self.rng.random_range(1..=10) {
            let process = self.rng.random_range(0..self.processes.len());
            let at = self.rng.random_range(LEASE / 2..self.fault_rates.fault_duration);
            let fault = if self.roll_percent(15) { Fault::Drain(process) } else { Fault::DriverInput(process) };

            self.schedule_at(at, WorldEvent::Fault(fault));
        }
    }

    /// The version of a new incarnation.
    pub(super) fn choose_version(&mut self) -> &'static str {
        if self.mixes_releases { one_of(&mut self.rng, &[CURRENT, CURRENT, CURRENT, WITHOUT_REFILLS]) } else { "0" }
    }

    pub(super) fn supports_refills(&self, id: &NodeId) -> bool {
        let mut machines = self.processes.iter().filter_map(|process| process.machine.as_ref());
        machines.any(|machine| machine.id().as_ref() == Some(id) && supports_refills(machine))
    }

    pub(super) fn deliver_driver_input(&mut self, process: usize) -> Checked {
        let other = self.rng.random_range(0..self.processes.len());
        let others = [self.processes[other].name.clone()].into();
        let node = &self.processes[process];
        let session = node.session;
        let Some(machine) = &node.machine else { return Ok(()) };

        let mut facts = machine.state.identity.facts.clone();
        facts.memory.has_incomplete_replica ^= true;
        facts.memory.is_full = self.rng.random();

        let (input, repair) = match self.rng.random_range(0..10) {
            0..=1 => (Input::Withdraw("the service is down".to_owned()), Input::Wake),
            2 => (Input::Degraded(others), Input::Degraded([].into())),
            3 => (Input::UnableToServe(others), Input::UnableToServe([].into())),
            4 => (Input::Running(others), Input::Running([].into())),
            5 => (Input::DrainProgress(node.local(self.now)), Input::Flushing),
            _ => (Input::Facts(facts), Input::Wake),
        };

        self.schedule_at(self.fault_rates.fault_duration, WorldEvent::Deliver { process, session, input: repair });
        self.deliver(process, session, input)
    }

    /// No node ever has room for the partitions of half of the draining nodes, which must leave all the same.
    pub(super) fn refill(&mut self, process: usize, request: RefillRequest) {
        let session = self.processes[process].session;
        let is_lost = self.faulty && self.roll_percent(self.fault_rates.lost);
        let is_always_declined = self.processes[process].draining && process.is_multiple_of(2);
        let lacks_room = is_always_declined || (self.faulty && self.roll_percent(40));

        let outcome = match () {
            () if is_lost || !self.supports_refills(&request.to) => RefillOutcome::Failed("no response".to_owned()),
            () if lacks_room && !request.is_forced => RefillOutcome::NoRoom,
            () => RefillOutcome::Done,
        };

        let max_delay = if self.faulty && self.roll_percent(10) { 3 * LEASE } else { 40 * MS };
        let delay = self.rng.random_range(MS..=max_delay);

        self.schedule_in(delay, WorldEvent::Deliver { process, session, input: Input::Refilled(request, outcome) });
    }
}
