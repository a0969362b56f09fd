//! Tests of reserved replica assignments: what the coordinator plans for a node that may return, and for how long.

use super::harness::{Harness, LEASE_MS, id, lease, member, name};
use crate::coord::{
    Claim, ClaimState, Key, LeaseState, MemberState, PlanMember, PlanRecord, PlanReservation, Record, RingConfig,
};
use crate::ring::event::{Event, ReservationEnd};
use crate::types::{Consistency, Epoch, Generation, NodeId, PartitionId};

const PARTITIONS: u16 = 8;
const NODES: [&str; 4] = ["n2", "n3", "n4", "n5"];
const DELAY_MS: u64 = 20 * LEASE_MS;

fn member_record(node: &str, start: u64, state: MemberState, return_ms: u64) -> (Key, Record) {
    let since = 1000 + start * 10 + u64::from(node.as_bytes()[1]);
    let (key, Record::Member(record)) = member(node, start, since) else { panic!("a member") };
    (key, Record::Member(crate::coord::Member { state, return_ms, replicates: true, ..record }))
}

/// A harness in which `n1` is the cordoned coordinator, and the younger nodes hold the claims that it planned.
fn coordinating(consistency: Consistency, evicted_ms: u64) -> Harness {
    let cordoned = [name("n1")].into();
    let mut config = RingConfig::default();
    config.cordoned = cordoned;
    config.consistency = consistency;

    let mut records = vec![(Key::Config, Record::Config(Ok(config)))];
    for node in NODES {
        records.extend([lease(node, 1, 1, LeaseState::Live), member_record(node, 1, MemberState::Active, evicted_ms)]);
    }

    let mut harness = Harness::with_replicas(PARTITIONS, records);
    settle(&mut harness);
    harness
}

/// Lets the other nodes renew their leases, and applies the plan.
fn settle(harness: &mut Harness) {
    for _ in 0..4 {
        let until = harness.now_ms + LEASE_MS / 4;
        live_until(harness, until, &NODES);

        if harness.pending.iter().any(|pending| pending.key == Key::Plan) {
            harness.ack_after_watch("plan");
        }
    }

    apply_plan(harness);
}

fn live_until(harness: &mut Harness, until: u64, nodes: &[&str]) {
    while harness.now_ms < until {
        let next = (harness.now_ms + LEASE_MS / 6).min(until);
        harness.heartbeat_until(next);

        for node in nodes {
            let Some(seen) = harness.machine.state.view.leases.get(&name(node)).map(|seen| seen.record.clone()) else {
                continue;
            };

            if seen.state == LeaseState::Live {
                let beat = seen.beat + 1;
                harness.see((Key::Lease(name(node)), Record::Lease(crate::coord::Lease { beat, ..seen })));
            }
        }
    }
}

fn plan_of(harness: &Harness) -> PlanRecord {
    harness.machine.state.view.plan.as_ref().unwrap().record.clone()
}

/// Writes claims that match the plan.
fn apply_plan(harness: &mut Harness) {
    let plan = plan_of(harness);
    let id_of = |name: &crate::types::NodeName| {
        plan.members.iter().map(|member: &PlanMember| &member.id).find(|id| id.node == *name).unwrap().clone()
    };

    for (row, partition) in plan.rows.iter().zip(0..) {
        let replicas: Vec<NodeId> = row.iter().map(id_of).collect();
        let generation = Generation::new(1);
        let epoch = Epoch::new(harness.last_revision);
        let owner = replicas[0].clone();
        let claim = Claim::new(generation, epoch, owner, replicas, ClaimState::Held);

        harness.see((Key::Own(PartitionId::new(partition)), Record::Own(claim)));
    }
}

/// Acknowledges the pending plan write and returns the plan.
fn planned(harness: &mut Harness) -> PlanRecord {
    harness.ack_after_watch("plan");
    plan_of(harness)
}

fn assignments(plan: &PlanRecord, node: &str) -> Vec<PartitionId> {
    let rows = plan.rows.iter().zip(0..).filter(|(row, _)| row.contains(&name(node)));
    rows.map(|(_, partition)| PartitionId::new(partition)).collect()
}

