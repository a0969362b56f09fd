//! Generates the fault schedule from a seed, before anything runs.
//!
//! Fault kinds are dealt from a shuffled deck, so that even a short round covers most of them. A fault lasts 0.5 to 10 s
//! and is then healed. Two steps in three wait for recovery, and every step then pauses for 3 to 5 s. Each fault is
//! thus followed by at least as much healthy time as the downtime it caused. One fault in 17 or 21 is a total
//! NATS outage. Every second fault coincides with a [`Stress`], dealt from a deck of its own.
//!
//! Expected downtime, with a 2 s lease:
//!
//! - A crash makes one node's partitions (at most a third) unavailable for about 2.5 s. Writes are retried for 5 s and
//!   reads for 2 s.
//! - On the cluster, 5 faults in 21 leave JetStream without a leader, which makes everything unavailable for 6 to 9 s.
//!
//! A client waits half a second after a failure, so it completes at most one operation per second during downtime,
//! against 10 to 16 otherwise. In a round consisting only of elections, 1 operation in 10 would fail.
//!
//! The stateful workload has a deck of its own and no stresses. Half of its steps are [`outages`].

pub mod outages;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use outages::{Act, DiskFault, Outage};

/// Lease duration of all nodes.
pub const LEASE: Duration = Duration::from_secs(2);
/// Minimum and maximum number of cache nodes. A round starts with one more than the minimum.
pub const NODES: std::ops::RangeInclusive<usize> = 3..=5;
/// Number of nodes that write to the sink.
pub const WRITERS: usize = 3;
/// Number of connections shared by the plain NATS clients.
pub const CLIENT_LINKS: usize = 2;

/// The NATS deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// One server.
    Single,
    /// Three servers, with three replicas of each bucket.
    Cluster,
}

impl Topology {
    pub fn servers(self) -> usize {
        match self {
            Self::Single => 1,
            Self::Cluster => 3,
        }
    }
}

/// The kind of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    KillNode,
    KillNodeForGood,
    KillTwoNodes,
    Freeze,
    LinkCut,
    LinkStalled,
    LinkSwallows,
    LinkSlow,
    /// A round trip of up to twice the lease.
    LinkDistant,
    /// A round trip with which the node just keeps its lease. Then its machine is lost, with its disk.
    SlowThenLost,
    /// A stall that outlasts the deadline of a request.
    LongStall,
    /// One node has 20 Mbit/s, and large values fill its link.
    LinkThrottled,
    /// Every node has 100 Mbit/s, and large values fill all links.
    Saturation,
    CutOffFromTwo,
    ClientLink,
    KillServer,
    KillLeader,
    KillAllServers,
    RoutesCut,
    RoutesStalled,
    /// One node's connections stall at their first large write.
    LinkLosesLarge,
    /// The route between two servers falls silent. Both still reach the third.
    OneRouteSilent,
    /// That route stalls at its first large write.
    OneRouteLosesLarge,
    /// The routes and the nodes' links of a server that leads no bucket fall silent.
    HostVanishes,
    /// Several nodes stop and return, and one of them has a bad disk.
    Outage(Outage),
}

impl Kind {
    /// Whether the fault is injected alone into a ring at rest, so that nothing else can excuse a violation.
    pub fn is_isolated(self) -> bool {
        matches!(self, Self::SlowThenLost | Self::LongStall | Self::Saturation | Self::Outage(_)) || self.is_partial()
    }

    /// Whether a node's files are lost, spoiled or left incomplete.
    pub fn costs_a_disk(self) -> bool {
        matches!(self, Self::KillNodeForGood | Self::SlowThenLost | Self::Outage(_))
    }

    /// Whether the ring must recover while the fault lasts.
    pub fn is_partial(self) -> bool {
        matches!(self, Self::LinkLosesLarge | Self::OneRouteSilent | Self::OneRouteLosesLarge | Self::HostVanishes)
    }
}

