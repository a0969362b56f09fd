//! Prints a line for each finished test, and the summary.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::execution::Outcome;

const SLOWEST_SHOWN: usize = 10;
const SLOWEST_MODULES_SHOWN: usize = 15;

pub struct Report {
    total: usize,
    started: Instant,
    finished: Mutex<Vec<FinishedTest>>,
}

struct FinishedTest {
    name: String,
    outcome: Outcome,
    duration: Duration,
}

impl Report {
    pub fn new(total: usize) -> Self {
        println!("running {total} tests");
        Self { total, started: Instant::now(), finished: Mutex::default() }
    }

    pub fn record(&self, name: &str, outcome: Outcome, duration: Duration) {
        // Held while printing, so that the output of two failures is not interleaved.
        let mut finished = self.finished.lock().unwrap();
        let progress = format!("[{:4}/{}] {:6.1}s", finished.len() + 1, self.total, duration.as_secs_f64());
        match &outcome {
            Outcome::Passed => println!("{progress} ok      {name}"),
            Outcome::Skipped { missing_tool } => println!("{progress} SKIPPED {name}: needs {missing_tool}"),
            Outcome::Failed { output } => println!("{progress} FAILED  {name}\n{output}\n"),
        }

        finished.push(FinishedTest { name: name.to_owned(), outcome, duration });
    }

    /// A line for each of the slowest tests, slowest first.
    pub fn slowest(&self) -> Vec<String> {
        let finished = self.finished.lock().unwrap();
        let mut tests: Vec<&FinishedTest> = finished.iter().collect();
        tests.sort_by_key(|test| Reverse(test.duration));
        tests.truncate(SLOWEST_SHOWN);

        tests.iter().map(|test| format!("{:6.1}s {}", test.duration.as_secs_f64(), test.name)).collect()
    }

    /// A line for each of the modules whose tests took longest in total, slowest first.
    fn slowest_modules(&self) -> Vec<String> {
        let finished = self.finished.lock().unwrap();
        let mut totals = BTreeMap::<&str, Duration>::new();

        for test in finished.iter() {
            let module = test.name.rsplit_once("::").map_or("", |(module, _)| module);
            *totals.entry(module).or_default() += test.duration;
        }

        let mut totals = Vec::from_iter(totals);
        totals.sort_by_key(|(_, total)| Reverse(*total));
        totals.truncate(SLOWEST_MODULES_SHOWN);

        totals.iter().map(|(module, total)| format!("module {module} took {} s", total.as_secs())).collect()
    }

    /// Prints the summary and returns whether the run succeeded.
    pub fn finish(self, allows_skips: bool) -> bool {
        let mut passed = 0;
        let mut failed = 0;
        let mut skipped = 0;

        println!("\nslowest tests (those without servers run at low priority):\n{}", self.slowest().join("\n"));
        println!("\n{}", self.slowest_modules().join("\n"));
        println!("\nfinished in {} s", self.started.elapsed().as_secs());

        for FinishedTest { name, outcome, .. } in self.finished.into_inner().unwrap() {
            match outcome {
                Outcome::Passed => passed += 1,
                Outcome::Skipped { missing_tool } => {
                    skipped += 1;
                    println!("skipped: {name}: needs {missing_tool}");
                }
                Outcome::Failed { .. } => {
                    failed += 1;
                    println!("failed: {name}");
                }
            }
        }

        if skipped > 0 {
            println!("`make test-tools` installs the missing tools");
        }

        println!("{passed} passed, {failed} failed, {skipped} skipped");
        failed == 0 && (allows_skips || skipped == 0)
    }
}
