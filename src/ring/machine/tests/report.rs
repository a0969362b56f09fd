//! How a node reports partitions that other nodes own.

use super::handoff::ring_of_two;
use super::harness::{Harness, claim, id, lease};
use crate::coord::{ClaimState, LeaseState};
use crate::ring::report::OwnershipStatus;

#[test]
fn a_partition_is_not_reported_as_serving_while_its_owner_is_recovering_or_evicted() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n2"));
    let status = |harness: &Harness| harness.machine.report().partitions[0].2;
    assert_eq!(status(&harness), OwnershipStatus::Serving);
    harness.see(claim(0, id("n2", 1), 4, ClaimState::Recovering));
    assert_eq!(status(&harness), OwnershipStatus::Starting);
    harness.see(claim(0, id("n2", 1), 4, ClaimState::Held));
    assert_eq!(status(&harness), OwnershipStatus::Serving);
    // The plan still lists `n2`.
    harness.see(lease("n2", 1, 2, LeaseState::Evicted));
    assert_eq!(status(&harness), OwnershipStatus::Orphaned);
}