const SINGLE: &[Kind] = &[
    Kind::KillNode,
    Kind::KillNodeForGood,
    Kind::KillTwoNodes,
    Kind::Freeze,
    Kind::Freeze,
    Kind::LinkCut,
    Kind::LinkStalled,
    Kind::LinkSwallows,
    Kind::LinkSlow,
    Kind::LinkDistant,
    Kind::SlowThenLost,
    Kind::LongStall,
    Kind::LinkThrottled,
    Kind::Saturation,
    Kind::ClientLink,
    Kind::KillAllServers,
    Kind::LinkLosesLarge,
];

const CLUSTER: &[Kind] = &[
    Kind::KillNode,
    Kind::KillNodeForGood,
    Kind::Freeze,
    Kind::LinkSwallows,
    Kind::LinkDistant,
    Kind::SlowThenLost,
    Kind::LongStall,
    Kind::LinkThrottled,
    Kind::Saturation,
    Kind::CutOffFromTwo,
    Kind::CutOffFromTwo,
    Kind::ClientLink,
    Kind::KillServer,
    Kind::KillLeader,
    Kind::KillAllServers,
    Kind::RoutesCut,
    Kind::RoutesStalled,
    Kind::LinkLosesLarge,
    Kind::OneRouteSilent,
    Kind::OneRouteLosesLarge,
    Kind::HostVanishes,
];

const STATEFUL: &[Kind] = &[
    Kind::KillNode,
    Kind::KillNode,
    Kind::KillNodeForGood,
    Kind::KillTwoNodes,
    Kind::Freeze,
    Kind::Freeze,
    Kind::LinkCut,
    Kind::LinkStalled,
    Kind::LinkSwallows,
    Kind::LinkSlow,
    Kind::LinkDistant,
    Kind::SlowThenLost,
    Kind::LongStall,
    Kind::CutOffFromTwo,
    Kind::KillServer,
    Kind::KillLeader,
    Kind::KillAllServers,
    Kind::RoutesCut,
    Kind::RoutesStalled,
    Kind::OneRouteSilent,
    Kind::HostVanishes,
];

const DISK_FAULTS: &[DiskFault] = &[DiskFault::Full, DiskFault::Slow, DiskFault::Stalled];

/// The direction in which a link is disrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Both,
    ToServer,
    FromServer,
}

/// A fault, with all random choices resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: Kind,
    /// The target nodes. Empty if the fault targets servers or clients.
    pub nodes: Vec<String>,
    /// The target server or, for a link fault, the server that stays reachable. `None` if no single server is selected.
    pub server: Option<usize>,
    pub direction: Direction,
    /// The round trip of a distant link, spent in `direction`.
    pub round_trip: Duration,
    /// The replacement for a permanently killed node.
    pub instead: Option<String>,
    /// The course of an outage.
    pub script: Vec<Act>,
}

/// A planned membership change that runs during the fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Planned {
    Join(String),
    Drain(String),
}

/// The kind of a [`Stress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StressKind {
    IdleConnections,
    StalledClients,
    #[cfg(target_os = "linux")]
    DiskFull,
    PermissionRevoked,
    MaxPayloadLowered,
    FailingHooks,
    SlowHooks,
}

const STRESSES: &[StressKind] = &[
    StressKind::IdleConnections,
    StressKind::StalledClients,
    #[cfg(target_os = "linux")]
    StressKind::DiskFull,
    StressKind::PermissionRevoked,
    StressKind::MaxPayloadLowered,
    StressKind::FailingHooks,
    StressKind::SlowHooks,
];

/// Resource exhaustion, a configuration reload or a node with misbehaving hooks, for the duration of a fault. None of
/// them may cause an eviction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stress {
    pub kind: StressKind,
    /// A cache node that the step does not otherwise involve. For hooks, the name of an additional node.
    pub node: String,
}

/// One fault and the pause after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub fault: Fault,
    pub lasts: Duration,
    pub planned: Option<Planned>,
    pub stress: Option<Stress>,
    /// Whether to wait for recovery before the pause begins.
    pub patient: bool,
    pub rest: Duration,
}

