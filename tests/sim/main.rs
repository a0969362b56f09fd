//! Deterministic simulation of whole rings: real nodes on in-memory fakes of the store and bus, in simulated time,
//! driven by one seed.
//!
//! - `cargo test --test sim` runs a few seeds and a sample of the regression seeds.
//! - `make sim-short` runs all regression seeds, optimised.
//! - `make sim SEEDS=a..b` runs a campaign (`SIM_SEEDS=a..b`).
//! - `make sim` resumes the last campaign (`SIM_SEEDS=`).
//! - `make sim SEED=n` replays one seed and prints its timeline (`SIM_SEED=n`).
//! - `make sim-state SEEDS=a..b` simulates the stateful service (`SIM_STATE_SEEDS=a..b`).
//! - `make sim-jobs SEEDS=a..b` simulates its jobs (`SIM_JOB_SEEDS=a..b`).
//! - `make sim-disks SEEDS=a..b` simulates its bad disks and wrong clocks (`SIM_DISK_SEEDS=a..b`).
//! - `make sim-streams SEEDS=a..b` simulates stream consumers (`SIM_STREAM_SEEDS=a..b`).
//! - `make sim-memory SEEDS=a..b` simulates caches that are short of memory (`SIM_MEMORY_SEEDS=a..b`).
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod availability;
mod ballast;
mod bursts;
mod campaign;
mod change_log;
mod convergence;
mod disks;
mod fault_counts;
#[allow(dead_code)]
#[path = "../memory/planner/flow.rs"]
mod flow;
mod generator;
mod guards;
mod history;
mod invariants;
mod jetstream;
mod jobs;
mod link_faults;
mod link_model;
mod load;
mod lost_bucket;
mod memory;
#[allow(dead_code)]
#[path = "../memory/planner/optimum.rs"]
mod optimum;
mod panics;
mod regressions;
mod run;
mod schedule;
mod seeds;
mod sends;
mod service;
mod state;
mod streams;
mod values;
mod watch_cursors;
mod watches;
mod ways;
mod workers;
mod world;

use campaign::Campaign;
use history::Timeline;
use run::{REQUESTS_MIN, replay, run_seed};

/// Seeds that a default `cargo test` runs.
const FEW: std::ops::Range<u64> = 1..9;

/// Sampling step for the known seeds, which take twenty times as long unoptimised. `make sim-short`, which every change
/// must pass, sets `SIM_KNOWN=all` to run them all.
fn sampled() -> usize {
    let all = !cfg!(debug_assertions) || std::env::var("SIM_KNOWN").is_ok_and(|known| known == "all");
    if all { 1 } else { 8 }
}

/// The system allocator would take a seventh of the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[test]
fn no_invariant_breaks_in_a_few_seeds() {
    for seed in FEW {
        let outcome = run_seed(seed);
        assert_eq!(outcome.broken, None, "seed {seed} ({:?}); replay it: make sim SEED={seed}", outcome.fault_class);
        assert!(outcome.requests >= REQUESTS_MIN && outcome.changes > 0, "seed {seed}");
    }
}

#[test]
fn regression_seeds_pass() {
    for (seed, broke) in regressions::SEEDS.iter().step_by(sampled()) {
        assert_eq!(run_seed(*seed).broken, None, "seed {seed}, which once broke {broke}");
    }
}

#[test]
fn the_same_seed_produces_the_same_history() {
    for seed in [2, 3, 5, link_faults::FIRST_SEED, ways::FIRST_SEED + 5, ballast::FIRST_SEED, bursts::FIRST_SEED] {
        let [first, second] = [replay(seed, Timeline::Kept), replay(seed, Timeline::Kept)];
        let text = |outcome: &run::Outcome| outcome.timeline.iter().map(ToString::to_string).collect::<Vec<_>>();
        let first = text(&first);
        let second = text(&second);
        assert!(first.len() > 1000, "{}", first.len());

        let differs = first.iter().zip(&second).find(|(one, other)| one != other);
        assert_eq!(differs, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
    }
}

/// Runs the campaign given by `SIM_SEEDS`. Does nothing if it is unset.
#[test]
fn campaign() {
    let Ok(seeds) = std::env::var("SIM_SEEDS") else { return };

    let campaign = match seeds.split_once("..") {
        Some((from, to)) => Campaign::over(from.trim().parse().unwrap()..to.trim().parse().unwrap()),
        None if seeds.trim().is_empty() => Campaign::unfinished().expect("no campaign to go on with: give SEEDS=a..b"),
        None => panic!("SIM_SEEDS is {seeds:?}, expected a..b"),
    };

    let done = campaign.run();
    done.summary();
    assert!(done.failed.is_empty(), "{} seeds failed", done.failed.len());
    assert_eq!(done.never_fired(), Vec::<String>::new(), "these faults never fired");
}

/// Replays `SIM_SEED` and prints its timeline. Does nothing if it is unset.
#[test]
fn one_seed() {
    let Ok(seed) = std::env::var("SIM_SEED") else { return };

    let outcome = replay(seed.trim().parse().unwrap(), Timeline::Printed);
    println!(
        "seed {seed} ({:?}): {} requests, {} ok, {} unknown, {} refused, {} changes of ownership",
        outcome.fault_class, outcome.requests, outcome.ok, outcome.unknown, outcome.refused, outcome.changes
    );

    println!("{:?}", outcome.fired.0);
    assert_eq!(outcome.broken, None);
}
