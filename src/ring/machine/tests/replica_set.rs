//! Tests of in-sync set changes, handoffs to members and replicas on non-owners, asserted as lists of actions.

use super::harness::{Harness, LEASE_MS, id, lease, member, no_response, plan};
use crate::coord::{CasError, Claim, ClaimState, Key, LeaseState, Record, Revision, RingConfig};
use crate::ring::event::{Event, RemovalReason};
use crate::ring::io::{Input, Offer, OpId};
use crate::types::{Epoch, Generation, NodeId, PartitionId};

pub(super) const HELD: ClaimState = ClaimState::Held;
const PARTITION: PartitionId = PartitionId::new(0);

/// A plan whose members all replicate. `row` is a comma-separated list of names.
pub(super) fn planned(
    version: u64,
    members: &[NodeId],
    gone: &[NodeId],
    row: &str,
    config: RingConfig,
) -> (Key, Record) {
    let aged: Vec<(NodeId, u64)> = members.iter().cloned().zip(1..).collect();
    let (key, Record::Plan(mut plan)) = plan(version, &aged, gone, "-") else { panic!("a plan") };

    plan.members.iter_mut().for_each(|member| member.replicates = true);
    plan.rows = vec![row.split(',').filter(|name| *name != "-").map(super::harness::name).collect()];
    plan.config = config;

    (key, Record::Plan(plan))
}

pub(super) fn all() -> [NodeId; 3] {
    [id("n2", 1), id("n3", 1), id("n1", 1)]
}

pub(super) fn plan_with_row(version: u64, row: &str) -> (Key, Record) {
    planned(version, &all(), &[], row, RingConfig::default())
}

pub(super) fn claim(epoch: u64, set: &[NodeId], state: ClaimState) -> (Key, Record) {
    let generation = Generation::new(1);
    let epoch = Epoch::new(epoch);
    let owner = set[0].clone();

    (Key::Own(PARTITION), Record::Own(Claim::new(generation, epoch, owner, set.to_vec(), state)))
}

/// A ring of `n2`, `n3`, `n1` with this claim (at revision 5) and plan.
pub(super) fn ring(claim: (Key, Record), plan: (Key, Record)) -> Harness {
    let leases = [lease("n2", 1, 1, LeaseState::Live), lease("n3", 1, 1, LeaseState::Live)];
    let others = [member("n2", 1, 1), member("n3", 1, 2), claim, plan];
    Harness::with_replicas(1, leases.into_iter().chain(others).collect())
}

fn offer_to(harness: &mut Harness, set: &[NodeId]) -> Vec<String> {
    let epoch = Epoch::new(3);
    let revision = Revision(5);
    let from = id("n2", 1);
    let offer = Offer { partition: PARTITION, epoch, revision, from, replicas: set.to_vec() };

    harness.feed(Input::Offered { op: OpId(1 << 62), offer })
}

/// `n1` serves at epoch 4, with `n2` in sync and `n3` as a learner, as planned.
pub(super) fn serving() -> Harness {
    let set = [id("n2", 1), id("n1", 1)];
    let mut harness = ring(claim(3, &set, HELD), plan_with_row(1, "n1,n2,n3"));
    let accepted = offer_to(&mut harness, &set);
    assert_eq!(accepted, ["answer Ok(())", "park 0 e4", "cas own.0@5 n1#1 e4 Held [n1#1 n2#1] +subscribe"]);
    assert_eq!(harness.ack("own.0"), ["replicate 0 e4 n1#1 n2#1 of 3", "on_own 0:e4 Switch"]);
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4", "replicate 0 e4 n1#1 n2#1 + n3#1 of 3"]);

    harness
}

pub(super) fn caught_up(harness: &mut Harness, node: &str) -> Vec<String> {
    let op = harness.replicated;
    harness.feed(Input::CaughtUp { partition: PARTITION, epoch: Epoch::new(4), node: id(node, 1), op })
}

fn silent(harness: &mut Harness, node: &str) -> Vec<String> {
    harness.feed(Input::Silent {
        partition: PARTITION,
        epoch: Epoch::new(4),
        node: id(node, 1),
        needs_full_sync: false,
    })
}

