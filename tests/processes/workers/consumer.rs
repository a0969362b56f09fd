//! The library's consumer on a prepared stream: order, handoffs, failing messages, and changes to the stream or the
//! connection.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use nats_ring::{ConnectOptions, Connections};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::consumer_group::{ConsumerGroup, oldest_server};
use super::fixture::{LIMIT, until};
use crate::common::eventually::eventually;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::proxy::{Link, Proxy};

async fn assert_planned_moves_repeat_nothing(server: NatsServer, retention: &str) {
    let group = ConsumerGroup::on(server, 4, json!({ "retention": retention })).await;
    let first = group.join("a").await;
    group.consumers(4).await;

    // The other keys of its partition get far ahead of the acknowledgements.
    group.billing.publish("orders.k0", "fail").await;
    group.billing.publish_numbers(40, 0..150).await;
    group.handled(500).await;
    assert_eq!(group.recording.most_running.load(SeqCst), 4);

    let second = group.join("b").await;
    first.shutdown().await.unwrap();
    second.shutdown().await.unwrap();
    group.recording.is_repaired.store(true, SeqCst);

    let _last = group.join("c").await;
    group.billing.publish_numbers(40, 150..151).await;
    group.assert_once_in_order(6041).await;
    eventually(LIMIT, "all messages are acknowledged", || async {
        let consumers = group.consumers(4).await;
        consumers.as_array().unwrap().iter().all(|info| info["num_ack_pending"] == 0).then_some(()).ok_or(consumers)
    })
    .await;
}

#[tokio::test]
async fn joins_drains_and_a_full_restart_repeat_nothing() {
    assert_planned_moves_repeat_nothing(NatsServer::start(), "limits").await;
}

#[tokio::test]
async fn moves_keep_the_backlog_of_an_interest_stream_on_server_2_11() {
    assert_planned_moves_repeat_nothing(oldest_server(), "interest").await;
}

#[tokio::test]
async fn a_handoff_waits_for_a_handler_that_outlasts_the_move_timeout() {
    let group = ConsumerGroup::new(1).await;
    let first = group.join("a").await;
    let _second = group.join("b").await;

    group.billing.publish("orders.k", "slow").await;
    group.billing.publish("orders.k", "next").await;
    group.handled(1).await;
    first.shutdown().await.unwrap();
    group.assert_once_in_order(2).await;
}

#[tokio::test]
async fn a_blocked_key_with_a_long_backlog_holds_up_no_other_key_and_catches_up() {
    let group = ConsumerGroup::new(1).await;
    group.billing.publish("orders.k0", "fail").await;
    group.billing.publish_numbers(2, 0..1000).await;

    let ring = group.join("a").await;
    assert!(group.handled(1000).await.iter().all(|message| message.key == "k1"));

    until("the lag is that key's", || ring.consumer_report().is_some_and(|report| report.lag == 1001)).await;
    group.recording.is_repaired.store(true, SeqCst);
    group.assert_once_in_order(2001).await;
    until("there is no lag", || ring.consumer_report().is_some_and(|report| report.lag + report.blocked_keys == 0))
        .await;
}

#[tokio::test]
async fn failing_messages_are_dead_lettered_unless_the_error_is_retryable_or_that_stream_is_full() {
    let group = ConsumerGroup::new(1).await;
    group.billing.add_stream("DEAD", json!({ "max_msgs": 3, "discard": "new" })).await;
    group.billing.publish("orders.other", "unavailable").await;

    for payload in ["fail", "panic", "hang", "good", "fail", "later"] {
        group.billing.publish("orders.k", payload).await;
    }

    let consumer = group.consumer().dead_letter("dead.orders").message_timeout(Duration::from_secs(1));
    let ring = consumer.start(group.node("a", group.cluster.server.connect_options())).await.unwrap();
    until("both keys are blocked", || ring.consumer_report().unwrap().blocked_keys == 2).await;
    group.assert_once_in_order(1).await;

    let dead = group.billing.jetstream.get_stream("DEAD").await.unwrap();
    for (number, payload, error) in
        [(1, "fail", "poison  message"), (2, "panic", "the handler panicked"), (3, "hang", "no result within 1s")]
    {
        let letter = dead.get_raw_message(number).await.unwrap();
        let headers =
            ["Ring-Subject", "Ring-Sequence", "Ring-Error"].map(|name| letter.headers.get(name).unwrap().as_str());
        assert_eq!(
            (&letter.payload[..], headers),
            (payload.as_bytes(), ["orders.k", &(number + 1).to_string(), error])
        );
    }

    group.recording.is_repaired.store(true, SeqCst);
    group.assert_once_in_order(4).await;
}

