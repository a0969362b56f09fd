//! Which reader a new ring gets, and where a relay starts to read.

use std::sync::atomic::Ordering::SeqCst;

use nats_ring::ConnectOptions;
use nats_ring::consumer::StartPosition;
use serde_json::json;

use super::leaf::HubAndLeaf;
use crate::common::nats_server::{NatsServer, old_server};
use crate::common::proxy::Proxy;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server, wait_for_missed, wait_for_stall};
use crate::workers::fixture::until;

on_each_server!(
    a_new_relay_reads_none_of_the_finished_messages_between_blocked_ones,
    a_new_relay_fetches_blocked_messages_whole_and_reports_a_deleted_one,
    a_new_ring_reads_by_partition_only_if_the_stream_was_prepared_for_it,
);

async fn a_new_relay_reads_none_of_the_finished_messages_between_blocked_ones(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({ "subjects": ["orders.*", "unselected"] })).await;
    let consumer = || group.consumer().filter("orders.*");

    for key in 0..20 {
        group.billing.publish(&format!("orders.blocked{key}"), "fail").await;
        group.billing.publish_burst("unselected", &"x".repeat(1000), 998).await;
        group.billing.publish("orders.k", "").await;
    }

    let first = group.start("a", consumer()).await.unwrap();
    group.handled(20).await;

    let proxy = Proxy::to(group.cluster.server.port()).await;
    let second = consumer().start(group.node("b", ConnectOptions::new([proxy.url()]))).await.unwrap();
    second.ready().await.unwrap();
    first.shutdown().await.unwrap();

    group.billing.publish("orders.k", "").await;
    group.handled(21).await;
    until("the keys are blocked again", || second.consumer_report().unwrap().blocked_keys == 20).await;

    // The last message that was read, which would reveal a rollback, and the new one.
    assert_eq!(group.consumers(1).await[0]["delivered"]["consumer_seq"], 2);

    // The bytes would also reveal a consumer that has since been replaced. The stream has 20 MB.
    assert!(proxy.bytes_to_client() < 2_000_000, "{}", proxy.bytes_to_client());

    group.recording.is_repaired.store(true, SeqCst);
    group.assert_once_in_order(41).await;
}

async fn a_new_relay_fetches_blocked_messages_whole_and_reports_a_deleted_one(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    let consumer = || group.consumer().filter("orders.k");
    let large = "x".repeat(900_000);

    for payload in ["fail", "deleted", &large] {
        group.billing.publish("orders.k", payload).await;
        group.billing.publish_burst("orders.unselected", "", 199).await;
    }

    let ring = group.start("a", consumer()).await.unwrap();
    wait_for_stall(&ring, "message 1 of key").await;
    group.billing.wait_for_line("stream status", "read through 600").await;
    ring.shutdown().await.unwrap();

    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 201 })).await;
    group.recording.is_repaired.store(true, SeqCst);
    let ring = group.start("b", consumer()).await.unwrap();

    let handled = group.handled(2).await;
    assert!(handled[0].payload == "fail" && handled[1].payload == large);
    assert!(handled.iter().all(|message| message.header("Nats-Msg-Id").is_some()));
    wait_for_missed(&ring, "201").await;
}

async fn a_new_ring_reads_by_partition_only_if_the_stream_was_prepared_for_it(server: fn() -> NatsServer) {
    let prepared = ConsumerGroup::on(server(), 4, json!({})).await;
    let config = json!({ "subject_transform": prepared.stream_info().await["config"]["subject_transform"] });
    let transformed = ConsumerGroup::unprepared(server(), 4, config).await;

    for (group, consumers) in [(prepared, 4), (transformed, 1)] {
        let _ring = group.join("a").await;
        group.billing.publish("orders.k", "").await;

        let message = &group.handled(1).await[0];
        assert_eq!([&message.key, &message.subject], ["k", "orders.k"]);

        let name = group.consumers(consumers).await[0]["name"].to_string();
        assert_eq!(name.contains("-relay-"), consumers == 1, "{name}");
    }
}

#[tokio::test]
async fn a_start_time_skips_nothing_on_an_old_hub_behind_a_new_leaf() {
    let servers = HubAndLeaf::start(Some(old_server("2.11.11")), "");
    let nats = servers.through_leaf();

    let group = ConsumerGroup::unprepared(servers.hub, 1, json!({})).await;
    group.billing.publish_numbers(1, 0..20).await;
    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 11 })).await;

    let third = group.billing.api("STREAM.MSG.GET.ORDERS", json!({ "seq": 3 })).await;
    let position: StartPosition = third["message"]["time"].as_str().unwrap().parse().unwrap();
    let _ring = group.consumer().start_at(position).start(group.node("a", nats)).await.unwrap();

    assert_eq!(group.handled_sequences(17).await, Vec::from_iter((3..=10).chain(12..=20)));
}
