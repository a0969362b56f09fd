//! The progress of rings in their streams, and their dead letters.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::fixture::{LIMIT, StoredRing, get, wait_for};
use super::worker::Worker;

pub async fn a_prepared_stream_resumes_with_exactly_its_unfinished_messages(commit: &str) {
    resume(StoredRing::open(commit, "prepared-stream"), "").await;
}

/// Since 0.5, the recorded ring has also skipped a message, which must not run.
pub async fn a_relay_resumes_with_exactly_its_unfinished_messages(commit: &str) {
    resume(StoredRing::open(commit, "relay"), "--message-key token:2").await;
}

async fn resume(ring: StoredRing, flags: &str) {
    let worker = Worker::start(json!({ "operations": [], "hooks": ["message"] }), |_| Value::Null).await;
    let stream = "--consume ORDERS --dead-letter letters.orders";
    let node = ring.start("node-1", &format!("sidecar {} --partitions 2 {stream} {flags}", worker.flags)).await;
    worker.wait_for_requests(4).await;

    // The command takes the subject from the node's health report.
    wait_for(&node, "/alerts", |health| health.to_string().contains("letters.orders")).await;
    ring.run("stream redrive").await;
    worker.wait_for_requests(5).await;

    // A key's messages run in order, so any that is repeated comes before its key's last one.
    let jetstream = ring.jetstream().await;
    for key in ["cy", "dee", "eve", "fay"] {
        jetstream.publish(format!("orders.{key}"), r#""last""#.into()).await.unwrap().await.unwrap();
    }

    worker.wait_for_requests(9).await;
    let alerts = get(&node, "/alerts").await.to_string();
    assert!(!alerts.contains("consumer-missed"), "{alerts}");
    node.drain(LIMIT).await;

    let mut by_key = BTreeMap::<String, Vec<Value>>::new();
    for request in worker.requests() {
        let headers = request.headers.get("ring-headers").map_or("", |headers| headers.to_str().unwrap());
        assert!(request.body == "last" || headers.contains("Origin=recorder"), "{request:?}");

        let key = request.headers["ring-key"].to_str().unwrap();
        by_key.entry(key.to_owned()).or_default().push(request.body);
    }

    let expected = json!({
        "ann": ["unread", "dead letter"],
        "bob": ["blocked", "behind the blocked one", "unread"],
        "cy": ["last"],
        "dee": ["last"],
        "eve": ["last"],
        "fay": ["last"],
    });

    assert_eq!(json!(by_key), expected);
    assert_eq!(jetstream.get_stream("LETTERS").await.unwrap().cached_info().state.messages, 0);
}
