//! Restoring records after metadata loss. A node restores its own claims before acquiring its lease and other nodes'
//! claims later. It never overwrites a newer record.

use super::harness::{Harness, LEASE_MS, claim, id, name, plan};
use crate::coord::{ClaimState, Key, Meta, OnLoss, Record, RingConfig};
use crate::ring::io::Input;
use crate::ring::machine::generation::restore;
use crate::ring::metadata_backup::MetadataBackup;
use crate::types::{Generation, Incarnation, KeyHash, NodeId, PartitionCount, PartitionId};
use uuid::Uuid;

/// An incarnation of `n1` whose UUID has the memory ID `7`.
fn own(start: u64, sequence: u64) -> NodeId {
    NodeId { node: name("n1"), incarnation: Incarnation { start, id: Uuid::from_u64_pair(7, sequence) } }
}

/// The backup of a node that saw these records in generation 1.
fn backup_of(seen: Vec<(Key, Record)>) -> MetadataBackup {
    let mut before = Harness::after_reset_with_replicas(None);
    before.machine.state.identity.generation = Generation::new(1);

    let seen = seen.into_iter().map(|record| before.put(record)).collect();
    before.feed(Input::RingSnapshot(seen));

    before.machine.backup()
}

/// Starts the next incarnation of an `n1` that saw the first list of records in generation 1, against a store that
/// contains the second.
fn next_incarnation(seen: Vec<(Key, Record)>, stored: Vec<(Key, Record)>) -> (Harness, Vec<String>) {
    let mut harness = Harness::after_reset_with_replicas(None);
    harness.machine.state.identity.incarnation_id = own(0, 2).incarnation.id;
    harness.remember(backup_of(seen));

    let stored = stored.into_iter().map(|record| harness.put(record)).collect();
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });
    harness.feed(Input::RingSnapshot(stored));

    let actions = harness.wake_at(LEASE_MS / 2);
    (harness, actions)
}

fn writes(actions: &[String]) -> Vec<&str> {
    let writes = actions.iter().filter(|action| action.starts_with("cas"));
    writes.map(String::as_str).collect()
}

#[test]
fn an_owner_restores_its_claims_as_released_before_acquiring_its_lease() {
    let (mut harness, actions) = next_incarnation(vec![claim(0, own(1, 1), 5, ClaimState::Held)], vec![]);
    assert_eq!(writes(&actions), ["cas own.0@0 n1#1 e5 Released"]);
    assert_eq!(writes(&harness.wake_at(LEASE_MS)), [] as [&str; 0], "its lease waits for it");

    harness.ack("own.0");
    assert!(harness.pending.iter().any(|pending| pending.key == Key::Lease(name("n1"))));
}

#[test]
fn a_newer_stored_claim_is_not_overwritten() {
    let stored = claim(0, id("n2", 1), 6, ClaimState::Held);
    let (_, actions) = next_incarnation(vec![claim(0, own(1, 1), 5, ClaimState::Held)], vec![stored]);
    assert_eq!(writes(&actions), [] as [&str; 0]);
}

#[test]
fn an_older_stored_claim_is_replaced() {
    let stored = claim(0, own(1, 1), 4, ClaimState::Held);
    let (_, actions) = next_incarnation(vec![claim(0, own(1, 1), 5, ClaimState::Held)], vec![stored]);
    assert_eq!(writes(&actions), ["cas own.0@1 n1#1 e5 Released"]);
}

#[test]
fn a_live_members_claim_is_restored_after_three_leases_if_still_missing() {
    let members = [(id("n2", 1), 5)];
    let seen = vec![plan(7, &members, &[], "n2"), claim(0, id("n2", 1), 5, ClaimState::Held)];
    let (mut harness, actions) = next_incarnation(seen, vec![]);
    assert!(matches!(writes(&actions)[..], [plan] if plan.starts_with("cas plan@0")), "{actions:?}");

    harness.ack("plan");
    harness.wake_at(LEASE_MS);
    harness.ack_after_watch("lease.n1");

    let before = harness.heartbeat_until(LEASE_MS * 3 - 1);
    assert!(!writes(&before).iter().any(|write| write.starts_with("cas own")), "{before:?}");

    let after = harness.heartbeat_until(LEASE_MS * 3);
    assert!(writes(&after).contains(&"cas own.0@0 n2#1 e5 Held"), "{after:?}");
}

