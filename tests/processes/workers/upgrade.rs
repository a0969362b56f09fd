//! Sidecars keep their state and their progress in a stream across an upgrade and a rollback.

mod blocked;
mod stateful;

use std::cell::Cell;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::fake_worker::FakeWorker;
use super::fixture::{LIMIT, WorkerRing, add, drain, settled, until};
use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;

const KEYS: usize = 10;
const MESSAGES: usize = 600;
/// The nodes of a rolling upgrade.
const NODES: [&str; 2] = ["w1", "w2"];
/// A round has one message for each key. After each replaced node, the ring handles this many.
const ROUNDS_PER_STEP: u64 = 10;

/// Drains a node, starts `command` in its place, and waits until both nodes serve.
async fn replace(nodes: &mut [NodeProcess; 2], index: usize, command: Command) {
    drain(&nodes[index]).await;
    nodes[index] = NodeProcess::spawn_command(NODES[index], command);
    settled(&[&nodes[0], &nodes[1]]).await;
}

/// Waits until a running load has added `ROUNDS_PER_STEP` to `rounds`.
async fn wait_for_more(rounds: &Cell<u64>) {
    let goal = rounds.get() + ROUNDS_PER_STEP;
    until("the load advances", || rounds.get() >= goal).await;
}

/// Asserts that the worker got the numbers below `rounds` for each key, once and in order.
fn assert_once_in_order(worker: &FakeWorker, rounds: u64) {
    let messages = worker.received("/message");
    let expected = Vec::from_iter((0..rounds).map(|number| number.to_string()));

    for key in 0..KEYS {
        let subject = format!("orders.k{key}");
        let of_key = messages.iter().filter(|message| message.headers["ring-subject"] == subject);
        assert_eq!(Vec::from_iter(of_key.map(|message| message.body.clone())), expected, "{subject}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_resumes_the_progress_of_the_others_relay() {
    const ROUNDS: u64 = (MESSAGES / KEYS) as u64;

    let old = previous_program();
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    billing.add_stream("ORDERS", json!({})).await;

    let worker = FakeWorker::start().await;
    worker.state().message_ms = 100;
    let arguments = format!("sidecar --node w1 --worker {} --consume ORDERS --partitions 2 --lease 30s", worker.url);

    // Each program gets new messages. The first two stop halfway, and so store a list of unfinished ones.
    for (program, third, sixths) in [(&*old, 0, 1), (Path::new(PROGRAM), 1, 3), (&*old, 2, 6)] {
        billing.publish_numbers(KEYS, ROUNDS * third / 3..ROUNDS * (third + 1) / 3).await;

        let node = NodeProcess::spawn_command("w1", billing.command_of(program, &arguments));
        node.wait_ready(LIMIT).await;
        until("enough is handled", || worker.received("/message").len() >= MESSAGES * sixths / 6).await;
        drain(&node).await;
    }

    assert_once_in_order(&worker, ROUNDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_and_rollback_of_a_relay_handles_each_message_once_in_order() {
    /// The publisher stays this many rounds ahead, so that each move meets unfinished messages.
    const BACKLOG: u64 = 5;

    let old = previous_program();
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    billing.add_stream("ORDERS", json!({})).await;

    let worker = FakeWorker::start().await;
    worker.state().message_ms = 40;
    let handled_rounds = || (worker.received("/message").len() / KEYS) as u64;

    // The nodes share the worker, so that its log has the order of all messages.
    let flags = format!("--worker {} --consume ORDERS --partitions 4 --lease 30s", worker.url);
    let command = |program: &Path, name: &str| billing.command_of(program, &format!("sidecar --node {name} {flags}"));
    let mut nodes = NODES.map(|name| NodeProcess::spawn_command(name, command(old.as_path(), name)));
    settled(&[&nodes[0], &nodes[1]]).await;

    let rounds = Cell::new(0_u64);
    let is_done = Cell::new(false);

    let load = async {
        while !is_done.get() {
            billing.publish_numbers(KEYS, rounds.get()..rounds.get() + 1).await;
            rounds.set(rounds.get() + 1);
            until("the backlog is short", || handled_rounds() + BACKLOG >= rounds.get()).await;
        }
    };

    let steps = async {
        wait_for_more(&rounds).await;

        for program in [Path::new(PROGRAM), old.as_path()] {
            for (index, name) in NODES.into_iter().enumerate() {
                replace(&mut nodes, index, command(program, name)).await;
                wait_for_more(&rounds).await;
            }
        }

        is_done.set(true);
    };

    tokio::join!(load, steps);
    until("all messages are handled", || handled_rounds() >= rounds.get()).await;
    assert_once_in_order(&worker, rounds.get());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_resumes_the_others_progress_in_a_prepared_stream() {
    let old = previous_program();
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_and_state_pass_between_the_versions() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let workers = [FakeWorker::start().await, FakeWorker::start().await];
    let start = |name, program: &Path, worker: &FakeWorker| {
        let arguments = format!("sidecar --node {name} --worker {} --partitions 1 --lease 30s", worker.url);
        NodeProcess::spawn_command(name, billing.command_of(program, &arguments))
    };

    let old = start("old", &previous_program(), &workers[0]);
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
