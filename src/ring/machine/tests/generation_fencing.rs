//! The first plan of a new generation waits until every member of the last plan has rejoined, or twelve leases have
//! passed. Also tests how claims from the previous generation are treated.

use super::harness::{Harness, LEASE_MS, claim, id, lease, member, plan};
use crate::coord::{ClaimState, Key, Lease, LeaseState, PriorKnowledge, Record, RejoinInfo, Revision};
use crate::ring::event::Event;
use crate::ring::io::Input;
use crate::ring::metadata_backup::MetadataBackup;
use crate::ring::settings::PreviousMembership;
use crate::ring::view::View;
use crate::types::guard::{Guard, without};
use crate::types::{Generation, Incarnation, NodeId};

const PREVIOUS_GENERATION: Generation = Generation::new(1);

/// What `n1`, as `n1#1`, last knew of the previous generation: a plan with these members.
fn remembered(version: u64, members: &[NodeId]) -> Option<PreviousMembership> {
    let was = id("n1", 1).incarnation;
    Some(PreviousMembership { generation: PREVIOUS_GENERATION, version, members: members.to_vec(), was })
}

/// The lease of `n2` in this generation.
fn rejoined_lease(knew: Option<(u64, Incarnation)>) -> (Key, Record) {
    let (key, Record::Lease(mut record)) = lease("n2", 9, 1, LeaseState::Live) else { panic!("a lease") };

    let knew = knew.map(|(plan, was)| PriorKnowledge { generation: PREVIOUS_GENERATION, plan, was });
    record.resumed = Some(RejoinInfo { generation: Generation::new(2), knew });
    (key, Record::Lease(record))
}

/// `n1` acquires its lease in generation 2, in a store with these claims and other nodes' leases.
fn join_generation(harness: &mut Harness, claims: Vec<(Key, Record)>, leases: Vec<(Key, Record)>) {
    let claims = claims.into_iter().map(|claim| harness.put(claim)).collect();
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });
    harness.feed(Input::RingSnapshot(claims));
    harness.wake_at(LEASE_MS);
    harness.ack_after_watch("lease.n1");

    let own = harness.own_lease();
    let leases = leases.into_iter().map(|lease| harness.put(lease)).chain([own]).collect();
    harness.feed(Input::LeaseSnapshot { all: true, leases });
    harness.ack_after_watch("member.n1");
}

/// Like `join_generation`, with replication and with `n2` as a member.
fn joined_with_replicas(former: Option<PreviousMembership>, leases: Vec<(Key, Record)>) -> Harness {
    let mut harness = Harness::after_reset_with_replicas(former);
    join_generation(&mut harness, vec![], leases);
    harness.see(member("n2", 9, 100));

    harness
}

fn is_writing_plan(harness: &Harness) -> bool {
    harness.pending.iter().any(|pending| pending.key == Key::Plan)
}

fn first_incarnation(node: &str) -> Incarnation {
    id(node, 1).incarnation
}

#[test]
fn plans_after_the_join_debounce_once_all_members_have_rejoined() {
    let both = [id("n1", 1), id("n2", 1)];
    let mut harness =
        joined_with_replicas(remembered(3, &both), vec![rejoined_lease(Some((3, first_incarnation("n2"))))]);
    harness.heartbeat_until(LEASE_MS * 3 / 2);
    assert!(is_writing_plan(&harness), "{:?}", harness.events);
}

fn wait_events(former: Option<PreviousMembership>, leases: Vec<(Key, Record)>) -> Vec<Event> {
    let mut harness = joined_with_replicas(former, leases);
    harness.heartbeat_until(LEASE_MS * 12 - 1);
    assert!(!is_writing_plan(&harness));

    harness.heartbeat_until(LEASE_MS * 12 + 1);
    assert!(is_writing_plan(&harness));

    harness.events.into_iter().filter(|event| matches!(event, Event::FormerSets { .. })).collect()
}

