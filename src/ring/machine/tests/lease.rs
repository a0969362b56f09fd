//! The node's own lease: acquisition, renewal, suspension and loss.

use super::harness::{HEARTBEAT_MS, Harness, LEASE_MS, claim, id, lease, member, no_response, plan};
use crate::coord::{CasError, ClaimState, Key, LeaseState, Record};
use crate::ring::event::Event;
use crate::ring::io::Input;
use crate::types::Generation;

fn seeking(records: Vec<(crate::coord::Key, crate::coord::Record)>) -> Harness {
    let mut harness = Harness::new(1);
    let leases = records.into_iter().map(|record| harness.put(record)).collect();
    harness.feed(Input::LeaseSnapshot { all: false, leases });

    harness
}

/// `n1` serves partition 0 of a ring of its own at epoch 1.
fn serving() -> Harness {
    let mut harness = Harness::joined(1, vec![]);
    harness.heartbeat_until(600);
    harness.ack("plan");
    harness.ack("own.0");
    assert_eq!(harness.hook(Ok(())), ["serve 0 e1"]);

    harness
}

#[test]
fn a_creation_that_may_have_landed_earlier_counts_from_the_first_one_sent() {
    let mut harness = seeking(vec![]);
    harness.feed(Input::RingSnapshot(vec![]));

    for ms in [HEARTBEAT_MS, 2 * HEARTBEAT_MS] {
        harness.now_ms = ms;
        assert_eq!(harness.fail("lease.n1", no_response()), ["cas lease.n1@0 #1 beat 0 Live"]);
    }

    harness.now_ms = 3 * HEARTBEAT_MS;
    assert!(harness.fail("lease.n1", CasError::Conflict).is_empty());

    // Any of the three attempts may have been applied, so the gate closes 3/4 of a lease after the first.
    assert_eq!(harness.see(lease("n1", 1, 0, LeaseState::Live))[0], format!("gate until {}", LEASE_MS * 3 / 4));
}

/// The process was paused for longer than a lease between creating the lease and receiving the acknowledgement.
#[test]
fn a_node_evicted_before_its_creation_is_acknowledged_is_lost_at_once() {
    let mut harness = seeking(vec![]);
    harness.feed(Input::RingSnapshot(vec![]));
    harness.now_ms = 2 * LEASE_MS;

    let actions = harness.ack_after("lease.n1", lease("n1", 1, 0, LeaseState::Evicted));
    assert_eq!(actions.last().map(String::as_str), Some("finish Evicted"), "{actions:?}");
}

/// During a leader change the store can report a spurious conflict, in which case no later revision ever appears.
#[test]
fn a_lost_creation_is_retried_after_a_spurious_conflict() {
    let mut harness = seeking(vec![]);
    harness.feed(Input::RingSnapshot(vec![]));
    harness.now_ms = HEARTBEAT_MS;
    assert_eq!(harness.fail("lease.n1", no_response()), ["cas lease.n1@0 #1 beat 0 Live"]);
    assert!(harness.fail("lease.n1", CasError::Conflict).is_empty());
    assert_eq!(harness.wake_at(HEARTBEAT_MS + HEARTBEAT_MS / 4 + 1), ["cas lease.n1@0 #1 beat 0 Live"]);
}

/// The watch lags, so the node has seen an outdated revision of the lease.
#[test]
fn a_rejected_creation_is_retried_after_a_delay_or_on_a_newer_revision() {
    let mut harness = seeking(vec![lease("n1", 1, 3, LeaseState::Left)]);
    let seen = harness.last_revision;
    let sent = harness.feed(Input::RingSnapshot(vec![]));
    assert_eq!(sent, [format!("cas lease.n1@{seen} #2 beat 0 Live")]);
    assert_eq!(harness.fail("lease.n1", CasError::Conflict), [""; 0]);
    assert_eq!(harness.wake_at(HEARTBEAT_MS / 4 - 1), [""; 0]);
    assert_eq!(harness.wake_at(HEARTBEAT_MS / 4), [format!("cas lease.n1@{seen} #2 beat 0 Live")]);
    assert_eq!(harness.fail("lease.n1", CasError::Conflict), [""; 0]);

    let again = harness.see(lease("n1", 2, 1, LeaseState::Left));
    assert_eq!(again, [format!("cas lease.n1@{} #3 beat 0 Live", harness.last_revision)]);
}

