//! Tests of joining, failure detection and planning.

use std::time::Duration;

use super::harness::{HEARTBEAT_MS, Harness, LEASE_MS, claim, id, lease, member, plan};
use crate::coord::{CasError, ClaimState, Key, LeaseState, Record, Revision, Update};
use crate::ring::event::Event;
use crate::ring::io::Input;
use crate::types::guard::{Guard, without};

/// A harness in which `n1` has joined a ring of the given older members.
fn joined_after(older: &[&str]) -> Harness {
    let mut records = Vec::new();
    let mut members = Vec::new();
    for (age, older_node) in (1..).zip(older) {
        records.push(lease(older_node, 1, 1, LeaseState::Live));
        records.push(member(older_node, 1, age));
        members.push((id(older_node, 1), age));
    }

    members.push((id("n1", 1), 2 + 2 * older.len() as u64 + 1));
    records.push(claim(0, id(older[0], 1), 1, ClaimState::Held));
    records.push(plan(1, &members, &[], older[0]));

    Harness::joined(1, records)
}

fn evictions(actions: &[String]) -> Vec<&str> {
    actions.iter().filter(|action| action.ends_with("Evicted")).map(String::as_str).collect()
}

/// A snapshot of all leases, unchanged from the machine's view.
fn all_leases(harness: &Harness) -> Input {
    let leases = harness.machine.state.view.leases.iter().map(|(node, seen)| crate::coord::Update {
        key: Key::Lease(node.clone()),
        revision: seen.revision,
        record: Record::Lease(seen.record.clone()),
    });

    Input::LeaseSnapshot { all: true, leases: leases.collect() }
}

/// When a lease seen now would expire.
fn expiry(harness: &Harness) -> u64 {
    harness.now_ms + LEASE_MS
}

#[test]
fn the_first_node_takes_its_lease_announces_plans_claims_everything_and_serves() {
    let mut harness = Harness::new(64);
    assert!(harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] }).is_empty());
    assert_eq!(harness.feed(Input::RingSnapshot(vec![])), ["cas lease.n1@0 #1 beat 0 Live"]);

    let held = harness.ack_after_watch("lease.n1");
    let gate = format!("gate until {}", LEASE_MS * 3 / 4);
    assert_eq!(held, [gate.as_str(), "watch all leases", "cas member.n1@0 #1 Active not []"]);

    let leases = vec![Update {
        key: lease("n1", 1, 0, LeaseState::Live).0,
        revision: Revision(1),
        record: lease("n1", 1, 0, LeaseState::Live).1,
    }];

    assert!(harness.feed(Input::LeaseSnapshot { all: true, leases }).is_empty());
    assert!(harness.ack("member.n1").is_empty(), "joins are debounced");
    assert!(harness.heartbeat_until(499).is_empty());

    let planned = harness.heartbeat_until(500);
    assert!(planned[0].starts_with("cas plan@0 v1 by n1#1 gone [] rows n1 n1"), "{planned:?}");

    let claims = harness.ack("plan");
    assert_eq!(claims.len(), 128);
    assert_eq!(claims[..2], ["park 0 e1", "cas own.0@0 n1#1 e1 Held +subscribe"]);

    let updates: Vec<_> = std::mem::take(&mut harness.pending);
    let updates = updates.into_iter().filter(|pending| matches!(pending.key, Key::Own(_)));
    let updates = updates.map(|pending| (pending.key, pending.record)).collect::<Vec<_>>();
    let updates = updates.into_iter().map(|record| harness.put(record)).collect();
    let started = harness.feed(Input::RingSnapshot(updates));
    assert_eq!(started.len(), 1, "claims from one step share a hook call");
    assert!(started[0].starts_with("on_own 0:e1 1:e1") && started[0].ends_with("Initial"));

    let serving = harness.hook(Ok(()));
    assert_eq!((serving.len(), serving[63].as_str()), (64, "serve 63 e1"));
}

#[test]
fn the_first_plan_of_a_ring_with_many_partitions_waits_longer_for_nodes() {
    let mut harness = Harness::joined(4096, vec![]);
    assert!(harness.heartbeat_until(1999).is_empty());
    assert!(harness.heartbeat_until(2000)[0].starts_with("cas plan@0 v1"));
}