fn needs_full_sync(harness: &mut Harness, node: &str) -> Vec<String> {
    harness.feed(Input::Silent { partition: PARTITION, epoch: Epoch::new(4), node: id(node, 1), needs_full_sync: true })
}

fn add_n3_action(revision: u64) -> String {
    format!("cas own.0@{revision} n1#1 e4 Held [n1#1 n2#1 n3#1]")
}

fn responded(harness: &mut Harness, node: &str) -> Vec<String> {
    harness.feed(Input::Heard { partition: PARTITION, epoch: Epoch::new(4), node: id(node, 1) })
}

#[test]
fn a_silent_member_that_responds_before_its_removal_stays_in_the_set() {
    let mut harness = all_in_sync();

    // Too little of the lease remains to start a set change.
    harness.now_ms += LEASE_MS / 2;
    let mut others = silent(&mut harness, "n2");
    others.extend(responded(&mut harness, "n2"));
    harness.ack("lease.n1");
    others.extend(harness.heartbeat_until(harness.now_ms + LEASE_MS / 4));
    assert!(!others.iter().any(|action| action.starts_with("cas own.0")), "{others:?}");

    // Without a response, it is removed.
    assert!(silent(&mut harness, "n2").iter().any(|action| action.starts_with("cas own.0")));
}

/// A harness with the change that adds `n3` in flight, and the revision that the change expects.
fn adding() -> (Harness, u64) {
    let mut harness = serving();
    assert_eq!(caught_up(&mut harness, "n3"), ["replicate 0 e4 n1#1 n2#1 -> n1#1 n2#1 n3#1 of 3"]);

    let revision = harness.last_revision;
    assert_eq!(caught_up(&mut harness, "n3"), [add_n3_action(revision)]);

    (harness, revision)
}

/// All three are in sync.
fn all_in_sync() -> Harness {
    let (mut harness, _) = adding();
    assert_eq!(harness.ack("own.0"), ["replicate 0 e4 n1#1 n2#1 n3#1 of 3"]);

    harness.events.clear();
    harness
}

#[test]
fn a_caught_up_learner_is_recorded_once_both_sets_have_all_earlier_writes() {
    let (mut harness, _) = adding();
    assert_eq!(harness.ack("own.0"), ["replicate 0 e4 n1#1 n2#1 n3#1 of 3"]);
    assert!(harness.events.contains(&Event::ReplicaAdded { partition: PARTITION, node: id("n3", 1).node }));
    assert!(caught_up(&mut harness, "n3").is_empty(), "a repeated report changes nothing");
}

#[test]
fn a_caught_up_report_from_before_a_learner_was_re_added_is_ignored() {
    let mut harness = serving();
    let early = harness.replicated;
    assert_eq!(harness.see(plan_with_row(2, "n1,n2")), ["replicate 0 e4 n1#1 n2#1 of 3"]);
    assert_eq!(harness.see(plan_with_row(3, "n1,n2,n3")), ["replicate 0 e4 n1#1 n2#1 + n3#1 of 3"]);

    let node = id("n3", 1);
    assert!(harness.feed(Input::CaughtUp { partition: PARTITION, epoch: Epoch::new(4), node, op: early }).is_empty());
    assert_eq!(caught_up(&mut harness, "n3"), ["replicate 0 e4 n1#1 n2#1 -> n1#1 n2#1 n3#1 of 3"]);
}

#[test]
fn a_timed_out_change_stays_pending_until_the_watch_or_a_retry_settles_it() {
    let timed_out = || {
        let (mut harness, revision) = adding();
        assert!(harness.fail("own.0", no_response()).is_empty());
        (harness, revision)
    };
    let set = [id("n1", 1), id("n2", 1), id("n3", 1)];
    let settled = ["replicate 0 e4 n1#1 n2#1 n3#1 of 3"];
    let (mut landed, _) = timed_out();
    assert_eq!(landed.see(claim(4, &set, HELD)), settled);

    let (mut repeated, revision) = timed_out();
    assert_eq!(repeated.heartbeat_until(repeated.now_ms + 250), [add_n3_action(revision)]);
    assert_eq!(repeated.ack("own.0"), settled);

    let (mut rejected, _) = timed_out();
    rejected.heartbeat_until(rejected.now_ms + 250);
    assert!(rejected.fail("own.0", CasError::Conflict).is_empty(), "its own earlier write may have landed");
    assert_eq!(rejected.see(claim(4, &set, HELD)), settled);
}