/// A plan of that generation.
fn planned_in(generation: u64) -> (Key, Record) {
    let (key, record) = plan(1, &[(id("n2", 1), 1)], &[], "n2");
    let Record::Plan(record) = record else { unreachable!() };
    (key, Record::Plan(crate::coord::PlanRecord { generation: Generation::new(generation), ..record }))
}

#[test]
fn after_a_reset_a_joining_node_waits_for_the_previous_generations_gates_to_close() {
    let mut harness = Harness::after_reset(1);
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });

    // After a rollback, the previous generation's plan is still in the store.
    let previous_plan = harness.put(planned_in(1));
    assert_eq!(harness.feed(Input::RingSnapshot(vec![previous_plan])), [""; 0]);
    assert_eq!(harness.wake_at(LEASE_MS - 1), [""; 0]);
    assert_eq!(harness.machine.next_wake().unwrap().as_nanos() / 1_000_000, LEASE_MS);
    assert_eq!(harness.wake_at(LEASE_MS), ["cas lease.n1@0 #4294967297 beat 0 Live"]);
}

#[test]
fn a_joining_node_does_not_wait_if_the_generation_has_a_plan() {
    let mut harness = Harness::after_reset(1);
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });

    let current = harness.put(planned_in(2));
    assert_eq!(harness.feed(Input::RingSnapshot(vec![current])), ["cas lease.n1@0 #4294967297 beat 0 Live"]);
}

#[test]
fn an_unsent_write_is_retried_after_a_delay() {
    let not_sent = || CasError::NotSent("not connected".to_owned());
    let mut harness = seeking(vec![]);
    harness.feed(Input::RingSnapshot(vec![]));
    assert!(harness.fail("lease.n1", not_sent()).is_empty());
    assert_eq!(harness.wake_at(HEARTBEAT_MS / 4), ["cas lease.n1@0 #1 beat 0 Live"]);

    let mut harness = serving();
    let heartbeat_ms = harness.machine.next_wake().unwrap().as_nanos() / 1_000_000;
    assert_eq!(harness.wake_at(heartbeat_ms).len(), 1);
    assert!(harness.fail("lease.n1", not_sent()).is_empty());
    assert_eq!(harness.wake_at(heartbeat_ms + HEARTBEAT_MS / 4).len(), 1);
}

#[test]
fn a_write_that_fails_immediately_without_a_response_is_retried_after_a_delay() {
    let mut harness = seeking(vec![]);
    harness.feed(Input::RingSnapshot(vec![]));
    assert!(harness.fail("lease.n1", no_response()).is_empty());
    assert_eq!(harness.wake_at(HEARTBEAT_MS / 4), ["cas lease.n1@0 #1 beat 0 Live"]);

    let mut harness = serving();
    let heartbeat_ms = harness.machine.next_wake().unwrap().as_nanos() / 1_000_000;
    assert_eq!(harness.wake_at(heartbeat_ms).len(), 1);
    harness.now_ms = heartbeat_ms + 1;
    assert!(harness.fail("lease.n1", no_response()).is_empty());
    assert!(harness.wake_at(heartbeat_ms + HEARTBEAT_MS / 4 - 1).is_empty());
    assert_eq!(harness.wake_at(heartbeat_ms + HEARTBEAT_MS / 4).len(), 1);
}