fn reservations(plan: &PlanRecord) -> Vec<(&str, &[PartitionId])> {
    plan.kept.iter().map(|PlanReservation { id, partitions, .. }| (id.node.as_str(), &partitions[..])).collect()
}

fn leaves(harness: &mut Harness, node: &str) {
    let seen = harness.machine.state.view.leases[&name(node)].record.clone();
    harness.see((Key::Lease(name(node)), Record::Lease(crate::coord::Lease { state: LeaseState::Left, ..seen })));
}

/// Asserts that each row of `after` has the same nodes as in `before`, minus `node`.
fn assert_only_without(before: &PlanRecord, after: &PlanRecord, node: &str) {
    for (before, after) in before.rows.iter().zip(&after.rows) {
        let mut rest: Vec<_> = before.iter().filter(|other| **other != name(node)).collect();
        let mut now: Vec<_> = after.iter().collect();
        rest.sort();
        now.sort();
        assert_eq!(now, rest, "{before:?} {after:?}");
    }
}

/// Drains `n3` with the intention to return. Returns the plans before and after.
fn left_to_return(harness: &mut Harness) -> (PlanRecord, PlanRecord) {
    let before = plan_of(harness);
    harness.see(member_record("n3", 1, MemberState::Draining, DELAY_MS));

    let draining = planned(harness);
    assert_eq!(reservations(&draining), [("n3", &assignments(&before, "n3")[..])]);
    assert_only_without(&before, &draining, "n3");

    apply_plan(harness);
    leaves(harness, "n3");

    let left = planned(harness);
    assert_eq!((&left.rows, &left.kept), (&draining.rows, &draining.kept));
    assert!(!left.members.iter().any(|member| member.id.node == name("n3")));

    (before, left)
}

#[test]
fn a_node_that_drains_to_return_is_not_replaced_before_its_delay() {
    let mut harness = coordinating(Consistency::Quorum, 0);
    let (before, left) = left_to_return(&mut harness);
    let places = assignments(&before, "n3").len();
    let within = std::time::Duration::from_millis(DELAY_MS);
    assert!(harness.events.contains(&Event::PlacesKept { node: name("n3"), places, within }), "{:?}", harness.events);

    let end = harness.now_ms + DELAY_MS;
    live_until(&mut harness, end - 1, &NODES);
    assert!(harness.pending.is_empty(), "{:?}", harness.pending);

    let report = harness.machine.reservations();
    assert_eq!((report[0].node.as_str(), report[0].places), ("n3", places));
    assert_eq!(report[0].remaining_seconds, 0.001);

    live_until(&mut harness, end, &NODES);
    let after = planned(&mut harness);
    assert!(after.kept.is_empty() && after.rows.iter().all(|row| row.len() == 3), "{after:?}");
    assert_ne!(after.rows, left.rows);
    assert!(harness.events.contains(&Event::PlacesEnded { node: name("n3"), end: ReservationEnd::GivenUp }));
}

#[test]
fn a_node_that_returns_in_time_regains_its_assignments() {
    let mut harness = coordinating(Consistency::Eventual, 0);
    let (before, left) = left_to_return(&mut harness);
    let nearly = harness.now_ms + DELAY_MS - 50;

    live_until(&mut harness, nearly, &NODES);
    harness.see(lease("n3", 2, 1, LeaseState::Live));
    harness.see(member_record("n3", 2, MemberState::Active, 0));

    // The reservation expires while the node is waiting to be planned.
    let until = harness.now_ms + 600;
    live_until(&mut harness, until, &NODES);

    let after_return = planned(&mut harness);
    assert_eq!(assignments(&after_return, "n3"), assignments(&before, "n3"));
    assert_only_without(&after_return, &left, "n3");
    assert_eq!(after_return.kept, left.kept, "it has not caught up yet");
    assert!(harness.events.contains(&Event::PlacesEnded { node: name("n3"), end: ReservationEnd::Returned }));
    assert!(harness.machine.reservations().is_empty());

    // Recompute as a new coordinator would. The node has no in-sync replica, but keeps its assignments.
    harness.machine.state.coordination.unconstrained_plan_revision = None;
    live_until(&mut harness, until + LEASE_MS, &NODES);
    assert!(harness.pending.is_empty(), "{:?}", harness.pending);

    apply_plan(&mut harness);
    let settled = planned(&mut harness);
    assert_eq!((settled.rows, settled.kept.len()), (after_return.rows, 0));
}

