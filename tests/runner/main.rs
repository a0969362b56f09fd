//! The test runner behind `make test`. Arguments select the tests whose full name contains one of them.
//! With `--long`, it runs the long tests instead of the others.
//!
//! `cargo test` runs one test program at a time, with one test per core. Most tests here wait for servers and leases,
//! so that leaves the machine idle, and it cannot report a test as skipped. This runner starts each test as its own
//! process and runs tests that compute beside tests that wait.
//!
//! Environment: `TEST_JOBS` is the number of waiting tests that run at once. With `NO_SKIPS=1` a skipped test fails
//! the run.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, clippy::disallowed_methods, unreachable_pub)]

mod catalog;
mod execution;
mod report;
#[allow(dead_code)] // only the marker is used here
#[path = "../common/skip.rs"]
mod skip;

use std::process::ExitCode;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use catalog::{Class, Test};
use report::Report;

const TEST_LIMIT: Duration = Duration::from_secs(15 * 60);

fn main() -> ExitCode {
    let mut filters: Vec<String> = std::env::args().skip(1).collect();
    let wants_long = filters.iter().any(|argument| argument == "--long");
    filters.retain(|argument| argument != "--long");

    let mut tests = catalog::discover();
    tests.retain(|test| filters.is_empty() || filters.iter().any(|filter| test.name.contains(filter)));

    let (tests, others): (Vec<Test>, Vec<Test>) = tests.into_iter().partition(|test| test.is_long() == wants_long);
    if !others.is_empty() {
        let target = if wants_long { "test" } else { "test-long" };
        println!("`make {target}` runs {} other tests", others.len());
    }

    if tests.is_empty() {
        println!("no test matches {filters:?}");
        return ExitCode::FAILURE;
    }

    let cores = thread::available_parallelism().map_or(1, usize::from);
    let waiting_jobs = match std::env::var("TEST_JOBS") {
        Ok(text) => text.parse::<std::num::NonZeroUsize>().expect("TEST_JOBS must be a positive number").get(),
        Err(_) => (3 * cores).min(12),
    };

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
        scope.spawn(|| run_class(Class::Computing, cores));
        run_class(Class::Waiting, waiting_jobs);
        run_class(Class::Exclusive, 1);
    });

    let allows_skips = std::env::var_os("NO_SKIPS").is_none_or(|value| value != "1");
    if report.finish(allows_skips) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(test: &Test, report: &Report) {
    let started = std::time::Instant::now();
    let outcome = execution::execute(test.command(), TEST_LIMIT);
    report.record(&test.name, outcome, started.elapsed());
}
