//! `POST /messages` to a worker without state.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::fake_worker::{FakeWorker, Fault};
use super::fixture::{LIMIT, WorkerRing, settled, shows, until};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;

/// Commands run in `examples/workers`.
pub const CLOSING_WORKER: &str = "python3 ../../tests/processes/workers/apps/closes_connections.py";
const FLAGS: &str = "--consume ORDERS --partitions 1 --lease 10s --worker-timeout 20s --dead-letter dead.x";

async fn start(server: &NatsServer, batch_size: usize) -> (WorkerRing, FakeWorker) {
    let billing = WorkerRing::new(server.url()).await;
    billing.add_stream("ORDERS", json!({})).await;
    billing.add_stream("DEAD", json!({})).await;

    let worker = FakeWorker::rejecting("poison").await;
    worker.state().batch_size = batch_size;

    (billing, worker)
}

fn batches(worker: &FakeWorker) -> Vec<Vec<Value>> {
    worker.received("/messages").iter().map(|request| serde_json::from_str(&request.body).unwrap()).collect()
}

#[tokio::test]
async fn a_backlog_arrives_in_full_batches_with_one_message_per_key() {
    let server = NatsServer::start();
    let (billing, worker) = start(&server, 50).await;
    billing.publish_numbers(200, 0..5).await;

    let _node = billing.sidecar("w1", &worker.url, &format!("{FLAGS} --concurrency 2"));
    assert_eq!(BTreeSet::from_iter(worker.accepted_sequences(1000).await).len(), 1000);

    let batches = batches(&worker);
    assert_eq!(batches.iter().map(Vec::len).max(), Some(50));

    for batch in &batches {
        assert_eq!(BTreeSet::from_iter(batch.iter().map(|item| item["key"].as_str())).len(), batch.len());
    }

    let of_one_key = batches.iter().flatten().filter(|item| item["key"] == "orders.k0");
    assert_eq!(Vec::from_iter(of_one_key.map(|item| item["body"].clone())), [0, 1, 2, 3, 4]);

    for field in ["partition", "epoch", "token"] {
        assert_eq!(batches[0][0][field], worker.grants()[0][field]);
    }
}

#[tokio::test]
async fn a_batch_fits_the_limit_of_express_and_a_larger_message_travels_alone() {
    let server = NatsServer::start();
    let (billing, worker) = start(&server, 500).await;

    for key in 0..100 {
        let bytes = if key == 50 { 200_000 } else { 5000 };
        billing.publish(&format!("orders.k{key}"), &"x".repeat(bytes)).await;
    }

    let node = billing.sidecar("w1", &worker.url, FLAGS);
    shows(&node, "/metrics", "consumer_messages_total 100\n").await;

    let large = worker.received("/messages").into_iter().filter(|request| request.body.len() > 100_000);
    assert_eq!(Vec::from_iter(large.map(|request| request.json().as_array().unwrap().len())), [1]);
    assert!(batches(&worker).iter().any(|batch| batch.len() > 10));
}

#[tokio::test]
async fn poison_in_every_batch_counts_only_against_itself() {
    let server = NatsServer::start();
    let (billing, worker) = start(&server, 500).await;

    for number in 0..600 {
        let body = if number % 20 == 0 { "poison" } else { "1" };
        billing.publish(&format!("orders.k{}", number % 97), body).await;
    }

    let node = billing.sidecar("w1", &worker.url, &format!("{FLAGS} --max-attempts 1"));
    for count in ["messages_total 570\n", "dead_letters_total 30\n", "failures_total 30\n"] {
        shows(&node, "/metrics", &format!("consumer_{count}")).await;
    }

    assert_eq!(worker.accepted_sequences(570).await.len(), 570);
    assert!(batches(&worker).iter().flatten().all(|item| item["attempt"] == 1));
    assert!(node.log().contains("a batch failed"));
}

#[tokio::test]
async fn after_503_or_a_missing_route_messages_stay_in_batches_for_three_attempts() {
    tokio::join!(assert_retried_after(503), assert_retried_after(404));
}

