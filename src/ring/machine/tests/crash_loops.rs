//! Tests of holding back a node that keeps failing soon after it starts.

use std::time::Duration;

use uuid::Uuid;

use super::harness::{HEARTBEAT_MS, Harness, claim, id, lease, member, name, plan};
use crate::coord::{ClaimState, Key, LeaseState, Member, MemberState, Record, RingConfig};
use crate::ring::io::Input;
use crate::types::Consistency;

/// The join debounce, and the first delay at the harness's backoff of 100 ms.
const DEBOUNCE_MS: u64 = 500;
const FIRST_DELAY_MS: u64 = 1600;
const STEP_MS: u64 = 100;

/// `n1` coordinates, and `n2` starts again and again.
struct Restarts {
    harness: Harness,
    start: u64,
    /// The ID of each incarnation of `n2`. Incarnations inherit their replicas if its first half is not zero.
    memory: Uuid,
}

impl Restarts {
    fn new(records: Vec<(Key, Record)>) -> Self {
        Self { harness: Harness::joined(2, records), start: 0, memory: id("n2", 1).incarnation.id }
    }

    fn see_lease(&mut self, state: LeaseState) {
        let (key, Record::Lease(mut record)) = lease("n2", self.start, 0, state) else { panic!("a lease") };
        record.incarnation.id = self.memory;
        self.harness.see((key, Record::Lease(record)));
    }

    fn see_member(&mut self, state: MemberState) {
        let (key, Record::Member(mut record)) = member("n2", self.start, 1000 + self.start) else { panic!("a member") };
        record.incarnation.id = self.memory;
        self.harness.see((key, Record::Member(Member { state, ..record })));
    }

    fn store_plans(&mut self) {
        while self.harness.pending.iter().any(|pending| pending.key == Key::Plan) {
            self.harness.ack("plan");
        }
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.harness.heartbeat_until(self.harness.now_ms + STEP_MS);
            self.see_lease(LeaseState::Live);
            self.store_plans();
        }
    }

    fn announce(&mut self) {
        self.start += 1;
        self.see_lease(LeaseState::Live);
        self.see_member(MemberState::Active);
    }

    fn is_planned(&self) -> bool {
        self.harness.machine.state.view.plan_member(&name("n2")).is_some_and(|id| id.incarnation.start == self.start)
    }

    /// Returns how long it takes until `n2` is in the plan.
    fn await_plan(&mut self) -> u64 {
        let began = self.harness.now_ms;
        while !self.is_planned() {
            assert!(self.harness.now_ms < began + 100_000, "n2 is never planned");
            self.run_for(STEP_MS);
        }

        self.harness.now_ms - began
    }

    fn join(&mut self) -> u64 {
        self.announce();
        self.await_plan()
    }

    fn crash(&mut self) {
        self.see_lease(LeaseState::Evicted);
        self.store_plans();
    }

    /// Returns how long each of the joins took.
    fn join_and_crash(&mut self, times: usize) -> Vec<u64> {
        let once = |_| {
            let took = self.join();
            self.crash();
            took
        };

        (0..times).map(once).collect()
    }

    fn alert(&self) -> Option<String> {
        self.harness.machine.describe_crash_loops()
    }
}

#[test]
fn from_the_second_early_failure_the_delay_doubles_up_to_its_limit() {
    let delays = Restarts::new(vec![]).join_and_crash(9).into_iter().map(|took| took - DEBOUNCE_MS);
    assert_eq!(delays.collect::<Vec<_>>(), [0, 0, FIRST_DELAY_MS, 3200, 6400, 12_800, 25_600, 30_000, 30_000]);
}

