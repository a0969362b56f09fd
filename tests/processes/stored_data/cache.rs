//! The buckets, journals, data directories and exports of caches.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::Method;
use serde_json::{Value, json};

use super::fixture::{LIMIT, StoredRing, assert_aged, get};
use crate::common::http::{Http, query};
use crate::common::node::NodeProcess;

const WITH_FILES: &str = "--partitions 2 --data-dir node-1 --snapshot-interval 1h";

/// Whether entries keep their versions. An import or a restore gives them new ones.
#[derive(PartialEq)]
enum Versions {
    Recorded,
    New,
}

/// Asserts that the ring has exactly the recorded entries, which exclude the deleted and expired ones.
async fn assert_entries(ring: &StoredRing, node: &NodeProcess, versions: Versions) {
    let entries = ring.recorded["entries"].as_object().unwrap();
    let http = Http::with_limit(LIMIT);

    for (key, entry) in entries {
        let url = node.url(&format!("/v1/keys/{}", query(key))).await;
        let read = http.get(&url).await.unwrap();
        assert_eq!(read.status, 200, "{key}: {}", read.text());
        assert_eq!(BASE64.encode(&read.body), entry["value_base64"], "{key}: {}", read.text());
        assert_eq!(read.header("content-type"), entry["content_type"], "{key}");

        let metadata = http.request(Method::POST, &format!("{url}/inspect"), None).await.unwrap().json();
        assert_eq!(texts(&metadata["tags"]), texts(&entry["tags"]), "{key}: {metadata}");

        match entry["expires_at"].as_f64() {
            Some(expires_at) => {
                assert_aged(&metadata["ttl"], expires_at - ring.recorded["time"].as_f64().unwrap(), key)
            }
            None => assert_eq!(metadata["ttl"], Value::Null, "{key}"),
        }

        if versions == Versions::Recorded {
            assert_eq!(metadata["version"], entry["version"], "{key}");
        }
    }

    let listed = ring.run("keys").await;
    assert_eq!(BTreeSet::from_iter(listed.lines()), BTreeSet::from_iter(entries.keys().map(String::as_str)));
}

/// The strings of a list, which is omitted if it is empty.
fn texts(list: &Value) -> BTreeSet<&str> {
    list.as_array().into_iter().flatten().map(|text| text.as_str().unwrap()).collect()
}

async fn assert_recorded_settings(node: &NodeProcess) {
    let ring = get(node, "/ring").await;
    assert_eq!((&ring["replicas"], &ring["on_loss"]), (&json!(4), &json!("wait")), "{ring}");
}

pub async fn the_bucket_has_its_settings_and_former_members(commit: &str) {
    let ring = StoredRing::open(commit, "stopped-cache");
    let node = ring.start("node-1", WITH_FILES).await;
    assert_recorded_settings(&node).await;

    let report = ring.run_json("nodes --all").await.remove(0);
    let fields = |node: &Value| json!([node["node"], node["state"], node["cordoned"]]);
    let nodes = report["nodes"].as_array().unwrap();

    let expected =
        [json!(["node-1", "active", false]), json!(["node-2", "left", true]), json!(["node-3", "evicted", false])];
    assert_eq!(Vec::from_iter(nodes.iter().map(fields)), expected, "{report}");

    let attributes = nodes[1..].iter().map(|node| json!([node["zone"], node["weight"]]));
    assert_eq!(Vec::from_iter(attributes), [json!(["b", 2]), json!(["c", 3])], "{report}");
}

pub async fn a_drained_node_returns_with_all_entries(commit: &str) {
    let ring = StoredRing::open(commit, "stopped-cache");
    let node = ring.start("node-1", "--partitions 2 --data-dir node-1").await;

    assert_entries(&ring, &node, Versions::Recorded).await;
    ring.assert_all_files_used("node-1");
}

/// The leases of node-1 and node-2 were never ended, and node-2 does not return. Release 0.1 has no log.
pub async fn a_node_takes_over_from_crashed_members_with_all_logged_entries(commit: &str) {
    let ring = StoredRing::open(commit, "crashed-cache");
    let node = ring.start("node-1", WITH_FILES).await;

    assert_entries(&ring, &node, Versions::Recorded).await;
    ring.assert_all_files_used("node-1");

    node.post_until_ok(&Http::new(), "/set", &json!({ "key": "new", "value": 1 }), LIMIT).await;
}

pub async fn a_data_directory_restores_the_ring_without_its_bucket(commit: &str) {
    let ring = StoredRing::open_files(commit, "stopped-cache");
    let node = ring.start("node-1", WITH_FILES).await;

    assert_recorded_settings(&node).await;
    assert_entries(&ring, &node, Versions::Recorded).await;
    ring.assert_all_files_used("node-1");
}

pub async fn restore_loads_the_snapshots_and_the_log_into_another_ring(commit: &str) {
    let ring = StoredRing::open_files(commit, "crashed-cache");
    let node = ring.start("new", "--partitions 3").await;

    ring.run("restore node-1").await;
    assert_entries(&ring, &node, Versions::New).await;
}

pub async fn an_export_has_all_entries(commit: &str) {
    let ring = StoredRing::open_files(commit, "crashed-cache");
    let node = ring.start("new", "--partitions 3").await;

    ring.run("import export.jsonl").await;
    assert_entries(&ring, &node, Versions::New).await;
}

pub async fn the_journal_has_all_events(commit: &str) {
    let ring = StoredRing::open(commit, "stopped-cache");
    let stream = ring.jetstream().await.get_stream("journal-shop").await.unwrap();

    let mut stored = Vec::new();
    for sequence in 1..=stream.cached_info().state.last_sequence {
        let message = stream.get_raw_message(sequence).await.unwrap();
        stored.push(serde_json::from_slice::<Value>(&message.payload).unwrap());
    }

    let mut events = ring.run_json("journal --since 1d").await;
    for event in &mut events {
        // The time is the server's, and not part of the stored message.
        assert!(event.as_object_mut().unwrap().remove("at").is_some(), "{event}");
    }

    assert_eq!(events, stored);

    let failures = ring.run_json("journal --since 1d --type node.failed").await;
    assert!(failures.iter().any(|event| event["node"] == "node-3"), "{failures:?}");
}
