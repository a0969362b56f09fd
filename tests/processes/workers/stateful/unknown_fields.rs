//! The examples keep the fields that newer code has added to a state.

use hyper::Method;
use serde_json::{Value, json};

use super::examples::{build_go, require_frameworks};
use super::fixture::{PATIENT, StatefulRing};
use crate::common::http::Http;
use crate::workers::fixture::LIMIT;

async fn start(flags: &str, worker: &str) -> StatefulRing {
    require_frameworks();

    StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s --wait 90s {flags}"), worker).await
}

async fn set_state(ring: &StatefulRing, key: &str, state: Value) {
    let url = ring.node("w1").url(&format!("/v1/state/{key}")).await;
    let body = Some(state.to_string().into());
    let answer = Http::with_limit(LIMIT).request_with(Method::PUT, &url, &[], body).await.unwrap();

    assert_eq!(answer.status, 204, "{}", answer.text());
}

/// Returns the reply.
async fn call(ring: &StatefulRing, operation: &str, body: Value) -> Value {
    let answer = ring.call_with("w1", operation, &[("X-User", "ann")], body.to_string().as_bytes()).await;
    assert_eq!(answer.status, 200, "{}", answer.text());

    answer.json()
}

#[tokio::test]
async fn a_wallet_keeps_them_and_leaves_them_out_of_its_reply() {
    let ring = start("", "python3 -m uvicorn --port $PORT wallet:app").await;
    set_state(&ring, "a", json!({ "balance": 1, "new": 7 })).await;

    assert_eq!(call(&ring, "deposit?key=a", json!({ "amount": 2 })).await, json!({ "balance": 3 }));
    assert_eq!(ring.state("w1", "a").await, json!({ "balance": 3, "new": 7 }));
}

#[tokio::test]
async fn a_seat_keeps_them() {
    let ring = start("--publish seats.>", "python3 -m uvicorn --port $PORT seats:app").await;
    set_state(&ring, "a", json!({ "1": { "customer": "ann", "is_sold": false, "new": 7 } })).await;

    call(&ring, "buy?key=a", json!({ "seat": "1", "customer": "ann" })).await;
    assert_eq!(ring.state("w1", "a").await, json!({ "1": { "customer": "ann", "is_sold": true, "new": 7 } }));
}

#[tokio::test]
async fn a_conversation_and_its_exchanges_keep_them() {
    let ring = start("", "python3 -m uvicorn --port $PORT --app-dir ../assistant assistant:app").await;
    set_state(&ring, "a", json!({ "exchanges": [{ "question": "Hi", "answer": "Hi", "new": 7 }], "new": 8 })).await;

    call(&ring, "ask?key=a", json!({ "text": "Hello" })).await;

    let state = ring.state("w1", "a").await;
    assert_eq!(state["exchanges"][1]["question"], "Hello");
    assert_eq!([&state["exchanges"][0]["new"], &state["new"]], [7, 8]);
}

#[tokio::test]
async fn the_recipes_keep_them() {
    let worker = "env PAGE_BYTES=200 python3 -m gunicorn --bind 127.0.0.1:$PORT --threads 8 recipes:app";
    let ring = start("--publish summaries.>", worker).await;

    set_state(&ring, "order", json!({ "status": "open", "version": 1, "new": 7 })).await;
    call(&ring, "set_status?key=order", json!({ "status": "paid" })).await;

    let order = ring.state("w1", "order").await;
    assert_eq!((&order["status"], &order["new"]), (&json!("paid"), &json!(7)));

    let entries = vec![json!({ "id": "1", "text": "x".repeat(50) }); 6];
    set_state(&ring, "chat", json!({ "pages": 0, "entries": entries, "new": 7 })).await;
    call(&ring, "append?key=chat", json!({ "text": "Hello" })).await;

    let chat = ring.state("w1", "chat").await;
    assert_eq!([&chat["pages"], &chat["new"]], [1, 7]);
}

#[tokio::test]
async fn a_bidder_keeps_them_through_a_bid_and_its_refund() {
    let ring = start("--forward-headers x-user", "node ../auction/worker.ts").await;
    set_state(&ring, "bidder:ann", json!({ "free": 100, "reserved": 0, "won": 0, "notice": "", "new": 7 })).await;
    call(&ring, "open?key=lot:1", json!({ "title": "Vase", "seconds": 3600 })).await;

    call(&ring, "bid?key=lot:1", json!(10)).await;
    call(&ring, "bid?key=lot:1", json!(30)).await;

    let account = json!({ "free": 70, "reserved": 30, "won": 0, "notice": "Your bid of 10 was refunded.", "new": 7 });
    ring.wait_for_state("w1", "bidder:ann", account).await;
}

#[tokio::test]
async fn a_trip_keeps_them() {
    let mut ring = StatefulRing::new().await;
    let worker = build_go(&ring, "examples/workers/trip.go");
    ring.spawn("w1", &format!("--partitions 1 {PATIENT}"), &worker);
    ring.settled().await;

    let trip = json!({ "city": "Oslo", "status": "booked", "new": 7 });
    set_state(&ring, "a", trip.clone()).await;

    // The reply is the decoded state, encoded again as for a commit.
    assert_eq!(call(&ring, "status?key=a", json!({})).await, trip);
}
