//! Generates the scenarios with slow, stalled and saturated links, by changing the one that the seed would have had.

use std::time::Duration;

use nats_ring::ring::Timing;
use nats_ring::testing::{Link, LinkShape};
use nats_ring::types::{Consistency, Factor, OnLoss, ReplicationSettings};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::generator::{Copying, FaultClass, PARKED_USUAL, Scenario, one_of, percent};
use crate::schedule::{Action, Back, Wires};
use crate::values::{LARGE_BYTES_MAX, LARGE_BYTES_MIN};

/// Earlier seeds have no such links, so that the recorded ones replay unchanged.
pub(crate) const FIRST_SEED: u64 = 5_000_000_000;
/// Number of keys that hold large values.
pub(crate) const LARGE_KEYS: usize = 24;
/// When the first fault begins. The workload has stored entries by then.
const ONSET: Duration = Duration::from_secs(3);
const MBIT: u64 = 1_000_000;

pub(crate) fn add(rng: &mut SmallRng, scenario: &mut Scenario) {
    match rng.random_range(0..10) {
        0..3 => one_faulty_node(rng, scenario),
        3..5 => one_distant_node(rng, scenario),
        5 => saturated_links(rng, scenario),
        _ if scenario.fault_class == FaultClass::Planned => saturated_links(rng, scenario),
        _ => among_other_faults(rng, scenario),
    }

    scenario.schedule.retain(|(at, _)| *at < scenario.heals_at);
    scenario.schedule.sort_by_key(|(at, _)| *at);
}

/// Replaces the ring by one that the manual's guarantees assume: three replicas, at least three nodes, and no faults.
fn reset_to_sound_ring(rng: &mut SmallRng, scenario: &mut Scenario, fault_class: FaultClass) {
    let rules = ReplicationSettings {
        replicas: Factor::new(3).expect("a valid factor"),
        consistency: one_of(rng, &[Consistency::Eventual, Consistency::Quorum]),
        on_loss: OnLoss::Accept,
    };

    scenario.copying = Some(Copying { rules, named_percent: 60, chunk_bytes: usize::MAX });
    scenario.fault_class = fault_class;
    scenario.first_nodes = one_of(rng, &[3, 3, 3, 4, 5]);
    scenario.parked = PARKED_USUAL;
    scenario.watch_lag = Duration::ZERO;
    scenario.store_delay = scenario.store_delay.min(Duration::from_millis(3));
    scenario.schedule.clear();
}

/// One node is repeatedly slow, and then often fails altogether.
fn one_faulty_node(rng: &mut SmallRng, scenario: &mut Scenario) {
    reset_to_sound_ring(rng, scenario, FaultClass::OneFaultyNode);
    scenario.faulty_node = Some(format!("n{}", rng.random_range(1..=scenario.first_nodes)));

    let lease = scenario.timing.lease;
    let mut at = ONSET;
    while at < scenario.heals_at {
        let lasts = lease.mul_f64(rng.random_range(0.5..4.0));
        add_slow_period(rng, scenario, at, lasts);

        at += lasts;
        if percent(rng, 75) {
            scenario.schedule.push((at - Duration::from_millis(1), failure(rng, lease)));
        }
        at += Duration::from_millis(rng.random_range(500..10_000));
    }
}

/// One node's round trip stays high for the rest of the run.
fn one_distant_node(rng: &mut SmallRng, scenario: &mut Scenario) {
    reset_to_sound_ring(rng, scenario, FaultClass::OneDistantNode);
    scenario.faulty_node = Some(format!("n{}", rng.random_range(1..=scenario.first_nodes)));

    let lasts = scenario.timing.lease * 7 + Duration::from_secs(6);
    let [outbound, inbound] = latencies(rng, scenario.timing.lease);
    scenario.schedule.push((ONSET, Action::Shape { who: 0, outbound, inbound, lasts }));
    scenario.heals_at = ONSET + lasts;
}

