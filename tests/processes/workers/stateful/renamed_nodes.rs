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
async fn an_alert_names_the_files_of_a_former_name_and_its_advice_restores_their_state() {
    let mut ring = StatefulRing::new().await;
    let volume = ring.folder_of("volume");

    ring.spawn("old-host", &flags(&volume), SCRIPTED);
    ring.settled().await;
    ring.add("old-host", "a", 600).await;
    ring.cluster.take("old-host").kill9();
    stop_and_empty_the_store(&mut ring).await;

    ring.spawn("new-host", &flags(&volume), SCRIPTED);
    ring.settled().await;
    assert_eq!(ring.add("new-host", "a", 1).await, 1);

    let alert = wait_for_alert(ring.node("new-host"), "--node old-host would load").await;
    let files = volume.join("billing.old-host.*");
    let advice = "stop all nodes, delete the ring's bucket, and start the nodes under their former names";
    assert!(alert["detail"].as_str().unwrap().ends_with(files.to_str().unwrap()), "{alert}");
    assert!(alert["hint"].as_str().unwrap().contains(advice), "{alert}");
    ring.billing.wait_for_line("status", "--node old-host would load").await;

    stop_and_empty_the_store(&mut ring).await;
    ring.spawn("old-host", &flags(&volume), SCRIPTED);
    ring.settled().await;
    assert_eq!(ring.add("old-host", "a", 1).await, 601);

    // The ring in between has acknowledged a call too.
    let node = ring.node("old-host");
    wait_for_alert(node, "--node new-host would load").await;

    remove_files(&volume, "billing.new-host.");
    eventually(LIMIT, "the alert ends", || async { unused_files(node).await.map_or(Ok(()), Err) }).await;
}

#[tokio::test]
async fn the_files_of_stopped_members_running_nodes_and_other_rings_raise_no_alert() {
    let mut ring = StatefulRing::new().await;
    let flags = flags(&ring.folder_of("shared"));

    // A stopped ring of another name, and a running ring of the same name on another server.
    ring.spawn("stopped", &format!("{flags} --platform shop"), SCRIPTED).wait_ready(LIMIT).await;
    ring.cluster.take("stopped").drain(LIMIT).await;

    let mut elsewhere = StatefulRing::new().await;
    elsewhere.spawn("running", &flags, SCRIPTED).wait_ready(LIMIT).await;

    for name in ["w1", "w2", "removed"] {
        ring.spawn(name, &flags, SCRIPTED);
    }

    ring.settled().await;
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
}
