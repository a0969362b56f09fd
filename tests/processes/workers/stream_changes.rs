//! No message is skipped silently, whatever happens to the stream. Also the commands of `nats-ring stream`.

use std::sync::atomic::Ordering::SeqCst;

use nats_ring::ConnectOptions;
use nats_ring::consumer::StartPosition;
use serde_json::{Value, json};

use super::consumer_group::{ConsumerGroup, on_each_server, wait_for_missed, wait_for_stall};
use super::fixture::until;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::ports::free_ports;
use crate::common::proxy::{Link, MBIT, Proxy};

on_each_server!(
    messages_that_a_limit_removes_unread_are_reported,
    a_limit_is_also_reported_where_the_server_filters,
    a_purge_while_the_ring_is_stopped_is_reported_where_the_server_filters,
    unselected_messages_raise_no_alert_after_a_restart,
    a_prepared_stream_that_is_recreated_while_the_ring_is_stopped_is_reported,
    a_start_time_skips_nothing_before_a_deleted_message,
    deleted_and_purged_messages_are_reported_by_sequence,
    a_recreated_stream_is_reported_and_read_from_its_start,
    a_mirror_whose_origin_is_recreated_is_reported,
    deleting_the_consumer_of_an_interest_stream_is_reported,
    a_pause_survives_a_restart_and_a_replay_repeats_from_its_position,
    a_redrive_moves_only_this_rings_dead_letters_back,
);

async fn messages_that_a_limit_removes_unread_are_reported(server: fn() -> NatsServer) {
    for group in ConsumerGroup::both_ways(server, json!({ "max_msgs": 5 })).await {
        group.handle_and_stop(3).await;
        group.billing.publish_numbers(1, 3..12).await;

        let ring = group.join("a").await;
        assert_eq!(group.handled_sequences(8).await, [1, 2, 3, 8, 9, 10, 11, 12]);
        assert!(wait_for_missed(&ring, "sequences 4 to 7").await.contains("max_msgs"));
    }
}

async fn a_limit_is_also_reported_where_the_server_filters(server: fn() -> NatsServer) {
    let [unprepared, prepared] =
        ConsumerGroup::both_ways(server, json!({ "retention": "interest", "max_msgs": 5 })).await;

    for (group, filter) in [(unprepared, Some("orders.k0")), (prepared, None)] {
        let consumer = || filter.into_iter().fold(group.consumer(), |consumer, filter| consumer.filter(filter));
        let ring = group.start("a", consumer()).await.unwrap();
        group.consumers(1).await;
        group.billing.publish("orders.k0", "").await;
        group.handled(1).await;
        ring.shutdown().await.unwrap();

        group.billing.publish_numbers(1, 1..12).await;
        wait_for_missed(&group.start("a", consumer()).await.unwrap(), "sequences 2 to 7").await;
    }
}

async fn a_purge_while_the_ring_is_stopped_is_reported_where_the_server_filters(server: fn() -> NatsServer) {
    let [unprepared, prepared] = ConsumerGroup::both_ways(server, json!({ "retention": "interest" })).await;
    let queue = ConsumerGroup::unprepared(server(), 1, json!({ "retention": "workqueue" })).await;

    for (group, filter) in [(unprepared, Some("orders.k0")), (queue, Some("orders.k0")), (prepared, None)] {
        let consumer = || filter.into_iter().fold(group.consumer(), |consumer, filter| consumer.filter(filter));
        let ring = group.start("a", consumer()).await.unwrap();
        group.consumers(1).await;
        group.billing.publish("orders.k0", "").await;
        group.handled(1).await;
        ring.shutdown().await.unwrap();

        group.billing.publish_numbers(1, 1..4).await;
        group.billing.api("STREAM.PURGE.ORDERS", Value::Null).await;
        wait_for_missed(&group.start("a", consumer()).await.unwrap(), "sequences 2 to 4").await;
    }
}

async fn unselected_messages_raise_no_alert_after_a_restart(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({ "retention": "interest" })).await;

    for count in 1..=3 {
        let ring = group.start("a", group.consumer().filter("orders.k0")).await.unwrap();
        group.billing.publish("orders.k0", "").await;
        group.publish_many("orders.other", "", 100).await;
        group.handled(count).await;

        assert_eq!(ring.consumer_report().unwrap().recently_missed, None);
        ring.shutdown().await.unwrap();
        group.publish_many("orders.other", "", 100).await;
    }
}

async fn a_prepared_stream_that_is_recreated_while_the_ring_is_stopped_is_reported(server: fn() -> NatsServer) {
    let group = ConsumerGroup::on(server(), 4, json!({})).await;
    let ring = group.join("a").await;
    group.consumers(4).await;
    group.billing.publish_numbers(1, 0..3).await;
    group.handled(3).await;
    ring.shutdown().await.unwrap();

    group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    group.billing.add_orders(4, json!({})).await;
    group.billing.publish_numbers(1, 0..2).await;

    let ring = group.join("a").await;
    wait_for_missed(&ring, "the stream was recreated").await;
    assert_eq!(group.handled_sequences(5).await, [1, 2, 3, 1, 2]);
}