#[test]
fn a_second_node_is_given_exactly_half_and_moves_run_a_few_at_a_time() {
    let mut harness = Harness::joined(64, vec![]);
    harness.heartbeat_until(500);
    harness.ack("plan");

    for partition in 0..64 {
        harness.ack(&format!("own.{partition}"));
        harness.hook(Ok(()));
    }

    harness.see(lease("n2", 1, 0, LeaseState::Live));
    harness.see(member("n2", 1, harness.last_revision));

    let planned = harness.heartbeat_until(harness.now_ms + 500);
    let rows = planned.iter().find(|action| action.starts_with("cas plan")).expect("a plan");
    assert_eq!(rows.matches(" n2").count(), 32, "{rows}");
    assert!(harness.events.iter().any(|event| matches!(event, Event::Planned { moves: 32, members: 2, .. })));

    let parked = harness.ack("plan");
    assert_eq!(parked.len(), 4, "{parked:?}");
    assert!(parked.iter().all(|action| action.starts_with("park ")), "{parked:?}");
}

#[test]
fn the_next_oldest_evicts_a_silent_coordinator_after_a_full_lease_and_takes_over_by_plan() {
    let mut harness = joined_after(&["n2"]);
    let at = expiry(&harness);
    assert_eq!(evictions(&harness.heartbeat_until(at - 1)), Vec::<&str>::new());
    assert_eq!(evictions(&harness.heartbeat_until(at)), ["cas lease.n2@1 #1 beat 1 Evicted"]);

    harness.ack("lease.n2");
    let leases = [lease("n2", 1, 1, LeaseState::Evicted)].into_iter().map(|record| harness.put(record)).collect();
    harness.feed(Input::LeaseSnapshot { all: true, leases });

    let planned: Vec<_> = harness.pending.iter().filter(|pending| pending.key == Key::Plan).collect();
    let Record::Plan(written) = &planned[0].record else { panic!("no plan") };

    assert_eq!(written.gone, [id("n2", 1)]);
    let taken = harness.ack("plan");
    assert_eq!(taken, ["park 0 e2", "cas own.0@3 n1#1 e2 Held +subscribe"]);

    let started = harness.ack("own.0");
    assert!(started[0].ends_with("gone [] rows n1"), "no claim names it any more: {started:?}");
    assert_eq!(started[1], "on_own 0:e2 Takeover");
}

#[test]
fn a_node_whose_heartbeats_fail_neither_coordinates_nor_watches_more_leases() {
    let mut harness = joined_after(&["n2", "n3", "n4"]);
    let outage_began = harness.now_ms;

    let actions: Vec<String> = (1..=4).flat_map(|leases| harness.wake_at(outage_began + leases * LEASE_MS)).collect();

    assert!(!actions.iter().any(|action| action.starts_with("watch")), "{actions:?}");
    assert!(!harness.events.contains(&Event::Coordinating(true)));
}

#[test]
fn a_renewal_restarts_the_expiry_timer() {
    let mut harness = joined_after(&["n2"]);
    harness.heartbeat_until(LEASE_MS - HEARTBEAT_MS);
    harness.see(lease("n2", 1, 2, LeaseState::Live));

    let at = expiry(&harness);
    assert!(evictions(&harness.heartbeat_until(at - 1)).is_empty());
    assert_eq!(evictions(&harness.heartbeat_until(at)).len(), 1);
}

#[test]
fn a_heartbeat_gap_over_a_third_of_a_lease_restarts_the_expiry_timers() {
    let mut harness = joined_after(&["n2"]);
    let start = harness.now_ms;
    harness.heartbeat_until(start + LEASE_MS / 2);

    // No acknowledgement for half a lease, then one.
    harness.wake_at(start + LEASE_MS);
    harness.now_ms = start + LEASE_MS + 10;
    assert!(evictions(&harness.ack("lease.n1")).is_empty(), "the silence may be due to its own outage");

    // It waits a full lease plus the length of its own gap.
    let acknowledged = start + LEASE_MS + 10;
    assert!(evictions(&harness.heartbeat_until(acknowledged + LEASE_MS + LEASE_MS / 3)).is_empty());
    assert_eq!(evictions(&harness.heartbeat_until(acknowledged + LEASE_MS * 2)).len(), 1);
}

#[test]
fn nobody_is_evicted_by_an_observer_without_a_fresh_acknowledgement_of_its_own() {
    let mut harness = joined_after(&["n2"]);
    let at = expiry(&harness);
    harness.heartbeat_until(at - HEARTBEAT_MS - 20);

    // Heartbeats are sent but not acknowledged.
    for ms in at - HEARTBEAT_MS - 20..at + 2 * LEASE_MS {
        let actions = harness.wake_at(ms);
        let fresh = ms <= at - HEARTBEAT_MS - 20 + HEARTBEAT_MS;
        assert!(fresh || evictions(&actions).is_empty(), "at {ms}: {actions:?}");
    }
}

