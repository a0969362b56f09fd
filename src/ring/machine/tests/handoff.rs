//! Claims and planned handoffs, checked as lists of actions.

use super::harness::{Harness, LEASE_MS, claim, id, lease, member, no_response, plan, timing};
use crate::coord::{CasError, ClaimState, Key, LeaseState, Record};
use crate::ring::StepFailure;
use crate::ring::event::Event;
use crate::ring::io::Input;
use crate::ring::status::PartitionState;
use crate::types::{Epoch, PartitionId};

const HELD: ClaimState = ClaimState::Held;

/// A two-node ring coordinated by the older `n2`. Partition 0 is owned by `owner` at epoch 3 and planned for `planned`.
pub(super) fn ring_of_two(owner: &str, planned: &str) -> Vec<(Key, Record)> {
    let members = [(id("n2", 1), 1), (id("n1", 1), 7)];
    vec![
        lease("n2", 1, 1, LeaseState::Live),
        member("n2", 1, 1),
        claim(0, id(owner, 1), 3, HELD),
        plan(1, &members, &[], planned),
    ]
}

/// `n1` owns partition 0 at epoch 4, as planned by `n2`.
pub(super) fn owning() -> Harness {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    harness.offer(0, 3, 3, id("n2", 1));
    harness.ack("own.0");
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4"]);

    harness
}

/// Like `owning`, but the plan now assigns the partition to `n2`.
pub(super) fn moving() -> Harness {
    let mut harness = owning();
    let members = [(id("n2", 1), 1), (id("n1", 1), 5)];
    assert_eq!(harness.see(plan(2, &members, &[], "n2")), ["park 0 e4"]);

    harness
}

pub(super) fn idle(epoch: u64) -> Input {
    Input::Idle { partition: PartitionId::new(0), epoch: Epoch::new(epoch) }
}

pub(super) fn transferred(epoch: u64) -> Input {
    Input::Transferred { partition: PartitionId::new(0), epoch: Epoch::new(epoch), result: Ok(9) }
}

pub(super) fn rejected(epoch: u64) -> Input {
    Input::OfferRefused { partition: PartitionId::new(0), epoch: Epoch::new(epoch), reason: "busy".to_owned() }
}

/// The status of partition 0 in this node's report.
fn status(harness: &Harness) -> PartitionState {
    harness.machine.partition_state(PartitionId::new(0))
}

/// Runs a handoff up to the offer. Also returns the claim's revision.
pub(super) fn offered() -> (Harness, u64) {
    let mut harness = moving();
    assert_eq!(harness.feed(idle(4)), ["on_release 0:e4 Handoff"]);
    assert_eq!(harness.hook(Ok(())), ["transfer 0 e4 to n2#1"]);

    let offer = harness.feed(transferred(4));
    let revision = harness.last_revision - 1;
    assert_eq!(offer, ["revoke 0".to_owned(), format!("offer 0 e4 @{revision} to n2#1 of n2#1 n1#1")]);

    (harness, revision)
}

#[test]
fn the_owner_parks_releases_transfers_offers_and_forwards_once_the_target_has_it() {
    let (mut harness, _) = offered();
    assert!(harness.feed(idle(4)).is_empty(), "a repeated notice changes nothing");
    assert!(harness.feed(transferred(4)).is_empty());
    assert_eq!(harness.see(claim(0, id("n2", 1), 5, HELD)), ["forward 0", "unsubscribe 0", "discard 0"]);
}

#[test]
fn the_target_parks_subscribes_and_claims_then_starts_then_serves() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    let accepted = harness.offer(0, 3, 3, id("n2", 1));
    assert_eq!(accepted, ["answer Ok(())", "park 0 e4", "cas own.0@3 n1#1 e4 Held +subscribe"]);
    assert_eq!(harness.ack("own.0"), ["on_own 0:e4 Switch"]);
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4"]);
}

#[test]
fn a_partition_that_comes_ahead_of_its_plan_does_not_go_straight_back() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n2"));
    harness.offer(0, 3, 3, id("n2", 1));
    harness.ack("own.0");
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4"]);

    let wait = u64::try_from(timing().backoff.as_millis()).unwrap();
    assert!(harness.heartbeat_until(wait - 1).is_empty(), "the plan that assigns it here may be in flight");
    assert_eq!(harness.heartbeat_until(wait), ["park 0 e4"], "without a newer plan, the known one applies");
}

