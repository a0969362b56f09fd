//! Deterministic simulation of one partition: its nodes, its claim, and a network that drops, delays, duplicates and
//! reorders messages.
//!
//! A run is determined by its seed and returns the first violated invariant. Faults are injected first; then everything
//! heals, and all replicas must converge. Start at `ReplicaSim::run`.

mod checker;
mod owner;
mod service;
mod takeover;
mod world;

use std::collections::BTreeMap;

use world::ReplicaSim;

/// Default number of seeds. Debug builds, which check every change, run a tenth; `make rules` runs them all.
const SEEDS: u64 = if cfg!(debug_assertions) { 30 } else { 300 };

pub(super) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

pub(super) fn run_seed(seed: u64) -> Result<BTreeMap<&'static str, u64>, String> {
    let mut world = ReplicaSim::new(seed, false);
    world.run()?;

    let commits = world.checker.commits;
    world.counts.insert("commit", commits);
    Ok(world.counts)
}

/// `REPLICA_SEEDS=<n>` sets the number of seeds.
#[test]
fn committed_writes_survive_and_replicas_converge() {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in 1..=env_number("REPLICA_SEEDS").unwrap_or(SEEDS) {
        match run_seed(seed) {
            Ok(seed_counts) => {
                seed_counts.into_iter().for_each(|(label, count)| *counts.entry(label).or_default() += count)
            }
            Err(reason) => {
                panic!("{reason}\nREPLICA_SEED={seed} cargo test --lib replica::tests::sim::one_seed -- --nocapture")
            }
        }
    }

    eprintln!("{counts:#?}");
}

/// `REPLICA_SEED=<n> cargo test --lib replica::tests::sim::one_seed -- --nocapture` replays one seed with its history.
#[test]
fn one_seed() {
    let Some(seed) = env_number("REPLICA_SEED") else { return };

    let mut world = ReplicaSim::new(seed, true);
    let result = world.run();
    world.history.iter().flatten().for_each(|line| eprintln!("{line}"));
    assert_eq!(result, Ok(()));
}
