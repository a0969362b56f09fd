//! Shows that the seeds reach each way into the engine, and that each way needs both of its ownership checks.

use nats_ring::internals::types::guard::{Guard, without};

use super::local::LocalCase;
use super::{FIRST_SEED, WAYS, Way, selected_by};
use crate::fault_counts::Fired;
use crate::generator::{FaultClass, Scenario};
use crate::run::run_seed;

/// Maximum number of seeds that one search runs.
const SEARCH_MAX: usize = 60;

/// For each way and check, the seed at which the search starts. Record the seed that the test prints.
const EVIDENCE: &[(Way, Guard, u64)] = &[
    (Way::LocalCommand, Guard::GateBefore, 6_000_000_276),
    (Way::LocalCommand, Guard::GateAfter, 6_000_000_030),
    (Way::LocalBatch, Guard::GateBefore, 6_000_000_055),
    (Way::LocalBatch, Guard::GateAfter, 6_000_000_127),
    (Way::BundledCall, Guard::GateBefore, 6_000_000_026),
    (Way::BundledCall, Guard::GateAfter, 6_000_000_164),
    (Way::SynchronousJob, Guard::GateBefore, 6_000_000_009),
    (Way::SynchronousJob, Guard::GateAfter, 6_000_000_219),
    (Way::AsynchronousJob, Guard::GateBefore, 6_000_000_004),
    (Way::AsynchronousJob, Guard::GateAfter, 6_000_000_190),
];

/// The seeds from `first` on that select only this way and have faults. Partitions have followers if `is_replicated`,
/// and otherwise no log.
fn candidates(first: u64, way: Way, is_replicated: bool) -> impl Iterator<Item = u64> {
    let fits = move |seed: &u64| {
        let scenario = Scenario::of(*seed);
        let replication_fits = match scenario.copying {
            Some(copying) => is_replicated && copying.rules.replicas.get() > 1,
            None => !is_replicated,
        };

        scenario.ways == [way]
            && scenario.fault_class != FaultClass::Planned
            && scenario.first_nodes > 1
            && replication_fits
    };

    (first..).filter(fits).take(SEARCH_MAX)
}

/// Runs a seed that must pass, and returns its counts.
fn counts_of(seed: u64) -> Fired {
    let outcome = run_seed(seed);
    assert_eq!(outcome.broken, None, "replay it: make sim SEED={seed}");

    outcome.fired
}

/// Returns the seed's first violation without the guard, if it is an execution or a response in this way that the
/// guard would have prevented.
fn violation_without(way: Way, guard: Guard, seed: u64) -> Option<String> {
    // A local execution takes no simulated time. The gate is closed after it only if it was closed before.
    let is_masked = guard == Guard::GateAfter && matches!(way, Way::LocalCommand | Way::LocalBatch);
    let masks: &[Guard] = if is_masked { &[Guard::GateBefore] } else { &[] };
    let _masks_off = without(masks);

    let guard_off = without(&[guard]);
    let outcome = run_seed(seed);
    drop(guard_off);

    if outcome.missed_check != Some((way, guard)) {
        return None;
    }

    if is_masked && run_seed(seed).broken.is_some() {
        return None;
    }

    outcome.broken
}

#[test]
fn a_seed_reaches_the_ways_that_it_selects_and_otherwise_only_jobs() {
    // Bundles need a second node.
    let has_peers = |seed: &u64| Scenario::of(*seed).first_nodes > 2 && Scenario::of(*seed).load.plain_percent == 0;

    for first in (FIRST_SEED..).take(WAYS.len() + 1) {
        let seed = (first..).step_by(WAYS.len() + 1).find(has_peers).expect("an endless range");
        let counts = counts_of(seed);

        for way in WAYS {
            if selected_by(seed).contains(way) {
                assert!(counts.count(way) > 0, "seed {seed} does not reach {way:?}");
            } else if !matches!(way, Way::SynchronousJob | Way::AsynchronousJob) {
                assert_eq!(counts.count(way), 0, "seed {seed} reaches {way:?}");
            }
        }
    }
}

#[test]
fn local_writes_have_request_ids_wait_for_replicas_and_outlast_a_change_of_owner() {
    for way in [Way::LocalCommand, Way::LocalBatch] {
        let is_replicated = true;
        let mut seeds = candidates(FIRST_SEED, way, is_replicated);
        let mut missing = vec![LocalCase::WithRequestId, LocalCase::Replicated, LocalCase::AfterOwnerChange];

        while !missing.is_empty() {
            let seed = seeds.next().unwrap_or_else(|| panic!("no {way:?} reaches {missing:?}"));
            let counts = counts_of(seed);
            missing.retain(|case| counts.count((way, case)) == 0);
        }
    }
}

#[test]
fn each_way_fails_a_seed_when_its_ownership_check_is_switched_off() {
    let mut problems = Vec::new();

    for (way, guard, first) in EVIDENCE.iter().copied() {
        // An owner with followers may execute after its gate has closed, and relies on the check after the execution.
        let is_replicated = guard == Guard::GateAfter;
        let mut seeds = candidates(first, way, is_replicated);
        let Some((seed, violation)) = seeds.find_map(|seed| Some((seed, violation_without(way, guard, seed)?))) else {
            problems.push(format!("no {way:?} in {SEARCH_MAX} seeds fails without {guard:?}"));
            continue;
        };

        println!("(Way::{way:?}, Guard::{guard:?}, {seed}), // {violation}");

        if let Some(broken) = run_seed(seed).broken {
            problems.push(format!("seed {seed} fails with all guards: {broken}"));
        }
    }

    assert!(problems.is_empty(), "{problems:#?}");
}
