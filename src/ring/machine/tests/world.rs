//! Deterministic simulation of a whole ring, driven by one seed.
//!
//! Faults are injected first. Then everything heals and the ring must settle: every partition has a live owner,
//! ownership is balanced to within one partition unless operators configured otherwise, and no handoff is in flight. A
//! failure reports the first broken invariant and its seed. Global time is in nanoseconds, and each process has a clock
//! with its own rate. Start at `World::turn`.
//!
//! `RING_SEED=<n> cargo test --lib one_seed` replays one seed with its history. `RING_SEEDS=<n>` sets the number of
//! seeds.

mod checker;
mod executor;
mod faults;
mod guards;
mod operators;
mod process;
mod recovery;
mod refills;
mod replica_retention;
mod replication;
mod store;
mod suspension;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::coord::Update;
use crate::ring::io::{Input, Offer, OpId};
use crate::ring::settings::Timing;
use crate::types::{NodeId, NodeName, PartitionCount, PartitionId};
use checker::{Checked, Checker};
use faults::{Fault, FaultRates, one_of};
use process::WorldProcess;
use store::{WorldStore, WorldWrite};

pub(super) use store::brief;

/// One millisecond of global time.
const MS: u64 = 1_000_000;
/// The lease used here.
const LEASE: u64 = 1000 * MS;
/// The ring must settle within this time after the last fault.
const SETTLE_WITHIN: u64 = 40 * LEASE;
/// How long the ring must stay settled.
const STAY_SETTLED_FOR: u64 = LEASE;
/// Debug builds run a tenth of the seeds; `make rules` runs them all.
const SEED_DIVISOR: u64 = if cfg!(debug_assertions) { 10 } else { 1 };
/// Default number of seeds.
const SEEDS: u64 = 2000 / SEED_DIVISOR;

/// Default number of seeds with replication, which is slower.
const SEEDS_WITH_REPLICAS: u64 = 1000 / SEED_DIVISOR;

/// Default number of seeds with return delays.
const SEEDS_RETURNING: u64 = 300 / SEED_DIVISOR;

/// A scheduled event.
#[derive(Debug, Clone)]
enum WorldEvent {
    /// A machine's timer fires.
    Wake { process: usize, session: u32 },
    /// An input reaches a machine.
    Deliver { process: usize, session: u32, input: Input },
    /// A record reaches a machine, unless a later one overtakes it.
    Change { process: usize, session: u32, update: Update },
    /// A write reaches the store.
    Arrive(Box<WorldWrite>),
    /// A process (re)starts its ring watch.
    RingWatch { process: usize, session: u32 },
    /// A process (re)starts its lease watch.
    LeaseWatch { process: usize, session: u32, watch: u32 },
    /// A parked partition has no running requests left.
    PartitionIdle { process: usize, session: u32, partition: PartitionId, mode_version: u64 },
    /// A hook returns.
    HookEnds { process: usize, run_id: u32, session: u32, op: OpId, result: Result<(), String> },
    /// An offer reaches its target.
    Offer { from: usize, session: u32, to: NodeId, offer: Offer },
    /// A replication step.
    Replication(replication::SimReplicationStep),
    /// A fault is injected or healed.
    Fault(Fault),
}

/// The complete state of the simulation.
struct World {
    rng: StdRng,
    now: u64,
    order: u64,
    /// By time, and then in the order of scheduling.
    queue: BTreeMap<(u64, u64), WorldEvent>,
    kv: WorldStore,
    processes: Vec<WorldProcess>,
    checker: Checker,
    fault_rates: FaultRates,
    timing: Timing,
    partitions: PartitionCount,
    nats_down: bool,
    /// Whether the NATS outage dropped connections, or only made JetStream unresponsive.
    connections_dropped: bool,
    down_since: u64,
    /// Whether faults are still being injected.
    faulty: bool,
    /// Offers without a reply yet, each with its sender's process and session.
    offers: BTreeMap<OpId, (usize, u32, Offer)>,
    history: Option<Vec<String>>,
    /// Whether partitions are replicated.
    replicates: bool,
    mixes_releases: bool,
    /// Per partition, the writes that the whole in-sync set has acknowledged.
    committed: Vec<Vec<replication::SimVersion>>,
}

impl World {
    fn new(seed: u64, history: bool, replicates: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let nodes = rng.random_range(1..=5_usize);
        let partitions = PartitionCount::new(rng.random_range(1..=8)).expect("in range");
        let fault_rates = FaultRates::random(&mut rng);

        let mut world = Self {
            rng,
            now: 0,
            order: 0,
            queue: BTreeMap::new(),
            kv: WorldStore::default(),
            processes: Vec::new(),
            checker: Checker::default(),
            fault_rates,
            timing: timing(),
            partitions,
            nats_down: false,
            connections_dropped: false,
            down_since: 0,
            faulty: true,
            offers: BTreeMap::new(),
            history: history.then(Vec::new),
            replicates,
            mixes_releases: false,
            committed: vec![Vec::new(); usize::from(partitions.get())],
        };

        for number in 1..=nodes {
            world.add_process(NodeName::new(format!("n{number}")).expect("a name"));
        }

        world.schedule_faults(nodes);
        world.schedule_config_changes();
        world.schedule_isolation(seed, nodes);

        world
    }

