//! Simulates bad disks and wrong clocks: no single node's disk can lose an acknowledged turn. In each seed, callers use
//! a `workload` through a few `episodes`, which consist of the `steps` of nodes and the faults of one node's `files`.
//! After each episode, the ring must become whole without an operator.
//!
//! From seed 1,000,000 on, the ring has the default settings, and `resizing` precedes each episode.
//!
//! `SIM_DISK_SEEDS=a..b` selects the seeds. `SIM_DISK_WITHOUT=disks,clocks` switches off either kind of fault.

mod episodes;
mod files;
mod reboots;
mod resizing;
mod steps;
mod triggered;
mod workload;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use futures::future::join_all;
use nats_ring::internals::coord::{Key, Record};
use nats_ring::internals::types::guard::Guard;
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, Factor, PartitionId, RandomSource};

use episodes::Faults;
use files::Copies;
use workload::{Settings, Timeline, Witnessed, Work};

use crate::seeds;
use crate::state::load;
use crate::workers::{Storage, Verdict, WorkerRing, log, simulate};

/// The seeds that run by default.
const FEW: Range<u64> = 0..4;
const FIRST_SEED_WITH_DEFAULTS: u64 = 1_000_000;
const CALLERS: usize = 2;
const NODES_MAX: usize = 5;
/// A node checks once a second for replicas that are not on disk, and syncs its log as often.
const TIME_TO_DISK: Duration = Duration::from_millis(2500);
const ATTEMPTS_MAX: usize = 30;
/// The hold of a turn doubles with each crash that interrupts it.
const HOLD_MAX: Duration = Duration::from_secs(600);
/// On average. A run with less has shown too little.
const WORK_PER_SEED_MIN: Work = Work { replies: 30, sends: 5, jobs: 2, deadlines: 20 };

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 8] = [
    (Guard::LeaverStaysEligible, 3, "the ring recovers"),
    (Guard::SecondAnswer, 6, "an acknowledged turn is never lost"),
    (Guard::UnconfirmedLeaves, 162, "an acknowledged turn is never lost"),
    (Guard::SavedBeforeJoining, 5, "the ring recovers"),
    (Guard::FallbackBeforeSync, 199, "the ring recovers"),
    (Guard::RebootedGivesWay, 11, "no deadline is early"),
    (Guard::QuorumByDefault, 1_000_004, "an acknowledged turn is never lost"),
    (Guard::PeersKeepClocks, 1_000_002, "a reboot needs no full sync"),
];

type DiskRing = WorkerRing<Witnessed>;

fn draw_settings(seed: u64) -> Settings {
    let rng = RandomSource::seeded(!seed);

    if seed >= FIRST_SEED_WITH_DEFAULTS {
        let partitions = 1 + rng.up_to(2) as u16;
        return Settings {
            nodes: 1,
            partitions,
            replicas: Factor::DEFAULT,
            consistency: None,
            storage: Storage::SyncedLog,
            learns_boot_clocks: true,
        };
    }

    let replicas = if rng.hits(0.8) { 3 } else { 4 + rng.up_to(1) as u8 };
    let consistency = if rng.hits(0.8) { Consistency::Quorum } else { Consistency::Strong };

    let nodes = if rng.hits(0.5) { 3 } else { 4 + rng.up_to(1) as usize };
    let nodes_needed = if consistency == Consistency::Strong { replicas.into() } else { 3 };

    Settings {
        nodes: nodes.max(nodes_needed),
        partitions: 1 + rng.up_to(2) as u16,
        replicas: Factor::new(replicas).unwrap(),
        consistency: Some(consistency),
        storage: if rng.hits(0.5) { Storage::Log } else { Storage::SyncedLog },
        learns_boot_clocks: false,
    }
}

impl DiskRing {
    fn record(&self, key: Key) -> Option<Record> {
        Record::decode(&key, &self.ring.store().value(&key.text())?).ok()
    }

    /// The names in each partition's in-sync set.
    fn sets(&self) -> Vec<BTreeSet<String>> {
        let set_of = |partition| match self.record(Key::Own(PartitionId::new(partition))) {
            Some(Record::Own(claim)) => claim.replicas.iter().map(|id| id.node.to_string()).collect(),
            _ => BTreeSet::new(),
        };

        (0..self.workload.settings.partitions).map(set_of).collect()
    }

    fn has_planned_sets(&self) -> bool {
        let Some(Record::Plan(plan)) = self.record(Key::Plan) else { return false };
        let size = self.workload.settings.replicas.get().min(self.names().len());
        let planned = plan.rows.iter().map(|row| BTreeSet::from_iter(row.iter().map(ToString::to_string)));

        planned.zip(self.sets()).all(|(row, set)| row == set && set.len() == size)
    }

