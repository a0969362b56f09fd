//! Dead letters and the stream commands work with the permissions that release 0.4 needed.

use serde_json::json;

use super::leaf::HubAndLeaf;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::workers::consumer_group::{ConsumerGroup, server_with, wait_for_dead_letters, wait_for_warning};
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::{LIMIT, drain, shows};

const AS_NODE: &str = "--nats-user node --nats-password change-me-node --nats-inbox-prefix _INBOX_node";
const AS_OPS: &str = "--nats-user ops --nats-password change-me-ops --nats-inbox-prefix _INBOX_ops";
const AS_ROUTER: &str = "--nats-user router --nats-password change-me-router --nats-inbox-prefix _INBOX_app";

/// What release 0.4 documented for a node that consumes `ORDERS`.
const PERMISSIONS_OF_0_4: &str = r#"
    "$JS.API.STREAM.INFO.ORDERS", "$JS.API.STREAM.MSG.GET.ORDERS", "$JS.API.CONSUMER.NAMES.ORDERS"
    "$JS.API.CONSUMER.CREATE.ORDERS.*", "$JS.API.CONSUMER.INFO.ORDERS.*", "$JS.API.CONSUMER.DELETE.ORDERS.*"
    "$JS.API.CONSUMER.MSG.NEXT.ORDERS.*", "$JS.ACK.ORDERS.>", "$JS.ACK.*.*.ORDERS.>", "$JS.API.STREAM.NAMES"
"#;

fn permissions_on_letters() -> String {
    PERMISSIONS_OF_0_4.replace("ORDERS", "DEAD")
}

/// Has the documented users. The node may also publish to the `further` subjects.
fn server_allowing(further: &str) -> NatsServer {
    const LAST_OF_OPS: &str = r#""billing.node.stream-control""#;

    let of_node = format!("publish: [{PERMISSIONS_OF_0_4}{further}\"dead.x\"");
    let for_redrive = r#""$JS.API.STREAM.MSG.DELETE.DEAD", "orders.*""#;
    let of_ops = format!("{LAST_OF_OPS}{PERMISSIONS_OF_0_4}{}{for_redrive}", permissions_on_letters());

    let users = include_str!("../../../../nats/permissions.conf").replace("cache-platform", "billing");
    let users = users.replacen("publish: [", &of_node, 1).replacen(LAST_OF_OPS, &of_ops, 1);
    let users = users.replacen("users: [", "users: [\n{user: test}", 1);

    server_with(&format!("{users}\nno_auth_user: test"))
}

fn start_node(group: &ConsumerGroup, worker: &FakeWorker) -> NodeProcess {
    let flags = format!("--consume ORDERS --partitions 1 --lease 30s --dead-letter dead.x --max-attempts 1 {AS_NODE}");
    group.billing.sidecar("w1", &worker.url, &flags)
}

