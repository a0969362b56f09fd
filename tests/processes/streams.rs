//! JetStream streams that capture a ring's subjects, and so send acknowledgements that compete with the nodes'
//! responses.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use async_nats::jetstream::{self, stream::Config};
use serde_json::json;
use tokio::process::Command;

use crate::common::cli::PROGRAM;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);
const RING: [&str; 2] = ["--platform", "orders"];
const KEYS: usize = 60;

async fn add_stream(server: &NatsServer, name: &str, subject: &str, no_ack: bool) {
    let jetstream = jetstream::new(async_nats::connect(server.url()).await.unwrap());
    let config = Config { name: name.to_owned(), subjects: vec![subject.to_owned()], no_ack, ..Config::default() };
    jetstream.create_stream(config).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_on_the_rings_subjects_prevents_startup_and_is_named() {
    let server = NatsServer::start();

    // Neither stream responds to the ring's requests: one sends no acknowledgements, and the other's subject is unused.
    add_stream(&server, "ARCHIVE", "orders.get", true).await;
    add_stream(&server, "NEWS", "orders.placed", false).await;

    let node = NodeProcess::spawn("node-1", &server.url(), &RING);
    node.wait_ready(LIMIT).await;
    drop(node);
    add_stream(&server, "ORDERS", "orders.key.>", false).await;

    let node = NodeProcess::spawn("node-2", &server.url(), &RING);
    assert_eq!(node.wait_exit(LIMIT).await, Some(3), "{}", node.log());

    let line = node.wait_log("nats-ring: ", LIMIT).await;
    assert!(line.contains("'ORDERS'") && line.contains("'orders.key.>'") && line.contains("--platform"), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_from_a_later_stream_are_not_mistaken_for_responses() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &RING));
    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    add_stream(&server, "ORDERS", "orders.>", false).await;
    let http = Http::new();
    for key in 0..KEYS {
        let body = json!({"key": format!("key-{key}"), "value": key, "consistency": "quorum"});
        let set = http.post(&nodes[key % 3].url("/set").await, &body).await.unwrap();
        assert_eq!(set.status, 200, "{}", set.text());
    }

    nodes[0].wait_log("stream=\"ORDERS\"", LIMIT).await;
    nodes[0].sigterm();
    assert_eq!(nodes[0].wait_exit(LIMIT).await, Some(0), "{}", nodes[0].log());

    for key in 0..KEYS {
        let got = http.get(&nodes[1 + key % 2].url(&format!("/get?key=key-{key}")).await).await.unwrap();
        assert_eq!((got.status, &got.json()["value"]), (200, &json!(key)), "{}", got.text());
    }

    let mut status = Command::new(PROGRAM);
    status.args(["status", "--check", "--nats", &server.url()]).args(RING);

    let told = status.output().await.unwrap();
    let out = String::from_utf8_lossy(&told.stdout);
    let err = String::from_utf8_lossy(&told.stderr);
    assert_eq!(told.status.code(), Some(11), "{out}{err}");
    assert!(out.contains(": unavailable: ") && out.contains("'ORDERS'"), "{out}");
}