    /// Waits until every partition is served, and has all its replicas in memory and on disk.
    async fn become_whole(&self) -> Verdict {
        for _ in 0..ATTEMPTS_MAX {
            self.settle().await.map_err(|violation| format!("{violation}; the sets are {:?}", self.sets()))?;

            if self.has_planned_sets() {
                self.ring.advance(TIME_TO_DISK).await;
                self.workload.note("the ring is whole");

                return Ok(());
            }

            self.ring.advance(Duration::from_secs(1)).await;
        }

        Err(format!("the ring regains all replicas: {:?}", self.sets()))
    }
}

async fn run_episodes(ring: &DiskRing, faults: Faults) -> Verdict {
    let mut copies = Copies::default();

    let has_defaults = ring.workload.settings.consistency.is_none();

    for _ in 0..1 + usize::from(has_defaults || ring.rng.hits(0.4)) {
        if has_defaults {
            resizing::shrink_and_grow(ring).await?;
            reboots::reboot_any_node(ring).await?;
        }

        episodes::run(ring, &mut copies, faults).await?;
    }

    Ok(())
}

async fn call_through_episodes(ring: &DiskRing, faults: Faults) -> Verdict {
    let is_over = Cell::new(false);
    let callers = join_all((0..CALLERS).map(|_| load::run_caller(ring, &is_over)));

    let episodes = async {
        let verdict = run_episodes(ring, faults).await;
        is_over.set(true);

        verdict
    };

    futures::join!(callers, episodes).1
}

/// Timers, messages, sends and jobs may still be on their way, so only a violation that lasts counts.
async fn check_at_rest(ring: &DiskRing) -> Verdict {
    ring.ring.advance(load::TIMER_MAX).await;

    let deadline = ring.ring.elapsed() + HOLD_MAX;
    while ring.ring.elapsed() < deadline && workload::is_work_held_back(ring).await? {
        ring.ring.advance(Duration::from_secs(1)).await;
    }

    for _ in 0..ATTEMPTS_MAX {
        if workload::check(ring).await.is_ok() {
            return Ok(());
        }
    }

    workload::check(ring).await
}

async fn run(ring: &DiskRing, faults: Faults) -> Verdict {
    for _ in 0..ring.workload.settings.nodes {
        ring.join().await;
    }

    ring.become_whole().await?;
    call_through_episodes(ring, faults).await?;
    check_at_rest(ring).await
}

#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    verdict: Verdict,
    timeline: Vec<String>,
    work: Work,
}

impl Outcome {
    /// A violation is followed by the timeline.
    fn report(self) -> Verdict {
        self.verdict.map_err(|violation| format!("{violation}\n  {}", self.timeline.join("\n  ")))
    }
}

fn run_seed(seed: u64) -> Outcome {
    let settings = draw_settings(seed);
    let timeline = Timeline::default();
    let mut work = Work::default();

    let seed_run = async {
        let builder = TestRing::builder().partitions(settings.partitions);
        let workload = |ring: &TestRing| Witnessed::new(ring, settings, timeline.clone());
        let ring = DiskRing::with(builder, seed, settings.storage, workload).await;

        let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));
        ring.workload.note(format!("{settings:?}"));

        let verdict = tokio::select! {
            biased;
            () = ring.run_stream() => unreachable!(),
            verdict = run(&ring, Faults::selected()) => verdict,
        };

        work = ring.workload.work();
        verdict
    };

    // A node that cannot start or leave makes the test ring panic, and the timeline is needed then too.
    let verdict = catch_unwind(AssertUnwindSafe(|| simulate(seed_run)));
    let verdict = verdict.unwrap_or_else(|_| Err("nothing panics: see above".to_owned()));

    Outcome { verdict, timeline: timeline.lock().unwrap().clone(), work }
}

#[test]
fn no_single_disk_or_clock_loses_a_turn() {
    let seeds = seeds::selected("SIM_DISK_SEEDS", FEW);
    let count = seeds.clone().count();
    let total = Cell::new(Work::default());

    seeds::assert_all_pass(seeds, "sim-disks", |seed| {
        let outcome = run_seed(seed);
        total.update(|total| total.plus(outcome.work));

        outcome.report()
    });

    let total = total.get();
    println!("{count} seeds: {total:?}");

    // A single seed may spend nearly all its time in an outage.
    assert!(count < FEW.count() || total.reaches(WORK_PER_SEED_MIN, count), "too little work was done");
}

#[test]
fn the_same_seed_produces_the_same_faults_and_work() {
    assert_eq!(run_seed(1), run_seed(1));
}

#[test]
fn each_guard_of_recovery_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, |seed| run_seed(seed).report());
}