#[test]
fn a_change_that_loses_against_a_takeover_ends_with_the_partition() {
    let (mut harness, _) = adding();
    harness.fail("own.0", no_response());

    let lost = harness.see(claim(5, &[id("n2", 1), id("n1", 1)], ClaimState::Recovering));
    assert_eq!(lost, ["revoke 0", "forward 0", "on_release 0:e4 Lost"]);
    assert_eq!(harness.hook(Ok(())), ["forward 0", "unsubscribe 0", "keep copy 0 e5"]);
}

#[test]
fn a_learner_that_dies_while_it_is_added_holds_nothing_up() {
    let left = [id("n2", 1), id("n1", 1)];
    let without = planned(2, &left, &[id("n3", 1)], "n1,n2", RingConfig::default());

    // An unsent change is cancelled.
    let mut before = serving();
    caught_up(&mut before, "n3");
    assert_eq!(before.see(without.clone()), ["replicate 0 e4 n1#1 n2#1 of 3"]);

    // A sent change is settled first, and then the node is removed.
    let (mut after, _) = adding();
    assert!(after.see(without).is_empty());

    let revision = after.last_revision + 1;
    let removed = [
        "replicate 0 e4 n1#1 n2#1 n3#1 of 3".to_owned(),
        "replicate 0 e4 n1#1 n2#1 n3#1 -> n1#1 n2#1 of 3".to_owned(),
        format!("cas own.0@{revision} n1#1 e4 Held [n1#1 n2#1]"),
    ];

    assert_eq!(after.ack("own.0"), removed);
    assert_eq!(after.ack("own.0"), ["replicate 0 e4 n1#1 n2#1 of 3"]);

    let node = id("n3", 1).node;
    assert!(after.events.contains(&Event::ReplicaRemoved { partition: PARTITION, node, why: RemovalReason::Gone }));
}

#[test]
fn a_silent_member_is_removed_at_once_and_becomes_a_learner_after_a_backoff() {
    let mut harness = all_in_sync();
    let revision = harness.last_revision;
    let removed = [
        "replicate 0 e4 n1#1 n2#1 n3#1 -> n1#1 n2#1 of 3".to_owned(),
        format!("cas own.0@{revision} n1#1 e4 Held [n1#1 n2#1]"),
    ];

    assert_eq!(silent(&mut harness, "n3"), removed);
    assert_eq!(harness.ack("own.0"), ["replicate 0 e4 n1#1 n2#1 of 3"]);

    let node = id("n3", 1).node;
    assert!(harness.events.contains(&Event::ReplicaRemoved { partition: PARTITION, node, why: RemovalReason::Silent }));
    assert_eq!(harness.heartbeat_until(harness.now_ms + 101), ["replicate 0 e4 n1#1 n2#1 + n3#1 of 3"]);
}

#[test]
fn a_silent_member_that_a_majority_needs_stays_until_it_is_gone() {
    let mut harness = serving();
    assert!(silent(&mut harness, "n2").is_empty());

    let members = [id("n3", 1), id("n1", 1)];
    let actions = harness.see(planned(2, &members, &[id("n2", 1)], "n1,n3", RingConfig::default()));
    assert!(actions.iter().any(|action| action.ends_with("e4 Held")), "{actions:?}");
}

#[test]
fn a_plan_shrinks_the_set_below_a_majority_only_if_too_few_nodes_remain() {
    let mut harness = all_in_sync();
    assert!(harness.see(plan_with_row(2, "n1")).is_empty());

    let (key, Record::Plan(mut plan)) = plan_with_row(3, "n1") else { panic!("a plan") };
    plan.members[..2].iter_mut().for_each(|member| member.draining = true);
    let actions = harness.see((key, Record::Plan(plan)));
    assert!(actions.iter().any(|action| action.ends_with("e4 Held")), "{actions:?}");
}