#[test]
fn a_reconnect_or_an_eviction_conflict_restarts_the_expiry_timers() {
    let mut harness = joined_after(&["n2"]);
    harness.heartbeat_until(LEASE_MS / 2);
    harness.feed(Input::Connection(false));
    harness.feed(Input::Connection(true));

    let reconnected = expiry(&harness);
    assert!(evictions(&harness.heartbeat_until(reconnected - 1)).is_empty());
    assert_eq!(evictions(&harness.heartbeat_until(reconnected)).len(), 1);

    harness.fail("lease.n2", CasError::Conflict);
    let conflicted = expiry(&harness);
    assert!(evictions(&harness.heartbeat_until(conflicted - 1)).is_empty());
    assert_eq!(evictions(&harness.heartbeat_until(conflicted)).len(), 1);
}

#[test]
fn the_third_node_evicts_both_older_members_only_if_both_are_silent() {
    let mut harness = joined_after(&["n3", "n2"]);
    let at = expiry(&harness);
    assert_eq!(
        evictions(&harness.heartbeat_until(at)),
        ["cas lease.n3@1 #1 beat 1 Evicted"],
        "only its lease was watched"
    );
    let snapshot = all_leases(&harness);
    assert_eq!(evictions(&harness.feed(snapshot)), ["cas lease.n2@2 #1 beat 1 Evicted"]);

    let mut harness = joined_after(&["n3", "n2"]);
    harness.heartbeat_until(LEASE_MS / 2);
    harness.see(lease("n2", 1, 2, LeaseState::Live));
    let at = expiry(&harness);
    let quiet = harness.heartbeat_until(at - 1);
    assert!(evictions(&quiet).is_empty(), "n2 coordinates, so it evicts: {quiet:?}");
}

#[test]
fn an_older_member_without_a_lease_is_awaited_for_one_lease_and_not_evicted() {
    // The store has the claim of n2 and a plan that lists it, but not its lease.
    let planned = [(id("n2", 1), 1), (id("n1", 1), 5)];
    let records = [member("n2", 1, 1), claim(0, id("n2", 1), 1, ClaimState::Held), plan(1, &planned, &[], "n2")];
    let mut harness = Harness::joined(1, records.into());
    let at = expiry(&harness);
    let waits = harness.heartbeat_until(at - 1);
    assert_eq!(waits, [""; 0], "n2 may be alive: its lease may be in flight");
    assert_eq!(harness.heartbeat_until(at), ["watch all leases"]);

    let own = harness.put(lease("n1", 1, 9, LeaseState::Live));
    harness.feed(Input::LeaseSnapshot { all: true, leases: vec![own] });
    harness.heartbeat_until(at + LEASE_MS / 2);
    assert_eq!(planned_for(&harness), ["n2", "n1"], "a member of the plan is planned for during another lease");

    harness.ack("plan");
    harness.heartbeat_until(at + 2 * LEASE_MS);

    let Some(Record::Plan(written)) =
        harness.pending.iter().find(|pending| pending.key == Key::Plan).map(|pending| &pending.record)
    else {
        panic!("nobody plans: {:?}", harness.pending)
    };

    assert_eq!(written.members.iter().map(|member| member.id.clone()).collect::<Vec<_>>(), [id("n1", 1)]);
    assert_eq!(written.gone, [], "absence proves nothing");
    assert!(
        !harness
            .pending
            .iter()
            .any(|pending| matches!(pending.key, Key::Own(_)) || pending.key == lease("n2", 1, 0, LeaseState::Live).0)
    );
}

#[test]
fn an_older_member_whose_lease_was_deleted_is_awaited_for_one_lease() {
    let mut harness = joined_after(&["n2"]);
    let at = expiry(&harness);
    assert_eq!(evictions(&harness.heartbeat_until(at)), ["cas lease.n2@1 #1 beat 1 Evicted"]);

    // The eviction fails because the lease was deleted. The snapshot shows that before the conflict arrives.
    let own = harness.own_lease();
    harness.feed(Input::LeaseSnapshot { all: true, leases: vec![own.clone()] });
    harness.fail("lease.n2", CasError::Conflict);

    let conflicted = expiry(&harness);
    assert_eq!(harness.heartbeat_until(conflicted - 1), [""; 0]);
    assert_eq!(harness.heartbeat_until(conflicted), ["watch all leases"]);

    harness.feed(Input::LeaseSnapshot { all: true, leases: vec![own] });
    assert_eq!(planned_for(&harness), ["n1"]);
}

