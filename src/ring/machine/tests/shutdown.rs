//! Leaving the ring: drains, hung hooks and giving up.

use std::time::Duration;

use super::harness::{HEARTBEAT_MS, Harness, LEASE_MS, claim, id, lease, member, no_response, plan, timing};
use crate::coord::{CasError, ClaimState, LeaseState, Record};
use crate::ring::event::Event;
use crate::ring::io::Input;
use crate::types::{Epoch, PartitionId};

/// `n1`, alone, serves both partitions at epoch 1.
fn alone() -> Harness {
    let mut harness = Harness::joined(2, vec![]);
    harness.heartbeat_until(600);
    harness.ack("plan");

    for partition in ["own.0", "own.1"] {
        harness.ack_after_watch(partition);
        harness.hook(Ok(()));
    }

    harness
}

fn idle(partition: u16) -> Input {
    Input::Idle { partition: PartitionId::new(partition), epoch: Epoch::new(1) }
}

#[test]
fn the_last_node_releases_to_nobody_lingers_and_gives_its_lease_up() {
    let mut harness = alone();
    let drain = harness.feed(Input::Drain);
    assert!(drain[0].ends_with("#1 Draining not []"), "{drain:?}");

    let planned = harness.ack("member.n1");
    assert!(planned[0].ends_with("rows - -"), "{planned:?}");
    assert_eq!(harness.ack("plan"), ["park 0 e1", "park 1 e1"]);

    for (partition, own) in [(0, "own.0"), (1, "own.1")] {
        assert_eq!(harness.feed(idle(partition)), [format!("on_release {partition}:e1 Handoff")]);
        let released = harness.hook(Ok(()));
        assert!(released[2].ends_with("n1#1 e1 Released"), "{released:?}");
        assert_eq!(
            harness.ack(own)[..3],
            [format!("forward {partition}"), format!("unsubscribe {partition}"), format!("discard {partition}")]
        );
    }

    let emptied = harness.now_ms;
    assert!(harness.unsubscribe_requested, "its subscriptions are released");
    assert!(harness.feed(Input::LetGone).is_empty(), "it lingers");

    let linger = u64::try_from(timing().linger.as_millis()).unwrap();
    assert!(harness.heartbeat_until(emptied + linger - 1).is_empty());

    let left = harness.heartbeat_until(emptied + linger);
    assert_eq!(left[0], "gate closed");
    assert!(left.iter().any(|action| action.starts_with("cas member.n1") && action.contains("Left")), "{left:?}");

    let last = harness.pending.iter().filter(|pending| pending.key.text() == "lease.n1");
    assert!(last.clone().count() == 1, "{:?}", harness.pending);

    harness.ack("member.n1");
    assert_eq!(harness.ack("lease.n1"), ["gate closed", "finish Left"]);
}

#[test]
fn the_lease_is_released_only_after_an_in_flight_heartbeat_completes() {
    let mut harness = alone();
    let heartbeat_ms = harness.machine.next_wake().unwrap().as_nanos() / 1_000_000;
    assert!(harness.wake_at(heartbeat_ms)[0].starts_with("cas lease.n1"));

    let gave_up = harness.give_up("tired");
    assert!(
        gave_up[0] == "gate closed" && !gave_up.iter().any(|action| action.starts_with("cas lease")),
        "{gave_up:?}"
    );

    let left = harness.ack("lease.n1");
    assert_eq!(left.len(), 1, "the gate stays closed: {left:?}");
    assert!(
        left[0].starts_with(&format!("cas lease.n1@{} ", harness.last_revision)) && left[0].ends_with("Left"),
        "{left:?}"
    );
    assert_eq!(harness.ack("lease.n1").last().unwrap(), "finish GaveUp(\"tired\")");
}

#[test]
fn no_hook_is_called_after_giving_up() {
    let mut harness = alone();
    harness.feed(Input::Drain);
    harness.ack("member.n1");
    harness.ack("plan");
    harness.give_up("tired");
    assert!(harness.feed(idle(0)).is_empty());
}

