//! Sends and named timers in the worker's contract, and in the operator's commands.

use serde_json::{Value, json};

use super::examples::require_frameworks;
use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error};
use crate::common::cli::root;
use crate::workers::fixture::{LIMIT, get, shows};

async fn respond_with(ring: &StatefulRing, key: &str, response: Value) {
    let answer = ring.respond("w1", key, &response.to_string()).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
}

fn add_to(key: &str, body: Value) -> Value {
    json!({ "key": key, "operation": "add", "body": body })
}

#[tokio::test]
async fn a_send_and_a_named_timer_reach_the_worker_with_their_fields() {
    const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let sends = json!([
        { "key": "text", "operation": "hidden", "body": "7" },
        { "key": "bytes", "operation": "hidden", "body_base64": "/w==" },
    ]);

    let response = json!({ "send": sends, "timer": 500, "timers": { "a: \"b\"": 0, "later": 600, "last": 700 } });
    let call = json!({ "key": "ann", "text": response.to_string() }).to_string();
    let trace = format!("00-{TRACE_ID}-00f067aa0ba902b7-01");
    assert_eq!(ring.call_with("w1", "respond", &[("traceparent", &trace)], call.as_bytes()).await.status, 200);

    shows(ring.node("w1"), "/metrics", "state_sends_handled_total 2").await;
    let turn = ring.state("w1", "text").await;
    assert_eq!((&turn["from"], &turn["body"], turn.get("timers")), (&json!("ann"), &json!("7"), None));
    assert!(turn["trace"].as_str().unwrap().contains(TRACE_ID), "{turn}");
    assert_eq!(ring.state("w1", "bytes").await["body_base64"], "/w==");

    shows(ring.node("w1"), "/metrics", "state_timers_fired_total 1").await;
    let turn = ring.state("w1", "ann").await;
    assert_eq!((&turn["name"], turn["timers"].as_object().unwrap().len()), (&json!("a: \"b\""), 2));
    assert!(turn["timer"].as_f64() < turn["timers"]["later"].as_f64(), "{turn}");

    for (cleared, remaining) in [("timer:later", 1), ("timers", 0)] {
        respond_with(&ring, "ann", json!({ "clear": [cleared] })).await;

        let report = get(ring.node("w1"), "/v1/state/ann").await.json();
        assert!(report["timers"].as_object().unwrap().len() == remaining && report["timer"].is_number(), "{report}");
    }

    for operation in ["hidden", "$send", "$deliver"] {
        assert_error(&ring.call("w1", operation, &json!({ "key": "ann" })).await, "bad_request", "operation");
    }
}

#[tokio::test]
async fn an_operator_sees_exports_skips_and_discards_waiting_sends() {
    let mut ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let failing = add_to("bob", json!("fail"));
    let sends = json!([failing, add_to("bob", json!({ "by": 5 })), failing, add_to("bob", json!({ "by": 1 }))]);

    respond_with(&ring, "ann", json!({ "send": sends, "timers": { "remind": 3600 } })).await;
    shows(ring.node("w1"), "/v1/state?failing=true", "bob").await;
    shows(ring.node("w1"), "/metrics", "state_pending_sends 4").await;
    assert!(ring.billing.run("state get bob", 0).await.contains("waiting  send add from 'ann' and 3 more: retry"));

    let file = ring.folder_of("files").join("piped.jsonl");
    let status = ring.billing.command("export -").stdout(std::fs::File::create(&file).unwrap()).status().unwrap();
    assert!(status.success());

    ring.cluster.take("w1").kill9();
    ring.spawn("t1", &format!("--platform target --partitions 3 {PATIENT}"), SCRIPTED).wait_ready(LIMIT).await;
    ring.billing.run(&format!("import {} --platform target", file.display()), 0).await;
    assert!(get(ring.node("t1"), "/v1/state/ann").await.json()["timers"]["remind"].as_f64() > Some(3000.0));

    shows(ring.node("t1"), "/v1/state?failing=true", "bob").await;
    ring.billing.run("state skip bob --platform target", 0).await;
    ring.wait_for_state("t1", "bob", json!(5)).await;

    assert!(ring.billing.run("state skip bob --all-sends --platform target", 0).await.contains("discarded 2 sends"));
    shows(ring.node("t1"), "/metrics", "state_pending_sends 0").await;
    assert_eq!(ring.state("t1", "bob").await, 5);
}

#[tokio::test]
async fn the_guides_timer_does_not_overtake_an_approval_that_was_stored_before_it() {
    const REST_OF_APP: &str = r#"
from flask import Flask, request
app = Flask(__name__)
app.add_url_rule("/health", "health", lambda: {"operations": ["open"]})
app.add_url_rule("/call/open", "open", lambda: {"state": "open", "timers": {"deadline": 0}}, methods=["POST"])
"#;

    require_frameworks();

    let guide = std::fs::read_to_string(root().join("docs/guides/stateful-workers.md")).unwrap();
    let handlers = guide.split("```").find(|block| block.contains("def deadline")).unwrap();

    let mut ring = StatefulRing::new().await;
    std::fs::write(ring.folder_of("w1").join("app.py"), handlers.replacen("python", REST_OF_APP, 1)).unwrap();
    ring.billing.add_stream("ORDERS", json!({})).await;

    let flags = format!("--partitions 1 {PATIENT} --consume ORDERS --message-key token:2 --publish orders.*");
    ring.spawn("w1", &flags, "python3 -m gunicorn --bind 127.0.0.1:$PORT --chdir $CONTROL app:app");
    ring.settled().await;

    ring.billing.run("stream pause", 0).await;
    ring.billing.publish("orders.paid", r#"{"status":"approved"}"#).await;

    for key in ["paid", "unpaid"] {
        ring.call("w1", "open", &json!({ "key": key })).await;
    }

    ring.stored_messages("ORDERS", 3).await;
    ring.billing.run("stream resume", 0).await;

    ring.wait_for_state("w1", "unpaid", json!("expired")).await;
    shows(ring.node("w1"), "/v1/state/paid", r#""waiting":[]"#).await;
    assert_eq!(ring.state("w1", "paid").await, "approved");
}

#[tokio::test]
async fn a_ring_whose_import_has_failed_runs_no_turn_and_says_so_at_the_next_import() {
    const STATE: &str = r#"{"key":"ann","state":1}"#;
    const SEND: &str = r#"{"key":"bob","send":{"from":"ann","operation":"add","body":"{\"by\":1}"}}"#;
    const FORBIDDEN: &str = r#"{"key":"ann","message":{"subject":"forbidden","body":""}}"#;

    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let import = async |lines: &[&str], code| {
        let file = ring.folder_of("files").join("edited.jsonl");
        std::fs::write(&file, lines.join("\n")).unwrap();

        ring.billing.run(&format!("import {}", file.display()), code).await
    };

    assert!(import(&[SEND, STATE, FORBIDDEN], 2).await.contains("line 3"));
    assert!(import(&[STATE], 0).await.contains("the import of another file is unfinished"));
    assert!(ring.billing.run("state get bob --explain", 0).await.contains("waits for an import"));
    assert!(ring.billing.run("state set cy 1 --timeout 1s", 13).await.contains("has not finished"));
    assert_error(&ring.call("w1", "add", &json!({ "key": "cy", "by": 1 })).await, "unavailable", "has not finished");
}
