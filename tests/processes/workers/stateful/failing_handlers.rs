//! Handlers in real frameworks, at their defaults, that send nulls, are slow, reject, raise or crash.

use std::path::Path;
use std::process::Command;

use futures::future::join_all;
use rustix::process::{Signal, kill_process_group};
use serde_json::{Value, json};

use super::examples::require_frameworks;
use super::fixture::{PATIENT, StatefulRing, assert_error, worker_pid};
use crate::common::cli::root;
use crate::common::skip::skip;
use crate::workers::fixture::{LIMIT, get, shows, until};

pub const FASTAPI: &str = "python3 -m uvicorn --port $PORT --app-dir ../../tests/processes/workers/apps typed_app:app";
const EXPRESS: &str = "node ../../tests/processes/workers/apps/typed_app.cjs";

async fn start(nodes: usize, flags: &str, worker: &str) -> StatefulRing {
    require_frameworks();

    StatefulRing::start(nodes, &format!("{PATIENT} --call-timeout 30s {flags}"), worker).await
}

/// The attempt numbers of the turns that the key's owner has run for it.
async fn attempts(ring: &StatefulRing, key: &str) -> Vec<u32> {
    let owner = ring.owner("w1", key).await;
    let turns = std::fs::read_to_string(ring.folder_of(&owner).join("turns")).unwrap();

    turns.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok()).collect()
}

async fn non_owner(ring: &StatefulRing, key: &str) -> &'static str {
    if ring.owner("w1", key).await == "w1" { "w2" } else { "w1" }
}

async fn request(ring: &StatefulRing, operation: &str, headers: &[(&str, &str)], body: &str) -> async_nats::Message {
    let mut map = async_nats::HeaderMap::new();
    headers.iter().for_each(|(name, value)| map.insert(*name, *value));

    ring.billing.client.request_with_headers(format!("billing.{operation}"), map, body.to_owned().into()).await.unwrap()
}

/// Restarts the worker of `w1` with this file in its folder, or without it.
async fn deploy(ring: &StatefulRing, file: &str, exists: bool) {
    let path = ring.folder_of("w1").join(file);
    if exists { std::fs::write(path, "") } else { std::fs::remove_file(path) }.unwrap();

    let node = ring.node("w1");
    let starts = || node.log().matches("Application startup complete").count();
    let starts_before = starts();

    // The worker may just have crashed by itself.
    let killed = worker_pid(node).map_or(Ok(()), |pid| kill_process_group(pid, Signal::KILL));
    assert!(matches!(killed, Ok(()) | Err(rustix::io::Errno::SRCH)), "{killed:?}");

    until("the worker has restarted", || starts() > starts_before).await;
}

async fn assert_typed_responses_lose_nothing(worker: &str) {
    let ring = start(1, "", worker).await;
    let succeed = async |operation, mut body: Value| {
        body["key"] = "a".into();
        let answer = ring.call("w1", operation, &body).await;
        assert_eq!(answer.status, 200, "{operation}: {}", answer.text());
    };

    succeed("add", json!({ "item": "x", "by": 5 })).await;
    succeed("arm", json!({ "seconds": 3600 })).await;
    succeed("add", json!({ "item": "y", "by": -5 })).await;
    succeed("add", json!({ "item": "z", "by": 0 })).await;
    succeed("look", json!({})).await;

    let held = get(ring.node("w1"), "/v1/state/a").await.json();
    assert_eq!(held["state"], json!({ "items": ["x", "y", "z"], "balance": 0 }));
    assert!(held["timer"].is_number(), "{held}");

    succeed("forget", json!({})).await;
    assert_eq!(get(ring.node("w1"), "/v1/state/a").await.status, 404);
}

#[tokio::test]
async fn pydantic_models_lose_nothing() {
    assert_typed_responses_lose_nothing(FASTAPI).await;
}

#[tokio::test]
async fn javascript_classes_lose_nothing() {
    assert_typed_responses_lose_nothing(EXPRESS).await;
}

pub fn build_go_worker(folder: &Path) -> String {
    let worker = folder.join("typed_app").display().to_string();

    let mut build = Command::new("go");
    build.args(["build", "-o", &worker, "tests/processes/workers/apps/typed_app.go"]).current_dir(root());
    assert!(build.status().unwrap_or_else(|_| skip("go")).success());

    worker
}

