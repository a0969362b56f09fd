//! Tests of congestion control: how many partitions a node works on at once, and in which order.

use super::harness::{HEARTBEAT_MS, Harness, LEASE_MS, id, lease, member, name, no_response, plan};
use crate::coord::{Claim, ClaimState, Key, LeaseState, Record};
use crate::ring::io::{Input, OpId};
use crate::types::{Epoch, Generation, NodeId, PartitionId};

const PARTITIONS: u16 = 12;
/// With this many members, each has a window of four.
const MEMBERS: u64 = 64;

/// A plan by `n2` that gives every partition the same comma-separated `row`.
fn large_plan(version: u64, row: &str, replicates: bool) -> (Key, Record) {
    let members: Vec<(NodeId, u64)> =
        (2..=MEMBERS).chain([1]).map(|number| id(&format!("n{number}"), 1)).zip(1..).collect();
    let (key, Record::Plan(mut record)) = plan(version, &members, &[], "-") else { panic!("a plan") };

    record.members.iter_mut().for_each(|member| member.replicates = replicates);
    record.rows = vec![row.split(',').map(name).collect(); PARTITIONS.into()];
    (key, Record::Plan(record))
}

/// `n1` has joined a large ring, and has begun to claim all partitions. The lease of `n2` never expires.
fn claiming(replicates: bool) -> Harness {
    let (key, Record::Lease(mut coordinator)) = lease("n2", 1, 1, LeaseState::Live) else { panic!("a lease") };

    coordinator.lease_ms = 1000 * LEASE_MS;
    let records = vec![(key, Record::Lease(coordinator)), member("n2", 1, 1), large_plan(1, "n1", replicates)];
    if replicates { Harness::with_replicas(PARTITIONS, records) } else { Harness::joined(PARTITIONS, records) }
}

fn pending_claims(harness: &Harness) -> Vec<u16> {
    let partition = |key: &Key| if let Key::Own(partition) = key { Some(partition.get()) } else { None };
    harness.pending.iter().filter_map(|pending| partition(&pending.key)).collect()
}

fn serving(replicates: bool) -> Harness {
    let mut harness = claiming(replicates);
    for partition in 0..PARTITIONS {
        harness.ack(&format!("own.{partition}"));
        harness.hook(Ok(()));
    }

    harness
}

fn with_learners(harness: &Harness) -> Vec<u16> {
    let has_learners =
        |partition: &u16| !harness.machine.copies_report(PartitionId::new(*partition)).learners.is_empty();
    (0..PARTITIONS).filter(has_learners).collect()
}

fn caught_up(harness: &mut Harness, partition: u16, node: &str) {
    let partition = PartitionId::new(partition);
    let epoch = Epoch::new(1);
    let op = OpId(u64::MAX);

    // The second report confirms a set change that the first has begun.
    for _ in 0..2 {
        harness.feed(Input::CaughtUp { partition, epoch, node: id(node, 1), op });
    }
}

fn moving(harness: &Harness) -> usize {
    harness.machine.state.slots.moving()
}

#[test]
fn a_member_of_a_large_ring_claims_a_few_partitions_at_a_time() {
    let mut harness = claiming(false);
    assert_eq!(pending_claims(&harness), [0, 1, 2, 3]);

    harness.ack("own.2");
    assert_eq!(pending_claims(&harness), [0, 1, 3, 4]);
}

#[test]
fn the_window_shrinks_on_a_timeout_and_grows_on_success() {
    let mut harness = claiming(false);
    harness.fail("own.0", no_response());

    for key in ["own.1", "own.2", "own.3"] {
        harness.ack(key);
    }

    assert_eq!(pending_claims(&harness), [4], "partition 0 waits for its retry, and counts");
    harness.heartbeat_until(HEARTBEAT_MS);
    harness.ack("own.0");
    harness.ack("own.4");
    assert_eq!(pending_claims(&harness), [5, 6, 7]);
}

#[test]
fn the_window_shrinks_when_a_heartbeat_is_acknowledged_with_little_of_the_lease_left() {
    let mut harness = claiming(false);
    harness.wake_at(LEASE_MS / 2);
    harness.ack("lease.n1");

    for key in ["own.0", "own.1", "own.2", "own.3"] {
        harness.ack(key);
    }

    assert_eq!(pending_claims(&harness), [4, 5]);
}

