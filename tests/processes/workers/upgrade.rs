//! Sidecars keep their state and their progress in a stream across an upgrade from release 0.3 and a rollback.

use std::path::Path;

use serde_json::json;

use super::fake_worker::FakeWorker;
use super::fixture::{LIMIT, WorkerRing, add, drain, settled, until};
use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::release::Release;

const KEYS: usize = 10;
const MESSAGES: usize = 600;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn this_version_and_0_3_resume_each_others_progress_and_repeat_no_message() {
    let old = Release::V0_3.program();
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    billing.add_orders(2, json!({})).await;
    billing.publish_numbers(KEYS, 0..(MESSAGES / KEYS) as u64).await;
    let worker = FakeWorker::start().await;
    // Messages finish out of order, so that the progress is more than one sequence number.
    worker.state().message_ms = 100;
    let arguments = format!("sidecar --node w1 --worker {} --consume ORDERS --partitions 2 --lease 30s", worker.url);

    for (program, thirds) in [(&*old, 1), (Path::new(PROGRAM), 2), (&*old, 3)] {
        let node = NodeProcess::spawn_command("w1", billing.command_of(program, &arguments));
        node.address().await;
        until("another third is handled", || worker.received("/message").len() >= MESSAGES * thirds / 3).await;
        drain(&node).await;
    }

    let mut handled = Vec::from_iter(worker.received("/message").iter().map(|message| message.number("ring-sequence")));
    handled.sort_unstable();
    assert_eq!(handled, Vec::from_iter(1..=MESSAGES as u64));
}

#[tokio::test]
async fn calls_and_state_pass_between_this_version_and_0_3() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let workers = [FakeWorker::start().await, FakeWorker::start().await];
    let start = |name, program: &Path, worker: &FakeWorker| {
        let arguments = format!("sidecar --node {name} --worker {} --partitions 1 --lease 30s", worker.url);
        NodeProcess::spawn_command(name, billing.command_of(program, &arguments))
    };

    let old = start("old", &Release::V0_3.program(), &workers[0]);
    settled(&[&old]).await;
    let new = start("new", Path::new(PROGRAM), &workers[1]);
    new.wait_ready(LIMIT).await;

    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Content-Type", "text/plain");
    let mut counts = 1..;

    for owner in ["new", "old", "new"] {
        billing.run(&format!("move 0 {owner} --wait 60s"), 0).await;

        for node in [&old, &new] {
            assert_eq!(add(node, "k", 1).await.json(), json!({ "count": counts.next() }));
        }

        // NATS picks a node at random.
        for count in counts.by_ref().take(10) {
            let request =
                billing.client.request_with_headers("billing.key.add.k", headers.clone(), r#"{"by":1}"#.into());
            assert_eq!(request.await.unwrap().payload, json!({ "count": count }).to_string());
        }
    }
}
