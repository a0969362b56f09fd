//! `prepare-stream`, and the checks of a stream when a node starts.

use serde_json::{Value, json};

use super::fake_worker::FakeWorker;
use super::fixture::{WorkerRing, drain, settled, shows, until};
use crate::common::nats_server::{NatsServer, ServerOptions};

fn transform(source: &str, destination: &str) -> Value {
    json!({ "src": source, "dest": destination })
}

#[tokio::test]
async fn an_unsuitable_stream_is_left_unchanged_and_the_suggested_command_fixes_it() {
    let good = transform("orders.*", "orders.{{partition(4,1)}}.{{wildcard(1)}}");
    let too_many = transform("orders.*", "{{partition(8,1)}}.orders.{{wildcard(1)}}");
    for (config, stored, problem) in [
        (json!({}), 0, "has no subject transform"),
        (json!({}), 2, "has no subject transform"),
        (json!({ "subject_transform": transform("orders.*", "o.$1") }), 0, "has no partition function"),
        (json!({ "subject_transform": transform("orders.*", "o.$1") }), 2, "has no partition function"),
        (json!({ "subject_transform": too_many }), 0, "has 8 partitions, not 4"),
        (json!({ "subject_transform": too_many }), 2, "has 8 partitions, not 4"),
        (json!({ "subject_transform": good, "subjects": ["orders.>"] }), 0, "accepts orders.>"),
        (json!({ "subject_transform": good, "subjects": ["orders.>"] }), 2, "accepts orders.>"),
        (json!({ "subject_transform": good, "max_consumers": 5 }), 2, "must allow 8 consumers"),
        (
            json!({ "subject_transform": good, "consumer_limits": { "inactive_threshold": 60_000_000_000_u64 } }),
            2,
            "inactive",
        ),
        (json!({ "retention": "workqueue" }), 2, "work-queue retention"),
    ] {
        let server = NatsServer::start();
        let billing = WorkerRing::new(server.url()).await;
        let worker = FakeWorker::start().await;
        billing.add_stream("ORDERS", config.clone()).await;
        billing.publish_numbers(1, 0..stored).await;
        let before = billing.api("STREAM.INFO.ORDERS", Value::Null).await;
        let error = billing.run(&format!("sidecar --worker {} --consume ORDERS --partitions 4", worker.url), 2).await;
        assert!(error.contains(problem), "{config}: {error}");
        let remedy = error.rsplit_once("run: nats-ring ").unwrap().1.replace('\'', "");
        assert!(billing.run(&format!("{remedy} --dry-run"), 0).await.starts_with("would "));
        let after = billing.api("STREAM.INFO.ORDERS", Value::Null).await;
        assert_eq!((&before["config"], &before["state"]), (&after["config"], &after["state"]));

        billing.run(&remedy, 0).await;
        let repeated = billing.run(&remedy, 0).await;
        assert_eq!(repeated.lines().count(), 1, "{repeated}");
        let _node = billing.sidecar("w1", &worker.url, repeated.rsplit_once(" with ").unwrap().1);
        billing.publish_numbers(1, stored..3).await;
        until(&format!("{config}, {remedy}: all messages arrive"), || worker.received("/message").len() == 3).await;
        assert_eq!(worker.received("/message")[0].headers["ring-key"], "k0");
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
    billing
        .api(
            "STREAM.UPDATE.ORDERS",
            json!({ "name": "ORDERS", "subjects": ["orders.*"], "subject_transform": transform }),
        )
        .await;

    let error = billing.run(&format!("sidecar --worker {} --consume ORDERS", worker.url), 2).await;
    assert!(error.contains("from before its subject transform, such as orders.old"), "{error}");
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
    let block = |page: &'static str| page.split_once("```conf\n").unwrap().1.split_once("```").unwrap().0;
    let of_stream = format!("publish: [\n{}", block(include_str!("../../../docs/guides/streams.md")));
    let users = include_str!("../../../nats/permissions.conf").replace("cache-platform", "billing");
    let users = users.replacen("publish: [", &of_stream, 1).replacen("users: [", "users: [\n{user: test}", 1);
    let server =
        NatsServer::start_with(ServerOptions { extra: format!("{users}\nno_auth_user: test"), ..Default::default() });
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    billing.add_orders(1, json!({})).await;
    let flags = "--consume ORDERS --partitions 1 --nats-user node --nats-password change-me-node --nats-inbox-prefix _INBOX_node";
    for round in 0..2 {
        let node = billing.sidecar("w1", &worker.url, flags);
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