#[test]
fn an_unrecoverable_node_drains_and_reports_the_reason() {
    let mut harness = alone();
    let drain = harness.feed(Input::GiveUp("a task kept failing".to_owned()));
    assert!(drain[0].starts_with("cas member.n1") && drain[0].contains("Draining"), "{drain:?}");

    harness.ack("member.n1");
    harness.ack("plan");

    for (partition, own) in [(0, "own.0"), (1, "own.1")] {
        harness.feed(idle(partition));
        harness.hook(Ok(()));
        harness.ack(own);
    }

    harness.feed(Input::LetGone);
    let linger = u64::try_from(timing().linger.as_millis()).unwrap();
    harness.heartbeat_until(harness.now_ms + linger);
    harness.ack("member.n1");
    assert_eq!(harness.ack("lease.n1").last().unwrap(), "finish GaveUp(\"a task kept failing\")");
}

#[test]
fn two_nodes_that_drain_at_once_give_each_other_nothing() {
    let mut harness = alone();
    harness.feed(Input::Drain);

    let rejected = harness.offer(0, 1, 1, id("n2", 1));
    assert_eq!(rejected, ["answer Err(\"draining\")"]);

    let other = member("n2", 1, 90);
    let Record::Member(mut draining) = other.1 else { unreachable!() };

    draining.state = crate::coord::MemberState::Draining;
    harness.see(lease("n2", 1, 0, LeaseState::Live));
    harness.see((other.0, Record::Member(draining)));
    harness.ack("member.n1");
    assert!(harness.heartbeat_until(harness.now_ms + HEARTBEAT_MS).iter().all(|action| !action.contains("transfer")));

    let planned: Vec<&Record> = harness.pending.iter().map(|pending| &pending.record).collect();
    assert!(
        planned
            .iter()
            .all(|record| !matches!(record, Record::Plan(plan) if plan.rows.iter().any(|row| !row.is_empty())))
    );
}

#[test]
fn a_drain_that_does_not_finish_in_time_gives_the_lease_up() {
    let mut harness = alone();
    harness.feed(Input::Drain);

    let limit = u64::try_from(timing().drain_timeout.as_millis()).unwrap();
    harness.heartbeat_until(harness.now_ms + limit);
    harness.ack("member.n1");
    assert!(
        harness
            .pending
            .iter()
            .any(|pending| matches!(&pending.record, Record::Lease(lease) if lease.state == LeaseState::Left)),
        "{:?}",
        harness.pending
    );
}

#[test]
fn a_hook_that_meets_its_limit_costs_the_node_its_lease_and_is_reported_once() {
    let members = [(id("n2", 1), 1), (id("n1", 1), 3)];
    let records = vec![lease("n2", 1, 1, LeaseState::Live), member("n2", 1, 1), plan(1, &members, &[], "n1 n1")];
    let mut harness = Harness::with(2, crate::ring::settings::Timing { hook_slow: Duration::from_secs(1), ..timing() });

    harness.join(records);
    let [first, second] = [harness.pending[0].clone(), harness.pending[1].clone()];
    let updates = [first, second].into_iter().map(|pending| harness.put((pending.key, pending.record))).collect();
    assert_eq!(harness.feed(Input::RingSnapshot(updates)), ["on_own 0:e1 1:e1 Initial"]);

    let began = harness.now_ms;
    harness.heartbeat_until(began + 4999);
    assert_eq!(harness.events.iter().filter(|event| matches!(event, Event::HookSlow { .. })).count(), 1);

    let hung = harness.heartbeat_until(began + 5000);
    assert_eq!(hung[0], "gate closed");
    assert_eq!(harness.events.iter().filter(|event| matches!(event, Event::HookHung { .. })).count(), 1);

    while !harness
        .pending
        .iter()
        .any(|pending| matches!(&pending.record, Record::Lease(lease) if lease.state == LeaseState::Left))
    {
        harness.ack("lease.n1");
    }

    assert_eq!(harness.ack("lease.n1").last().unwrap(), "finish HookHung");
}