#[test]
fn an_evicted_node_is_replaced_at_once_unless_it_set_a_return_delay() {
    for (evicted_ms, waits) in [(0, false), (DELAY_MS, true)] {
        let mut harness = coordinating(Consistency::Quorum, evicted_ms);
        let before = plan_of(&harness);
        let others = ["n2", "n4", "n5"];
        let until = harness.now_ms + 2 * LEASE_MS;

        while !harness.pending.iter().any(|pending| pending.key == Key::Lease(name("n3"))) {
            assert!(harness.now_ms < until, "evicted");
            let next = harness.now_ms + LEASE_MS / 6;
            live_until(&mut harness, next, &others);
        }

        harness.ack("lease.n3");
        let after = planned(&mut harness);
        let full = after.rows.iter().all(|row| row.len() == 3);
        assert_eq!((reservations(&after).is_empty(), full), (!waits, !waits), "{after:?}");
        assert!(after.rows.iter().all(|row| row.len() >= 2 && !row.contains(&name("n3"))));

        if waits {
            assert_only_without(&before, &after, "n3");
        }
    }
}

/// A strong write needs every replica.
#[test]
fn nothing_is_reserved_at_strong_consistency() {
    let mut harness = coordinating(Consistency::Strong, DELAY_MS);
    harness.see(member_record("n3", 1, MemberState::Draining, DELAY_MS));

    let after = planned(&mut harness);
    assert!(after.kept.is_empty() && after.rows.iter().all(|row| row.len() == 3), "{after:?}");
}

/// One replica of three cannot form a quorum.
#[test]
fn a_second_departure_is_replaced_if_only_one_replica_would_remain() {
    let mut harness = coordinating(Consistency::Quorum, 0);
    left_to_return(&mut harness);
    harness.see(member_record("n4", 1, MemberState::Draining, DELAY_MS));

    let after = planned(&mut harness);

    // Two uncordoned members remain. Each partition has a replica on both, and its third on the cordoned node.
    let remaining = ["n1", "n2", "n5"].map(name);
    let has_all = |row: &Vec<_>| row.len() == 3 && remaining.iter().all(|node| row.contains(node));
    assert!(after.rows.iter().all(|row| has_all(row) && row[0] != name("n1")), "{after:?}");
    assert!(after.kept.is_empty(), "{after:?}");
}

/// A new coordinator continues the countdown from when it first saw the absence itself.
#[test]
fn a_new_coordinator_gives_up_no_later_than_the_delay_after_it_saw_the_absence() {
    let mut harness = coordinating(Consistency::Quorum, 0);
    let (_, left) = left_to_return(&mut harness);
    let began = harness.now_ms;

    // An identical plan from another author.
    let again = PlanRecord { version: left.version + 1, author: id("n2", 1), ..left };
    live_until(&mut harness, began + DELAY_MS / 2, &NODES);
    harness.see((Key::Plan, Record::Plan(again)));
    live_until(&mut harness, began + DELAY_MS - 1, &NODES);
    assert!(harness.pending.is_empty(), "{:?}", harness.pending);

    live_until(&mut harness, began + DELAY_MS, &NODES);
    assert!(planned(&mut harness).kept.is_empty());
}

#[test]
fn the_reservation_of_a_forgotten_node_ends_at_once() {
    let mut harness = coordinating(Consistency::Eventual, DELAY_MS);
    leaves(&mut harness, "n5");
    assert_eq!(reservations(&planned(&mut harness)).len(), 1);

    apply_plan(&mut harness);
    assert_eq!(reservations(&planned(&mut harness)).len(), 1, "no claim names n5 any more");

    harness.see(member_record("n5", 1, MemberState::Left, 0));
    let plan = planned(&mut harness);
    assert!(plan.kept.is_empty() && plan.rows.iter().all(|row| row.len() == 3), "{plan:?}");
}
