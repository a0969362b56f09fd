//! Crashes at each step of a handoff, takeover, join or leave. Covers the rows of the failure table in
//! tests/failures.md that can be tested with a single machine.

use super::handoff::{idle, moving, offered, rejected, ring_of_two, transferred};
use super::harness::{Harness, LEASE_MS, claim, id, lease, member, no_response, plan};
use crate::coord::{CasError, Claim, ClaimState, Key, LeaseState, Record, Revision};
use crate::ring::io::{Input, Offer, OpId};
use crate::types::{Epoch, Generation, PartitionId};

const HELD: ClaimState = ClaimState::Held;
const RELEASE_ACTIONS: [&str; 3] = ["forward 0", "unsubscribe 0", "discard 0"];

/// The plan after `n2` has died and its lease has ended. All its claims may be taken over.
fn without_n2(version: u64) -> (Key, Record) {
    plan(version, &[(id("n1", 1), 5)], &[id("n2", 1)], "n1")
}

/// The actions with which `n1` reclaims its partition from an abandoned handoff.
fn reclaim_actions(revision: u64) -> [String; 3] {
    ["revoke 0".to_owned(), "park 0 e5".to_owned(), format!("cas own.0@{revision} n1#1 e5 Held +subscribe")]
}

/// The revision of `n1`'s own claim.
fn own_claim(harness: &Harness) -> u64 {
    harness.machine.state.view.claims[&PartitionId::new(0)].revision.0
}

fn without_lease_actions(actions: Vec<String>) -> Vec<String> {
    actions.into_iter().filter(|action| !action.contains("lease") && !action.starts_with("gate")).collect()
}

#[test]
fn target_crash_before_on_release_resumes_at_the_same_epoch() {
    let mut harness = moving();
    assert_eq!(harness.see(without_n2(3)), ["serve 0 e4"]);
}

#[test]
fn target_crash_during_on_release_is_handled_after_the_hook() {
    let mut harness = moving();
    harness.feed(idle(4));
    assert!(harness.see(without_n2(3)).is_empty(), "calls for one partition never overlap");

    let revision = own_claim(&harness);
    let actions = harness.hook(Ok(()));
    assert_eq!(actions[actions.len() - 3..], reclaim_actions(revision));
    assert_eq!(harness.ack("own.0"), ["on_own 0:e5 Abandoned"]);
}

#[test]
fn target_crash_during_transfer_or_offer_leaves_the_owner_at_the_next_epoch() {
    let mut sending = moving();
    sending.feed(idle(4));
    sending.hook(Ok(()));

    for mut harness in [sending, offered().0] {
        let revision = own_claim(&harness);
        assert_eq!(harness.see(without_n2(3)), reclaim_actions(revision));
        assert_eq!(harness.ack("own.0"), ["on_own 0:e5 Abandoned"]);
        assert_eq!(harness.hook(Ok(())), ["serve 0 e5"]);
        assert!(
            harness.feed(transferred(4)).is_empty() && harness.feed(rejected(4)).is_empty(),
            "late inputs are ignored"
        );
    }
}

#[test]
fn a_target_that_dies_after_its_claim_is_taken_over_like_any_owner() {
    let (mut harness, _) = offered();
    assert_eq!(harness.see(claim(0, id("n2", 1), 5, HELD)), RELEASE_ACTIONS);

    let revision = harness.last_revision;
    let taken = harness.see(without_n2(3));
    assert_eq!(taken, ["park 0 e6".to_owned(), format!("cas own.0@{revision} n1#1 e6 Held +subscribe")]);
    assert_eq!(harness.ack("own.0"), ["on_own 0:e6 Takeover"]);
}

/// A claim on partition 0 that lists these nodes.
fn listing(owner: &str, epoch: u64, state: ClaimState, listed: &[&str]) -> (Key, Record) {
    let owner = id(owner, 1);
    let replicas = listed.iter().map(|node| id(node, 1)).collect();
    let claim = Claim::new(Generation::new(1), Epoch::new(epoch), owner, replicas, state);

    (Key::Own(PartitionId::new(0)), Record::Own(claim))
}

/// `n1` has handed partition 0 to `n2`, which has yet to start it.
fn keeping() -> Harness {
    let (mut harness, _) = offered();
    assert_eq!(harness.see(listing("n2", 5, HELD, &["n2", "n1"])), ["forward 0", "unsubscribe 0"]);
    harness
}

/// `n1` is running `on_own` for partition 0, whose keeper is `n2`.
fn starting_with_keeper() -> Harness {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    let partition = PartitionId::new(0);
    let replicas = vec![id("n1", 1), id("n2", 1)];
    let offer = Offer { partition, epoch: Epoch::new(3), revision: Revision(3), from: id("n2", 1), replicas };
    let accepted = harness.feed(Input::Offered { op: OpId(1 << 62), offer });
    assert_eq!(accepted[2], "cas own.0@3 n1#1 e4 Held [n1#1 n2#1] +subscribe");
    assert_eq!(harness.ack("own.0"), ["on_own 0:e4 Switch"]);

    harness
}