#[test]
fn the_gate_closes_three_quarters_of_a_lease_after_the_last_acked_heartbeat_and_reopens_on_the_next() {
    let mut harness = serving();
    let sent = harness.machine.next_wake().unwrap().as_nanos() / 1_000_000;
    assert!(harness.wake_at(sent)[0].starts_with("cas lease.n1"));

    harness.now_ms = sent + HEARTBEAT_MS - 1;
    assert_eq!(harness.ack("lease.n1"), [format!("gate until {}", sent + LEASE_MS * 3 / 4)]);

    harness.wake_at(sent + HEARTBEAT_MS);
    harness.events.clear();

    let end = sent + LEASE_MS * 3 / 4;
    harness.wake_at(end - 1);
    assert_eq!(harness.events, []);

    harness.wake_at(end);
    assert_eq!(harness.events, [Event::Suspended]);

    harness.now_ms = end + 500;

    // Acknowledging a heartbeat sent too long ago does not open the gate; the next acknowledgement does.
    let late = harness.ack("lease.n1");
    assert_eq!(late[0], format!("gate until {}", sent + HEARTBEAT_MS + LEASE_MS * 3 / 4));
    assert!(late[1].starts_with("cas lease.n1") && late.len() == 2, "{late:?}");

    harness.now_ms += 1;

    // The node was not evicted, so it resumes without a hook call, claim or new epoch.
    assert_eq!(harness.ack("lease.n1"), [format!("gate until {}", end + 500 + LEASE_MS * 3 / 4)]);
    assert!(matches!(harness.events[1..], [Event::Resumed { .. }]), "{:?}", harness.events);
}

#[test]
fn an_evicted_node_notifies_its_service_and_stops() {
    let mut harness = serving();
    let evicted = harness.see(lease("n1", 1, 9, LeaseState::Evicted));
    assert_eq!(evicted, ["gate closed", "revoke 0", "forward 0", "on_release 0:e1 Lost"]);
    assert_eq!(harness.hook(Ok(())), ["forward 0", "unsubscribe 0", "discard 0", "gate closed", "finish Evicted"]);
    assert!(harness.wake_at(9_000_000).is_empty());
}

#[test]
fn a_heartbeat_conflict_is_settled_by_the_watch_of_the_own_lease() {
    let mut harness = serving();
    let heartbeat_ms = harness.machine.next_wake().unwrap().as_nanos() / 1_000_000;
    let first = harness.wake_at(heartbeat_ms);

    // The heartbeat was applied but its acknowledgement was lost.
    let landed = harness.last_revision + 1;
    harness.last_revision += 1;
    harness.now_ms = heartbeat_ms + HEARTBEAT_MS;
    assert_eq!(harness.fail("lease.n1", no_response()).len(), 1, "{first:?}");
    assert!(harness.fail("lease.n1", CasError::Conflict).is_empty());

    let update = crate::coord::Update {
        key: lease("n1", 1, 1, LeaseState::Live).0,
        revision: crate::coord::Revision(landed),
        record: lease("n1", 1, 1, LeaseState::Live).1,
    };

    assert!(harness.see_at(update).is_empty());
    let next = harness.wake_at(heartbeat_ms + HEARTBEAT_MS + HEARTBEAT_MS / 4);
    assert!(next[0].starts_with(&format!("cas lease.n1@{landed} ")), "{next:?}");
}

#[test]
fn heartbeats_stop_half_a_lease_after_the_data_connection_is_lost() {
    let mut harness = serving();
    let disconnected_ms = harness.now_ms;
    harness.feed(Input::Connection(false));

    let mut last = disconnected_ms;
    for ms in disconnected_ms..disconnected_ms + 3 * LEASE_MS {
        if !harness.wake_at(ms).is_empty() {
            last = ms;
            harness.ack("lease.n1");
        }
    }

    let half = LEASE_MS / 2;
    assert!(
        (disconnected_ms + half - HEARTBEAT_MS..disconnected_ms + half).contains(&last),
        "cut at {disconnected_ms}, last beat at {last}"
    );
    assert_eq!(harness.events.last(), Some(&Event::Suspended));
}

#[test]
fn a_name_whose_lease_is_renewed_twice_is_rejected_as_in_use() {
    let mut harness = seeking(vec![lease("n1", 4, 7, LeaseState::Live)]);
    assert!(harness.feed(Input::RingSnapshot(vec![])).is_empty());
    assert!(harness.see(lease("n1", 4, 8, LeaseState::Live)).is_empty(), "one renewal may have been in flight");

    let rejected = harness.see(lease("n1", 4, 9, LeaseState::Live));
    assert!(rejected[1].starts_with("finish NameLive { holder: n1#4"), "{rejected:?}");
}

