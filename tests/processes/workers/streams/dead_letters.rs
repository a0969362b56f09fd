//! A failed message is finished only once a stream holds its letter. Until then, an alert gives advice that works.

use nats_ring::Ring;
use serde_json::{Value, json};

use crate::common::nats_server::{NatsCluster, NatsServer, old_server};
use crate::workers::consumer_group::{ConsumerGroup, on_each_server};
use crate::workers::consumer_group::{wait_for_dead_letters, wait_for_no_faults, wait_for_stall, wait_for_warning};
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::{LIMIT, WorkerRing, shows, until};

on_each_server!(
    keys_wait_while_an_interest_stream_has_no_consumer,
    a_key_waits_while_no_consumer_wants_its_letter,
    an_interest_stream_takes_letters_only_while_it_has_a_consumer,
    a_key_waits_while_the_stream_does_not_acknowledge,
    no_letter_pushes_out_another,
    a_deleted_letter_is_stored_again_within_the_duplicate_window,
);

/// `ORDERS` is a work queue, so that a message whose letter is lost would be in neither stream.
async fn group_with_letters(server: NatsServer, letters: Value) -> ConsumerGroup {
    let group = ConsumerGroup::unprepared(server, 4, json!({ "retention": "workqueue" })).await;
    group.billing.add_stream("DEAD", letters).await;

    group
}

async fn publish_failing_keys(group: &ConsumerGroup, count: u64) {
    for key in 0..count {
        group.billing.publish(&format!("orders.k{key}"), "fail").await;
    }
}

async fn add_reader(group: &ConsumerGroup, filter: &str) {
    let config = json!({ "durable_name": "reader", "ack_policy": "explicit", "filter_subject": filter });
    group.billing.api("CONSUMER.CREATE.DEAD.reader", json!({ "stream_name": "DEAD", "config": config })).await;
}

async fn assert_all_are_letters(group: &ConsumerGroup, ring: &Ring, count: u64) {
    wait_for_dead_letters(ring, count).await;
    group.wait_for_stored(0).await;

    assert_eq!(group.billing.stored_count("DEAD").await, count);
}

async fn keys_wait_while_an_interest_stream_has_no_consumer(server: fn() -> NatsServer) {
    let group = group_with_letters(server(), json!({ "retention": "interest" })).await;
    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 20).await;

    until("all keys wait", || ring.consumer_report().unwrap().blocked_keys == 20).await;
    assert_eq!(group.billing.stored_count("ORDERS").await, 20);

    let alert = group.billing.wait_for_line("alerts", "DEAD has interest retention and no consumer").await;
    group.billing.follow(&alert).await;

    assert_all_are_letters(&group, &ring, 20).await;
    wait_for_no_faults(&ring).await;
}

async fn a_key_waits_while_no_consumer_wants_its_letter(server: fn() -> NatsServer) {
    let group = group_with_letters(server(), json!({ "retention": "interest" })).await;
    add_reader(&group, "dead.other").await;

    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 1).await;

    let alert = wait_for_stall(&ring, "none of its consumers wants dead.x").await;
    group.billing.follow(&alert).await;

    assert_all_are_letters(&group, &ring, 1).await;
}

async fn an_interest_stream_takes_letters_only_while_it_has_a_consumer(server: fn() -> NatsServer) {
    let group = group_with_letters(server(), json!({ "retention": "interest" })).await;
    add_reader(&group, "dead.*").await;

    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 3).await;
    assert_all_are_letters(&group, &ring, 3).await;

    group.billing.api("CONSUMER.DELETE.DEAD.reader", Value::Null).await;
    publish_failing_keys(&group, 1).await;

    wait_for_stall(&ring, "no consumer").await;
    assert_eq!(group.billing.stored_count("ORDERS").await, 1);
}

async fn a_key_waits_while_the_stream_does_not_acknowledge(server: fn() -> NatsServer) {
    let group = group_with_letters(server(), json!({ "no_ack": true })).await;
    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 1).await;

    let alert = wait_for_stall(&ring, "DEAD does not acknowledge messages").await;
    assert_eq!(group.billing.stored_count("DEAD").await, 0);

    group.billing.follow(&alert).await;
    assert_all_are_letters(&group, &ring, 1).await;
}

