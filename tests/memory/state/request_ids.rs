//! A repeated request ID gets the first outcome, and has no second effect.

use nats_ring::rpc::Bus;
use nats_ring::state::request_id;
use nats_ring::testing::Link;
use nats_ring::types::RequestId;
use serde_json::{Value, json};

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, assert_fails, run_on};

/// Calls as a plain NATS client, and returns the body of the response.
async fn run_plain(fixture: &Fixture, name: &str, script: Value) -> String {
    let headers = vec![("Idempotency-Key".to_owned(), name.to_owned())];
    let bus = fixture.ring.bus();
    let response = bus.request("test-ring.key.run.key", headers, script.to_string().into(), SECOND * 5).await;

    String::from_utf8(response.unwrap().payload.into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn replies_and_rejections_are_replayed_after_a_crash_a_move_and_a_full_sync() {
    let fixture = Fixture::three_nodes().await;
    let assert_outcomes = async || {
        assert_eq!(fixture.run_as("first", "key", json!({"add": 1})).await, Ok(1));
        assert_fails(fixture.run_as("second", "key", json!({"fails": "sold_out"})).await, "sold_out", "count is 1");
    };

    assert_outcomes().await;
    assert_eq!(fixture.add("key").await, 2);
    assert_outcomes().await;

    fixture.crash_owner("key").await;
    assert_outcomes().await;

    fixture.drain_owner("key").await;
    assert_outcomes().await;

    let last = fixture.owner("key");
    fixture.start(&["d"]).await;
    fixture.ring.leave(&last).await.unwrap();
    assert_outcomes().await;

    assert_eq!(fixture.handler.runs("").len(), 3);
    assert_eq!(fixture.account("key").await.count, 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_owner_dies_before_replying_takes_effect_once() {
    let fixture = Fixture::three_nodes().await;
    let owner = fixture.owner("key");
    let others = fixture.others("key");
    let caller = fixture.ring.node(&others[0]);

    // One replica applies the change, and the other holds back the reply.
    fixture.ring.set_data_link(&others[1], Link::Deaf);
    let crash = async {
        fixture.ring.advance(MILLISECOND * 100).await;
        fixture.ring.crash(&owner).await;
        fixture.ring.set_data_link(&others[1], Link::Up);
    };

    let (count, ()) = tokio::join!(run_on(&caller, "key", json!({"add": 1})), crash);
    assert_eq!(count, Ok(1));
    assert_eq!(fixture.handler.runs("").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn plain_nats_and_the_library_share_request_ids() {
    let fixture = Fixture::three_nodes().await;

    // The hash of this name looks like a generated ID, whose reply is kept for a minute only.
    let looks_generated = |name: &String| RequestId::named(name.as_bytes(), "run", b"key").unwrap().is_generated();
    let unlucky = (0..).map(|number| format!("order-{number}")).find(looks_generated).unwrap();

    assert_eq!(run_plain(&fixture, &unlucky, json!({"add": 1})).await, "1");
    assert_eq!(fixture.run_as("other", "key", json!({"add": 1})).await, Ok(2));
    fixture.ring.advance(SECOND * 70).await;

    assert_eq!(fixture.run_as(&unlucky, "key", json!({"add": 1})).await, Ok(1));
    assert_eq!(run_plain(&fixture, "other", json!({"add": 1})).await, "2");
    assert_eq!(fixture.account("key").await.count, 2);
}

#[tokio::test(start_paused = true)]
async fn an_id_that_is_reused_for_another_request_is_rejected() {
    let fixture = Fixture::three_nodes().await;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));

    assert_fails(fixture.run_as("order", "key", json!({"add": 2})).await, "request_id_reused", "different request");
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));
    assert_eq!(fixture.run_as("order", "other key", json!({"add": 2})).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_not_recorded_and_its_retry_has_the_same_turn_id() {
    let fixture = Fixture::three_nodes().await;

    for code in ["internal", "unavailable"] {
        let script = json!({"fails": code, "label": code});
        assert_fails(fixture.run_as(code, "key", script.clone()).await, code, "");
        assert_fails(fixture.run_as(code, "key", script).await, code, "");

        let ids: Vec<_> = fixture.handler.runs(code).iter().map(|run| run.id).collect();
        assert_eq!(ids, [request_id(code, "run", "key").unwrap(); 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_lasts_for_the_window_which_a_new_owner_does_not_restart() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.dedup_window(SECOND * 30)).await;

    let window_ends = fixture.ring.elapsed() + SECOND * 30;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));
    fixture.crash_owner("key").await;

    fixture.ring.advance(window_ends - fixture.ring.elapsed() - MILLISECOND * 10).await;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));

    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_says_it_is_older_than_the_window_is_not_executed() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.dedup_window(SECOND * 10)).await;
    assert_eq!(run_plain(&fixture, "order", json!({"add": 1})).await, "1");
    fixture.ring.advance(SECOND * 15).await;

    let headers = [("Idempotency-Key", "order"), ("Nats-Ring-Retry-Age-Ms", "15000")];
    let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let bus = fixture.ring.bus();
    let response = bus.request("test-ring.key.run.key", headers, r#"{"add":1}"#.into(), SECOND).await.unwrap();

    assert_eq!(serde_json::from_slice::<Value>(&response.payload).unwrap()["error"]["code"], "unknown");
    assert_eq!(fixture.account("key").await.count, 1);
}
