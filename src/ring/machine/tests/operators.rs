//! Operator controls: pause, cordon, pins and a malformed `config` record.

use super::harness::{Harness, LEASE_MS, claim, id, lease, member, plan};
use crate::coord::{ClaimState, Key, LeaseState, Record, Revision};
use crate::ring::event::Event;

fn config(text: &str) -> (Key, Record) {
    let record = Record::decode(&Key::Config, format!(r#"{{"format":1,{text}}}"#).as_bytes()).unwrap();
    (Key::Config, record)
}

/// `n1` alone owns four partitions, with these `config` fields.
fn alone(text: &str) -> Harness {
    let mut harness = Harness::joined(4, vec![config(text)]);
    harness.heartbeat_until(500);
    harness.ack("plan");

    for partition in 0..4 {
        harness.ack(&format!("own.{partition}"));
        harness.hook(Ok(()));
    }

    harness
}

/// Joins `n2` and returns the coordinator's actions.
fn second_joins(harness: &mut Harness) -> Vec<String> {
    harness.see(lease("n2", 1, 0, LeaseState::Live));
    harness.see(member("n2", 1, harness.last_revision));

    let mut actions = harness.heartbeat_until(harness.now_ms + 500);
    actions.extend(harness.ack("plan"));
    actions
}

/// Writes a config. Returns the rows of the resulting plan and the actions after its acknowledgement.
fn replanned(harness: &mut Harness, text: &str) -> (String, Vec<String>) {
    let actions = harness.see(config(text));
    let rows = actions.iter().find_map(|action| action.split_once("rows ")).map(|(_, rows)| rows.to_owned());
    let followed = if rows.is_some() { harness.ack("plan") } else { Vec::new() };

    (rows.unwrap_or_default(), followed)
}

fn rows(actions: &[String]) -> &str {
    actions.iter().find_map(|action| action.split_once("rows ")).map_or("no plan", |(_, rows)| rows)
}

#[test]
fn a_node_that_joins_a_paused_ring_is_a_member_without_partitions_until_it_is_resumed() {
    let mut harness = alone(r#""paused":true"#);
    let joined = second_joins(&mut harness);
    assert_eq!(joined.len(), 1, "{joined:?}");
    assert_eq!(rows(&joined), "n1 n1 n1 n1");

    let (rows, followed) = replanned(&mut harness, r#""paused":false"#);
    assert_eq!(rows.matches("n2").count(), 2, "{rows}");
    assert_eq!(followed.iter().filter(|action| action.starts_with("park ")).count(), 2, "{followed:?}");
}

#[test]
fn a_cordoned_node_gets_nothing_until_it_is_uncordoned() {
    let mut harness = alone(r#""cordoned":["n2"]"#);
    let joined = second_joins(&mut harness);
    assert_eq!(rows(&joined), "n1 n1 n1 n1");

    let (rows, _) = replanned(&mut harness, r#""cordoned":[]"#);
    assert_eq!(rows.matches("n2").count(), 2, "{rows}");
}

#[test]
fn a_pin_moves_its_partition_even_to_a_cordoned_node_of_a_paused_ring() {
    let mut harness = alone(r#""paused":true,"cordoned":["n2"]"#);
    second_joins(&mut harness);

    let (rows, followed) =
        replanned(&mut harness, r#""paused":true,"cordoned":["n2"],"pins":{"2":"n2","9":"n2","1":"n7"}"#);
    assert_eq!(rows, "n1 n1 n2 n1");
    assert_eq!(followed, ["park 2 e1"]);
}

#[test]
fn an_equivalent_config_writes_no_plan() {
    let mut harness = alone(r#""paused":true"#);
    let (rows, _) = replanned(&mut harness, r#""paused":true,"later":7"#);
    assert_eq!(rows, "");
}

#[test]
fn a_malformed_config_keeps_the_last_good_one_and_is_reported_once() {
    let mut harness = alone(r#""paused":true"#);
    harness.events.clear();

    let bad = harness.put(config(r#""paused":"yes""#));
    assert!(harness.see_at(bad.clone()).is_empty());

    // The same update again, as after a relist.
    assert!(harness.see_at(bad).is_empty());
    let rejected = harness.events.iter().filter(|event| matches!(event, Event::ConfigRefused { .. })).count();
    assert_eq!(rejected, 1, "{:?}", harness.events);

    let joined = second_joins(&mut harness);
    assert_eq!(rows(&joined), "n1 n1 n1 n1", "still paused");

    let (rows, _) = replanned(&mut harness, r#""paused":false"#);
    assert_eq!(rows.matches("n2").count(), 2, "{rows}");
}

fn paused_plan(version: u64, members: &[(crate::types::NodeId, u64)], rows: &str) -> (Key, Record) {
    let (key, mut record) = plan(version, members, &[], rows);
    if let (Record::Plan(plan), Record::Config(Ok(paused))) = (&mut record, config(r#""paused":true"#).1) {
        plan.config = paused;
    }

    (key, record)
}

#[test]
fn a_new_coordinator_without_a_readable_config_uses_the_previous_plans_config() {
    for unreadable in [None, Some(config(r#""paused":3"#))] {
        let mut records = vec![lease("n2", 1, 0, LeaseState::Live), member("n2", 1, 1000)];
        records.extend((0..4).map(|partition| claim(partition, id("n2", 1), 1, ClaimState::Held)));
        records.push(paused_plan(7, &[(id("n2", 1), 1000)], "n2 n2 n2 n2"));
        records.extend(unreadable);

        let mut harness = Harness::joined(4, records);
        let planned = harness.heartbeat_until(LEASE_MS / 2 - 1);
        assert_eq!(rows(&planned), "n2 n2 n2 n2", "with n1 as a member, and nothing for it");
        assert!(harness.pending.iter().any(|pending| match &pending.record {
            Record::Plan(plan) => plan.config.paused && plan.members.len() == 2,
            _ => false,
        }));
    }
}

#[test]
fn a_move_that_lands_after_the_ring_was_paused_is_planned_where_it_landed() {
    let mut harness = alone(r#""paused":false"#);
    second_joins(&mut harness);

    let (rows, _) = replanned(&mut harness, r#""paused":true"#);
    assert_eq!(rows, "n1 n1 n1 n1");

    let landed = harness.see(claim(0, id("n2", 1), 2, ClaimState::Held));
    let planned = landed.iter().find(|action| action.starts_with("cas plan")).cloned().unwrap_or_default();
    assert!(planned.ends_with("rows n2 n1 n1 n1"), "{landed:?}");
}

#[test]
fn the_target_of_a_move_that_lands_in_a_paused_ring_keeps_it_until_the_next_plan() {
    let members = [(id("n2", 1), 1), (id("n1", 1), 5)];
    let records = vec![
        lease("n2", 1, 1, LeaseState::Live),
        member("n2", 1, 1),
        claim(0, id("n2", 1), 1, ClaimState::Held),
        plan(1, &members, &[], "n1"),
    ];

    let mut harness = Harness::joined(1, records);
    harness.offer(0, 1, 3, id("n2", 1));
    harness.see(paused_plan(2, &members, "n2"));
    harness.ack("own.0");

    let serving = harness.hook(Ok(()));
    assert_eq!(serving, ["serve 0 e2"], "it does not go back at once");
    assert_eq!(harness.see(paused_plan(3, &members, "n1")), Vec::<String>::new());
    assert_eq!(harness.see(plan(4, &members, &[], "n2")), ["park 0 e2"]);
}

#[test]
fn an_older_config_that_is_seen_late_changes_nothing() {
    let mut harness = alone(r#""paused":true"#);
    let mut late = harness.put(config(r#""paused":false"#));
    late.revision = Revision(1);
    harness.events.clear();
    assert!(harness.see_at(late).is_empty());
    assert!(harness.events.is_empty(), "{:?}", harness.events);
}
