//! Mutation tests: disables one guard of the machine at a time and checks that a known seed then fails.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{Checked, number, run_seed, run_seed_with_replicas};
use crate::types::guard::{Guard, without};

type SeedRunner = fn(u64, bool) -> (Checked, Vec<String>);

/// The lowest seed that fails with these guards disabled, and the invariant it breaks.
fn lowest_failing_seed(run_seed: SeedRunner, guards: &[Guard], seeds: u64) -> Option<(u64, String)> {
    let next = AtomicU64::new(1);
    let found = AtomicU64::new(u64::MAX);
    let search = || {
        let _off = without(guards);
        let mut failed = None;
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed > seeds || seed > found.load(Ordering::Relaxed) {
                return failed;
            }

            if let Err(reason) = run_seed(seed, false).0 {
                found.fetch_min(seed, Ordering::Relaxed);
                failed = Some((seed, reason));
            }
        }
    };

    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..2).map(|_| scope.spawn(search)).collect();
        workers.into_iter().filter_map(|worker| worker.join().expect("a seed panicked: see above")).min()
    })
}

/// Guards that this simulation proves necessary, each with a seed that fails without it. Guards outside the machine, or
/// protecting properties not checked here, are covered by `tests/sim/guards.rs`.
const FAILING_SEEDS: &[(Guard, u64)] = &[
    (Guard::SelfFence, 14),
    (Guard::ClaimRevision, 4),
    (Guard::LeaseRevision, 6),
    (Guard::FullLeaseSilence, 9),
    (Guard::ObserverGap, 16),
    (Guard::TakeoverByPlan, 63),
    (Guard::GoneByIncarnation, 119),
    (Guard::AbandonByClaim, 3),
    (Guard::OwnIncarnation, 101),
    (Guard::NameObserved, 1),
    (Guard::LiveNameRefused, 1),
    (Guard::StartGrows, 5),
    (Guard::MoveDeadline, 4),
];

/// Like `FAILING_SEEDS`, with replication.
const FAILING_SEEDS_WITH_REPLICAS: &[(Guard, u64)] = &[
    (Guard::TakeoverByMember, 1),
    (Guard::MemberByIncarnation, 122),
    (Guard::PendingBeforeChange, 1),
    (Guard::JoinedBeforeChange, 1),
    (Guard::UnsettledSet, 20),
    (Guard::CaughtUpFirst, 27),
    (Guard::SuspendLimit, 220),
    (Guard::WaitBeforeEmptyStart, 220),
];

fn assert_guards_are_needed(run_seed: SeedRunner, failing_seeds: &[(Guard, u64)]) {
    for (guard, seed) in failing_seeds {
        assert_eq!(run_seed(*seed, false).0, Ok(()), "seed {seed}");

        let _off = without(&[*guard]);
        assert!(run_seed(*seed, false).0.is_err(), "seed {seed} without {} breaks nothing any more", guard.name());
    }
}

#[test]
fn without_a_guard_of_the_in_sync_set_a_seed_breaks_that_is_sound_with_it() {
    assert_guards_are_needed(run_seed_with_replicas, FAILING_SEEDS_WITH_REPLICAS);
}

#[test]
fn without_a_guard_of_the_machine_a_seed_breaks_that_is_sound_with_it() {
    assert_guards_are_needed(run_seed, FAILING_SEEDS);
}

/// `RING_GUARDS=<n> cargo test --lib search_for_seeds --
/// --nocapture` searches `n` seeds for each guard; with `RING_GUARD=<name>`, for that guard only.
#[test]
fn search_for_seeds_that_show_a_guard_to_be_needed() {
    let Some(seeds) = number("RING_GUARDS") else { return };

    let only = std::env::var("RING_GUARD").ok();
    for guard in Guard::ALL.iter().filter(|guard| only.as_deref().is_none_or(|only| only == guard.name())) {
        eprintln!("{:24} {:?}", guard.name(), lowest_failing_seed(run_seed, &[*guard], seeds));
    }
}

/// The same for the guards of the in-sync set.
#[test]
fn search_for_seeds_that_show_a_guard_of_the_in_sync_set_to_be_needed() {
    let Some(seeds) = number("RING_GUARDS") else { return };

    let only = std::env::var("RING_GUARD").ok();
    let selected = |guard: &Guard| only.as_deref().is_none_or(|only| only == guard.name());
    for (guard, _) in FAILING_SEEDS_WITH_REPLICAS.iter().filter(|(guard, _)| selected(guard)) {
        eprintln!(
            "{:24} {:?} with replicas",
            guard.name(),
            lowest_failing_seed(run_seed_with_replicas, &[*guard], seeds)
        );
    }
}