impl Step {
    /// Whether at most one node is faulty, and the servers and the clients' links work.
    pub fn is_single_fault(&self) -> bool {
        self.stress.is_none() && (self.fault.nodes.len() == 1 || self.fault.kind == Kind::Saturation)
    }
}

/// Names of the initial cache nodes and writers.
pub fn first_nodes() -> (Vec<String>, Vec<String>) {
    let named = |prefix: &str, count| (1..=count).map(|n| format!("{prefix}-{n}")).collect();
    (named("node", *NODES.start() + 1), named("writer", WRITERS))
}

/// Generates `count` steps.
pub fn steps(seed: u64, topology: Topology, count: usize) -> Vec<Step> {
    let rng = StdRng::seed_from_u64(seed);
    let (nodes, writers) = first_nodes();
    let mut maker = Maker { rng, topology, named: nodes.len(), nodes, writers };
    let mut faults = Deck::of(if topology == Topology::Single { SINGLE } else { CLUSTER });
    let mut stresses = StressDeck { rng: StdRng::seed_from_u64(!seed), deck: Deck::of(STRESSES) };

    let step = |number: usize| {
        let running = maker.nodes.clone();
        let kind = faults.deal(&mut maker.rng);
        let step = maker.step(kind, !kind.is_isolated());
        let spare: Vec<_> =
            running.iter().filter(|node| maker.nodes.contains(node) && !step.fault.nodes.contains(node)).collect();
        let has_stress = number.is_multiple_of(2) && !step.fault.kind.is_isolated();

        Step { stress: has_stress.then(|| stresses.deal(number, &spare)).flatten(), ..step }
    };

    (0..count).map(step).collect()
}

/// Names of the initial nodes of a stateful ring. Half of the rounds start with the smallest ring.
pub fn first_stateful_nodes(seed: u64) -> Vec<String> {
    let mut rng = StdRng::seed_from_u64(!seed);
    let count = if rng.random_bool(0.5) { *NODES.start() } else { rng.random_range(NODES.start() + 1..=*NODES.end()) };

    (1..=count).map(|n| format!("node-{n}")).collect()
}

/// Generates `count` steps for a stateful ring on three servers. The first is an outage that stops all nodes, so
/// that even the shortest round has to recover from files.
pub fn stateful_steps(seed: u64, count: usize) -> Vec<Step> {
    let rng = StdRng::seed_from_u64(seed);
    let nodes = first_stateful_nodes(seed);
    let mut maker = Maker { rng, topology: Topology::Cluster, named: nodes.len(), nodes, writers: Vec::new() };
    let mut faults = Deck::of(STATEFUL);
    let mut disk_faults = Deck::of(DISK_FAULTS);

    let step = |number: usize| {
        let kind = match number {
            0 if maker.rng.random_bool(0.5) => Kind::Outage(Outage::LastNodeLosesDisk),
            0 => Kind::Outage(Outage::OldDiskReturnsFirst),
            _ if number.is_multiple_of(3) => Kind::Outage(Outage::Random),
            _ if number % 12 == 2 && maker.rng.random_bool(0.5) => Kind::Outage(Outage::Resize),
            _ if number % 4 == 1 => Kind::Outage(Outage::FailingDisk(disk_faults.deal(&mut maker.rng))),
            _ => faults.deal(&mut maker.rng),
        };

        // A drained node takes its disk away, which would be a second one.
        maker.step(kind, !kind.costs_a_disk())
    };

    (0..count).map(step).collect()
}

/// Deals every card once before it repeats any.
struct Deck<T: 'static> {
    all: &'static [T],
    left: Vec<T>,
}

impl<T: Copy> Deck<T> {
    fn of(all: &'static [T]) -> Self {
        Self { all, left: Vec::new() }
    }

    fn deal(&mut self, rng: &mut StdRng) -> T {
        if self.left.is_empty() {
            self.left = self.all.to_vec();
            self.left.shuffle(rng);
        }

        self.left.pop().unwrap()
    }
}