/// Every link has the same bandwidth, and clients offer more than fits.
fn saturated_links(rng: &mut SmallRng, scenario: &mut Scenario) {
    reset_to_sound_ring(rng, scenario, FaultClass::Saturated);
    scenario.timing = Timing::for_lease(Duration::from_secs(3));

    let shape = LinkShape::default().bandwidth(one_of(rng, &[50, 100, 100]) * MBIT);
    let shape = shape.latency(Duration::from_millis(one_of(rng, &[0, 1, 10])));
    for who in 0..scenario.first_nodes {
        let action = Action::Shape { who, outbound: shape, inbound: shape, lasts: scenario.heals_at };
        scenario.schedule.push((Duration::ZERO, action));
    }

    let clients = one_of(rng, &[8, 24, 24]);
    scenario.schedule.push((ONSET, large_values(rng, clients)));
}

/// Any node can be slow, beside the faults of the seed's fault class.
fn among_other_faults(rng: &mut SmallRng, scenario: &mut Scenario) {
    for _ in 0..rng.random_range(1..=3) {
        let at = scenario.heals_at.mul_f64(rng.random_range(0.1..0.9));
        let lasts = scenario.timing.lease.mul_f64(rng.random_range(0.3..4.0));
        add_slow_period(rng, scenario, at, lasts);
    }

    if percent(rng, 30) {
        let at = scenario.heals_at.mul_f64(rng.random_range(0.1..0.9));
        scenario.schedule.push((at, stall(rng)));
    }
}

/// Gives one node a high latency, or a low bandwidth and more load than fits.
fn add_slow_period(rng: &mut SmallRng, scenario: &mut Scenario, at: Duration, lasts: Duration) {
    let [outbound, inbound] = if percent(rng, 75) {
        latencies(rng, scenario.timing.lease)
    } else {
        scenario.schedule.push((at + Duration::from_millis(1), large_values(rng, 4)));
        let narrow = LinkShape::default().bandwidth(one_of(rng, &[5, 20, 100]) * MBIT);
        in_some_direction(rng, narrow)
    };

    scenario.schedule.push((at, Action::Shape { who: rng.random_range(0..1000), outbound, inbound, lasts }));
}

/// A round trip of up to twice the lease. Most are short enough for the node to keep its lease.
fn latencies(rng: &mut SmallRng, lease: Duration) -> [LinkShape; 2] {
    let leases_max = one_of(rng, &[0.2, 0.2, 0.4, 0.8, 2.0]);
    let round_trip = lease.mul_f64(rng.random_range(0.0..leases_max));
    let outbound = round_trip.mul_f64(one_of(rng, &[0.0, 0.5, 0.5, 1.0]));

    [outbound, round_trip.saturating_sub(outbound)].map(|latency| LinkShape::default().latency(latency))
}

fn in_some_direction(rng: &mut SmallRng, shape: LinkShape) -> [LinkShape; 2] {
    let free = LinkShape::default();
    one_of(rng, &[[shape, shape], [shape, shape], [shape, free], [free, shape]])
}

/// About half of these outlast a request's deadline.
fn stall(rng: &mut SmallRng) -> Action {
    let lasts = Duration::from_millis(rng.random_range(1000..10_000));
    let [outbound, inbound] = in_some_direction(rng, LinkShape::default().stall(lasts));
    Action::Shape { who: rng.random_range(0..1000), outbound, inbound, lasts }
}

fn failure(rng: &mut SmallRng, lease: Duration) -> Action {
    let lasts = lease + Duration::from_millis(rng.random_range(0..7000));
    match rng.random_range(0..6) {
        0..2 => Action::Crash { who: 0, count: 1, back: one_of(rng, &[Back::Never, Back::SameName]), after: lasts },
        2 => Action::Pause { who: 0, lasts },
        3 => Action::Cut { who: 0, wires: Wires::Both, link: one_of(rng, &[Link::Silent, Link::Down]), lasts },
        _ => stall(rng),
    }
}

fn large_values(rng: &mut SmallRng, clients: usize) -> Action {
    let bytes = one_of(rng, &[LARGE_BYTES_MIN, 200_000, 500_000, LARGE_BYTES_MAX]);
    Action::LargeValues { clients, bytes, level: one_of(rng, &[Consistency::Eventual, Consistency::Quorum]) }
}