#[test]
fn waits_for_members_that_may_still_be_serving_in_isolation() {
    let both = [id("n1", 1), id("n2", 1)];
    let events = wait_events(remembered(3, &both), vec![]);
    assert!(matches!(&events[..], [Event::FormerSets { missing, .. }] if missing.len() == 1), "{events:?}");

    // A process started after the reset is not the old member, and cannot know of a newer plan.
    assert_eq!(wait_events(remembered(3, &both), vec![rejoined_lease(None)]).len(), 1);

    // Another process with the same name.
    assert_eq!(wait_events(remembered(3, &both), vec![rejoined_lease(Some((3, id("n2", 5).incarnation)))]).len(), 1);

    // `n2` knows a newer plan, which may have members unknown to this node.
    assert_eq!(wait_events(remembered(3, &both), vec![rejoined_lease(Some((4, first_incarnation("n2"))))]).len(), 1);

    // A joining node does not know the former members.
    assert_eq!(wait_events(None, vec![rejoined_lease(Some((3, first_incarnation("n2"))))]).len(), 1);
}

#[test]
fn an_evicted_node_with_claims_is_remembered_because_its_set_may_still_serve() {
    let members = [(id("n1", 1), 5)];
    let mut harness = Harness::joined(1, vec![claim(0, id("n2", 1), 3, ClaimState::Held)]);
    harness.see(plan(7, &members, &[id("n2", 1)], "n1"));

    let former = harness.machine.previous_membership().unwrap();
    assert_eq!((former.version, former.members), (7, vec![id("n1", 1), id("n2", 1)]));
}

#[test]
fn without_that_rule_partitions_are_given_out_at_once() {
    let _off = without(&[Guard::FormerSetsEnd]);
    let mut harness = joined_with_replicas(None, vec![]);
    harness.heartbeat_until(LEASE_MS * 3 / 2);
    assert!(is_writing_plan(&harness));
}

/// `n1` plans alone in generation 2, without replication.
fn planned_with_claim(claim: (Key, Record), leases: Vec<(Key, Record)>) -> Harness {
    let mut harness = Harness::after_reset(1);
    join_generation(&mut harness, vec![claim], leases);
    harness.heartbeat_until(LEASE_MS * 3 / 2);

    harness
}

fn gone(harness: &Harness) -> Vec<NodeId> {
    let plan = harness.pending.iter().find_map(|pending| match &pending.record {
        Record::Plan(plan) => Some(plan),
        _ => None,
    });

    plan.expect("a plan").gone.clone()
}

#[test]
fn a_claim_applied_after_a_rollback_is_taken_over_though_its_owner_has_no_lease() {
    let mut harness = planned_with_claim(claim(0, id("n2", 1), 1, ClaimState::Held), vec![]);
    assert_eq!(gone(&harness), [id("n2", 1)]);
    assert_eq!(harness.ack("plan"), ["park 0 e4294967297", "cas own.0@1 n1#4294967297 e4294967297 Held +subscribe"]);

    // In a recreated store, a node's start counter begins at one again.
    let later_start = claim(0, id("n2", 3), 1, ClaimState::Held);
    assert_eq!(gone(&planned_with_claim(later_start, vec![lease("n2", 1, 1, LeaseState::Live)])), [id("n2", 3)]);
}

#[test]
fn an_owner_with_a_live_lease_or_a_current_generation_claim_is_not_marked_gone() {
    let former = claim(0, id("n2", 1), 1, ClaimState::Held);
    assert_eq!(gone(&planned_with_claim(former, vec![lease("n2", 1, 1, LeaseState::Live)])), []);

    let (key, Record::Own(mut present)) = claim(0, id("n2", 1), 1, ClaimState::Held) else { panic!("a claim") };

    present.generation = Generation::new(2);
    assert_eq!(gone(&planned_with_claim((key, Record::Own(present)), vec![])), [], "absence proves nothing");
}

#[test]
fn waits_by_the_longer_lease_of_a_remembered_member() {
    let both = [id("n1", 1), id("n2", 1)];
    let (key, Record::Lease(short)) = lease("n2", 1, 1, LeaseState::Live) else { panic!("a lease") };

    let long = (key, Record::Lease(Lease { lease_ms: 2 * LEASE_MS, ..short }));
    let mut view = View::default();
    for (key, record) in [long, plan(3, &[(id("n1", 1), 1), (id("n2", 1), 2)], &[], "n2")] {
        view.apply(key, Revision(1), record);
    }

    let mut harness = joined_with_replicas(remembered(3, &both), vec![]);

    // An incarnation in between has seen no lease.
    harness.machine.state.restoring.backup = MetadataBackup::default().merge_view(&view).merge_view(&View::default());
    harness.heartbeat_until(LEASE_MS * 24 - 1);
    assert!(!is_writing_plan(&harness));

    harness.heartbeat_until(LEASE_MS * 24 + 1);
    assert!(is_writing_plan(&harness));
}
