//! Turns with sends, named timers or jobs, while a member of the ring could not replicate them.

use serde_json::{Value, json};

use super::fixture::{StatefulRing, assert_error};
use super::streams::{ring_with_orders, start_one};
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, shows, until};

/// Writes the record that a killed node of an older release leaves behind: it is active, and lacks the label.
async fn add_dead_member_without(ring: &StatefulRing, name: &str, label: &str) {
    let bucket = ring.billing.jetstream.get_key_value("ring-billing").await.unwrap();
    let record = bucket.get("member.w1").await.unwrap().unwrap();

    let record = String::from_utf8(record.to_vec()).unwrap();
    let label = format!(".{label}.");
    assert!(record.contains(&label), "{record}");

    bucket.put(format!("member.{name}"), record.replace(&label, ".").into()).await.unwrap();
}

#[tokio::test]
async fn a_message_with_sends_or_named_timers_waits_for_an_older_member_to_go_and_a_call_fails() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1").await;
    add_dead_member_without(&ring, "old", "sends").await;

    let rejected = eventually(LIMIT, "the node knows the older member", || async {
        let answer = ring.respond("w1", "caller", r#"{"timers":{"remind":3600}}"#).await;
        if answer.status == 200 { Err("the call has succeeded") } else { Ok(answer) }
    })
    .await;
    assert_error(&rejected, "internal", "upgrade old");

    let results = [
        ("sender", json!({ "state": 1, "send": [{ "key": "target", "operation": "add", "body": { "by": 7 } }] })),
        ("sleeper", json!({ "state": 1, "timers": { "remind": 3600 } })),
    ];

    for (key, result) in &results {
        ring.billing.publish(&format!("orders.{key}"), &json!({ "record": true, "result": result }).to_string()).await;
    }

    let dead_letters = eventually(LIMIT, "the messages are retried or given up", || async {
        let are_retried = results.iter().all(|(key, _)| ring.recorded_ids("w1", key).len() >= 3);
        let dead_letters = ring.billing.stored_count("DEAD").await;

        (are_retried || dead_letters > 0).then_some(dead_letters).ok_or("not yet")
    })
    .await;
    assert_eq!(dead_letters, 0, "a healthy message is a dead letter");
    assert_eq!(ring.state("w1", "sender").await, Value::Null);

    ring.billing.run("forget old", 0).await;

    ring.wait_for_state("w1", "target", json!(7)).await;
    shows(ring.node("w1"), "/v1/state/sleeper", "remind").await;
    assert_eq!(ring.billing.stored_count("DEAD").await, 0);
}

#[tokio::test]
async fn a_message_that_starts_a_job_waits_for_an_older_member_to_go_and_a_call_and_an_import_fail() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1").await;

    ring.start_job("w1", "early", json!({ "body": { "chunks": [], "sleep": 3600 } })).await;
    add_dead_member_without(&ring, "old", "jobs").await;
    shows(ring.node("w1"), "/alerts", "old runs a release before 0.7, and cannot replicate jobs").await;

    let rejected = ring.start_job("w1", "caller", json!({})).await;
    assert_error(&rejected, "internal", "jobs need release 0.7 or later on all nodes; upgrade old");

    let file = ring.folder_of("files").join("job.jsonl");
    std::fs::write(&file, r#"{"key":"a","job":{"name":"job","operation":"work","body":null}}"#).unwrap();
    assert!(ring.billing.run(&format!("import {}", file.display()), 11).await.contains("need release 0.7"));

    let message = json!({ "record": true, "result": { "jobs": { "job": { "operation": "work" } } } });
    ring.billing.publish("orders.starter", &message.to_string()).await;
    until("the message is retried", || ring.recorded_ids("w1", "starter").len() >= 3).await;

    ring.billing.run("forget old", 0).await;
    assert_eq!(ring.result_turn("w1", "starter").await["result"]["attempt"], 1);
    assert_eq!(ring.billing.stored_count("DEAD").await, 0);
}