/// Has its own generator, so that the faults of a seed do not depend on the stresses.
struct StressDeck {
    rng: StdRng,
    deck: Deck<StressKind>,
}

impl StressDeck {
    fn deal(&mut self, step_number: usize, spare_nodes: &[&String]) -> Option<Stress> {
        let target = (*spare_nodes.choose(&mut self.rng)?).clone();

        let kind = self.deck.deal(&mut self.rng);
        let is_hooks = matches!(kind, StressKind::FailingHooks | StressKind::SlowHooks);
        Some(Stress { kind, node: if is_hooks { format!("faulty-{step_number}") } else { target } })
    }
}

struct Maker {
    rng: StdRng,
    topology: Topology,
    nodes: Vec<String>,
    writers: Vec<String>,
    /// Number of node names allocated so far.
    named: usize,
}

impl Maker {
    fn step(&mut self, kind: Kind, may_change_members: bool) -> Step {
        let fault = self.fault(kind);
        let planned = if may_change_members { self.planned(&fault) } else { None };
        let lasts = self.rng.random_range(Self::lasts_ms(kind));
        let patient = self.rng.random_ratio(2, 3);
        let rest = self.rng.random_range(3000..5000);
        let lasts = Duration::from_millis(lasts);
        let rest = Duration::from_millis(rest);

        Step { fault, lasts, planned, stress: None, patient, rest }
    }

    /// Duration range in milliseconds: longer than the lease for faults that should expire one node's lease, and
    /// shorter for faults that stop all nodes.
    fn lasts_ms(kind: Kind) -> std::ops::Range<u64> {
        match kind {
            Kind::KillNode | Kind::KillNodeForGood => 500..4000,
            Kind::KillAllServers => 500..3000,
            Kind::ClientLink => 1000..3000,
            Kind::LinkSlow => 3000..6000,
            Kind::LinkDistant | Kind::SlowThenLost | Kind::LongStall => 7000..9000,
            // The script has its own pauses.
            Kind::Outage(_) => 0..1,
            // Five leases.
            _ if kind.is_partial() => 10_000..10_001,
            _ => 2500..6000,
        }
    }

    fn fault(&mut self, kind: Kind) -> Fault {
        let directions = [Direction::Both, Direction::Both, Direction::ToServer, Direction::FromServer];
        let direction = *directions.choose(&mut self.rng).unwrap();
        let mut fault = Fault {
            kind,
            nodes: Vec::new(),
            server: None,
            direction,
            round_trip: Duration::ZERO,
            instead: None,
            script: Vec::new(),
        };

        match kind {
            Kind::Outage(outage) => fault.script = outage.script(&self.nodes, &mut self.rng),
            Kind::KillNodeForGood => {
                let at = self.rng.random_range(0..self.nodes.len());
                let new = self.new_name();
                fault.nodes.push(std::mem::replace(&mut self.nodes[at], new.clone()));
                fault.instead = Some(new);
            }
            Kind::KillTwoNodes => fault.nodes = self.nodes.sample(&mut self.rng, 2).cloned().collect(),
            Kind::LinkDistant => {
                fault.nodes.push(self.someone());
                let leases_max = *[0.2, 0.5, 2.0].choose(&mut self.rng).unwrap();
                fault.round_trip = LEASE.mul_f64(self.rng.random_range(0.05..leases_max));
            }
            Kind::SlowThenLost => {
                fault.nodes.extend(self.nodes.choose(&mut self.rng).cloned());
                fault.round_trip = LEASE.mul_f64(self.rng.random_range(0.13..0.16));
            }
            Kind::LongStall | Kind::LinkThrottled | Kind::LinkLosesLarge => {
                fault.nodes.extend(self.nodes.choose(&mut self.rng).cloned())
            }
            Kind::Saturation | Kind::ClientLink | Kind::KillLeader | Kind::KillAllServers => {}
            Kind::KillServer
            | Kind::RoutesCut
            | Kind::RoutesStalled
            | Kind::OneRouteSilent
            | Kind::OneRouteLosesLarge
            | Kind::HostVanishes => {
                fault.server = Some(self.rng.random_range(0..self.topology.servers()));
            }
            Kind::CutOffFromTwo => {
                fault.nodes.push(self.someone());
                // The one server that the node can still reach.
                fault.server = Some(self.rng.random_range(0..self.topology.servers()));
            }
            _ => fault.nodes.push(self.someone()),
        }

        fault
    }