#[test]
fn the_old_owner_resumes_with_its_state_if_the_target_fails_or_dies_before_serving() {
    for failure in [listing("n2", 5, ClaimState::Released, &["n1"]), without_n2(3)] {
        let mut harness = keeping();
        let resumed = harness.see(failure);
        let cas = format!("cas own.0@{} n1#1 e6 Held +subscribe", own_claim(&harness));
        assert_eq!(resumed, ["park 0 e6".to_owned(), cas]);
        assert!(harness.fail("own.0", CasError::Conflict).is_empty(), "the watch shows who won");
        assert_eq!(harness.see(claim(0, id("n1", 1), 6, HELD)), ["on_own 0:e6 Abandoned"]);
        assert_eq!(harness.hook(Ok(())), ["serve 0 e6"]);
    }
}

#[test]
fn the_old_owner_discards_its_state_once_the_claim_no_longer_lists_it() {
    for later in [claim(0, id("n2", 1), 5, HELD), claim(0, id("n2", 1), 5, ClaimState::Released)] {
        assert_eq!(keeping().see(later), ["discard 0"]);
    }
}

#[test]
fn the_old_owner_discards_its_state_before_it_accepts_the_partition_back() {
    let mut harness = keeping();
    let accepted = harness.offer(0, 5, harness.last_revision + 1, id("n2", 1));
    assert_eq!(accepted[..2], ["discard 0", "answer Ok(())"]);
}

#[test]
fn the_target_serves_only_once_the_old_owner_is_removed_from_the_claim() {
    let mut harness = starting_with_keeper();
    let cas = format!("cas own.0@{} n1#1 e4 Held", own_claim(&harness));
    assert_eq!(harness.hook(Ok(())), [cas.as_str()]);
    assert!(harness.fail("own.0", no_response()).is_empty());
    assert_eq!(harness.heartbeat_until(250), [cas]);
    assert_eq!(harness.ack("own.0"), ["serve 0 e4"]);
}

#[test]
fn a_target_that_fails_to_start_leaves_the_partition_to_the_old_owner_until_that_is_gone() {
    let mut harness = starting_with_keeper();
    harness.hook(Err("no disk"));
    assert_eq!(harness.pending[0].record, listing("n1", 4, ClaimState::Released, &["n2"]).1);
    assert_eq!(harness.ack("own.0")[..3], RELEASE_ACTIONS);

    let claims = |actions: Vec<String>| actions.iter().any(|action| action.starts_with("cas own.0"));
    assert!(!claims(harness.heartbeat_until(600)), "its backoff is over, and the plan still names it");
    assert!(claims(harness.see(without_n2(2))));
}

#[test]
fn an_owner_whose_on_own_keeps_failing_gives_its_state_up_at_the_fifth_attempt() {
    let mut harness = keeping();
    harness.see(listing("n2", 5, ClaimState::Released, &["n1"]));

    for attempt in 1..=5 {
        while !harness.pending.iter().any(|pending| pending.key == Key::Own(PartitionId::new(0))) {
            assert!(harness.now_ms < 10_000, "attempt {attempt} never began");
            harness.heartbeat_until(harness.now_ms + 100);
        }

        harness.ack("own.0");
        harness.hook(Err("no disk"));
        assert_eq!(harness.ack("own.0").contains(&"discard 0".to_owned()), attempt == 5);
    }
}

#[test]
fn owner_crash_before_its_offer_causes_a_takeover_and_a_late_offer_is_rejected() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    assert_eq!(harness.see(without_n2(2)), ["park 0 e4", "cas own.0@3 n1#1 e4 Held +subscribe"]);
    assert_eq!(harness.offer(0, 3, 3, id("n2", 1)), ["answer Err(\"the partition is busy on the target\")"]);
    assert_eq!(harness.ack("own.0"), ["on_own 0:e4 Takeover"], "a possibly partial transfer is not used");
}

#[test]
fn an_owner_that_dies_after_its_offer_leaves_one_claim_and_the_state_with_the_target() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    harness.offer(0, 3, 3, id("n2", 1));
    assert!(harness.see(without_n2(2)).is_empty(), "the claim in flight stands");
    assert_eq!(harness.ack("own.0"), ["on_own 0:e4 Switch"]);
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4"]);
}