#[test]
fn an_offer_is_rejected_with_less_than_half_a_lease_left_or_a_newer_claim_known() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    harness.see(claim(0, id("n2", 1), 4, HELD));
    assert_eq!(harness.offer(0, 3, 3, id("n2", 1)), ["answer Err(\"the target knows a newer claim\")"]);

    harness.now_ms = LEASE_MS / 4 + 1;
    let late = harness.offer(0, 4, harness.last_revision, id("n2", 1));
    assert_eq!(late[0], "answer Err(\"the target has less than half of its lease left\")");
}

#[test]
fn a_rejected_offer_is_abandoned_by_claiming_the_next_epoch_at_the_same_revision() {
    let (mut harness, revision) = offered();
    let abandoned = harness.feed(rejected(4));
    let cas = format!("cas own.0@{revision} n1#1 e5 Held +subscribe");
    assert_eq!(abandoned, ["revoke 0".to_owned(), "park 0 e5".to_owned(), cas]);
    assert_eq!(harness.ack("own.0"), ["on_own 0:e5 Abandoned"]);
    assert_eq!(harness.hook(Ok(())), ["serve 0 e5"]);
}

#[test]
fn an_abandoned_handoff_is_not_reported_as_serving_until_the_claim_is_decided() {
    let (mut harness, _) = offered();
    harness.feed(rejected(4));
    harness.fail("own.0", no_response());
    assert_eq!(status(&harness), PartitionState::Starting, "its claim still names this node, which parks requests");

    harness.see(claim(0, id("n1", 1), 5, HELD));
    assert_eq!(harness.hook(Ok(())), ["serve 0 e5"]);
    assert_eq!(status(&harness), PartitionState::Serving);
}

#[test]
fn an_abandoned_move_whose_target_won_is_handed_over_after_all() {
    let (mut harness, _) = offered();
    harness.feed(rejected(4));
    assert!(harness.fail("own.0", CasError::Conflict).is_empty(), "the watch shows who won");
    assert_eq!(harness.see(claim(0, id("n2", 1), 5, HELD)), ["forward 0", "unsubscribe 0", "discard 0"]);
}

#[test]
fn backpressure_while_parked_resumes_serving_at_the_same_epoch() {
    let mut harness = moving();
    assert_eq!(harness.feed(Input::Pressure { partition: PartitionId::new(0) }), ["serve 0 e4"]);
    assert!(harness.feed(idle(4)).is_empty());
    assert_eq!(harness.heartbeat_until(harness.now_ms + 101), ["park 0 e4"]);
}

#[test]
fn backpressure_abandons_the_handoff_only_while_no_hook_is_running() {
    let pressure = || Input::Pressure { partition: PartitionId::new(0) };
    let mut harness = moving();
    harness.feed(idle(4));
    assert!(harness.feed(pressure()).is_empty());
    assert_eq!(harness.hook(Ok(())), ["transfer 0 e4 to n2#1"]);
    assert!(harness.feed(pressure()).is_empty());

    harness.feed(transferred(4));
    let abandoned = harness.feed(pressure());
    assert_eq!(abandoned[..2], ["revoke 0", "park 0 e5"]);
    assert!(abandoned[2].starts_with("cas own.0@"), "{abandoned:?}");
}

#[test]
fn time_in_on_release_and_snapshot_does_not_count_against_the_move_timeout() {
    let wait = |harness: &mut Harness, ms: u64| {
        let actions = harness.heartbeat_until(harness.now_ms + ms);
        // Ignore the unrelated eviction of the silent coordinator.
        assert!(actions.iter().all(|action| action.contains("lease")), "{actions:?}");
    };

    let mut harness = moving();
    harness.feed(idle(4));
    wait(&mut harness, 4000);
    assert_eq!(harness.hook(Ok(())), ["transfer 0 e4 to n2#1"]);

    wait(&mut harness, 4000);
    assert!(harness.feed(transferred(4))[1].starts_with("offer 0 e4"));

    wait(&mut harness, 2900);
}

