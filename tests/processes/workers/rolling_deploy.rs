//! Rolling deploys of sidecars: drains under slow and nested calls, and workers whose operations differ.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::fixture::{LIMIT, WorkerRing, drain, settled, until};
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;

/// A worker for a ring with one partition, which counts its calls.
#[derive(Default)]
struct Worker {
    operations: Vec<&'static str>,
    /// The URL of its sidecar's calls.
    sidecar: OnceLock<String>,
    count: AtomicU64,
}

async fn call(url: &str, operation: &str, key: &str) -> Answer {
    Http::new().post(&format!("{url}/{operation}"), &json!({ "key": key })).await.unwrap()
}

async fn respond(State(worker): State<Arc<Worker>>, uri: Uri, body: String) -> impl IntoResponse {
    let mut status = StatusCode::OK;
    match uri.path() {
        "/call/slow" => sleep(Duration::from_secs(4)).await,
        "/call/nested" => {
            sleep(Duration::from_millis(200)).await;
            status = call(worker.sidecar.get().unwrap(), "get", "inner").await.status.try_into().unwrap();
        }
        "/restore" => worker.count.store(body.parse().unwrap(), SeqCst),
        _ => {}
    }

    if matches!(uri.path(), "/call/slow" | "/call/nested") && status.is_success() {
        worker.count.fetch_add(1, SeqCst);
    }

    let response = match uri.path() {
        "/health" => json!({ "operations": worker.operations, "hooks": ["snapshot", "restore"] }),
        _ => json!(worker.count.load(SeqCst)),
    };

    (status, [("ring-instance", "1"), ("content-type", "application/json")], response.to_string())
}

/// Two sidecars. The first owns the only partition.
struct Deployment {
    cluster: Cluster,
    billing: WorkerRing,
    workers: [Arc<Worker>; 2],
    _servers: Vec<AbortOnDropHandle<()>>,
}

impl Deployment {
    async fn start(operations: [&[&'static str]; 2]) -> Self {
        let server = NatsServer::start();
        let billing = WorkerRing::new(server.url()).await;
        let workers = operations.map(|names| Arc::new(Worker { operations: names.to_vec(), ..Worker::default() }));
        let mut nodes = Vec::new();
        let mut servers = Vec::new();

        for (name, worker) in ["w1", "w2"].into_iter().zip(&workers) {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let router = axum::Router::new().fallback(respond).with_state(worker.clone());
            servers.push(AbortOnDropHandle::new(tokio::spawn(async { axum::serve(listener, router).await.unwrap() })));

            let node = billing.sidecar(name, &url, "--partitions 1 --lease 30s");
            node.wait_ready(LIMIT).await;
            worker.sidecar.set(node.url("/v1/call").await).unwrap();
            nodes.push(node);
            settled(&[&nodes[0]]).await;
        }

        Self { cluster: Cluster::new(server, nodes), billing, workers, _servers: servers }
    }

    fn url(&self, index: usize) -> &str {
        self.workers[index].sidecar.get().unwrap()
    }

    /// Drains the owner while the other sidecar gets a call at each interval. Asserts that every acknowledged call is
    /// counted, and returns the error codes of the others.
    async fn failures_in_drain(&self, operation: &'static str, interval: Duration) -> Vec<Value> {
        let mut calls = Vec::new();
        let load = async {
            loop {
                let url = self.url(1).to_owned();
                let key = format!("key-{}", calls.len());
                calls.push(tokio::spawn(async move { call(&url, operation, &key).await }));
                sleep(interval).await;
            }
        };

        let drain_under_load = async {
            until("a call has finished", || self.workers[0].count.load(SeqCst) > 0).await;
            drain(&self.cluster.nodes[0]).await;
        };

        tokio::select! {
            () = load => {}
            () = drain_under_load => {}
        }

        let responses = join_all(calls).await.into_iter().map(Result::unwrap);
        let (acknowledged, failed): (Vec<_>, Vec<_>) = responses.partition(|response| response.status == 200);

        let codes = Vec::from_iter(failed.iter().map(|response| response.json()["error"]["code"].clone()));
        let unknown = codes.iter().filter(|code| *code == "unknown").count();
        let counted = call(self.url(1), "get", "any").await.json().as_u64().unwrap() as usize;

        assert!((acknowledged.len()..=acknowledged.len() + unknown).contains(&counted), "{counted}, {codes:?}");
        codes
    }

    /// Returns `ok` or the error code of the operation through each sidecar, and on each of the subjects.
    async fn outcomes(&self, operation: &str, subjects: &[String]) -> Vec<String> {
        let mut bodies = Vec::new();
        for index in 0..2 {
            bodies.push(call(self.url(index), operation, "k").await.json());
        }

        for subject in subjects.iter().cycle().take(16) {
            let response = self.billing.client.request(subject.clone(), r#"{"key":"k"}"#.into()).await.unwrap();
            bodies.push(serde_json::from_slice(&response.payload).unwrap());
        }

        let mut codes = Vec::from_iter(bodies.iter().map(|body| body["error"]["code"].as_str().unwrap_or("ok").into()));
        codes.dedup();
        codes
    }
}

/// The partition pauses for 4 s, and each call has only 1 s to spare, so some cannot be executed.
#[tokio::test]
async fn a_drain_under_slow_calls_keeps_the_state_and_fails_few_calls() {
    let deployment = Deployment::start([&["get", "slow"]; 2]).await;
    let failures = deployment.failures_in_drain("slow", Duration::from_millis(500)).await;

    assert!(failures.len() <= 9, "{failures:?}");
}

#[tokio::test]
async fn a_drain_under_nested_calls_keeps_the_state_and_fails_no_call() {
    let deployment = Deployment::start([&["get", "nested"]; 2]).await;
    assert_eq!(deployment.failures_in_drain("nested", Duration::from_millis(100)).await, Vec::<Value>::new());
}

#[tokio::test]
async fn an_operation_works_if_the_owner_has_it_and_is_retryable_if_another_sidecar_has_it() {
    let deployment = Deployment::start([&["get", "on_owner"], &["get", "on_other"]]).await;

    for (operation, expected) in [("on_owner", "ok"), ("on_other", "unavailable")] {
        let subjects = [format!("billing.{operation}"), format!("billing.key.{operation}.k")];
        eventually(LIMIT, operation, || async {
            let outcomes = deployment.outcomes(operation, &subjects).await;
            (outcomes == [expected]).then_some(()).ok_or(outcomes)
        })
        .await;
    }

    for operation in ["nowhere", "$internal"] {
        assert_eq!(deployment.outcomes(operation, &[format!("billing.key.{operation}.k")]).await, ["bad_request"]);
    }
}
