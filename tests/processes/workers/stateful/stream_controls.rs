//! With `--state`: skipping and redriving messages, and following the advice on unsuitable streams.

use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::streams::{ONE, ring_with_orders, start_one};
use crate::common::nats_server::{NatsCluster, old_server};
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, WorkerRing};

const FAIL: &str = r#""fail""#;
const WRITES_TO_STREAMS: &str = "--partitions 1 --publish events.* --consume ORDERS --dead-letter dead.x";

#[tokio::test]
async fn skipped_messages_are_logged_and_have_no_effect_after_a_drain_or_a_crash() {
    let mut ring = ring_with_orders().await;
    let flags = format!("--max-attempts 1 --sync --data-dir {}", ring.folder_of("w1").display());

    for payload in [FAIL, ONE, FAIL, r#"{"by":100}"#, ONE] {
        ring.billing.publish("orders.a", payload).await;
    }

    start_one(&mut ring, &flags).await;
    ring.billing.wait_for_line("stream status", "message 1 of key 'a'").await;
    ring.billing.run("stream skip 1", 0).await;
    ring.node("w1").wait_log("deliberately skipped a message", LIMIT).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    start_one(&mut ring, &flags).await;
    ring.wait_for_state("w1", "a", json!(1)).await;

    // During a pause, only the relay's record shows the skip.
    ring.billing.run("stream pause", 0).await;
    ring.billing.run("stream skip --to 5", 0).await;
    ring.node("w1").wait_log("deliberately skipped the unfinished", LIMIT).await;
    ring.cluster.take("w1").kill9();

    start_one(&mut ring, &flags).await;
    ring.billing.run("stream resume", 0).await;
    ring.billing.wait_for_stream_status(json!({ "position": 6, "blocked": [], "missed": [] })).await;

    assert_eq!(ring.state("w1", "a").await, 2);
    assert_eq!(ring.billing.stored_count("ORDERS").await, 5);
}

#[tokio::test]
async fn a_rebuild_of_lost_state_leaves_out_the_skipped_messages() {
    let mut ring = ring_with_orders().await;
    start_one(&mut ring, "").await;

    ring.billing.run("stream pause", 0).await;
    ring.billing.publish("orders.a", r#"{"by":100}"#).await;
    ring.billing.run("stream skip --to new", 0).await;
    ring.billing.run("stream resume", 0).await;

    ring.billing.publish("orders.a", ONE).await;
    ring.wait_for_state("w1", "a", json!(1)).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    // Without a data directory, each start is empty.
    start_one(&mut ring, "").await;
    ring.billing.publish("orders.a", ONE).await;
    ring.billing.wait_for_stream_status(json!({ "position": 4 })).await;

    assert_eq!(ring.state("w1", "a").await, 2);
}

#[tokio::test]
async fn a_rejected_ring_starts_once_the_advice_is_followed() {
    let mut ring = StatefulRing::new().await;
    let mirror = json!({ "subjects": [], "mirror": { "name": "ORDERS", "filter_subject": "orders.a" } });
    ring.billing.add_stream("ORDERS", json!({ "retention": "interest" })).await;
    ring.billing.add_stream("SOME", mirror).await;

    for (stream, advice) in [("SOME", "consume its origin with --filter"), ("ORDERS", "use limits retention")] {
        let node = NodeProcess::spawn_command("w1", ring.command("w1", &format!("--consume {stream}"), SCRIPTED));

        assert_eq!(node.wait_exit(LIMIT).await, Some(2));
        assert!(node.log().contains(advice));
    }

    ring.billing.nats("stream edit ORDERS --retention limits --force").await;
    start_one(&mut ring, "--filter orders.a").await;

    ring.billing.publish("orders.a", ONE).await;
    ring.wait_for_state("w1", "a", json!(1)).await;
}

#[tokio::test]
async fn the_advised_edits_make_a_stream_fit_for_published_messages() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("EVENTS", json!({ "no_ack": true, "sources": [{ "name": "ORDERS" }] })).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} --publish events.>"), SCRIPTED);
    ring.settled().await;

    let alert = ring.billing.wait_for_line("alerts", "EVENTS does not acknowledge messages").await;
    ring.respond("w1", "a", r#"{"state":1,"publish":[{"subject":"events.a","body":1}]}"#).await;
    ring.billing.follow(&alert).await;
    assert_eq!(ring.stored_messages("EVENTS", 1).await, ["1"]);

    let alert = ring.billing.wait_for_line("alerts", "EVENTS has no duplicate window").await;
    ring.billing.follow(&alert).await;
    ring.billing.wait_for_line("status", "billing: healthy").await;
}

