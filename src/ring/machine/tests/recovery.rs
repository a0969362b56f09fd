//! Takeover from a failed owner, with and without surviving in-sync replicas, checked as lists of actions.

use std::time::Duration;

use super::harness::{Harness, LEASE_MS, id, lease, member, no_response};
use super::replica_set::{HELD, all, claim, plan_with_row, planned, ring};
use crate::coord::{CasError, ClaimState, Lease, LeaseState, Member, MemberState, OnLoss, Record, RingConfig};
use crate::ring::event::Event;
use crate::ring::io::Input;
use crate::ring::status::{PartitionWait, WaitKind};
use crate::types::guard::{Guard, without};
use crate::types::{Epoch, NodeId, NodeName, PartitionId};

const PARTITION: PartitionId = PartitionId::new(0);
const RECOVERING: ClaimState = ClaimState::Recovering;

/// The owner `n4` is gone, leaving the in-sync set `set`. The plan assigns the partition to `row`.
fn orphaned(set: &[NodeId], row: &str) -> Harness {
    orphaned_as(set, &[id("n4", 1)], row, RingConfig::default(), HELD)
}

fn orphaned_as(set: &[NodeId], gone: &[NodeId], row: &str, config: RingConfig, state: ClaimState) -> Harness {
    let mut harness = ring(claim(3, set, state), plan_with_row(1, "n2"));
    harness.events.clear();
    assert!(harness.pending.is_empty());

    harness.see(planned(2, &all(), gone, row, config));
    harness
}

/// How long to wait before starting empty when the whole in-sync set is gone.
const EMPTY_START_DELAY: Duration = Duration::from_millis(11 * LEASE_MS);

/// Advances time while all nodes renew their leases.
fn advance(harness: &mut Harness, ms: u64) {
    let end = harness.now_ms + ms;
    for beat in 100.. {
        if harness.now_ms >= end {
            return;
        }

        harness.heartbeat_until((harness.now_ms + LEASE_MS / 4).min(end));
        harness.see(lease("n2", 1, beat, LeaseState::Live));
        harness.see(lease("n3", 1, beat, LeaseState::Live));
    }
}

fn recovered(in_sync: &[NodeId]) -> Input {
    Input::Recovered { partition: PARTITION, epoch: Epoch::new(4), result: Ok(in_sync.to_vec()) }
}

fn claims(harness: &Harness) -> usize {
    harness.pending.iter().filter(|pending| pending.key.text() == "own.0").count()
}

/// `n1` has taken over with `n2` as the other survivor, and recovery is in flight.
fn recovering() -> Harness {
    let mut harness = orphaned(&[id("n4", 1), id("n1", 1), id("n2", 1)], "n1,n2,n3");
    assert_eq!(claims(&harness), 1);
    assert_eq!(harness.ack("own.0"), ["recover 0 e4 from n1#1 n2#1"]);
    assert_eq!(harness.events, [Event::Recovering { partition: PARTITION }]);

    harness
}

#[test]
fn an_in_sync_replica_takes_over_recovers_records_the_set_and_serves() {
    let mut harness = recovering();
    let revision = harness.last_revision;
    assert_eq!(harness.feed(recovered(&[id("n2", 1)])), [format!("cas own.0@{revision} n1#1 e4 Held [n1#1 n2#1]")]);
    assert!(harness.feed(recovered(&[])).is_empty(), "a repeated result is ignored");
    assert_eq!(harness.ack("own.0"), ["replicate 0 e4 n1#1 n2#1 of 3", "on_own 0:e4 Takeover"]);
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4", "replicate 0 e4 n1#1 n2#1 + n3#1 of 3"]);
}

#[test]
fn an_incomplete_replica_releases_the_partition_to_the_rest_of_the_set() {
    let mut harness = recovering();
    let revision = harness.last_revision;
    let nothing =
        Input::Recovered { partition: PARTITION, epoch: Epoch::new(4), result: Err("half a copy".to_owned()) };
    let actions = harness.feed(nothing);
    assert!(actions.contains(&format!("cas own.0@{revision} n1#1 e4 Released")), "{actions:?}");

    let released = harness.pending.iter().find_map(|pending| match &pending.record {
        Record::Own(claim) => Some(claim.replicas.clone()),
        _ => None,
    });

    assert_eq!(released, Some(vec![id("n2", 1)]));
    assert!(harness.events.contains(&Event::RecoveryFailed { partition: PARTITION, reason: "half a copy".to_owned() }));
}

#[test]
fn unresponsive_survivors_and_non_members_are_left_out_of_the_recovered_set() {
    let mut harness = recovering();
    let revision = harness.last_revision;
    assert_eq!(harness.feed(recovered(&[id("n3", 1)])), [format!("cas own.0@{revision} n1#1 e4 Held")]);
    assert_eq!(harness.ack("own.0"), ["replicate 0 e4 n1#1 of 3", "on_own 0:e4 Takeover"]);
}

