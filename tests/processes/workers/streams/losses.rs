//! Purges and expiring consumers cost no message silently, and no purged message runs.

use serde_json::{Value, json};

use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, oldest_server, on_each_server, server_of};
use crate::workers::consumer_group::{wait_for_missed, wait_for_no_faults, wait_for_stall, wait_for_warning};
use crate::workers::fixture::until;

on_each_server!(
    purging_one_filter_of_an_interest_stream_spares_the_other,
    a_backlog_that_expires_with_its_consumer_is_warned_of_and_reported,
    the_advised_command_keeps_the_consumers_of_a_prepared_stream,
    no_message_that_is_purged_during_a_pause_runs,
);

/// The last version on which a purge of one filter's subjects moves a consumer past the messages of its other filters.
fn server_2_14() -> NatsServer {
    server_of("2.14.6")
}

fn expiring_after(seconds: u64) -> Value {
    json!({ "retention": "interest", "consumer_limits": { "inactive_threshold": seconds * 1_000_000_000 } })
}

async fn purge_one_filter_while_stopped(server: NatsServer, retention: &str) {
    let group = ConsumerGroup::unprepared(server, 4, json!({ "retention": retention })).await;
    let consumer = || group.consumer().filter("orders.kept").filter("orders.purged");

    let ring = group.start("a", consumer()).await.unwrap();
    group.billing.publish("orders.kept", "").await;
    group.handled(1).await;

    if retention == "workqueue" {
        wait_for_warning(&ring, "stop the ring and delete its consumer before such a purge").await;
        ring.shutdown().await.unwrap();
        group.delete_consumer().await;
    } else {
        ring.shutdown().await.unwrap();
    }

    group.publish_many("orders.kept", "", 100).await;
    group.publish_many("orders.purged", "", 100).await;
    group.billing.nats("stream purge ORDERS --subject orders.purged --force").await;

    let _ring = group.start("a", consumer()).await.unwrap();
    assert_eq!(group.handled_sequences(101).await, Vec::from_iter(1..=101));
    group.wait_for_stored(0).await;
}

async fn purging_one_filter_of_an_interest_stream_spares_the_other(server: fn() -> NatsServer) {
    purge_one_filter_while_stopped(server(), "interest").await;
}

#[tokio::test]
async fn purging_one_filter_of_an_interest_stream_spares_the_other_on_2_14() {
    purging_one_filter_of_an_interest_stream_spares_the_other(server_2_14).await;
}

#[tokio::test]
async fn an_old_work_queue_causes_a_warning_and_loses_nothing_to_a_purge_that_follows_the_advice() {
    for server in [oldest_server, server_2_14] {
        purge_one_filter_while_stopped(server(), "workqueue").await;
    }
}

#[tokio::test]
async fn a_new_work_queue_loses_nothing_to_a_purge_of_one_filter_while_the_ring_runs() {
    let config = json!({ "retention": "workqueue", "consumer_limits": { "max_ack_pending": 10 } });
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, config).await;
    let ring = group.start("a", group.consumer().filter("orders.kept").filter("orders.purged")).await.unwrap();

    group.billing.run("stream pause", 0).await;
    group.publish_many("orders.kept", "", 25).await;
    group.publish_many("orders.purged", "", 25).await;
    group.billing.nats("stream purge ORDERS --subject orders.purged --force").await;
    group.billing.run("stream resume", 0).await;

    assert_eq!(group.handled_sequences(25).await, Vec::from_iter(1..=25));
    wait_for_no_faults(&ring).await;
}

async fn a_backlog_that_expires_with_its_consumer_is_warned_of_and_reported(server: fn() -> NatsServer) {
    let lose_backlog = async |filter| {
        let group = ConsumerGroup::unprepared(server(), 1, expiring_after(5)).await;
        let ring = group.start("a", group.consumer().filter(filter)).await.unwrap();
        group.billing.publish("orders.k", "").await;
        group.handled(1).await;

        wait_for_warning(&ring, "deletes an inactive consumer").await;
        ring.shutdown().await.unwrap();

        group.publish_many("orders.k", "", 50).await;
        group.consumers(0).await;
        group.wait_for_stored(0).await;

        let ring = group.start("a", group.consumer().filter(filter)).await.unwrap();
        assert!(wait_for_missed(&ring, "sequences 2 to 51").await.contains("the loss of the ring's consumer"));
    };

    tokio::join!(lose_backlog("orders.k"), lose_backlog("orders.*"));
}

/// `threshold_nanos` is that of the ring's consumer afterwards.
async fn follow_advice_on_expiry(server: NatsServer, settings: &[(&str, &str)], threshold_nanos: Value) {
    let group = ConsumerGroup::unprepared(server, 1, expiring_after(600)).await;
    let ring = group.join("a").await;
    group.billing.publish("orders.k", "fail").await;

    let warning = wait_for_warning(&ring, "deletes an inactive consumer").await;
    group.billing.follow_in_editor(&warning, settings).await;

    group.wait_for_consumer("it is replaced", |info| info["config"]["inactive_threshold"] == threshold_nanos).await;
    assert_eq!(group.billing.stored_count("ORDERS").await, 1);

    assert!(settings.iter().all(|(name, value)| warning.contains(name) && warning.contains(value)), "{warning}");
    until("the warning ends", || ring.consumer_report().unwrap().warnings.is_empty()).await;
}