#[test]
fn abandoned_handoffs_are_followed_by_fewer() {
    let mut harness = serving(false);
    harness.see(large_plan(2, "n3", false));
    assert_eq!(moving(&harness), 4);

    harness.heartbeat_until(3000);
    assert_eq!(moving(&harness), 2);
}

#[test]
fn unowned_partitions_go_first_then_missing_replicas_then_balance() {
    let mut harness = serving(true);

    // Partitions 0 to 5 each move a replica, and 6 to 10 lack one. Another node owns partition 11.
    let claim = |partition, set: &[&str], state| {
        let replicas: Vec<NodeId> = set.iter().map(|node| id(node, 1)).collect();
        let generation = Generation::new(1);
        let epoch = Epoch::new(1);
        let owner = replicas[0].clone();

        (Key::Own(PartitionId::new(partition)), Record::Own(Claim::new(generation, epoch, owner, replicas, state)))
    };

    let mut records: Vec<_> = (0..6).map(|partition| claim(partition, &["n1", "n4"], ClaimState::Held)).collect();
    records.extend([claim(11, &["n3", "n1"], ClaimState::Held), large_plan(2, "n1,n3", true)]);

    let updates = records.into_iter().map(|record| harness.put(record)).collect();
    harness.feed(Input::RingSnapshot(updates));
    harness.hook(Ok(()));
    assert_eq!(with_learners(&harness), [0, 1, 2, 3, 6, 7, 8, 9], "missing replicas do not wait for moves");

    for partition in [0, 1, 2, 3, 6] {
        caught_up(&mut harness, partition, "n3");
        harness.ack(&format!("own.{partition}"));
    }

    assert_eq!(with_learners(&harness), [7, 8, 9, 10], "moves wait for missing replicas");
    harness.see(claim(11, &["n3", "n1"], ClaimState::Released));
    assert_eq!(pending_claims(&harness), [11], "an unowned partition waits for neither");
}

#[test]
fn a_queued_partition_is_not_reconciled_until_its_turn() {
    let mut harness = serving(true);
    harness.see(large_plan(2, "n1,n3", true));
    harness.feed(Input::Wake);
    assert_eq!(harness.machine.state.slots.next_touched(None, 0), None);
}

#[test]
fn learners_that_never_catch_up_block_other_partitions_for_one_lease() {
    let mut harness = serving(true);
    harness.see(large_plan(2, "n1,n3", true));
    harness.heartbeat_until(LEASE_MS - 1);
    assert_eq!(with_learners(&harness).len(), 4);

    harness.heartbeat_until(LEASE_MS);
    assert_eq!(with_learners(&harness).len(), 8);
}

#[test]
fn while_partitions_are_queued_learners_share_one_write_unless_one_takes_a_lease() {
    let mut harness = serving(true);
    harness.see(large_plan(2, "n1,n3,n4", true));
    caught_up(&mut harness, 0, "n3");
    caught_up(&mut harness, 1, "n3");

    let pending_set = |harness: &Harness, partition| {
        let change = harness.machine.state.slot(PartitionId::new(partition)).replication.change.as_ref()?;
        Some(Vec::from_iter(change.claim.replicas.iter().map(|id| id.node.clone())))
    };
    assert_eq!(pending_set(&harness, 0), None);

    caught_up(&mut harness, 0, "n4");
    assert_eq!(pending_set(&harness, 0), Some(["n1", "n3", "n4"].map(name).into()));

    harness.heartbeat_until(LEASE_MS);
    assert_eq!(pending_set(&harness, 1), Some(["n1", "n3"].map(name).into()));
}

#[test]
fn a_crowd_of_nodes_that_starts_over_several_seconds_is_planned_once() {
    let mut harness = Harness::joined(PARTITIONS, vec![]);
    let names: Vec<String> = (2..=50).map(|number| format!("n{number}")).collect();
    let has_planned = |harness: &Harness| harness.pending.iter().any(|pending| pending.key == Key::Plan);

    for node in &names {
        let (key, Record::Lease(mut record)) = lease(node, 1, 0, LeaseState::Live) else { panic!("a lease") };

        record.lease_ms = 1000 * LEASE_MS;
        harness.see((key, Record::Lease(record)));
        harness.see(member(node, 1, harness.last_revision));
        harness.heartbeat_until(harness.now_ms + 100);
        assert!(!has_planned(&harness), "planned before {node} had company");
    }

    harness.heartbeat_until(harness.now_ms + 1900);
    assert!(has_planned(&harness));
}
