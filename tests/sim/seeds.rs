//! Selects the seeds of the smaller simulations, and finds those that need a guard.

use std::cell::Cell;
use std::ops::Range;

use nats_ring::internals::types::guard::{Guard, without};

/// How many seeds are tried, from the recorded one on, if a change of timing has made that one pass.
const GUARD_SEEDS_MAX: u64 = 100;

/// Fewer seeds are a replay, and may all have spent their time in outages.
const SEEDS_FOR_WORK_MIN: usize = 6;

thread_local! {
    /// A simulation runs on the thread of its test.
    static WORK_DONE: Cell<usize> = const { Cell::new(0) };
}

/// The range `a..b` in this environment variable.
pub(crate) fn selected(variable: &str, default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(variable) else { return default };
    let (first, end) = text.split_once("..").unwrap_or_else(|| panic!("{variable} is a..b"));

    first.parse().expect("a seed")..end.parse().expect("a seed")
}

/// `caught` lists, for each guard, a seed that fails without it, and the invariant that it then breaks.
pub(crate) fn assert_guards_are_needed(caught: &[(Guard, u64, &str)], run_seed: impl Fn(u64) -> Result<(), String>) {
    for &(guard, recorded, invariant) in caught {
        let breaks_invariant = |seed: &u64| {
            let _off = without(&[guard]);
            run_seed(*seed).is_err_and(|violation| violation.starts_with(invariant))
        };

        let seed = (recorded..recorded + GUARD_SEEDS_MAX).find(breaks_invariant);
        let seed = seed.unwrap_or_else(|| panic!("no seed fails without {}", guard.name()));

        println!("{:24} seed {seed}", guard.name());
        assert_eq!(run_seed(seed), Ok(()), "seed {seed} with {}", guard.name());
    }
}

/// `SIM_GUARDS` names guards to switch off, to find a seed that needs them. `target` is the one that replays a seed.
pub(crate) fn assert_all_pass(seeds: Range<u64>, target: &str, run_seed: impl Fn(u64) -> Result<(), String>) {
    let _off = without(&crate::guards::asked().concat());

    let fails = |seed: &u64| run_seed(*seed).inspect_err(|violation| println!("seed {seed}: {violation}")).is_err();
    let failed = Vec::from_iter(seeds.clone().filter(fails));

    assert!(failed.is_empty(), "{failed:?} of {seeds:?} failed; replay one with: SIM_LOG=1 make {target} SEEDS=a..b");
}

/// Counts what shows that a seed has tested something, such as its successful calls.
pub(crate) fn record_work(amount: usize) {
    WORK_DONE.set(WORK_DONE.get() + amount);
}

/// Checks the average, because a single seed may spend nearly all its time in an outage.
pub(crate) fn assert_enough_work(seeds: Range<u64>, average_min: usize, unit: &str) {
    let count = seeds.count();
    let total = WORK_DONE.take();

    println!("{count} seeds: {total} {unit}");
    assert!(count < SEEDS_FOR_WORK_MIN || total >= count * average_min, "{count} seeds had only {total} {unit}");
}