#[tokio::test]
async fn the_advised_edit_keeps_the_consumer_from_expiring() {
    follow_advice_on_expiry(NatsServer::start(), &[("inactive_threshold", "0s")], Value::Null).await;
}

/// That server cannot remove the limit while the stream has a consumer.
#[tokio::test]
async fn the_advised_edit_for_an_old_server_keeps_the_consumer_for_years() {
    let settings = [("inactive_threshold", "87600h"), ("max_ack_pending", "65536")];
    follow_advice_on_expiry(oldest_server(), &settings, json!(87_600 * 3600 * 1_000_000_000_u64)).await;
}

async fn the_advised_command_keeps_the_consumers_of_a_prepared_stream(server: fn() -> NatsServer) {
    let group = ConsumerGroup::on(server(), 1, json!({})).await;
    group.handle_and_stop(3).await;

    let mut config = group.stream_info().await["config"].clone();
    config["consumer_limits"] = json!({ "inactive_threshold": 600_000_000_000_u64, "max_ack_pending": 65_536 });
    group.billing.api("STREAM.UPDATE.ORDERS", config).await;

    let error = group.assert_rejected(group.consumer(), "deletes inactive consumers").await;
    group.billing.follow(&error).await;

    let _ring = group.join("a").await;
    group.billing.publish("orders.k0", "").await;
    assert_eq!(group.handled_sequences(4).await, [1, 2, 3, 4]);
    assert!(group.consumers(1).await[0]["config"]["inactive_threshold"].is_null());
}

async fn no_message_that_is_purged_during_a_pause_runs(server: fn() -> NatsServer) {
    for retention in ["limits", "interest", "workqueue"] {
        let group = ConsumerGroup::unprepared(server(), 4, json!({ "retention": retention })).await;
        let ring = group.join("a").await;

        // The key's owner has these messages, and only the relay has those that arrive during the pause.
        group.billing.publish("orders.k", "unavailable").await;
        group.billing.publish_burst("orders.k", "", 99).await;
        wait_for_stall(&ring, "message 1 of key").await;

        group.billing.run("stream pause", 0).await;
        group.billing.publish_burst("orders.other", "", 2900).await;
        group.billing.wait_for_line("stream status", "read through 3000").await;

        group.billing.api("STREAM.PURGE.ORDERS", Value::Null).await;
        group.billing.run("stream resume", 0).await;

        group.billing.publish("orders.k", "").await;
        assert_eq!(group.handled_sequences(1).await, [3001], "{retention}");

        group.billing.publish("orders.other", "").await;
        assert_eq!(group.handled_sequences(2).await, [3001, 3002], "{retention}");
    }
}

#[tokio::test]
async fn the_alert_for_missed_messages_outlasts_its_node() {
    for group in ConsumerGroup::both_ways(NatsServer::start, json!({ "max_msgs": 5 })).await {
        group.handle_and_stop(3).await;
        group.billing.publish_numbers(1, 3..12).await;

        let ring = group.join("a").await;
        group.handled(8).await;
        wait_for_missed(&ring, "sequences 4 to 7").await;

        ring.shutdown().await.unwrap();
        assert!(group.billing.run("stream status", 0).await.contains("sequences 4 to 7"));

        let ring = group.join("b").await;
        wait_for_missed(&ring, "sequences 4 to 7").await;
        group.billing.wait_for_line("status", "billing: degraded").await;
    }
}

#[tokio::test]
async fn unselected_messages_do_not_push_the_backlog_out_of_an_interest_stream_on_2_14() {
    let group = ConsumerGroup::unprepared(server_2_14(), 1, json!({ "retention": "interest", "max_msgs": 50 })).await;
    let consumer = || group.consumer().filter("orders.a").filter("orders.b");

    let ring = group.start("a", consumer()).await.unwrap();
    let warning = wait_for_warning(&ring, "before 2.15").await;
    assert!(!warning.contains("stop the ring"), "that protects only a work queue: {warning}");
    ring.shutdown().await.unwrap();

    group.publish_many("orders.a", "", 20).await;
    group.publish_many("orders.unselected", "", 60).await;

    let _ring = group.start("a", consumer()).await.unwrap();
    group.assert_once_in_order(20).await;
}

#[tokio::test]
async fn the_last_message_is_reported_if_it_is_deleted_during_a_pause() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let ring = group.join("a").await;

    group.billing.run("stream pause", 0).await;
    group.billing.publish_numbers(1, 0..3).await;
    group.billing.wait_for_stream_status(json!({ "read_through": 3 })).await;

    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 3 })).await;
    group.billing.run("stream resume", 0).await;

    wait_for_missed(&ring, "sequences 3").await;
    assert_eq!(group.handled_sequences(2).await, [1, 2]);
}