#[test]
fn an_offer_from_an_earlier_generation_is_rejected() {
    let mut harness = Harness::after_reset(1);
    assert_eq!(harness.offer(0, 3, 3, id("n2", 1))[0], "answer Err(\"the offer is from an earlier generation\")");
}

#[test]
fn an_undecided_offer_is_abandoned_at_its_deadline_and_the_epoch_given_away_is_not_served_again() {
    let (mut harness, revision) = offered();
    let mut later = harness.heartbeat_until(harness.now_ms + 5000);

    // Ignore the unrelated eviction of the silent coordinator.
    later.retain(|action| !action.contains("leases") && !action.contains("lease.n2"));
    let cas = format!("cas own.0@{revision} n1#1 e5 Held +subscribe");
    assert_eq!(later, ["revoke 0".to_owned(), "park 0 e5".to_owned(), cas]);
}

#[test]
fn a_takeover_while_parked_notifies_the_service_of_the_loss() {
    let mut harness = moving();
    let lost = harness.see(claim(0, id("n2", 1), 5, HELD));
    assert_eq!(lost, ["revoke 0", "forward 0", "on_release 0:e4 Lost"]);
    assert_eq!(harness.hook(Ok(())), ["forward 0", "unsubscribe 0", "discard 0"]);
}

#[test]
fn a_partition_taken_over_while_on_release_runs_waits_for_it() {
    let mut harness = moving();
    harness.feed(idle(4));
    assert_eq!(harness.see(claim(0, id("n2", 1), 5, HELD)), ["revoke 0", "forward 0"]);
    assert_eq!(harness.hook(Ok(())), ["forward 0", "unsubscribe 0", "discard 0"]);
}

#[test]
fn the_handoff_hook_is_deferred_while_suspended() {
    let mut harness = moving();
    harness.now_ms += LEASE_MS;

    let suspended = harness.feed(idle(4));
    assert!(!suspended.iter().any(|action| action.starts_with("on_release")), "{suspended:?}");

    let resumed = harness.ack("lease.n1");
    assert!(resumed.contains(&"on_release 0:e4 Handoff".to_owned()), "{resumed:?}");
}

#[test]
fn nothing_is_started_while_suspended() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    harness.offer(0, 3, 3, id("n2", 1));
    harness.wake_at(LEASE_MS);
    assert!(harness.ack("own.0").is_empty());
    assert_eq!(harness.ack("lease.n1").last().unwrap(), "on_own 0:e4 Switch");
}

#[test]
fn an_unacknowledged_claim_stays_parked_until_the_watch_a_retry_or_another_claim_settles_it() {
    let timed_out = || {
        let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
        harness.offer(0, 3, 3, id("n2", 1));

        let quiet = harness.fail("own.0", no_response());
        assert!(quiet.is_empty(), "{quiet:?}");

        harness
    };
    let mut watched = timed_out();
    assert_eq!(watched.see(claim(0, id("n1", 1), 4, HELD)), ["on_own 0:e4 Switch"]);

    let mut repeated = timed_out();
    assert_eq!(repeated.heartbeat_until(250), ["cas own.0@3 n1#1 e4 Held +subscribe"]);
    assert_eq!(repeated.ack("own.0"), ["on_own 0:e4 Switch"]);

    let mut rejected = timed_out();
    rejected.heartbeat_until(250);
    assert!(rejected.fail("own.0", CasError::Conflict).is_empty(), "its own earlier write may have landed");
    let lost = rejected.see(claim(0, id("n2", 1), 4, HELD));
    assert_eq!(lost, ["forward 0", "unsubscribe 0", "discard 0"]);
}

#[test]
fn a_claim_seen_before_the_plan_of_its_owner_changes_nothing() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));

    // The owner has no member record and is in no plan, but that does not prove it is gone.
    assert!(harness.see(claim(0, id("n9", 1), 4, HELD)).is_empty());
    let members = [(id("n2", 1), 1), (id("n1", 1), 5)];
    assert!(harness.see(plan(2, &members, &[], "n1")).is_empty());

    // A different incarnation of the owner is gone.
    assert!(harness.see(plan(3, &members, &[id("n9", 2)], "n1")).is_empty());
    let taken = harness.see(plan(4, &members, &[id("n9", 1)], "n1"));
    let revision = harness.last_revision - 3;
    assert_eq!(taken, ["park 0 e5".to_owned(), format!("cas own.0@{revision} n1#1 e5 Held +subscribe")]);
}

