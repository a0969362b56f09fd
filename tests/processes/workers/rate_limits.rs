//! A worker without `--state` that limits its rate.

use std::time::Duration;

use super::fake_worker::{FakeWorker, Fault};
use super::fixture::{LIMIT, WorkerRing, add, settled, until};
use crate::common::nats_server::NatsServer;

#[tokio::test]
async fn callers_get_the_workers_retry_after_through_any_node() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;
    worker.state().faults.insert("/call/add", Fault::RateLimit("3600"));

    let flags = "--partitions 1 --lease 10s --worker-timeout 20s";
    let nodes = ["w1", "w2"].map(|name| billing.sidecar(name, &worker.url, flags));
    settled(&nodes.each_ref()).await;

    for node in &nodes {
        let answer = add(node, "a", 1).await;

        assert_eq!(answer.json()["error"]["code"], "overloaded");
        assert_eq!((answer.status, answer.header("retry-after")), (429, "3600"));
    }

    let response = billing.client.request("billing.add", r#"{"key":"a","by":1}"#.into()).await.unwrap();
    assert_eq!(response.headers.unwrap().get("Retry-After").unwrap().as_str(), "3600");
}

#[tokio::test]
async fn a_worker_that_sheds_its_calls_and_health_checks_keeps_its_state() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    let node = billing.sidecar("w1", &worker.url, "--partitions 1 --lease 10s --worker-timeout 3s");
    settled(&[&node]).await;
    assert_eq!(add(&node, "a", 7).await.json()["count"], 7);

    worker.state().faults.extend([("/health", Fault::Shed), ("/call/add", Fault::Shed)]);

    // Twice the worker timeout.
    for _ in 0..60 {
        assert_eq!(add(&node, "a", 1).await.status, 429);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    worker.state().faults.clear();
    assert_eq!(add(&node, "a", 1).await.json()["count"], 8);
}

#[tokio::test]
async fn an_idle_worker_whose_rate_limiter_rejects_its_health_checks_keeps_its_state() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    let node = billing.sidecar("w1", &worker.url, "--partitions 1 --lease 10s --worker-timeout 3s");
    settled(&[&node]).await;
    assert_eq!(add(&node, "a", 7).await.json()["count"], 7);

    worker.state().faults.insert("/health", Fault::Shed);

    // There are at most five checks a second, so these take twice the worker timeout.
    let checks = worker.state().health_checks + 30;
    until("the checks are rejected", || worker.state().health_checks >= checks).await;

    worker.state().faults.clear();
    assert_eq!(add(&node, "a", 1).await.json()["count"], 8);
}

#[tokio::test]
async fn a_worker_behind_a_rate_limiter_fails_once_it_leaves_a_call_unanswered() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    let node = billing.sidecar("w1", &worker.url, "--partitions 1 --lease 10s --worker-timeout 3s --call-timeout 1s");
    settled(&[&node]).await;

    worker.state().faults.extend([("/health", Fault::Shed), ("/call/add", Fault::Hang)]);
    assert_ne!(add(&node, "a", 1).await.status, 200);

    node.wait_log("the worker failed its health checks", LIMIT).await;
}
