//! The wait for a second listed node, and the changes of the eligible nodes that an operator causes. The simulation of
//! disks covers crashes and returns.

use std::time::Duration;

use uuid::Uuid;

use super::harness::{Harness, LEASE_MS, PendingWrite, member, name};
use super::replica_set::{HELD, claim, planned};
use crate::coord::{
    Claim, ClaimState, Key, Lease, LeaseState, Member, MemberFacts, MemberState, OnLoss, Record, RingConfig,
};
use crate::ring::io::{Input, YieldCause};
use crate::ring::machine::generation::restore;
use crate::ring::status::{PartitionWait, WaitKind};
use crate::types::{Consistency, Epoch, Generation, Incarnation, NodeId, PartitionId, Version};

const PARTITION: PartitionId = PartitionId::new(0);
const VERSION: &str = "0.8.0+disk-recovery.wal";

/// An incarnation of `n<number>`. All incarnations of a node have the same files.
fn node(number: u64, start: u64) -> NodeId {
    NodeId {
        node: name(&format!("n{number}")),
        incarnation: Incarnation { start, id: Uuid::from_u64_pair(number, start) },
    }
}

/// The machine under test. It has restarted from the files of `node(1, 0)`.
fn me() -> NodeId {
    node(1, 1)
}

fn member_of(id: &NodeId, change: impl FnOnce(&mut Member)) -> (Key, Record) {
    let (key, Record::Member(mut record)) = member(id.node.as_str(), 1, 1) else { panic!("a member") };
    record.incarnation = id.incarnation;
    record.facts = MemberFacts::from_version(VERSION);
    record.replicates = true;

    change(&mut record);
    (key, Record::Member(record))
}

fn forget(member: &mut Member) {
    member.state = MemberState::Left;
    member.replicates = false;
}

fn config(consistency: Consistency, on_loss: OnLoss) -> RingConfig {
    let mut config = RingConfig::default();
    config.consistency = consistency;
    config.on_loss = on_loss;

    config
}

/// `n9` coordinates, and holds no replica.
fn see_plan(harness: &mut Harness, others: &[NodeId], config: RingConfig) -> Vec<String> {
    let members = [&[node(9, 1), me()], others].concat();
    let gone = [node(1, 0), node(2, 0), node(3, 0)];

    harness.see(planned(harness.last_revision, &members, &gone, "n1", config))
}

fn coordinator_lease(beat: u64) -> (Key, Record) {
    let incarnation = node(9, 1).incarnation;
    let lease = Lease { incarnation, state: LeaseState::Live, beat, lease_ms: LEASE_MS, resumed: None };

    (Key::Lease(name("n9")), Record::Lease(lease))
}

/// All replicas have stopped, and only this node is back. No plan has been seen yet.
fn alone(set: &[NodeId], state: ClaimState, change: impl FnOnce(&mut Claim)) -> Harness {
    let members = [node(9, 1), node(2, 0), node(3, 0)].map(|id| member_of(&id, |_| ()));
    let records = [&[coordinator_lease(1)], &members[..]].concat();
    let mut harness = Harness::announcing(VERSION, me().incarnation.id, records);

    let (key, Record::Own(mut record)) = claim(3, set, state) else { panic!("a claim") };
    change(&mut record);

    harness.see((key, Record::Own(record)));
    harness
}

fn after_crash_of_all(on_loss: OnLoss) -> Harness {
    let mut harness = alone(&[node(2, 0), node(1, 0), node(3, 0)], HELD, |_| ());
    see_plan(&mut harness, &[], config(Consistency::Quorum, on_loss));

    harness
}

fn advance(harness: &mut Harness, leases: u64) {
    for _ in 0..leases * 4 {
        harness.heartbeat_until(harness.now_ms + LEASE_MS / 4);
        harness.see(coordinator_lease(harness.now_ms));
    }
}

fn pending_claim(harness: &Harness) -> Option<&PendingWrite> {
    harness.pending.iter().find(|write| write.key == Key::Own(PARTITION))
}

/// The set and the eligible nodes of the claim that is being written.
fn written(harness: &Harness) -> (Vec<NodeId>, Vec<NodeId>) {
    let Some(PendingWrite { record: Record::Own(claim), .. }) = pending_claim(harness) else {
        panic!("no claim is being written");
    };

    (claim.replicas.clone(), claim.eligible.clone())
}

fn waiting_for(nodes: &[&str], remaining: Option<Duration>) -> Option<PartitionWait> {
    let absent = nodes.iter().map(|node| name(node)).collect();
    Some(PartitionWait { absent, kind: WaitKind::SecondNode { remaining } })
}

#[test]
fn a_restarted_node_waits_for_a_second_and_then_claims_without_dropping_a_name() {
    let mut harness = after_crash_of_all(OnLoss::Wait);
    advance(&mut harness, 12);

    assert!(pending_claim(&harness).is_none());
    assert_eq!(harness.machine.partition_wait(PARTITION), waiting_for(&["n2", "n3"], None));

    see_plan(&mut harness, &[node(3, 1)], config(Consistency::Quorum, OnLoss::Wait));
    assert_eq!(written(&harness), (vec![me(), node(2, 0), node(3, 0)], vec![node(1, 0)]));
    assert_eq!(harness.ack("own.0"), ["recover 0 e4 from n1#1 n3#1"]);
}

