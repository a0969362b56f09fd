//! Checks real turns against `docs/reference/stateful-worker.yaml`.

use std::process::Command;

use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::message_lists::declare;
use super::streams::{ring_with_orders, start_one};
use crate::common::cli::root;
use crate::common::skip::skip;
use crate::workers::fixture::shows;

/// The first violation of each value, given with the name of its schema.
fn violations(values: &[(&str, Value)]) -> Vec<Option<String>> {
    let libraries = root().join("target/clients/openapi");
    if !libraries.is_dir() {
        skip("Schemathesis");
    }

    let mut python = Command::new("python3");
    python.args(["tests/processes/workers/stateful/schema.py", "docs/reference/stateful-worker.yaml"]);
    python.arg(json!(values).to_string()).env("PYTHONPATH", libraries).current_dir(root());

    let output = python.output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)))
}

#[tokio::test]
async fn the_document_describes_every_kind_of_request() {
    let mut ring = ring_with_orders().await;
    start_one(&mut ring, "--forward-headers x-user").await;

    let send = json!({ "key": "sent", "operation": "hidden", "body": 1 });
    let effects = json!({ "timer": 900, "timers": { "now": 0, "later": 900 }, "send": [send] });
    ring.respond("w1", "timed", &effects.to_string()).await;
    ring.billing.publish("orders.consumed", r#""keep the turn""#).await;

    let mut turns = Vec::new();
    for (schema, key) in [("TimerTurn", "timed"), ("CallTurn", "sent"), ("MessageTurn", "consumed")] {
        shows(ring.node("w1"), &format!("/v1/state/{key}"), r#""id":"#).await;

        let mut turn = ring.state("w1", key).await;
        turn.as_object_mut().unwrap().remove("trace");
        turns.push((schema, turn));
    }

    for (key, body) in [("new", &b""[..]), ("new", b"\xff"), ("timed", b"[1]")] {
        let echoed = ring.call_with("w1", &format!("echo?key={key}"), &[("x-user", "alice")], body).await;
        turns.push(("CallTurn", echoed.json()["turn"].clone()));
    }

    ring.start_job("w1", "worked", json!({ "body": {} })).await;
    let mut result = ring.result_turn("w1", "worked").await;
    result.as_object_mut().unwrap().remove("trace");
    result["result"].as_object_mut().unwrap().remove("trace");
    assert_eq!(violations(&[("JobRequest", result["result"].clone())]), [None]);
    turns.push(("ResultTurn", result));

    ring.start_job("w1", "working", json!({ "body": { "chunks": [], "sleep": 3600 } })).await;
    turns.push(("CallTurn", ring.call("w1", "echo", &json!({ "key": "working" })).await.json()["turn"].clone()));

    declare(&ring, "w1", json!(10));
    ring.billing.publish("orders.listed", r#""keep the turn""#).await;
    shows(ring.node("w1"), "/v1/state/listed", r#""messages":"#).await;
    turns.push(("MessageListTurn", ring.state("w1", "listed").await));

    assert_eq!(violations(&turns), vec![None; 9]);
    assert!(turns.iter().all(|(_, turn)| turn.get("state").is_some() && turn.get("timer").is_some()), "{turns:?}");
    assert!(violations(&[("TimerTurn", turns[1].1.clone())])[0].is_some(), "an undocumented field passes");
}

#[tokio::test]
async fn the_document_and_the_sidecar_accept_the_same_results() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --publish seen.*"), SCRIPTED).await;
    let results = [
        json!({}),
        json!({ "state": [1], "reply": "a", "timer": 900.5, "timers": { "a": 900, "b": null } }),
        json!({ "reply": null, "timers": null, "send": null, "publish": null, "clear": null }),
        json!({ "clear": ["state", "timer", "timers", "timer:a"] }),
        json!({ "state": null, "timer": null }),
        json!({ "send": [{ "key": "b", "operation": "hidden", "body": {}, "body_base64": null }] }),
        json!({ "publish": [{ "subject": "seen.a", "body": null, "body_base64": "AA==", "headers": { "a": "b" } }] }),
        json!({ "jobs": { "a": { "operation": "work", "timeout": 1.5, "attempts": null } }, "clear": ["jobs", "job:b"] }),
        json!({ "jobs": null }),
        json!({ "jobs": { "a": { "operation": "work", "retries": 1 } } }),
        json!({ "key": "a" }),
        json!({ "key": null }),
        json!({ "key": 1 }),
        json!({ "stat": 1 }),
        json!({ "timer": "1s" }),
        json!({ "clear": ["states"] }),
        json!({ "send": [{ "key": "b" }] }),
        json!({ "send": [{ "key": "b", "operation": "hidden", "delay": 1 }] }),
        json!({ "publish": [{ "subject": "seen.a", "headers": { "a": 1 } }] }),
    ];

    let violations = violations(&results.clone().map(|result| ("TurnResult", result)));
    assert_eq!(violations.iter().flatten().count(), 8, "{violations:?}");

    for (result, violation) in results.iter().zip(violations) {
        let answer = ring.respond("w1", "a", &result.to_string()).await;
        assert_eq!(answer.status == 200, violation.is_none(), "{result}: {violation:?}; {}", answer.text());
    }
}
