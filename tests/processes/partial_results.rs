//! Work that was executed never gets an error code that means "not executed".

use std::time::Duration;

use serde_json::{Value, json};

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_write_whose_result_does_not_fit_in_its_batch_is_reported_as_executed() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("a", &server.url(), &[]);
    node.wait_ready(LIMIT).await;
    let nats = async_nats::connect(server.url()).await.unwrap();
    let request = async |operation: &str, body: Value| {
        let reply = nats.request(format!("cache-platform.{operation}"), body.to_string().into()).await.unwrap();
        serde_json::from_slice::<Value>(&reply.payload).unwrap()
    };
    request("set", json!({"key": "k", "value": "v".repeat(600_000)})).await;

    let get = json!({"command": "get", "key": "k"});
    let touch = json!({"command": "get-and-touch", "key": "k", "ttl": 1000});
    let answers = request("batch", json!([get, touch, get])).await["answers"].take();

    assert_eq!(answers[1]["error"]["code"], "answer_gone", "{}", answers[1]);
    assert_eq!(answers[2]["error"]["code"], "too_large");
    assert_ne!(request("get", json!({"key": "k"})).await["version"], answers[0]["version"]);
}

#[tokio::test]
async fn an_invalidation_that_reached_only_some_partitions_has_an_unknown_outcome() {
    let server = NatsServer::start();
    let flags = ["--replicas", "1", "--partitions", "4", "--on-loss", "wait"];
    let nodes = ["a", "b"].map(|name| NodeProcess::spawn(name, &server.url(), &flags));
    let http = Http::new();
    let status_url = nodes[0].url("/ring").await;
    eventually(LIMIT, "two partitions on each node", || async {
        let status = http.get(&status_url).await?.json();
        let partitions = || status["partitions"].as_array().into_iter().flatten();
        let owned = ["a", "b"].map(|node| partitions().filter(|partition| partition["owner"] == node).count());

        if owned == [2, 2] { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    nodes[1].kill9();
    nodes[0].wait_log("evicted", LIMIT).await;

    let response = http.delete(&nodes[0].url("/v1/keys?all=true").await).await.unwrap();
    assert_eq!(response.json()["error"]["code"], "unknown", "{}", response.text());
    assert!(response.text().contains("some partitions"), "{}", response.text());
}
