//! When the relay takes in no more messages, the alert says so, and its advice restores the intake.

use futures::StreamExt;
use serde_json::json;

use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server, server_with, wait_for_no_faults, wait_for_stall};

on_each_server!(
    a_full_relay_is_reported_with_the_way_to_its_blocked_message,
    a_paused_jetstream_consumer_is_reported_until_it_is_resumed,
    the_streams_limit_on_unacknowledged_messages_is_reported_until_it_is_raised,
);

fn server_with_account_limit(max_ack_pending: u64) -> NatsServer {
    let account = format!("jetstream {{ max_ack_pending: {max_ack_pending} }}, users: [{{ user: u }}]");
    server_with(&format!("accounts {{ A {{ {account} }} }}\nno_auth_user: u"))
}

async fn queue_with_schedules(server: NatsServer, count: usize) -> ConsumerGroup {
    let config = json!({ "subjects": ["orders.>", "plans.*"], "retention": "workqueue", "allow_msg_schedules": true });
    let group = ConsumerGroup::unprepared(server, 1, config).await;
    publish_schedules(&group, "orders.plans", count).await;

    group
}

async fn publish_schedules(group: &ConsumerGroup, prefix: &str, count: usize) {
    let publish = async |number| {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Schedule", "@at 2100-01-01T00:00:00Z");
        headers.insert("Nats-Schedule-Target", "orders.due");

        let sent = group.billing.jetstream.publish_with_headers(format!("{prefix}.{number}"), headers, "".into());
        sent.await.unwrap().await.unwrap();
    };

    futures::stream::iter(0..count).for_each_concurrent(20, publish).await;
}

async fn a_full_relay_is_reported_with_the_way_to_its_blocked_message(server: fn() -> NatsServer) {
    let group = ConsumerGroup::unprepared(server(), 4, json!({})).await;
    group.billing.publish("orders.blocked", "fail").await;

    for _ in 0..80 {
        group.billing.publish_burst("orders.blocked", &"x".repeat(100_000), 10).await;
    }

    group.billing.publish("orders.other", "").await;
    let ring = group.join("a").await;

    let alert = wait_for_stall(&ring, "unfinished messages fill the relay's 64 MiB").await;
    group.billing.wait_for_line("status", "all intake has stopped").await;
    assert_eq!(ring.consumer_report().unwrap().handled, 0);

    let status = group.billing.follow(&alert).await;
    assert!(status.contains("message 1 of key 'orders.blocked': poison"), "{status}");

    group.billing.run("stream skip 1", 0).await;
    group.assert_once_in_order(801).await;
    wait_for_no_faults(&ring).await;
}

async fn a_paused_jetstream_consumer_is_reported_until_it_is_resumed(server: fn() -> NatsServer) {
    let pause_and_resume = async |group: ConsumerGroup| {
        let ring = group.join("a").await;
        group.billing.publish("orders.k", "").await;
        group.handled(1).await;

        let consumers = group.consumers(1).await;
        let name = consumers[0]["name"].as_str().unwrap();
        group.billing.nats(&format!("consumer pause ORDERS {name} 1h --force")).await;
        group.billing.publish("orders.k", "").await;

        let alert = wait_for_stall(&ring, "JetStream consumer is paused").await;
        group.billing.follow(&alert).await;

        group.assert_once_in_order(2).await;
        wait_for_no_faults(&ring).await;
    };

    let [unprepared, prepared] = ConsumerGroup::both_ways(server, json!({})).await;
    tokio::join!(pause_and_resume(unprepared), pause_and_resume(prepared));
}

async fn the_streams_limit_on_unacknowledged_messages_is_reported_until_it_is_raised(server: fn() -> NatsServer) {
    let config = json!({ "retention": "workqueue", "consumer_limits": { "max_ack_pending": 10 } });
    let group = ConsumerGroup::unprepared(server(), 1, config).await;
    group.publish_many("orders.blocked", "fail", 10).await;
    group.billing.publish("orders.other", "").await;

    let ring = group.join("a").await;
    let alert = wait_for_stall(&ring, "all intake has stopped: the stream allows only 10 unacknowledged").await;
    assert!(group.billing.follow(&alert).await.contains("message 1 of key 'orders.blocked'"));

    group.billing.follow_in_editor("'nats stream edit ORDERS --interactive'", &[("max_ack_pending", "100")]).await;
    assert_eq!(group.handled_keys(1).await, ["orders.other"]);
}

#[tokio::test]
async fn blocked_messages_and_schedules_can_use_the_whole_limit_of_the_account() {
    let group = queue_with_schedules(server_with_account_limit(20_000), 1000).await;
    group.billing.publish_burst("orders.blocked", "fail", 1000).await;
    group.billing.publish_numbers(50, 0..1).await;

    let _ring = group.join("a").await;
    group.assert_once_in_order(50).await;
    assert_eq!(group.consumers(1).await[0]["config"]["max_ack_pending"], 20_000);
}

#[tokio::test]
async fn schedules_at_the_limit_are_reported_until_it_is_raised() {
    let mut group = queue_with_schedules(server_with_account_limit(100), 100).await;
    group.billing.publish_numbers(50, 0..1).await;

    let ring = group.join("a").await;
    wait_for_stall(&ring, "all intake has stopped: 100 schedules count against the limit of 100").await;

    ring.shutdown().await.unwrap();
    group.cluster.server.stop();
    group.cluster.server.edit_config("max_ack_pending: 100", "max_ack_pending: 200");
    group.cluster.server.start_again();

    let _ring = group.join("a").await;
    group.assert_once_in_order(50).await;
    group.wait_for_stored(100).await;
}

#[tokio::test]
async fn schedules_at_the_limit_are_reported_until_they_move_outside_the_filter() {
    let group = queue_with_schedules(server_with_account_limit(100), 100).await;
    group.billing.publish_numbers(50, 0..1).await;

    let ring = group.start("a", group.consumer().filter("orders.>")).await.unwrap();
    wait_for_stall(&ring, "keep the schedules on subjects outside --filter").await;

    publish_schedules(&group, "plans", 100).await;
    group.billing.nats("stream purge ORDERS --subject orders.plans.* --force").await;

    group.assert_once_in_order(50).await;
    group.wait_for_stored(100).await;
    wait_for_no_faults(&ring).await;
}
