//! `stream redrive` returns the selected letters whole and to their own keys, or keeps them.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures::StreamExt;
use nats_ring::Ring;
use serde_json::{Value, json};

use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server, server_with, wait_for_dead_letters};
use crate::workers::fixture::{LIMIT, until};

on_each_server!(
    a_letter_returns_to_its_own_key_through_a_subject_transform,
    a_letter_is_kept_if_no_subject_leads_to_its_key,
    a_message_of_nearly_the_largest_size_is_dead_lettered_and_returns_whole,
    letters_are_selected_by_subject_and_by_sequence,
);

/// Runs a node until `count` messages are dead letters, and then repairs its handler.
async fn fail_and_repair(group: &ConsumerGroup, count: u64) -> Ring {
    group.billing.add_stream("DEAD", json!({})).await;
    let ring = group.join_with_dead_letters("a").await;

    wait_for_dead_letters(&ring, count).await;
    until("the node has reported", || !ring.health().load.is_empty()).await;
    group.recording.is_repaired.store(true, SeqCst);

    ring
}

fn mapping(source: &str, destination: &str) -> Value {
    json!({ "name": "ORDERS", "subjects": ["orders.>"], "subject_transform": { "src": source, "dest": destination } })
}

async fn a_letter_returns_to_its_own_key_through_a_subject_transform(server: fn() -> NatsServer) {
    let swap = mapping("orders.*.*", "orders.{{wildcard(2)}}.{{wildcard(1)}}");

    for (group, subject, key) in [
        (ConsumerGroup::unprepared(server(), 1, mapping("orders.>", "orders.eu.>")).await, "orders.k", "orders.eu.k"),
        (ConsumerGroup::unprepared(server(), 1, swap).await, "orders.a.b", "orders.b.a"),
        (ConsumerGroup::on(server(), 2, json!({})).await, "orders.k", "k"),
    ] {
        group.billing.publish(subject, "fail").await;
        let _ring = fail_and_repair(&group, 1).await;

        group.billing.run("stream redrive", 0).await;
        assert_eq!(group.handled_keys(1).await, [key]);
        assert_eq!(group.billing.stored_count("DEAD").await, 0);
    }
}

async fn a_letter_is_kept_if_no_subject_leads_to_its_key(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    group.billing.publish("orders.k", "fail").await;
    let _ring = fail_and_repair(&group, 1).await;

    group.billing.api("STREAM.UPDATE.ORDERS", mapping("orders.>", "orders.eu.>")).await;
    let refusal = group.billing.run("stream redrive", 2).await;

    assert!(refusal.contains("no subject that is sure to become 'orders.k'"), "{refusal}");
    assert_eq!(group.billing.stored_count("DEAD").await, 1);
    assert_eq!(group.billing.stored_count("ORDERS").await, 1);
}

async fn a_message_of_nearly_the_largest_size_is_dead_lettered_and_returns_whole(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
    let bytes = group.billing.client.server_info().max_payload - 60;
    let body = format!("fail{}", " ".repeat(bytes - "fail".len()));

    group.billing.publish_burst("orders.k", &body, 1).await;
    group.billing.publish("orders.k", "next").await;
    let _ring = fail_and_repair(&group, 1).await;
    assert_eq!(group.handled_sequences(1).await, [2]);

    assert!(group.billing.run("stream redrive", 0).await.contains("back to ORDERS: 1"));
    assert!(group.handled(2).await[1].payload == body);
    assert_eq!(group.billing.stored_count("DEAD").await, 0);
}

async fn letters_are_selected_by_subject_and_by_sequence(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 1, json!({ "subjects": ["orders.>"] })).await;
    for subject in ["orders.a.paid", "orders.b.paid", "orders.c.sent", "orders.d.sent", "orders.e.sent"] {
        group.billing.publish(subject, "fail").await;
    }

    let _ring = fail_and_repair(&group, 5).await;

    group.billing.run("stream redrive --subject orders.*.paid", 0).await;
    assert_eq!(group.handled_keys(2).await, ["orders.a.paid", "orders.b.paid"]);

    group.billing.run("stream redrive --sequence 3,5", 0).await;
    assert_eq!(group.handled_keys(4).await[2..], ["orders.c.sent", "orders.e.sent"]);
    assert_eq!(group.billing.stored_count("DEAD").await, 1);
}

