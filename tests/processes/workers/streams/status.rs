//! `stream status` shows the position, the lag and the blocked keys of a running or stopped ring.

use serde_json::json;

use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server, server_of, wait_for_stall};
use crate::workers::fake_worker::FakeWorker;

on_each_server!(a_running_and_a_stopped_ring_show_their_position_lag_and_blocked_keys,);

async fn a_running_and_a_stopped_ring_show_their_position_lag_and_blocked_keys(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    let billing = &group.billing;
    let blocked = json!([
        { "sequence": 2, "partition": 0, "key": "orders.a", "error": "poison  message" },
        { "sequence": 4, "partition": 0, "key": "orders.b", "error": "poison  message" },
    ]);

    for (key, payload) in [("a", ""), ("a", "fail"), ("a", ""), ("b", "fail"), ("c", "")] {
        billing.publish(&format!("orders.{key}"), payload).await;
    }

    let ring = group.join("a").await;
    billing.wait_for_stream_status(json!({ "running": true, "position": 2, "lag": 3, "blocked": blocked })).await;

    ring.shutdown().await.unwrap();
    group.publish_many("orders.c", "", 10).await;
    billing.wait_for_stream_status(json!({ "running": false, "position": 2, "lag": 13, "blocked": blocked })).await;

    let text = billing.run("stream status", 0).await;
    for expected in ["ORDERS, no node is running", "2, read through 5 of 15", "message 4 of key 'orders.b': poison"] {
        assert!(text.contains(expected), "{text}");
    }

    let text = billing.run("status", 0).await;
    assert!(text.contains("ORDERS, lag 13"), "{text}");
}

#[tokio::test]
async fn a_ring_with_another_filter_continues_at_the_shown_position() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let billing = &group.billing;

    let ring = group.start("a", group.consumer().filter("orders.k0")).await.unwrap();
    billing.publish_numbers(1, 0..3).await;
    group.handled(3).await;
    ring.shutdown().await.unwrap();

    group.publish_many("orders.k1", "", 2).await;
    assert!(billing.run("stream status", 0).await.contains("at most 2"));

    let position = &billing.stream_status().await["position"];
    let flags = format!("--platform wider --consume ORDERS --partitions 1 --lease 30s --start-at {position}");
    let worker = FakeWorker::start().await;
    let _node = billing.sidecar("w1", &worker.url, &flags);

    assert_eq!(worker.accepted_sequences(2).await, [4, 5]);
}

#[tokio::test]
async fn a_stopped_ring_that_reads_by_partition_shows_its_blocked_keys_and_an_unknown_lag() {
    let group = ConsumerGroup::new(1).await;
    group.billing.publish("orders.k", "fail").await;

    let ring = group.join("a").await;
    wait_for_stall(&ring, "message 1 of key").await;
    ring.shutdown().await.unwrap();

    group.billing.wait_for_stream_status(json!({ "position": null, "lag": null, "blocked_keys": 1 })).await;
}

#[tokio::test]
async fn purged_messages_are_neither_lag_nor_blocked_in_a_stopped_ring() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    group.publish_many("orders.k", "fail", 5).await;

    let ring = group.join("a").await;
    wait_for_stall(&ring, "message 1 of key").await;
    ring.shutdown().await.unwrap();

    group.billing.api("STREAM.PURGE.ORDERS", json!({ "keep": 2 })).await;
    group.billing.wait_for_stream_status(json!({ "lag": 2, "blocked": [] })).await;
}

#[tokio::test]
async fn the_lag_of_a_stopped_ring_is_unknown_after_its_stream_is_restored_from_a_backup() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let billing = &group.billing;
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");

    billing.publish_numbers(1, 0..5).await;
    billing.nats(&format!("backup stream ORDERS {} --no-progress", backup.display())).await;
    billing.publish_numbers(1, 5..10).await;

    let ring = group.join("a").await;
    group.handled(10).await;
    ring.shutdown().await.unwrap();

    billing.nats("stream rm ORDERS --force").await;
    billing.nats(&format!("backup restore stream {} --no-progress", backup.display())).await;
    billing.publish_numbers(1, 10..15).await;

    billing.wait_for_stream_status(json!({ "last_sequence": 10, "lag": null })).await;
}

#[tokio::test]
async fn a_lag_that_may_include_unselected_messages_is_not_shown_as_exact() {
    let config = json!({ "retention": "interest", "consumer_limits": { "max_ack_pending": 5 } });
    let group = ConsumerGroup::unprepared(server_of("2.14.6"), 1, config).await;
    let ring = group.start("a", group.consumer().filter("orders.a").filter("orders.b")).await.unwrap();

    group.publish_many("orders.a", "fail", 10).await;
    group.publish_many("orders.unselected", "", 30).await;
    wait_for_stall(&ring, "all intake has stopped").await;

    group.billing.wait_for_stream_status(json!({ "running": true, "lag": 40, "lag_is_exact": false })).await;
}

#[tokio::test]
async fn later_messages_of_other_consumers_do_not_make_a_work_queue_look_replaced() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "retention": "workqueue" })).await;
    let _ring = group.start("a", group.consumer().filter("orders.a")).await.unwrap();

    group.billing.publish("orders.a", "").await;
    group.publish_many("orders.other", "", 3).await;
    group.wait_for_stored(3).await;

    group.billing.api("STREAM.PURGE.ORDERS", json!({ "filter": "orders.a" })).await;
    group.billing.wait_for_stream_status(json!({ "read_through": 4, "replaced": false })).await;
}
