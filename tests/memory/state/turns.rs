//! The order of turns, when their outcomes are shown, and what a failing handler leaves behind.

use futures::future::join_all;
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::testing::Link;
use nats_ring::types::Consistency;
use nats_ring::{Bytes, Request, ServiceError, async_trait};
use serde_json::json;

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, assert_fails, run_on};

#[tokio::test(start_paused = true)]
async fn the_turns_of_a_key_run_one_at_a_time_in_order_of_arrival() {
    let fixture = Fixture::three_nodes().await;
    let node = fixture.ring.node(&fixture.others("key")[0]);

    // Earlier calls take longer, so concurrent turns would finish in reverse order.
    let calls = (0..40).map(|number| run_on(&node, "key", json!({"add": 1, "sleep_ms": 40 - number})));
    let counts: Vec<i64> = join_all(calls).await.into_iter().map(Result::unwrap).collect();

    assert_eq!(counts, (1..=40).collect::<Vec<_>>());
    assert_eq!(fixture.handler.runs("").len(), 40, "the ring's retries of waiting calls are replayed");
}

#[tokio::test(start_paused = true)]
async fn different_keys_of_a_partition_run_concurrently() {
    let fixture = Fixture::three_nodes().await;
    let started = fixture.ring.elapsed();

    let keys = ["x", "y", "z"];
    for result in join_all(keys.map(|key| fixture.run(key, json!({"add": 1, "sleep_ms": 200})))).await {
        assert_eq!(result, Ok(1));
    }

    assert!(fixture.ring.elapsed() - started < MILLISECOND * 400);
}

