//! Tests of handoffs to nodes that evict entries, and of takeovers among them.

use super::harness::{Harness, id, member};
use super::replica_set::{HELD, all, caught_up, claim, plan_with_row, planned, ring, serving};
use crate::coord::{Key, Member, MemberFacts, Record, RingConfig};
use crate::ring::io::{Input, RefillOutcome, RefillRequest};

fn facts(labels: &str) -> MemberFacts {
    MemberFacts::from_version(&format!("0.8.0+{labels}"))
}

fn announcing(node: &str, since: u64, labels: &str) -> (Key, Record) {
    let (key, Record::Member(record)) = member(node, 1, since) else { unreachable!() };
    (key, Record::Member(Member { facts: facts(labels), ..record }))
}

fn announce_own(harness: &mut Harness, labels: &str) {
    harness.feed(Input::Facts(facts(labels)));
    harness.ack("member.n1");
}

/// `n1` has begun to refill `n2`, the planned owner. `n3` is in sync too.
fn refilling() -> (Harness, RefillRequest) {
    let mut harness = serving();
    caught_up(&mut harness, "n3");
    caught_up(&mut harness, "n3");
    harness.ack("own.0");

    announce_own(&mut harness, "refills");
    harness.see(announcing("n2", 1, "refills"));
    harness.see(announcing("n3", 2, "refills"));

    assert_eq!(harness.see(plan_with_row(2, "n2,n1,n3")), [""; 0], "requests are still served");
    let request = only_refill(&mut harness);
    assert_eq!((&request.to, request.is_forced), (&id("n2", 1), false));

    (harness, request)
}

fn only_refill(harness: &mut Harness) -> RefillRequest {
    let [request] = std::mem::take(&mut harness.refills).try_into().unwrap();
    request
}

fn finish(harness: &mut Harness, request: &RefillRequest, outcome: RefillOutcome) -> Vec<String> {
    harness.feed(Input::Refilled(request.clone(), outcome))
}

#[test]
fn requests_are_parked_only_after_the_refill() {
    let (mut harness, request) = refilling();
    assert_eq!(finish(&mut harness, &request, RefillOutcome::Done), ["park 0 e4"]);
}

#[test]
fn a_target_whose_member_record_has_not_arrived_is_refilled() {
    let (mut harness, request) = refilling();
    harness.machine.state.view.remove_member(&request.to.node);
    finish(&mut harness, &request, RefillOutcome::Failed("no response".to_owned()));

    harness.heartbeat_until(harness.now_ms + 1000);
    assert_eq!(only_refill(&mut harness).to, request.to);
}

#[test]
fn the_outcome_of_an_abandoned_refill_is_ignored() {
    let (mut harness, first) = refilling();
    finish(&mut harness, &first, RefillOutcome::Failed("no response".to_owned()));

    harness.heartbeat_until(harness.now_ms + 1000);
    let second = only_refill(&mut harness);

    assert_eq!(finish(&mut harness, &first, RefillOutcome::Done), [""; 0]);
    assert_eq!(finish(&mut harness, &second, RefillOutcome::Done), ["park 0 e4"]);
}

#[test]
fn a_declined_partition_stays_and_is_offered_again() {
    let (mut harness, request) = refilling();
    finish(&mut harness, &request, RefillOutcome::NoRoom);

    harness.heartbeat_until(harness.now_ms + 4000);
    assert_eq!((harness.refills.len(), harness.machine.pending_handoffs()), (0, 0));

    harness.heartbeat_until(harness.now_ms + 2000);
    assert!(!only_refill(&mut harness).is_forced);
}

#[test]
fn a_draining_owner_tries_the_other_members_before_it_forces_the_planned_one() {
    let (mut harness, request) = refilling();
    harness.feed(Input::Drain);

    finish(&mut harness, &request, RefillOutcome::NoRoom);
    let to_substitute = only_refill(&mut harness);
    assert_eq!((&to_substitute.to, to_substitute.is_forced), (&id("n3", 1), false));

    finish(&mut harness, &to_substitute, RefillOutcome::NoRoom);
    let forced = only_refill(&mut harness);
    assert_eq!((&forced.to, forced.is_forced), (&id("n2", 1), true));
}

/// Whether `n1` claims the partition of `n2`, which has crashed. The plan assigns it to `row`.
fn takes_over(row: &str, own_labels: &str, labels_of_n3: &str) -> bool {
    let mut harness = ring(claim(3, &all(), HELD), plan_with_row(1, "n2,n3,n1"));
    announce_own(&mut harness, own_labels);
    harness.see(announcing("n1", 3, own_labels));
    harness.see(announcing("n3", 2, labels_of_n3));

    let survivors = [id("n3", 1), id("n1", 1)];
    let actions = harness.see(planned(2, &survivors, &[id("n2", 1)], row, RingConfig::default()));

    actions.iter().any(|action| action.starts_with("cas own.0"))
}

#[test]
fn a_survivor_with_a_complete_replica_takes_over_before_the_planned_owner() {
    assert!(!takes_over("n3,n1", "", ""));
    assert!(takes_over("n3,n1", "", "evicted"));
    assert!(!takes_over("n1,n3", "evicted", ""));
}