#[tokio::test]
async fn malformed_headers_and_the_largest_messages_are_delivered() {
    let group = ConsumerGroup::new(1).await;
    let mut raw = tokio::net::TcpStream::connect(("127.0.0.1", group.cluster.server.port())).await.unwrap();
    raw.write_all(
        b"CONNECT {\"headers\":true}\r\nHPUB orders.k 22 22\r\nNATS/1.0 408\r\nbad\xff\r\n\r\n\r\n".as_slice(),
    )
    .await
    .unwrap();

    let _ring = group.join("a").await;
    assert_eq!(group.handled(1).await[0].key, "k");

    let sizes = [1_048_000, 0, 200_000, 200_000, 1_048_000, 1];
    for size in sizes {
        group.billing.publish("orders.{tag}é", &"x".repeat(size)).await;
    }

    assert_eq!(Vec::from_iter(group.handled(7).await[1..].iter().map(|message| message.payload.len())), sizes);
}

#[tokio::test]
async fn supplied_clients_and_low_consumer_limits_work() {
    let group =
        ConsumerGroup::on(NatsServer::start(), 2, json!({ "consumer_limits": { "max_ack_pending": 50 } })).await;
    let nats = Connections::from_clients(
        group.billing.client.clone(),
        async_nats::connect(group.cluster.server.url()).await.unwrap(),
    );
    let _ring = group.consumer().start(group.node("a", nats.await.unwrap())).await.unwrap();

    group.billing.publish("orders.k0", &"x".repeat(500_000)).await;
    group.billing.publish_numbers(30, 0..20).await;
    group.assert_once_in_order(601).await;
}

#[tokio::test]
async fn lost_deliveries_are_read_again_in_order() {
    let group = ConsumerGroup::new(1).await;
    let _ring = group.join("a").await;

    // Another client's pull takes messages as a broken connection would: the last ones, then some in the middle.
    for (round, later) in [(0, 0), (1, 600)] {
        let name = group.consumers(1).await[0]["name"].as_str().unwrap().to_owned();
        let mut taken = group.billing.client.subscribe("taken").await.unwrap();
        let pull = format!("$JS.API.CONSUMER.MSG.NEXT.ORDERS.{name}");

        group.billing.client.publish_with_reply(pull, "taken", "1".into()).await.unwrap();
        let mut count = group.handled(0).await.len();
        loop {
            group.billing.publish("orders.k0", "").await;
            count += 1;
            tokio::select! {
                biased;
                _ = futures::StreamExt::next(&mut taken) => break,
                _ = group.handled(count) => {}
            }
        }

        group.billing.publish_numbers(later, round..round + 1).await;
        group.assert_once_in_order(count + later).await;
    }
}

#[tokio::test]
async fn a_cut_link_a_server_restart_and_a_deleted_consumer_repeat_nothing() {
    let mut group = ConsumerGroup::new(1).await;
    let proxy = Proxy::to(group.cluster.server.port()).await;
    let _ring = group.consumer().start(group.node("a", ConnectOptions::new([proxy.url()]))).await.unwrap();

    group.billing.publish_numbers(10, 0..100).await;
    group.handled(10).await;
    proxy.set(Link::Cut);
    group.billing.publish_numbers(10, 100..200).await;
    proxy.set(Link::Open);
    group.handled(1200).await;
    group.cluster.server.restart();
    group.assert_once_in_order(2000).await;

    let name = group.consumers(1).await[0]["name"].as_str().unwrap().to_owned();
    group.billing.api(&format!("CONSUMER.DELETE.ORDERS.{name}"), Value::Null).await;
    group.billing.publish_numbers(10, 200..210).await;
    group.assert_once_in_order(2100).await;
}

