//! The runner of `make test` tells passed, failed and skipped tests apart, and gives each test one tier.

#[path = "../runner/execution.rs"]
mod execution;
#[path = "../runner/report.rs"]
mod report;
#[allow(dead_code)] // The runner uses the rest.
#[path = "../runner/tiers.rs"]
mod tiers;

use std::process::Command;
use std::time::Duration;

use execution::{Outcome, execute};
use report::Report;
use tiers::Tier;

use crate::common::skip;

const LIMIT: Duration = Duration::from_secs(60);

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

#[test]
fn a_test_that_lacks_its_tool_is_skipped_and_the_tool_is_named() {
    let message = *std::panic::catch_unwind(|| skip::skip("a tool")).unwrap_err().downcast::<String>().unwrap();
    let after_skipping = |script: &str, limit: Duration| {
        let mut test = shell(&format!("echo 'thread panicked at skip.rs'; echo \"$MESSAGE\" >&2; {script}"));
        test.env("MESSAGE", &message);
        execute(test, limit)
    };

    assert_eq!(after_skipping("exit 101", LIMIT), Outcome::Skipped { missing_tool: "a tool".to_owned() });
    assert!(matches!(after_skipping("echo 'thread panicked at a.rs'; exit 101", LIMIT), Outcome::Failed { .. }));
    assert!(matches!(after_skipping("exec sleep 60", Duration::from_millis(300)), Outcome::Failed { .. }));
}

#[test]
fn a_test_that_fails_or_hangs_is_reported_with_its_output() {
    assert_eq!(execute(shell("true"), LIMIT), Outcome::Passed);
    assert_eq!(execute(shell("echo no; exit 101"), LIMIT), Outcome::Failed { output: "no\n\nexit status: 101".into() });

    let hung = execute(shell("exec sleep 60"), Duration::from_millis(50));
    assert_eq!(hung, Outcome::Failed { output: "\nkilled after 50ms".into() });
}

#[test]
fn a_failure_fails_the_run_and_a_skip_does_so_only_if_skips_are_forbidden() {
    let succeeds = |outcome: Outcome, allows_skips: bool| {
        let report = Report::new(2);
        report.record("first", Outcome::Passed, Duration::ZERO);
        report.record("second", outcome, Duration::ZERO);

        report.finish(allows_skips)
    };

    let skipped = || Outcome::Skipped { missing_tool: "a tool".to_owned() };
    assert!(succeeds(Outcome::Passed, false) && succeeds(skipped(), true));
    assert!(!succeeds(skipped(), false) && !succeeds(Outcome::Failed { output: String::new() }, true));
}

#[test]
fn the_summary_lists_the_ten_slowest_tests_slowest_first() {
    let report = Report::new(12);
    for seconds in [3, 12, 1, 7, 5, 11, 2, 9, 4, 10, 6, 8] {
        report.record(&format!("test-{seconds}"), Outcome::Passed, Duration::from_secs(seconds));
    }

    let slowest = report.slowest();
    assert_eq!(slowest.len(), 10);
    assert_eq!([slowest[0].trim(), slowest[9].trim()], ["12.0s test-12", "3.0s test-3"]);
}

#[test]
fn each_test_is_in_a_tier_that_builds_its_program() {
    for (name, tier) in [
        ("lib::cache::a_test", Tier::Test),
        ("new_program::a_test", Tier::Test),
        ("processes::manual::a_test", Tier::Test),
        ("processes::admission::a_test", Tier::Checks),
        ("processes::workers::any_stream::a_test::oldest", Tier::Checks),
        ("faults::crash::a_test", Tier::Checks),
        ("faults::slow_links::a_test", Tier::ReleaseCheck),
        ("faults::rolling_upgrade::a_test", Tier::Checks),
        ("processes::workers::upgrade::a_test", Tier::Checks),
    ] {
        assert_eq!(Tier::of(name), tier, "{name}");
        assert!(tiers::is_built_by_its_tier(name), "{name}");
    }

    assert!(!tiers::is_built_by_its_tier("released::a_test::oldest"));
}

#[test]
fn a_prefix_that_matches_no_test_of_its_program_is_reported() {
    assert_eq!(tiers::stale_prefix(&["model::a_test"]), None);
    assert!(tiers::stale_prefix(&["processes::a_test"]).is_some_and(|prefix| prefix.starts_with("processes::")));
}