#[test]
fn a_retained_member_is_removed_once_another_has_joined() {
    let mut harness = serving();
    assert!(needs_full_sync(&mut harness, "n2").is_empty());

    caught_up(&mut harness, "n3");
    caught_up(&mut harness, "n3");
    let actions = harness.ack("own.0");
    assert!(actions.iter().any(|action| action.ends_with("e4 Held [n1#1 n3#1]")), "{actions:?}");
}

#[test]
fn the_only_follower_is_removed_if_it_needs_a_full_sync() {
    let mut harness = serving();
    harness.see(plan_with_row(2, "n1,n2"));
    assert!(silent(&mut harness, "n2").is_empty());

    let actions = needs_full_sync(&mut harness, "n2");
    assert!(actions.iter().any(|action| action.ends_with("e4 Held")), "{actions:?}");
}

#[test]
fn a_retained_member_blocks_a_handoff_only_while_it_is_reported_as_silent() {
    let mut harness = serving();
    silent(&mut harness, "n2");
    assert!(harness.see(plan_with_row(2, "n2,n1,n3")).is_empty());

    let actions = harness.heartbeat_until(harness.now_ms + 1600);
    assert_eq!(actions[0], "park 0 e4");
}

#[test]
fn an_unplanned_member_is_removed_only_once_all_planned_ones_are_in_sync() {
    let set = [id("n2", 1), id("n1", 1)];
    let mut harness = ring(claim(3, &set, HELD), plan_with_row(1, "n1,n3"));
    offer_to(&mut harness, &set);
    harness.ack("own.0");
    assert_eq!(harness.hook(Ok(())), ["serve 0 e4", "replicate 0 e4 n1#1 n2#1 + n3#1 of 3"]);
    assert_eq!(caught_up(&mut harness, "n3"), ["replicate 0 e4 n1#1 n2#1 -> n1#1 n3#1 of 3"]);

    let revision = harness.last_revision;
    assert_eq!(caught_up(&mut harness, "n3"), [format!("cas own.0@{revision} n1#1 e4 Held [n1#1 n3#1]")]);

    // While the plan assigns no nodes, all members stay.
    let mut frozen = all_in_sync();
    assert!(frozen.see(plan_with_row(2, "-")).is_empty());
}

#[test]
fn a_partition_moves_only_to_a_member_and_with_its_set() {
    let mut harness = serving();
    assert!(harness.see(plan_with_row(2, "n3,n1,n2")).is_empty(), "the target must first catch up");

    caught_up(&mut harness, "n3");
    caught_up(&mut harness, "n3");

    let moved = harness.ack("own.0");
    assert_eq!(moved, ["replicate 0 e4 n1#1 n2#1 n3#1 of 3", "park 0 e4"]);
    assert_eq!(harness.feed(super::handoff::idle(4)), ["on_release 0:e4 Handoff"]);
    assert_eq!(harness.hook(Ok(())), ["transfer 0 e4 to n3#1"]);

    let revision = harness.last_revision;
    let offer = format!("offer 0 e4 @{revision} to n3#1 of n1#1 n2#1 n3#1");
    assert_eq!(harness.feed(super::handoff::transferred(4)), ["revoke 0".to_owned(), offer]);

    let set = [id("n3", 1), id("n1", 1), id("n2", 1)];
    assert_eq!(harness.see(claim(5, &set, HELD)), ["forward 0", "unsubscribe 0", "keep copy 0 e5"]);

    // The new owner removes the replica from the set once it is unplanned. Only then does this node ask to drop it.
    harness.see(plan_with_row(3, "n3,n2"));
    assert_eq!(harness.see(claim(5, &[id("n3", 1), id("n2", 1)], HELD)), ["drop copy 0 e5"]);
}

/// The owner acts on a plan that assigns the replica here, after this node has already seen the next plan.
#[test]
fn a_full_sync_that_begins_after_a_drop_is_dropped_again() {
    let set = [id("n3", 1), id("n2", 1)];
    let mut harness = ring(claim(5, &set, HELD), plan_with_row(1, "n3,n2,n1"));
    assert_eq!(harness.see(plan_with_row(2, "n3,n2")), ["drop copy 0 e5"]);
    assert!(harness.see(claim(5, &set, HELD)).is_empty(), "already reported, and nothing has changed");
    assert_eq!(harness.feed(Input::CopyBegun { partition: PARTITION }), ["drop copy 0 e5"]);

    harness.see(plan_with_row(3, "n3,n2,n1"));
    assert_eq!(harness.feed(Input::CopyBegun { partition: PARTITION }), ["keep copy 0 e5"]);
}