#[test]
fn a_node_that_fails_while_it_is_held_back_is_never_planned_and_is_named() {
    let mut ring = Restarts::new(vec![]);
    ring.join_and_crash(2);
    assert_eq!(ring.alert(), None);

    let version = ring.harness.machine.plan_version();

    for _ in 0..3 {
        ring.announce();
        ring.run_for(1000);
        ring.crash();
    }

    ring.announce();
    assert_eq!(ring.harness.machine.plan_version(), version);

    let alert = "n2 failed 5 times in a row soon after it started, and gets no partitions for 12.8s";
    assert_eq!(ring.alert().as_deref(), Some(alert));
}

#[test]
fn a_node_that_stays_up_loses_its_history() {
    let mut ring = Restarts::new(vec![]);
    ring.join_and_crash(2);
    ring.join();
    assert!(ring.alert().is_some());

    ring.run_for(22_000);
    assert_eq!(ring.alert(), None);

    ring.crash();
    assert_eq!(ring.join_and_crash(2), [DEBOUNCE_MS; 2]);
}

#[test]
fn orderly_restarts_are_not_held_back_and_end_a_backoff() {
    let mut ring = Restarts::new(vec![]);
    ring.join_and_crash(3);
    ring.announce();

    for _ in 0..4 {
        ring.see_member(MemberState::Left);
        ring.see_lease(LeaseState::Left);
        ring.store_plans();
        assert_eq!((ring.join(), ring.alert()), (DEBOUNCE_MS, None));
    }
}

#[test]
fn the_alert_about_a_node_that_does_not_return_expires() {
    let mut ring = Restarts::new(vec![]);
    ring.harness.machine.state.timing.backoff_max = Duration::from_secs(6);
    ring.join_and_crash(3);
    assert!(ring.alert().is_some());

    ring.harness.heartbeat_until(ring.harness.now_ms + 60_000);
    assert_eq!((ring.alert(), ring.join()), (None, DEBOUNCE_MS));
}

#[test]
fn a_failing_node_is_planned_when_the_last_other_node_drains() {
    let mut ring = Restarts::new(vec![]);
    ring.join_and_crash(4);
    ring.announce();
    ring.harness.feed(Input::Drain);
    ring.harness.ack("member.n1");
    assert_eq!(ring.await_plan(), DEBOUNCE_MS);
}

#[test]
fn a_failing_node_is_planned_if_the_consistency_level_needs_it() {
    let mut config = RingConfig::default();
    config.consistency = Consistency::Quorum;

    let mut ring = Restarts::new(vec![(Key::Config, Record::Config(Ok(config)))]);
    assert_eq!(ring.join_and_crash(4), [DEBOUNCE_MS; 4]);
    assert!(ring.alert().is_some());
}

#[test]
fn a_failing_node_is_planned_if_it_may_have_the_data_of_a_partition_without_an_owner() {
    for (memory, delay_ms) in [(Uuid::from_u64_pair(7, 7), 0), (Uuid::nil(), FIRST_DELAY_MS)] {
        let mut ring = Restarts { memory, ..Restarts::new(vec![]) };
        ring.join_and_crash(2);

        let mut owner = id("n2", 2);
        owner.incarnation.id = memory;
        ring.harness.see(claim(0, owner, 5, ClaimState::Held));
        assert_eq!(ring.join(), DEBOUNCE_MS + delay_ms);
    }
}

#[test]
fn a_new_coordinator_continues_the_backoff() {
    let older = [lease("n0", 1, 1, LeaseState::Live), member("n0", 1, 1), plan(1, &[(id("n0", 1), 1)], &[], "n0 n0")];
    let mut ring = Restarts::new(older.into());
    for _ in 0..3 {
        ring.announce();
    }

    ring.harness.heartbeat_until(HEARTBEAT_MS);
    assert_eq!(ring.alert(), None, "only the coordinator reports");

    let left = ring.harness.put(lease("n0", 1, 2, LeaseState::Left));
    ring.harness.see_at(left.clone());
    ring.harness.feed(Input::LeaseSnapshot { all: true, leases: vec![left] });
    assert_eq!(ring.await_plan(), FIRST_DELAY_MS + DEBOUNCE_MS - HEARTBEAT_MS);
}
