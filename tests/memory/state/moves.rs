//! State follows its partition through handoffs, outages and restarts.

use std::cell::Cell;

use futures::future::join_all;
use nats_ring::types::Consistency;
use serde_json::json;

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, TIMER, assert_fails, run_on};

/// Runs `disturbance` while eight callers on the node `caller` increment one key. Every call must succeed, and count
/// once.
async fn assert_exact_under(fixture: &Fixture, caller: &str, turn_ms: u64, disturbance: impl Future<Output = ()>) {
    let node = fixture.ring.node(caller);
    let is_over = Cell::new(false);

    let call_until_over = async || {
        let mut counts = Vec::new();
        while !is_over.get() {
            counts.push(run_on(&node, "key", json!({"add": 1, "sleep_ms": turn_ms})).await.unwrap());
        }

        counts
    };

    let disturb = async {
        fixture.ring.advance(MILLISECOND * 500).await;
        disturbance.await;

        fixture.ring.advance(MILLISECOND * 500).await;
        is_over.set(true);
    };

    let (counts, ()) = tokio::join!(join_all((0..8).map(|_| call_until_over())), disturb);
    let mut counts = counts.concat();
    counts.sort_unstable();

    assert_eq!(counts, (1..=fixture.account("key").await.count).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_drain_under_a_hot_key_fails_no_call() {
    for (replicas, turn_ms) in [(3, 10), (3, 400), (1, 10), (1, 400)] {
        let fixture = Fixture::new(1);
        fixture.configure(replicas, Consistency::Eventual).await;
        fixture.start(&THREE).await;

        assert_exact_under(&fixture, &fixture.others("key")[0], turn_ms, fixture.drain_owner("key")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn calls_continue_while_jetstream_has_no_leader() {
    let fixture = Fixture::three_nodes().await;
    let outage = async {
        fixture.ring.set_jetstream_silent(true);
        fixture.ring.advance(SECOND * 8).await;
        fixture.ring.set_jetstream_silent(false);
    };

    assert_exact_under(&fixture, &fixture.others("key")[0], 50, outage).await;
}

/// Gives twelve keys a state, a recorded reply, a timer and an unpublished message.
async fn populate(fixture: &Fixture) {
    for number in 0..12 {
        let script = json!({"add": number, "timer_ms": 120_000, "publish": [["unstored.x", ""]]});
        assert_eq!(fixture.run_as("first", &format!("key-{number}"), script).await, Ok(number));
    }
}

async fn assert_still_populated(fixture: &Fixture) {
    populate(fixture).await;
    assert_eq!(fixture.handler.runs("").len(), 12, "every call was replayed");

    for number in 0..12 {
        let key = format!("key-{number}");
        let held = fixture.client().get(&key).await.unwrap().unwrap();

        assert!(held.timer.is_some_and(|remaining| remaining <= SECOND * 120), "{held:?}");
        assert_eq!(held.pending_messages, 1);
        assert_eq!(fixture.account(&key).await.count, number);
    }
}

#[tokio::test(start_paused = true)]
async fn with_one_replica_handoffs_carry_everything() {
    let fixture = Fixture::new(4);
    fixture.configure(1, Consistency::Eventual).await;
    fixture.start(&["a"]).await;
    populate(&fixture).await;

    fixture.start(&["b", "c"]).await;
    assert_still_populated(&fixture).await;

    fixture.ring.leave("a").await.unwrap();
    assert_still_populated(&fixture).await;

    fixture.ring.advance(SECOND * 121).await;
    assert_eq!(fixture.handler.runs(TIMER).len(), 12);
}

#[tokio::test(start_paused = true)]
async fn an_owner_whose_successor_dies_during_the_handoff_resumes_with_everything() {
    for replicas in [1, 3] {
        let fixture = Fixture::new(1);
        fixture.configure(replicas, Consistency::Eventual).await;
        fixture.start(&["a"]).await;
        fixture.start(&["b"]).await;
        populate(&fixture).await;

        // The owner stops serving and makes its offer, which the frozen node never takes.
        fixture.ring.pause("b");
        fixture.ring.node("a").drain();
        fixture.service().start_in(&fixture.ring, "c").await.unwrap();
        fixture.ring.advance(SECOND).await;

        fixture.ring.crash("b").await;
        fixture.ring.leave("a").await.unwrap();
        fixture.ring.settled().await;
        assert_still_populated(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn everything_survives_the_loss_of_the_rings_metadata() {
    let fixture = Fixture::new(4);
    fixture.start(&THREE).await;
    populate(&fixture).await;

    fixture.ring.recreate_store();
    fixture.ring.advance(SECOND * 5).await;
    fixture.ring.settled().await;

    assert_still_populated(&fixture).await;
    assert_eq!(fixture.add("key-1").await, 2);
}

#[tokio::test(start_paused = true)]
async fn everything_survives_killing_and_draining_all_nodes_with_data_directories() {
    for (replicas, names) in [(3, &THREE[..]), (3, &THREE[..1]), (1, &THREE[..2])] {
        let fixture = Fixture::with_data_dir(4);
        let start = async |names| fixture.start_with(names, |service| service.sync(true)).await;
        fixture.configure(replicas, Consistency::Eventual).await;

        start(&names[..1]).await;
        populate(&fixture).await;
        start(&names[1..]).await;
        fixture.ring.advance(SECOND * 2).await;

        fixture.crash_all().await;
        start(names).await;
        assert_still_populated(&fixture).await;

        for result in join_all(names.iter().map(|name| fixture.ring.leave(name))).await {
            result.unwrap();
        }

        start(names).await;
        assert_still_populated(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_partition_that_waits_says_to_start_its_node() {
    let fixture = Fixture::with_data_dir(1);
    fixture.configure(1, Consistency::Eventual).await;
    fixture.start(&["a", "b"]).await;
    fixture.add("key").await;

    let owner = fixture.owner("key");
    fixture.ring.crash(&owner).await;
    fixture.ring.advance(SECOND * 20).await;
    assert_fails(fixture.run("key", json!({})).await, "unavailable", "that still has its data directory");

    fixture.start(&[&owner]).await;
    assert_eq!(fixture.add("key").await, 2);
}