    fn roll_percent(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn trace(&mut self, text: impl FnOnce() -> String) {
        if let Some(history) = &mut self.history {
            history.push(format!("{:>9.3} {}", self.now as f64 / MS as f64, text()));
        }
    }

    fn schedule_at(&mut self, at: u64, due: WorldEvent) {
        self.order += 1;
        self.queue.insert((at.max(self.now), self.order), due);
    }

    fn schedule_in(&mut self, delay: u64, due: WorldEvent) {
        self.schedule_at(self.now + delay, due);
    }

    /// Executes the next scheduled event and checks the invariants.
    fn next_event(&mut self) -> Checked {
        let Some(((at, _), event)) = self.queue.pop_first() else { return Err("nothing is due any more".to_owned()) };

        self.now = at;

        match event {
            WorldEvent::Wake { process, session } => self.wake(process, session)?,
            WorldEvent::Deliver { process, session, input } => self.deliver(process, session, input)?,
            WorldEvent::Change { process, session, update } => self.change(process, session, update)?,
            WorldEvent::Arrive(write) => self.arrive(*write)?,
            WorldEvent::RingWatch { process, session } => self.ring_watch(process, session),
            WorldEvent::LeaseWatch { process, session, watch } => self.lease_watch(process, session, watch),
            WorldEvent::PartitionIdle { process, session, partition, mode_version } => {
                self.parked_idle(process, session, partition, mode_version)?;
            }
            WorldEvent::HookEnds { process, run_id, session, op, result } => {
                self.hook_ends(process, run_id, session, op, result)?;
            }
            WorldEvent::Offer { from, session, to, offer } => self.offer_arrives(from, session, &to, offer)?,
            WorldEvent::Replication(step) => self.replication_step(step)?,
            WorldEvent::Fault(fault) => self.inject(fault)?,
        }

        self.check_invariants()
    }

    fn run(&mut self, until: u64) -> Checked {
        while self.queue.keys().next().is_some_and(|(at, _)| *at <= until) {
            self.next_event()?;
        }

        self.now = until;
        Ok(())
    }

    /// Runs until the ring has stayed settled for `STAY_SETTLED_FOR`.
    fn run_until_settled(&mut self) -> Checked {
        let limit = self.now + SETTLE_WITHIN;
        let mut since = None;
        while self.now < limit {
            self.run(self.now + 100 * MS)?;

            match self.unsettled_reason() {
                None if since.is_some_and(|since| self.now - since >= STAY_SETTLED_FOR) => return Ok(()),
                None => since = since.or(Some(self.now)),
                Some(_) => since = None,
            }
        }

        Err(format!(
            "not settled {} leases after the last fault: {}",
            SETTLE_WITHIN / LEASE,
            self.unsettled_reason().unwrap_or_default()
        ))
    }
}

fn timing() -> Timing {
    Timing {
        join_debounce: Duration::from_millis(150),
        move_timeout: Duration::from_millis(1500),
        hook_slow: Duration::from_millis(700),
        hook_limit: Duration::from_millis(4000),
        linger: Duration::from_millis(300),
        drain_timeout: Duration::from_millis(15_000),
        parallel_moves: 2,
        backoff: Duration::from_millis(100),
        backoff_max: Duration::from_millis(2000),
        ..Timing::for_lease(Duration::from_nanos(LEASE))
    }
}

/// Timing with random return delays. Uses a separate RNG so that the seed's other choices are unaffected.
fn timing_with_return_delays(seed: u64) -> Timing {
    let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed_4e77);
    let mut delay = || timing().lease * one_of(&mut rng, &[0, 1, 4, 12]);
    let returns_after_leaving = delay();
    let returns_after_eviction = delay();

    Timing { returns_after_leaving, returns_after_eviction, ..timing() }
}

/// Runs one seed to completion. Returns the result and, if requested, the history.
fn run_seed(seed: u64, history: bool) -> (Checked, Vec<String>) {
    run_world(World::new(seed, history, false))
}

/// Like `run_seed`, with replication.
fn run_seed_with_replicas(seed: u64, history: bool) -> (Checked, Vec<String>) {
    run_world(World::new(seed, history, true))
}

/// Like `run_seed`, with replication and return delays.
fn run_seed_with_return_delays(seed: u64, history: bool) -> (Checked, Vec<String>) {
    let world = World::new(seed, history, true);
    run_world(World { timing: timing_with_return_delays(seed), ..world })
}

/// Like `run_seed_with_return_delays`, with everything in `refills`.
fn run_seed_with_refills(seed: u64, history: bool) -> (Checked, Vec<String>) {
    let mut world = World { timing: timing_with_return_delays(seed), ..World::new(seed, history, true) };
    world.mix_releases();

    run_world(world)
}

