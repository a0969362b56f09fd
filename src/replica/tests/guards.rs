//! Disables each replication guard in turn, to show that the simulation fails without it.

use std::collections::BTreeMap;

use super::sim::{env_number, run_seed};
use crate::types::guard::{Guard, without};

/// The guards of this module and of its service contract, each with the lowest seed that fails without it.
const FAILING_SEEDS: &[(Guard, u64)] = &[
    (Guard::ReplicaPrev, 1),
    (Guard::ReplicaPromise, 65),
    (Guard::ReplicaEpoch, 9),
    (Guard::ReplicaLate, 73),
    (Guard::ReplicaWhole, 5),
    (Guard::BothSets, 1),
    (Guard::CaughtUpCounts, 5),
    (Guard::ClearBeforeCopy, 1),
    (Guard::NewestWins, 2),
    (Guard::ConfirmAfterExecution, 1),
    (Guard::ConfirmByAll, 1),
];

#[test]
fn each_replication_guard_has_a_seed_that_fails_without_it() {
    for (guard, seed) in FAILING_SEEDS {
        let result = {
            let _off = without(&[*guard]);
            run_seed(*seed)
        };

        assert!(result.is_err(), "seed {seed} without {} breaks nothing any more", guard.name());
        assert!(run_seed(*seed).is_ok(), "seed {seed}");
    }
}

/// `REPLICA_GUARDS=<n> cargo test --lib search_for_seeds -- --nocapture` tries `n` seeds per guard. It prints each
/// violation with its count and lowest seed.
#[test]
fn search_for_seeds_that_need_each_replication_guard() {
    let Some(seeds) = env_number("REPLICA_GUARDS") else { return };
    for (guard, _) in FAILING_SEEDS {
        let _off = without(&[*guard]);
        let mut found: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        for seed in 1..=seeds {
            let Err(reason) = run_seed(seed) else { continue };
            let violation = reason.split(": ").nth(1).unwrap_or(&reason).to_owned();
            found.entry(violation).or_insert((0, seed)).0 += 1;
        }

        eprintln!("{:24} {found:?}", guard.name());
    }
}