#[tokio::test]
async fn one_consumer_for_each_of_two_passes_reads_all_letters() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    group.publish_many("orders.k", "fail", 20).await;
    let _ring = fail_and_repair(&group, 20).await;

    let creations = group.billing.client.subscribe("$JS.API.CONSUMER.CREATE.DEAD.>").await.unwrap();
    assert_eq!(group.billing.stored_count("DEAD").await, 20);

    group.billing.run("stream redrive", 0).await;
    group.assert_once_in_order(20).await;

    // This request follows all those of the command.
    let last = json!({ "stream_name": "DEAD", "config": { "name": "last" } });
    group.billing.api("CONSUMER.CREATE.DEAD.last", last).await;

    let of_redrive = creations.take_while(|request| std::future::ready(!request.subject.ends_with(".last")));
    assert_eq!(tokio::time::timeout(LIMIT, of_redrive.count()).await, Ok(2));
}

#[tokio::test]
async fn a_letter_is_kept_if_it_would_push_out_an_unfinished_message() {
    for retention in ["limits", "workqueue"] {
        let config = json!({ "retention": retention, "max_msgs": 4 });
        let group = ConsumerGroup::unprepared(NatsServer::start(), 1, config).await;
        let billing = &group.billing;
        group.publish_many("orders.k", "fail", 2).await;

        let ring = fail_and_repair(&group, 2).await;
        billing.wait_for_stream_status(json!({ "position": 3 })).await;
        billing.run("stream pause", 0).await;
        group.publish_many("orders.waiting", "", 4).await;

        billing.run("stream redrive --force", 2).await;
        assert_eq!(billing.stored_count("DEAD").await, 2);

        billing.run("stream resume", 0).await;
        billing.wait_for_stream_status(json!({ "position": 7 })).await;
        billing.run("stream redrive", 0).await;

        group.assert_once_in_order(6).await;
        assert_eq!(ring.consumer_report().unwrap().recently_missed, None);
    }
}

#[tokio::test]
async fn all_letters_are_kept_once_the_account_has_mapped_one_to_another_subject() {
    let server = server_with(r#"mappings { "orders.>": "orders.eu.>" }"#);
    let group = ConsumerGroup::unprepared(server, 1, json!({ "subjects": ["orders.>"] })).await;
    group.publish_many("orders.k", "fail", 3).await;
    let _ring = fail_and_repair(&group, 3).await;

    group.billing.run("stream redrive", 2).await;
    assert_eq!(group.billing.stored_count("DEAD").await, 3);
    assert!(group.billing.stored_count("ORDERS").await <= 4);
}

#[tokio::test]
async fn a_message_with_two_letters_returns_once() {
    const DUPLICATE_WINDOW: Duration = Duration::from_millis(100);

    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let billing = &group.billing;
    billing.add_stream("DEAD", json!({ "duplicate_window": DUPLICATE_WINDOW.as_nanos() })).await;
    billing.publish("orders.k", "fail").await;

    let ring = group.join_with_dead_letters("a").await;
    wait_for_dead_letters(&ring, 1).await;

    eventually(LIMIT, "a replay stores a second letter", || async {
        let before = ring.consumer_report().unwrap().dead_lettered;
        billing.run("stream replay --from oldest", 0).await;
        wait_for_dead_letters(&ring, before + 1).await;

        (billing.stored_count("DEAD").await == 2).then_some(()).ok_or("a duplicate")
    })
    .await;

    group.recording.is_repaired.store(true, SeqCst);
    billing.wait_for_stream_status(json!({ "running": true })).await;
    billing.run("stream redrive", 0).await;

    assert_eq!(billing.stored_count("ORDERS").await, 2);
    assert_eq!(billing.stored_count("DEAD").await, 0);
}

#[tokio::test]
async fn a_letter_is_kept_while_the_mirror_does_not_follow_its_origin() {
    let group = ConsumerGroup::without_stream(NatsServer::start(), 1).await;
    let billing = &group.billing;
    billing.add_stream("ORIGIN", json!({})).await;
    billing.add_stream("ORDERS", json!({ "subjects": [], "mirror": { "name": "ORIGIN" } })).await;
    billing.publish("origin.k", "fail").await;
    let _ring = fail_and_repair(&group, 1).await;

    billing.api("STREAM.DELETE.ORIGIN", Value::Null).await;
    billing.add_stream("ORIGIN", json!({})).await;

    assert!(billing.run("stream redrive", 2).await.contains("no longer follows its origin"));
    assert_eq!(billing.stored_count("DEAD").await, 1);
}

#[tokio::test]
async fn a_ring_whose_key_is_a_header_that_letters_replace_is_refused() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    group.billing.add_stream("DEAD", json!({})).await;

    let key = "header:Ring-Subject,subject".parse().unwrap();
    let _ring = group.start("a", group.consumer().message_key(key).dead_letter("dead.x")).await.unwrap();
    group.billing.wait_for_stream_status(json!({ "running": true })).await;

    assert!(group.billing.run("stream redrive", 2).await.contains("which dead letters do not keep"));
}

