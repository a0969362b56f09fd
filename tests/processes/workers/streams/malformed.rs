//! Stored messages with malformed headers or subjects reach the worker, and cost the sidecar no connection.

use serde_json::json;

use crate::common::cli::selected_program;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::unreadable::{MALFORMED_HEADERS, RawClient};
use crate::workers::consumer_group::ConsumerGroup;
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::LIMIT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_stream_messages_are_delivered_without_a_reconnect() {
    let group = ConsumerGroup::unprepared(NatsServer::start(), 1, json!({})).await;
    let worker = FakeWorker::start().await;
    let arguments = format!("sidecar --node w1 --worker {} --consume ORDERS --partitions 1 --lease 30s", worker.url);
    let node = NodeProcess::spawn_command("w1", group.billing.command_of(&selected_program(), &arguments));
    node.wait_ready(LIMIT).await;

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
