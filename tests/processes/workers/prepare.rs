//! `prepare-stream`, and the checks of a stream when a node starts.

use serde_json::{Value, json};

use super::consumer_group::{ConsumerGroup, oldest_server, wait_for_stall};
use super::fake_worker::FakeWorker;
use super::fixture::{LIMIT, WorkerRing, drain, settled, shows, until};
use crate::common::nats_server::{NatsServer, ServerOptions};

fn transform(source: &str, destination: &str) -> Value {
    json!({ "src": source, "dest": destination })
}

/// The metadata by which `prepare-stream` makes a new ring read by partition.
fn prepared_mark() -> Value {
    json!({ "nats-ring.prepared": "true" })
}

#[tokio::test]
async fn a_stream_in_any_state_can_be_prepared_or_mirrored() {
    let good = transform("orders.*", "orders.{{partition(4,1)}}.{{wildcard(1)}}");
    let too_many = transform("orders.*", "{{partition(8,1)}}.orders.{{wildcard(1)}}");

    for (config, stored, obstacle) in [
        (json!({}), 0, None),
        (json!({}), 2, Some("holds messages")),
        (json!({ "subject_transform": transform("orders.*", "o.$1") }), 0, Some("which a new one would replace")),
        (json!({ "subject_transform": transform("orders.*", "o.$1") }), 2, Some("which a new one would replace")),
        (json!({ "subject_transform": too_many }), 0, None),
        (json!({ "subject_transform": too_many }), 2, Some("holds messages")),
        (json!({ "subject_transform": good, "subjects": ["orders.>"] }), 0, None),
        (json!({ "subject_transform": good, "subjects": ["orders.>"] }), 2, Some("holds messages")),
        (json!({ "retention": "workqueue" }), 2, Some("work-queue retention")),
        (json!({ "republish": { "src": "orders.>", "dest": "seen.>" } }), 0, Some("republishes messages")),
    ] {
        let server = NatsServer::start();
        let billing = WorkerRing::new(server.url()).await;
        billing.add_stream("ORDERS", config.clone()).await;
        billing.publish_numbers(1, 0..stored).await;

        let mut command = "prepare-stream ORDERS --partitions 4 --subject orders.{key}".to_owned();
        if let Some(obstacle) = obstacle {
            command = suggested_command(&billing, &command, obstacle).await;
        }

        assert!(billing.run(&format!("{command} --dry-run"), 0).await.contains("warning: "), "{config}");
        assert_prepares(&billing, &command, stored).await;
    }
}

/// Checks that `command` is rejected, and that neither it nor a dry run of its remedy changes the stream.
async fn suggested_command(billing: &WorkerRing, command: &str, problem: &str) -> String {
    let before = billing.api("STREAM.INFO.ORDERS", Value::Null).await;
    let error = billing.run(command, 2).await;
    assert!(error.contains(problem), "{error}");

    let remedy = error.rsplit_once("run: nats-ring ").unwrap().1.replace('\'', "");
    assert!(billing.run(&format!("{remedy} --dry-run"), 0).await.starts_with("would "));

    let after = billing.api("STREAM.INFO.ORDERS", Value::Null).await;
    assert_eq!((&before["config"], &before["state"]), (&after["config"], &after["state"]));

    remedy
}

async fn assert_prepares(billing: &WorkerRing, command: &str, stored: u64) {
    billing.run(command, 0).await;
    let repeated = billing.run(command, 0).await;
    assert_eq!(repeated.lines().count(), 1, "{repeated}");

    let worker = FakeWorker::start().await;
    let _node = billing.sidecar("w1", &worker.url, repeated.rsplit_once(" with ").unwrap().1);
    billing.publish_numbers(1, stored..3).await;

    until(&format!("{command}: all messages arrive"), || worker.received("/message").len() == 3).await;
    assert_eq!(worker.received("/message")[0].headers["ring-key"], "k0");
}

#[tokio::test]
async fn the_oldest_server_gets_only_changes_that_work_there() {
    let server = oldest_server();
    let billing = WorkerRing::new(server.url()).await;
    billing.add_stream("QUEUE", json!({ "retention": "workqueue" })).await;
    billing.add_stream("LIMITED", json!({ "max_consumers": 5 })).await;
    billing.add_stream("ROLLUP", json!({ "allow_rollup_hdrs": true })).await;
    billing.add_stream("ORDERS", json!({})).await;

    assert!(billing.run("prepare-stream QUEUE --into Q", 2).await.contains("a mirror can lose"));
    assert!(billing.run("prepare-stream LIMITED", 2).await.contains("cannot raise its limit"));
    assert!(!billing.run("prepare-stream ORDERS --partitions 512", 0).await.contains("consumer limit"));

    billing.run("prepare-stream ROLLUP --into MIRROR", 0).await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Rollup", "sub");
    assert!(billing.run("prepare-stream ROLLUP", 2).await.contains("copies ROLLUP"));

    billing.jetstream.publish_with_headers("rollup.k", headers, "".into()).await.unwrap().await.unwrap();
    billing.api("STREAM.MSG.GET.MIRROR", json!({ "seq": 1 })).await;
}

