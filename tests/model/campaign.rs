//! Runs a range of seeds, and tallies the violations by kind.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::checks::{Violation, check};
use crate::database::Engine;
use crate::front::Front;
use crate::request::Command;
use crate::run::run;
use crate::scenario::{Feature, Scenario};

#[derive(Default)]
pub(crate) struct Tally {
    seeds: u64,
    operations: usize,
    /// For each kind, the seeds that show it and the shortest description.
    violations: BTreeMap<&'static str, (BTreeSet<u64>, String)>,
    /// The combinations that succeeded at least once.
    pub(crate) covered: BTreeSet<(Command, Front)>,
}

impl Tally {
    fn add(&mut self, seed: u64, Violation { kind, detail }: Violation) {
        let example = format!("seed {seed}: {detail}");
        let (seeds, shortest) = self.violations.entry(kind).or_insert_with(|| (BTreeSet::new(), example.clone()));
        seeds.insert(seed);

        if example.len() < shortest.len() {
            *shortest = example;
        }
    }

    #[track_caller]
    pub(crate) fn assert_clean(&self) {
        println!("{self}");
        assert!(self.violations.is_empty(), "the cache differs from the model; `make model SEED=n` prints a history");
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, (_, example)) in &self.violations {
            writeln!(f, "{kind}, {example}\n")?;
        }

        for (kind, (seeds, _)) in &self.violations {
            writeln!(f, "{:>6} {kind}, seeds {:?}", seeds.len(), seeds.iter().take(8).collect::<Vec<_>>())?;
        }

        let failed: BTreeSet<_> = self.violations.values().flat_map(|(seeds, _)| seeds).collect();
        write!(f, "{} of {} seeds failed; {} operations", failed.len(), self.seeds, self.operations)
    }
}

/// Prints the history if there is only one seed.
pub(crate) fn campaign(seeds: Range<u64>, without: &[Feature], engine: Engine<'_>) -> Tally {
    let mut tally = Tally::default();
    for seed in seeds.clone() {
        let scenario = Scenario::draw(seed, without);
        tally.seeds += 1;

        let Ok(history) = catch_unwind(AssertUnwindSafe(|| run(&scenario, engine))) else {
            tally.add(seed, Violation::new("panic", "see the message above"));
            continue;
        };

        if seeds.end - seeds.start == 1 {
            println!("{scenario:?}\n{history}");
        }

        tally.operations += history.operations.len();
        let succeeded = history.operations.iter().filter(|operation| operation.outcome.is_ok());
        tally.covered.extend(succeeded.filter_map(|operation| Some((operation.request()?.command, operation.front))));

        for violation in check(&scenario, &history) {
            tally.add(seed, violation);
        }
    }

    tally
}