#[tokio::test]
async fn a_redrive_that_stops_leaves_no_second_letter_of_a_message_that_it_has_published() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let billing = &group.billing;
    let _ring = fail_and_repair(&group, 0).await;

    for (id, subject) in [("1.1", "orders.k"), ("2.2", "elsewhere"), ("1.1.1", "orders.k")] {
        billing.nats(&format!("req dead.x body -H Nats-Msg-Id:billing.ORDERS.{id} -H Ring-Subject:{subject}")).await;
    }

    billing.run("stream redrive", 2).await;
    billing.api("STREAM.MSG.DELETE.DEAD", json!({ "seq": 2 })).await;
    billing.run("stream redrive", 0).await;

    assert_eq!(billing.stored_count("ORDERS").await, 1);
    assert_eq!(billing.stored_count("DEAD").await, 0);
}

#[tokio::test]
async fn a_large_letter_is_kept_if_the_finished_messages_are_too_small_to_make_room() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "max_bytes": 100_000 })).await;
    let billing = &group.billing;
    billing.publish_burst("orders.large", &format!("fail{}", " ".repeat(20_000)), 1).await;
    billing.publish_burst("orders.small", "", 100).await;

    let _ring = fail_and_repair(&group, 1).await;
    billing.wait_for_stream_status(json!({ "position": 102 })).await;
    billing.run("stream pause", 0).await;
    billing.publish_burst("orders.waiting", &" ".repeat(10_000), 9).await;
    assert!(billing.run("stream redrive", 2).await.contains("max_bytes"));

    billing.run("stream resume", 0).await;
    billing.wait_for_stream_status(json!({ "position": 111 })).await;
    billing.run("stream redrive", 0).await;

    group.assert_once_in_order(110).await;
}

#[tokio::test]
async fn a_letter_is_kept_while_an_interest_stream_lacks_the_rings_consumer() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({ "retention": "interest" })).await;
    group.join("a").await.shutdown().await.unwrap();
    group.billing.publish("orders.k", "fail").await;
    let _ring = fail_and_repair(&group, 1).await;

    // The other consumer uses up the limit, so the ring cannot replace its own.
    group.wait_for_stored(0).await;
    let own = group.consumers(1).await[0]["name"].as_str().unwrap().to_owned();
    group.add_other_consumer("orders.other").await;

    let mut config = group.stream_info().await["config"].clone();
    config["max_consumers"] = 1.into();
    group.billing.api("STREAM.UPDATE.ORDERS", config.clone()).await;
    group.billing.api(&format!("CONSUMER.DELETE.ORDERS.{own}"), Value::Null).await;

    let refusal = group.billing.run("stream redrive --force", 2).await;
    assert!(refusal.contains("has no consumer on interest stream"), "{refusal}");
    assert_eq!(group.billing.stored_count("DEAD").await, 1);

    config["max_consumers"] = 10.into();
    group.billing.api("STREAM.UPDATE.ORDERS", config).await;
    group.consumers(2).await;

    group.billing.run("stream redrive --force", 0).await;
    group.handled(1).await;
}