#[tokio::test]
async fn partitions_beyond_the_servers_default_consumer_limit_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let extra = format!("jetstream {{ store_dir: {:?}, limits {{ default_max_consumers: 10 }} }}", folder.path());
    let server = NatsServer::start_with(ServerOptions { jetstream: false, extra, ..Default::default() });
    let group = ConsumerGroup::on(server, 16, json!({})).await;

    let ring = group.join("a").await;
    wait_for_stall(&ring, "default_max_consumers").await;
    until("their lag is unknown", || ring.consumer_report().unwrap().partitions.len() == 10).await;
}

#[tokio::test]
async fn an_unsuitable_stream_is_left_unchanged_and_the_suggested_command_fixes_it() {
    let good = transform("orders.*", "orders.{{partition(4,1)}}.{{wildcard(1)}}");
    for (mut config, stored, problem) in [
        (json!({ "subject_transform": good, "max_consumers": 5 }), 2, "must allow 8 consumers"),
        (
            json!({ "subject_transform": good, "consumer_limits": { "inactive_threshold": 60_000_000_000_u64 } }),
            2,
            "inactive",
        ),
    ] {
        let server = NatsServer::start();
        let billing = WorkerRing::new(server.url()).await;
        let worker = FakeWorker::start().await;

        config["metadata"] = prepared_mark();
        billing.add_stream("ORDERS", config).await;
        billing.publish_numbers(1, 0..stored).await;

        let sidecar = format!("sidecar --worker {} --consume ORDERS --partitions 4", worker.url);
        let remedy = suggested_command(&billing, &sidecar, problem).await;
        assert_prepares(&billing, &remedy, stored).await;
    }
}

#[tokio::test]
async fn messages_from_before_the_transform_are_not_skipped_silently() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    billing.add_stream("ORDERS", json!({})).await;
    billing.publish("orders.old", "1").await;
    assert!(billing.run("prepare-stream ORDERS", 2).await.contains("--into ORDERS_BY_KEY"));

    let transform = transform("orders.*", "orders.{{partition(64,1)}}.$1");
    let mut config = json!({ "name": "ORDERS", "subjects": ["orders.*"], "subject_transform": transform });
    config["metadata"] = prepared_mark();
    billing.api("STREAM.UPDATE.ORDERS", config.clone()).await;

    let error = billing.run(&format!("sidecar --worker {} --consume ORDERS", worker.url), 2).await;
    assert!(error.contains("from before its subject transform, such as orders.old"), "{error}");

    // Without the mark, the relay reads them, and finds no key where the transform puts it.
    config["metadata"] = json!({});
    billing.api("STREAM.UPDATE.ORDERS", config).await;

    let node = billing.sidecar("w1", &worker.url, "--consume ORDERS");
    node.wait_log("the message has no key", LIMIT).await;
}

#[tokio::test]
async fn a_ring_with_another_hash_cannot_consume() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    billing.add_orders(1, json!({})).await;
    let node = billing.sidecar("w1", &worker.url, "--partitions 1");
    settled(&[&node]).await;
    drain(&node).await;

    let error = billing.run(&format!("sidecar --worker {} --consume ORDERS --partitions 1", worker.url), 2).await;
    assert!(error.contains("needs key hash = nats: start a new ring with another --platform"), "{error}");
}

#[tokio::test]
async fn the_documented_permissions_suffice() {
    consume_with_documented_permissions("").await;
    consume_with_documented_permissions("--message-key subject").await;
}

async fn consume_with_documented_permissions(extra_flags: &str) {
    let block = |page: &'static str| page.split_once("```conf\n").unwrap().1.split_once("```").unwrap().0;
    let of_stream = format!("publish: [\n{}", block(include_str!("../../../docs/reference/streams.md")));
    let users = include_str!("../../../nats/permissions.conf").replace("cache-platform", "billing");
    let users = users.replacen("publish: [", &of_stream, 1).replacen("users: [", "users: [\n{user: test}", 1);
    let server =
        NatsServer::start_with(ServerOptions { extra: format!("{users}\nno_auth_user: test"), ..Default::default() });
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    billing.add_orders(1, json!({})).await;
    let flags = "--consume ORDERS --partitions 1 --nats-user node --nats-password change-me-node --nats-inbox-prefix _INBOX_node";
    for round in 0..2 {
        let node = billing.sidecar("w1", &worker.url, &format!("{flags} {extra_flags}"));
        billing.publish_numbers(3, round..round + 1).await;
        shows(&node, "/metrics", "consumer_messages_total 3").await;
        drain(&node).await;
        assert!(!node.log().contains("Violation"), "{}", node.log());
    }

    assert_eq!(worker.received("/message").len(), 6);
}

#[tokio::test]
async fn a_mirror_drops_old_messages_only_if_its_origin_does() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    for (name, retention, discard, limit) in
        [("A", "limits", "old", 5), ("B", "limits", "new", -1), ("C", "workqueue", "old", -1)]
    {
        billing.add_stream(name, json!({ "retention": retention, "discard": discard, "max_msgs": 5 })).await;
        billing.run(&format!("prepare-stream {name} --into {name}2"), 0).await;
        assert_eq!(billing.api(&format!("STREAM.INFO.{name}2"), Value::Null).await["config"]["max_msgs"], limit);
    }
}
