//! With several `--message-key` flags, a message's key comes from the first source that it has.

use serde_json::json;

use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::ConsumerGroup;
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::drain;

const AFTER: &str = "--message-key json:payload.after.id";
const BEFORE: &str = "--message-key json:payload.before.id";

#[tokio::test]
async fn a_debezium_deletion_has_the_key_of_its_row() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 4, json!({})).await;
    let billing = &group.billing;
    let worker = FakeWorker::start().await;

    for change in [
        json!({ "op": "c", "before": null, "after": { "id": 7 } }),
        json!({ "op": "u", "before": { "id": 6 }, "after": { "id": 7 } }),
        json!({ "op": "d", "before": { "id": 7 }, "after": null }),
        json!({ "op": "t", "before": null, "after": null }),
    ] {
        billing.publish("orders.rows", &json!({ "schema": {}, "payload": change }).to_string()).await;
    }

    let flags = "--consume ORDERS --partitions 4 --lease 30s";
    let node = billing.sidecar("w1", &worker.url, &format!("{flags} {AFTER} {BEFORE}"));
    assert_eq!(worker.accepted_sequences(3).await, [1, 2, 3]);
    assert!(worker.received("/message").iter().all(|message| message.headers["ring-key"] == "7"));

    let blocked = billing.wait_for_line("stream status", "message 4 of key").await;
    assert!(blocked.contains("json:payload.after.id,json:payload.before.id"), "{blocked}");
    drain(&node).await;

    // The order of the sources is a setting of the ring, and the refusal shows flags that work.
    let refusal = billing.run(&format!("sidecar --node w1 --worker {} {flags} {BEFORE} {AFTER}", worker.url), 2).await;
    let sources = refusal.split_once("consumes with --consume ORDERS ").unwrap().1;
    let sources = sources.split_once(" use exactly").unwrap().0.trim_end_matches([':', ';']);

    let _node = billing.sidecar("w1", &worker.url, &format!("{flags} {sources}"));
    billing.publish("orders.rows", r#"{"payload":{"op":"d","before":{"id":8},"after":null}}"#).await;

    assert_eq!(worker.accepted_sequences(4).await, [1, 2, 3, 5]);
    assert_eq!(worker.received("/message")[3].headers["ring-key"], "8");
}
