//! Tests of planning with nodes that have little memory.

use super::harness::{Harness, claim, id, lease, member, name, plan};
use crate::coord::{ClaimState, Key, LeaseState, Member, MemberState, Record};
use crate::types::PartitionId;

/// The member record of a node that announces `labels`.
fn announcing(node: &str, since: u64, labels: &str, state: MemberState, return_ms: u64) -> (Key, Record) {
    let (key, Record::Member(record)) = member(node, 1, since) else { unreachable!() };
    (key, Record::Member(Member { version: format!("0.4.0+{labels}"), state, return_ms, ..record }))
}

/// `n1` coordinates two nodes of one size. `full` has evicted, and owns the only partition.
fn with_two_small_nodes() -> Harness {
    let members = [(id("n1", 1), 7), (id("full", 1), 100), (id("other", 1), 101)];
    let records = vec![
        lease("full", 1, 1, LeaseState::Live),
        announcing("full", 100, "memory-1.evicted.full", MemberState::Active, 0),
        lease("other", 1, 1, LeaseState::Live),
        announcing("other", 101, "memory-1", MemberState::Active, 0),
        claim(0, id("full", 1), 1, ClaimState::Held),
        plan(1, &members, &[], "full"),
    ];

    let mut harness = Harness::joined(1, records);
    harness.ack("plan");
    assert_eq!(harness.machine.state.view.planned_owner(PartitionId::new(0)), Some(&name("full")));

    harness
}

#[test]
fn a_large_node_outside_the_plan_counts_while_it_joins_or_is_expected_back() {
    for (state, return_ms, counts) in
        [(MemberState::Active, 0, true), (MemberState::Left, 30_000, true), (MemberState::Left, 0, false)]
    {
        let mut harness = with_two_small_nodes();
        harness.see(announcing("large", 102, "memory-9", state, return_ms));

        let view = &harness.machine.state.view;
        let memory = view.memory_among(&view.plan.as_ref().unwrap().record.members);
        assert_eq!(memory.is_too_small(&name("full"), &name("other")), counts, "{state:?} {return_ms}");
    }
}

/// The new owner would otherwise wait for good to hand the partition back.
#[test]
fn a_late_handoff_away_from_a_node_that_has_evicted_leads_to_a_new_plan() {
    let mut harness = with_two_small_nodes();
    harness.see(announcing("large", 102, "memory-9", MemberState::Left, 30_000));

    let at_rest = harness.heartbeat_until(harness.now_ms + 100);
    assert!(!at_rest.iter().any(|action| action.starts_with("cas plan")), "{at_rest:?}");

    let mut actions = harness.see(claim(0, id("other", 1), 2, ClaimState::Held));
    actions.extend(harness.heartbeat_until(harness.now_ms + 100));

    assert!(
        actions.iter().any(|action| action.starts_with("cas plan") && action.ends_with("rows other")),
        "{actions:?}"
    );
}