async fn assert_retried_after(status: u16) {
    let server = NatsServer::start();
    let (billing, worker) = start(&server, 500).await;
    worker.state().faults.insert("/message", Fault::Status(status));
    billing.publish_numbers(50, 0..1).await;

    let node = billing.sidecar("w1", &worker.url, &format!("{FLAGS} --max-attempts 1"));
    let largest_at =
        |attempt: u32| batches(&worker).iter().filter(|batch| batch[0]["attempt"] == attempt).map(Vec::len).max();

    until("the fourth attempts have begun", || largest_at(4).is_some()).await;
    worker.state().faults.clear();

    shows(&node, "/metrics", "consumer_messages_total 50\n").await;
    assert!(largest_at(2) > Some(1));
    assert_eq!(largest_at(4), Some(1));
}

/// The worker responds to these paths with these statuses. It accepts the message once that has been retried.
async fn assert_no_dead_letter(statuses: &[(&'static str, u16)]) {
    let server = NatsServer::start();
    let (billing, worker) = start(&server, 500).await;
    let node = billing.sidecar("w1", &worker.url, &format!("{FLAGS} --max-attempts 1"));
    settled(&[&node]).await;

    worker.state().faults.extend(statuses.iter().map(|(path, status)| (*path, Fault::Status(*status))));
    billing.publish_numbers(1, 0..1).await;

    until("the message is retried", || batches(&worker).iter().any(|batch| batch[0]["attempt"] == 2)).await;
    worker.state().faults.remove("/message");

    shows(&node, "/metrics", "consumer_messages_total 1\n").await;
    assert_eq!(billing.stored_count("DEAD").await, 0);
}

#[tokio::test]
async fn a_redirect_makes_no_dead_letter() {
    assert_no_dead_letter(&[("/message", 307)]).await;
}

#[tokio::test]
async fn an_error_of_an_unhealthy_worker_makes_no_dead_letter() {
    assert_no_dead_letter(&[("/message", 500), ("/health", 503)]).await;
}

#[tokio::test]
async fn a_message_that_restarts_the_worker_is_in_only_one_batch() {
    let server = NatsServer::start();
    let (billing, worker) = start(&server, 500).await;
    billing.publish_numbers(10, 0..1).await;
    billing.publish("orders.bad", "fatal").await;
    billing.publish_numbers(20, 1..2).await;

    let node = billing.sidecar("w1", &worker.url, &format!("{FLAGS} --max-attempts 1"));
    shows(&node, "/metrics", "consumer_dead_letters_total 1\n").await;

    let fatal = batches(&worker).into_iter().filter(|batch| batch.iter().any(|item| item["key"] == "orders.bad"));
    assert_eq!(Vec::from_iter(fatal.map(|batch| batch.len() > 1)), [true, false, false, false]);
}

/// Waits until the node, whose worker is `CLOSING_WORKER`, has consumed `count` messages.
pub async fn assert_interrupted_batches_are_repeated_whole(node: &NodeProcess, count: usize) {
    shows(node, "/metrics", &format!("consumer_messages_total {count}\n")).await;
    node.drain(LIMIT).await;

    let log = node.log();
    assert!(!log.contains("a batch failed"));

    let interrupted = Vec::from_iter(log.lines().filter_map(|line| line.strip_prefix("closed the connection of ")));
    assert!(!interrupted.is_empty());

    for sequences in interrupted {
        assert!(log.contains(&format!("handled {sequences}")), "{sequences}");
    }
}

#[tokio::test]
async fn a_batch_whose_kept_alive_connection_closes_is_sent_again_whole() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    billing.add_stream("ORDERS", json!({})).await;
    billing.add_stream("DEAD", json!({})).await;
    billing.publish_numbers(20, 0..5).await;

    let url = format!("http://127.0.0.1:{}", free_ports(1)[0]);
    let node = billing.sidecar("w1", &url, &format!("{FLAGS} -- {CLOSING_WORKER}"));

    assert_interrupted_batches_are_repeated_whole(&node, 100).await;
}