async fn a_start_time_skips_nothing_before_a_deleted_message(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    group.billing.publish_numbers(1, 0..20).await;
    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 11 })).await;

    let third = group.billing.api("STREAM.MSG.GET.ORDERS", json!({ "seq": 3 })).await;
    let start: StartPosition = third["message"]["time"].as_str().unwrap().parse().unwrap();
    let _ring = group.start("a", group.consumer().start_at(start)).await.unwrap();

    assert_eq!(group.handled_sequences(17).await, Vec::from_iter((3..=10).chain(12..=20)));
}

async fn deleted_and_purged_messages_are_reported_by_sequence(server: fn() -> NatsServer) {
    for retention in ["limits", "interest", "workqueue"] {
        let group = ConsumerGroup::unprepared(server(), 4, json!({ "retention": retention })).await;
        group.handle_and_stop(3).await;
        group.billing.publish_numbers(1, 3..6).await;
        group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 5 })).await;

        let ring = group.join("a").await;
        assert_eq!(group.handled_sequences(5).await, [1, 2, 3, 4, 6]);
        wait_for_missed(&ring, "sequences 5").await;
        ring.shutdown().await.unwrap();

        // No later message reveals this gap.
        group.billing.publish_numbers(1, 6..9).await;
        group.billing.api("STREAM.PURGE.ORDERS", Value::Null).await;

        let ring = group.join("a").await;
        wait_for_missed(&ring, "sequences 7 to 9").await;
        assert_eq!(ring.consumer_report().unwrap().missed, 3);
    }
}

async fn a_recreated_stream_is_reported_and_read_from_its_start(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 4, json!({})).await;
    let recreate = async |messages| {
        group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
        group.billing.add_stream("ORDERS", json!({})).await;
        group.billing.publish_numbers(1, 0..messages).await;
    };

    group.handle_and_stop(3).await;
    recreate(5).await;
    let ring = group.join("a").await;
    wait_for_missed(&ring, "any old messages from sequence 4 on are gone").await;
    group.handled(8).await;

    recreate(2).await;
    assert_eq!(group.handled_sequences(10).await, [1, 2, 3, 1, 2, 3, 4, 5, 1, 2]);
    ring.shutdown().await.unwrap();

    // No sequence that the ring knows is used again.
    recreate(6).await;
    group.billing.api("STREAM.PURGE.ORDERS", json!({ "seq": 6 })).await;
    wait_for_missed(&group.join("a").await, "sequences 1 to 5").await;
}

async fn a_mirror_whose_origin_is_recreated_is_reported(server: fn() -> NatsServer) {
    let group = ConsumerGroup::without_stream(server(), 4).await;
    group.billing.add_stream("ORIGIN", json!({ "subjects": ["orders.*"] })).await;
    group.billing.run("prepare-stream ORIGIN --into ORDERS --partitions 4", 0).await;

    let ring = group.join("a").await;
    group.billing.publish_numbers(10, 0..1).await;
    group.handled(10).await;

    group.billing.api("STREAM.DELETE.ORIGIN", Value::Null).await;
    group.billing.add_stream("ORIGIN", json!({ "subjects": ["orders.*"] })).await;
    group.billing.publish_numbers(13, 0..1).await;
    wait_for_stall(&ring, "ORIGIN was recreated").await;
}

async fn deleting_the_consumer_of_an_interest_stream_is_reported(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 4, json!({ "retention": "interest" })).await;
    group.handle_and_stop(3).await;
    group.billing.publish_numbers(1, 3..5).await;
    group.delete_consumer().await;
    group.wait_for_stored(0).await;

    let ring = group.join("a").await;
    assert!(wait_for_missed(&ring, "sequences 4 to 5").await.contains("the loss of the ring's consumer"));
}

async fn a_pause_survives_a_restart_and_a_replay_repeats_from_its_position(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 4, json!({})).await;
    let ring = group.join("a").await;
    group.billing.publish_numbers(1, 0..3).await;
    group.handled(3).await;

    group.billing.run("stream pause", 0).await;
    group.billing.publish("orders.k0", "").await;
    ring.shutdown().await.unwrap();

    let ring = group.join("b").await;
    until("it is paused", || ring.consumer_report().is_some_and(|report| report.paused && report.lag == 1)).await;
    assert!(group.billing.run("stream replay --from 9", 2).await.contains("has no sequence 9"));

    group.billing.run("stream replay --from 2", 0).await;
    group.billing.run("stream resume", 0).await;
    assert_eq!(group.handled_sequences(6).await, [1, 2, 3, 2, 3, 4]);
}

