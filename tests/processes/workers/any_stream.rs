//! Streams of every kind are consumed as they are, on the oldest and the newest supported server.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, UNIX_EPOCH};

use nats_ring::consumer::{MessageKey, StartPosition};
use serde_json::{Value, json};

use super::consumer_group::{ConsumerGroup, on_each_server, wait_for_stall};
use super::fixture::until;
use crate::common::nats_server::NatsServer;

on_each_server!(
    a_stream_with_any_settings_is_consumed_and_stays_unchanged,
    mirrors_and_sourcing_streams_are_consumed,
    a_kv_bucket_is_consumed_with_its_deletions,
    publishers_other_consumers_and_declarations_work_as_before,
    several_filters_select_messages_and_leave_the_others_alone,
    a_forbidden_consumer_is_reported_at_startup,
    a_ring_starts_at_the_given_position_only_the_first_time,
    planned_moves_repeat_nothing_with_any_retention,
    a_blocked_key_holds_back_no_acknowledgement_of_other_keys,
    the_backlog_of_a_slow_key_delays_no_other_key,
);

async fn a_stream_with_any_settings_is_consumed_and_stays_unchanged(server: fn() -> NatsServer) {
    let transform = |destination| json!({ "src": "orders.*", "dest": destination });

    for config in [
        json!({ "subjects": ["orders.>"] }),
        json!({ "retention": "workqueue", "max_consumers": 1 }),
        json!({ "storage": "memory", "max_consumers": 1 }),
        json!({ "compression": "s2", "first_seq": 1000, "deny_delete": true, "deny_purge": true }),
        json!({ "consumer_limits": { "inactive_threshold": 60_000_000_000_u64, "max_ack_pending": 5 } }),
        json!({ "retention": "workqueue", "consumer_limits": { "max_ack_pending": 5 } }),
        json!({ "subject_transform": transform("o.$1") }),
        json!({ "subject_transform": transform("{{partition(8,1)}}.orders.{{wildcard(1)}}") }),
    ] {
        eprintln!("{config}");
        let group = ConsumerGroup::unprepared(server(), 4, config).await;
        group.billing.publish_numbers(5, 0..2).await;
        let before = group.stream_info().await;

        let ring = group.join("a").await;
        group.billing.publish_numbers(5, 2..4).await;
        group.assert_once_in_order(20).await;

        assert_eq!(ring.consumer_report().unwrap().recently_missed, None);
        assert_eq!(group.stream_info().await["config"], before["config"]);
    }
}

async fn mirrors_and_sourcing_streams_are_consumed(server: fn() -> NatsServer) {
    let origin = json!({ "name": "ORIGIN", "filter_subject": "orders.k1" });

    for config in [json!({ "subjects": [], "mirror": origin }), json!({ "subjects": [], "sources": [origin] })] {
        let group = ConsumerGroup::without_stream(server(), 4).await;
        group.billing.add_stream("ORIGIN", json!({ "subjects": ["orders.*"] })).await;
        group.billing.add_stream("ORDERS", config).await;
        let before = group.stream_info().await;

        let ring = group.join("a").await;
        group.billing.publish_numbers(3, 0..20).await;
        group.assert_once_in_order(20).await;

        ring.shutdown().await.unwrap();
        assert_eq!(ring.consumer_report().unwrap().recently_missed, None);
        assert_eq!(group.stream_info().await["config"], before["config"]);
    }
}

async fn a_kv_bucket_is_consumed_with_its_deletions(server: fn() -> NatsServer) {
    let group = ConsumerGroup::without_stream(server(), 4).await;
    let config = async_nats::jetstream::kv::Config { bucket: "users".to_owned(), ..Default::default() };
    let bucket = group.billing.jetstream.create_key_value(config).await.unwrap();
    let before = bucket.stream.get_info().await.unwrap().config;

    for (key, value) in [("ann", "1"), ("bob", "replaced"), ("bob", "2")] {
        bucket.put(key, value.into()).await.unwrap();
    }

    let consumer = nats_ring::consumer::Consumer::new("KV_users", group.recording.clone());
    let ring = group.start("a", consumer.message_key(MessageKey::Tokens(vec![3]))).await.unwrap();
    group.assert_once_in_order(2).await;
    bucket.delete("bob").await.unwrap();

    let deletion = &group.handled(3).await[2];
    assert_eq!((&*deletion.key, deletion.header("KV-Operation")), ("bob", Some("DEL")));

    ring.shutdown().await.unwrap();
    assert_eq!(ring.consumer_report().unwrap().recently_missed, None);
    assert_eq!(bucket.stream.get_info().await.unwrap().config, before);
}