/// Whether a node that remembers a plan and `on_loss: wait` overwrites `config` in a store with these records.
fn overwrites_config(stored: Vec<(Key, Record)>) -> bool {
    let seen = vec![config(OnLoss::Wait), plan(7, &[(id("n2", 1), 5)], &[], "n2")];
    let (mut harness, _) = next_incarnation(seen, stored);
    harness.ack("plan");

    harness.pending.iter().any(|pending| pending.key == Key::Config)
}

fn config(on_loss: OnLoss) -> (Key, Record) {
    let mut config = RingConfig::default();
    config.on_loss = on_loss;
    (Key::Config, Record::Config(Ok(config)))
}

fn meta() -> (Key, Record) {
    let generation = Generation::new(2);
    let partitions = PartitionCount::new(1).unwrap();
    (Key::Meta, Record::Meta(Meta::new(Uuid::nil(), generation, partitions, KeyHash::default())))
}

#[test]
fn a_config_that_another_node_restored_is_replaced_with_the_newer_plan() {
    assert!(overwrites_config(vec![config(OnLoss::Accept), meta()]));
}

#[test]
fn a_config_that_an_operator_wrote_before_the_plan_was_restored_is_kept() {
    assert!(!overwrites_config(vec![meta(), config(OnLoss::Accept)]));
}

#[test]
fn a_service_without_replication_has_nothing_to_restore() {
    let mut harness = Harness::after_reset(1);
    harness.remember(MetadataBackup::default());
    assert!(restore::is_finished(&harness.machine.state));
    assert_eq!(harness.machine.partition_wait(PartitionId::new(0)), None);
}

/// A stateful `n1` that knows plan 9 of a ring with `n2`. `n3` has resumed from plan `origin`, and is recovering.
fn late_node(origin: u64) -> Harness {
    let (key, Record::Own(mut known)) = claim(0, own(1, 1), 5, ClaimState::Held) else { unreachable!() };
    known.replicas.push(id("n2", 1));
    let seen = vec![plan(9, &[(own(1, 1), 5)], &[], "n1"), (key, Record::Own(known))];

    let (key, Record::Plan(mut resumed)) = plan(1, &[(id("n3", 1), 5)], &[], "n3") else { unreachable!() };
    resumed.generation = Generation::new(2);
    resumed.resumed_from = Some((Generation::new(1), origin));
    let stored = vec![(key, Record::Plan(resumed)), resumed_claim(ClaimState::Recovering)];

    let mut harness = Harness::after_reset_with_replicas(None);
    harness.machine.state.identity.facts.recovers_disks = true;
    harness.machine.state.identity.facts.has_write_ahead_log = true;
    harness.remember(backup_of(seen));

    let stored = stored.into_iter().map(|record| harness.put(record)).collect();
    harness.feed(Input::LeaseSnapshot { all: false, leases: vec![] });
    harness.feed(Input::RingSnapshot(stored));
    harness.wake_at(LEASE_MS);

    harness
}

fn resumed_claim(state: ClaimState) -> (Key, Record) {
    let (key, Record::Own(mut resumed)) = claim(0, id("n3", 1), 3, state) else { unreachable!() };
    resumed.generation = Generation::new(2);

    (key, Record::Own(resumed))
}

fn seeks_lease(harness: &Harness) -> bool {
    harness.pending.iter().any(|pending| pending.key == Key::Lease(name("n1")))
}

#[test]
fn a_node_with_later_files_notices_a_ring_that_begins_to_serve_while_it_starts() {
    let mut harness = late_node(4);
    assert!(!seeks_lease(&harness) && !harness.machine.is_overtaken());

    harness.see(resumed_claim(ClaimState::Held));
    assert!(!seeks_lease(&harness) && harness.machine.is_overtaken());
}

#[test]
fn a_node_with_later_files_joins_a_recovery_that_does_not_finish_without_it() {
    let mut harness = late_node(4);
    let (key, Record::Own(mut waiting)) = resumed_claim(ClaimState::Recovering) else { unreachable!() };
    waiting.eligible.push(own(1, 1));
    harness.see((key, Record::Own(waiting)));
    harness.wake_at(LEASE_MS * 4);

    assert!(seeks_lease(&harness) && !harness.machine.is_overtaken());
}

#[test]
fn a_node_with_later_files_does_not_join_a_slow_recovery_that_would_ignore_them() {
    let mut harness = late_node(4);
    harness.wake_at(LEASE_MS * 4);

    assert!(!seeks_lease(&harness) && harness.machine.is_overtaken());
}

#[test]
fn a_node_joins_a_ring_that_has_resumed_from_its_own_plan() {
    let mut harness = late_node(9);
    harness.see(resumed_claim(ClaimState::Held));

    assert!(seeks_lease(&harness) && !harness.machine.is_overtaken());
}