#[test]
fn an_older_member_announced_after_a_rollback_is_awaited_for_one_lease() {
    // A rollback replaced the second incarnation's lease with the first's, while its member record was in flight.
    let first = || lease("n2", 1, 1, LeaseState::Evicted);
    let mut harness = Harness::joined(1, vec![first(), member("n2", 2, 1)]);
    let at = expiry(&harness);
    assert_eq!(harness.heartbeat_until(at - 1), [""; 0], "n2 may be alive: its lease may be in flight");
    assert_eq!(harness.heartbeat_until(at), ["watch all leases"]);

    let own = harness.own_lease();
    let (key, record) = first();
    let restored_lease = Update { key, revision: Revision(1), record };

    harness.feed(Input::LeaseSnapshot { all: true, leases: vec![restored_lease, own] });
    harness.heartbeat_until(at + LEASE_MS / 2);
    assert_eq!(planned_for(&harness), ["n1"]);
}

#[test]
fn eviction_of_a_deleted_lease_is_attempted_only_once() {
    let mut harness = joined_after(&["n2"]);
    let at = expiry(&harness);
    assert_eq!(evictions(&harness.heartbeat_until(at)).len(), 1);

    // The conflict arrives before the snapshot of all leases, so n1 defers to n2 and watches its lease again.
    harness.fail("lease.n2", CasError::Conflict);
    let own = harness.own_lease();
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![own] });

    let conflicted = expiry(&harness);
    assert_eq!(harness.heartbeat_until(conflicted), ["watch all leases"]);
}

#[test]
fn an_unwatched_lease_is_checked_only_after_the_snapshot_of_all_leases() {
    // The lease of n2 no longer exists. That of n3 was seen once, and has been renewed since.
    let mut harness = Harness::joined(1, vec![member("n2", 1, 1), lease("n3", 1, 1, LeaseState::Live)]);
    let at = expiry(&harness);
    assert_eq!(
        harness.heartbeat_until(at),
        ["watch all leases"],
        "a failed eviction of n3 would restart the wait for n2"
    );

    let renewed = harness.put(lease("n3", 1, 7, LeaseState::Live));
    let leases = vec![renewed, harness.own_lease()];
    harness.feed(Input::LeaseSnapshot { all: true, leases });
    assert_eq!(evictions(&harness.heartbeat_until(at + LEASE_MS / 2)), [""; 0]);
    assert_eq!(planned_for(&harness), ["n1"]);
}

#[test]
fn eight_failed_older_members_are_detected_within_four_leases() {
    let older_nodes = ["n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9"];
    let ages: Vec<_> = older_nodes.iter().zip(1..).map(|(older_node, age)| (id(older_node, 1), age)).collect();
    let announced = older_nodes.iter().zip(1..).map(|(older_node, age)| member(older_node, 1, age));
    let mut harness = Harness::joined(1, announced.chain([plan(1, &ages, &[], "n2")]).collect());
    let start_ms = harness.now_ms;

    while !harness.heartbeat_until(harness.now_ms + HEARTBEAT_MS).iter().any(|action| action == "watch all leases") {
        assert!(harness.now_ms < start_ms + 9 * LEASE_MS);
    }

    let leases = (harness.now_ms - start_ms).div_ceil(LEASE_MS);
    assert_eq!(leases, 4, "one, three, seven, all of them");
}

#[test]
fn a_reconnect_restarts_the_wait_for_a_missing_lease() {
    let mut harness = Harness::joined(1, vec![member("n2", 1, 1), plan(1, &[(id("n2", 1), 1)], &[], "n2")]);
    harness.heartbeat_until(LEASE_MS / 2);
    harness.feed(Input::Connection(false));
    harness.feed(Input::Connection(true));

    let reconnected = expiry(&harness);
    assert_eq!(harness.heartbeat_until(reconnected - 1), [""; 0]);
    assert_eq!(harness.heartbeat_until(reconnected), ["watch all leases"]);
}