async fn no_letter_pushes_out_another(server: fn() -> NatsServer) {
    for (config, cause, flag) in [
        (json!({ "max_msgs_per_subject": 1 }), "at its max_msgs_per_subject", "--max-msgs-per-subject 10"),
        (json!({ "max_msgs": 3 }), "at its max_msgs", "--max-msgs 10"),
        (json!({ "max_bytes": 1000 }), "at its max_bytes", "--max-bytes 10000"),
        (json!({ "max_msgs": 3, "discard": "new" }), "maximum messages exceeded", "--max-msgs 10"),
    ] {
        let group = group_with_letters(server(), config).await;
        publish_failing_keys(&group, 10).await;

        let ring = group.join_with_dead_letters("a").await;
        wait_for_stall(&ring, cause).await;

        group.billing.nats(&format!("stream edit DEAD {flag} --force")).await;
        assert_all_are_letters(&group, &ring, 10).await;
    }
}

async fn a_deleted_letter_is_stored_again_within_the_duplicate_window(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    group.billing.add_stream("DEAD", json!({})).await;
    group.publish_many("orders.k", "fail", 3).await;

    let ring = group.join_with_dead_letters("a").await;
    wait_for_dead_letters(&ring, 3).await;

    group.billing.api("STREAM.MSG.DELETE.DEAD", json!({ "seq": 2 })).await;

    for count in [6, 9] {
        group.billing.run("stream replay --from oldest", 0).await;
        wait_for_dead_letters(&ring, count).await;
    }

    let letters = group.billing.jetstream.get_stream("DEAD").await.unwrap();
    let repeated = letters.get_raw_message(4).await.unwrap();
    assert_eq!(repeated.headers.get("Ring-Sequence").unwrap().as_str(), "2");
    assert_eq!(group.billing.stored_count("DEAD").await, 3);
}

#[tokio::test]
async fn removing_or_redriving_letters_makes_room_for_the_next() {
    let group = group_with_letters(NatsServer::start(), json!({ "max_msgs": 1 })).await;
    group.publish_many("orders.k", "fail", 3).await;

    let ring = group.join_with_dead_letters("a").await;
    wait_for_stall(&ring, "redrive or remove some letters").await;

    group.billing.nats("stream rmm DEAD 1 --force").await;
    wait_for_dead_letters(&ring, 2).await;

    group.billing.wait_for_stream_status(json!({ "running": true })).await;
    group.billing.run("stream redrive", 0).await;
    wait_for_dead_letters(&ring, 3).await;
}

#[tokio::test]
async fn the_advised_command_creates_a_missing_stream_at_startup_and_later() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "retention": "workqueue" })).await;
    group.assert_rejected(group.consumer().dead_letter("orders.dead"), "use a subject of another stream").await;

    let error = group.assert_rejected(group.consumer().dead_letter("dead.x"), "no stream stores").await;
    group.billing.follow(&error).await;
    let ring = group.join_with_dead_letters("a").await;

    group.billing.api("STREAM.DELETE.DEAD", Value::Null).await;
    publish_failing_keys(&group, 1).await;

    let alert = wait_for_stall(&ring, "no stream stores").await;
    group.billing.follow(&alert).await;
    assert_all_are_letters(&group, &ring, 1).await;
}

#[tokio::test]
async fn a_key_waits_once_the_consumed_stream_would_store_its_letter() {
    let group = group_with_letters(NatsServer::start(), json!({})).await;
    let ring = group.join_with_dead_letters("a").await;

    group.billing.api("STREAM.DELETE.DEAD", Value::Null).await;
    group.billing.nats("stream edit ORDERS --subjects orders.*,dead.* --force").await;
    publish_failing_keys(&group, 1).await;

    wait_for_stall(&ring, "which this ring consumes").await;
    assert_eq!(group.stream_info().await["state"]["last_seq"], 1);
}

#[tokio::test]
async fn letters_that_expire_cause_a_warning_until_the_advice_is_followed() {
    let group = group_with_letters(NatsServer::start(), json!({ "max_age": 3_600_000_000_000_u64 })).await;
    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 1).await;
    wait_for_dead_letters(&ring, 1).await;

    let warning = group.billing.wait_for_line("status", "deletes dead letters at its max_age").await;
    group.billing.follow(&warning).await;

    wait_for_no_faults(&ring).await;
    assert_all_are_letters(&group, &ring, 1).await;
}