async fn publishers_other_consumers_and_declarations_work_as_before(server: fn() -> NatsServer) {
    let config = json!({
        "name": "ORDERS", "subjects": ["orders.>", "payments.*"], "republish": { "src": ">", "dest": "seen.>" },
    });
    let group = ConsumerGroup::unprepared(server(), 4, config.clone()).await;
    let billing = &group.billing;
    billing.add_stream("SEEN", json!({ "subjects": ["seen.>"] })).await;
    group.add_other_consumer("payments.*").await;

    let _ring = group.join("a").await;
    billing.api("STREAM.CREATE.ORDERS", config.clone()).await;
    billing.api("STREAM.UPDATE.ORDERS", config).await;

    for (expected, is_stored) in [("0", true), ("0", false), ("1", true)] {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Expected-Last-Subject-Sequence", expected);
        headers.insert("Nats-Expected-Last-Subject-Sequence-Subject", "orders.1.*");

        let stored = billing.jetstream.publish_with_headers("orders.1.created", headers, "".into()).await.unwrap();
        assert_eq!(stored.await.is_ok(), is_stored);
    }

    billing.publish("payments.1", "").await;
    assert_eq!(group.handled_keys(3).await, ["orders.1.created", "orders.1.created", "payments.1"]);
    assert_eq!(billing.api("CONSUMER.INFO.ORDERS.other", Value::Null).await["num_pending"], 1);

    billing.api("STREAM.MSG.GET.SEEN", json!({ "last_by_subj": "seen.payments.1" })).await;
    assert_eq!(
        billing.api("STREAM.MSG.GET.ORDERS", json!({ "last_by_subj": "payments.1" })).await["message"]["seq"],
        3
    );
    assert_eq!(billing.api("STREAM.PURGE.ORDERS", json!({ "filter": "orders.1.*" })).await["purged"], 2);
}

async fn several_filters_select_messages_and_leave_the_others_alone(server: fn() -> NatsServer) {
    for (retention, remaining) in [("limits", 6), ("interest", 2), ("workqueue", 2)] {
        let group = ConsumerGroup::unprepared(server(), 4, json!({ "retention": retention })).await;
        group.add_other_consumer("orders.k1").await;

        let ring = group.start("a", group.consumer().filter("orders.k2").filter("orders.k0")).await.unwrap();
        group.billing.publish_numbers(3, 0..2).await;

        assert_eq!(group.handled_keys(4).await, ["orders.k0", "orders.k0", "orders.k2", "orders.k2"]);
        group.wait_for_stored(remaining).await;
        assert_eq!(ring.consumer_report().unwrap().recently_missed, None);

        group.assert_rejected(group.consumer(), "--filter 'orders.k0,orders.k2'").await;
    }
}

async fn a_forbidden_consumer_is_reported_at_startup(server: fn() -> NatsServer) {
    for (config, cause) in [
        (json!({ "retention": "workqueue" }), "forbids a second consumer"),
        (json!({ "max_consumers": 1 }), "allows no further consumer"),
        (json!({ "retention": "interest", "max_consumers": 2 }), "must allow 3 consumers"),
    ] {
        let group = ConsumerGroup::unprepared(server(), 4, config).await;
        group.add_other_consumer("orders.k").await;

        group.assert_rejected(group.consumer(), cause).await;
        group.assert_rejected(group.consumer().filter("order.*"), "matches no subject").await;
        group.consumers(1).await;
    }
}

async fn a_ring_starts_at_the_given_position_only_the_first_time(server: fn() -> NatsServer) {
    for first in 1..=4 {
        let group = ConsumerGroup::unprepared(server(), 1, json!({})).await;
        group.billing.publish_numbers(1, 0..3).await;

        let info = group.stream_info().await;
        let last_time = humantime::parse_rfc3339(info["state"]["last_ts"].as_str().unwrap()).unwrap();
        let positions =
            [StartPosition::Oldest, StartPosition::Sequence(2), StartPosition::Time(last_time), StartPosition::New];
        let consumer = || group.consumer().start_at(positions[first - 1]);
        group.assert_rejected(group.consumer().start_at(StartPosition::Sequence(5)), "has no sequence 5").await;

        group.start("a", consumer()).await.unwrap().shutdown().await.unwrap();
        group.billing.publish("orders.k0", "").await;
        let _ring = group.start("a", consumer()).await.unwrap();

        assert_eq!(group.handled_sequences(5 - first).await, Vec::from_iter(first as u64..=4));
        for third in group.handled(0).await.iter().filter(|message| message.sequence == 3) {
            assert_eq!(UNIX_EPOCH + Duration::from_nanos(third.timestamp_nanos), last_time);
        }
    }
}

async fn planned_moves_repeat_nothing_with_any_retention(server: fn() -> NatsServer) {
    for (retention, remaining) in [("limits", 1241), ("interest", 0), ("workqueue", 0)] {
        let group = ConsumerGroup::unprepared(server(), 4, json!({ "retention": retention })).await;
        let before = group.stream_info().await;
        let first = group.join("a").await;

        group.billing.publish("orders.k0", "fail").await;
        group.billing.publish_numbers(40, 0..30).await;
        let second = group.join("b").await;
        first.shutdown().await.unwrap();
        second.shutdown().await.unwrap();
        group.recording.is_repaired.store(true, SeqCst);

        let last = group.join("c").await;
        group.billing.publish_numbers(40, 30..31).await;
        group.assert_once_in_order(1241).await;

        group.wait_for_stored(remaining).await;
        group.consumers(1).await;
        assert_eq!([first, second, last].map(|ring| ring.consumer_report().unwrap().missed), [0; 3]);
        assert_eq!(group.stream_info().await["config"], before["config"]);
    }
}

