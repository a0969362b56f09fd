//! Fault scheduling, injection and healing for the simulation.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::checker::Checked;
use super::process::{WorldPartition, WorldProcess};
use super::replication::SimReplica;
use super::{LEASE, MS, World, WorldEvent};
use crate::coord::MemberFacts;
use crate::ring::io::Input;
use crate::ring::machine::Machine;
use crate::ring::machine::tests::harness::identity;
use crate::ring::settings::Identity;
use crate::types::{Incarnation, NodeName, Time};

/// Probability, in percent, that a crashed process restarts.
pub(super) const RESTART_PERCENT: u32 = 70;

/// One in this many replicated simulations has a network partition that outlasts a suspended owner's time limit.
const ISOLATION_ONE_IN: u64 = 10;
/// Length of the fault phase in such a simulation: long enough for the other nodes to stop waiting and start without
/// the isolated ones.
const ISOLATION_DURATION: u64 = 18 * LEASE;

/// Fault probabilities, in percent, and delays. Generated once per seed.
#[derive(Debug, Clone)]
pub(super) struct FaultRates {
    /// Writes whose outcome stays unknown.
    pub(super) unknown_outcome: u32,
    /// Maximum latency of a write to the store, and of its response.
    pub(super) max_latency: u64,
    pub(super) hook_fails: u32,
    /// Hooks that outlast their limit.
    pub(super) hang: u32,
    /// Messages and transfers that are lost.
    pub(super) lost: u32,
    /// When everything heals.
    pub(super) fault_duration: u64,
}

pub(super) fn one_of<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

impl FaultRates {
    pub(super) fn random(rng: &mut StdRng) -> Self {
        Self {
            unknown_outcome: one_of(rng, &[0, 0, 2, 8, 25]),
            max_latency: one_of(rng, &[2, 2, 20, 120]) * MS,
            hook_fails: one_of(rng, &[0, 0, 10, 30]),
            hang: one_of(rng, &[0, 0, 0, 2]),
            lost: one_of(rng, &[0, 5, 20]),
            fault_duration: rng.random_range(3..=8) * LEASE,
        }
    }
}

/// An event that affects a process or NATS.
#[derive(Debug, Clone)]
pub(super) enum Fault {
    Start(usize),
    Pause(usize),
    Resume(usize, u32),
    Crash(usize),
    Drain(usize),
    Disconnect(usize),
    /// Disconnects a process until everything heals.
    Isolate(usize),
    Reconnect(usize),
    NatsDown,
    NatsUp,
    /// Starts a second process with the name of a live node.
    DuplicateName(usize),
    /// Operators change the configuration.
    Reconfigure,
    /// The node withdraws, or its driver has a new reading.
    DriverInput(usize),
}

impl World {
    pub(super) fn add_process(&mut self, name: NodeName) {
        // Clock drift is less than 5% in either direction.
        let rate = self.rng.random_range(955_000..=1_045_000);
        let offset = self.rng.random_range(1..=1000) * LEASE;
        self.processes.push(WorldProcess {
            name,
            run_id: 1,
            session: 0,
            machine: None,
            rate,
            offset,
            paused: false,
            backlog: std::collections::VecDeque::new(),
            data_up: true,
            reported_up: true,
            gate: Time::ZERO,
            partitions: vec![WorldPartition::default(); usize::from(self.partitions.get())],
            replicas: vec![SimReplica::default(); usize::from(self.partitions.get())],
            scope: None,
            lease_watch: 0,
            ring_live: false,
            lease_live: false,
            ring_floor: 0,
            lease_floor: 0,
            delivered: std::collections::BTreeMap::new(),
            lags: [5 * MS; 4],
            wake_at: 0,
            draining: false,
        });
    }

    pub(super) fn schedule_faults(&mut self, nodes: usize) {
        let end = self.fault_rates.fault_duration;
        for process in 0..nodes {
            let latest = if self.roll_percent(60) { LEASE / 4 } else { end };
            let at = self.rng.random_range(0..latest);
            self.schedule_at(at, WorldEvent::Fault(Fault::Start(process)));
        }

        for _ in 0..self.rng.random_range(0..=6) {
            let process = self.rng.random_range(0..nodes);
            let at = self.rng.random_range(LEASE / 2..end);
            let fault = match self.rng.random_range(0..14) {
                0..=3 => Fault::Pause(process),
                4..=6 => Fault::Crash(process),
                7..=8 => Fault::Drain(process),
                9..=10 => Fault::Disconnect(process),
                11..=12 => Fault::NatsDown,
                _ => Fault::DuplicateName(process),
            };

            self.schedule_at(at, WorldEvent::Fault(fault));
        }
    }

