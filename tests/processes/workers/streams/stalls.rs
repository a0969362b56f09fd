//! `status` does not show a ring that handles nothing as healthy or as having no lag.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;

use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server};
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::{LIMIT, get, settled};

on_each_server!(
    a_handler_that_hangs_for_all_keys_raises_an_alert_before_any_key_is_blocked,
    a_message_that_hangs_on_a_busy_ring_is_reported_after_one_timeout,
    the_lag_is_right_or_unknown_while_the_relays_machine_is_down,
);

async fn a_handler_that_hangs_for_all_keys_raises_an_alert_before_any_key_is_blocked(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 8, json!({})).await;
    join_all((0..1000).map(async |key| group.billing.publish(&format!("orders.k{key}"), "hang").await)).await;

    let ring = group.start("a", group.consumer().message_timeout(Duration::from_secs(2))).await.unwrap();
    group.billing.wait_for_line("alerts", "none has finished for 4s").await;
    group.billing.wait_for_line("status", "billing: degraded").await;
    assert_eq!(ring.consumer_report().unwrap().blocked_keys, 0);

    group.recording.is_repaired.store(true, SeqCst);
    group.handled(1000).await;
    group.billing.wait_for_line("status", "billing: healthy").await;
}

async fn a_message_that_hangs_on_a_busy_ring_is_reported_after_one_timeout(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    let consumer = group.consumer().message_timeout(Duration::from_secs(2)).max_attempts(1000);
    let ring = group.start("a", consumer).await.unwrap();
    group.billing.publish("orders.stuck", "hang").await;

    eventually(LIMIT, "the report names the message", || async {
        group.billing.publish("orders.healthy", "1").await;

        let stalled = ring.consumer_report().unwrap().stalled.unwrap_or_default();
        stalled.contains("message 1 of key").then_some(()).ok_or(stalled)
    })
    .await;

    assert_eq!(ring.consumer_report().unwrap().blocked_keys, 0);
}

async fn the_lag_is_right_or_unknown_while_the_relays_machine_is_down(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 4, json!({})).await;
    let billing = &group.billing;
    let worker = FakeWorker::start().await;

    // The lease outlasts the test, so that no other node becomes the relay.
    let flags = "--consume ORDERS --partitions 4 --lease 60s";
    let nodes = ["w1", "w2"].map(|name| billing.sidecar(name, &worker.url, flags));
    settled(&[&nodes[0], &nodes[1]]).await;
    billing.wait_for_line("status", "ORDERS, lag 0").await;

    let ring = get(&nodes[0], "/ring").await.json();
    let relay = nodes.iter().find(|node| ring["partitions"][0]["owner"] == *node.name).unwrap();
    relay.sigstop();
    billing.publish_numbers(100, 0..3).await;

    let (status, stored) = tokio::join!(billing.run("status", 0), billing.stream_status());
    assert_eq!(stored["lag"], 300);

    // If the other node gets the command's query, its report is incomplete. Otherwise the lag comes from the bucket.
    assert!(status.contains("ORDERS, lag unknown") || status.contains("ORDERS, lag 300"), "{status}");

    relay.kill9();
    let status = billing.run("status", 0).await;
    assert!(status.contains("ORDERS, lag unknown"), "{status}");
}
