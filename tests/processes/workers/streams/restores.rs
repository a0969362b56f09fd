//! A stream that is restored from a backup raises an alert only if the ring may have missed messages.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, wait_for_missed};

async fn back_up(group: &ConsumerGroup) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let command = format!("backup stream ORDERS {}/backup --no-progress --no-consumers", folder.path().display());
    group.billing.nats(&command).await;

    folder
}

async fn restore(group: &ConsumerGroup, folder: &TempDir) {
    group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    group.billing.nats(&format!("backup restore stream {}/backup --no-progress", folder.path().display())).await;
}

#[tokio::test]
async fn a_work_queue_that_is_restored_whole_continues_without_an_alert() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "retention": "workqueue" })).await;
    group.handle_and_stop(3).await;
    group.publish_many("orders.k", "", 2).await;

    restore(&group, &back_up(&group).await).await;
    let _ring = group.join("a").await;

    group.assert_once_in_order(5).await;
    group.billing.wait_for_stream_status(json!({ "position": 6, "missed": [] })).await;
}

#[tokio::test]
async fn a_restore_is_reported_if_the_ring_has_read_a_recreated_stream_meanwhile() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    group.handle_and_stop(3).await;
    group.publish_many("orders.k", "", 3).await;
    let backup = back_up(&group).await;

    group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    group.billing.add_stream("ORDERS", json!({})).await;
    group.publish_many("orders.new", "", 5).await;

    let ring = group.join("a").await;
    group.handled(8).await;
    ring.shutdown().await.unwrap();

    restore(&group, &backup).await;
    wait_for_missed(&group.join("a").await, "was restored; its messages among the sequences 1 to 5").await;
}

#[tokio::test]
async fn the_backlog_of_an_interest_stream_that_is_restored_without_consumers_is_handled() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "retention": "interest" })).await;
    group.handle_and_stop(3).await;
    group.publish_many("orders.k", "", 3).await;

    restore(&group, &back_up(&group).await).await;
    let _ring = group.join("a").await;

    group.assert_once_in_order(6).await;
}

#[tokio::test]
async fn a_restored_work_queue_is_handled_although_the_ring_has_read_a_recreated_one_meanwhile() {
    let settings = json!({ "retention": "workqueue" });
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, settings.clone()).await;
    group.handle_and_stop(3).await;
    group.publish_many("orders.k", "", 3).await;
    let backup = back_up(&group).await;

    group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    group.billing.add_stream("ORDERS", settings).await;
    group.publish_many("orders.new", "", 5).await;

    let ring = group.join("a").await;
    group.handled(8).await;
    ring.shutdown().await.unwrap();

    restore(&group, &backup).await;
    let _ring = group.join("a").await;
    group.handled(11).await;
}

#[tokio::test]
async fn a_restore_that_undoes_a_rollback_is_reported() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    group.handle_and_stop(2).await;
    let early = back_up(&group).await;
    group.publish_many("orders.k", "", 4).await;
    let late = back_up(&group).await;

    let ring = group.join("a").await;
    group.handled(6).await;
    ring.shutdown().await.unwrap();

    restore(&group, &early).await;
    group.publish_many("orders.new", "", 1).await;

    let ring = group.join("a").await;
    group.handled(7).await;
    ring.shutdown().await.unwrap();

    restore(&group, &late).await;
    wait_for_missed(&group.join("a").await, "an earlier stream was restored").await;
}

/// An interest stream with three messages and no consumer.
async fn restored_backlog() -> ConsumerGroup {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "retention": "interest" })).await;
    group.add_other_consumer("orders.k").await;
    group.publish_many("orders.k", "", 3).await;

    restore(&group, &back_up(&group).await).await;
    group
}

#[tokio::test]
async fn a_restored_backlog_survives_a_failed_start() {
    let group = restored_backlog().await;
    group.billing.add_stream("BILLING", json!({})).await;
    group.start("a", group.consumer()).await.err().unwrap();

    group.billing.api("STREAM.DELETE.BILLING", Value::Null).await;
    let _ring = group.join("a").await;

    group.assert_once_in_order(3).await;
}

#[tokio::test]
async fn a_restored_backlog_survives_a_search_by_time_beside_another_consumer() {
    let group = restored_backlog().await;
    group.add_other_consumer("orders.other").await;

    let second = group.billing.api("STREAM.MSG.GET.ORDERS", json!({ "seq": 2 })).await;
    let position = second["message"]["time"].as_str().unwrap().parse().unwrap();
    let _ring = group.start("a", group.consumer().start_at(position)).await.unwrap();

    assert_eq!(group.handled_sequences(2).await, [2, 3]);
}

#[tokio::test]
async fn a_restore_over_the_stream_on_which_the_ring_began_is_reported_and_handled() {
    let settings = json!({ "retention": "workqueue" });
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, settings.clone()).await;
    group.publish_many("orders.old", "", 5).await;
    let backup = back_up(&group).await;

    group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    group.billing.add_stream("ORDERS", settings).await;
    group.handle_and_stop(3).await;

    restore(&group, &backup).await;
    let ring = group.join("a").await;

    wait_for_missed(&ring, "an earlier stream was restored").await;
    group.handled(8).await;
}