#[tokio::test]
async fn go_structs_lose_nothing() {
    let folder = tempfile::tempdir().unwrap();
    assert_typed_responses_lose_nothing(&build_go_worker(folder.path())).await;
}

/// Starts a Go worker that is kept busy by messages of these durations, and returns once `poison` is a dead letter.
async fn dead_letter_beside_slow_messages(poison: &str, flags: &str, seconds: &[f64]) -> StatefulRing {
    let mut ring = StatefulRing::new().await;
    let worker = build_go_worker(&ring.folder_of("files"));
    let consume = "--consume ORDERS --message-key token:2 --dead-letter dead.x";

    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.add_stream("DEAD", json!({})).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} {consume} {flags}"), &worker);
    ring.settled().await;

    for (key, seconds) in seconds.iter().enumerate() {
        ring.billing.publish_burst(&format!("orders.k{key}"), &json!({ "seconds": seconds }).to_string(), 100).await;
    }

    ring.billing.wait_for_line("state get k0 --explain", "running").await;
    ring.billing.publish("orders.culprit", poison).await;
    assert_eq!(ring.stored_messages("DEAD", 1).await, [poison]);

    ring
}

#[tokio::test]
async fn a_message_that_panics_in_go_becomes_a_dead_letter_without_waiting_for_other_messages() {
    let ring = dead_letter_beside_slow_messages(r#"{"item":"panic"}"#, "--call-timeout 1h", &[3000.0, 3.0]).await;

    let turns = ring.billing.wait_for_line("state get k0 --explain", "running").await;
    assert!(turns.contains("message 1, attempt 1"), "{turns}");
}

#[tokio::test]
async fn messages_that_panic_together_become_dead_letters_among_slow_messages() {
    let poison = r#"{"item":"panic"}"#;
    let ring = dead_letter_beside_slow_messages(poison, "", &[3.0, 3.5, 4.0, 4.5]).await;

    join_all((0..10).map(async |key| ring.billing.publish(&format!("orders.p{key}"), poison).await)).await;
    assert_eq!(ring.stored_messages("DEAD", 11).await, [poison; 11]);
}

#[tokio::test]
async fn a_message_that_exits_the_worker_gets_its_turn_alone_among_slow_messages() {
    let ring = dead_letter_beside_slow_messages(r#"{"item":"exit"}"#, "", &[3.0, 3.5, 4.0, 4.5]).await;

    assert_eq!(ring.node("w1").log().matches("a fatal message").count(), 3);
    shows(ring.node("w1"), "/v1/state/k0", r#""balance":3"#).await;
    assert_eq!(ring.billing.stored_count("DEAD").await, 1);
}

#[tokio::test]
async fn an_exception_fails_only_its_own_turn_and_each_attempt_has_its_number() {
    let ring = start(1, "", FASTAPI).await;
    ring.call("w1", "arm", &json!({ "key": "timer" })).await;
    ring.node("w1").wait_log("a timer failed", LIMIT).await;

    for _ in 0..20 {
        let failed = ring.call_with("w1", "fail", &[("Idempotency-Key", "7")], br#"{"key":"broken"}"#).await;
        assert_error(&failed, "internal", "responded with 500");

        let healthy = ring.call("w1", "add", &json!({ "key": "healthy", "by": 1 })).await;
        assert_eq!(healthy.status, 200, "{}", healthy.text());
    }

    ring.wait_for_state("w1", "timer", json!({ "items": [], "balance": 3 })).await;
    assert_eq!(attempts(&ring, "timer").await, [1, 2, 3]);
    assert_eq!(attempts(&ring, "broken").await, Vec::from_iter(1..=20));
}

#[tokio::test]
async fn an_exception_in_a_background_task_fails_no_later_call() {
    let ring = start(1, "", FASTAPI).await;

    for _ in 0..5 {
        ring.call("w1", "fail_later", &json!({ "key": "broken", "seconds": 0.1 })).await;

        let healthy = ring.call("w1", "look", &json!({ "key": "healthy", "seconds": 0.3 })).await;
        assert_eq!(healthy.status, 200, "{}", healthy.text());
    }
}

#[tokio::test]
async fn a_slow_read_or_failure_runs_once_through_another_node() {
    let ring = start(2, "", FASTAPI).await;

    let cases = [("look", 200), ("fail", 500)].map(async |(operation, status)| {
        let entrance = non_owner(&ring, operation).await;

        // The last resend leaves within 2.4 s. One that crosses the response would start another run.
        let answer = ring.call(entrance, operation, &json!({ "key": operation, "seconds": 3 })).await;
        assert_eq!(answer.status, status, "{}", answer.text());

        // This call waits behind any further run.
        ring.call(entrance, "forget", &json!({ "key": operation })).await;
        assert_eq!(attempts(&ring, operation).await, [1], "{operation}");
    });

    join_all(cases).await;
}

#[tokio::test]
async fn a_message_that_crashed_the_worker_continues_after_a_deploy() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} --consume ORDERS --message-key token:2"), FASTAPI);
    ring.settled().await;

    ring.billing.publish("orders.a", r#"{"item":"crash"}"#).await;
    ring.billing.publish("orders.a", r#"{"item":"next"}"#).await;
    shows(ring.node("w1"), "/alerts", "times during this message, so it is held").await;

    ring.billing.publish("orders.b", r#"{"item":"other"}"#).await;
    ring.wait_for_state("w1", "b", json!({ "items": ["other"], "balance": 0 })).await;

    deploy(&ring, "fixed", true).await;
    ring.wait_for_state("w1", "a", json!({ "items": ["crash", "next"], "balance": 0 })).await;
}

#[tokio::test]
async fn a_timer_that_keeps_hanging_the_worker_is_held() {
    require_frameworks();

    let ring = StatefulRing::start(1, "--lease 10s --worker-timeout 2s --call-timeout 1s", EXPRESS).await;
    let armed = ring.call("w1", "arm", &json!({ "key": "a", "seconds": 1 })).await;
    assert_eq!(armed.status, 200, "{}", armed.text());

    ring.node("w1").wait_log("times during this timer, so it is held", LIMIT * 2).await;
}

#[tokio::test]
async fn the_hangs_of_a_timer_count_across_owners_and_a_repair_ends_its_hold() {
    require_frameworks();

    // A slow start makes sure that the worker's partitions move.
    let worker = format!("sh -c 'sleep 2; exec {EXPRESS}'");
    let ring = StatefulRing::start(3, "--lease 10s --worker-timeout 3s --call-timeout 10s", &worker).await;
    let count_in_logs =
        |text| Vec::from_iter(ring.cluster.all_nodes().iter().map(|node| node.log().matches(text).count()));
    let hangs = || count_in_logs("the timer hangs").iter().sum::<usize>();
    ring.call("w1", "arm", &json!({ "key": "a", "seconds": 0 })).await;

    for count in 1..=3 {
        until("the timer hangs", || hangs() >= count).await;
    }

    assert!(ring.billing.wait_for_line("alerts", "the timer of key 'a'").await.contains("state-stalled"));
    ring.billing.wait_for_line("state get a", "failed 3 times during this timer, so it is held").await;
    assert_eq!(hangs(), 3);
    assert!(!count_in_logs("the timer hangs").contains(&3), "the partition has not moved");

    ring.billing.run(r#"state set a "repaired""#, 0).await;
    ring.wait_for_state("w1", "a", json!("fired")).await;
}

#[tokio::test]
async fn a_204_has_no_length_and_a_header_may_have_any_letters_in_utf_8() {
    let ring = start(1, "--pass-status --pass-headers X-Owner", FASTAPI).await;
    let decide = async |status| ring.call("w1", "decide", &json!({ "key": "a", "status": status })).await;

    let empty = decide(204).await;
    assert_eq!(empty.status, 204);
    assert!(empty.headers.get("content-length").is_none_or(|length| length == "0"), "{:?}", empty.headers);

    assert_eq!(decide(201).await.headers["x-owner"].as_bytes(), "José".as_bytes());

    let latin = ring.call("w1", "decide", &json!({ "key": "latin", "status": 201 })).await;
    assert_error(&latin, "internal", "is not UTF-8: percent-encode its value");
    assert_eq!(ring.state("w1", "latin").await, Value::Null);
}

#[tokio::test]
async fn the_applications_status_body_and_headers_reach_every_retry_even_at_another_owner() {
    let mut ring = start(2, "--pass-status --pass-headers Location", FASTAPI).await;
    let cases = [(201, "/carts/7"), (401, "/top-up"), (402, "/top-up"), (403, "/top-up")];
    let body_of = |status: u16| json!({ "key": "a", "status": status }).to_string();
    let reply_of = |status| if status == 201 { json!("created") } else { json!({ "detail": { "needed": 7 } }) };

    let assert_responses = async |ring: &StatefulRing, node: &str| {
        for (status, location) in cases {
            let id = status.to_string();
            let headers = [("Idempotency-Key", id.as_str())];

            let answer = ring.call_with(node, "decide", &headers, body_of(status).as_bytes()).await;
            assert_eq!((answer.status, answer.json()), (status, reply_of(status)));
            assert_eq!(["location", "ring-status"].map(|name| answer.header(name)), [location, &id]);
            assert!(!answer.headers.contains_key("x-secret"));

            let message = request(ring, "decide", &headers, &body_of(status)).await;
            let header = |name: &str| message.headers.as_ref().unwrap().get(name).map(|value| value.to_string());
            assert_eq!(serde_json::from_slice::<Value>(&message.payload).unwrap(), reply_of(status));
            assert_eq!(header("Location").as_deref(), Some(location));
            assert_eq!(header("Nats-Service-Error-Code"), (status != 201).then_some(id));
        }
    };

    let other = non_owner(&ring, "a").await;
    assert_responses(&ring, other).await;
    assert_eq!(attempts(&ring, "a").await, [1; 4]);

    let owner = ring.owner("w1", "a").await;
    ring.cluster.take(&owner).drain(LIMIT).await;
    assert_responses(&ring, other).await;
    assert!(!ring.folder_of(other).join("turns").exists());

    assert_error(&ring.call(other, "fail", &json!({ "key": "a" })).await, "internal", "responded with 500");

    let options = nats_ring::ConnectOptions::new([ring.billing.url.clone()]);
    let client = nats_ring::RingClient::connect(options, nats_ring::RingName::new("billing").unwrap()).await.unwrap();
    assert_eq!(client.call("a", "decide", body_of(201)).once().await.unwrap().payload, r#""created""#);
    assert_eq!(client.call("a", "decide", body_of(402)).once().await.unwrap_err().code(), "bad_request");
}

#[tokio::test]
async fn only_the_chosen_headers_reach_the_handler_and_a_request_id_does_not_cross_users() {
    let ring = start(2, "--forward-headers X-User", FASTAPI).await;
    let other = non_owner(&ring, "a").await;
    let headers = [("X-User", "ann; \"admin\""), ("Cookie", "secret")];
    let expected = json!({ "x-user": "ann; \"admin\"" });
    let body = r#"{"key":"a"}"#;

    assert_eq!(ring.call_with(other, "look", &headers, body.as_bytes()).await.json(), expected);
    assert_eq!(ring.call_with(other, "look", &[], body.as_bytes()).await.json(), json!({}));

    let message = request(&ring, "look", &headers, body).await;
    assert_eq!(serde_json::from_slice::<Value>(&message.payload).unwrap(), expected);

    let add_as =
        async |user| ring.call_with(other, "add", &[("X-User", user), ("Idempotency-Key", "7")], body.as_bytes()).await;

    assert_eq!([add_as("ann").await.status, add_as("ann").await.status], [200; 2]);
    assert_error(&add_as("bob").await, "request_id_reused", "other forwarded headers");
    assert_eq!(ring.state("w1", "a").await["items"], json!([""]));
}

#[tokio::test]
async fn a_state_that_the_worker_cannot_read_is_neither_shown_nor_recorded_as_a_rejection() {
    let ring = start(1, "--pass-status", FASTAPI).await;
    ring.call("w1", "add", &json!({ "key": "a", "item": "secret" })).await;

    let without_body = ring.call_with("w1", "add?key=a", &[], b"not JSON").await;
    assert!(without_body.status == 422 && !without_body.text().contains("secret"), "{}", without_body.text());

    let add = async || ring.call_with("w1", "add", &[("Idempotency-Key", "7")], br#"{"key":"a","item":"x"}"#).await;
    deploy(&ring, "strict", true).await;

    let failed = add().await;
    assert_error(&failed, "internal", "cannot read the key's state: Field required");
    assert!(!failed.text().contains("secret"), "{}", failed.text());

    deploy(&ring, "strict", false).await;
    assert_eq!(add().await.status, 200);
}