    /// Isolates a group of nodes, possibly whole in-sync sets, from the store but not from each other. Uses a separate
    /// RNG so that other seeds are unaffected.
    pub(super) fn schedule_isolation(&mut self, seed: u64, nodes: usize) {
        if !self.replicates || !seed.is_multiple_of(ISOLATION_ONE_IN) || nodes < 2 {
            return;
        }

        let mut rng = StdRng::seed_from_u64(seed);
        self.fault_rates.fault_duration = ISOLATION_DURATION;

        let at = rng.random_range(LEASE..3 * LEASE);
        let from = rng.random_range(0..nodes);
        let isolated = rng.random_range(1..nodes);

        for process in (from..from + isolated).map(|process| process % nodes) {
            self.schedule_at(at + rng.random_range(0..MS), WorldEvent::Fault(Fault::Isolate(process)));
        }
    }

    pub(super) fn is_linked(&self, process: usize) -> bool {
        self.processes[process].data_up && !self.nats_down
    }

    pub(super) fn inject(&mut self, fault: Fault) -> Checked {
        self.trace(|| format!("!! {fault:?}"));
        let duration = self.rng.random_range(LEASE / 10..=5 * LEASE / 2);
        match fault {
            Fault::Start(process) => self.start(process),
            Fault::Pause(process) if self.faulty && !self.processes[process].paused => {
                self.processes[process].paused = true;
                let run_id = self.processes[process].run_id;
                self.schedule_in(duration, WorldEvent::Fault(Fault::Resume(process, run_id)));

                Ok(())
            }
            Fault::Resume(process, run_id) if self.processes[process].run_id == run_id => self.resume(process),
            Fault::Crash(process) if self.faulty && self.processes[process].machine.is_some() => {
                self.end_session(process);
                self.exit_process(process, RESTART_PERCENT);
                Ok(())
            }
            Fault::Drain(process) if self.processes[process].machine.is_some() => {
                self.processes[process].draining = true;
                let session = self.processes[process].session;
                self.deliver(process, session, Input::Drain)
            }
            Fault::Disconnect(process) if self.faulty => {
                self.schedule_in(duration, WorldEvent::Fault(Fault::Reconnect(process)));
                self.set_link_up(process, false)
            }
            Fault::Isolate(process) => self.set_link_up(process, false),
            Fault::Reconnect(process) => self.set_link_up(process, true),
            Fault::NatsDown if self.faulty => {
                self.schedule_in(duration, WorldEvent::Fault(Fault::NatsUp));
                self.set_nats_up(false)
            }
            Fault::NatsUp => self.set_nats_up(true),
            Fault::DuplicateName(process) if self.faulty => {
                self.add_process(self.processes[process].name.clone());
                self.start(self.processes.len() - 1)
            }
            Fault::DriverInput(process) => self.deliver_driver_input(process),
            Fault::Reconfigure => self.write_random_config(),
            _ => Ok(()),
        }
    }

    pub(super) fn start_later(&mut self, process: usize, delay: u64) {
        self.schedule_in(delay, WorldEvent::Fault(Fault::Start(process)));
    }

    /// Starts a new incarnation.
    fn start(&mut self, process: usize) -> Checked {
        if self.processes[process].machine.is_some() {
            return Ok(());
        }

        let incarnation_id = Incarnation::id_with_lease(Uuid::from_u128(self.rng.random()), self.timing.lease);
        let plain = identity(self.processes[process].name.clone(), incarnation_id, self.partitions);
        let facts = MemberFacts::from_version(self.choose_version());
        let identity = Identity { facts, replicates: self.replicates, ..plain };

        let lags = std::array::from_fn(|_| one_of(&mut self.rng, &[2, 2, 20, 200, 800]) * MS);
        let node = &mut self.processes[process];
        let machine = Machine::new(identity, self.timing.clone(), node.local(self.now));
        let scope = machine.first_scope();

        node.machine = Some(machine);
        node.lags = lags;
        node.session += 1;
        node.wake_at = 0;

        let session = node.session;
        let up = node.reported_up;
        let drain = node.draining;

        self.schedule_in(MS, WorldEvent::RingWatch { process, session });
        self.watch_leases(process, Some(scope));
        self.deliver(process, session, Input::Connection(up))?;

        // A drain request carries over to the process's next session.
        if drain { self.deliver(process, session, Input::Drain) } else { Ok(()) }
    }