#[tokio::test]
async fn a_recreated_stream_is_read_from_its_start() {
    let group = ConsumerGroup::new(1).await;
    let _ring = group.join("a").await;
    group.billing.publish_numbers(1, 0..3).await;
    group.handled(3).await;

    let config = group.billing.api("STREAM.INFO.ORDERS", Value::Null).await["config"].clone();
    group.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    group.billing.add_stream("ORDERS", config).await;
    group.billing.publish_numbers(1, 0..5).await;
    assert_eq!(Vec::from_iter(group.handled(8).await.iter().map(|message| message.sequence)), [1, 2, 3, 1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn a_recreated_ring_continues_although_its_epochs_start_again() {
    let group = ConsumerGroup::new(1).await;
    for round in 1..=3 {
        if round == 3 {
            group.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;
        }

        let ring = group.join("a").await;
        group.billing.publish_numbers(5, 0..1).await;
        group.assert_once_in_order(5 * round).await;
        ring.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn an_owner_does_not_replace_the_consumer_of_a_later_epoch() {
    let group = ConsumerGroup::new(1).await;
    let ring = group.join("a").await;
    let own = group.consumers(1).await[0]["name"].as_str().unwrap().to_owned();
    let later = own.replace("billing-0-1-", "billing-0-2-");
    let create = json!({ "stream_name": "ORDERS", "config": { "durable_name": later, "ack_policy": "all" } });

    group.billing.api(&format!("CONSUMER.CREATE.ORDERS.{later}"), create).await;
    group.billing.api(&format!("CONSUMER.DELETE.ORDERS.{own}"), Value::Null).await;
    group.billing.publish("orders.k", "").await;
    until("the owner stops", || {
        ring.consumer_report().unwrap().stalled.is_some_and(|reason| reason.contains("later owner"))
    })
    .await;

    assert_eq!(group.consumers(1).await[0]["name"], later);
    group.assert_once_in_order(0).await;
}

#[tokio::test]
async fn removing_a_later_message_does_not_skip_an_unfinished_one() {
    for retention in ["limits", "interest"] {
        let group =
            ConsumerGroup::on(NatsServer::start(), 1, json!({ "max_msgs_per_subject": 1, "retention": retention }))
                .await;
        let ring = group.join("a").await;
        group.consumers(1).await;
        group.billing.publish("orders.waiting", "unavailable").await;

        for count in 1..=3 {
            group.billing.publish("orders.replaced", "").await;
            group.handled(count).await;
        }

        ring.shutdown().await.unwrap();
        group.recording.is_repaired.store(true, SeqCst);

        let _ring = group.join("b").await;
        group.assert_once_in_order(4).await;
    }
}

#[tokio::test]
async fn deleting_a_blocking_message_unblocks_its_key() {
    let group = ConsumerGroup::new(1).await;
    let ring = group.join("a").await;
    group.billing.publish("orders.k", "fail").await;
    group.billing.publish("orders.k", "next").await;
    until("the key is blocked", || ring.consumer_report().unwrap().blocked_keys == 1).await;
    group.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 1 })).await;
    assert_eq!(group.handled(1).await[0].payload, "next");
}

#[tokio::test]
async fn a_transform_that_is_removed_later_is_reported() {
    let group = ConsumerGroup::new(1).await;
    let ring = group.join("a").await;
    group.consumers(1).await;
    group.billing.api("STREAM.UPDATE.ORDERS", json!({ "name": "ORDERS", "subjects": ["orders.*"] })).await;
    until("the alert is raised", || {
        ring.health().alerts.iter().any(|alert| alert.detail.contains("now has no subject transform"))
    })
    .await;
}

#[tokio::test]
async fn progress_is_stored_even_if_all_acknowledgements_are_lost() {
    let extra =
        r#"no_auth_user: u, authorization { users: [{ user: u, permissions: { publish: { deny: "$JS.ACK.>" } } }] }"#;
    let group = ConsumerGroup::on(
        NatsServer::start_with(ServerOptions { extra: extra.to_owned(), ..Default::default() }),
        1,
        json!({}),
    )
    .await;

    let _ring = group.join("a").await;
    group.billing.publish_numbers(3, 0..1).await;
    eventually(LIMIT, "a new consumer starts after them", || async {
        let consumers = group.consumers(1).await;
        (consumers[0]["config"]["opt_start_seq"] == 4).then_some(()).ok_or(consumers)
    })
    .await;

    group.assert_once_in_order(3).await;
}

#[tokio::test]
async fn a_purge_stores_the_progress_and_interest_retention_ends_cumulative_acknowledgements() {
    let group = ConsumerGroup::new(2).await;
    let _ring = group.join("a").await;
    group.billing.publish_numbers(8, 0..3).await;
    group.handled(24).await;

    let configured = async |what, holds: fn(&[Value]) -> bool| {
        eventually(LIMIT, what, || async {
            let consumers = group.consumers(2).await;
            holds(consumers.as_array().unwrap()).then_some(()).ok_or(consumers)
        })
        .await;
    };

    configured("all is acknowledged", |all| all.iter().all(|info| info["num_ack_pending"] == 0)).await;
    group.billing.api("STREAM.PURGE.ORDERS", json!({ "seq": 3 })).await;
    configured("the progress is stored", |all| {
        all.iter().any(|info| info["config"]["opt_start_seq"].as_u64() > Some(16))
    })
    .await;

    let mut config = group.billing.api("STREAM.INFO.ORDERS", Value::Null).await["config"].clone();
    config["retention"] = "interest".into();
    group.billing.api("STREAM.UPDATE.ORDERS", config).await;
    configured("the policy changes", |all| all.iter().all(|info| info["config"]["ack_policy"] == "explicit")).await;
    group.assert_once_in_order(24).await;
}

/// The server lists consumer names in pages of 1,024.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_inherited_when_the_consumers_fill_more_than_one_page() {
    let group = ConsumerGroup::on(NatsServer::start(), 1100, json!({ "storage": "memory" })).await;
    let first = group.join("a").await;
    group.billing.publish_numbers(2000, 0..1).await;
    group.handled(2000).await;
    first.shutdown().await.unwrap();

    let _second = group.join("b").await;
    group.billing.publish_numbers(2000, 1..2).await;
    group.assert_once_in_order(4000).await;
    group.consumers(1100).await;
}