#[test]
fn the_first_snapshot_is_one_unit() {
    let mut harness = Harness::new(1);
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });

    // The claim's owner is in no plan seen here, which does not prove that it is gone.
    let records =
        [member("n2", 1, 1), claim(0, id("n3", 1), 2, HELD), plan(9, &[(id("n2", 1), 1), (id("n1", 1), 4)], &[], "n1")];
    let updates = records.into_iter().map(|record| harness.put(record)).collect();
    assert_eq!(harness.feed(Input::RingSnapshot(updates)), ["cas lease.n1@0 #1 beat 0 Live"]);

    let first = harness.ack_after_watch("lease.n1");
    assert!(!first.iter().any(|action| action.contains("own.0")), "{first:?}");
}

#[test]
fn a_failed_on_own_releases_the_partition_and_excludes_it_temporarily() {
    let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
    harness.offer(0, 3, 3, id("n2", 1));
    harness.ack("own.0");

    let failed = harness.hook(Err("no disk"));
    assert_eq!(failed[..2], ["park 0 e4", "revoke 0"]);
    assert!(failed[2].ends_with("n1#1 e4 Released"), "{failed:?}");
    assert_eq!(status(&harness), PartitionState::Starting, "nobody serves it while it is released");

    let released = harness.ack("own.0");
    assert_eq!(released[..3], ["forward 0", "unsubscribe 0", "discard 0"]);

    harness.heartbeat_until(399);
    let excluded = harness
        .pending
        .iter()
        .any(|pending| matches!(&pending.record, Record::Member(member) if member.excluded == [PartitionId::new(0)]));

    assert!(excluded, "{:?}", harness.pending);

    // The plan still assigns it here, but the node must wait for the backoff.
    assert!(harness.heartbeat_until(399).is_empty());
    harness.ack_after_watch("member.n1");

    let again = harness.heartbeat_until(401);
    assert!(again.iter().any(|action| action.starts_with("cas own.0") && action.contains("e5 Held")), "{again:?}");
}

#[test]
fn a_failed_batch_is_retried_one_by_one_and_only_the_failures_are_released() {
    let mut harness = Harness::joined(2, vec![]);
    harness.heartbeat_until(600);
    harness.ack("plan");

    let [first, second] = [harness.pending[0].clone(), harness.pending[1].clone()];

    // One snapshot delivers both claims in the same step.
    let updates = [first, second].into_iter().map(|pending| harness.put((pending.key, pending.record))).collect();
    assert_eq!(harness.feed(Input::RingSnapshot(updates)), ["on_own 0:e1 1:e1 Initial"]);
    assert_eq!(harness.hook(Err("one of them")), ["on_own 0:e1 Initial", "on_own 1:e1 Initial"]);
    assert_eq!(harness.hook(Ok(())), ["serve 0 e1"]);
    assert_eq!(harness.hook(Err("this one"))[..2], ["park 1 e1", "revoke 1"]);
}

#[test]
fn a_failure_event_names_the_hook_that_failed() {
    let failed = |harness: &Harness| {
        let hooks = harness.events.iter().filter_map(|event| match event {
            Event::HookFailed { hook, .. } => Some(*hook),
            _ => None,
        });

        hooks.collect::<Vec<_>>()
    };

    let restore = StepFailure::restore("no disk");
    let same_text = StepFailure::from(restore.reason.clone());

    for (failure, hook) in [("no disk".to_owned().into(), "on_own"), (same_text, "on_own"), (restore, "restore")] {
        let mut harness = Harness::joined(1, ring_of_two("n2", "n1"));
        harness.offer(0, 3, 3, id("n2", 1));
        harness.ack("own.0");
        harness.end_hook(Err(failure));
        assert_eq!(failed(&harness), [hook]);
    }

    let mut harness = moving();
    harness.feed(idle(4));
    harness.hook(Ok(()));

    let result = Err(StepFailure::snapshot("no disk"));
    harness.feed(Input::Transferred { partition: PartitionId::new(0), epoch: Epoch::new(4), result });
    assert_eq!(failed(&harness), ["snapshot"]);
}