#[test]
fn an_unacknowledged_recovered_set_is_retried_until_settled() {
    let timed_out = || {
        let mut harness = recovering();
        harness.feed(recovered(&[id("n2", 1)]));
        assert!(harness.fail("own.0", no_response()).is_empty());

        harness
    };
    let started = ["replicate 0 e4 n1#1 n2#1 of 3", "on_own 0:e4 Takeover"];
    let mut landed = timed_out();
    assert_eq!(landed.see(claim(4, &[id("n1", 1), id("n2", 1)], HELD)), started);

    let mut repeated = timed_out();
    repeated.heartbeat_until(repeated.now_ms + 250);
    assert_eq!(repeated.ack("own.0"), started);

    let mut lost = timed_out();
    lost.heartbeat_until(lost.now_ms + 250);
    assert!(lost.fail("own.0", CasError::Conflict).is_empty());
    let taken = lost.see(claim(5, &[id("n2", 1), id("n1", 1)], RECOVERING));
    assert_eq!(taken, ["revoke 0", "forward 0", "forward 0", "unsubscribe 0", "keep copy 0 e5"]);
}

#[test]
fn a_recovering_owner_that_dies_is_followed_by_another_survivor() {
    let set = [id("n4", 1), id("n1", 1), id("n2", 1)];
    let mut harness = orphaned_as(&set, &[id("n4", 1)], "n1,n2", RingConfig::default(), RECOVERING);
    assert_eq!(harness.ack("own.0"), ["recover 0 e4 from n1#1 n2#1"]);
}

#[test]
fn only_the_first_planned_in_sync_incarnation_takes_over() {
    // Planned here, but only another node has a replica.
    assert_eq!(claims(&orphaned(&[id("n4", 1), id("n2", 1)], "n1,n2,n3")), 0);

    // An earlier incarnation of this node was in sync, so the other survivor takes over.
    assert_eq!(claims(&orphaned(&[id("n4", 1), id("n1", 7), id("n2", 1)], "n1,n2,n3")), 0);

    // Not the planned owner, but the first in the row that has a replica.
    assert_eq!(claims(&orphaned(&[id("n4", 1), id("n1", 1), id("n2", 1)], "n3,n1,n2")), 1);
    assert_eq!(claims(&orphaned(&[id("n4", 1), id("n1", 1), id("n2", 1)], "n3,n2,n1")), 0);

    // No node in the row has a replica: the first survivor by name takes over.
    assert_eq!(claims(&orphaned(&[id("n4", 1), id("n1", 1), id("n2", 1)], "n3")), 1);

    // The owner is not known to be gone.
    let unproven = orphaned_as(&[id("n4", 1), id("n1", 1)], &[], "n1", RingConfig::default(), HELD);
    assert_eq!(claims(&unproven), 0);
}

#[test]
fn a_released_partition_goes_to_a_node_with_a_replica() {
    let released = |set: &[NodeId]| orphaned_as(set, &[], "n1,n2", RingConfig::default(), ClaimState::Released);
    let mut harness = released(&[id("n2", 1), id("n1", 1)]);
    assert_eq!(harness.ack("own.0"), ["recover 0 e4 from n1#1 n2#1"]);
    assert_eq!(claims(&released(&[id("n2", 1), id("n3", 1)])), 0);
}

#[test]
fn where_the_whole_set_is_gone_the_planned_owner_starts_empty_if_the_loss_is_accepted() {
    let set = [id("n4", 1), id("n5", 1)];
    let gone = [id("n4", 1), id("n5", 1)];
    let mut harness = orphaned_as(&set, &gone, "n1,n2", RingConfig::default(), HELD);

    // If merely isolated from the store, the old set may keep serving for ten leases.
    assert_eq!(harness.events, [Event::StartsEmptyLater { partition: PARTITION, after: EMPTY_START_DELAY }]);
    let lost: Vec<NodeName> = set.iter().map(|id| id.node.clone()).collect();
    let waits = |harness: &Harness| harness.machine.partition_waits();
    let left = |left| vec![(PARTITION, PartitionWait { absent: lost.clone(), kind: WaitKind::EmptyStart { left } })];
    assert_eq!(waits(&harness), left(EMPTY_START_DELAY));

    advance(&mut harness, 11 * LEASE_MS - 1);
    assert_eq!(claims(&harness), 0);
    assert_eq!(waits(&harness), left(Duration::from_millis(1)));

    advance(&mut harness, LEASE_MS);
    assert_eq!(waits(&harness), []);
    assert_eq!(harness.events[1..], [Event::Lost { partition: PARTITION, accepted: true }]);

    let begun = harness.ack("own.0");
    assert_eq!(begun, ["discard 0", "replicate 0 e4 n1#1 of 3", "on_own 0:e4 Takeover"]);

    // One of them is not known to be gone.
    let unproven = orphaned_as(&set, &gone[..1], "n1,n2", RingConfig::default(), HELD);
    assert_eq!((claims(&unproven), waits(&unproven)), (0, Vec::new()));

    // Another node will start the partition, but this node reports the same wait.
    let other = orphaned_as(&set, &gone, "n2,n1", RingConfig::default(), HELD);
    assert_eq!((claims(&other), waits(&other)), (0, left(EMPTY_START_DELAY)));
}