#[test]
fn a_member_going_silent_aborts_the_handoff_and_is_removed() {
    let mut parked = all_in_sync();
    assert_eq!(parked.see(plan_with_row(2, "n2,n1,n3")), ["park 0 e4"]);
    let revision = parked.last_revision - 1;
    let removed = [
        "serve 0 e4".to_owned(),
        "replicate 0 e4 n1#1 n2#1 n3#1 -> n1#1 n2#1 of 3".to_owned(),
        format!("cas own.0@{revision} n1#1 e4 Held [n1#1 n2#1]"),
    ];
    assert_eq!(silent(&mut parked, "n3"), removed);

    let mut sent = all_in_sync();
    sent.see(plan_with_row(2, "n2,n1,n3"));
    sent.feed(super::handoff::idle(4));
    assert_eq!(sent.hook(Ok(())), ["transfer 0 e4 to n2#1"]);
    let reclaimed = [
        "revoke 0".to_owned(),
        "park 0 e5".to_owned(),
        format!("cas own.0@{revision} n1#1 e5 Held [n1#1 n2#1 n3#1] +subscribe"),
    ];
    assert_eq!(silent(&mut sent, "n3"), reclaimed, "the set stays in the claim that abandons the handoff");
    assert_eq!(sent.ack("own.0"), ["replicate 0 e5 n1#1 n2#1 n3#1 of 3", "on_own 0:e5 Abandoned"]);
    let revision = sent.last_revision;
    let removed = [
        "serve 0 e5".to_owned(),
        "replicate 0 e5 n1#1 n2#1 n3#1 -> n1#1 n2#1 of 3".to_owned(),
        format!("cas own.0@{revision} n1#1 e5 Held [n1#1 n2#1]"),
    ];
    assert_eq!(sent.hook(Ok(())), removed);
}

#[test]
fn a_target_outside_the_offered_set_rejects_the_offer() {
    let set = [id("n2", 1), id("n3", 1)];
    let mut harness = ring(claim(3, &set, HELD), plan_with_row(1, "n1,n2"));
    let rejected = offer_to(&mut harness, &set);
    assert_eq!(rejected, ["answer Err(\"the target is not in the partition's in-sync set\")"]);
}

#[test]
fn a_failed_start_releases_the_claim_with_its_in_sync_set() {
    let set = [id("n2", 1), id("n1", 1)];
    let mut harness = ring(claim(3, &set, HELD), plan_with_row(1, "n1,n2,n3"));
    offer_to(&mut harness, &set);
    harness.ack("own.0");

    let revision = harness.last_revision;
    let released = harness.hook(Err("no disk"));
    assert_eq!(released[2], format!("cas own.0@{revision} n1#1 e4 Released [n1#1 n2#1]"));
}

#[test]
fn with_a_non_replicating_member_handoffs_transfer_the_state() {
    let mut harness = all_in_sync();
    let (key, Record::Plan(mut plan)) = plan_with_row(2, "n2") else { panic!("a plan") };

    plan.members[1].replicates = false;
    assert_eq!(harness.see((key, Record::Plan(plan))), ["park 0 e4"]);

    harness.feed(super::handoff::idle(4));
    harness.hook(Ok(()));

    let revision = harness.last_revision - 1;
    let offer = format!("offer 0 e4 @{revision} to n2#1");
    assert_eq!(harness.feed(super::handoff::transferred(4)), ["revoke 0".to_owned(), offer]);
}

#[test]
fn a_leaving_node_waits_until_no_claim_lists_it() {
    let set = [id("n2", 1), id("n3", 1), id("n1", 1)];
    let mut harness = ring(claim(3, &set, HELD), plan_with_row(1, "n2,n3,n1"));
    harness.feed(Input::Drain);
    assert!(!harness.unsubscribe_requested);

    harness.see(plan_with_row(2, "n2,n3"));
    assert!(!harness.unsubscribe_requested);

    harness.see(claim(3, &set[..2], HELD));
    assert!(harness.unsubscribe_requested);
}