#[test]
fn a_node_that_is_forgotten_or_has_run_without_its_files_counts_as_the_second() {
    let forgotten = member_of(&node(3, 0), forget);
    let emptied = member_of(&node(3, 1), |member| member.incarnation.id = Uuid::from_u64_pair(77, 1));

    for record in [forgotten, emptied] {
        let mut harness = after_crash_of_all(OnLoss::Wait);
        harness.see(record);

        assert_eq!(harness.ack("own.0"), ["recover 0 e4 from n1#1"]);
    }
}

#[test]
fn after_metadata_loss_only_a_stateful_node_trusts_its_files_once_all_other_replicas_are_forgotten() {
    let set = [node(1, 0), node(2, 0), node(3, 0)];
    let (_, Record::Own(restored)) = claim(3, &set, HELD) else { panic!("a claim") };

    for (version, forgotten, may_be_stale) in [
        (VERSION, &set[..0], true),
        (VERSION, &set[2..], true),
        (VERSION, &set[1..], false),
        ("0.8.0", &set[1..], true),
    ] {
        let members = forgotten.iter().map(|id| member_of(id, forget)).collect();
        let mut harness = Harness::announcing(version, me().incarnation.id, members);

        let state = &mut harness.machine.state;
        state.identity.generation = Generation::new(2);
        state.restoring.backup.members_in_files = set.iter().cloned().collect();

        assert_eq!(restore::may_files_be_stale(state, &restored), may_be_stale, "{version} {forgotten:?}");
    }
}

#[test]
fn with_on_loss_accept_the_files_are_used_after_eleven_leases() {
    let mut harness = after_crash_of_all(OnLoss::Accept);
    advance(&mut harness, 10);

    assert!(pending_claim(&harness).is_none());
    assert_eq!(
        harness.machine.partition_wait(PARTITION),
        waiting_for(&["n2", "n3"], Some(Duration::from_millis(LEASE_MS)))
    );

    advance(&mut harness, 1);
    assert_eq!(harness.ack("own.0"), ["recover 0 e4 from n1#1"]);
}

#[test]
fn only_files_that_end_with_the_last_write_need_no_second_node() {
    let version = |sequence| Version { epoch: Epoch::new(3), sequence };

    for (sequence, is_claimed) in [(6, false), (7, true)] {
        let mut harness = alone(&[node(1, 0)], ClaimState::Released, |claim| {
            claim.eligible = vec![node(2, 0)];
            claim.last_write = Some(version(7));
        });

        harness.machine.state.restoring.versions.insert(PARTITION, version(sequence));
        see_plan(&mut harness, &[], config(Consistency::Quorum, OnLoss::Wait));

        assert_eq!(pending_claim(&harness).is_some(), is_claimed, "{sequence}");
    }
}

#[test]
fn a_rebooted_node_with_the_last_write_waits_while_it_is_alone() {
    let last_write = Version { epoch: Epoch::new(3), sequence: 7 };
    let mut harness = alone(&[node(1, 0)], ClaimState::Released, |claim| {
        claim.eligible = vec![node(2, 0)];
        claim.last_write = Some(last_write);
    });

    harness.machine.state.restoring.versions.insert(PARTITION, last_write);
    harness.machine.state.restoring.rebooted.insert(PARTITION);

    let quorum = config(Consistency::Quorum, OnLoss::Wait);
    harness.see(planned(harness.last_revision, &[me()], &[node(1, 0), node(2, 0)], "n1", quorum.clone()));
    assert!(pending_claim(&harness).is_none());

    see_plan(&mut harness, &[], quorum);
    assert!(pending_claim(&harness).is_some());
}

#[test]
fn no_second_node_is_awaited_at_eventual() {
    let mut eventual = after_crash_of_all(OnLoss::Wait);
    see_plan(&mut eventual, &[], config(Consistency::Eventual, OnLoss::Wait));
    assert_eq!(written(&eventual), (vec![me()], Vec::new()));
}

#[test]
fn a_successor_that_is_outranked_stays_listed_and_does_not_claim_again() {
    let mut harness = alone(&[node(1, 0)], HELD, |claim| claim.eligible = vec![node(2, 0)]);
    see_plan(&mut harness, &[node(2, 1)], config(Consistency::Quorum, OnLoss::Wait));
    harness.ack("own.0");

    let cause = YieldCause::Outranked(node(2, 1));
    harness.feed(Input::RecoveryYielded { partition: PARTITION, epoch: Epoch::new(4), cause });
    assert_eq!(written(&harness), (vec![node(2, 0)], vec![node(1, 0)]));

    harness.ack("own.0");
    assert!(pending_claim(&harness).is_none());
}

#[test]
fn after_the_level_is_lowered_the_set_stays_too_small_until_no_node_is_eligible() {
    let mut harness = after_crash_of_all(OnLoss::Accept);
    advance(&mut harness, 11);
    harness.ack("own.0");

    harness.feed(Input::Recovered { partition: PARTITION, epoch: Epoch::new(4), result: Ok(Vec::new()) });
    assert_eq!(written(&harness), (vec![me()], vec![node(2, 0), node(3, 0)]));

    harness.ack("own.0");
    harness.hook(Ok(()));

    let requirement = |harness: &Harness| {
        let (_, set) = harness.machine.state.slot(PARTITION).replication.last_sent.clone().unwrap();
        set.consistency.replicas_needed(set.factor)
    };

    see_plan(&mut harness, &[], config(Consistency::Eventual, OnLoss::Accept));
    assert_eq!(written(&harness), (vec![me()], Vec::new()));
    assert_eq!(requirement(&harness), 2);

    harness.ack("own.0");
    assert_eq!(requirement(&harness), 1);
}