#[test]
fn a_name_that_is_not_renewed_is_taken_after_a_full_lease_whatever_else_is_seen() {
    let mut harness = seeking(vec![lease("n1", 4, 7, LeaseState::Live)]);
    let ring: Vec<_> =
        [member("n2", 1, 1), member("n3", 1, 2), claim(0, id("n2", 1), 1, ClaimState::Held)].into_iter().collect();
    let ring = ring.into_iter().map(|record| harness.put(record)).collect();
    assert!(harness.feed(Input::RingSnapshot(ring)).is_empty());
    assert!(harness.see(plan(1, &[(id("n2", 1), 1)], &[], "n2")).is_empty());
    assert!(harness.wake_at(LEASE_MS - 1).is_empty());
    assert_eq!(harness.wake_at(LEASE_MS), ["cas lease.n1@1 #5 beat 0 Live"]);
}

#[test]
fn a_dead_name_is_taken_at_once_where_its_lease_says_so() {
    for state in [LeaseState::Left, LeaseState::Evicted] {
        let mut harness = seeking(vec![lease("n1", 4, 7, state)]);
        assert_eq!(harness.feed(Input::RingSnapshot(vec![])), ["cas lease.n1@1 #5 beat 0 Live"]);
    }
}

#[test]
fn a_name_is_not_taken_while_disconnected_and_the_wait_restarts_on_reconnect() {
    let mut harness = seeking(vec![lease("n1", 4, 7, LeaseState::Live)]);
    harness.feed(Input::RingSnapshot(vec![]));
    harness.feed(Input::Connection(false));
    assert!(harness.wake_at(2 * LEASE_MS).is_empty());
    assert!(harness.feed(Input::Connection(true)).is_empty());
    assert!(harness.wake_at(3 * LEASE_MS - 1).is_empty());
    assert_eq!(harness.wake_at(3 * LEASE_MS), ["cas lease.n1@1 #5 beat 0 Live"]);
}

#[test]
fn a_store_reset_ends_the_incarnation_after_reporting_its_losses() {
    let mut harness = serving();
    let reset = harness.feed(Input::StoreReset("went back".to_owned()));
    assert_eq!(reset, ["gate closed", "revoke 0", "forward 0", "on_release 0:e1 Lost"]);
    assert_eq!(harness.hook(Ok(())).last().unwrap(), "finish StoreReset(\"went back\")");
}

/// Otherwise the node would rejoin under the previous generation, which the store no longer knows (seed 10942).
#[test]
fn a_store_reset_during_eviction_handling_is_not_lost() {
    let mut harness = serving();
    harness.see(lease("n1", 1, 9, LeaseState::Evicted));
    assert_eq!(harness.feed(Input::StoreReset("went back".to_owned())), [""; 0]);
    assert_eq!(harness.hook(Ok(())).last().unwrap(), "finish StoreReset(\"went back\")");
}

/// Lets the next heartbeat time out at `ms`, and the store apply it nevertheless.
fn land_late(harness: &mut Harness, ms: u64) {
    harness.wake_at(ms - HEARTBEAT_MS);
    harness.now_ms = ms;
    harness.fail("lease.n1", no_response());
    harness.see(lease("n1", 1, 0, LeaseState::Live));
}

#[test]
fn a_suspended_node_pauses_its_heartbeats_for_over_a_lease_once_two_have_landed_late() {
    let renews = |actions: Vec<String>| actions.iter().any(|action| action.starts_with("cas lease.n1"));
    let mut harness = Harness::joined(1, vec![lease("n2", 1, 1, LeaseState::Live), member("n2", 1, 1)]);

    // The second call would find no heartbeat in flight if one late heartbeat had started the pause.
    land_late(&mut harness, LEASE_MS);
    land_late(&mut harness, LEASE_MS + HEARTBEAT_MS);

    harness.now_ms += HEARTBEAT_MS;
    let paused_at = harness.now_ms;
    assert!(!renews(harness.fail("lease.n1", no_response())));
    assert!(!renews(harness.wake_at(paused_at + LEASE_MS)));
    assert!(renews(harness.wake_at(paused_at + LEASE_MS + HEARTBEAT_MS)));
}