async fn a_redrive_moves_only_this_rings_dead_letters_back(server: fn() -> NatsServer) {
    for retention in ["limits", "workqueue"] {
        let group = ConsumerGroup::unprepared(server(), 4, json!({})).await;
        group.billing.add_stream("DEAD", json!({ "retention": retention })).await;
        group.billing.publish("dead.x", "of another ring").await;
        group.add_other_consumer("orders.*").await;

        let ring = group.start("a", group.consumer().dead_letter("dead.x")).await.unwrap();
        group.publish_many("orders.k", "fail", 2).await;
        until("both are dead", || ring.consumer_report().unwrap().dead_lettered == 2 && !ring.health().load.is_empty())
            .await;
        group.recording.is_repaired.store(true, SeqCst);

        assert!(group.billing.run("stream redrive", 2).await.contains("its consumer other a second time"));
        assert!(group.billing.run("stream redrive --force", 0).await.contains("back to ORDERS: 2"));

        assert_eq!(group.handled_sequences(2).await, [3, 4]);
        assert!(group.handled(2).await.iter().all(|message| message.payload == "fail" && message.headers.len() == 1));
        assert_eq!(group.billing.api("STREAM.INFO.DEAD", Value::Null).await["state"]["messages"], 1);
    }
}

#[tokio::test]
async fn a_slow_link_a_cut_a_server_restart_and_a_deleted_consumer_repeat_nothing() {
    for (retention, remaining) in [("limits", 1100), ("workqueue", 0)] {
        let mut group = ConsumerGroup::unprepared(NatsServer::start(), 4, json!({ "retention": retention })).await;
        let proxy = Proxy::to(group.cluster.server.port()).await;
        let mut rings = Vec::new();

        for name in ["a", "b"] {
            rings.push(group.consumer().start(group.node(name, ConnectOptions::new([proxy.url()]))).await.unwrap());
        }

        proxy.set_bandwidth(Some(2 * MBIT));
        group.billing.publish_numbers(10, 0..50).await;
        group.handled(10).await;
        proxy.set(Link::Cut);
        group.billing.publish_numbers(10, 50..100).await;
        proxy.set(Link::Open);
        group.handled(600).await;
        group.cluster.server.restart();
        group.assert_once_in_order(1000).await;

        group.delete_consumer().await;
        group.billing.publish_numbers(10, 100..110).await;
        group.assert_once_in_order(1100).await;
        group.wait_for_stored(remaining).await;
    }
}

#[tokio::test]
async fn a_ring_whose_bucket_is_lost_continues_from_its_consumer() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    group.handle_and_stop(3).await;
    group.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;
    group.billing.publish("orders.k0", "").await;

    let _ring = group.join("a").await;
    assert_eq!(group.handled_sequences(4).await, [1, 2, 3, 4]);
}

#[tokio::test]
async fn a_new_relay_skips_the_finished_messages_behind_an_old_blocked_one() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let consumer = || group.consumer().filter("orders.blocked").filter("orders.k");
    group.billing.publish("orders.blocked", "fail").await;
    group.publish_many("orders.unselected", "", 25_000).await;

    for count in 1..=2 {
        let ring = group.start("a", consumer()).await.unwrap();
        group.billing.publish("orders.k", "").await;
        group.assert_once_in_order(count).await;
        wait_for_stall(&ring, "message 1 of key").await;
        ring.shutdown().await.unwrap();
    }

    // The relay reads its last message again, to notice a rollback.
    assert_eq!(group.consumers(1).await[0]["config"]["opt_start_seq"], 25_002);
}

/// Its body in Base64 would exceed `max_payload`, at which the server closes a leaf connection.
#[tokio::test]
async fn a_large_failing_message_does_not_cut_a_leaf_connection() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("leaf.log");
    let port = free_ports(1)[0];
    let start = |extra, log| NatsServer::start_with(ServerOptions { jetstream: false, extra, log, program: None });

    let jetstream = format!("jetstream {{ store_dir: {:?}, domain: hub }}", folder.path());
    let hub = start(format!("{jetstream}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}"), None);
    let remote = format!("server_name: leaf\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}] }}");
    let leaf = start(remote, Some(log.clone()));

    let group = ConsumerGroup::on(hub, 1, json!({})).await;
    group.billing.publish("orders.first", &"x".repeat(850_000)).await;
    group.billing.publish("orders.k", &format!("fail{}", " ".repeat(850_000))).await;
    group.publish_many("orders.k", "", 2).await;
    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 3 })).await;

    let nats = ConnectOptions::new([format!("{}?domain=hub", leaf.url())]);
    let ring = group.consumer().start(group.node("a", nats)).await.unwrap();
    wait_for_stall(&ring, "message 2 of key").await;

    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 2 })).await;
    wait_for_missed(&ring, "sequence 2 was removed").await;
    assert_eq!(group.handled_sequences(2).await, [1, 4]);
    assert!(!std::fs::read_to_string(log).unwrap().contains("connection closed"));
}
