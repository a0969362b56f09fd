//! How a node reports other nodes and their partitions.

use super::handoff::ring_of_two;
use super::harness::{Harness, claim, id, lease, member, plan};
use crate::coord::{ClaimState, LeaseState};
use crate::ring::status::PartitionState;
use crate::types::PartitionId;

#[test]
fn a_partition_is_not_reported_as_serving_while_its_owner_is_recovering_or_evicted() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n2"));
    let status = |harness: &Harness| harness.machine.partition_state(PartitionId::new(0));
    assert_eq!(status(&harness), PartitionState::Serving);

    harness.see(claim(0, id("n2", 1), 4, ClaimState::Recovering));
    assert_eq!(status(&harness), PartitionState::Starting);

    harness.see(claim(0, id("n2", 1), 4, ClaimState::Held));
    assert_eq!(status(&harness), PartitionState::Serving);

    // The plan still lists `n2`.
    harness.see(lease("n2", 1, 2, LeaseState::Evicted));
    assert_eq!(status(&harness), PartitionState::Orphaned);
}

#[test]
fn the_youngest_member_is_unreachable_once_the_plan_drops_it_although_its_lease_is_not_watched() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n2"));
    let state = |harness: &Harness| harness.machine.members().last().unwrap().state;
    let members = [(id("n2", 1), 1), (id("n3", 1), 9000)];

    harness.see(member("n3", 1, 9000));
    assert_eq!(state(&harness), "joining");

    harness.see(plan(10, &members, &[], "n2"));
    assert_eq!(state(&harness), "active");

    harness.see(plan(11, &members[..1], &[], "n2"));
    assert_eq!(state(&harness), "unreachable");

    harness.see(member("n3", 2, 9100));
    assert_eq!(state(&harness), "joining");
}