#[test]
fn with_on_loss_wait_a_lost_partition_waits_and_is_reported_once() {
    let set = [id("n4", 1), id("n5", 1)];
    let gone = [id("n4", 1), id("n5", 1)];
    let mut wait = RingConfig::default();

    wait.on_loss = OnLoss::Wait;
    let mut harness = orphaned_as(&set, &gone, "n1,n2", wait.clone(), HELD);
    assert_eq!(
        (claims(&harness), harness.events.clone()),
        (0, vec![Event::Lost { partition: PARTITION, accepted: false }])
    );

    harness.see(planned(3, &all(), &gone, "n1,n3", wait));
    assert_eq!(harness.events.len(), 1);

    advance(&mut harness, 12 * LEASE_MS);
    let lost = set.iter().map(|id| id.node.clone()).collect();
    assert_eq!(
        harness.machine.partition_waits(),
        [(PARTITION, PartitionWait { absent: lost, kind: WaitKind::Acceptance })]
    );

    harness.see(planned(4, &all(), &gone, "n1,n3", RingConfig::default()));
    assert_eq!(claims(&harness), 1, "accepted now, and an isolated set can no longer be serving");
}

#[test]
fn with_on_loss_wait_a_partition_released_by_the_last_node_waits() {
    let mut wait = RingConfig::default();
    wait.on_loss = OnLoss::Wait;

    let (key, Record::Own(mut last)) = claim(3, &[id("n4", 1)], ClaimState::Released) else { panic!("a claim") };

    last.replicas.clear();
    let mut harness = ring((key, Record::Own(last)), plan_with_row(1, "n2"));
    harness.events.clear();
    harness.see(planned(2, &all(), &[], "n1,n2", wait));
    assert_eq!(
        (claims(&harness), harness.events.clone()),
        (0, vec![Event::Lost { partition: PARTITION, accepted: false }])
    );

    harness.see(planned(3, &all(), &[], "n1,n3", RingConfig::default()));
    assert_eq!(claims(&harness), 1, "accepted now");
}

#[test]
fn a_lone_owner_is_replaced_at_once_unless_it_was_recovering() {
    let set = [id("n4", 1)];
    let gone = [id("n4", 1)];
    let harness = orphaned_as(&set, &gone, "n1,n2", RingConfig::default(), HELD);
    assert_eq!((claims(&harness), harness.events), (1, vec![Event::Lost { partition: PARTITION, accepted: true }]));

    // The owner may have claimed the partition without yet fencing the set that it recovers from.
    let mut harness = orphaned_as(&set, &gone, "n1,n2", RingConfig::default(), RECOVERING);
    assert_eq!(
        (claims(&harness), harness.events.clone()),
        (0, vec![Event::StartsEmptyLater { partition: PARTITION, after: EMPTY_START_DELAY }])
    );

    advance(&mut harness, 11 * LEASE_MS);
    assert_eq!(claims(&harness), 1);
}

#[test]
fn without_that_wait_it_starts_beside_a_set_that_may_still_serve() {
    let _off = without(&[Guard::WaitBeforeEmptyStart]);
    let both = [id("n4", 1), id("n5", 1)];
    assert_eq!(claims(&orphaned_as(&both, &both, "n1,n2", RingConfig::default(), HELD)), 1);
}

#[test]
fn an_empty_start_waits_by_the_longer_lease_of_the_lost_set() {
    let set = [id("n4", 1), id("n5", 1)];
    let mut harness = ring(claim(3, &set, HELD), plan_with_row(1, "n2"));
    let (key, Record::Lease(evicted)) = lease("n4", 1, 1, LeaseState::Evicted) else { panic!("a lease") };

    harness.see((key, Record::Lease(Lease { lease_ms: 3 * LEASE_MS, ..evicted })));
    harness.events.clear();
    harness.see(planned(2, &all(), &set, "n1,n2", RingConfig::default()));
    assert_eq!(harness.events, [Event::StartsEmptyLater { partition: PARTITION, after: EMPTY_START_DELAY * 3 }]);

    advance(&mut harness, 33 * LEASE_MS - 1);
    assert_eq!(claims(&harness), 0);

    advance(&mut harness, LEASE_MS);
    assert_eq!(claims(&harness), 1);
}

#[test]
fn a_partition_waits_for_the_files_of_a_drained_node_until_the_node_is_forgotten() {
    for return_ms in [30_000, 0] {
        let set = [id("n4", 1)];
        let mut harness = ring(claim(3, &set, ClaimState::Released), plan_with_row(1, "n2"));
        harness.machine.state.timing.returns_after_leaving = Duration::from_secs(30);

        let (key, Record::Member(active)) = member("n4", 1, 100) else { panic!("a member") };

        let left = Member { state: MemberState::Left, replicates: true, return_ms, ..active };
        harness.see((key.clone(), Record::Member(left.clone())));
        harness.see(planned(2, &all(), &set, "n1,n2", RingConfig::default()));
        assert_eq!(claims(&harness), 0);

        harness.see((key, Record::Member(Member { replicates: false, return_ms: 0, ..left })));
        assert_eq!(claims(&harness), 1);
    }
}