async fn a_blocked_key_holds_back_no_acknowledgement_of_other_keys(server: fn() -> NatsServer) {
    let config = json!({ "retention": "interest", "max_msgs": 1000, "discard": "new" });

    for group in ConsumerGroup::both_ways(server, config).await {
        let _ring = group.start("a", group.consumer().concurrency(64)).await.unwrap();
        group.consumers(1).await;

        group.billing.publish("orders.blocked", "fail").await;
        group.billing.publish_numbers(100, 0..30).await;
        group.assert_once_in_order(3000).await;
        group.wait_for_stored(1).await;
    }
}

async fn the_backlog_of_a_slow_key_delays_no_other_key(server: fn() -> NatsServer) {
    for group in ConsumerGroup::both_ways(server, json!({})).await {
        group.billing.publish("orders.slow", "hang").await;
        group.publish_many("orders.slow", "", 15_000).await;
        group.billing.publish("orders.other", "").await;

        let ring = group.start("a", group.consumer().message_timeout(Duration::from_secs(3600))).await.unwrap();
        assert_eq!(group.handled_sequences(1).await, [15_002]);
        until("the lag is that key's", || ring.consumer_report().unwrap().lag == 15_001).await;
    }
}

#[tokio::test]
async fn a_message_without_its_key_is_reported_or_dead_lettered() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 4, json!({})).await;
    let consumer = || group.consumer().message_key("json:user.id".parse().unwrap());

    for body in [r#"{"user":{"id":7}}"#, "no JSON", r#"{"user":{"id":"7"}}"#] {
        group.billing.publish("orders.any", body).await;
    }

    let ring = group.start("a", consumer()).await.unwrap();
    assert_eq!(group.handled_keys(2).await, ["7", "7"]);
    wait_for_stall(&ring, "has no key of 1 to 1024 bytes in json:user.id").await;
    ring.shutdown().await.unwrap();

    group.billing.add_stream("DEAD", json!({})).await;
    let ring = group.start("a", consumer().dead_letter("dead.x")).await.unwrap();
    until("it is dead-lettered", || ring.consumer_report().unwrap().dead_lettered == 1).await;
    group.assert_once_in_order(2).await;
}

#[tokio::test]
async fn the_largest_messages_reach_other_nodes_whole() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 8, json!({})).await;
    let rings = [group.join("a").await, group.join("b").await];
    until("the partitions are shared", || rings.iter().all(|ring| ring.owned_partitions().len() == 4)).await;

    let body = String::from_iter((0..131_060).map(|number| format!("{number:08}")));
    for key in 0..12 {
        group.billing.publish(&format!("orders.k{key}"), &body).await;
    }

    assert!(group.handled(12).await.iter().all(|message| message.payload == body));
    until("both have handled some", || rings.iter().all(|ring| ring.consumer_report().unwrap().handled > 0)).await;
}

#[tokio::test]
async fn schedules_and_delete_markers_do_not_reach_the_handler() {
    let config =
        json!({ "allow_msg_schedules": true, "allow_msg_ttl": true, "subject_delete_marker_ttl": 1_000_000_000 });
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, config).await;
    let _ring = group.join("a").await;
    group.billing.publish("orders.first", "").await;
    group.handled(1).await;

    let mut headers = async_nats::HeaderMap::new();
    let due = std::time::SystemTime::now() + Duration::from_secs(2);
    headers.insert("Nats-Schedule", format!("@at {}", humantime::format_rfc3339(due)));
    headers.insert("Nats-Schedule-Target", "orders.due");
    headers.insert("Nats-Schedule-TTL", "3s");
    group.billing.jetstream.publish_with_headers("orders.plan", headers, "body".into()).await.unwrap().await.unwrap();

    // The schedule, its message and that message's marker have come and gone.
    group.wait_for_stored(1).await;
    group.billing.publish("orders.last", "").await;

    assert_eq!(group.handled_keys(3).await, ["orders.due", "orders.first", "orders.last"]);
    assert!(group.handled_sequences(3).await[2] >= 5);
}

#[tokio::test]
async fn an_interest_stream_keeps_its_schedules_through_restarts_of_the_ring() {
    let config = json!({ "retention": "interest", "allow_msg_schedules": true });

    for group in ConsumerGroup::both_ways(NatsServer::start, config).await {
        let ring = group.join("a").await;
        group.consumers(1).await;

        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Schedule", "@at 2100-01-01T00:00:00Z");
        headers.insert("Nats-Schedule-Target", "orders.due");
        group.billing.jetstream.publish_with_headers("orders.plan", headers, "".into()).await.unwrap().await.unwrap();

        group.billing.publish("orders.k", "").await;
        group.handled(1).await;
        ring.shutdown().await.unwrap();

        let _ring = group.join("b").await;
        group.billing.publish("orders.k", "").await;
        assert_eq!(group.handled_sequences(2).await, [2, 3]);

        group.wait_for_stored(1).await;
        assert_eq!(group.stream_info().await["state"]["first_seq"], 1);
    }
}