#[tokio::test]
async fn a_node_that_may_not_inspect_the_stream_stores_letters_and_says_what_to_allow() {
    let mut group = ConsumerGroup::unprepared(server_allowing(""), 1, json!({})).await;
    group.billing.add_stream("DEAD", json!({})).await;
    group.publish_many("orders.k", "fail", 3).await;

    let worker = FakeWorker::rejecting("fail").await;
    let node = start_node(&group, &worker);
    shows(&node, "/metrics", "consumer_dead_letters_total 3").await;

    let warning = node.wait_log("cannot check that dead letters are kept", LIMIT).await;
    let warning = warning.replace("<their stream>", "DEAD");
    let subjects = warning.split([' ', ',']).filter(|word| word.starts_with("$JS."));
    let allowed = Vec::from_iter(subjects.chain(["dead.x"]).map(|subject| format!("{subject:?}")));

    group.cluster.server.edit_config(r#""dead.x""#, &allowed.join(", "));
    drain(&node).await;

    // Telling a deleted letter from a stored one needs the most permissions.
    let node = start_node(&group, &worker);
    node.wait_ready(LIMIT).await;
    group.billing.api("STREAM.MSG.DELETE.DEAD", json!({ "seq": 2 })).await;
    group.billing.run(&format!("stream replay --from oldest {AS_OPS}"), 0).await;

    shows(&node, "/metrics", "consumer_dead_letters_total 3").await;
    assert_eq!(group.billing.stored_count("DEAD").await, 3);
    assert!(!node.log().contains("Violation"));
}

#[tokio::test]
async fn a_node_that_may_not_list_consumers_still_notices_that_there_is_none() {
    let group = ConsumerGroup::unprepared(server_allowing(&permissions_on_letters()), 1, json!({})).await;
    group.billing.add_stream("DEAD", json!({ "retention": "interest" })).await;
    group.billing.publish("orders.k", "fail").await;

    let worker = FakeWorker::rejecting("fail").await;
    let node = start_node(&group, &worker);

    assert!(node.wait_log("message 1 of key", LIMIT).await.contains("has interest retention"));
}

#[tokio::test]
async fn the_documented_operator_can_redrive_and_see_the_status() {
    let group = ConsumerGroup::unprepared(server_allowing(""), 1, json!({})).await;
    let billing = &group.billing;
    billing.add_stream("DEAD", json!({})).await;
    billing.publish("orders.k", "fail").await;

    let ring = group.join_with_dead_letters("a").await;
    wait_for_dead_letters(&ring, 1).await;
    billing.wait_for_stream_status(json!({ "running": true })).await;

    billing.run(&format!("stream redrive {AS_OPS}"), 0).await;
    wait_for_dead_letters(&ring, 2).await;
    ring.shutdown().await.unwrap();

    assert!(billing.run(&format!("stream status {AS_OPS}"), 0).await.contains("3, read through 2"));
    assert!(billing.run(&format!("status {AS_OPS}"), 0).await.contains("ORDERS, lag 0"));
}

#[tokio::test]
async fn letters_are_stored_through_a_leaf_link_that_does_not_pass_their_inspection() {
    let servers = HubAndLeaf::start(None, r#"deny_exports: ["$JS.hub.API.STREAM.INFO.DEAD"]"#);
    let nats = servers.through_leaf();

    let group = ConsumerGroup::unprepared(servers.hub, 1, json!({})).await;
    group.billing.add_stream("DEAD", json!({})).await;
    group.billing.publish("orders.k", "fail").await;

    let ring = group.consumer().dead_letter("dead.x").start(group.node("a", nats)).await.unwrap();
    wait_for_dead_letters(&ring, 1).await;

    assert_eq!(group.billing.stored_count("DEAD").await, 1);
    wait_for_warning(&ring, "cannot check that dead letters are kept").await;
}

#[tokio::test]
async fn a_user_who_may_not_query_nodes_sees_that_the_ring_is_running() {
    let group = ConsumerGroup::unprepared(server_allowing(""), 1, json!({})).await;
    let billing = &group.billing;
    billing.add_stream("DEAD", json!({})).await;

    let _ring = group.join_with_dead_letters("a").await;
    billing.wait_for_stream_status(json!({ "running": true })).await;

    let status = billing.run(&format!("stream status {AS_ROUTER}"), 0).await;
    assert!(status.contains("ORDERS") && !status.contains("no node is running"), "{status}");
}

#[tokio::test]
async fn a_user_who_may_not_query_nodes_sees_that_the_last_one_has_crashed() {
    let group = ConsumerGroup::unprepared(server_allowing(""), 1, json!({})).await;
    let billing = &group.billing;

    let worker = FakeWorker::rejecting("fail").await;
    let node = billing.sidecar("w1", &worker.url, "--consume ORDERS --partitions 1 --lease 30s");
    billing.wait_for_stream_status(json!({ "running": true })).await;
    node.kill9();

    let status = tokio::process::Command::from(billing.command(&format!("status {AS_ROUTER}"))).output().await.unwrap();
    let text = String::from_utf8_lossy(&status.stdout);
    assert!(text.contains("billing: unavailable") && text.contains("does not let this user"), "{status:?}");
}