#[tokio::test(start_paused = true)]
async fn no_outcome_is_shown_until_every_in_sync_replica_has_the_change() {
    let fixture = Fixture::three_nodes().await;
    let owner = fixture.ring.node(&fixture.owner("key"));
    let follower = &fixture.others("key")[0];
    let client = fixture.client();

    fixture.ring.pause(follower);
    let resumes_at = fixture.ring.elapsed() + MILLISECOND * 200;
    let assert_resumed = |what| assert!(fixture.ring.elapsed() >= resumes_at, "{what} did not wait");

    let write = async {
        assert_eq!(run_on(&owner, "key", json!({"add": 1})).await, Ok(1));
        assert_resumed("the write");
    };

    let rejection = async {
        fixture.ring.advance(MILLISECOND * 10).await;
        assert_fails(owner.call("key", "run", r#"{"fails": "sold_out"}"#).await, "sold_out", "the count is 1");
        assert_resumed("the rejection");
    };

    let read = async {
        fixture.ring.advance(MILLISECOND * 10).await;
        assert_eq!(owner.call("key", "read", "{}").read().await.unwrap().payload, "1");
        assert_resumed("the read");
    };

    let listing = async {
        fixture.ring.advance(MILLISECOND * 10).await;
        assert_eq!(client.list("", None, 10).await.unwrap().keys.len(), 1);
        assert_resumed("the listing");
    };

    let resume = async {
        fixture.ring.advance(MILLISECOND * 200).await;
        assert_eq!(fixture.handler.runs("").len(), 3, "the key's next turns do not wait for the commit");
        fixture.ring.resume(follower);
    };

    tokio::join!(write, rejection, read, listing, resume);
}

#[tokio::test(start_paused = true)]
async fn a_turn_that_no_replica_received_is_not_acknowledged() {
    let fixture = Fixture::three_nodes().await;
    let owner = fixture.owner("key");
    fixture.add("key").await;

    fixture.ring.set_link(&owner, Link::Silent);
    assert_fails(run_on(&fixture.ring.node(&owner), "key", json!({"add": 10})).await, "unknown", "");

    fixture.ring.settled().await;
    fixture.ring.heal(&owner);
    fixture.ring.settled().await;

    // Whichever replica is left has dropped the turn.
    for count in 2..=3 {
        assert_eq!(fixture.add("key").await, count);
        fixture.crash_owner("key").await;
    }

    assert_eq!(fixture.account("key").await.count, 3);
}

#[tokio::test(start_paused = true)]
async fn one_node_alone_serves_calls_and_timers() {
    let fixture = Fixture::new(4);
    fixture.start(&["a"]).await;

    assert_eq!(fixture.run("key", json!({"add": 2, "timer_ms": 100})).await, Ok(2));
    fixture.ring.advance(SECOND).await;

    assert_eq!(fixture.account("key").await.timers_fired, 1);
}

#[tokio::test(start_paused = true)]
async fn at_quorum_a_lone_node_runs_no_turn() {
    let fixture = Fixture::new(1);
    fixture.configure(3, Consistency::Quorum).await;
    fixture.start(&["a"]).await;

    assert_fails(fixture.run("key", json!({"add": 1})).await, "not_enough_replicas", "needs 2 in-sync replicas");
    assert!(fixture.handler.runs("").is_empty());

    fixture.start(&["b"]).await;
    assert_eq!(fixture.add("key").await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_declared_read_cannot_change_anything() {
    let fixture = Fixture::three_nodes().await;
    let node = fixture.any_node();
    fixture.add("key").await;
    let before = fixture.client().get("key").await.unwrap();

    let changes =
        [json!({"add": 1}), json!({"deletes": true}), json!({"timer_ms": 1}), json!({"publish": [["events.x", ""]]})];

    for script in changes {
        assert_fails(node.call("key", "read", script.to_string()).read().await, "internal", "declared as a read");
    }

    assert_eq!(fixture.client().get("key").await.unwrap(), before);
    assert_eq!(node.call("key", "read", r#"{"add": 0}"#).read().await.unwrap().payload, "1");
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_fails_panics_or_times_out_changes_nothing_and_frees_its_key() {
    let fixture = Fixture::three_nodes().await;
    let node = fixture.any_node();
    fixture.add("key").await;
    let before = fixture.client().get("key").await.unwrap();

    let failures = [
        ("fails", json!("sold_out"), "sold_out"),
        ("fails", json!("internal"), "internal"),
        ("panics", json!(true), "internal"),
        ("sleep_ms", json!(11_000), "unknown"),
    ];

    for (field, value, code) in failures {
        let script = json!({"add": 1, "timer_ms": 60_000, "publish": [["events.x", ""]], field: value});
        assert_fails(node.call("key", "run", script.to_string()).timeout(SECOND * 20).await, code, "");

        fixture.ring.advance(SECOND * 2).await;
        assert_eq!(fixture.client().get("key").await.unwrap(), before, "{script}");
    }

    assert_eq!(fixture.add("key").await, 2);
}

/// A program whose states are of another type.
struct Greeter;

#[async_trait]
impl StateHandler for Greeter {
    type State = String;

    async fn call(&self, turn: &mut Turn<String>, _: Request) -> Result<Bytes, ServiceError> {
        turn.set("hello".to_owned());
        Ok(Bytes::new())
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_cannot_be_decoded_fails_its_turns_and_is_never_reset() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.add("key").await;

    Stateful::new(Greeter).start_in(&fixture.ring, "b").await.unwrap();
    fixture.ring.settled().await;
    fixture.ring.leave("a").await.unwrap();
    assert_fails(fixture.run("key", json!({})).await, "internal", "cannot decode the state of key 'key'");

    fixture.start(&["c"]).await;
    fixture.ring.leave("b").await.unwrap();
    assert_eq!(fixture.add("key").await, 2);
}

/// Stores sevenths, and replies with how many of the stored ones differ from those.
struct Sevenths;

#[async_trait]
impl StateHandler for Sevenths {
    type State = Vec<f64>;

    async fn call(&self, turn: &mut Turn<Vec<f64>>, _: Request) -> Result<Bytes, ServiceError> {
        let sevenths = Vec::from_iter((1..1000).map(|number| f64::from(number) / 7.0));
        let stored = turn.state().into_iter().flatten();
        let changed = stored.zip(&sevenths).filter(|(stored, exact)| stored.to_bits() != exact.to_bits()).count();

        turn.set(sevenths);
        nats_ring::json(&changed)
    }
}

#[tokio::test(start_paused = true)]
async fn floats_in_a_state_are_kept_exactly() {
    let fixture = Fixture::new(1);
    let node = Stateful::new(Sevenths).start_in(&fixture.ring, "a").await.unwrap();
    fixture.ring.settled().await;

    node.call("key", "compare", "").await.unwrap();
    assert_eq!(node.call("key", "compare", "").await.unwrap().payload, "0");
}

#[tokio::test(start_paused = true)]
async fn a_handler_without_listed_operations_gets_all_but_the_reserved_ones() {
    let fixture = Fixture::new(1);
    let node = Stateful::new(Greeter).start_in(&fixture.ring, "a").await.unwrap();
    fixture.ring.settled().await;

    node.call("key", "anything", "").await.unwrap();
    assert_fails(node.call("key", "$later", "").await, "bad_request", "reserved");
}

#[tokio::test(start_paused = true)]
async fn invalid_keys_and_unknown_operations_never_reach_the_handler() {
    let fixture = Fixture::new(1);
    fixture.start(&THREE[..1]).await;
    let node = fixture.any_node();

    for key in [vec![], vec![0xff], vec![b'k'; 1025]] {
        assert_fails(node.call(key, "run", "{}").await, "bad_request", "UTF-8 text of 1 to 1024 bytes");
    }

    assert_fails(node.call("key", "walk", "{}").await, "bad_request", "unknown operation 'walk'");
    assert!(fixture.handler.runs("").is_empty());
}