#[tokio::test]
async fn a_rebuild_of_lost_state_applies_a_redriven_message_once() {
    const FLAGS: &str = "--dead-letter dead.x --max-attempts 1";

    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, FLAGS).await;

    ring.respond("w1", "a", r#"{"state":"not a number"}"#).await;
    ring.billing.publish("orders.a", ONE).await;
    ring.billing.wait_for_stream_status(json!({ "running": true, "position": 2 })).await;

    ring.respond("w1", "a", r#"{"state":0}"#).await;
    ring.billing.run("stream redrive", 0).await;
    ring.wait_for_state("w1", "a", json!(1)).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    start_one(&mut ring, FLAGS).await;
    ring.billing.publish("orders.a", r#"{"by":10}"#).await;
    ring.billing.wait_for_stream_status(json!({ "position": 4 })).await;

    assert_eq!(ring.state("w1", "a").await, 11);
}

async fn recreate_stream_with_blocked_message(mut ring: StatefulRing, flags: &str) {
    ring.billing.publish("orders.a", FAIL).await;

    start_one(&mut ring, flags).await;
    ring.billing.wait_for_line("stream status", "message 1 of key 'a'").await;
    ring.cluster.take("w1").drain(LIMIT).await;

    ring.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.publish("orders.a", ONE).await;

    start_one(&mut ring, flags).await;
    ring.billing.wait_for_stream_status(json!({ "paused": true, "read_through": 1, "blocked": [] })).await;
}

#[tokio::test]
async fn a_new_message_with_the_sequence_of_a_blocked_one_is_not_shown_as_blocked() {
    let ring = ring_with_orders().await;
    let flags = format!("--max-attempts 1 --data-dir {}", ring.folder_of("w1").display());

    recreate_stream_with_blocked_message(ring, &flags).await;
}

#[tokio::test]
async fn a_stream_that_is_recreated_while_the_state_is_lost_pauses_the_ring() {
    recreate_stream_with_blocked_message(ring_with_orders().await, "--max-attempts 1").await;
}

#[tokio::test]
async fn a_rebuild_does_not_miss_a_skipped_message_that_was_deleted() {
    let mut ring = ring_with_orders().await;
    for payload in [ONE, FAIL, ONE] {
        ring.billing.publish("orders.a", payload).await;
    }

    start_one(&mut ring, "--max-attempts 1").await;
    ring.billing.wait_for_line("stream status", "message 2 of key 'a'").await;
    ring.billing.run("stream skip 2", 0).await;
    ring.wait_for_state("w1", "a", json!(2)).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    ring.billing.api("STREAM.MSG.DELETE.ORDERS", json!({ "seq": 2 })).await;
    start_one(&mut ring, "").await;

    ring.wait_for_state("w1", "a", json!(2)).await;
    ring.billing.wait_for_stream_status(json!({ "paused": false, "missed": [] })).await;
}

#[tokio::test]
async fn a_redrive_replaces_an_original_that_waits_in_a_rebuild() {
    const FLAGS: &str = "--dead-letter dead.x --max-attempts 1";

    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, FLAGS).await;

    ring.respond("w1", "a", r#"{"state":"not a number"}"#).await;
    ring.billing.publish("orders.a", ONE).await;
    ring.billing.wait_for_stream_status(json!({ "position": 2 })).await;
    ring.billing.run("stream pause", 0).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    start_one(&mut ring, FLAGS).await;
    ring.billing.wait_for_stream_status(json!({ "running": true, "position": 1, "read_through": 1 })).await;
    ring.billing.run("stream redrive", 0).await;
    ring.billing.wait_for_stream_status(json!({ "position": 2, "read_through": 2 })).await;

    ring.billing.run("stream resume", 0).await;
    ring.billing.wait_for_stream_status(json!({ "position": 3 })).await;
    assert_eq!(ring.state("w1", "a").await, 1);
}

#[tokio::test]
async fn a_replicated_stream_of_the_oldest_server_takes_a_rejected_message_after_its_duplicate_window() {
    let servers = NatsCluster::start_program(&old_server("2.11.11"), "");
    servers.connect().await;

    let mut ring = StatefulRing::new().await;
    ring.billing = WorkerRing::new(servers.url()).await;
    ring.billing.add_stream("EVENTS", json!({ "num_replicas": 3, "max_msgs": 1, "discard": "new" })).await;
    ring.billing.publish("events.other", "0").await;

    ring.spawn("w1", &format!("--partitions 1 {PATIENT} --publish events.>"), SCRIPTED);
    ring.settled().await;
    ring.respond("w1", "a", r#"{"state":1,"publish":[{"subject":"events.a","body":1}]}"#).await;
    ring.billing.wait_for_line("alerts", "duplicate window has passed").await;

    ring.billing.nats("stream edit EVENTS --max-msgs 10 --dupe-window 5s --force").await;
    assert_eq!(ring.stored_messages("EVENTS", 2).await, ["0", "1"]);
}

/// Returns the alert's line, once it has `detail` and the ring is degraded because of it.
async fn wait_for_unsafe_stream(ring: &StatefulRing, detail: &str) -> String {
    let alert = ring.billing.wait_for_line("alerts", detail).await;
    ring.billing.wait_for_output("status", &["billing: degraded", "alert stream-unsafe is active"]).await;

    alert
}

#[tokio::test]
async fn on_a_cluster_a_ring_is_degraded_until_its_messages_and_dead_letters_have_three_replicas() {
    let servers = NatsCluster::start();
    servers.connect().await;

    let mut ring = StatefulRing::new().await;
    ring.billing = WorkerRing::new(servers.url()).await;

    for stream in ["ORDERS", "EVENTS", "DEAD"] {
        ring.billing.add_stream(stream, json!({})).await;
    }

    ring.spawn("w1", &format!("{WRITES_TO_STREAMS} {PATIENT}"), SCRIPTED);
    ring.settled().await;

    for stream in ["EVENTS", "DEAD"] {
        let alert = wait_for_unsafe_stream(&ring, &format!("stream {stream} has 1 of 3 replicas")).await;
        ring.billing.follow(&alert).await;
    }

    ring.billing.wait_for_line("status", "billing: healthy").await;
}

#[tokio::test]
async fn on_a_single_server_a_ring_is_degraded_only_while_its_messages_are_in_memory() {
    let mut ring = StatefulRing::new().await;

    for (stream, storage) in [("ORDERS", "file"), ("EVENTS", "memory"), ("DEAD", "file")] {
        ring.billing.add_stream(stream, json!({ "storage": storage })).await;
    }

    ring.spawn("w1", &format!("{WRITES_TO_STREAMS} {PATIENT}"), SCRIPTED);
    ring.settled().await;
    wait_for_unsafe_stream(&ring, "stream EVENTS can lose messages when its servers stop").await;

    ring.billing.nats("stream rm EVENTS --force").await;
    ring.billing.nats("stream add EVENTS --subjects events.* --defaults").await;
    ring.billing.wait_for_line("status", "billing: healthy").await;
}