#[test]
fn a_partition_lost_while_it_starts_is_released_after_its_start() {
    let mut harness = Harness::joined(2, vec![]);
    harness.heartbeat_until(600);
    harness.ack("plan");
    harness.ack("own.0");

    let lost = harness.see(claim(0, id("n2", 1), 2, ClaimState::Held));
    assert_eq!(lost, ["revoke 0", "forward 0"]);
    assert_eq!(harness.hook(Ok(())), ["on_release 0:e1 Lost"]);
    assert_eq!(harness.hook(Ok(())), ["forward 0", "unsubscribe 0", "discard 0"]);
}

/// A plan in which `n1` is draining, and optionally `n2` too.
fn leaving_plan(version: u64, rows: &str, n2_leaves: bool) -> (crate::coord::Key, Record) {
    let (key, record) = plan(version, &[(id("n2", 1), 1), (id("n1", 1), 3)], &[], rows);
    let Record::Plan(mut plan) = record else { unreachable!() };

    (plan.members[0].draining, plan.members[1].draining) = (n2_leaves, true);
    (key, Record::Plan(plan))
}

/// After a NATS outage all other nodes can look frozen to the coordinator. A draining node that then released its
/// partitions without a successor would lose their entries.
#[test]
fn a_draining_node_keeps_unassigned_partitions_while_a_silent_member_remains() {
    let members = [(id("n2", 1), 1), (id("n1", 1), 3)];
    let records = vec![lease("n2", 1, 1, LeaseState::Live), member("n2", 1, 1), plan(1, &members, &[], "n1 n1")];
    let mut harness = Harness::joined(2, records);

    harness.ack_after_watch("own.0");
    harness.hook(Ok(()));
    harness.ack_after_watch("own.1");
    harness.hook(Ok(()));
    harness.feed(Input::Drain);
    harness.ack("member.n1");
    assert!(harness.see(leaving_plan(2, "- -", false)).is_empty(), "n2 may be planned for again");
    assert_eq!(harness.see(leaving_plan(3, "n2 -", false)), ["park 0 e1"]);
    assert_eq!(harness.see(leaving_plan(4, "n2 -", true)), ["park 1 e1"], "nobody stays");
}

/// `n1` has drained in order to return, and has just begun to give up its lease. Returns that step's actions too.
fn leaving_to_return() -> (Harness, Vec<String>) {
    let mut harness = Harness::with_replicas(1, vec![lease("n2", 1, 1, LeaseState::Live), member("n2", 1, 1)]);
    harness.machine.state.timing.returns_after_leaving = Duration::from_secs(30);
    harness.feed(Input::Drain);
    harness.ack("member.n1");

    let actions = harness.give_up("tired");
    (harness, actions)
}

fn is_left(action: &str, key: &str) -> bool {
    action.starts_with(&format!("cas {key}@")) && action.contains("Left")
}

#[test]
fn a_node_that_intends_to_return_retries_its_member_record_before_it_ends_its_lease() {
    let (mut harness, actions) = leaving_to_return();
    assert!(actions.len() == 2 && is_left(&actions[1], "member.n1"), "{actions:?}");

    for error in [no_response(), CasError::Conflict] {
        assert_eq!(harness.fail("member.n1", error), [""; 0]);
        let retried = harness.wake_at(harness.now_ms + HEARTBEAT_MS / 4);
        assert!(retried.len() == 1 && is_left(&retried[0], "member.n1"), "{retried:?}");
    }

    let recorded = harness.ack("member.n1");
    assert!(recorded.len() == 1 && is_left(&recorded[0], "lease.n1"), "{recorded:?}");
    assert_eq!(harness.ack("lease.n1").last().unwrap(), "finish GaveUp(\"tired\")");
}

#[test]
fn a_member_record_that_cannot_be_written_delays_the_end_of_the_lease_by_half_a_lease() {
    let (mut harness, _) = leaving_to_return();
    let began = harness.now_ms;
    assert_eq!(harness.wake_at(began + LEASE_MS / 2 - 1), [""; 0]);

    let released = harness.wake_at(began + LEASE_MS / 2);
    assert!(released.len() == 1 && is_left(&released[0], "lease.n1"), "{released:?}");
}