#[test]
fn nobody_is_planned_before_all_leases_were_seen() {
    let mut harness = Harness::new(1);
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });
    harness.feed(Input::RingSnapshot(vec![]));
    harness.ack_after_watch("lease.n1");
    harness.ack_after_watch("member.n1");

    let planned = harness.heartbeat_until(LEASE_MS);
    assert!(!planned.iter().any(|action| action.starts_with("cas plan")), "{planned:?}");
}

#[test]
fn a_plan_made_while_a_member_was_frozen_is_recomputed() {
    let mut harness = Harness::joined(2, vec![]);
    harness.heartbeat_until(500);
    harness.ack("plan");

    for partition in ["own.0", "own.1"] {
        harness.ack(partition);
        harness.hook(Ok(()));
    }

    harness.see(lease("n2", 1, 0, LeaseState::Live));
    let since = harness.last_revision;
    harness.see(member("n2", 1, since));

    // By planning time n2 has been silent for over half a lease, so it gets no partition.
    harness.heartbeat_until(harness.now_ms + LEASE_MS / 2 - 101);
    harness.pending.retain(|pending| pending.key != Key::Plan);

    let mut frozen = plan(2, &[(id("n1", 1), 1), (id("n2", 1), since)], &[], "n1 n1");
    if let Record::Plan(plan) = &mut frozen.1 {
        plan.author = id("n2", 1);
    }

    harness.see(frozen);
    let again = harness.see(lease("n2", 1, 1, LeaseState::Live));
    let writes_plan = |harness: &Harness, actions: &[String]| {
        actions.iter().any(|action| action.starts_with("cas plan"))
            || harness.pending.iter().any(|pending| pending.key == Key::Plan)
    };

    assert!(writes_plan(&harness, &again), "{again:?}");
}

#[test]
fn a_lease_missing_from_the_snapshot_is_neither_evicted_nor_planned_for() {
    let mut harness = Harness::joined(2, vec![]);
    harness.see(lease("n2", 1, 0, LeaseState::Live));

    let since = harness.last_revision;
    harness.see(member("n2", 1, since));

    // The lease record was deleted, long after its node had stopped.
    harness.feed(Input::LeaseSnapshot { all: true, leases: vec![] });
    let actions = harness.heartbeat_until(3 * LEASE_MS);
    assert!(!actions.iter().any(|action| action.starts_with("cas lease.n2")), "{actions:?}");

    let planned: Vec<_> = harness.pending.iter().filter(|pending| pending.key == Key::Plan).collect();
    let members = planned.iter().filter_map(|pending| match &pending.record {
        Record::Plan(plan) => Some(plan.members.len()),
        _ => None,
    });

    assert_eq!(members.collect::<Vec<_>>(), [1], "this node alone");
}

/// The members of the latest pending plan.
fn planned_for(harness: &Harness) -> Vec<String> {
    let mut plans = harness.pending.iter().filter_map(|pending| match &pending.record {
        Record::Plan(plan) => Some(plan),
        _ => None,
    });

    plans.next_back().map_or(Vec::new(), |plan| plan.members.iter().map(|member| member.id.node.to_string()).collect())
}

#[test]
fn a_member_of_the_plan_whose_lease_is_not_seen_yet_is_planned_for_during_a_lease() {
    let mut harness = Harness::joined(2, vec![]);
    harness.heartbeat_until(500);
    harness.ack("plan");

    // The younger n2 also wrote a plan. The plan and its member record have arrived, but its lease comes through
    // another watch.
    let since = harness.last_revision;
    harness.see(member("n2", 1, since));
    harness.see(plan(2, &[(id("n1", 1), 1), (id("n2", 1), since)], &[], "n2"));
    assert_eq!(planned_for(&harness), ["n1", "n2"]);

    harness.ack("plan");
    let at = harness.now_ms + LEASE_MS;
    harness.heartbeat_until(at - 1);
    assert_eq!(planned_for(&harness), [""; 0], "nothing else to plan");

    harness.heartbeat_until(at);
    assert_eq!(planned_for(&harness), ["n1"], "nobody renews it: it was removed");
}

/// A harness in which `n2` has been evicted, but a claim still names it.
fn with_dead_owner() -> Harness {
    let mut harness = joined_after(&["n2"]);
    let at = expiry(&harness);
    harness.heartbeat_until(at);
    harness.ack("lease.n2");

    let leases = [lease("n2", 1, 1, LeaseState::Evicted)].into_iter().map(|record| harness.put(record)).collect();
    harness.feed(Input::LeaseSnapshot { all: true, leases });
    harness.ack("plan");

    harness
}

