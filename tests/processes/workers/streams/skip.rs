//! `stream skip` gives up messages for good, logs that as deliberate, and reports no loss.

use std::time::Duration;

use serde_json::json;

use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server, wait_for_no_faults};
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::{LIMIT, drain, until};

on_each_server!(
    skipped_messages_are_logged_stay_in_the_stream_and_do_not_return_after_a_restart,
    a_stream_that_deletes_handled_messages_also_deletes_skipped_ones,
);

async fn skipped_messages_are_logged_stay_in_the_stream_and_do_not_return_after_a_restart(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 2, json!({})).await;
    let billing = &group.billing;
    let worker = FakeWorker::rejecting("fail").await;
    let start = || billing.sidecar("w1", &worker.url, "--consume ORDERS --partitions 2 --lease 30s --max-attempts 1");

    for payload in ["fail", "2", "fail", "4", "5"] {
        billing.publish("orders.k", payload).await;
    }

    let node = start();
    node.wait_log("message 1 of key", LIMIT).await;
    assert!(billing.run("stream skip 1", 0).await.contains("has skipped message 1 of ORDERS"));
    assert!(node.wait_log("deliberately skipped a message", LIMIT).await.contains("sequence=1"));

    billing.wait_for_line("stream status", "3, read through 5").await;
    assert!(billing.run("stream skip 2", 2).await.contains("has already finished message 2"));
    assert!(billing.run("stream skip 6", 2).await.contains("has not read message 6"));
    assert!(billing.run("stream skip --to 7", 2).await.contains("has no sequence 7"));

    // During a pause, only the relay's record shows the skip.
    billing.run("stream pause", 0).await;
    assert!(billing.run("stream skip --to 5", 0).await.contains("continues ORDERS at sequence 5"));
    assert!(node.wait_log("deliberately skipped the unfinished", LIMIT).await.contains("first=3 last=4"));
    drain(&node).await;

    let node = start();
    node.wait_ready(LIMIT).await;
    billing.run("stream resume", 0).await;
    assert_eq!(worker.accepted_sequences(2).await, [2, 5]);

    let status = billing.stream_status().await;
    assert_eq!(json!([status["blocked"], status["missed"]]), json!([[], []]));
    assert_eq!(billing.stored_count("ORDERS").await, 5);
}

async fn a_stream_that_deletes_handled_messages_also_deletes_skipped_ones(server: fn() -> NatsServer) {
    for retention in ["interest", "workqueue"] {
        // The limit keeps the relay from reading most of the backlog.
        let config = json!({ "retention": retention, "consumer_limits": { "max_ack_pending": 10 } });
        let group = ConsumerGroup::unprepared(server(), 2, config).await;
        let ring = group.join("a").await;

        group.publish_many("orders.k", "fail", 50).await;
        group.billing.wait_for_line("stream status", "read through 10").await;

        group.billing.run("stream skip 1", 0).await;
        group.wait_for_stored(49).await;

        group.billing.run("stream skip --to new", 0).await;
        group.billing.publish("orders.k", "").await;

        assert_eq!(group.handled_sequences(1).await, [51]);
        group.wait_for_stored(0).await;
        assert_eq!(ring.consumer_report().unwrap().recently_missed, None);
    }
}

#[tokio::test]
async fn a_skip_to_a_time_frees_the_keys_of_all_nodes_and_repeats_nothing() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 4, json!({})).await;
    let rings = [group.join("a").await, group.join("b").await];
    until("the partitions are shared", || rings.iter().all(|ring| ring.owned_partitions().len() == 2)).await;

    for key in 0..20 {
        group.billing.publish(&format!("orders.k{key}"), "fail").await;
    }

    group.billing.publish_numbers(40, 0..2).await;
    group.handled(40).await;
    until("both have blocked keys", || rings.iter().all(|ring| ring.consumer_report().unwrap().blocked_keys > 0)).await;

    let next = group.billing.api("STREAM.MSG.GET.ORDERS", json!({ "seq": 21 })).await;
    group.billing.run(&format!("stream skip --to {}", next["message"]["time"].as_str().unwrap()), 0).await;
    group.assert_once_in_order(80).await;

    for ring in &rings {
        wait_for_no_faults(ring).await;
    }
}

#[tokio::test]
async fn a_skip_does_not_make_other_partitions_wait_for_their_slow_messages() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 2, json!({})).await;
    group.billing.publish("orders.blocked", "fail").await;

    for key in 0..10 {
        group.billing.publish(&format!("orders.slow{key}"), "hang").await;
    }

    let consumer = group.consumer().concurrency(64).message_timeout(Duration::from_secs(3600));
    let _ring = group.start("a", consumer).await.unwrap();
    group.billing.publish_numbers(10, 0..1).await;
    group.handled(10).await;

    // Both partitions have slow messages, and some of these keys.
    group.billing.run("stream skip 1", 0).await;
    group.billing.publish_numbers(10, 1..2).await;
    group.handled(11).await;
}
