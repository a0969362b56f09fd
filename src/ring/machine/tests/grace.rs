//! The wait for running jobs before a handoff.

use std::collections::BTreeSet;
use std::time::Duration;

use super::handoff::owning;
use super::harness::{Harness, id, name, plan, timing};
use crate::ring::io::Input;
use crate::types::PartitionId;

const PARTITION: PartitionId = PartitionId::new(0);
/// Longer than a drain may take without progress.
const GRACE_MS: u64 = 100_000;
const NOTHING: [&str; 0] = [];

fn plan_for(harness: &mut Harness, version: u64, owner: &str) -> Vec<String> {
    harness.see(plan(version, &[(id("n2", 1), 1), (id("n1", 1), 5)], &[], owner))
}

/// `n1` waits for its jobs, before it hands its partition to `n2`.
fn waiting() -> Harness {
    let mut harness = owning();
    harness.feed(Input::JobGrace(Duration::from_millis(GRACE_MS)));
    assert_eq!(plan_for(&mut harness, 2, "n2"), ["grace 0 e4"]);

    harness
}

fn jobs_ended(harness: &Harness) -> Input {
    Input::JobsEnded { op: harness.machine.state.slot(PARTITION).grace.unwrap().op, partition: PARTITION }
}

#[test]
fn requests_are_parked_only_once_the_jobs_have_ended_and_the_wait_takes_no_slot() {
    let mut harness = waiting();
    assert_eq!(harness.machine.state.slots.moving(), 0);

    assert_eq!(harness.feed(jobs_ended(&harness)), ["park 0 e4"]);
}

#[test]
fn a_cancelled_move_starts_jobs_again_and_its_report_does_not_end_the_next_grace() {
    let mut harness = waiting();
    let outdated = jobs_ended(&harness);

    assert_eq!(plan_for(&mut harness, 3, "n1"), ["cancel grace 0"]);
    assert_eq!(plan_for(&mut harness, 4, "n2"), ["grace 0 e4"]);
    assert_eq!(harness.feed(outdated), NOTHING);
}

#[test]
fn a_failed_move_starts_jobs_again() {
    let mut harness = waiting();
    harness.feed(jobs_ended(&harness));

    assert_eq!(harness.feed(Input::Pressure { partition: PARTITION }), ["serve 0 e4", "cancel grace 0"]);
}

#[test]
fn a_move_that_waits_for_jobs_counts_as_stuck_only_after_a_failure() {
    let mut harness = waiting();
    assert_eq!(harness.machine.pending_handoffs(), 0);

    harness.feed(jobs_ended(&harness));
    assert_eq!(harness.machine.pending_handoffs(), 1);

    harness.feed(Input::Pressure { partition: PARTITION });
    harness.machine.state.slots[PARTITION.index()].move_retry_at = harness.machine.state.now;

    assert_eq!(plan_for(&mut harness, 3, "n2"), ["grace 0 e4"]);
    assert_eq!(harness.machine.pending_handoffs(), 1);
}

#[test]
fn the_wait_ends_when_the_worker_is_down_or_the_log_fails() {
    for problem in [Input::UnableToServe, Input::FailingLogs] {
        let mut harness = waiting();

        assert_eq!(harness.feed(problem(BTreeSet::from([name("n1")]))), ["park 0 e4"]);
    }
}

#[test]
fn only_the_time_that_jobs_really_take_extends_a_drain() {
    let timeout_ms = u64::try_from(timing().drain_timeout.as_millis()).unwrap();

    for have_ended in [false, true] {
        let mut harness = waiting();
        harness.feed(Input::Drain);

        if have_ended {
            harness.feed(jobs_ended(&harness));
            harness.feed(Input::JobGrace(Duration::ZERO));
        }

        let actions = harness.heartbeat_until(harness.now_ms + timeout_ms + 1000);
        assert_eq!(actions.iter().any(|action| action == "gate closed"), have_ended, "{actions:?}");
    }
}