#[test]
fn the_records_of_a_dead_owner_stay_for_as_long_as_a_claim_names_it() {
    let mut harness = with_dead_owner();
    assert_eq!(harness.machine.stale_records(Duration::ZERO), []);

    let without = || {
        let _off = without(&[Guard::KeepWhileNamed]);
        with_dead_owner().machine.stale_records(Duration::ZERO)
    };

    assert!(matches!(&without()[..], [stale] if stale.node.as_str() == "n2"));
    harness.ack("own.0");
    harness.heartbeat_until(harness.now_ms + HEARTBEAT_MS);
    harness.ack("plan");
    assert_eq!(harness.machine.stale_records(Duration::from_secs(60)), [], "it has only just ended");

    let stale = harness.machine.stale_records(Duration::ZERO);
    assert!(matches!(&stale[..], [stale] if stale.node.as_str() == "n2" && stale.member.is_some()), "{stale:?}");

    harness.feed(crate::ring::StaleRecords::deleted(&stale));
    assert_eq!(harness.machine.stale_records(Duration::ZERO), [], "it is returned once");
}

/// A live lease of `node` that lasts twenty times as long as that of `n1`.
fn long_lease(node: &str) -> (Key, Record) {
    let (key, Record::Lease(record)) = lease(node, 1, 1, LeaseState::Live) else { panic!("a lease") };
    (key, Record::Lease(crate::coord::Lease { lease_ms: 20 * LEASE_MS, ..record }))
}

fn pending_plan(harness: &Harness) -> &crate::coord::PlanRecord {
    let plan = harness.pending.iter().find_map(|pending| match &pending.record {
        Record::Plan(plan) => Some(plan),
        _ => None,
    });

    plan.expect("a plan is being written")
}

#[test]
fn failover_does_not_wait_for_a_silent_coordinator_with_a_longer_lease() {
    let members = [(id("n2", 1), 1), (id("n1", 1), 8), (id("n3", 1), 20)];
    let mut records = vec![long_lease("n2"), lease("n3", 1, 1, LeaseState::Live)];
    records.extend([member("n2", 1, 1), member("n3", 1, 20), plan(1, &members, &[], "n3 n3")]);
    records.extend([0, 1].map(|partition| claim(partition, id("n3", 1), 1, ClaimState::Held)));

    let mut harness = Harness::joined(2, records);
    harness.feed(all_leases(&harness));

    let at = expiry(&harness);
    assert_eq!(harness.heartbeat_until(at - 1), [""; 0]);
    assert_eq!(planned_for(&harness), [""; 0], "the standby leaves other changes to the coordinator");
    assert_eq!(harness.heartbeat_until(at), ["cas lease.n3@2 #1 beat 1 Evicted"]);

    harness.ack("lease.n3");
    assert_eq!(planned_for(&harness), ["n2", "n1"]);
    assert!(pending_plan(&harness).rows.iter().all(|row| row[0].as_str() == "n1"), "n2 may be dead too");

    let taken = harness.ack("plan");
    assert_eq!(taken.iter().filter(|action| action.starts_with("cas own.")).count(), 2, "{taken:?}");
    assert!(!harness.events.contains(&Event::Coordinating(true)));
}

#[test]
fn a_member_with_a_longer_lease_gets_its_share_between_its_heartbeats_and_is_reported() {
    let mut harness = Harness::joined(2, vec![]);
    harness.see(long_lease("n2"));
    harness.heartbeat_until(400);
    harness.see(member("n2", 1, 50));
    harness.heartbeat_until(LEASE_MS);
    assert_eq!(pending_plan(&harness).rows.iter().filter(|row| row[0].as_str() == "n2").count(), 1);
    assert_eq!(harness.machine.describe_lease_difference(), None, "only members of the plan count");

    harness.ack_after_watch("plan");
    assert_eq!(harness.machine.describe_lease_difference().as_deref(), Some("the lease is 1.2s on n1; 24s on n2"));
}

#[test]
fn gaps_in_the_heartbeats_of_a_coordinator_with_a_short_lease_do_not_postpone_evictions() {
    let mut harness = Harness::joined(1, vec![long_lease("n2"), member("n2", 1, 50)]);
    let evicted_at = (1..=60).map(|round| round * LEASE_MS / 2).find(|at| {
        let mut actions = harness.wake_at(*at);
        actions.extend(harness.ack("lease.n1"));
        !evictions(&actions).is_empty()
    });

    assert_eq!(evicted_at, Some(20 * LEASE_MS));
}
