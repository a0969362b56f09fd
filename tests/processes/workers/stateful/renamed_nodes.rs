//! Nodes that find the files of other node names in their data directory, after NATS has lost its store.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::fixture::{SCRIPTED, StatefulRing};
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, get};

/// Longer than a node takes to raise the alert after it has started.
const ALERT_TIME: Duration = Duration::from_secs(10);

fn flags(data_dir: &Path) -> String {
    format!("--partitions 2 --worker-timeout 20s --data-dir {}", data_dir.display())
}

/// Stops all nodes, and deletes the ring's bucket.
async fn stop_and_empty_the_store(ring: &mut StatefulRing) {
    for node in std::mem::take(&mut ring.cluster.nodes) {
        node.drain(LIMIT).await;
    }

    ring.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;
}

/// The node's active alert about unused files.
async fn unused_files(node: &NodeProcess) -> Option<Value> {
    let body = get(node, "/alerts").await.json();
    let is_active = |alert: &&Value| alert["name"] == "unused-files" && alert["resolved_seconds_ago"].is_null();

    body["alerts"].as_array().unwrap().iter().find(is_active).cloned()
}

async fn wait_for_alert(node: &NodeProcess, text: &str) -> Value {
    eventually(LIMIT, text, || async {
        let alert = unused_files(node).await.unwrap_or_default();
        if alert["detail"].as_str().is_some_and(|detail| detail.contains(text)) { Ok(alert) } else { Err(alert) }
    })
    .await
}

fn remove_files(data_dir: &Path, prefix: &str) {
    for file in std::fs::read_dir(data_dir).unwrap().map(Result::unwrap) {
        if file.file_name().to_str().unwrap().starts_with(prefix) {
            std::fs::remove_file(file.path()).unwrap();
        }
    }
}

#[tokio::test]
async fn a_renamed_node_starts_no_empty_ring_beside_its_files_and_joins_once_they_are_loaded() {
    let mut ring = StatefulRing::new().await;
    let volume = ring.folder_of("volume");

    ring.spawn("old-host", &flags(&volume), SCRIPTED);
    ring.settled().await;
    ring.add("old-host", "a", 600).await;
    ring.cluster.take("old-host").kill9();
    stop_and_empty_the_store(&mut ring).await;

    let impatient = ring.command("new-host", &format!("{} --wait 5s", flags(&volume)), SCRIPTED);
    let node = NodeProcess::spawn_command("new-host", impatient);
    assert_eq!(node.wait_exit(LIMIT).await, Some(7), "{}", node.log());
    assert!(node.log().contains("start that node (--node old-host)"), "{}", node.log());

    ring.spawn("new-host", &flags(&volume), SCRIPTED).wait_log("waiting to join the ring", LIMIT).await;
    ring.spawn("old-host", &flags(&volume), SCRIPTED);
    ring.settled().await;

    assert_eq!(ring.add("new-host", "a", 1).await, 601);
}

#[tokio::test]
async fn the_files_of_stopped_members_running_nodes_and_other_rings_raise_no_alert() {
    let mut ring = StatefulRing::new().await;
    let flags = flags(&ring.folder_of("shared"));

    // A stopped ring of another name, and a running ring of the same name on another server.
    ring.spawn("stopped", &format!("{flags} --platform shop"), SCRIPTED).wait_ready(LIMIT).await;
    ring.cluster.take("stopped").drain(LIMIT).await;

    let mut elsewhere = StatefulRing::new().await;
    elsewhere.spawn("founder", "--partitions 2 --worker-timeout 20s", SCRIPTED).wait_ready(LIMIT).await;

    for name in ["w1", "w2", "removed"] {
        ring.spawn(name, &flags, SCRIPTED);
    }

    ring.settled().await;
    elsewhere.spawn("running", &flags, SCRIPTED).wait_ready(LIMIT).await;

    ring.add("w1", "a", 600).await;
    ring.cluster.take("removed").drain(LIMIT).await;
    stop_and_empty_the_store(&mut ring).await;

    ring.spawn("w2", &flags, SCRIPTED).wait_log("lease acquired", LIMIT).await;
    tokio::time::sleep(ALERT_TIME).await;
    assert_eq!(unused_files(ring.node("w2")).await, None);

    // The lock was the only reason to pass over these files.
    elsewhere.cluster.take("running").drain(LIMIT).await;
    ring.spawn("w1", &flags, SCRIPTED);

    let alert = wait_for_alert(ring.node("w1"), "--node running would load").await;
    assert!(alert["detail"].as_str().unwrap().ends_with("billing.running.*"), "{alert}");

    remove_files(&ring.folder_of("shared"), "billing.running.");
    eventually(LIMIT, "the alert ends", || async { unused_files(ring.node("w1")).await.map_or(Ok(()), Err) }).await;
}
