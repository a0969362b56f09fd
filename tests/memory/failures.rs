//! Rows of the failure table in tests/failures.md that need several nodes but no server. The rings run in
//! memory, in simulated time.
#![allow(clippy::unwrap_used)]

use crate::recording_service;

use std::sync::Arc;
use std::time::Duration;

use nats_ring::internals::types::guard::{Guard, without};
use nats_ring::ring::Timing;
use nats_ring::testing::TestRing;
use recording_service::{Counter, History};

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(3);

/// Starts a ring that moves partitions one at a time, slowly enough to inject a fault between moves.
async fn slow_ring(nodes: &[&str]) -> (TestRing, Arc<History>) {
    let history = History::new();
    let timing = Timing { parallel_moves: 1, ..Timing::for_lease(LEASE) };
    let ring = TestRing::builder().timing(timing).store_delay(40 * MILLI).build();

    for node in nodes {
        ring.add_node(*node, Counter::new(node, &history)).await;
    }

    ring.settled().await;
    (ring, history)
}

async fn owned(ring: &TestRing, name: &str) -> usize {
    ring.owners().await.values().filter(|(owner, _)| owner.as_str() == name).count()
}

/// Waits until the node owns at most `count` partitions.
async fn until_at_most(ring: &TestRing, name: &str, count: usize) {
    while owned(ring, name).await > count {
        ring.advance(MILLI).await;
    }
}

#[tokio::test]
async fn remaining_partitions_fail_over_when_a_draining_node_dies() {
    let (ring, _) = slow_ring(&["node-1", "node-2", "node-3"]).await;
    let leaving = ring.node("node-3");
    tokio::select! {
        left = leaving.shutdown() => panic!("it left before it could die: {left:?}"),
        () = until_at_most(&ring, "node-3", 3) => {}
    }

    let held = owned(&ring, "node-3").await;
    assert!(held > 0, "it had given everything away");

    let died = ring.elapsed();
    ring.crash("node-3").await;
    ring.settled().await;
    assert!(ring.elapsed() - died > LEASE - LEASE / 4, "a lease is waited for, however it was about to leave");
    assert_eq!((owned(&ring, "node-1").await, owned(&ring, "node-2").await), (8, 8));
}

#[tokio::test]
async fn moves_continue_after_the_coordinator_dies_and_the_next_oldest_node_plans() {
    let (ring, history) = slow_ring(&["node-1", "node-2"]).await;
    ring.add_node("node-3", Counter::new("node-3", &history)).await;

    // Both nodes hand off partitions to the joining node. Wait for node-2's first move to complete.
    until_at_most(&ring, "node-2", 7).await;
    ring.crash("node-1").await;

    let died = ring.elapsed();
    until_at_most(&ring, "node-2", 6).await;
    assert!(ring.elapsed() - died < LEASE / 2, "a switch is between two nodes");

    ring.settled().await;
    assert_eq!((owned(&ring, "node-2").await, owned(&ring, "node-3").await), (8, 8));
}

#[tokio::test]
async fn frozen_peer_delays_a_leaving_node_by_seconds_only() {
    let (ring, _) = slow_ring(&["node-1", "node-2", "node-3"]).await;
    let began = ring.elapsed();
    let leaving = ring.node("node-3");

    until_drained(&ring, &leaving).await;
    ring.pause("node-2");
    leaving.shutdown().await.unwrap();
    assert!(ring.elapsed() - began < 20 * SECOND, "{:?}", ring.elapsed() - began);

    ring.resume("node-2");
}

/// Measures how long a drained node stays while a peer that may still route to it is frozen.
async fn stays_beside_a_frozen_peer() -> Duration {
    let (ring, _) = slow_ring(&["node-1", "node-2", "node-3"]).await;
    let leaving = ring.node("node-3");
    until_drained(&ring, &leaving).await;
    ring.pause("node-2");

    let began = ring.elapsed();
    leaving.shutdown().await.unwrap();
    ring.resume("node-2");

    ring.elapsed() - began
}

#[tokio::test]
async fn without_leave_notification_a_node_exits_while_a_peer_may_still_route_to_it() {
    let stays = stays_beside_a_frozen_peer().await;
    assert!(stays > 2 * SECOND, "{stays:?}");

    let _off = without(&[Guard::Farewell]);
    let stays = stays_beside_a_frozen_peer().await;
    assert!(stays < 2 * SECOND, "{stays:?}");
}

/// Starts a drain and waits until the node owns nothing. Its leave notification is still pending on return.
async fn until_drained(ring: &TestRing, leaving: &nats_ring::Ring) {
    tokio::select! {
        left = leaving.shutdown() => panic!("it has left already: {left:?}"),
        () = until_at_most(ring, "node-3", 0) => {}
    }
}
