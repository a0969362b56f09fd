//! The test runner behind `make test`. Arguments select the tests whose full name contains one of them.
//! `--tier=checks` and `--tier=release-check` run another [`Tier`], and `--no-run` only builds the tests.
//!
//! `cargo test` runs one test program at a time, with one test per core. Most tests here wait for servers and leases,
//! so that leaves the machine idle, and it cannot report a test as skipped. This runner starts each test as its own
//! process and runs tests that compute beside tests that wait.
//!
//! Environment: `TEST_JOBS` is the number of waiting tests that run at once. With `NO_SKIPS=1` a skipped test fails
//! the run. `TEST_FEATURES` has cargo's feature flags.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, clippy::disallowed_methods, unreachable_pub)]

mod catalog;
mod execution;
mod report;
#[allow(dead_code)] // only the marker is used here
#[path = "../common/skip.rs"]
mod skip;
mod tiers;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use catalog::{Class, Test};
use report::Report;
use tiers::Tier;

const TEST_LIMIT: Duration = Duration::from_secs(15 * 60);

fn main() -> ExitCode {
    let (options, filters): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|argument| argument.starts_with("--"));

    let mut tier = Tier::Test;
    let mut only_builds = false;
    for option in options {
        match option.as_str() {
            "--tier=checks" => tier = Tier::Checks,
            "--tier=release-check" => tier = Tier::ReleaseCheck,
            "--no-run" => only_builds = true,
            _ => {
                println!("unknown option {option}: expected --tier=checks, --tier=release-check or --no-run");
                return ExitCode::FAILURE;
            }
        }
    }

    let programs = catalog::build(tier);
    if only_builds {
        return ExitCode::SUCCESS;
    }

    match run_tier(programs, tier, &filters) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(problem) => {
            println!("{problem}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether the run succeeded, or why it did not start.
fn run_tier(programs: Vec<(String, String)>, tier: Tier, filters: &[String]) -> Result<bool, String> {
    let waiting_jobs = waiting_jobs(tier)?;
    let tests = select(catalog::discover(programs), tier, filters)?;

    Ok(run_all(&tests, waiting_jobs))
}

/// The tests of `tier` that match a filter. Each filter must match a test.
fn select(mut tests: Vec<Test>, tier: Tier, filters: &[String]) -> Result<Vec<Test>, String> {
    let names: Vec<&str> = tests.iter().map(|test| test.name.as_str()).collect();
    if let Some(prefix) = tiers::stale_prefix(&names) {
        return Err(format!("tests/runner/tiers.rs lists {prefix}, but no test's name starts with that"));
    }

    if let Some(name) = names.iter().find(|name| !tiers::is_built_by_its_tier(name)) {
        return Err(format!("{name} would never run: list its program for its tier in tests/runner/tiers.rs"));
    }

    for filter in filters {
        let matching = names.iter().filter(|name| name.contains(filter.as_str()));
        let has_match = matching.clone().any(|name| Tier::of(name) == tier);

        // A filter may also name a program that this tier does not build.
        let mut targets: BTreeSet<&str> = matching.map(|name| tiers::target_of(name)).collect();
        targets.extend(tiers::target_of_program(filter));
        targets.remove(tier.make_target());

        let commands: Vec<String> = targets.iter().map(|target| command_for(target, filter)).collect();
        let commands = commands.join(" and ");
        let target = tier.make_target();

        match (has_match, commands.is_empty()) {
            (true, true) => {}
            (true, false) => println!("note: more tests match {filter:?} in {commands}"),
            (false, false) => return Err(format!("no test of `make {target}` matches {filter:?}; run {commands}")),
            (false, true) => {
                let hint = "check the spelling, or start it with the test's program, such as `faults::`";
                return Err(format!("no test of `make {target}` matches {filter:?}; {hint}"));
            }
        }
    }

    tests.retain(|test| filters.is_empty() || filters.iter().any(|filter| test.name.contains(filter)));
    tests.retain(|test| Tier::of(&test.name) == tier);

    Ok(tests)
}

fn command_for(target: &str, filter: &str) -> String {
    match target {
        tiers::SIMULATION_TARGET => format!("`make {target}`"),
        _ => format!("`make {target} ONLY={filter}`"),
    }
}

/// How many waiting tests run at once.
fn waiting_jobs(tier: Tier) -> Result<usize, String> {
    let Ok(text) = std::env::var("TEST_JOBS") else {
        return Ok((tier.waiting_jobs_per_core() * cores()).min(12));
    };

    let jobs = text.parse().map_err(|_| format!("TEST_JOBS is {text:?}, but must be a number of at least 1"));
    jobs.map(NonZeroUsize::get)
}

fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Returns whether the run succeeded.
fn run_all(tests: &[Test], waiting_jobs: usize) -> bool {
    let report = Report::new(tests.len());
    let run_class = |class: Class, jobs: usize| {
        let queue = Mutex::new(tests.iter().filter(|test| test.class == class));
        let next = || queue.lock().unwrap().next();
        thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| std::iter::from_fn(next).for_each(|test| run(test, &report)));
            }
        });
    };

    thread::scope(|scope| {
        scope.spawn(|| run_class(Class::Computing, cores()));
        run_class(Class::Waiting, waiting_jobs);
        run_class(Class::Exclusive, 1);
    });

    let allows_skips = std::env::var_os("NO_SKIPS").is_none_or(|value| value != "1");
    report.finish(allows_skips)
}

fn run(test: &Test, report: &Report) {
    let started = std::time::Instant::now();
    let outcome = execution::execute(test.command(), TEST_LIMIT);
    report.record(&test.name, outcome, started.elapsed());
}
