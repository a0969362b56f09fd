//! Turns with sends or named timers, while a member of the ring could not replicate them.

use serde_json::{Value, json};

use super::fixture::{StatefulRing, assert_error};
use super::streams::{ring_with_orders, start_one};
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, shows};

/// Writes the record that a killed node of release 0.5 leaves behind: it is active, and lacks the label `sends`.
async fn add_dead_member_without_sends(ring: &StatefulRing, name: &str) {
    let bucket = ring.billing.jetstream.get_key_value("ring-billing").await.unwrap();
    let record = bucket.get("member.w1").await.unwrap().unwrap();

    let record = String::from_utf8(record.to_vec()).unwrap();
    assert!(record.contains(".sends."), "{record}");

    bucket.put(format!("member.{name}"), record.replace(".sends.", ".").into()).await.unwrap();
}

#[tokio::test]
async fn a_message_with_sends_or_named_timers_waits_for_an_older_member_to_go_and_a_call_fails() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1").await;
    add_dead_member_without_sends(&ring, "old").await;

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
