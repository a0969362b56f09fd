//! Restarts that are paced by `/ready` alone, as a StatefulSet paces them.

use std::time::Duration;

use serde_json::{Value, json};

use super::common::eventually::eventually;
use super::common::http::Http;
use super::common::nats_server::NatsServer;
use super::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(120);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

fn value(number: usize) -> Value {
    json!(format!("{number:>10000}"))
}

/// Stores entries of 10 KB on all three replicas.
async fn fill(node: &NodeProcess, entries: usize) {
    let http = Http::new();
    let url = node.url("/set").await;
    for number in 0..entries {
        let body = json!({"key": format!("key-{number}"), "value": value(number), "consistency": "strong"});
        eventually(LIMIT, "the entry is stored", || async {
            let response = http.post(&url, &body).await?;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
}

async fn assert_has_entries(node: &NodeProcess, entries: usize) {
    let http = Http::new();
    for number in 0..entries {
        let url = node.url(&format!("/get?key=key-{number}&consistency=quorum")).await;
        let response = eventually(LIMIT, "the key is served", || async {
            let response = http.get(&url).await?;
            if response.status < 500 { Ok(response) } else { Err(response.text()) }
        })
        .await;

        assert!(response.json()["value"] == value(number), "key-{number}: status {}", response.status);
    }
}

/// A node needs 8 s to receive its replicas. Each one is killed, as it is when its drain outlasts the grace period.
#[tokio::test]
async fn a_rolling_restart_that_waits_for_readiness_loses_nothing_when_syncs_are_slow() {
    const ENTRIES: usize = 160;

    let server = NatsServer::start();
    let start = |name| NodeProcess::spawn(name, &server.url(), &["--partitions", "16", "--copy-rate", "100KB"]);
    let mut nodes = NODES.map(start);

    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    fill(&nodes[0], ENTRIES).await;

    for (node, name) in nodes.iter_mut().zip(NODES) {
        node.kill9();
        *node = start(name);
        node.wait_ready(LIMIT).await;
    }

    assert_has_entries(&nodes[0], ENTRIES).await;
}

/// The first two nodes can neither serve nor sync a partition, because only the third has current data.
#[tokio::test]
async fn a_stopped_ring_becomes_ready_when_its_nodes_start_one_at_a_time() {
    const ENTRIES: usize = 20;

    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let start = async |name: &str| {
        let data_dir = folder.path().join(name);
        let flags = ["--partitions", "8", "--consistency", "quorum", "--on-loss", "wait", "--data-dir"];
        let node = NodeProcess::spawn(name, &server.url(), &[&flags[..], &[data_dir.to_str().unwrap()]].concat());

        node.wait_ready(LIMIT).await;
        node
    };

    let nodes = [start(NODES[0]).await, start(NODES[1]).await, start(NODES[2]).await];
    fill(&nodes[0], ENTRIES).await;

    for node in nodes {
        node.sigterm();
        assert_eq!(node.wait_exit(LIMIT).await, Some(0));
    }

    let nodes = [start(NODES[0]).await, start(NODES[1]).await, start(NODES[2]).await];
    assert_has_entries(&nodes[0], ENTRIES).await;
}
