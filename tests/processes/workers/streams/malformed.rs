//! Stored messages with malformed headers or subjects keep their bytes, and cost the sidecar no connection. They reach
//! the worker unless their key is not UTF-8.

use serde_json::json;

use crate::common::cli::selected_program;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::unreadable::{MALFORMED_HEADERS, RawClient, RawMessage};
use crate::workers::consumer_group::ConsumerGroup;
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::{LIMIT, shows};

/// Müller and Möller in Latin-1.
const LATIN_1_NAMES: [&[u8]; 2] = [b"M\xfcller", b"M\xf6ller"];

async fn start_sidecar(group: &ConsumerGroup, worker: &FakeWorker, flags: &str) -> NodeProcess {
    let url = &worker.url;
    let arguments = format!("sidecar --node w1 --worker {url} --consume ORDERS --partitions 1 --lease 30s {flags}");
    let node = NodeProcess::spawn_command("w1", group.billing.command_of(&selected_program(), &arguments));
    node.wait_ready(LIMIT).await;

    node
}

#[track_caller]
fn assert_has_header(message: &RawMessage, name: &str, value: &[u8]) {
    let line = [b"\r\n", name.as_bytes(), b": ", value, b"\r\n"].concat();
    let content = &message.content;

    assert!(content.windows(line.len()).any(|window| window == line), "{name} in {}", content.escape_ascii());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_are_not_utf_8_become_dead_letters_instead_of_one_key() {
    let [relayed, prepared] = ConsumerGroup::both_ways(NatsServer::start, json!({})).await;
    let by_header = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;

    for (group, key) in
        [(relayed, "--message-key token:2"), (prepared, ""), (by_header, "--message-key header:User,token:1")]
    {
        group.billing.add_stream("DEAD", json!({})).await;
        let worker = FakeWorker::start().await;
        let node = start_sidecar(&group, &worker, &format!("--dead-letter dead.x {key}")).await;

        let mut client = RawClient::connect(&group.cluster.server);
        for name in LATIN_1_NAMES.into_iter().chain(["M\u{fffd}ller".as_bytes()]) {
            client.publish(&[b"orders.", name].concat(), b"", &[b"User: ", name].concat());
        }
        client.flush();

        assert_eq!(worker.accepted_sequences(1).await, [3], "{key}");
        shows(&node, "/metrics", "consumer_dead_letters_total 2").await;
        assert_eq!(worker.accepted_sequences(1).await, [3], "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_and_its_redriven_message_keep_bytes_that_are_not_utf_8() {
    let [name, other_name] = LATIN_1_NAMES;
    let subject = [b"orders.", name].concat();

    // A redrive reads the letters of these two kinds of stream in different ways.
    for retention in ["limits", "workqueue"] {
        let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
        group.billing.add_stream("DEAD", json!({ "retention": retention })).await;

        let worker = FakeWorker::rejecting("?").await;
        let flags = "--dead-letter dead.x --max-attempts 1 --message-key token:1";
        let node = start_sidecar(&group, &worker, flags).await;

        let mut client = RawClient::connect(&group.cluster.server);
        client.subscribe("dead.x");
        client.publish(&subject, b"", &[b"User: ", other_name, b"\r\nTwo Words: b"].concat());

        let letter = client.next_message();
        assert_has_header(&letter, "Ring-Subject", &subject);

        shows(&node, "/metrics", "consumer_dead_letters_total 1").await;
        group.billing.wait_for_stream_status(json!({ "running": true })).await;

        client.subscribe("orders.*");
        group.billing.run("stream redrive", 0).await;

        let redriven = client.next_message();
        assert_eq!(redriven.subject, subject);

        for message in [letter, redriven] {
            assert_has_header(&message, "User", other_name);
            assert_has_header(&message, "Two Words", b"b");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_stream_messages_are_delivered_without_a_reconnect() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let worker = FakeWorker::start().await;
    let node = start_sidecar(&group, &worker, "--message-key token:1").await;

    let mut client = RawClient::connect(&group.cluster.server);
    for header in MALFORMED_HEADERS {
        client.publish(b"orders.k", b"", header);
    }

    client.publish(b"orders.Zo\xeb", b"", b"A: b");
    client.publish(b"orders.k", b"", b"A: b");
    client.flush();

    let mut sequences = worker.accepted_sequences(6).await;
    sequences.sort_unstable();
    assert_eq!(sequences, [1, 2, 3, 4, 5, 6]);
    assert!(!node.log().contains("connection to NATS"), "{}", node.log());
}