    /// Picks a cache node or, one time in four, a writer if there is any.
    fn someone(&mut self) -> String {
        let from = if !self.writers.is_empty() && self.rng.random_bool(0.25) { &self.writers } else { &self.nodes };
        from.choose(&mut self.rng).unwrap().clone()
    }

    fn new_name(&mut self) -> String {
        self.named += 1;
        format!("node-{}", self.named)
    }

    /// In about half of the steps, a cache node that the fault does not target joins or drains.
    fn planned(&mut self, fault: &Fault) -> Option<Planned> {
        if self.rng.random_bool(0.5) {
            return None;
        }

        let count = self.nodes.len();
        let drains = count > *NODES.start() && (count >= *NODES.end() || self.rng.random_bool(0.5));
        if !drains {
            let name = self.new_name();
            self.nodes.push(name.clone());
            return Some(Planned::Join(name));
        }

        let at = self.rng.random_range(0..count);
        let touched = fault.nodes.contains(&self.nodes[at]) || fault.instead.as_ref() == Some(&self.nodes[at]);
        (!touched).then(|| Planned::Drain(self.nodes.remove(at)))
    }
}

#[test]
fn the_schedule_is_determined_by_the_seed() {
    let steps_of = |seed| steps(seed, Topology::Cluster, 20);
    assert_eq!(steps_of(7), steps_of(7));
    assert_ne!(steps_of(7), steps_of(8));
}

#[test]
fn schedules_cover_every_fault_kind_with_rare_outages_and_bounded_node_count() {
    for (topology, kinds) in [(Topology::Single, SINGLE), (Topology::Cluster, CLUSTER)] {
        let steps = steps(3, topology, 7 * kinds.len());
        let outages = steps.iter().filter(|step| step.fault.kind == Kind::KillAllServers).count();
        assert_eq!(outages, 7, "outages of everything in seven decks");
        assert!(kinds.iter().all(|kind| steps.iter().any(|step| step.fault.kind == *kind)), "{topology:?}");

        let mut count = *NODES.start() + 1;
        for step in &steps {
            match step.planned {
                Some(Planned::Join(_)) => count += 1,
                Some(Planned::Drain(_)) => count -= 1,
                None => {}
            }

            assert!(NODES.contains(&count), "{count} nodes");
        }
    }
}

#[test]
fn stateful_schedules_begin_with_an_outage_and_cover_every_fault_kind() {
    for seed in 0..20 {
        let steps = stateful_steps(seed, 3 * STATEFUL.len());
        assert!(matches!(steps[0].fault.kind, Kind::Outage(Outage::LastNodeLosesDisk | Outage::OldDiskReturnsFirst)));
        assert!(STATEFUL.iter().all(|kind| steps.iter().any(|step| step.fault.kind == *kind)));

        for fault in DISK_FAULTS {
            assert!(steps.iter().any(|step| step.fault.kind == Kind::Outage(Outage::FailingDisk(*fault))));
        }

        assert!(steps.iter().all(|step| !step.fault.kind.costs_a_disk() || step.planned.is_none()));
    }
}

#[test]
fn schedules_cover_every_stress_and_aim_it_at_a_node_that_the_step_leaves_running() {
    let steps = steps(3, Topology::Single, 30);
    let stressed: Vec<_> = steps.iter().filter_map(|step| Some((step, step.stress.as_ref()?))).collect();
    assert!(STRESSES.iter().all(|kind| stressed.iter().any(|(_, stress)| stress.kind == *kind)));

    for (step, Stress { node, .. }) in stressed {
        assert!(!step.fault.nodes.contains(node) && step.planned != Some(Planned::Drain(node.clone())), "{step:?}");
    }
}