#[test]
fn unacknowledged_reclaim_stays_parked_until_either_claim_is_seen() {
    let timed_out = || {
        let (mut harness, _) = offered();
        harness.feed(rejected(4));
        assert!(harness.fail("own.0", no_response()).is_empty());

        harness
    };

    let mut target_won = timed_out();
    assert_eq!(target_won.see(claim(0, id("n2", 1), 5, HELD)), RELEASE_ACTIONS);

    let mut owner_won = timed_out();
    assert_eq!(owner_won.see(claim(0, id("n1", 1), 5, HELD)), ["on_own 0:e5 Abandoned"]);
}

#[test]
fn eviction_during_handoff_reports_a_loss_unless_on_release_was_already_called() {
    let evicted = lease("n1", 1, 9, LeaseState::Evicted);
    let mut parked = moving();
    let lost = parked.see(evicted.clone());
    assert_eq!(lost, ["gate closed", "revoke 0", "forward 0", "on_release 0:e4 Lost"]);
    assert_eq!(parked.hook(Ok(())).last().unwrap(), "finish Evicted");

    let mut releasing = moving();
    releasing.feed(idle(4));
    assert_eq!(releasing.see(evicted.clone()), ["gate closed", "revoke 0", "forward 0"], "the hook is waited for");
    assert_eq!(releasing.hook(Ok(())).last().unwrap(), "finish Evicted");

    let (mut offering, _) = offered();
    let lost = offering.see(evicted);
    assert!(!lost.iter().any(|action| action.starts_with("on_")), "{lost:?}");
    assert_eq!(lost.last().unwrap(), "finish Evicted");
}

#[test]
fn transfer_failure_while_nats_is_down_is_abandoned_after_reconnect_without_serving() {
    let mut harness = moving();
    harness.feed(idle(4));
    harness.hook(Ok(()));

    let revision = own_claim(&harness);
    harness.now_ms += LEASE_MS;

    let result = Err("no answer".to_owned().into());
    let failed_transfer = Input::Transferred { partition: PartitionId::new(0), epoch: Epoch::new(4), result };
    assert_eq!(without_lease_actions(harness.feed(failed_transfer)), reclaim_actions(revision)[..2]);

    let actions = harness.ack("lease.n1");
    assert!(actions.contains(&reclaim_actions(revision)[2]), "{actions:?}");
    assert_eq!(harness.ack("own.0"), ["on_own 0:e5 Abandoned"]);
}

#[test]
fn a_claim_that_loses_the_race_is_dropped() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    harness.see(without_n2(2));
    assert_eq!(harness.fail("own.0", CasError::Conflict), RELEASE_ACTIONS);
    assert!(harness.see(claim(0, id("n3", 1), 4, HELD)).is_empty(), "it is not gone");
}

/// `n1` is the coordinator and `n2` has announced that it is joining.
fn with_joining_node() -> Harness {
    let mut harness = Harness::joined(2, vec![]);
    harness.heartbeat_until(600);
    harness.ack("plan");
    harness.see(lease("n2", 1, 0, LeaseState::Live));

    let since = harness.last_revision;
    harness.see(member("n2", 1, since));
    harness
}

#[test]
fn joining_node_crash_before_the_plan_moves_nothing() {
    let mut harness = with_joining_node();
    harness.see(lease("n2", 1, 1, LeaseState::Evicted));

    let quiet = harness.heartbeat_until(harness.now_ms + LEASE_MS);
    assert!(!quiet.iter().any(|action| action.starts_with("cas plan")), "{quiet:?}");
}

#[test]
fn joining_node_crash_after_the_plan_causes_a_new_plan() {
    let mut harness = with_joining_node();
    let planned = harness.heartbeat_until(harness.now_ms + 500);
    assert!(
        planned.iter().any(|action| action.starts_with("cas plan@") && action.ends_with("rows n1 n2")),
        "{planned:?}"
    );

    harness.ack("plan");
    let replanned = harness.see(lease("n2", 1, 1, LeaseState::Evicted));
    assert!(
        replanned.iter().any(|action| action.starts_with("cas plan@") && action.ends_with("rows n1 n1")),
        "{replanned:?}"
    );
}

#[test]
fn an_unacknowledged_plan_that_was_applied_is_not_rewritten() {
    let mut harness = with_joining_node();
    harness.heartbeat_until(harness.now_ms + 500);

    let at = harness.pending.iter().position(|pending| pending.key == Key::Plan).unwrap();
    let written = harness.pending[at].clone();
    harness.fail("plan", no_response());

    let seen = harness.see((written.key, written.record));
    let later = harness.heartbeat_until(harness.now_ms + LEASE_MS / 2);
    assert!(!seen.iter().chain(&later).any(|action| action.starts_with("cas plan")), "{seen:?} {later:?}");
}

#[test]
fn the_node_stops_even_if_its_lease_release_is_unacknowledged() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n2"));
    let given_up = harness.give_up("told to");
    assert_eq!(given_up[0], "gate closed");
    assert_eq!(harness.fail("lease.n1", no_response()).last().unwrap(), "finish GaveUp(\"told to\")");
}