#[tokio::test]
async fn letters_in_memory_cause_an_alert_and_those_in_files_survive_a_server_restart() {
    let mut group = group_with_letters(NatsServer::start(), json!({ "storage": "memory" })).await;
    let ring = group.join_with_dead_letters("a").await;
    group.billing.wait_for_line("alerts", "stream DEAD can lose messages when its servers stop").await;
    ring.shutdown().await.unwrap();

    group.billing.nats("stream add KEPT --subjects kept.x --storage file --defaults").await;
    let ring = group.start("a", group.consumer().dead_letter("kept.x")).await.unwrap();
    publish_failing_keys(&group, 1).await;
    wait_for_dead_letters(&ring, 1).await;
    wait_for_no_faults(&ring).await;

    group.cluster.server.restart();
    assert_eq!(group.billing.stored_count("KEPT").await, 1);
}

#[tokio::test]
async fn a_key_waits_while_only_a_consumer_that_expires_wants_its_letter() {
    let config = json!({ "retention": "interest", "consumer_limits": { "inactive_threshold": 600_000_000_000_u64 } });
    let group = group_with_letters(NatsServer::start(), config).await;
    add_reader(&group, "dead.x").await;

    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 1).await;

    let alert = wait_for_stall(&ring, "cannot store the dead letter").await;
    group.billing.follow(&alert).await;
    wait_for_dead_letters(&ring, 1).await;

    group.billing.api("CONSUMER.DELETE.DEAD.reader", Value::Null).await;
    assert_all_are_letters(&group, &ring, 1).await;
}

#[tokio::test]
async fn a_consumer_of_the_transformed_subject_keeps_a_letter() {
    let transform = json!({ "src": "dead.*", "dest": "d.{{wildcard(1)}}" });
    let config = json!({ "retention": "interest", "subject_transform": transform });
    let group = group_with_letters(NatsServer::start(), config).await;
    add_reader(&group, "d.x").await;

    let ring = group.join_with_dead_letters("a").await;
    publish_failing_keys(&group, 1).await;

    assert_all_are_letters(&group, &ring, 1).await;
}

#[tokio::test]
async fn no_half_of_a_large_letter_is_stored_without_room_for_the_other() {
    let group = group_with_letters(NatsServer::start(), json!({ "max_msgs": 1, "max_msg_size": 10_000 })).await;
    group.billing.publish("orders.k", &format!("fail{}", " ".repeat(10_000))).await;

    let ring = group.join_with_dead_letters("a").await;
    wait_for_stall(&ring, "max_msgs").await;
    assert_eq!(group.billing.stored_count("DEAD").await, 0);

    group.billing.nats("stream edit DEAD --max-msgs 2 --force").await;
    wait_for_dead_letters(&ring, 1).await;
    assert_eq!(group.billing.stored_count("DEAD").await, 2);
}

#[tokio::test]
async fn a_stream_that_republishes_letters_to_the_ring_causes_a_warning() {
    let config = json!({ "republish": { "src": "dead.*", "dest": "orders.{{wildcard(1)}}" } });
    let group = group_with_letters(NatsServer::start(), config).await;

    let ring = group.join_with_dead_letters("a").await;
    wait_for_warning(&ring, "republishes dead letters").await;
}

/// Such a stream records the ID of a message that it rejects.
#[tokio::test]
async fn a_replicated_stream_of_the_oldest_server_takes_a_rejected_letter_once_it_has_room() {
    let cluster = NatsCluster::start_program(&old_server("2.11.11"), "");
    cluster.connect().await;

    let billing = WorkerRing::new(cluster.url()).await;
    billing.add_stream("ORDERS", json!({})).await;
    billing.add_stream("DEAD", json!({ "num_replicas": 3, "max_msgs": 1, "discard": "new" })).await;
    billing.publish("dead.other", "").await;
    billing.publish("orders.k", "fail").await;

    let worker = FakeWorker::rejecting("fail").await;
    let flags = "--consume ORDERS --partitions 1 --lease 30s --dead-letter dead.x --max-attempts 1";
    let node = billing.sidecar("w1", &worker.url, flags);
    node.wait_log("maximum messages exceeded", LIMIT).await;

    billing.nats("stream edit DEAD --max-msgs 10 --force").await;
    shows(&node, "/metrics", "consumer_dead_letters_total 1").await;
    assert_eq!(billing.stored_count("DEAD").await, 2);
}
