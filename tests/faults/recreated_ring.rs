//! A ring that is created again from nothing, while clients still hold versions of the old one.

use hyper::Method;
use nats_ring::types::Version;
use serde_json::json;

use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::world::start;

async fn write(node: &NodeProcess, value: &str) -> Version {
    let stored = Http::new().post(&node.url("/set").await, &json!({"key": "k", "value": value})).await.unwrap();
    stored.json()["version"].as_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_ring_has_higher_versions_and_matches_none_of_the_old_ones() {
    let old_version = {
        let server = NatsServer::start();
        write(&start(&server.url(), &["node-1"], &[]).await[0], "old").await
    };

    let server = NatsServer::start();
    let nodes = start(&server.url(), &["node-1"], &[]).await;
    let new_version = write(&nodes[0], "new").await;

    let url = nodes[0].url("/v1/keys/k").await;
    let etag = format!("\"{old_version}\"");
    for (method, condition, status) in [(Method::GET, "if-none-match", 200), (Method::DELETE, "if-match", 412)] {
        let response = Http::new().request_with(method, &url, &[(condition, &etag)], None).await.unwrap();
        assert_eq!(response.status, status, "{condition}");
    }
    assert!(new_version > old_version, "a lock's fencing token went from {old_version} to {new_version}");
}