fn run_world(mut world: World) -> (Checked, Vec<String>) {
    let heals_at = world.fault_rates.fault_duration;
    let result = world.run(heals_at).and_then(|()| world.heal()).and_then(|()| world.run_until_settled());
    (result, world.history.unwrap_or_default())
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Splits the seeds among threads and reports each thread's first failure. `variable` selects `run_seed` in a replay.
fn assert_seeds_pass(variable: &str, run_seed: fn(u64, bool) -> (Checked, Vec<String>), default_count: u64) {
    let first = number("RING_FIRST_SEED").unwrap_or(1);
    let count = number("RING_SEEDS").unwrap_or(default_count);
    let threads = std::thread::available_parallelism().map_or(2, |n| n.get() as u64);
    let stripe = move |offset: u64| {
        let mut seeds = (first + offset..first + count).step_by(usize::try_from(threads).unwrap());
        seeds.find_map(|seed| run_seed(seed, false).0.err().map(|reason| (seed, reason)))
    };

    let workers: Vec<_> = (0..threads).map(|offset| std::thread::spawn(move || stripe(offset))).collect();
    let found = Vec::from_iter(workers.into_iter().filter_map(|worker| worker.join().expect("a seed panicked")));

    assert!(
        found.is_empty(),
        "{variable} RING_SEED=<seed> cargo test --lib one_seed -- --nocapture replays {found:#?}"
    );
}

#[test]
fn under_any_faults_each_partition_has_one_owner_and_the_ring_settles() {
    assert_seeds_pass("", run_seed, SEEDS);
}

#[test]
fn under_any_faults_every_in_sync_replica_has_the_committed_writes() {
    assert_seeds_pass("RING_COPIES=1", run_seed_with_replicas, SEEDS_WITH_REPLICAS);
}

/// In this seed, a partition that the node has failed to start becomes claimable while the node lingers.
#[test]
fn a_node_that_has_finished_its_drain_claims_nothing() {
    assert_eq!(run_seed_with_replicas(2253, false).0, Ok(()));
}

/// Coverage: the simulation must actually exercise the behaviour that it checks.
#[test]
fn the_world_with_copies_adds_removes_recovers_moves_and_loses() {
    let histories: Vec<String> = (1..=40).flat_map(|seed| run_seed_with_replicas(seed, true).1).collect();
    let count = |text: &str| histories.iter().filter(|line| line.contains(text)).count();
    let expected = ["ReplicaAdded", "why: Silent", "why: Unplanned", "Recovering {", "Lost {", "SendOffer"];
    let counts = expected.map(|text| (text, count(text)));
    assert!(counts.iter().all(|(_, count)| *count >= 10) && count("why: Gone") > 0, "{counts:?}");
}

#[test]
fn with_return_delays_every_in_sync_replica_has_the_committed_writes() {
    assert_seeds_pass("RING_COPIES=returning", run_seed_with_return_delays, SEEDS_RETURNING);
}

#[test]
fn the_simulation_with_return_delays_reserves_and_releases_assignments() {
    let histories: Vec<String> = (1..=40).flat_map(|seed| run_seed_with_return_delays(seed, true).1).collect();
    let count = |text: &str| histories.iter().filter(|line| line.contains(text)).count();
    let counts = ["PlacesKept {", "end: GivenUp"].map(|text| (text, count(text)));
    assert!(counts.iter().all(|(_, count)| *count > 0), "{counts:?}");
}

#[test]
fn with_mixed_releases_declines_and_withdrawals_handoffs_are_refilled_and_the_ring_settles() {
    assert_seeds_pass("RING_COPIES=refills", run_seed_with_refills, SEEDS_WITH_REPLICAS);
}

#[test]
fn the_simulation_with_refills_completes_declines_forces_and_withdraws() {
    let histories: Vec<String> = (1..=40).flat_map(|seed| run_seed_with_refills(seed, true).1).collect();
    let count = |text: &str| histories.iter().filter(|line| line.contains(text)).count();
    let counts = [", Done)", ", NoRoom)", ", Failed(", "is_forced: true", "Withdraw("].map(|text| (text, count(text)));
    assert!(counts.iter().all(|(_, count)| *count > 0), "{counts:?}");
}

/// Replays `RING_SEED` (default 1) with its history. `RING_COPIES` enables replication; the values `returning` and
/// `refills` select those simulations.
#[test]
fn one_seed_can_be_replayed() {
    let seed = number("RING_SEED");
    let run_seed = match std::env::var("RING_COPIES").as_deref() {
        Ok("returning") => run_seed_with_return_delays,
        Ok("refills") => run_seed_with_refills,
        Ok(_) => run_seed_with_replicas,
        Err(_) => run_seed,
    };

    let (result, history) = run_seed(seed.unwrap_or(1), true);
    assert!(!history.is_empty());

    if seed.is_some() {
        history.iter().for_each(|line| eprintln!("{line}"));
    }

    let again = run_seed(seed.unwrap_or(1), true).1;
    assert_eq!(history, again, "one seed, one history");
    assert_eq!(result, Ok(()));
}