    /// Drops the machine and everything in flight to it.
    pub(super) fn end_session(&mut self, process: usize) {
        let node = &mut self.processes[process];
        node.machine = None;
        node.session += 1;
        node.gate = Time::ZERO;
        node.partitions.fill(WorldPartition::default());
        node.replicas.fill(SimReplica::default());
        node.backlog.clear();
        node.ring_live = false;
        node.lease_live = false;
        node.delivered.clear();
        node.ring_floor = 0;
        node.lease_floor = 0;
    }

    /// Ends the process, and restarts it with probability `percent`, possibly under a new name.
    pub(super) fn exit_process(&mut self, process: usize, percent: u32) {
        let node = &mut self.processes[process];
        node.run_id += 1;
        node.paused = false;
        node.draining = false;

        // After healing, only processes that exited involuntarily restart.
        let returns = if self.faulty { self.roll_percent(percent) } else { percent >= RESTART_PERCENT };
        if !returns {
            return;
        }

        if self.faulty && self.roll_percent(20) {
            let name = NodeName::new(format!("m{}", self.processes.len() + 1)).expect("a name");
            self.processes[process].name = name;
        }

        let delay = self.rng.random_range(MS..=2 * LEASE);
        self.start_later(process, delay);
    }

    fn resume(&mut self, process: usize) -> Checked {
        let node = &mut self.processes[process];
        node.paused = false;

        let session = node.session;
        let mut backlog = std::mem::take(&mut node.backlog);

        if self.roll_percent(50) {
            backlog.push_front(Input::Wake);
        }

        backlog.push_back(Input::Wake);

        for input in backlog {
            if self.processes[process].machine.is_some() {
                self.deliver(process, session, input)?;
            }
        }

        Ok(())
    }

    /// Drops or restores a process's data connection, and its watches with it.
    fn set_link_up(&mut self, process: usize, up: bool) -> Checked {
        let node = &mut self.processes[process];
        if node.data_up == up {
            return Ok(());
        }

        node.data_up = up;
        self.link_changed(process)
    }

    fn link_changed(&mut self, process: usize) -> Checked {
        self.watches_changed(process);
        let node = &mut self.processes[process];
        let up = node.data_up && !(self.nats_down && self.connections_dropped);

        if std::mem::replace(&mut node.reported_up, up) == up {
            return Ok(());
        }

        let session = node.session;
        self.deliver(process, session, Input::Connection(up))
    }

    /// Stops a process's watches, and restarts them if it is connected.
    fn watches_changed(&mut self, process: usize) {
        let up = self.is_linked(process);
        let node = &mut self.processes[process];
        let session = node.session;

        node.ring_live = false;
        node.lease_live = false;

        if up && node.machine.is_some() {
            let delay = self.rng.random_range(MS..=200 * MS);
            self.schedule_in(delay, WorldEvent::RingWatch { process, session });
            self.watch_leases(process, None);
        }
    }

    fn set_nats_up(&mut self, up: bool) -> Checked {
        if self.nats_down != up {
            return Ok(());
        }

        self.nats_down = !up;

        if !up {
            self.connections_dropped = self.roll_percent(50);
            self.down_since = self.now;
        } else if self.now - self.down_since > LEASE / 2 {
            self.kv.outage = Some((self.down_since, self.now));
        }

        for process in 0..self.processes.len() {
            self.link_changed(process)?;
        }

        Ok(())
    }

    /// Stops injecting faults, and ensures that at least one node remains to own the partitions.
    pub(super) fn heal(&mut self) -> Checked {
        self.trace(|| "!! everything heals".to_owned());
        self.faulty = false;
        self.set_nats_up(true)?;
        self.heal_config()?;

        for process in 0..self.processes.len() {
            self.set_link_up(process, true)?;

            if self.processes[process].paused {
                self.resume(process)?;
            }
        }

        // A node that is still waiting for its lease does not count: its name may turn out to be in use.
        let holds = |node: &WorldProcess| node.machine.as_ref().is_some_and(|machine| machine.id().is_some());
        let stays = |node: &WorldProcess| holds(node) && !node.draining;
        if !self.processes.iter().any(stays) {
            self.add_process(NodeName::new("last").expect("a name"));
            self.start(self.processes.len() - 1)?;
        }

        Ok(())
    }
}
